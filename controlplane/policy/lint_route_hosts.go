package policy

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/ingress"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
)

// routeHosts warns about the entries of a route that a gateway does not serve. It returns the hosts that the gateway serves
// with the route under either scheme.
func (l *linter) routeHosts(r *route, gateway *Gateway) (served []PublicHost) {
	served = l.ix.publicHostsOf(gateway, r)
	used := map[PublicHost]bool{}
	for _, h := range served {
		used[PublicHost{Host: cmp.Or(h.Wildcard, h.Host), Plain: h.Plain}] = true
	}
	for _, plain := range []bool{false, true} {
		for i, g := 0, gateway.WithScheme(plain); i < len(r.hosts) && r.hasScheme(plain); i++ {
			if host, ok := g.unservedRegion(r, r.hosts[i], used[PublicHost{Host: r.hosts[i], Plain: plain}]); ok {
				name := r.hosts[i]
				if host != name {
					name = host + " (a part of " + name + ")"
				}
				why, hint := l.ix.whyNotServed(g, r, r.hosts[i], host)
				l.add(spec.WarnRoute, spec.KindEdgeRoute, r.ref, "spec.hosts",
					fmt.Sprintf("EdgeGateway %s does not serve %s with this route, because %s", g.Ref, g.address(name), why), hint)
			}
		}
	}
	return served
}

// unservedRegion returns the part of an entry whose absence deserves a warning. If the entry serves other hosts, that is only
// a part whose listener admits the route but uses ACME.
func (g *Gateway) unservedRegion(r *route, entry string, servesOthers bool) (host string, ok bool) {
	if !servesOthers {
		return r.ingressRoute().Closest(g.listeners, entry).Host, true
	}
	for _, host := range g.listeners.Regions(entry) {
		if hostpattern.Is(host) && r.ingressRoute().Check(g.listeners, entry, host).Obstacle == ingress.WildcardACME {
			return host, true
		}
	}
	return "", false
}

// plainBackends warns about the backends of a plain HTTP route whose grants all need a user.
func (l *linter) plainBackends(r *route, gateway spec.Ref, served []PublicHost) {
	if !slices.ContainsFunc(served, func(h PublicHost) bool { return h.Plain }) {
		return
	}
	for _, p := range l.ix.backendPorts(r) {
		if l.ix.reaches(gateway, p) && l.ix.needsUserAt(gateway, p) {
			l.add(spec.WarnPlainRoute, spec.KindEdgeRoute, r.ref, "spec.schemes",
				fmt.Sprintf("the plain HTTP requests for %s are denied, because they never have a user, and no anonymous grant allows requests through %s", p, gateway),
				"Remove http from schemes, so that the gateway redirects to https, or add a Grant"+r.grantLocation(p)+" with \"anonymous: true\" for the public methods and paths.")
		}
	}
}

// maxFollowedRedirects limits the length of the loops that redirectLoops finds.
const maxFollowedRedirects = 6

// redirectLoops warns about the loops that validation cannot see, because they pass through a wildcard, a port or another scheme.
// It follows one GET request for each redirect.
func (l *linter) redirectLoops(r *route, g *Gateway, served []PublicHost) {
	for i, rule := range r.rules {
		if to := rule.Redirect; to == nil || len(served) == 0 || !r.plain && !to.Plain && to.Port == 0 && !r.hasWildcard() {
			continue
		}
		h := served[len(served)-1]
		at := l.ix.exampleURL(g.WithScheme(h.Plain), h.Host)
		at.Method, at.Path = "GET", strings.NewReplacer(anyRest, "x", anySegment, "x").Replace(anyPath(rule.Paths)[0].String())
		var visited []PublicRequest // the requests that the rule has handled
		for range maxFollowedRedirects + 2 {
			v := l.ix.VisitWith(g.Ref, at, Request{Method: at.Method, Path: at.Path})
			if v.Location != "" && v.Route == r.ref && v.Rule == i {
				if slices.Contains(visited, at) {
					l.add(spec.WarnRedirectLoop, spec.KindEdgeRoute, r.ref, fmt.Sprintf("spec.rules[%d].redirect", i),
						fmt.Sprintf("on EdgeGateway %s, the redirect leads %s back to the same rule, so clients would follow it forever", g.Ref, at),
						"Add a route for the target's host and scheme, or change the redirect. The gateway redirects http URLs to https unless they have a plain route.")
					break
				}
				visited = append(visited, at)
			}
			var err error
			if at, err = ParsePublicRequest(v.Location); err != nil {
				break
			}
		}
	}
}
