package xds

import (
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// denyServiceWorkers returns the route that keeps an application on the login host from installing a service worker.
// The worker would see the provider's redirects, and with them the codes for every host of the gateway. Browsers send
// the header with each request for a worker's script.
func denyServiceWorkers(loginHost string) *routev3.Route {
	match := everyPath()
	match.Headers = []*routev3.HeaderMatcher{headerPresent("service-worker", true), {
		Name: ":authority", HeaderMatchSpecifier: &routev3.HeaderMatcher_StringMatch{StringMatch: &typematcherv3.StringMatcher{
			MatchPattern: &typematcherv3.StringMatcher_Prefix{Prefix: loginHost}, IgnoreCase: true,
		}},
	}}
	return respond("service-worker", match, 404, "the login host does not allow service workers\n")
}

// loginHomeRoute returns the route that leads from the root of a login host without an EdgeRoute to the agent's page.
func loginHomeRoute() *routev3.Route {
	return &routev3.Route{
		Name: "login-home", Match: &routev3.RouteMatch{PathSpecifier: &routev3.RouteMatch_Path{Path: "/"}},
		Action: &routev3.Route_DirectResponse{DirectResponse: &routev3.DirectResponseAction{Status: 302}},
		// Unlike a redirect action, this keeps the location relative, which is correct behind any load balancer.
		ResponseHeadersToAdd: []*corev3.HeaderValueOption{setHeader("location", logintoken.Prefix)},
	}
}
