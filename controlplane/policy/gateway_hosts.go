package policy

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/ingress"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/net/http01"
)

// This file decides which routes serve a host, given the schemes and the wildcards of listeners and routes. Package ingress
// decides whether a listener serves a single route.
//
// A Gateway looks up the listeners of one scheme, which is HTTPS unless it is a result of WithScheme. The functions that
// take a Gateway are about that scheme. Wherever they take or return a host, a wildcard stands for the hosts of its region
// (see package hostpattern). An *entry* is a host or a wildcard as a route lists it.

// PlainPrefix precedes the hosts of plain HTTP routes in the lists that can have both schemes.
const PlainPrefix = "http://"

const plainHint = "a request over plain HTTP never has a user, so only a grant with \"anonymous: true\" can allow it"

// WithScheme returns the gateway with the listeners for plain HTTP selected, or those for HTTPS.
func (g *Gateway) WithScheme(plain bool) *Gateway {
	if plain == g.plain {
		return g
	}
	other := *g
	other.plain, other.listeners = plain, g.listeners.WithScheme(plain)
	return &other
}

// schemes returns the gateway for HTTPS, followed by that for plain HTTP if it has such listeners.
func (g *Gateway) schemes() []*Gateway {
	if !g.hasPlain {
		return []*Gateway{g.WithScheme(false)}
	}
	return []*Gateway{g.WithScheme(false), g.WithScheme(true)}
}

// gatewaySchemes is like Gateways, but calls f for each of a gateway's schemes.
func (ix *Index) gatewaySchemes(f func(*Gateway) bool) {
	ix.Gateways(func(g *Gateway) bool {
		return !slices.ContainsFunc(g.schemes(), func(g *Gateway) bool { return !f(g) })
	})
}

// walkSchemes is like walkServing for each of a gateway's schemes.
func (ix *Index) walkSchemes(gateway *Gateway, f func(g *Gateway, r *route, hosts []string) bool) {
	for _, g := range gateway.schemes() {
		ix.walkServing(g, func(r *route, hosts []string) bool { return f(g, r, hosts) })
	}
}

// address returns a host as the lists with both schemes have it.
func (g *Gateway) address(host string) string {
	return PublicHost{Host: host, Plain: g.plain}.Address()
}

// Address returns the host, after PlainPrefix if it is served over plain HTTP.
func (h PublicHost) Address() string {
	if h.Plain {
		return PlainPrefix + h.Host
	}
	return h.Host
}

func (r *route) hasScheme(plain bool) bool { return plain && r.plain || !plain && r.https }

func (r *route) hasWildcard() bool { return len(r.hosts) > 0 && hostpattern.Is(r.hosts[0]) } // a star sorts first

// ingressRoute returns the route as its listeners see it.
func (r *route) ingressRoute() ingress.Route { return ingress.NewRoute(r.ref.Namespace, r.derived) }

// claims reports whether the listener for a host lets a route serve it through one of the route's entries.
func (g *Gateway) claims(r *route, entry, host string, plain bool) bool {
	return g.claimTest(entry, host, plain)(r)
}

// claimTest is like claims, for the many routes that can share a host. It asks the listeners once for adjacent routes that they treat alike.
func (g *Gateway) claimTest(entry, host string, plain bool) func(*route) bool {
	last, served := ingress.Route{}, false
	return func(r *route) bool {
		if !r.hasScheme(plain) {
			return false
		}
		if next := r.ingressRoute(); next != last {
			last, served = next, next.Serves(g.listeners.WithScheme(plain), entry, host)
		}
		return served
	}
}

// resolveHost returns the route that serves a host and the entry through which it does so, or nil.
//
// The most specific entry with any claim decides which namespace has the host, under both schemes, because browsers share
// cookies between them. If that entry has no route for the scheme, only a wider entry of the same namespace can serve the host.
func (ix *Index) resolveHost(g *Gateway, host string) (r *route, entry string) {
	owner := ""
	for entry := range hostpattern.Covering(host) {
		all := ix.claimants(g, entry, host)
		if all == nil {
			continue
		}
		owner = cmp.Or(owner, all[0].ref.Namespace)
		if slices.ContainsFunc(all, func(r *route) bool { return r.ref.Namespace != owner }) {
			break
		}
		claims := g.claimTest(entry, host, g.plain)
		if all = slices.DeleteFunc(all, func(r *route) bool { return !claims(r) }); len(all) > 0 {
			return ix.merged.of(all), entry
		}
	}
	return nil, ""
}

