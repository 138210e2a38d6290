package spec

import (
	"cmp"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/internal/ingress"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// This file covers the schemes and the wildcard hosts of listeners and routes. Package hostpattern defines the wildcards,
// and package ingress decides which listener serves a route.

const (
	schemeHTTP, schemeHTTPS = "http", "https"

	// wildcardFormat is the log format that introduced wildcards in routes and in from.gateways, and wildcards of several labels in listeners.
	wildcardFormat = 6
	// maxRouteWildcards limits the wildcards of one namespace on a gateway, which tries those of all namespaces one by one.
	maxRouteWildcards = 64
)

// IsPlainListener reports whether a listener accepts HTTP requests without TLS.
func IsPlainListener(l *ztv1.GatewayListener) bool { return ingress.IsPlain(l) }

func isHTTPSListener(l *ztv1.GatewayListener) bool { return !IsPlainListener(l) }

// RouteHasScheme reports whether a route serves plain HTTP, or HTTPS if the parameter is false.
func RouteHasScheme(r *ztv1.EdgeRoute, plain bool) bool {
	return slices.Contains(r.GetSchemes(), Scheme(plain)) || !plain && len(r.GetSchemes()) == 0
}

// IsPlainRedirect reports whether a redirect leads to an http URL.
func IsPlainRedirect(r *ztv1.RouteRedirect) bool { return r.GetScheme() == schemeHTTP }

// Scheme returns "http" for plain HTTP, and otherwise "https".
func Scheme(plain bool) string {
	if plain {
		return schemeHTTP
	}
	return schemeHTTPS
}

// SchemePort returns the port of a URL that names none.
func SchemePort(plain bool) uint32 {
	if plain {
		return DefaultHTTPPort
	}
	return DefaultListenerPort
}

// OrdersCertificates reports whether a listener, which may be nil, needs an ACME certificate for each host that has a route.
func OrdersCertificates(l *ztv1.GatewayListener) bool { return ingress.OrdersCertificates(l) }

// CertificateFits reports whether a listener with the given host may present a certificate. No certificate covers a
// wildcard of several labels, so it only needs to cover some of the hosts.
func CertificateFits(hosts []string, listener string) bool {
	if hostpattern.IsDeep(listener) && !slices.Contains(hosts, hostpattern.Any) {
		return slices.ContainsFunc(hosts, func(host string) bool { return hostpattern.Covers(listener, host) })
	}
	return CertificateCovers(hosts, listener)
}

// ingressRoute returns an EdgeRoute as its listeners see it.
func (d *Document) ingressRoute() ingress.Route {
	return ingress.NewRoute(d.Ref().Namespace, d.GetMetadata().GetDerivedFrom())
}

// compete reports whether two routes that list the same entry may both serve one of its hosts. Their schemes need not be
// the same, because browsers share cookies between the schemes of a host.
func compete(ls Listeners, a, b *Document, entry string) bool {
	claims := func(d *Document, host string) bool {
		return slices.ContainsFunc([]bool{false, true}, func(plain bool) bool {
			return RouteHasScheme(d.GetEdgeRoute(), plain) && d.ingressRoute().Serves(ls.WithScheme(plain), entry, host)
		})
	}
	return slices.ContainsFunc(ls.Regions(entry), func(host string) bool { return claims(a, host) && claims(b, host) })
}

// checkHostOrWildcard is like checkPublicHost for the host of a listener or a route.
func (r *documentChecker) checkHostOrWildcard(path, host string) bool {
	isDeep := func(s string) bool {
		name, ok := strings.CutPrefix(s, "**.")
		return ok && isExternalHost("a."+name)
	}
	switch plain := strings.TrimSuffix(strings.ToLower(host), "."); {
	case host == hostpattern.Any, isDeep(host):
		return true
	case isDeep(plain):
		r.report(codePublicHost, path, "Use "+quote(plain)+".", "host %s must be lowercase and must not end in a dot", quote(host))
	case strings.Contains(host, "*") && !isPublicWildcard(plain) && !strings.HasSuffix(plain, HostSuffix):
		r.report(codePublicHost, path, `Write "*.corp.example" for one more label, "**.corp.example" for one or more, or "*" for every host.`,
			"%s is not a valid wildcard", quote(host))
	default:
		return r.checkPublicHost(path, host, true)
	}
	return false
}

// checkPlainListener reports the settings that only an HTTPS listener can have.
func (r *documentChecker) checkPlainListener(path string, l *ztv1.GatewayListener) {
	for _, f := range []field{{"certificate", l.GetCertificate() != ""}, {"acme", l.GetAcme()}} {
		if f.set {
			r.report(codePlainListener, path+"."+f.name, "", "a listener with the scheme http cannot have %s, because it does not use TLS", f.name)
		}
	}
}

// checkOnHTTPPort reports the settings with which a plain listener would change who can reach the redirects and the ACME
// challenges of the HTTPS listeners. It may restrict the port to their load balancers, through which those requests arrive.
func (r *documentChecker) checkOnHTTPPort(path string, g *ztv1.EdgeGateway, plain *ztv1.GatewayListener) {
	proxied, restricted := true, true
	var ranges []string
	for _, l := range g.GetListeners() {
		if isHTTPSListener(l) {
			proxied, restricted = proxied && l.GetProxyProtocol(), restricted && len(l.GetLoadBalancerCidrs()) > 0
			ranges = append(ranges, l.GetLoadBalancerCidrs()...)
		}
	}
	if ranges = slices.Compact(slices.Sorted(slices.Values(ranges))); !restricted {
		ranges = nil
	}
	own := LoadBalancers(plain)
	for _, f := range []field{{"proxyProtocol", plain.GetProxyProtocol() != proxied}, {"loadBalancerCIDRs", !slices.Equal(own, ranges) && (own != nil || proxied)}} {
		if f.set {
			r.report(codeListenerSettings, path+"."+f.name, "Use the same settings as the HTTPS listeners, or give the listener another port than httpPort.",
				"%s differs from the HTTPS listeners, whose redirects and ACME challenges also use port %d", f.name, ListenerPort(plain))
		}
	}
}

// checkOnlyPlain reports the settings that have no effect at a gateway whose listeners all accept plain HTTP.
func (r *documentChecker) checkOnlyPlain(g *ztv1.EdgeGateway) {
	if slices.ContainsFunc(g.GetListeners(), isHTTPSListener) || r.document.hasProblemNear(listenersPath) {
		return
	}
	for _, f := range []field{{"acme", g.GetAcme() != nil}, {"httpPort", g.GetHttpPort() != 0}} {
		if f.set {
			r.report(codeNoUse, "spec."+f.name, "Remove "+f.name+". Each plain listener has its own port.", "%s has no effect, because the gateway has no HTTPS listener", f.name)
		}
	}
}

// checkListenersOf reports the first scheme of a route for which no listener lets the route serve an entry of its hosts. It
// returns true if there is no such scheme.
func (c *setChecker) checkListenersOf(d *Document, path, entry string, gateway Ref, all Listeners) bool {
	namespace := d.Ref().Namespace
	for _, plain := range []bool{false, true} {
		if !RouteHasScheme(d.GetEdgeRoute(), plain) {
			continue
		}
		switch v := d.ingressRoute().Closest(all.WithScheme(plain), entry); {
		case v.Obstacle == ingress.None:
			continue
		case v.Obstacle == ingress.NoListener && plain:
			c.report(d, codeNoListener, path, "Ask the gateway's owners to add a listener with \"scheme: http\", or remove http from schemes.",
				"no plain HTTP listener of EdgeGateway %s matches the host %s", gateway, quote(entry))
		case v.Obstacle == ingress.NoListener && all.WithScheme(true).For(entry) != nil:
			c.report(d, codeNoListener, path, "Add \"schemes: [http]\" to the route, or ask the gateway's owners to add an HTTPS listener.",
				"no HTTPS listener of EdgeGateway %s matches the host %s", gateway, quote(entry))
		case v.Obstacle == ingress.NoListener:
			c.report(d, codeNoListener, path, "", "no listener of EdgeGateway %s matches the host %s", gateway, quote(entry))
		case v.Obstacle == ingress.WildcardACME:
			c.report(d, codeWildcardACME, path, "", "the wildcard %s needs a listener with a certificate Credential, but the listener for %s of EdgeGateway %s uses ACME, "+
				"and a gateway never orders a certificate for a name that a client chooses", quote(entry), v.Listener.GetHost(), gateway)
		case v.Obstacle == ingress.LoginWildcard:
			c.report(d, codeGatewayClosed, path, "Ask the gateway's owners to add a listener for the wildcard that admits "+namespace+".",
				"the wildcard %s never receives %s, which is the login host of EdgeGateway %s", quote(entry), v.Host, gateway)
		case v.Obstacle == ingress.LoginReserved:
			c.report(d, codeGatewayClosed, path, "Use another host, or ask the gateway's owners to add a listener for exactly this host that admits "+namespace+".",
				"%s is the login host of EdgeGateway %s, so a wildcard listener does not admit the routes of namespace %s", quote(entry), gateway, namespace)
		default:
			c.report(d, codeGatewayClosed, path, "Ask the gateway's owners to add "+namespace+" to the listener's namespaces.",
				"the %s for %s of EdgeGateway %s does not admit the routes of namespace %s", ListenerNoun(IsPlainListener(v.Listener)), v.Listener.GetHost(), gateway, namespace)
		}
		return false
	}
	return true
}

// ListenerNoun returns the words with which messages refer to a listener.
func ListenerNoun(plain bool) string {
	if plain {
		return "plain HTTP listener"
	}
	return "listener"
}

// schemeCount returns the number of a route's schemes. A gateway has a copy of the rules for each.
func schemeCount(route *ztv1.EdgeRoute) int {
	if RouteHasScheme(route, false) && RouteHasScheme(route, true) {
		return 2
	}
	return 1
}

// wildcardCount returns the number of distinct wildcards among the hosts of routes.
func wildcardCount(routes []*Document) int {
	seen := map[string]bool{}
	for _, d := range routes {
		for _, host := range d.GetEdgeRoute().GetHosts() {
			if hostpattern.Is(host) {
				seen[host] = true
			}
		}
	}
	return len(seen)
}

// checkSchemeChange reports a redirect that keeps the host and the path, unless it changes the scheme of all requests.
func (r *documentChecker) checkSchemeChange(path string, redirect *ztv1.RouteRedirect) {
	switch route, plain := r.document.GetEdgeRoute(), IsPlainRedirect(redirect); {
	case !RouteHasScheme(route, plain):
	case schemeCount(route) > 1:
		r.report(codeRedirectLoop, path, "Move the redirect to a route that has only the scheme "+Scheme(!plain)+".",
			"the redirect changes nothing for the route's %s requests, so clients would follow it forever", Scheme(plain))
	case plain:
		r.report(codeRedirect, path, "Set host, path or prefix, or remove scheme to redirect to https.", "the redirect changes neither the scheme, the host nor the path")
	default:
		r.report(codeRedirect, path, "Set host, path or prefix. The gateway already redirects HTTP to HTTPS.", "the redirect changes neither the host nor the path")
	}
}

// leavesRoute reports whether a redirect may lead to a scheme, host or port that its route does not serve. A wildcard does
// not count, because another route can have the target's host.
func leavesRoute(route *ztv1.EdgeRoute, redirect *ztv1.RouteRedirect) bool {
	host, port, _ := RedirectTarget(redirect)
	plain := IsPlainRedirect(redirect)
	return !RouteHasScheme(route, plain) || host != "" && !slices.Contains(route.GetHosts(), host) || cmp.Or(port, SchemePort(plain)) != SchemePort(plain)
}

// hasNewWildcard reports whether a field of a message has a wildcard that needs wildcardFormat.
func hasNewWildcard(message any, field string) bool {
	switch m := message.(type) {
	case *ztv1.GatewayListener:
		return field == "host" && hostpattern.IsDeep(m.GetHost())
	case *ztv1.Caller:
		return field == "gateways" && slices.ContainsFunc(m.GetGateways(), isGatewayWildcard)
	case *ztv1.EdgeRoute:
		return field == "hosts" && slices.ContainsFunc(m.GetHosts(), hostpattern.Is)
	}
	return false
}
