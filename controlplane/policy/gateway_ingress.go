package policy

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Listener is the part of a gateway that accepts requests for a host.
type Listener struct {
	Host        string // may be a wildcard
	Port        uint32
	PublicPort  uint32
	Certificate spec.Ref // zero if the listener uses ACME or plain HTTP
}

// GatewayLogin is the login of people at a gateway, with all defaults applied.
type GatewayLogin struct {
	Provider          string
	Host              string
	Client            string
	Credential        spec.Ref // zero for a public client; see Index.LoginSecret
	Lifetime, Recheck time.Duration
	Scopes            []string      // sorted; includes "openid"
	MaxUnchecked      time.Duration // zero means no limit
	AllowUnchecked    bool
	RevealPortNames   bool
}

// ACME is the certificate authority of a gateway.
type ACME struct {
	Directory, Email string
	CA               string         // PEM; empty means the public root CAs
	Allowed          []netip.Prefix // reserved addresses that an Exception allows; sorted
	Proxy            *ForwardProxy  // nil if connections are direct
}

// Ingress is the policy of a gateway for the requests that enter the mesh through it.
type Ingress struct {
	Ports        []PublicPort // sorted
	HTTPPort     uint32       // 0 if there is none
	AllAddresses bool
	Certificates []PublicCertificate
	Sites        []Site   // sorted by route
	Tunnels      []Tunnel // sorted by service and port name
	Targets      []Target // the external services among the tunnels and the backends; sorted
	// Shared has a site for each set of routes that share hosts. Those hosts are also in the routes' own Sites. See Served.
	Shared []Site
	// LoginProvider and LoginHost are zero if the gateway has no login.
	LoginProvider string
	LoginHost     PublicHost
	// RevealPortNames is true if clients without a user may list the ports of the Tunnels.
	RevealPortNames bool
	// Boundaries has the names of listeners, routes and the login that lie within the wildcards of the Sites, sorted. A wildcard
	// does not serve the hosts of a more specific name, unless its Site lists that name too.
	Boundaries []string
	// LoadBalancers has the sorted CIDR ranges of each port that accepts connections only from its load balancers.
	LoadBalancers map[uint32][]string
}

// PublicPort is a port on which a gateway accepts connections.
type PublicPort struct {
	Port          uint32
	ProxyProtocol bool
	TrustedHops   uint32
	Plain         bool // the port accepts plain HTTP instead of HTTPS, and may be the HTTPPort
}

// PublicHost is a host or a wildcard that a gateway serves under one scheme.
type PublicHost struct {
	Host             string
	Port, PublicPort uint32
	Plain            bool
	OtherPort        uint32 // the PublicPort of the host's listener for the other scheme, or 0
	Wildcard         string // the route's wildcard, if the route does not list the exact host
}

// PublicCertificate is a certificate that a gateway presents on one port.
type PublicCertificate struct {
	Credential spec.Ref // zero for an ACME certificate, which has exactly one host
	Port       uint32
	Hosts      []string // sorted; an entry may be a wildcard
}

// Name identifies the certificate within its gateway, as in "credential/corp-wildcard" or "acme/shop.example".
func (c PublicCertificate) Name() string {
	if c.Credential == (spec.Ref{}) {
		return "acme/" + c.Hosts[0]
	}
	return "credential/" + c.Credential.Name
}

// Tunnel is a TCP port that clients outside the mesh can reach through a gateway.
type Tunnel struct {
	Service   spec.Ref
	Port      string
	Anonymous bool // a grant may allow a connection without a user
}