// regionsOf returns the entries of a route, and the more specific names that its wildcards may serve, sorted.
func (ix *Index) regionsOf(g *Gateway, r *route) []string {
	if !r.hasWildcard() {
		return r.hosts
	}
	var out []string
	for _, entry := range r.hosts {
		out = append(out, g.listeners.Regions(entry)...)
	}
	if g.hasPlain { // the namespace may route some of the hosts under the other scheme only
		walk(ix.routesByGateway, append(key(g.Ref), r.ref.Namespace+"\x00"...), func(other *route) bool {
			for _, host := range other.hosts {
				if other.hasScheme(!g.plain) && hostpattern.Parent(host, listed(r.hosts)) != "" {
					out = append(out, host)
				}
			}
			return true
		})
	}
	return sortedSet(out)
}

// listed returns a function that searches a sorted list.
func listed(names []string) func(string) bool {
	return func(name string) bool {
		_, found := slices.BinarySearch(names, name)
		return found
	}
}

// publicHostsOf returns the hosts that a gateway serves with a route, under both schemes.
func (ix *Index) publicHostsOf(gateway *Gateway, r *route) (out []PublicHost) {
	for _, g := range gateway.schemes() {
		for _, host := range ix.regionsOf(g, r) {
			served, entry := ix.resolveHost(g, host)
			if !served.includes(r) {
				continue
			}
			h := g.publicHost(host)
			if hostpattern.Is(entry) {
				h.Wildcard = entry
			}
			if g.hasPlain {
				h.OtherPort = g.WithScheme(!g.plain).publicHost(host).PublicPort
			}
			out = append(out, h)
		}
	}
	return out
}

// hostsOn returns the hosts that a gateway serves, sorted. For HTTPS, they include the login host.
func (ix *Index) hostsOn(g *Gateway) (out []string) {
	if l, ok := ix.Login(g.Ref); ok && !g.plain {
		out = append(out, l.Host)
	}
	walk(ix.routesByGateway, key(g.Ref), func(r *route) bool {
		out = append(out, ix.servedHosts(g, r)...)
		return true
	})
	return sortedSet(out)
}

// servesOn reports whether a host has a route, or is the login host and the scheme is HTTPS.
func (ix *Index) servesOn(g *Gateway, host string) bool {
	l, hasLogin := ix.Login(g.Ref)
	return hasLogin && l.Host == host && !g.plain || ix.routeOf(g, host) != nil
}

// servesByName reports whether a host is the login host, or is served under either scheme by a route that lists the exact host.
func (ix *Index) servesByName(gateway *Gateway, host string) bool {
	return slices.ContainsFunc(gateway.schemes(), func(g *Gateway) bool {
		_, entry := ix.resolveHost(g, host)
		return !hostpattern.Is(entry) && ix.servesOn(g, host)
	})
}

// addNames adds the hosts of a gateway's listeners, login and routes to a set. If claimed is true, it omits the entries that
// no listener admits, which do not divide a region.
func (ix *Index) addNames(names map[string]bool, g *Gateway, claimed bool) {
	for _, l := range g.document.GetListeners() {
		names[l.GetHost()] = true
	}
	if g.login != nil {
		names[g.login.Host] = true
	}
	walk(ix.routesByGateway, key(g.Ref), func(r *route) bool {
		for _, entry := range r.hosts {
			if !claimed || g.claims(r, entry, entry, false) || g.claims(r, entry, entry, true) {
				names[entry] = true
			}
		}
		return true
	})
}

