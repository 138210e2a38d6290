package spec

import (
	"bytes"
	"cmp"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/identity/names"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// DefaultSVIDTTL is the default value of Mesh.svidTTL.
	DefaultSVIDTTL = 2 * time.Hour
	// DefaultJWTTTL is the default value of Mesh.jwtTTL.
	DefaultJWTTTL = 5 * time.Minute
	// DefaultMaxConnectionAge is the default value of Mesh.maxConnectionAge.
	DefaultMaxConnectionAge = 30 * time.Minute
)

// DefaultVirtualRange is the default value of Mesh.virtualCIDR. It is inside 240.0.0.0/4, which is not
// assigned to hosts.
var DefaultVirtualRange = netip.MustParsePrefix("240.77.0.0/16")

// meshKind implements kindRules for Mesh documents.
type meshKind struct{}

func (meshKind) validate(r *documentChecker, d *Document) { r.checkMesh(d.GetMesh()) }

func (meshKind) index(c *setChecker, d *Document) {
	if c.mesh == nil {
		c.mesh = d
	} else if change, keep := c.resolveClash(d, c.mesh); change != nil {
		c.mesh = keep
		c.add(change, change.newProblem(codeSecondMesh, "metadata.name", "", "only one Mesh is allowed, and %s already exists", keep.Key()))
	}
	for _, td := range d.GetMesh().GetTrustDomainAliases() {
		c.aliases[td] = true
	}
	for _, f := range d.GetMesh().GetFederation() {
		c.federated[f.GetTrustDomain()] = true
	}
}

func (meshKind) check(c *setChecker, d *Document) {
	if td := d.GetMesh().GetTrustDomain(); d == c.mesh && c.trustDomain != "" && td != c.trustDomain {
		c.report(d, codeTrustDomain, "spec.trustDomain", "", "trust domain %s differs from the cluster's trust domain %s", quote(td), quote(c.trustDomain))
	}
	for i, l := range d.GetMesh().GetAdminLogins() {
		path := itemPath("spec.adminLogins", i) + ".users"
		c.checkUsers(d, path, l.GetUsers())
		c.checkPublicIssuer(d, path, l.GetUsers())
	}
	for i, k := range d.GetMesh().GetKubernetes() {
		if k.GetProvider() != "" {
			c.findProvider(d, itemPath("spec.kubernetes", i)+".provider", k.GetProvider())
		}
	}
	for i, f := range d.GetMesh().GetFederation() {
		c.checkAddress(d, itemPath("spec.federation", i)+".endpoint.url", f.GetEndpoint().GetUrl())
	}
	for i, n := range d.GetMesh().GetNetworks() {
		c.checkAttest(d, itemPath("spec.networks", i)+".gateway.attest", n.GetGateway().GetAttest())
	}
	c.checkAddress(d, "spec.tracing.collector", d.GetMesh().GetTracing().GetCollector())
	c.checkProxyCredential(d)
}

func (meshKind) mentions(m *mentions, d *Document) {
	if name := d.GetMesh().GetForwardProxy().GetCredential(); name != "" {
		m.name(MeshNamespace + "/" + name)
	}
}

func (meshKind) dependents(Key, *Document, *Document) ([]Mention, []Key) { return nil, nil }

func (meshKind) canonicalize(d *ztv1.Document) {
	slices.SortFunc(d.GetMesh().GetFederation(), func(a, b *ztv1.FederatedTrustDomain) int {
		return cmp.Or(cmp.Compare(a.GetTrustDomain(), b.GetTrustDomain()), cmp.Compare(a.GetBundle(), b.GetBundle()))
	})
	slices.SortFunc(d.GetMesh().GetSpire().GetParents(), func(a, b *ztv1.SPIREParents) int { return bytes.Compare(marshal(a), marshal(b)) })
	slices.SortFunc(d.GetMesh().GetVaultPaths(), func(a, b *ztv1.VaultPath) int { return bytes.Compare(marshal(a), marshal(b)) })
	slices.SortStableFunc(d.GetMesh().GetKubernetes(), func(a, b *ztv1.KubernetesCluster) int { return cmp.Compare(a.GetName(), b.GetName()) })
	slices.SortStableFunc(d.GetMesh().GetNetworks(), func(a, b *ztv1.Network) int { return cmp.Compare(a.GetName(), b.GetName()) })
}