func newGatewayLogin(namespace string, l *ztv1.GatewayLogin) *GatewayLogin {
	if l == nil {
		return nil
	}
	out := &GatewayLogin{
		Provider: l.GetProvider(), Host: l.GetHost(), Client: l.GetClient(), Scopes: []string{"email", "openid", "profile"},
		Lifetime: cmp.Or(l.GetLifetime().AsDuration(), spec.DefaultLoginLifetime), Recheck: cmp.Or(l.GetRecheck().AsDuration(), spec.DefaultLoginRecheck),
		MaxUnchecked: l.GetMaxUnchecked().AsDuration(), AllowUnchecked: l.GetAllowUnchecked(), RevealPortNames: l.GetRevealPortNames(),
	}
	if len(l.GetScopes()) > 0 {
		out.Scopes = sortedSet(append([]string{"openid"}, l.GetScopes()...))
	}
	if l.GetCredential() != "" {
		out.Credential = spec.Ref{Namespace: namespace, Name: l.GetCredential()}
	}
	return out
}

// HasListeners reports whether requests can enter the mesh through the gateway.
func (g *Gateway) HasListeners() bool { return !g.listeners.Empty() }

// Admits reports whether the grants for a namespace's services apply to the gateway. The listeners of a derived gateway
// restrict only routes, because a route's backends can be in any namespace.
func (g *Gateway) Admits(namespace string) bool {
	return g.derived && g.HasListeners() || g.listeners.Admit(namespace)
}

// Listener returns the listener that serves a host. The host may have a port and any letter case.
func (g *Gateway) Listener(host string) (Listener, bool) {
	host, _ = hostAndPort(host)
	l := g.listeners.For(host)
	if l == nil {
		return Listener{}, false
	}
	out := Listener{Host: l.GetHost(), Port: spec.ListenerPort(l), PublicPort: cmp.Or(l.GetPublicPort(), spec.ListenerPort(l))}
	if !l.GetAcme() && !g.plain {
		out.Certificate = spec.Ref{Namespace: g.Ref.Namespace, Name: l.GetCertificate()}
	}
	return out, true
}

func (g *Gateway) publicHost(host string) PublicHost {
	l, _ := g.Listener(host)
	return PublicHost{Host: host, Port: l.Port, PublicPort: l.PublicPort, Plain: g.plain}
}

// Login returns the login of a gateway. It returns false if the gateway has none, or if the login's provider or
// listener is missing. The caller must not modify the result.
func (ix *Index) Login(gateway spec.Ref) (*GatewayLogin, bool) {
	g, ok := ix.Gateway(gateway)
	if !ok || g.login == nil || g.listeners.For(g.login.Host) == nil {
		return nil, false
	}
	if _, declared := ix.providers.Get([]byte(g.login.Provider)); !declared {
		return nil, false
	}
	return g.login, true
}

// loginProvider returns the provider of a gateway's login, or "" if it has none.
func (ix *Index) loginProvider(gateway spec.Ref) string {
	if l, ok := ix.Login(gateway); ok {
		return l.Provider
	}
	return ""
}

// ACME returns the certificate authority of a gateway, or false if the gateway has none.
func (ix *Index) ACME(gateway spec.Ref) (ACME, bool) {
	g, ok := ix.Gateway(gateway)
	if !ok || g.document.GetAcme() == nil {
		return ACME{}, false
	}
	a := g.document.GetAcme()
	return ACME{Directory: a.GetDirectory(), Email: a.GetEmail(), CA: a.GetCa(), Allowed: ix.consent(gateway, spec.MeshNamespace), Proxy: ix.ForwardProxy()}, true
}

// PublicHosts returns the hosts and wildcards that a gateway serves under either scheme, sorted. They are the login host and
// the hosts of its routes.
func (ix *Index) PublicHosts(gateway spec.Ref) (out []string) {
	if g, ok := ix.Gateway(gateway); ok {
		for _, g := range g.schemes() {
			out = append(out, ix.hostsOn(g)...)
		}
	}
	return sortedSet(out)
}

// ServesHost reports whether a lowercase host is the login host, or has a route under either scheme.
func (ix *Index) ServesHost(gateway spec.Ref, host string) bool {
	g, ok := ix.Gateway(gateway)
	return ok && slices.ContainsFunc(g.schemes(), func(g *Gateway) bool { return ix.servesOn(g, host) })
}

