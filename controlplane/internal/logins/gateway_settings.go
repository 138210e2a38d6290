package logins

import (
	"cmp"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// A gateway is the login of an EdgeGateway under one view of the documents. It is immutable.
type gateway struct {
	ref      spec.Ref
	name     string // namespace/name
	view     *view.View
	login    *ztv1.GatewayLogin
	provider *policy.Provider
	binding  string

	names      map[string]bool     // the hosts and wildcards that regionOf can return
	namespaces map[string]string   // the namespace of each region that has an HTTPS route
	scopes     map[string]string   // by region; see logintoken.ScopeWildcard
	origins    map[string]string   // by region; see originOf
	apiHosts   map[string][]string // see api_hosts.go
	forwarded  map[string][]string // xds.Site.Forwarded, by region
	tunnels    []xds.Destination
	needs      sync.Map // *policy.LoginNeeds by needsKey

	sitePorts    map[string]uint32 // the public port of each region that has an HTTPS route
	sites        []xds.Site
	destinations []xds.Destination
}

// loginOf returns the login of a gateway and its provider, or nil if there is no usable login.
func loginOf(v *view.View, ref spec.Ref) (*ztv1.GatewayLogin, *policy.Provider) {
	d, ok := v.Document(spec.Key{Kind: spec.KindEdgeGateway, Namespace: ref.Namespace, Name: ref.Name})
	if !ok || !v.Index.IsGateway(ref) {
		return nil, nil
	}
	login := d.GetEdgeGateway().GetLogin()
	p, ok := v.Index.Provider(login.GetProvider())
	if !ok {
		return nil, nil
	}
	return login, p
}

// bindingOf identifies the settings that a login depends on. Tokens and sessions end when the binding changes.
func bindingOf(login *ztv1.GatewayLogin, p *policy.Provider) string {
	parts := []string{p.Name, p.Issuer, login.GetClient()}
	if p.SubjectClaim != "" {
		parts = append(parts, p.SubjectClaim)
	}
	return digest(16, parts...)
}

// bindings returns the binding of each gateway that has a login.
func bindings(v *view.View) map[string]string {
	out := map[string]string{}
	for d := range v.OfKind(spec.KindEdgeGateway) {
		if login, p := loginOf(v, d.Ref()); login != nil {
			out[d.Ref().String()] = bindingOf(login, p)
		}
	}
	return out
}

// newGateway returns nil if the gateway has no usable login.
func newGateway(v *view.View, ref spec.Ref) (*gateway, error) {
	login, p := loginOf(v, ref)
	if login == nil {
		return nil, nil
	}
	c, err := compile.Workload(v.Index, nil, ref) // the proxies' configuration decides which hosts the gateway has
	if err != nil {
		return nil, err
	}
	in := c.Ingress()
	if in == nil || in.Login == nil {
		return nil, nil
	}
	g := &gateway{
		ref: ref, name: ref.String(), view: v, login: login, provider: p, binding: bindingOf(login, p),
		origins: map[string]string{in.Login.Host: origin(in.Login.PublicHost)}, apiHosts: map[string][]string{}, forwarded: map[string][]string{},
		sitePorts: map[string]uint32{}, sites: in.Sites, destinations: slices.Concat(c.Destinations, targetPorts(in)),
		names: map[string]bool{in.Login.Host: true}, namespaces: map[string]string{}, scopes: in.LoginScopes(),
	}
	for _, name := range in.Boundaries {
		g.names[name] = true
	}
	for _, s := range in.Sites {
		maps.Copy(g.apiHosts, s.APIHosts)
		for _, h := range s.Hosts {
			if g.names[h.Host] = true; h.Plain {
				continue
			}
			g.namespaces[h.Host], _, _ = strings.Cut(s.Route, "/")
			g.origins[h.Host], g.sitePorts[h.Host], g.forwarded[h.Host] = origin(h), h.PublicPort, s.Forwarded
		}
	}
	isTunnel := map[[2]string]bool{}
	for _, t := range in.Tunnels {
		isTunnel[[2]string{t.Service, t.Port}] = true
	}
	for _, d := range g.destinations {
		if isTunnel[[2]string{d.Service, d.Port}] {
			g.tunnels = append(g.tunnels, d)
		}
	}
	return g, nil
}

// targetPorts describes each port of a gateway's external services like the port of a workload.
func targetPorts(in *xds.GatewayIngress) (out []xds.Destination) {
	for _, t := range in.Targets {
		numbers := []uint32{t.Port}
		if t.Protocol == xds.TCP && t.Ports != nil {
			numbers = t.Ports
		}
		for _, n := range numbers {
			out = append(out, xds.Destination{Service: t.Service, Port: spec.ExternalPort, Protocol: t.Protocol, Host: xds.TunnelHost(t.Service), PortNumber: n})
		}
	}
	return out
}

type needsKey struct {
	host         string
	servicesOnly bool
}

// needsOf returns the needs of a public host, of a tunnel's mesh name, or of cliHost.
func (g *gateway) needsOf(host string) *policy.LoginNeeds {
	return g.cachedNeeds(needsKey{host, false}, g.view.Index.LoginNeeds)
}

// serviceNeedsOf is like needsOf, but omits the claims for access requests.
func (g *gateway) serviceNeedsOf(host string) *policy.LoginNeeds {
	return g.cachedNeeds(needsKey{host, true}, g.view.Index.ServiceNeeds)
}

func (g *gateway) cachedNeeds(key needsKey, compute func(spec.Ref, string) *policy.LoginNeeds) *policy.LoginNeeds {
	if name := g.regionOf(key.host); hostpattern.Is(name) {
		key.host = name
	}
	n, ok := g.needs.Load(key)
	if !ok {
		n, _ = g.needs.LoadOrStore(key, compute(g.ref, key.host))
	}
	return n.(*policy.LoginNeeds)
}

// isOutdated reports whether the spec has changed since a token was signed, so that it may lack a value that it needs.
func (g *gateway) isOutdated(t *Token) bool { return !g.needsOf(t.Host).IsCurrent(t.policyHash) }

func origin(h xds.PublicHost) string {
	if h.PublicPort == spec.DefaultListenerPort {
		return "https://" + h.Host
	}
	return "https://" + net.JoinHostPort(h.Host, strconv.Itoa(int(h.PublicPort)))
}

func lifetimeOf(login *ztv1.GatewayLogin) time.Duration {
	return cmp.Or(login.GetLifetime().AsDuration(), spec.DefaultLoginLifetime)
}

func recheckOf(login *ztv1.GatewayLogin) time.Duration {
	return cmp.Or(login.GetRecheck().AsDuration(), spec.DefaultLoginRecheck)
}

// gatewayCache holds the gateways of the most recently used view.
type gatewayCache struct {
	mu     sync.Mutex // guards the fields below
	view   *view.View
	byRef  map[spec.Ref]func() (*gateway, error)
	limits map[spec.Ref]*gatewayLimits // these outlive a view
}

func (c *gatewayCache) get(v *view.View, ref spec.Ref) (*gateway, error) {
	c.mu.Lock()
	if c.view != v {
		c.view, c.byRef = v, map[spec.Ref]func() (*gateway, error){}
		for known := range c.limits {
			if !v.Index.IsGateway(known) {
				delete(c.limits, known)
			}
		}
	}
	build := c.byRef[ref]
	if build == nil {
		build = sync.OnceValues(func() (*gateway, error) { return newGateway(v, ref) })
		c.byRef[ref] = build
	}
	c.mu.Unlock()
	return build()
}
