package xds

import (
	"slices"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	extauthzv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/ext_authz/v3"
	filterchainv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/filter_chain/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/durationpb"
)

// A proxy with Features.ChecksListening fails its peers' health checks while the application has no listening socket.
// For each health check, Envoy asks the agent with an ext_authz call, and the agent reads the kernel's socket table.
//
// The agent does not push the state to Envoy, because pushed state lags behind an application that starts, and
// outlives an agent that stops. A call that fails leaves the health check as it is without the feature.

const (
	// NotListeningHeader reports that an application has no listening socket. The agent adds it to a health check, which
	// then fails. It is also in the response if the caller's host may refuse connections to the port.
	NotListeningHeader = "x-ztmesh-not-listening"
	// ListeningPortKey is the gRPC metadata that has the name of the port about which Envoy asks.
	ListeningPortKey = "zt-port"
	// RefusableKey is the gRPC metadata that is present if the response to the health check may have NotListeningHeader.
	RefusableKey = "zt-refusable"

	listeningFilter = "zt.listening"
	// listeningTimeout must be well below healthTimeout, so that a hanging agent fails no health check. It must also
	// leave a caller's agent the time to resume a held connect within a second, while this proxy's agent is restarting.
	listeningTimeout = 250 * time.Millisecond
)

func (b *builder) checksListening() bool {
	return b.host.ChecksListening && b.host.Secrets == FromAgent
}

// healthFilters returns the filters that respond to health checks. The one that asks the agent is disabled on all routes
// except that of addListeningRoute, so it costs ordinary requests nothing.
func (b *builder) healthFilters(in *Inbound) []*hcmv3.HttpFilter {
	if !b.checksListening() {
		return []*hcmv3.HttpFilter{b.healthFilter(in)}
	}
	ask := b.httpFilter(listeningFilter, emptyChain())
	ask.Disabled = true
	return []*hcmv3.HttpFilter{ask, b.healthFilter(in)}
}

// addListeningRoute adds the route that makes health checks depend on the application's socket, and returns rc. The
// refusable parameter is false if callers must reach the proxy in order to learn that a request is denied.
func (b *builder) addListeningRoute(rc *routev3.RouteConfiguration, in *Inbound, refusable bool) *routev3.RouteConfiguration {
	if !b.checksListening() {
		return rc
	}
	agent := grpcService(AgentCluster)
	agent.GetEnvoyGrpc().RetryPolicy, agent.Timeout = nil, durationpb.New(listeningTimeout)
	agent.InitialMetadata = []*corev3.HeaderValue{{Key: ListeningPortKey, Value: in.Name}}
	if refusable {
		agent.InitialMetadata = append(agent.InitialMetadata, &corev3.HeaderValue{Key: RefusableKey, Value: "true"})
	}
	ask := &extauthzv3.ExtAuthz{
		Services: &extauthzv3.ExtAuthz_GrpcService{GrpcService: agent}, TransportApiVersion: corev3.ApiVersion_V3,
		FailureModeAllow: true, StatPrefix: "zt_listening",
	}
	// A denial by the agent would be logged and counted as a request, whereas the response of a health filter is not.
	fail := healthResponder()
	fail.Headers = append(fail.Headers, &routev3.HeaderMatcher{
		Name: NotListeningHeader, HeaderMatchSpecifier: &routev3.HeaderMatcher_PresentMatch{PresentMatch: true},
	})
	fail.ClusterMinHealthyPercentages = map[string]*typev3.Percent{noCluster: {Value: 100}}
	match := everyPath()
	match.Headers = healthResponder().Headers
	route := &routev3.Route{
		Name: listeningFilter, Match: match,
		Action: &routev3.Route_DirectResponse{DirectResponse: &routev3.DirectResponseAction{Status: 404}}, // a health filter responds first
		TypedPerFilterConfig: map[string]*anypb.Any{listeningFilter: b.any(&filterchainv3.FilterChainConfigPerRoute{
			FilterChain: &filterchainv3.FilterChain{Filters: []*corev3.TypedExtensionConfig{b.filterConfig("ask", ask), b.filterConfig("fail", fail)}},
		})},
	}
	if len(rc.VirtualHosts) == 0 {
		rc.VirtualHosts = []*routev3.VirtualHost{{Name: listeningFilter, Domains: []string{"*"}}}
	}
	for _, host := range rc.VirtualHosts {
		host.Routes = slices.Insert(host.Routes, 0, route)
	}
	return rc
}
