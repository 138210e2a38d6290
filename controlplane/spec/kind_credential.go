package spec

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// proxyAuthorization is the header of the Credential that authenticates to the forward proxy.
	proxyAuthorization = "proxy-authorization"
	// valueHint explains how to provide a secret value.
	valueHint = "Declare a Credential without the value, apply it, and then run `ztctl credential set NAMESPACE/NAME`. " +
		"If the file was shared or committed, also replace the secret."
)

// credentialKind implements kindRules for Credential documents.
type credentialKind struct{}

func (credentialKind) validate(r *documentChecker, d *Document) { r.checkCredential(d.GetCredential()) }

func (credentialKind) index(c *setChecker, d *Document) { c.credentials[d.Ref()] = d }

func (credentialKind) check(c *setChecker, d *Document) {
	c.checkAddress(d, "spec.oauth.tokenURL", d.GetCredential().GetOauth().GetTokenUrl())
}

func (credentialKind) mentions(*mentions, *Document) {}

func (credentialKind) dependents(k Key, _, _ *Document) ([]Mention, []Key) {
	return []Mention{{MentionName, Ref{k.Namespace, k.Name}.String()}}, nil
}

func (credentialKind) canonicalize(*ztv1.Document) {}

func (credentialKind) summary(d *Document, _ time.Time) string {
	c := d.GetCredential()
	words := []string{CredentialType(c)}
	if detail := cmp.Or(c.GetHeader().GetName(), c.GetOauth().GetClientId(), c.GetAws().GetService()); detail != "" {
		words = append(words, detail)
	}
	words = append(words, "for", shortList(c.GetHosts()))
	if source := CredentialSource(c); source != SourceSet {
		words = append(words, "from", source)
	}
	return strings.Join(words, " ")
}

func (credentialKind) trustChanges(before, after *Document) []string {
	a, b := before.GetCredential(), after.GetCredential()
	if a == nil || b == nil {
		return nil
	}
	return changedFields(a, b, "aws", "certificate", "clientCertificate", "header", "hosts", "loginClient", "oauth", "source")
}

func (r *documentChecker) checkCredential(c *ztv1.Credential) {
	typed := r.requireOne(codeCredentialOne, "spec", false, credentialTypes(c)...)
	for i, h := range c.GetHosts() {
		path := itemPath("spec.hosts", i)
		switch suffix, wildcard := strings.CutPrefix(h, "*."); {
		case r.document.IsDerived(): // see checkDerivedCredential
		case r.namespace == MeshNamespace && isCanonicalAddress(h): // a forward proxy is often known only by its address
		case c.GetLoginClient() != nil && isCanonicalAddress(h):
		case c.GetCertificate() != nil && !slices.Contains(c.GetHosts()[:i], h):
			r.checkPublicHost(path, h, true)
		case !isExternalHost(suffix) || wildcard && !strings.Contains(suffix, "."):
			r.report(codeExternalHost, path, "", "%s is not a valid external host name", quote(h))
		case wildcard && c.GetAws() == nil && c.GetCertificate() == nil && c.GetClientCertificate() == nil:
			r.report(codeCredentialHost, path, "List each host by its exact name.", "%s is a wildcard, which only an aws, certificate or clientCertificate Credential can list", quote(h))
		case slices.Contains(c.GetHosts()[:i], h):
			r.report(codeHostTwice, path, "", "host %s is listed twice", h)
		}
	}
	if r.namespace == MeshNamespace && typed && c.GetHeader() == nil {
		r.report(codeCredentialHeader, "spec", "Move the Credential to the namespace of the Service that uses it.",
			"a Credential in namespace \"mesh\" authenticates to the forward proxy, so it must set the header %s", proxyAuthorization)
	}
	if h := c.GetHeader(); h != nil {
		r.checkCredentialHeader("spec.header", r.namespace, h)
	}
	if o := c.GetOauth(); o != nil {
		r.checkOAuth("spec.oauth", o)
	}
	r.checkDerivedCredential(c)
	if s := c.GetSource(); s != nil {
		r.requireOne(codeCredentialSource, "spec.source", false, field{"vault", s.GetVault() != nil}, field{"kubernetes", s.GetKubernetes() != nil})
		if path := s.GetVault().GetPath(); path != "" && !isCleanVaultPath(path) {
			r.report(codeBadName, "spec.source.vault.path", "Use the form secret/shop/pay.", "%s is not a valid Vault path", quote(path))
		}
	}
}