func (meshKind) summary(d *Document, _ time.Time) string {
	words := []string{d.GetMesh().GetTrustDomain()}
	for _, f := range d.GetMesh().GetFederation() {
		words = append(words, "trusts "+f.GetTrustDomain())
	}
	if p := d.GetMesh().GetForwardProxy(); p != nil {
		words = append(words, "forward proxy "+p.GetUrl())
	}
	for _, n := range d.GetMesh().GetNetworks() {
		words = append(words, "network "+n.GetName())
	}
	return shortList(append(words, tracingWords(d.GetMesh())...))
}

func (meshKind) trustChanges(before, after *Document) []string {
	changed := changedFields(before.GetMesh(), after.GetMesh(), "acceptAddresses", "acceptExternal", "adminLogins", "federation", "forwardProxy", "kubernetes", "networks", "returnWithin", "routing", "spire", "vaultPaths")
	if collectorChanged(before.GetMesh(), after.GetMesh()) {
		changed = append(changed, "tracing")
	}
	return changed
}

func (r *documentChecker) checkMesh(m *ztv1.Mesh) {
	foreign := func(path, td string) bool {
		switch {
		case !names.TrustDomain(td):
			r.report(codeBadName, path, trustDomainHint, "%s is not a valid trust domain", quote(td))
		case td == m.GetTrustDomain():
			r.report(codeForeignDomain, path, "", "%s is the mesh's own trust domain", td)
		case strings.HasPrefix(td, controlPrefix):
			r.report(codeForeignDomain, path, "", "%s is reserved for a control plane's trust domain", td)
		default:
			return true
		}
		return false
	}
	aliases := map[string]bool{}
	for i, td := range m.GetTrustDomainAliases() {
		path := itemPath("spec.trustDomainAliases", i)
		if foreign(path, td) && aliases[td] {
			r.report(codeForeignDomain, path, "", "%s appears more than once", td)
		}
		aliases[td] = true
	}
	federated := map[string]bool{}
	for i, f := range m.GetFederation() {
		path := itemPath("spec.federation", i)
		if foreign(path+".trustDomain", f.GetTrustDomain()) && federated[f.GetTrustDomain()] {
			r.report(codeForeignDomain, path+".trustDomain", "", "%s appears more than once", f.GetTrustDomain())
		}
		federated[f.GetTrustDomain()] = true
		if f.GetBundle() != "" || f.GetEndpoint() == nil {
			r.checkCA(path+".bundle", f.GetBundle())
		}
		r.checkBundleEndpoint(path, f, aliases[f.GetTrustDomain()])
	}
	r.checkNames(m)
	r.checkSPIRE(m)
	r.checkClusters(m)
	r.checkNetworks(m.GetNetworks())
	r.checkQuotas(m.GetQuotas())
	r.checkAcceptExternal(m.GetAcceptExternal())
	r.checkAcceptAddresses(m.GetAcceptAddresses())
	for i, l := range m.GetAdminLogins() {
		r.checkAdminLogin(itemPath("spec.adminLogins", i), l)
	}
	r.checkJWTIssuer(m.GetJwtIssuer())
	r.checkTracing(m.GetTracing())
	r.checkForwardProxy(m.GetForwardProxy())
	r.checkVaultPaths(m.GetVaultPaths())
}

// checkJWTIssuer validates the URL that is configured as the `iss` claim of JWT-SVIDs. The URL must use https
// and must not have a query or a trailing slash, because verifiers append a path to it and compare issuers as
// plain strings.
func (r *documentChecker) checkJWTIssuer(issuer string) {
	if issuer == "" {
		return
	}
	u, err := parseURL(issuer)
	switch {
	case err != nil:
		r.report(codeURL, "spec.jwtIssuer", "", "%v", err)
	case u.Scheme != "https" || strings.HasSuffix(issuer, "/") || strings.Contains(issuer, "?"):
		r.report(codeJWTIssuer, "spec.jwtIssuer", "", "%s is not a valid JWT issuer URL", quote(issuer))
	}
}