// boundaries returns the value of Ingress.Boundaries.
func (ix *Index) boundaries(g *Gateway, sites []Site) []string {
	wildcards := map[string]bool{}
	for i := range sites {
		for _, h := range sites[i].Hosts {
			if hostpattern.Is(h.Host) {
				wildcards[h.Host] = true
			}
		}
	}
	if len(wildcards) == 0 {
		return nil
	}
	names := map[string]bool{}
	ix.addNames(names, g, true)
	maps.DeleteFunc(names, func(name string, _ bool) bool { return hostpattern.Parent(name, has(wildcards)) == "" })
	return slices.Sorted(maps.Keys(names))
}

func has(set map[string]bool) func(string) bool { return func(name string) bool { return set[name] } }

// pagesOf returns the exact hosts that a route serves over HTTPS. Of the hosts of its wildcards, it includes the given ones.
func (ix *Index) pagesOf(g *Gateway, r *route, named []string) []string {
	pages := slices.DeleteFunc(ix.servedHosts(g, r), hostpattern.Is)
	for i := 0; i < len(named) && r.hasWildcard(); i++ {
		if ix.routeOf(g, named[i]).includes(r) {
			pages = append(pages, named[i])
		}
	}
	return sortedSet(pages)
}

// originHosts returns the hosts of the origins that a gateway's routes trust with a login.
func (ix *Index) originHosts(g *Gateway) (out []string) {
	walk(ix.routesByGateway, key(g.Ref), func(r *route) bool {
		out = append(out, stringsOf(r.cors.trustedOrigins(), hostOfURL)...)
		return true
	})
	return sortedSet(out)
}

// exampleHost returns a host in a region.
func (ix *Index) exampleHost(g *Gateway, region string) string {
	return hostpattern.Example(region, func(name string) (known bool) {
		walk(ix.routesByHost, hostKey(g.Ref, name), func(*route) bool {
			known = true
			return false
		})
		return known || slices.ContainsFunc(g.schemes(), func(g *Gateway) bool { return g.listeners.For(name).GetHost() == name }) ||
			g.login != nil && g.login.Host == name
	})
}

// WildcardOf returns the wildcard of the route through which a gateway serves a request's Authority, or "" if there is none.
func (ix *Index) WildcardOf(gateway spec.Ref, r Request) string {
	if g, ok := ix.Gateway(gateway); ok {
		host, _ := hostAndPort(r.Authority)
		if _, entry := ix.resolveHost(g.WithScheme(r.PlainHTTP), host); hostpattern.Is(entry) {
			return entry
		}
	}
	return ""
}

// HasCertificateFor reports whether the certificate Credential of a host's listener covers that host.
func (ix *Index) HasCertificateFor(gateway spec.Ref, host string) bool {
	g, ok := ix.Gateway(gateway)
	if !ok {
		return false
	}
	l, _ := g.Listener(host)
	c, ok := ix.Credential(l.Certificate)
	return ok && spec.CertificateCovers(c.Hosts, host)
}

// entriesOf returns the entries of a route that its backends accept. A wildcard counts whatever other routes take from it, so
// that a backend neither learns their hosts nor depends on them.
func (ix *Index) entriesOf(g *Gateway, r *route) (out []string) {
	for _, entry := range r.hosts {
		if !r.hasScheme(g.plain) {
			break
		} else if hostpattern.Is(entry) && r.ingressRoute().ServesAny(g.listeners, entry) || !hostpattern.Is(entry) && ix.routeOf(g, entry).includes(r) {
			out = append(out, entry)
		}
	}
	return out
}

// routeAt returns the route of a namespace that has an entry, which is a merged route if several have it. It may return nil.
func (ix *Index) routeAt(g *Gateway, namespace, entry string) *route {
	return ix.merged.of(ix.routesAt(g.Ref, namespace, entry, g.plain))
}

// routesAt returns the routes of a namespace that list an entry, a gateway and a scheme, sorted.
func (ix *Index) routesAt(gateway spec.Ref, namespace, entry string, plain bool) (out []*route) {
	walk(ix.routesByHost, append(hostKey(gateway, entry), namespace+"\x00"...), func(r *route) bool {
		if r.hasScheme(plain) {
			out = append(out, r)
		}
		return true
	})
	return out
}

