package policy

import (
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
)

// A login on a page's host also covers the page's *API hosts*, because a script cannot log in. Both routes must agree. The API's
// route accepts the page's origin with credentials, because the page's owner could read the API's tickets with a service worker.
// The page's route lists the API's host or has the same namespace, because an API's owner could otherwise delay the logins of any
// host by naming its origin.

const maxAPIHosts = 16 // for each page's host

func (g *Gateway) origin(host string) string {
	if port := g.publicHost(host).PublicPort; port != spec.DefaultListenerPort {
		return fmt.Sprintf("https://%s:%d", host, port)
	}
	return "https://" + host
}

// acceptsPage reports whether a route of an API's host lets the pages of another host call it with a login.
func (ix *Index) acceptsPage(g *Gateway, api, page string) bool {
	r := ix.routeOf(g, api) // the login host's token can also approve requests
	return r != nil && r.rules != nil && api != page && api != g.login.Host &&
		slices.ContainsFunc(r.written(), func(r *route) bool { return slices.Contains(r.cors.trustedOrigins(), g.origin(page)) })
}

// trustedOrigins returns the origins that any of the written routes trusts with a login.
func (r *route) trustedOrigins() (out []string) {
	for _, r := range r.written() {
		out = append(out, r.cors.trustedOrigins()...)
	}
	return out
}

// apiHostFinder returns a function that returns the API hosts of each host of a route, or nil if there are none.
func (ix *Index) apiHostFinder(g *Gateway) func(*route) map[string][]string {
	if _, ok := ix.Login(g.Ref); !ok {
		return func(*route) map[string][]string { return nil }
	}
	type caller struct{ namespace, origin string }
	offered := map[caller][]string{}
	walk(ix.routesByGateway, key(g.Ref), func(r *route) bool {
		if origins := r.cors.trustedOrigins(); origins != nil {
			hosts := ix.pagesOf(g, r, nil)
			for _, origin := range origins {
				c := caller{r.ref.Namespace, origin}
				room := maxAPIHosts + 2 - len(offered[c]) // the page's host and the login host do not count
				offered[c] = append(offered[c], hosts[:min(len(hosts), room)]...)
			}
		}
		return true
	})
	named := ix.originHosts(g)
	return func(r *route) (out map[string][]string) {
		if len(offered) == 0 {
			return nil
		}
		for _, page := range ix.pagesOf(g, r, named) {
			for _, api := range slices.Concat(ix.routeOf(g, page).apiHosts, offered[caller{r.ref.Namespace, g.origin(page)}]) {
				if len(out[page]) == maxAPIHosts || slices.Contains(out[page], api) || !ix.acceptsPage(g, api, page) {
					continue
				}
				if out == nil {
					out = map[string][]string{}
				}
				out[page] = append(out[page], api)
			}
		}
		return out
	}
}

// routeAPIHosts warns if only one of two routes agrees that a page's login covers an API host.
func (l *linter) routeAPIHosts(r *route, g *Gateway, served []string) {
	login, ok := l.ix.Login(g.Ref)
	if !ok {
		return
	}
	wildcard, hasExactHost := served[0], !hostpattern.Is(served[len(served)-1]) // a star sorts first
	if hostpattern.Is(served[0]) {
		served = append(l.ix.pagesOf(g, r, l.ix.originHosts(g)), l.ix.exampleHost(g, served[0]))
	}
	for _, api := range r.apiHosts {
		why := "its route does not accept the page's origin with credentials"
		hint := fmt.Sprintf("Ask the owners of that route to add %q to cors.origins, and to set cors.credentials.", g.origin(served[0]))
		switch {
		case slices.ContainsFunc(served, func(page string) bool { return l.ix.acceptsPage(g, api, page) }):
			continue
		case api == login.Host:
			why, hint = "it is the login host", "Move the API to another host."
		case l.ix.routeOf(g, api) == nil:
			why, hint = fmt.Sprintf("EdgeGateway %s has no route for it", g.Ref), "Check the host's name, and publish the page and the API on the same gateway."
		}
		l.add(spec.WarnAPIHost, spec.KindEdgeRoute, r.ref, "spec.apiHosts", fmt.Sprintf("a login on the page does not cover %s, because %s", api, why), hint)
	}
	for _, origin := range r.cors.trustedOrigins() {
		page, _ := hostAndPort(strings.TrimPrefix(origin, "https://"))
		other := l.ix.routeOf(g, page)
		if other == nil || other.ref.Namespace == r.ref.Namespace && hasExactHost || g.origin(page) != origin ||
			slices.ContainsFunc(other.apiHosts, func(api string) bool { return l.ix.routeOf(g, api).includes(r) }) {
			continue
		}
		if other.ref.Namespace == r.ref.Namespace {
			l.add(spec.WarnAPIHost, spec.KindEdgeRoute, r.ref, "spec.cors.origins",
				fmt.Sprintf("a login on %s covers no host of the wildcard %s, because the page's route lists none", page, wildcard),
				fmt.Sprintf("If the page calls this route with the user's login, add the exact hosts that it calls to apiHosts of %s.", other.name()))
			continue
		}
		l.add(spec.WarnAPIHost, spec.KindEdgeRoute, r.ref, "spec.cors.origins",
			fmt.Sprintf("a login on %s does not cover %s, because the page's route is in another namespace and does not list the host", page, served[0]),
			fmt.Sprintf("If the page calls this route with the user's login, ask its owners to add \"apiHosts: [%s]\" to their EdgeRoute.", served[0]))
	}
}
