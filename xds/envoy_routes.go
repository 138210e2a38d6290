package xds

import (
	"cmp"
	"maps"
	"slices"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
)

// This file holds the routes and route settings that inbound, outbound and gateway route tables share.

func everyPath() *routev3.RouteMatch {
	return &routev3.RouteMatch{PathSpecifier: &routev3.RouteMatch_Prefix{Prefix: "/"}}
}

func newOutboundRoutes(name string) *routev3.RouteConfiguration {
	return ignorePort(&routev3.RouteConfiguration{
		Name:                    name,
		ResponseHeadersToRemove: proxyResponseHeaders(),
		// The callee's proxy would only overwrite this header, so sending it wastes CPU time in both proxies.
		RequestHeadersToRemove: []string{externalAddress},
	})
}

// respond returns a route that responds with a text.
func respond(name string, match *routev3.RouteMatch, status uint32, body string) *routev3.Route {
	return &routev3.Route{Name: name, Match: match, Action: &routev3.Route_DirectResponse{
		DirectResponse: &routev3.DirectResponseAction{Status: status, Body: inlineText(body)},
	}}
}

// enable makes a route run a filter that is disabled by default.
func (b *builder) enable(r *routev3.Route, filter string) {
	setRouteFilter(r, filter, b.any(&routev3.FilterConfig{Config: &anypb.Any{}}))
}

// disable makes a route skip filters.
func (b *builder) disable(r *routev3.Route, filters ...string) {
	for _, name := range filters {
		setRouteFilter(r, name, b.any(&routev3.FilterConfig{Disabled: true}))
	}
}

func setRouteFilter(r *routev3.Route, name string, config *anypb.Any) {
	if r.TypedPerFilterConfig == nil {
		r.TypedPerFilterConfig = map[string]*anypb.Any{}
	}
	r.TypedPerFilterConfig[name] = config
}

func setRouteMetadata(r *routev3.Route, key, value string) {
	if r.Metadata == nil {
		r.Metadata = &corev3.Metadata{FilterMetadata: map[string]*structpb.Struct{IngressMetadata: {Fields: map[string]*structpb.Value{}}}}
	}
	r.Metadata.FilterMetadata[IngressMetadata].Fields[key] = structpb.NewStringValue(value)
}

// routeMetadata returns the format string that reads a value of setRouteMetadata.
func routeMetadata(key string) string { return "%METADATA(ROUTE:" + IngressMetadata + ":" + key + ")%" }

// metadataOf decodes only the metadata of an encoded RouteConfiguration. Decoding the other fields could
// double the agent's memory use.
func metadataOf(routes []byte) (*corev3.Metadata, error) {
	out := &corev3.Metadata{}
	for len(routes) > 0 {
		number, kind, n := protowire.ConsumeTag(routes)
		if n < 0 {
			return nil, protowire.ParseError(n)
		}
		size := protowire.ConsumeFieldValue(number, kind, routes[n:])
		if size < 0 {
			return nil, protowire.ParseError(size)
		}
		if number == routeMetadataField {
			value, _ := protowire.ConsumeBytes(routes[n:])
			if err := proto.Unmarshal(value, out); err != nil {
				return nil, err
			}
		}
		routes = routes[n+size:]
	}
	return out, nil
}

// routeStateKey is the filter state key that stores the route name of an outbound call.
const routeStateKey = "zt.route"

// routeFilter is the name of the filter that stores the route's name in filter state.
const routeFilter = "envoy.filters.http.set_filter_state"

// proxyResponseHeaders returns the response headers that are meant only for proxies and must not reach a client.
func proxyResponseHeaders() []string {
	return []string{RetryHeader, "x-envoy-immediate-health-check-fail"}
}

