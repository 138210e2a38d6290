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
	anyOrigin := slices.Contains(c.Origins, "*")
	credentials := c.Credentials && !anyOrigin
	host.TypedPerFilterConfig = map[string]*anypb.Any{corsFilter: b.any(&corsv3.CorsPolicy{
		AllowOriginStringMatch: exactMatchers(c.Origins...),
		AllowMethods:           strings.Join(c.Methods, ", "),
		AllowHeaders:           strings.Join(c.Headers, ", "),
		ExposeHeaders:          strings.Join(c.ExposeHeaders, ", "),
		MaxAge:                 strconv.Itoa(int(c.MaxAge / time.Second)),
		AllowCredentials:       wrapperspb.Bool(credentials),

		ForwardNotMatchingPreflights: wrapperspb.Bool(false),
	})}
	host.ResponseHeadersToAdd = HeaderChanges{Add: map[string]string{"vary": "Origin"}}.options()
	origins := &structpb.Struct{Fields: map[string]*structpb.Value{}}
	for _, origin := range c.Origins {
		origins.Fields[origin] = structpb.NewBoolValue(credentials)
	}
	host.Metadata = &corev3.Metadata{FilterMetadata: map[string]*structpb.Struct{luaMetadata: {
		Fields: map[string]*structpb.Value{"origins": structpb.NewStructValue(origins)},
	}}}

	const origin = "request.headers['origin']"
	allowed := "%CEL(" + origin + " in xds.virtual_host_metadata.filter_metadata['" + luaMetadata + "']['origins'] ? " + origin + " : '')%"
	if anyOrigin {
		allowed = "%REQ(ORIGIN)%"
	}
	headers := []*corev3.HeaderValueOption{ // Envoy omits the empty ones
		setHeader("access-control-allow-origin", allowed), setHeader("access-control-expose-headers", literal(strings.Join(c.ExposeHeaders, ", "))),
	}
	if credentials {
		headers = append(headers, setHeader("access-control-allow-credentials", "true"))
	}
	for _, g := range groups {
		for _, r := range g.routes {
			if r.GetRoute() == nil {
				r.ResponseHeadersToAdd = append(r.ResponseHeadersToAdd, headers...)
			}
		}
	}

	preflight := deadEnd("preflight")
	preflight.Match.Headers = []*routev3.HeaderMatcher{
		headerEquals(":method", "OPTIONS"), headerPresent("origin", true), headerPresent("access-control-request-method", true),
	}
	return slices.Insert(groups, 0, everywhere(preflight))
}