// checkDerivedCredential validates the settings that distinguish the certificate of a Gateway from other Credentials.
func (r *documentChecker) checkDerivedCredential(c *ztv1.Credential) {
	const path = "spec.source.kubernetes.namespace"
	switch derived, namespace := r.document.IsDerived(), c.GetSource().GetKubernetes().GetNamespace(); {
	case derived && (c.GetCertificate() == nil || c.GetSource().GetVault() != nil || !slices.Equal(c.GetHosts(), []string{hostpattern.Any})):
		r.report(codeBadValue, "spec", "Remove metadata.derivedFrom.", "a derived Credential must be a certificate from Kubernetes whose only host is \"*\"")
	case namespace == "":
	case derived:
		r.checkLabel(path, namespace)
	default:
		r.report(codeBadValue, path, "Remove the field, and put the Secret in the Credential's namespace.", "only a Credential that is derived from a Gateway can name the namespace of its Secret")
	}
}

// tracingHeaders lists the name prefixes of headers that tracing systems record or forward.
var tracingHeaders = []string{"b3", "baggage", "x-amzn-trace-id", "x-b3-", "x-client-trace-id", "x-cloud-trace-context", "x-ot-span-context"}

// checkCredentialHeader validates the header of a Credential in the given namespace.
func (r *documentChecker) checkCredentialHeader(at, namespace string, h *ztv1.HeaderCredential) {
	path := at + ".name"
	// Many servers treat an underscore in a header name as a hyphen.
	name := strings.ReplaceAll(strings.ToLower(h.GetName()), "_", "-")
	switch inMesh := namespace == MeshNamespace; {
	case !names.Header(name):
		r.report(codeCredentialHeader, path, "", "%s is not a valid header name", quote(h.GetName()))
	case inMesh && !strings.EqualFold(h.GetName(), proxyAuthorization):
		r.report(codeCredentialHeader, path, "Move the Credential to the namespace of the Service that uses it.",
			"a Credential in namespace \"mesh\" authenticates to the forward proxy, so its header must be %s", proxyAuthorization)
	case !inMesh && name == proxyAuthorization:
		r.report(codeCredentialHeader, path, "To authenticate to the forward proxy, put the Credential in namespace \"mesh\" and name it in the Mesh's forwardProxy.",
			"only a Credential in namespace \"mesh\" can set the header %s", proxyAuthorization)
	case inMesh, name == "authorization", name == "cookie":
	case headerProblem(name, true) != "" || slices.ContainsFunc(tracingHeaders, func(p string) bool { return strings.HasPrefix(name, p) }):
		r.report(codeCredentialHeader, path, "", "the header %s cannot carry a credential, because proxies and servers interpret, log or return it", quote(h.GetName()))
	}
	if p := h.GetPrefix(); p != "" && !isHeaderValue(p+"x") {
		// The prefix is not quoted, because it may contain a secret by mistake.
		r.report(codeHeaderValue, at+".prefix", "Use printable ASCII characters, as in \"Bearer \".", "the prefix starts with a space or contains a character that is not allowed in a header")
	}
}

// ownTokenParameters maps the parameters that the agent adds to each token request to the fix for listing them.
var ownTokenParameters = map[string]string{
	"grant_type":       "Remove the parameter. The grant type is always client_credentials.",
	"client_id":        "Use the clientID field.",
	"scope":            "Use the scopes field.",
	"client_secret":    valueHint,
	"client_assertion": valueHint,
	"password":         valueHint,
}

func (r *documentChecker) checkOAuth(path string, o *ztv1.OAuthCredential) {
	switch _, err := parseURL(o.GetTokenUrl()); {
	case err != nil && strings.Contains(o.GetTokenUrl(), "@"): // the error would quote the password
		r.report(codeURL, path+".tokenURL", valueHint, "the token URL must not contain credentials")
	case err != nil:
		r.report(codeURL, path+".tokenURL", "", "%v", err)
	case isPlain(o.GetTokenUrl()):
		r.report(codeURL, path+".tokenURL", "Use https. If a private CA issued the endpoint's certificate, also set oauth.ca.",
			"the token URL uses plain HTTP, which would expose the client secret")
	}
	r.checkScopes(path+".scopes", o.GetScopes())
	for _, name := range sortedKeys(o.GetParameters()) {
		if hint, own := ownTokenParameters[strings.ToLower(name)]; own {
			r.report(codeBadValue, keyPath(path+".parameters", name), hint, "the parameter %s cannot be set in a document", name)
		}
	}
	if o.GetCa() != "" {
		r.checkCA(path+".ca", o.GetCa())
	}
}

func (r *documentChecker) checkScopes(path string, scopes []string) {
	for i, s := range scopes {
		if !isHeaderValue(s) || strings.ContainsAny(s, " \"\\") {
			r.report(codeBadValue, itemPath(path, i), "List each scope as a separate item.", "%s is not a valid OAuth scope", quote(s))
		}
	}
}