// listedPorts returns the ports that a route names with any weight.
func (ix *Index) listedPorts(r *route) []servicePort {
	return append(ix.backendPorts(r), ix.idlePorts(r)...)
}

// addWildcardsAndPlain completes the Entrance of an HTTP port.
func (ix *Index) addWildcardsAndPlain(e *Entrance, g *Gateway, c *callee, p *Port) {
	if slices.ContainsFunc(e.Hosts, hostpattern.Is) {
		byNamespace := map[string][]string{}
		ix.walkEntries(g, c, p, ix.listedPorts, func(r *route, entry string) {
			if hostpattern.Is(entry) {
				byNamespace[r.ref.Namespace] = sortedSet(append(byNamespace[r.ref.Namespace], entry))
			}
		})
		if len(byNamespace) == 1 && byNamespace[c.ref.Namespace] != nil {
			e.Namespace = c.ref.Namespace
		} else {
			e.Wildcards = byNamespace
		}
	}
	if g.hasPlain {
		e.PlainHosts, e.AnyPathPlainHosts = ix.hostsOfRoutes(g.WithScheme(true), c, p, ix.listedPorts), ix.anyPathHosts(g.WithScheme(true), c, p)
	}
}

// acceptsLogin reports whether a port accepts the login tokens for a host. Under a wildcard, the token must name the route's
// namespace, because the port does not know which hosts other routes have taken.
func (e *Entrance) acceptsLogin(l *Login) bool {
	wildcards := e.Wildcards[l.Namespace]
	if e.Wildcards == nil && l.Namespace == e.Namespace {
		wildcards = e.Hosts
	}
	return !hostpattern.Is(l.Host) && (slices.Contains(e.Hosts, l.Host) || hostpattern.Region(l.Host, listed(wildcards)) != "")
}

// asHostPattern converts an entry to the form of hasHost, in which every wildcard matches several labels.
func asHostPattern(entry string) string {
	if hostpattern.Is(entry) {
		return "*" + hostpattern.Suffix(entry)
	}
	return entry
}

// listenersFor selects the scheme whose listeners handle a request. That is HTTPS for a plain request that only the gateway's
// httpPort accepts.
func (ix *Index) listenersFor(g *Gateway, public PublicRequest) *Gateway {
	https, plain := g.WithScheme(false), g.WithScheme(true)
	l, listens := plain.Listener(public.Host)
	switch {
	case !public.Plain || !listens:
		return https
	case l.hasPort(public.dialedPort()) && ix.routeOf(plain, public.Host) != nil:
		return plain
	case g.redirectsAt(public.dialedPort()) && ix.servesOn(https, public.Host):
		return https
	}
	return plain
}

// dialedPort returns the port of a URL. It is 0 for an https URL without one, which stands for any port of the host's listener.
// An http URL cannot, because its host may get other responses at the gateway's httpPort.
func (r PublicRequest) dialedPort() uint32 {
	if r.Plain {
		return cmp.Or(r.Port, spec.DefaultHTTPPort)
	}
	return r.Port
}

// exampleURL returns a URL that reaches the listener of a region, without a method or path.
func (ix *Index) exampleURL(g *Gateway, region string) PublicRequest {
	r := PublicRequest{Host: ix.exampleHost(g, region), Plain: g.plain}
	if port := g.publicHost(region).PublicPort; g.plain && port != spec.DefaultHTTPPort {
		r.Port = port
	}
	return r
}

// overPlainHTTP returns what is left of a token after a plain HTTP listener, which removes logins and JWTs. An invalid token
// without the dots of a JWT stands for an application's own bearer token, which passes.
func (t Token) overPlainHTTP() Token {
	if t.State != TokenInvalid || t.Login != nil || strings.Count(t.Unverified, ".") > 1 {
		return Token{}
	}
	return Token{State: TokenInvalid}
}

// hasPort reports whether a URL with the given port, which may be 0, can reach a listener.
func (l Listener) hasPort(port uint32) bool {
	return port == 0 || port == l.Port || port == l.PublicPort
}