// checkBundleEndpoint checks the endpoint at which a federated trust domain publishes its bundle.
func (r *documentChecker) checkBundleEndpoint(path string, f *ztv1.FederatedTrustDomain, isAlias bool) {
	e, at := f.GetEndpoint(), path+".endpoint"
	if e == nil {
		return
	}
	if isAlias {
		r.report(codeNoUse, at, "Put the trust domain's CA certificates in \"bundle\" instead.", "the endpoint field has no effect, because %s is a former name of this mesh; an external "+
			"endpoint is not allowed to supply root certificates for the mesh's own workloads", f.GetTrustDomain())
	}
	if u, err := parseURL(e.GetUrl()); err != nil {
		r.report(codeURL, at+".url", "", "%v", err)
	} else if u.Scheme != "https" {
		r.report(codeURL, at+".url", "", "URL %s does not use HTTPS", quote(e.GetUrl()))
	}
	if e.GetSpiffeId() == "" {
		return
	}
	switch td, _, err := parseID(e.GetSpiffeId()); {
	case err != nil:
		r.report(codeSPIFFEID, at+".spiffeID", "", "%v", err)
	case td != f.GetTrustDomain():
		r.report(codeSPIFFEID, at+".spiffeID", "", "SPIFFE ID %s is not in trust domain %s", quote(e.GetSpiffeId()), f.GetTrustDomain())
	case f.GetBundle() == "":
		r.report(codeMissing, path+".bundle", "Add the CA certificates for the initial connection to the endpoint.", "the bundle field is required when the endpoint has a spiffeID")
	}
}

// checkNames checks the Mesh's DNS suffixes and virtual address range.
func (r *documentChecker) checkNames(m *ztv1.Mesh) {
	if s := m.GetVirtualCidr(); s != "" {
		p, err := ParseCIDR(s)
		switch {
		case err != nil:
			r.report(codeCIDR, "spec.virtualCIDR", "", "%v", err)
		case !p.Addr().Is4() || p.Bits() < 8 || p.Bits() > 22 || p.Addr().IsLoopback() || p.Addr().IsMulticast() || p.Addr().IsUnspecified():
			// Loopback ranges are rejected because they are unsafe. If a call to a virtual address were not
			// intercepted, it would reach whichever local application listens on that port.
			r.report(codeVirtualRange, "spec.virtualCIDR", "", "%s cannot be used for virtual addresses", s)
		}
	}
	owners := map[string]string{}
	for i, d := range m.GetDnsSuffixes() {
		path := itemPath("spec.dnsSuffixes", i)
		if !isAlias(d.GetSuffix()) {
			r.report(codeHostAlias, path+".suffix", "", "%s is not a valid DNS suffix", quote(d.GetSuffix()))
		} else if owner, twice := owners[d.GetSuffix()]; twice {
			r.report(codeSuffixTwice, path+".suffix", "", "suffix %s is already assigned to namespace %s", d.GetSuffix(), owner)
		}
		owners[d.GetSuffix()] = d.GetNamespace()
		r.checkLabel(path+".namespace", d.GetNamespace())
	}
}

// controlPrefix is the name prefix of the control trust domain, which contains the control plane,
// administrators and nodes.
const controlPrefix = "control."

func (r *documentChecker) checkAdminLogin(path string, l *ztv1.AdminLogin) {
	r.checkUsers(path+".users", l.GetUsers())
	r.checkLabels(path+".namespaces", l.GetNamespaces())
	if len(l.GetUsers().GetSubjects())+len(l.GetUsers().GetClaims()) == 0 {
		r.report(codeOpenProvider, path+".users", "", "the users field must set subjects or claims; otherwise, it matches every user of the provider")
	}
	if (l.GetRole() == "editor") != (len(l.GetNamespaces()) > 0) {
		r.report(codeLoginNamespaces, path+".namespaces", "", "the namespaces field is wrong for the role %s; the editor role requires this field, and other roles must omit it", l.GetRole())
	}
}

// The values of the Mesh's routing field.
const (
	RoutingAddress = "address" // the dialed address selects the service
	RoutingName    = "name"    // the Host header selects the service
)

// checkQuotas checks that each namespace has at most one entry in the Mesh's quotas, and that no limit is 0. A
// stored 0 cannot be distinguished from an omitted limit, so it would silently select the default.
func (r *documentChecker) checkQuotas(quotas []*ztv1.Quota) {
	listed := map[string]bool{}
	for i, q := range quotas {
		path := itemPath("spec.quotas", i)
		for j, ns := range q.GetNamespaces() {
			if listed[ns] {
				r.report(codeQuotaTwice, itemPath(path+".namespaces", j), "", "%s already has a quota", quote(ns))
			}
			listed[ns] = true
		}
		for _, limit := range []field{
			{"documents", q.GetDocuments() > 0},
			{"services", q.GetServices() > 0},
			{"pairs", q.GetPairs() > 0},
			{"virtualAddressPercent", q.GetVirtualAddressPercent() > 0},
			{"kubernetesPorts", q.GetKubernetesPorts() > 0},
			{"addresses", q.GetAddresses() > 0},
			{"memoryMiB", q.GetMemoryMib() > 0},
		} {
			if at := path + "." + limit.name; !limit.set && r.document.hasValueAt(at) && !r.document.hasProblemNear(at) {
				r.report(codeBadValue, at, "Use a limit of at least 1, or remove the field to get the default.", "%s cannot be 0", limit.name)
			}
		}
	}
}