// findCredential returns the Credential in d's namespace that d names at path. It reports a problem unless the
// Credential exists and has one of the given types. The result is nil if the Credential cannot be used or is invalid.
func (c *setChecker) findCredential(d *Document, path, name string, types ...string) *ztv1.Credential {
	ref := Ref{d.Ref().Namespace, name}
	used := c.credentials[ref]
	switch {
	case !isLabel(name):
	case used == nil:
		c.report(d, codeNoCredential, path, c.similarName(ref, inNamespace(c.credentials, ref.Namespace)), "credential %s does not exist", ref)
	case used.hasProblemNear("spec.hosts"):
	case used.IsDerived() && !d.IsDerived():
		c.report(d, codeCredentialType, path, "Declare a separate Credential.", "credential %s is derived from a Gateway, so other documents cannot use it", ref)
	case !slices.Contains(types, CredentialType(used.GetCredential())):
		c.report(d, codeCredentialType, path, "", "credential %s must have the type %s, not %s", ref, strings.Join(types, " or "), CredentialType(used.GetCredential()))
	default:
		return used.GetCredential()
	}
	return nil
}

// checkCredentialUse reports an external service whose Credentials do not exist or do not list all of the
// service's hosts.
func (c *setChecker) checkCredentialUse(d *Document, e *ztv1.External) {
	c.checkCredentialHosts(d, e, "spec.external.credential", e.GetCredential(), CredentialHeader, CredentialOAuth, CredentialAWS)
	c.checkCredentialHosts(d, e, clientCertificatePath, e.GetTls().GetClientCertificate(), CredentialClientCertificate)
}

func (c *setChecker) checkCredentialHosts(d *Document, e *ztv1.External, path, name string, types ...string) {
	ref := Ref{d.Ref().Namespace, name}
	used := c.findCredential(d, path, name, types...)
	if used == nil {
		return
	}
	for i, h := range e.GetHosts() {
		if !HostsCover(used.GetHosts(), h) {
			c.report(d, codeCredentialHost, itemPath("spec.external.hosts", i), "", "credential %s does not list the host %s", ref, quote(h))
		}
	}
}

// inNamespace returns the documents of one namespace.
func inNamespace(all map[Ref]*Document, namespace string) map[Ref]*Document {
	out := map[Ref]*Document{}
	for ref, d := range all {
		if ref.Namespace == namespace {
			out[ref] = d
		}
	}
	return out
}

// holdsSecret reports whether an unknown field at a path of a Credential is probably meant to hold the value.
func holdsSecret(path string) bool {
	name := strings.ToLower(lastName(path))
	return !strings.HasPrefix(path, "spec.source.") && !strings.HasSuffix(name, "url") &&
		slices.ContainsFunc([]string{"value", "secret", "token", "password", "key", "data"}, func(word string) bool { return strings.Contains(name, word) })
}

func isCanonicalAddress(s string) bool {
	addr, err := netip.ParseAddr(s)
	return err == nil && addr.String() == s && addr.Zone() == ""
}

// The types of a Credential.
const (
	CredentialHeader = "header"
	CredentialOAuth  = "oauth"
	CredentialAWS    = "aws"

	CredentialClientCertificate = "clientCertificate"

	CredentialCertificate = "certificate"
	CredentialLoginClient = "loginClient"
)

// The sources of a Credential's value.
const (
	SourceSet        = "set" // `ztctl credential set`
	SourceVault      = "vault"
	SourceKubernetes = "kubernetes"
)

// CredentialType returns the type of c, or "" if c does not have exactly one type.
func CredentialType(c *ztv1.Credential) string {
	set := slices.DeleteFunc(credentialTypes(c), func(f field) bool { return !f.set })
	if len(set) != 1 {
		return ""
	}
	return set[0].name
}

func credentialTypes(c *ztv1.Credential) []field {
	return []field{
		{CredentialHeader, c.GetHeader() != nil},
		{CredentialOAuth, c.GetOauth() != nil},
		{CredentialAWS, c.GetAws() != nil},
		{CredentialClientCertificate, c.GetClientCertificate() != nil},
		{CredentialCertificate, c.GetCertificate() != nil},
		{CredentialLoginClient, c.GetLoginClient() != nil},
	}
}

// IsGatewayCredential reports whether a type of Credential belongs to an EdgeGateway. Proxies never add such a value
// to a request.
func IsGatewayCredential(credentialType string) bool {
	return credentialType == CredentialCertificate || credentialType == CredentialLoginClient
}

// IsKeyPairCredential reports whether the value of a type of Credential is a certificate chain with its private key.
func IsKeyPairCredential(credentialType string) bool {
	return credentialType == CredentialCertificate || credentialType == CredentialClientCertificate
}

// CredentialSource returns the source of c's value.
func CredentialSource(c *ztv1.Credential) string {
	switch {
	case c.GetSource().GetVault() != nil:
		return SourceVault
	case c.GetSource().GetKubernetes() != nil:
		return SourceKubernetes
	}
	return SourceSet
}

// HostsCover reports whether a list of host names and wildcards matches every name that host matches. The host may
// be a wildcard itself.
func HostsCover(list []string, host string) bool {
	return slices.ContainsFunc(list, func(entry string) bool { return HostCovers(entry, host) })
}