// fraction matches the share of a rule's requests that has the given weight. It returns nil for all requests.
func (r *SiteRule) fraction(weight uint64) *corev3.RuntimeFractionalPercent {
	var statuses uint64
	for _, w := range r.Statuses {
		statuses += uint64(w)
	}
	active, idle := totalWeight(r.Backends), totalWeight(r.Idle)
	if weight >= statuses+active {
		return nil
	}
	scaled := weight * 1e6
	if weight > statuses { // the statuses get nothing from the idle backends
		scaled += (weight - statuses) * 1e6 / active * idle
	}
	return &corev3.RuntimeFractionalPercent{DefaultValue: &typev3.FractionalPercent{
		Numerator: uint32(scaled / (statuses + active + idle)), Denominator: typev3.FractionalPercent_MILLION,
	}}
}

func totalWeight(backends []Backend) (sum uint64) {
	for _, to := range backends {
		sum += uint64(to.Weight)
	}
	return sum
}

// statusRoutes returns the routes for a rule's Statuses, which must precede its other routes, and the sum of their weights.
func (r *SiteRule) statusRoutes() (out []*routev3.Route, sum uint64) {
	add := func(status uint32, grpc *routev3.RouteMatch_GrpcRouteMatchOptions) {
		match := everyPath()
		match.RuntimeFraction, match.Grpc = r.fraction(sum), grpc
		out = append(out, respond("", match, status, cmp.Or(r.Challenge, "the route has no backend for this request\n")))
	}
	for _, status := range slices.Sorted(maps.Keys(r.Statuses)) {
		if sum += uint64(r.Statuses[status]); status == 500 { // Envoy would send UNKNOWN instead of UNAVAILABLE
			add(503, &routev3.RouteMatch_GrpcRouteMatchOptions{})
		}
		add(status, nil)
	}
	return out, sum
}

// A virtual host's wildcard always matches several labels, so gateways and their backends match the wildcards of routes
// with regular expressions instead.

// isForHost matches the requests that a virtual host for the given host would match.
func (b *builder) isForHost(host string) *predicate {
	var spellings []*predicate
	for _, domain := range hostDomains(host) {
		spellings = append(spellings,
			b.matches(b.headerInput(":authority"), ignoringCase(equals(domain))),
			b.matches(b.headerInput(":authority"), ignoringCase(beginsWith(domain+":"))))
	}
	return anyOf(spellings...)
}

// authorityMatches matches the requests whose host matches an expression, in any letter case, with any port and with or without
// a final dot.
func (b *builder) authorityMatches(expr string) *predicate {
	return b.matches(b.headerInput(":authority"), fullMatch(`(?i:`+expr+`)\.?(?::[0-9]*)?`))
}

// wildcardsApply matches the requests whose host any wildcard can match.
func (b *builder) wildcardsApply() *predicate {
	return allOf(b.authorityMatches(hostpattern.MatchableExpr), not(b.authorityMatches(hostpattern.MeshExpr)))
}

// inRegion matches the hosts of a name, apart from those of the more specific names in a list. For a wildcard, the request must
// also match wildcardsApply.
func (b *builder) inRegion(name string, names []string) *predicate {
	if !hostpattern.Is(name) {
		return b.isForHost(name)
	}
	all := []*predicate{b.authorityMatches(hostpattern.Expr(name))}
	for _, other := range names {
		if other != name && hostpattern.Covers(name, other) {
			all = append(all, not(b.inRegion(other, nil)))
		}
	}
	return allOf(all...)
}

// isForHosts matches the requests for which the most specific of all names is among the selected ones.
func (b *builder) isForHosts(selected, all []string) *predicate {
	var hosts []*predicate
	for _, name := range selected {
		if !hostpattern.Is(name) {
			hosts = append(hosts, b.isForHost(name))
			continue
		}
		others := slices.DeleteFunc(slices.Clone(all), func(other string) bool { return slices.Contains(selected, other) })
		hosts = append(hosts, allOf(b.wildcardsApply(), b.inRegion(name, others)))
	}
	return anyOf(hosts...)
}