// checkForwardProxy validates the Mesh's forwardProxy, which may be nil.
func (r *documentChecker) checkForwardProxy(p *ztv1.ForwardProxy) {
	if p == nil {
		return
	}
	const at, urlHint = "spec.forwardProxy", "Use the form http://host:port or https://host:port."
	switch u, err := parseURL(p.GetUrl()); {
	case err != nil && strings.Contains(p.GetUrl(), "@"): // the error would repeat the password
		r.report(codeURL, at+".url", "Store the password in a Credential in namespace \"mesh\", and set forwardProxy.credential to its name.",
			"the forward proxy's URL must not contain a user name or password")
	case err != nil:
		r.report(codeURL, at+".url", urlHint, "%v", err)
	case u.Path != "" && u.Path != "/" || strings.Contains(p.GetUrl(), "?"):
		r.report(codeURL, at+".url", urlHint, "the forward proxy's URL %s must not have a path or a query", quote(p.GetUrl()))
	case p.GetCa() != "" && u.Scheme == "http":
		r.report(codeNoUse, at+".ca", "Use an https URL. If the proxy inspects TLS, put its CA in the tls.ca field of each external service instead.",
			"the ca field has no effect, because the connection to the forward proxy does not use TLS")
	case p.GetCa() != "":
		r.checkCA(at+".ca", p.GetCa())
	}
	for i, entry := range p.GetNoProxy() {
		r.checkNoProxy(itemPath(at+".noProxy", i), entry)
		if slices.Contains(p.GetNoProxy()[:i], entry) {
			r.report(codeNoUse, itemPath(at+".noProxy", i), "Remove one of the entries.", "%s is listed twice", quote(entry))
		}
	}
	if p.GetCredential() != "" {
		r.checkLabel(at+".credential", p.GetCredential())
	}
	if h := p.GetHolders(); h != nil {
		r.checkHolders(at+".holders", h, p.GetCredential())
	}
}

// checkHolders validates the holders of the forward proxy's Credential. They need not exist, so that the Mesh never
// prevents a namespace from deleting a workload.
func (r *documentChecker) checkHolders(at string, h *ztv1.ForwardProxyHolders, credential string) {
	if credential == "" {
		r.report(codeNoUse, at, "Set forwardProxy.credential, or remove the holders.", "the holders field has no effect, because connections to the forward proxy are anonymous")
	}
	r.checkLabels(at+".namespaces", h.GetNamespaces())
	for i, name := range h.GetWorkloads() {
		if _, err := ParseRef(name, ""); err != nil {
			r.report(codeReference, itemPath(at+".workloads", i), "Write the workload or gateway as namespace/name.", "%v", err)
		}
	}
}

// checkNoProxy validates an entry of noProxy. It suggests the equivalent of the forms that NO_PROXY variables use.
func (r *documentChecker) checkNoProxy(path, entry string) {
	name := strings.TrimLeft(entry, "*.")
	switch a, err := netip.ParseAddr(entry); {
	case err == nil:
		r.report(codeCIDR, path, "Write "+netip.PrefixFrom(a, a.BitLen()).String()+".", "%s is an IP address instead of a CIDR range", entry)
	case strings.Contains(entry, "/"):
		if _, err := ParseCIDR(entry); err != nil {
			r.report(codeCIDR, path, "", "%v", err)
		}
	case name != entry && isExternalHost(name):
		r.report(codeExternalHost, path, "Write "+name+", which also matches all of its subdomains.", "%s is not a DNS name", quote(entry))
	case !isExternalHost(entry):
		r.report(codeExternalHost, path, "Use a lowercase DNS name without a port, or a CIDR range.", "%s is not a valid noProxy entry", quote(entry))
	}
}

