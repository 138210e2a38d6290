package policy

import (
	"cmp"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/valuebinding"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// DefaultRotateAfter is the age at which a Credential's value should be rotated, unless the Credential sets
// another age.
const DefaultRotateAfter = 90 * 24 * time.Hour

// Credential is a parsed Credential document. It does not contain the value.
type Credential struct {
	Ref         spec.Ref
	Type        string   // see spec.CredentialType
	Hosts       []string // sorted; an entry of an AWS credential or a certificate may start with "*."
	Source      CredentialSource
	RotateAfter time.Duration
	Derived     bool // whether the Credential is the certificate of a Gateway API listener

	Header, Prefix        string      // set for a header credential; Header is lowercase
	OAuth                 OAuthClient // set for an OAuth credential
	AWSService, AWSRegion string      // set for an AWS credential
}

// CredentialSource is the location from which the servers read a Credential's value.
type CredentialSource struct {
	Kind    string // spec.SourceSet, spec.SourceVault or spec.SourceKubernetes
	Cluster string // the Kubernetes cluster
	Name    string // the Vault path or the name of the Kubernetes Secret, which may be namespace/name in a derived Credential
	Key     string // may be empty
}

// String returns a text that identifies the source, such as "vault secret/shop/pay#key".
func (s CredentialSource) String() string {
	text := s.Name
	if s.Cluster != "" {
		text = s.Cluster + "/" + text
	}
	if s.Key != "" {
		text += "#" + s.Key
	}
	return strings.TrimSpace(s.Kind + " " + text)
}

// OAuthClient has the settings of an OAuth 2.0 client, without its secret.
type OAuthClient struct {
	TokenURL, ClientID string
	Scopes             []string // sorted
	Parameters         map[string]string
	CA                 string // PEM; empty means the public root CAs
}

// newCredential parses a Credential. It returns nil if the Credential does not have exactly one type.
func newCredential(ref spec.Ref, d *ztv1.Credential) *Credential {
	vault, secret, oauth := d.GetSource().GetVault(), d.GetSource().GetKubernetes(), d.GetOauth()
	c := &Credential{
		Ref: ref, Type: spec.CredentialType(d), Hosts: sortedSet(d.GetHosts()), RotateAfter: cmp.Or(d.GetRotateAfter().AsDuration(), DefaultRotateAfter),
		Source: CredentialSource{
			Kind: spec.CredentialSource(d), Cluster: secret.GetCluster(), Name: cmp.Or(vault.GetPath(), secret.GetSecret()), Key: cmp.Or(vault.GetKey(), secret.GetKey()),
		},
		Header: strings.ToLower(d.GetHeader().GetName()), Prefix: d.GetHeader().GetPrefix(),
		OAuth: OAuthClient{
			TokenURL: oauth.GetTokenUrl(), ClientID: oauth.GetClientId(), Scopes: sortedSet(oauth.GetScopes()), Parameters: maps.Clone(oauth.GetParameters()), CA: oauth.GetCa(),
		},
		AWSService: d.GetAws().GetService(), AWSRegion: d.GetAws().GetRegion(),
	}
	if c.Type == "" {
		return nil
	}
	return c
}

func (c *change) addCredential(d *spec.Document) {
	if parsed := newCredential(d.Ref(), d.GetCredential()); parsed != nil {
		parsed.Derived = d.IsDerived()
		if namespace := d.GetCredential().GetSource().GetKubernetes().GetNamespace(); parsed.Derived && namespace != "" {
			parsed.Source.Name = namespace + "/" + parsed.Source.Name
		}
		c.credentials.Insert(key(d.Ref()), parsed)
	}
}

func (c *change) removeCredential(ref spec.Ref) { c.credentials.Delete(key(ref)) }

// The credential method adds to the delta everything that depends on the services and gateways that use a changed Credential.
func (d *delta) credential(ref spec.Ref) {
	for _, side := range d.sides() {
		for _, g := range side.CredentialGateways(ref) {
			d.callees[g] = true
		}
		for _, s := range side.CredentialServices(ref) {
			d.service(s)
		}
	}
}

// Credential returns a Credential by name. The caller must not modify the result.
func (ix *Index) Credential(ref spec.Ref) (*Credential, bool) { return ix.credentials.Get(key(ref)) }

// Credentials calls f with each Credential, sorted, until f returns false.
func (ix *Index) Credentials(f func(*Credential) bool) { walk(ix.credentials, nil, f) }

// CredentialServices returns the external services that name a Credential, sorted. No service can use a gateway's
// Credential.
func (ix *Index) CredentialServices(credential spec.Ref) []spec.Ref {
	if c, ok := ix.Credential(credential); ok && spec.IsGatewayCredential(c.Type) {
		return nil
	}
	var out []spec.Ref
	walk(ix.byCredential, key(credential), func(ref spec.Ref) bool {
		if _, ok := ix.externalService(ref); ok {
			out = append(out, ref)
		}
		return true
	})
	return out
}

// CredentialUse is the part of a proxy's configuration that describes the Credential of one external service, or
// of the forward proxy.
type CredentialUse struct {
	Credential            spec.Ref
	Type                  string // empty if the Credential does not exist or has the wrong type
	Header                string
	AWSService, AWSRegion string
	// Token identifies the destinations to which the service sends the value. A proxy gets a value only for the
	// tokens of the current spec, so a proxy with an outdated configuration cannot send a newer value to a former
	// destination.
	//
	// Services that share a Credential can have different tokens, so that editing one service does not disturb the
	// others. A proxy may therefore hold the same Credential under several tokens.
	//
	// The field may also list a token for each host (see package valuebinding). A result of CredentialNeeds has only one.
	Token string
}

// CredentialUse describes the Credential of an external service. It returns false if the service names none.
func (ix *Index) CredentialUse(service spec.Ref) (CredentialUse, bool) {
	s, ok := ix.externalService(service)
	if !ok || s.external.Credential == (spec.Ref{}) {
		return CredentialUse{}, false
	}
	return ix.useOf(s.external, s.external.Credential, spec.CredentialHeader, spec.CredentialOAuth, spec.CredentialAWS), true
}

// ClientCertificateUse is like CredentialUse for the client certificate of an external service.
func (ix *Index) ClientCertificateUse(service spec.Ref) (CredentialUse, bool) {
	s, ok := ix.externalService(service)
	if !ok || s.external.ClientCertificate == (spec.Ref{}) {
		return CredentialUse{}, false
	}
	return ix.useOf(s.external, s.external.ClientCertificate, spec.CredentialClientCertificate), true
}

// useOf describes a Credential that a service names in a field that accepts the given types.
func (ix *Index) useOf(e *External, credential spec.Ref, types ...string) CredentialUse {
	use := CredentialUse{Credential: credential, Token: "none"}
	if c, ok := ix.Credential(credential); ok && slices.Contains(types, c.Type) {
		use.Type, use.Header, use.AWSService, use.AWSRegion = c.Type, c.Header, c.AWSService, c.AWSRegion
		use.Token = useToken(c, routeOf(e))
	}
	return use
}

// credentialUses returns the results of CredentialUse and ClientCertificateUse for which a proxy can get a value, with
// one element for each token.
func (ix *Index) credentialUses(service spec.Ref) (out []CredentialUse) {
	header, _ := ix.CredentialUse(service)
	certificate, _ := ix.ClientCertificateUse(service)
	for _, use := range []CredentialUse{header, certificate} {
		if use.Type == "" {
			continue
		}
		for _, use.Token = range valuebinding.Tokens(use.Token) {
			out = append(out, use)
		}
	}
	return out
}

func (ix *Index) hasCredential(service spec.Ref) bool {
	s, ok := ix.externalService(service)
	return ok && s.external.Credentials() != nil
}

// sameCredential reports whether the proxy of a caller or gateway describes the Credentials of an external service
// in the same way in both indexes.
func sameCredential(old, now *Index, service spec.Ref) bool {
	return slices.Equal(old.credentialUses(service), now.credentialUses(service))
}

// CredentialNeeds returns the values that the proxies of a workload or gateway need at the given time, sorted by
// Credential and token. If a service has a gateway, only the gateway needs the value.
func (ix *Index) CredentialNeeds(holder spec.Ref, now time.Time) []CredentialUse {
	if ix.credentials.Len() == 0 {
		return nil
	}
	var out []CredentialUse
	need := func(service spec.Ref) { out = append(out, ix.credentialUses(service)...) }
	if slices.ContainsFunc(ix.externalsNamedFor(principal{workload: holder, domain: ix.trustDomain}), ix.hasCredential) { // a quick test
		for _, e := range ix.calledAt(holder, now) {
			if e.Via == (spec.Ref{}) {
				need(e.Service)
			}
		}
	}
	walk(ix.byGateway, key(holder), func(service spec.Ref) bool {
		if ix.hasCredential(service) && ix.forwards(holder, service, now) {
			need(service)
		}
		return true
	})
	if use, ok := ix.ForwardProxyCredential(); ok && ix.usesForwardProxy(holder, now) {
		out = append(out, use)
	}
	slices.SortFunc(out, func(a, b CredentialUse) int {
		return cmp.Or(a.Credential.Compare(b.Credential), cmp.Compare(a.Token, b.Token))
	})
	return slices.Compact(out)
}

// CredentialUsers returns the workloads that may send requests with a Credential at the given time, sorted. It
// includes the workloads whose requests get the Credential at a gateway.
func (ix *Index) CredentialUsers(credential spec.Ref, now time.Time) []spec.Ref {
	out := ix.forwardProxyUsers(credential, now)
	for _, service := range ix.CredentialServices(credential) {
		ix.eachUser(service, now, func(user spec.Ref) bool {
			out = append(out, user)
			return true
		})
	}
	return sortedRefs(out)
}

// CredentialHolders returns the workloads and gateways whose proxies need a Credential's value at the given time,
// sorted.
func (ix *Index) CredentialHolders(credential spec.Ref, now time.Time) []spec.Ref {
	out := ix.forwardProxyUsers(credential, now)
	for _, service := range ix.CredentialServices(credential) {
		if s, _ := ix.externalService(service); s.external.Via == (spec.Ref{}) {
			ix.eachUser(service, now, func(user spec.Ref) bool {
				out = append(out, user)
				return true
			})
		} else if ix.forwards(s.external.Via, service, now) {
			out = append(out, s.external.Via)
		}
	}
	return sortedRefs(out)
}

// CredentialInUse reports whether any workload may send requests with a Credential at the given time, or
// whether a gateway uses the Credential.
func (ix *Index) CredentialInUse(credential spec.Ref, now time.Time) bool {
	return ix.isForwardProxyCredential(credential) || ix.CredentialGateways(credential) != nil ||
		slices.ContainsFunc(ix.CredentialServices(credential), func(service spec.Ref) bool {
			g, forwarded := ix.GatewayOf(service)
			return ix.hasUser(service, now) || forwarded && ix.admitsPeople(g.Ref, service, now)
		})
}

// forwards reports whether the gateway of an external service has a caller for the service at the given time.
func (ix *Index) forwards(gateway, service spec.Ref, now time.Time) bool {
	_, blocked := ix.BlockOf(gateway, now)
	_, forwarded := ix.forwardedBy(gateway, service)
	return forwarded && !blocked && (ix.hasUser(service, now) || ix.admitsPeople(gateway, service, now))
}

func (ix *Index) hasUser(service spec.Ref, now time.Time) bool {
	found := false
	ix.eachUser(service, now, func(spec.Ref) bool {
		found = true
		return false
	})
	return found
}

// eachUser calls f with each workload that may call an external service at the given time, until f returns false.
func (ix *Index) eachUser(service spec.Ref, now time.Time, f func(spec.Ref) bool) {
	s, _ := ix.externalService(service)
	var granted Callers
	for _, r := range ix.externalRules(s, false) {
		if !r.expired(now) {
			granted = granted.union(r.Callers)
		}
	}
	for _, p := range ix.expand(granted) {
		calls := slices.ContainsFunc(ix.calledAt(p.workload, now), func(e External) bool { return e.Service == service })
		if calls && !f(p.workload) {
			return
		}
	}
}

// calledAt returns the external services to which a workload's requests are routed, except for those that a Block
// denies and those whose grants have all expired. A grant with time windows counts at all times.
func (ix *Index) calledAt(caller spec.Ref, now time.Time) []External {
	p := principal{workload: caller, domain: ix.trustDomain}
	return slices.DeleteFunc(ix.Externals(caller), func(e External) bool {
		s, _ := ix.externalService(e.Service)
		granted := slices.ContainsFunc(ix.externalRulesFor(p, s, false), func(r Rule) bool { return !r.expired(now) })
		return !granted || e.ViaProblem != "" || slices.ContainsFunc(ix.blocksAt(s.target()), func(b Block) bool { return b.Users == nil && b.denies(p) && b.activeAt(now) })
	})
}

// CredentialGateways returns the gateways that use a certificate or loginClient Credential, sorted.
func (ix *Index) CredentialGateways(credential spec.Ref) []spec.Ref {
	c, ok := ix.Credential(credential)
	if !ok {
		return nil
	}
	presents := func(l *ztv1.GatewayListener) bool { return l.GetCertificate() == credential.Name }
	var out []spec.Ref
	walk(ix.gateways, []byte(credential.Namespace+"\x00"), func(g *Gateway) bool {
		if c.Type == spec.CredentialCertificate && slices.ContainsFunc(g.document.GetListeners(), presents) ||
			c.Type == spec.CredentialLoginClient && g.login != nil && g.login.Credential == credential {
			out = append(out, g.Ref)
		}
		return true
	})
	return out
}

// LoginSecret returns the Credential whose value a server may send to a token endpoint for a gateway's login. The result
// is nil without an error if the client is public.
//
// Deprecated: Use [Index.Login] and [Index.Credential], and check the host with [spec.HostsCover].
func (ix *Index) LoginSecret(gateway spec.Ref, tokenEndpoint string) (*Credential, error) {
	l, ok := ix.Login(gateway)
	if !ok {
		return nil, fmt.Errorf("EdgeGateway %s has no login", gateway)
	}
	if l.Credential == (spec.Ref{}) {
		return nil, nil
	}
	c, ok := ix.Credential(l.Credential)
	if !ok || c.Type != spec.CredentialLoginClient {
		return nil, fmt.Errorf("the loginClient Credential %s does not exist; declare it, or remove login.credential from EdgeGateway %s", l.Credential, gateway)
	}
	if host := hostOfURL(tokenEndpoint); !slices.Contains(c.Hosts, host) {
		return nil, fmt.Errorf("credential %s does not list %q, which is the host of the provider's token endpoint; add the host, and set the value again", c.Ref, host)
	}
	return c, nil
}

func hostOfURL(address string) string {
	u, err := url.Parse(address)
	if err != nil {
		return ""
	}
	host, _ := hostAndPort(u.Host)
	return strings.Trim(host, "[]")
}

// bindLogin sets the issuers in the Binding of a loginClient Credential.
func (ix *Index) bindLogin(b *Binding, c *Credential) {
	for _, gateway := range ix.CredentialGateways(c.Ref) {
		if p, ok := ix.Provider(ix.loginProvider(gateway)); ok {
			b.Issuers = append(b.Issuers, p.Issuer)
		}
	}
	if b.Issuers = sortedSet(b.Issuers); b.Issuers != nil {
		return
	}
	var candidates []string
	walk(ix.providers, nil, func(p *Provider) bool {
		if ix.providers.Len() == 1 || slices.Contains(c.Hosts, hostOfURL(p.Issuer)) {
			candidates = append(candidates, p.Issuer)
		}
		return true
	})
	if len(candidates) == 1 {
		b.ExpectedIssuer = candidates[0]
	}
}