// redirectsAt reports whether an http URL with the given port can reach the gateway's httpPort. The spec
// has the public number of that port only if a listener shares it.
func (g *Gateway) redirectsAt(port uint32) bool {
	httpPort, shared := spec.HTTPPort(g.document), false
	for _, l := range g.document.GetListeners() {
		if own := spec.ListenerPort(l); spec.IsPlainListener(l) {
			if port == own || port == l.GetPublicPort() {
				return own == httpPort
			}
			shared = shared || own == httpPort
		}
	}
	return httpPort != 0 && !shared
}

var (
	challengePath = regexp.MustCompile(`^` + http01.PathExpr + `(\?|$)`)
	// challengePaths has the paths below which a gateway answers ACME challenges.
	challengePaths = Match{pathClause([]Path{newPath(http01.Prefix + anySegment)}, nil)}
)

// answersChallenges reports whether a gateway answers the ACME challenges for a host ahead of a plain route. g may be nil.
func (ix *Index) answersChallenges(g *Gateway, host string) bool {
	if g == nil || !g.plain || g.publicHost(host).Port != spec.HTTPPort(g.document) {
		return false
	}
	https := g.WithScheme(false)
	l := https.listeners.For(host)
	return l.GetAcme() && (!spec.OrdersCertificates(l) || ix.servesOn(https, host))
}

// at returns a redirect with the host and the port filled in if it changes only the scheme of a host's URL.
func (to *Redirect) at(g *Gateway, host string) *Redirect {
	if to.Host != "" || to.Port != 0 || to.Plain == g.plain {
		return to
	}
	out := *to
	out.Host, out.Port = host, g.WithScheme(to.Plain).publicHost(host).PublicPort
	return &out
}

// whyNotClaimed explains why an entry of a route may not serve a host, or returns "".
func (g *Gateway) whyNotClaimed(r *route, entry, host string) (why, hint string) {
	if !r.hasScheme(g.plain) {
		return fmt.Sprintf("its schemes do not include %s", spec.Scheme(g.plain)), "Add the scheme to the route."
	}
	noun := spec.ListenerNoun(g.plain)
	switch v := r.ingressRoute().Check(g.listeners, entry, host); v.Obstacle {
	case ingress.NoListener:
		return "no " + noun + " matches the host", "Ask the gateway's owners to add a listener, or remove the host."
	case ingress.Isolated:
		return "the host belongs to the more specific " + noun + " for " + v.Listener.GetHost(), "Attach the route to that listener too."
	case ingress.LoginWildcard:
		return "a wildcard never receives the login host", "Use another host."
	case ingress.LoginReserved:
		return "it is the login host, which a wildcard listener does not open to other namespaces",
			"Use another host, or ask the gateway's owners to add a listener for exactly this host."
	case ingress.NotAdmitted:
		return "the host's " + spec.ListenerNoun(spec.IsPlainListener(v.Listener)) + " does not admit namespace " + r.ref.Namespace,
			"Ask the gateway's owners to add the namespace to the listener, or remove the host."
	case ingress.WildcardACME:
		return "the listener for " + v.Listener.GetHost() + " uses ACME, and a wildcard never orders certificates",
			"List the exact hosts in the route, or ask the gateway's owners to give the listener a wildcard certificate."
	}
	return "", ""
}

// whyNotServed explains why an entry of a route does not serve a host.
func (ix *Index) whyNotServed(g *Gateway, r *route, entry, host string) (why, hint string) {
	if why, hint = g.whyNotClaimed(r, entry, host); why != "" {
		return why, hint
	}
	for name := range hostpattern.Covering(host) {
		for _, other := range ix.claimants(g, name, host) {
			if other.ref.Namespace != r.ref.Namespace || name != entry && g.claims(other, name, host, g.plain) {
				return fmt.Sprintf("EdgeRoute %s has the same host", other.ref), "Remove the host from one of the routes."
			}
		}
		if name == entry {
			break
		}
	}
	return "the routes that share the host are too large", "Remove rules, or move some routes to another host."
}
