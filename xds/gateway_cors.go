package xds

import (
	"slices"
	"strconv"
	"strings"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	corsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/cors/v3"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// allowOrigins applies a CORS policy, which may be nil, to a virtual host and its routes, and returns the routes. If
// the policy allows credentials, its origins are also exempt from the cross-site check in gateway_login_request_csrf.lua.
//
// Envoy's filter ignores the routes that redirect or respond. Those routes therefore add the headers themselves, and
// preflights have a route of their own.
func (b *builder) allowOrigins(host *routev3.VirtualHost, c *CORS, groups []routeGroup) []routeGroup {
	if c == nil {
		return groups
	}
	host.TypedPerFilterConfig = map[string]*anypb.Any{corsFilter: b.any(c.policy())}
	host.ResponseHeadersToAdd = varyByOrigin()
	listOrigins(host, "origins", c)
	headers := c.responseHeaders("origins")
	for _, g := range groups {
		for _, r := range g.routes {
			if r.GetRoute() == nil {
				r.ResponseHeadersToAdd = append(r.ResponseHeadersToAdd, headers...)
			}
		}
	}
	preflight := deadEnd("preflight")
	preflight.Match.Headers = append([]*routev3.HeaderMatcher{headerEquals(":method", "OPTIONS")}, preflightHeaders()...)
	return slices.Insert(groups, 0, everywhere(preflight))
}

// trustsOrigins reports whether the origins may send credentials.
func (c *CORS) trustsOrigins() bool { return c.Credentials && !slices.Contains(c.Origins, "*") }

func (c *CORS) policy() *corsv3.CorsPolicy {
	return &corsv3.CorsPolicy{
		AllowOriginStringMatch: exactMatchers(c.Origins...),
		AllowMethods:           strings.Join(c.Methods, ", "),
		AllowHeaders:           strings.Join(c.Headers, ", "),
		ExposeHeaders:          strings.Join(c.ExposeHeaders, ", "),
		MaxAge:                 strconv.Itoa(int(c.MaxAge / time.Second)),
		AllowCredentials:       wrapperspb.Bool(c.trustsOrigins()),

		ForwardNotMatchingPreflights: wrapperspb.Bool(false),
	}
}

func varyByOrigin() []*corev3.HeaderValueOption {
	return HeaderChanges{Add: map[string]string{"vary": "Origin"}}.options()
}

// listOrigins stores the origins of a policy under a key in a virtual host's metadata.
func listOrigins(host *routev3.VirtualHost, key string, c *CORS) {
	origins := &structpb.Struct{Fields: map[string]*structpb.Value{}}
	for _, origin := range c.Origins {
		origins.Fields[origin] = structpb.NewBoolValue(c.trustsOrigins())
	}
	setHostMetadata(host, key, structpb.NewStructValue(origins))
}

// responseHeaders returns the headers of a route that redirects or responds, given the key that was passed to listOrigins.
func (c *CORS) responseHeaders(key string) []*corev3.HeaderValueOption {
	const origin = "request.headers['origin']"
	allowed := "%CEL(" + origin + " in xds.virtual_host_metadata.filter_metadata['" + luaMetadata + "']['" + key + "'] ? " + origin + " : '')%"
	if slices.Contains(c.Origins, "*") {
		allowed = "%REQ(ORIGIN)%"
	}
	headers := []*corev3.HeaderValueOption{ // Envoy omits the empty ones
		setHeader("access-control-allow-origin", allowed), setHeader("access-control-expose-headers", literal(strings.Join(c.ExposeHeaders, ", "))),
	}
	if c.trustsOrigins() {
		headers = append(headers, setHeader("access-control-allow-credentials", "true"))
	}
	return headers
}
