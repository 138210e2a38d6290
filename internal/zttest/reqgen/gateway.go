package reqgen

import (
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/zttest/script"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Login is the content of the login token in a request. Token.Login has the token's gateway and host.
type Login struct {
	Provider string
	Claims   map[string]any
	Defect   string // one of script.LoginDefects, or empty for a valid token
}

// gateway is an EdgeGateway.
type gateway struct {
	ref      spec.Ref
	id       string
	provider string // the provider of the login; may be empty
}

func (g *Generator) addGateway(ref spec.Ref, d *ztv1.EdgeGateway) {
	id := policy.ID(g.trustDomain, ref)
	g.gateways = append(g.gateways, gateway{ref, id, d.GetLogin().GetProvider()})
	g.callers = append(g.callers, id)
}

// gatewayOf returns the gateway that has a SPIFFE ID.
func (g *Generator) gatewayOf(id string) (gateway, bool) {
	i := slices.IndexFunc(g.gateways, func(o gateway) bool { return o.id == id })
	if i < 0 {
		return gateway{}, false
	}
	return g.gateways[i], true
}

// publicHosts returns the hosts of the routes that lead to a port, and the hosts of the other routes. The result is an
// approximation.
func (g *Generator) publicHosts(at target) (own, others []string) {
	for _, d := range g.routes {
		leads := slices.ContainsFunc(d.GetEdgeRoute().GetRules(), func(rule *ztv1.RouteRule) bool {
			return slices.ContainsFunc(rule.GetTo(), func(b *ztv1.RouteBackend) bool {
				ref, err := spec.ParseRef(b.GetService(), d.Ref().Namespace)
				return err == nil && (ref == at.service || slices.Contains(at.aliases, ref)) && (b.GetPort() == "" || b.GetPort() == at.port.GetName())
			})
		})
		if leads {
			own = append(own, d.GetEdgeRoute().GetHosts()...)
		} else {
			others = append(others, d.GetEdgeRoute().GetHosts()...)
		}
	}
	return own, others
}

// someHost returns a host for which a gateway would send a request to a port, or occasionally the host of another port.
func (g *Generator) someHost(random Random, at target) string {
	own, others := g.publicHosts(at)
	if at.port.GetProtocol() == policy.TCP {
		own, others = at.hosts, append(others, pick(random, g.services).hosts[0])
	}
	if len(own) == 0 || rarely(random, 6) {
		own = append(others, at.hosts[0])
	}
	host := pick(random, own)
	if hostpattern.Is(host) {
		return pick(random, []string{"a", "a", "b", "a.b"}) + hostpattern.Suffix(host)
	}
	return host
}

// someNamespace returns the namespace in a token for a wildcard's host. It is occasionally missing, or is that of another namespace.
func (g *Generator) someNamespace(random Random, host string) string {
	for _, d := range g.routes {
		if name := hostpattern.Parent(host, func(s string) bool { return slices.Contains(d.GetEdgeRoute().GetHosts(), s) }); name != "" {
			own := d.Ref().Namespace
			return pick(random, []string{own, own, "other", ""})
		}
	}
	return ""
}

// throughGateway gives the request of a gateway a public host. It also lets some workloads use a public host.
func (g *Generator) throughGateway(random Random, r *Request, at target) {
	if len(g.routes)+len(g.gateways) == 0 || r.TCP || len(at.hosts) == 0 || at.port.GetName() == spec.ExternalPort {
		return
	}
	_, isGateway := g.gatewayOf(r.CallerID)
	if r.Authority == "" && (isGateway || rarely(random, 16)) {
		host := g.someHost(random, at)
		r.Authority = pick(random, []string{host, host, host, host + ":443", strings.ToUpper(host), host + ".", host + ".:8443"})
	}
	if isGateway && rarely(random, 2) { // a gateway that omits this mark must not gain anything
		r.Headers = append(r.Headers, policy.Header{Name: "x-ztmesh-gateway", Value: "gateway"})
	}
}

// WithLogin usually gives the request of a gateway a login token in place of its bearer token, and occasionally does so
// for other requests. Some of the tokens are for another gateway, host or service, and some are forged.
func (g *Generator) WithLogin(random Random, r Request) Request {
	i := slices.IndexFunc(g.services, func(t target) bool { return t.service == r.Service && t.port.GetName() == r.Port })
	if len(g.gateways) == 0 || len(g.names) == 0 || i < 0 {
		return r
	}
	issuer, isGateway := g.gatewayOf(r.CallerID)
	if isGateway && (rarely(random, 3) || r.Token.State != policy.TokenValid && rarely(random, 2)) || !isGateway && !rarely(random, 12) {
		return r
	}
	if !isGateway || rarely(random, 6) {
		issuer = pick(random, g.gateways)
	}
	host, _, _ := strings.Cut(strings.ToLower(r.Authority), ":")
	if host = strings.TrimSuffix(host, "."); host == "" || rarely(random, 6) {
		host = g.someHost(random, g.services[i])
	}
	r.Login = g.loginOf(random, r.Token, issuer)
	r.Token = policy.Token{State: policy.TokenValid, Provider: r.Login.Provider, Claims: r.Login.Claims}
	if rarely(random, 6) {
		r.Login.Defect, r.Token = pick(random, script.LoginDefects()), policy.Token{State: policy.TokenInvalid}
	}
	r.Token.Login, r.Authorization = &policy.Login{Gateway: issuer.ref, Host: host, Namespace: g.someNamespace(random, host)}, nil
	if isGateway && rarely(random, 4) { // next to a login token, this header belongs to the application
		r.Authorization = []string{pick(random, []string{"Bearer " + BadToken, "Bearer opaque", "Basic dTpw"})}
	}
	return r
}

// loginOf returns the login token that a server would sign for the user of a JWT, or for some user if there is no JWT.
func (g *Generator) loginOf(random Random, t policy.Token, issuer gateway) *Login {
	l := &Login{Provider: t.Provider, Claims: map[string]any{}}
	if t.State != policy.TokenValid {
		if l.Provider = issuer.provider; l.Provider == "" {
			l.Provider = pick(random, g.names)
		}
	}
	maps.Copy(l.Claims, t.Claims)
	delete(l.Claims, "iss")
	delete(l.Claims, g.providers[l.Provider].GetAudienceClaim())
	at := g.subjectClaim(l.Provider)
	if sub, _ := l.Claims[at].(string); sub == "" {
		l.Claims[at] = pick(random, []string{"u1", "ada", "eve"})
	}
	l.Claims["sub"] = l.Claims[at]
	return l
}