// checkProxyCredential checks the Credential that authenticates to the forward proxy.
func (c *setChecker) checkProxyCredential(d *Document) {
	const path = "spec.forwardProxy.credential"
	p := d.GetMesh().GetForwardProxy()
	ref := Ref{MeshNamespace, p.GetCredential()}
	u, err := parseURL(p.GetUrl())
	switch used := c.credentials[ref]; {
	case !isLabel(ref.Name) || err != nil:
	case used == nil:
		c.report(d, codeNoCredential, path, "Declare a header Credential with this name in namespace \"mesh\".", "credential %s does not exist", ref)
	case used.hasProblemNear("spec.hosts"):
	case !slices.Contains(used.GetCredential().GetHosts(), u.Hostname()):
		c.report(d, codeCredentialHost, path, "Add the host to the Credential.", "credential %s does not list the forward proxy's host %s", ref, u.Hostname())
	}
}

// checkVaultPaths validates the Mesh's vaultPaths.
func (r *documentChecker) checkVaultPaths(list []*ztv1.VaultPath) {
	for i, v := range list {
		at := itemPath("spec.vaultPaths", i)
		if path, prefix := strings.CutSuffix(v.GetPath(), "/*"); !isCleanVaultPath(path) || !prefix && !strings.Contains(path, "/") {
			r.report(codeBadName, at+".path", "Use the form secret/shop/pay, or secret/shop/* for all secrets under a prefix.",
				"%s is not a valid Vault path", quote(v.GetPath()))
		}
		for j, entry := range v.GetHosts() {
			switch path := itemPath(at+".hosts", j); {
			case !isHostWithOptionalPort(entry):
				r.report(codeExternalHost, path, "Use a lowercase DNS name with an optional port, such as api.pay.example or api.pay.example:8443.",
					"%s is not a valid host", quote(entry))
			case slices.Contains(v.GetHosts()[:j], entry):
				r.report(codeHostTwice, path, "Remove one of the entries.", "host %s is listed twice", entry)
			}
		}
		if _, err := ParseRef(v.GetVia(), ""); v.GetVia() != "" && err != nil {
			r.report(codeReference, at+".via", "Write the gateway as namespace/name.", "%v", err)
		}
		r.checkPermittedUse(at, v)
	}
}

// checkPermittedUse validates the fields of a Vault path that a Credential must match.
func (r *documentChecker) checkPermittedUse(at string, v *ztv1.VaultPath) {
	r.requireOne(codeCredentialOne, at, true, field{"header", v.GetHeader() != nil}, field{"oauth", v.GetOauth() != nil}, field{"aws", v.GetAws() != nil})
	if h := v.GetHeader(); h != nil {
		r.checkCredentialHeader(at+".header", v.GetNamespace(), h)
	}
	if o := v.GetOauth(); o != nil {
		r.checkOAuth(at+".oauth", o)
	}
}

// VaultPathCovers reports whether an entry of the Mesh's vaultPaths applies to a namespace and the path of a secret.
func VaultPathCovers(v *ztv1.VaultPath, namespace, path string) bool {
	prefix, wild := strings.CutSuffix(v.GetPath(), "/*")
	return v.GetNamespace() == namespace && (v.GetPath() == path || wild && strings.HasPrefix(path, prefix+"/"))
}

// isCleanVaultPath reports whether a path has only segments that Vault and URLs leave unchanged, so that comparing
// two paths as text is safe.
func isCleanVaultPath(path string) bool {
	for segment := range strings.SplitSeq(path, "/") {
		if strings.Trim(segment, ".") == "" || strings.ContainsFunc(segment, func(c rune) bool {
			return c <= ' ' || c > '~' || strings.ContainsRune(`"#%*?\`, c)
		}) {
			return false
		}
	}
	return true
}

// isHostWithOptionalPort reports whether s is a DNS name, a wildcard or an IP address, with or without a port.
func isHostWithOptionalPort(s string) bool {
	if a, err := netip.ParseAddr(s); err == nil {
		return a.String() == s
	}
	if a, err := netip.ParseAddrPort(s); err == nil {
		return a.String() == s && a.Port() != 0
	}
	host, port, hasPort := strings.Cut(s, ":")
	if n, err := strconv.ParseUint(port, 10, 16); hasPort && (err != nil || n == 0 || port[0] == '0') {
		return false
	}
	name, wildcard := strings.CutPrefix(host, "*.")
	return isExternalHost(name) && (!wildcard || strings.Contains(name, "."))
}
