package xds

import (
	_ "embed" // the Lua scripts
	"slices"
	"strconv"

	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	"google.golang.org/protobuf/proto"
)

// A request over plain HTTP never has a user. A plain port verifies no token, and removes everything from which a callee could
// take a user, so the rule holds for the callees of every release.
//
// A plain port shares no name with an HTTPS port or with the port that only redirects. When a port changes its role, its
// draining connections therefore never get the routes of the new role.

// The ECDS resources that replace responsesFilter and EndedLoginsName on a plain port.
const (
	plainResponsesFilter = publicPrefix + "_plain/responses" // not a DNS label, so no workload has this name
	plainRequestsFilter  = publicPrefix + "_plain/requests"
)

// hasBearerJWT matches a request from which a callee might take a JWT. It tests only what every spelling needs: the word "bearer",
// without which no proxy looks for a token, and the two dots between the parts. Envoy joins repeated headers before it matches them.
func (b *builder) hasBearerJWT() *predicate {
	header := b.headerInput("authorization")
	return allOf(b.matches(header, ignoringCase(containing("bearer"))), b.matches(header, fullMatch(`\C*\.\C*\.\C*`)))
}

var (
	//go:embed gateway_plain_http_denial.lua
	plainDenialScript string
	//go:embed gateway_plain_http_targets.lua
	plainTargetScript string
)

// routes returns the name of a port's listener and routes.
func (p PublicPort) routes() string {
	if p.Plain {
		return publicPrefix + "plain-" + strconv.FormatUint(uint64(p.Port), 10)
	}
	return PublicRoutes(p.Port)
}

// plainPorts returns the ports that forward plain HTTP requests. The receiver may be nil.
func (in *GatewayIngress) plainPorts() (out []PublicPort) {
	for i := 0; in != nil && i < len(in.Ports); i++ {
		if in.Ports[i].Plain {
			out = append(out, in.Ports[i])
		}
	}
	return out
}

// onlyRedirects reports whether the gateway has an HTTPPort that no plain listener shares.
func (in *GatewayIngress) onlyRedirects() bool {
	return in.HTTPPort != 0 && !slices.ContainsFunc(in.Ports, func(p PublicPort) bool { return p.Port == in.HTTPPort })
}

// plainListener returns the listener of a plain port.
func (b *builder) plainListener(p PublicPort) *listenerv3.Listener {
	filters := slices.DeleteFunc(b.edgeFilters(), func(f *hcmv3.HttpFilter) bool { return f.Name == tokensFilter })
	for _, f := range filters {
		switch f.Name {
		case responsesFilter:
			f.Name = plainResponsesFilter
		case EndedLoginsName:
			f.Name = plainRequestsFilter
		}
	}
	hcm := b.publicManager(p, p.routes(), filters...)
	b.forwardPublicRequests(hcm, "http")
	l := newListener(p.routes())
	l.FilterChains = []*listenerv3.FilterChain{b.httpChain(l.Name, hcm)}
	l.FilterChainMatcher = b.onlyFrom(b.c.Ingress().LoadBalancers[p.Port], b.useChain(l.Name))
	return l
}

// plainFilterResources builds the ECDS resources that only plain ports need.
func (b *builder) plainFilterResources() {
	if len(b.c.Ingress().plainPorts()) == 0 {
		return
	}
	b.addExtension(plainRequestsFilter, filterChain(
		b.filterConfig(luaMetadata, loginFilter(b.c.Workload, "nil")), // without the ended logins, it removes every login token
		b.filterConfig("jwt", b.skipIf(not(b.hasBearerJWT()), "jwt", removeHeaders("authorization"))),
	))
	withoutLogin := b.with(&Config{Gateway: &Gateway{Ingress: &GatewayIngress{}}})
	b.addExtension(plainResponsesFilter, filterChain(b.filterConfig("response", withoutLogin.responseFilter(plainDenialScript))))
	b.errs = append(b.errs, withoutLogin.errs...)
}

// plainPortalRoute returns the route that keeps the paths of the agent's pages from an application on a plain port.
func plainPortalRoute() *routev3.Route {
	return respond("portal", portalMatch(), 404, "the gateway serves this path only over HTTPS\n")
}

// changesScheme reports whether a site has a redirect whose port depends on the request's host, for the requests of a scheme.
func (s *Site) changesScheme(plain bool) bool {
	return slices.ContainsFunc(s.Rules, func(r SiteRule) bool {
		return r.Redirect != nil && r.Redirect.Host == "" && r.Redirect.Port == 0 && r.Redirect.Plain != plain
	})
}

// setRedirectPorts gives a port to the redirects that have none, keep the host and leave a scheme. Zero selects the default port.
//
// Envoy removes the request's port only if that is the old scheme's default. For any other port, the new URL must name one.
func setRedirectPorts(routes []*routev3.Route, fromPlain bool, port uint32) (out []*routev3.Route) {
	for _, r := range routes {
		if to := r.GetRedirect(); to != nil && to.HostRedirect == "" && to.PortRedirect == 0 && to.GetSchemeRedirect() != scheme(fromPlain) {
			if to.PortRedirect = port; port == 0 || port == schemePort(!fromPlain) {
				short := proto.CloneOf(r)
				short.Match.Headers = append(short.Match.Headers, headerMatches(":authority", `(?:[^:]*|\[.*\])(?::`+portText(schemePort(fromPlain))+`)?`))
				short.GetRedirect().PortRedirect, to.PortRedirect = 0, schemePort(!fromPlain)
				out = append(out, short)
			}
		}
		out = append(out, r)
	}
	return out
}

func scheme(plain bool) string {
	if plain {
		return "http"
	}
	return "https"
}

func schemePort(plain bool) uint32 {
	if plain {
		return defaultHTTPPort
	}
	return 443
}
