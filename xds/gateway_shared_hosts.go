package xds

import (
	"slices"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	filterchainv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/filter_chain/v3"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// This file builds the routes of the hosts that several EdgeRoutes share. The CORS policy of a virtual host would apply to all
// of them, so each Envoy route carries the policy of its own EdgeRoute.

// onSharedHost completes the routes of a rule if it belongs to a shared host.
func (b *builder) onSharedHost(s *Site, rule *SiteRule, groups []routeGroup) []routeGroup {
	m := rule.Merged
	for i := 0; m != nil && i < len(groups); i++ {
		g := &groups[i]
		if c := s.Routes[m.Route].CORS; c != nil {
			g.routes = b.withCORS(g.routes, c, s.Routes[m.Route].originsKey(), len(rule.Backends) > 0)
		}
		if m.Within != nil { // it is the more specific path
			g.prefixes, g.irregular = []string{literalPrefix(*m.Within)}, m.spelling().irregular
		}
	}
	return groups
}

// preflightAction returns the route with which the gateway responds to the preflights for an EdgeRoute.
func preflightAction(route SiteRoute) *routev3.Route {
	if route.CORS == nil {
		return notFound()
	}
	return deadEnd("preflight")
}

// originsKey returns the key in the virtual host's metadata that lists the origins of one of a site's Routes.
func (r SiteRoute) originsKey() string { return "origins." + r.Route }

// listSharedOrigins adds the origins of a site's Routes to its virtual host.
func listSharedOrigins(host *routev3.VirtualHost, s *Site) {
	for i := range s.Routes {
		if c := s.Routes[i].CORS; c != nil {
			listOrigins(host, s.Routes[i].originsKey(), c)
		}
	}
}

// withCORS returns the routes of a rule with a CORS policy.
//
// The script that marks cross-site requests trusts no origin on a shared host. The routes that forward requests therefore get
// copies for the trusted origins, which remove the mark directly after the script.
func (b *builder) withCORS(routes []*routev3.Route, c *CORS, key string, forwards bool) []*routev3.Route {
	for _, r := range routes {
		setRouteFilter(r, corsFilter, b.any(c.policy()))
		if r.ResponseHeadersToAdd = append(r.ResponseHeadersToAdd, varyByOrigin()...); r.GetRoute() == nil {
			r.ResponseHeadersToAdd = append(r.ResponseHeadersToAdd, c.responseHeaders(key)...)
		}
	}
	if !forwards || !c.trustsOrigins() {
		return routes
	}
	trusted := narrowed([]routeGroup{{routes: routes}}, b.headerIn("origin", c.Origins))
	for _, r := range trusted {
		setRouteFilter(r, EndedLoginsName, b.any(&filterchainv3.FilterChainConfigPerRoute{FilterChain: &filterchainv3.FilterChain{
			Filters: []*corev3.TypedExtensionConfig{b.filterConfig("trusted", removeHeaders(logintoken.CrossSiteHeader))},
		}}))
	}
	return slices.Concat(trusted, routes)
}

// guards reports whether the limits of a rule apply to the other spellings of its paths that a later rule handles. Within one
// route, the written order decides. A partial rule does not guard against another route, which may get its path's exact spelling.
func (r *SiteRule) guards(later *SiteRule) bool {
	switch m := r.Merged; {
	case m == nil:
		return true
	case m.Route == later.Merged.Route:
		return m.Rule < later.Merged.Rule
	default:
		return !m.Partial
	}
}