// Certificates returns the certificates that a gateway presents, sorted by name and port. It omits a listener whose
// Credential is not a certificate for the listener's host, so that no other secret reaches the gateway in that way.
func (ix *Index) Certificates(gateway spec.Ref) []PublicCertificate {
	g, ok := ix.Gateway(gateway)
	if !ok {
		return nil
	}
	var all []PublicCertificate
	var served []string
	for _, l := range g.document.GetListeners() {
		c := PublicCertificate{Port: spec.ListenerPort(l), Hosts: []string{l.GetHost()}}
		switch {
		case spec.IsPlainListener(l):
		case !l.GetAcme():
			c.Credential = spec.Ref{Namespace: gateway.Namespace, Name: l.GetCertificate()}
			if used, ok := ix.Credential(c.Credential); ok && used.Type == spec.CredentialCertificate && spec.CertificateFits(used.Hosts, l.GetHost()) {
				all = append(all, c)
			}
		case !spec.OrdersCertificates(l):
			all = append(all, c)
		case served == nil:
			served = ix.hostsOn(g)
		}
	}
	for _, host := range served {
		if l := g.listeners.For(host); spec.OrdersCertificates(l) {
			all = append(all, PublicCertificate{Port: spec.ListenerPort(l), Hosts: []string{host}})
		}
	}
	slices.SortFunc(all, func(a, b PublicCertificate) int {
		return cmp.Or(strings.Compare(a.Name(), b.Name()), cmp.Compare(a.Port, b.Port), slices.Compare(a.Hosts, b.Hosts))
	})
	var out []PublicCertificate
	for _, c := range all {
		if n := len(out) - 1; n >= 0 && out[n].Name() == c.Name() && out[n].Port == c.Port {
			out[n].Hosts = slices.Compact(append(out[n].Hosts, c.Hosts...))
		} else {
			out = append(out, c)
		}
	}
	return out
}

// CertificateOwner returns the namespace that makes a gateway need the ACME certificate of a host. That is the namespace of
// the host's route for a wildcard listener, and otherwise the gateway's.
func (ix *Index) CertificateOwner(gateway spec.Ref, host string) string {
	if g, ok := ix.Gateway(gateway); ok && spec.OrdersCertificates(g.listeners.For(host)) {
		if r := ix.routeOf(g, host); r != nil {
			return r.ref.Namespace
		}
	}
	return gateway.Namespace
}

// Tunnel returns the TCP port that a CONNECT request to a gateway selects with an authority such as
// "db.shop.mesh:5432". The port number may be omitted if the gateway can reach only one TCP port of the service.
//
// Deprecated: Use [Index.Destinations], which lists the ports that a gateway can reach.
func (ix *Index) Tunnel(gateway spec.Ref, authority string) (Tunnel, bool) {
	host, number := hostAndPort(authority)
	ports := ix.tunnelPorts(gateway, host)
	if number != 0 {
		ports = slices.DeleteFunc(ports, func(d Destination) bool { return d.Port.Number != number })
	}
	if len(ports) != 1 {
		return Tunnel{}, false
	}
	return ix.tunnel(gateway, &ports[0]), true
}

// tunnelPorts returns the TCP ports that a gateway can reach under a lowercase mesh name.
func (ix *Index) tunnelPorts(gateway spec.Ref, host string) []Destination {
	name, inMesh := strings.CutSuffix(host, spec.HostSuffix)
	if !inMesh || !ix.IsGateway(gateway) {
		return nil
	}
	ports := ix.destinationsOf(edge{ix.principalOf(gateway), shortNameRef("", name)})
	return slices.DeleteFunc(ports, func(d Destination) bool { return d.Port.Protocol != TCP })
}

func (ix *Index) tunnel(gateway spec.Ref, d *Destination) Tunnel {
	return Tunnel{d.Service, d.Port.Name, allowsAnonymous(ix.rulesThrough(gateway, d.Service, d.Port.Name))}
}

// rulesThrough returns the rules that name a gateway on one port of a service's workloads. The result includes the
// rules of shadow grants and of grants with onRequest.
func (ix *Index) rulesThrough(gateway, service spec.Ref, port string) []Rule {
	var out []Rule
	for _, member := range ix.Resolve(service) {
		if c, p := ix.enteredPort(member, port); p != nil {
			out = append(out, ix.rulesOf(c, p, func(g *grant) bool { return slices.Contains(g.callers.Gateways, gateway) })...)
		}
	}
	return slices.DeleteFunc(out, func(r Rule) bool { return !slices.Contains(r.Callers.Gateways, gateway) })
}

func allowsAnonymous(rules []Rule) bool {
	return slices.ContainsFunc(rules, func(r Rule) bool { return r.Users == nil && !r.shadow })
}

// ingress returns the policy of a gateway's listeners and the providers whose bearer tokens the gateway verifies. The
// results are nil unless ref is a gateway with listeners.
func (ix *Index) ingress(ref spec.Ref) (*Ingress, []Provider) {
	g, ok := ix.Gateway(ref)
	if !ok || !g.HasListeners() {
		return nil, nil
	}
	in := &Ingress{HTTPPort: spec.HTTPPort(g.document), AllAddresses: g.document.GetAllAddresses(), Certificates: ix.Certificates(ref)}
	for _, l := range g.document.GetListeners() {
		in.Ports = append(in.Ports, PublicPort{spec.ListenerPort(l), l.GetProxyProtocol(), l.GetTrustedHops(), spec.IsPlainListener(l)})
		if ranges := spec.LoadBalancers(l); ranges != nil {
			if in.LoadBalancers == nil {
				in.LoadBalancers = map[uint32][]string{}
			}
			in.LoadBalancers[spec.ListenerPort(l)] = ranges
		}
	}
	slices.SortStableFunc(in.Ports, func(a, b PublicPort) int { return cmp.Compare(a.Port, b.Port) })
	in.Ports = slices.CompactFunc(in.Ports, func(a, b PublicPort) bool { return a.Port == b.Port })

	enforced := map[string]bool{}
	if l, ok := ix.Login(ref); ok {
		in.LoginProvider, in.LoginHost, in.RevealPortNames = l.Provider, g.publicHost(l.Host), l.RevealPortNames
		enforced[l.Provider] = false
	}
	anonymous := map[servicePort]bool{}
	for _, d := range ix.Destinations(ref) {
		rules := ix.rulesThrough(ref, d.Service, d.Port.Name)
		noteProviders(enforced, rules, true)
		if d.External {
			t, _ := ix.Target(ref, d.Service)
			in.Targets = append(in.Targets, t)
		}
		if d.Port.Protocol == TCP {
			in.Tunnels = append(in.Tunnels, Tunnel{d.Service, d.Port.Name, allowsAnonymous(rules)})
		} else {
			anonymous[servicePort{d.Service, d.Port.Name}] = allowsAnonymous(rules)
		}
	}
	apiHosts := ix.apiHostFinder(g)
	siteOf := func(r *route) Site {
		site := ix.site(g, r, anonymous)
		if site.Hosts != nil {
			site.APIHosts, site.Forwarded = apiHosts(r), ix.forwardedClaims(ref, r)
		}
		return site
	}
	walk(ix.routesByGateway, key(ref), func(r *route) bool {
		if site := siteOf(r); site.Hosts != nil {
			in.Sites = append(in.Sites, site)
		}
		return true
	})
	in.Shared, in.Boundaries = ix.sharedSites(g, siteOf), ix.boundaries(g, in.Sites)
	return in, ix.verifiers(enforced)
}
