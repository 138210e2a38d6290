package xds

import (
	"slices"
	"strings"
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	extauthzv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/ext_authz/v3"
	filterchainv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/filter_chain/v3"
	healthcheckv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/health_check/v3"
	routerv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/router/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// HealthPath is the reserved path on which a proxy responds to health checks. Any peer that is allowed to
// connect may request the path. Health checks never reach the application and are not subject to
// authorization rules.
const HealthPath = "/.well-known/ztmesh/health"

// Timing of health checks.
const (
	healthInterval    = 5 * time.Second // between checks of a healthy endpoint
	unhealthyInterval = time.Second     // between checks of an unhealthy endpoint; short, so that new grants take effect quickly
	healthTimeout     = 2 * time.Second
	appHealthInterval = 2 * time.Second // between a proxy's checks of its own application
)

// healthCheck returns a health check that requests HealthPath from the peer's proxy. The check uses HTTP/2,
// like all calls between proxies. The peer's proxy responds to the check itself, so success does not prove
// that the application can handle ordinary requests.
func healthCheck(d *Destination) *corev3.HealthCheck {
	return &corev3.HealthCheck{
		Timeout:               durationpb.New(healthTimeout),
		Interval:              durationpb.New(healthInterval),
		IntervalJitterPercent: 20,
		UnhealthyThreshold:    wrapperspb.UInt32(2),
		HealthyThreshold:      wrapperspb.UInt32(1),
		UnhealthyInterval:     durationpb.New(unhealthyInterval),
		// These health check intervals apply to clusters that have had no traffic yet. With Envoy's default
		// interval of one minute, a callee that starts late could stay unusable for up to a minute.
		NoTrafficInterval:        durationpb.New(unhealthyInterval),
		NoTrafficHealthyInterval: durationpb.New(2 * healthInterval),
		HealthChecker: &corev3.HealthCheck_HttpHealthCheck_{HttpHealthCheck: &corev3.HealthCheck_HttpHealthCheck{
			Host:            d.Host,
			Path:            HealthPath,
			CodecClientType: typev3.CodecClientType_HTTP2,
		}},
	}
}

// appHealthChecks returns the health check of the local application, if the port has one. healthFilter reports
// the result to peers.
func appHealthChecks(in *Inbound) []*corev3.HealthCheck {
	if in.HealthPath == "" {
		return nil
	}
	codec := typev3.CodecClientType_HTTP1
	if in.Protocol == HTTP2 {
		codec = typev3.CodecClientType_HTTP2
	}
	hc := &corev3.HealthCheck{
		Timeout:               durationpb.New(healthTimeout),
		Interval:              durationpb.New(appHealthInterval),
		UnhealthyThreshold:    wrapperspb.UInt32(2), // applies to timeouts; any response other than 200 marks the application unhealthy immediately
		HealthyThreshold:      wrapperspb.UInt32(1),
		NoTrafficInterval:     durationpb.New(appHealthInterval),
		IntervalJitterPercent: 20,
		HealthChecker: &corev3.HealthCheck_HttpHealthCheck_{HttpHealthCheck: &corev3.HealthCheck_HttpHealthCheck{
			Path: in.HealthPath, CodecClientType: codec,
		}},
	}
	if len(in.Hosts) > 0 {
		hc.GetHttpHealthCheck().Host = in.Hosts[0]
	}
	return []*corev3.HealthCheck{hc}
}

// healthCaller starts the server name (SNI) of the connections that carry a caller's health checks. A callee's gate
// denies these connections whenever the two proxies disagree about a grant, such as during a change or a Block. The
// gate runs before any request is read, so only the name shows that the application did not make the call.
const healthCaller = countingCaller + "zt--health."

// gatewayHealthSuffix replaces healthCaller for the HTTP services of an egress gateway, where the start of the server name
// selects the service.
const gatewayHealthSuffix = ".zt--health"

// IsHealthServerName reports whether an SNI belongs to a connection for health checks between proxies.
func IsHealthServerName(sni string) bool {
	return strings.HasPrefix(sni, healthCaller) || strings.HasPrefix(sni, healthName+".") && !strings.HasSuffix(sni, meshSuffix) ||
		strings.HasPrefix(sni, countingCaller+requestsName+".") && strings.HasSuffix(sni, gatewayHealthSuffix)
}

// checkHealthWith makes the health checks of a cluster connect with a copy of the given TLS settings.
func (b *builder) checkHealthWith(c *clusterv3.Cluster, tls *tlsv3.UpstreamTlsContext) {
	if b.host.CountsTraffic {
		tls = proto.CloneOf(tls)
		tls.Sni = healthCaller + strings.TrimPrefix(tls.Sni, countingCaller)
	}
	b.useForHealthChecks(c, tls)
}

// useForHealthChecks makes the health checks of a cluster connect with exactly the given TLS settings.
func (b *builder) useForHealthChecks(c *clusterv3.Cluster, tls *tlsv3.UpstreamTlsContext) {
	checks := &structpb.Struct{Fields: map[string]*structpb.Value{"health": structpb.NewBoolValue(true)}}
	c.TransportSocketMatches = []*clusterv3.Cluster_TransportSocketMatch{{Name: "health", Match: checks, TransportSocket: b.tlsSocket(tls)}}
	for _, check := range c.HealthChecks {
		check.TransportSocketMatchCriteria = checks
	}
}

// nameHealthChecks gives the health checks of a cluster their own server name. Apart from the name, they use the
// cluster's current TLS settings.
func (b *builder) nameHealthChecks(c *clusterv3.Cluster) {
	if b.host.CountsTraffic {
		b.checkHealthWith(c, b.clusterTLS(c))
	}
}

// clusterTLS returns a copy of a cluster's TLS settings.
func (b *builder) clusterTLS(c *clusterv3.Cluster) *tlsv3.UpstreamTlsContext {
	tls := &tlsv3.UpstreamTlsContext{}
	if err := c.TransportSocket.GetTypedConfig().UnmarshalTo(tls); err != nil {
		b.errs = append(b.errs, err)
	}
	return tls
}

// healthProtocol is the ALPN protocol for health checks of TCP ports. The checks use the same port as normal
// traffic, but must not reach the application, which would see clients repeatedly connect and disconnect. The
// separate protocol lets the callee's proxy recognize the checks and respond to them itself.
const healthProtocol = "ztmesh-health"

// healthCurve is the only key exchange curve that health checks of TCP ports offer. Offering only this curve
// keeps health checks away from applications whose listeners were configured by an earlier release. Such a
// listener does not recognize healthProtocol, so it would forward a health check to the application. It does
// not support this curve either, so the TLS handshake fails first.
const healthCurve = "P-384"

// healthIdleTimeout is how long a health check connection stays open after the caller stops sending checks.
const healthIdleTimeout = time.Minute

// setHealthProtocol configures a client or server TLS context for health checks of TCP ports.
func setHealthProtocol(tls *tlsv3.CommonTlsContext) {
	tls.AlpnProtocols, tls.TlsParams.EcdhCurves = []string{healthProtocol}, []string{healthCurve}
}

// tcpHealthChain returns the filter chain that responds to health checks on a TCP port, as healthFilter does
// on HTTP ports. Only peers that pass the port's connection gate reach the chain. Any request other than a
// health check gets a 404 response.
func (b *builder) tcpHealthChain(in *Inbound) *listenerv3.FilterChain {
	name := InboundListener(in.Name) + "/health"
	tls := b.serverContext(in)
	setHealthProtocol(tls.CommonTlsContext)
	hcm := &hcmv3.HttpConnectionManager{
		CodecType:             hcmv3.HttpConnectionManager_HTTP2,
		StatPrefix:            "health_" + in.Name,
		HttpFilters:           append(b.healthFilters(in), b.httpFilter("envoy.filters.http.router", &routerv3.Router{})),
		RouteSpecifier:        &hcmv3.HttpConnectionManager_RouteConfig{RouteConfig: b.addListeningRoute(&routev3.RouteConfiguration{Name: name}, in, true)},
		InternalAddressConfig: noInternalAddresses(),
		RequestHeadersTimeout: durationpb.New(headersTimeout),
		StreamIdleTimeout:     durationpb.New(headersTimeout),
		CommonHttpProtocolOptions: &corev3.HttpProtocolOptions{
			IdleTimeout: durationpb.New(healthIdleTimeout),
		},
		Http2ProtocolOptions: &corev3.Http2ProtocolOptions{MaxConcurrentStreams: wrapperspb.UInt32(1)},
	}
	return &listenerv3.FilterChain{
		Name:                          name,
		FilterChainMatch:              &listenerv3.FilterChainMatch{ApplicationProtocols: []string{healthProtocol}},
		TransportSocket:               b.tlsSocket(tls),
		TransportSocketConnectTimeout: durationpb.New(handshakeTimeout),
		Filters: []*listenerv3.Filter{
			b.networkFilterByECDS(GateName(b.c.Workload, in.Name), denyAllNetwork()),
			b.networkFilter("envoy.filters.network.http_connection_manager", hcm),
		},
	}
}

// useHealthProtocol configures a TCP cluster's health checks to use healthProtocol.
func (b *builder) useHealthProtocol(c *clusterv3.Cluster, d *Destination) {
	tls := b.clientContext(d)
	setHealthProtocol(tls.CommonTlsContext)
	b.checkHealthWith(c, tls)
}

// healthFilter returns the filter that responds to health checks from peers. It responds with 200, or with
// 503 while the application reports that it is not ready. An application without a HealthPath is always
// considered ready. See healthFilters for an application that is not listening.
//
// Do not disable the filter on ordinary routes to save CPU time. While the proxy drains, the filter also marks ordinary
// responses, so that callers stop choosing this instance before their next health check.
func (b *builder) healthFilter(in *Inbound) *hcmv3.HttpFilter {
	m := healthResponder()
	m.ClusterMinHealthyPercentages = map[string]*typev3.Percent{b.checkedCluster(in): {Value: 100}}
	return b.httpFilter("envoy.filters.http.health_check", m)
}

// healthResponder returns the configuration of a filter that responds to the requests for HealthPath.
func healthResponder() *healthcheckv3.HealthCheck {
	return &healthcheckv3.HealthCheck{
		PassThroughMode: wrapperspb.Bool(false),
		Headers: []*routev3.HeaderMatcher{{
			Name: ":path",
			HeaderMatchSpecifier: &routev3.HeaderMatcher_StringMatch{StringMatch: &typematcherv3.StringMatcher{
				MatchPattern: &typematcherv3.StringMatcher_Exact{Exact: HealthPath},
			}},
		}, {
			Name: "upgrade", InvertMatch: true, // upgrade requests must go through the policy
			HeaderMatchSpecifier: &routev3.HeaderMatcher_PresentMatch{PresentMatch: true},
		}},
	}
}

// checkedCluster returns the name of the cluster that runs the health checks of a port's application.
func (b *builder) checkedCluster(in *Inbound) string {
	if b.host.CallerAddress {
		return AppHealthCluster(in.Name)
	}
	return AppCluster(in.Name)
}

// Settings for outlier detection.
const (
	outlierInterval     = time.Second
	outlierBaseEjection = 10 * time.Second // multiplied by the number of ejections so far
	outlierFailures     = 5                // consecutive failures before an ejection
)

// outlierDetection returns settings that temporarily eject failing instances. An instance fails if it is
// unreachable, or if its proxy reports that the application is not responding. The application's own error
// responses do not count as failures, so an application that returns 500 to one caller stays available to
// other callers. At most half of the instances are ejected.
func outlierDetection() *clusterv3.OutlierDetection {
	return &clusterv3.OutlierDetection{
		Interval:                           durationpb.New(outlierInterval),
		BaseEjectionTime:                   durationpb.New(outlierBaseEjection),
		MaxEjectionTime:                    durationpb.New(10 * outlierBaseEjection),
		MaxEjectionPercent:                 wrapperspb.UInt32(50),
		SplitExternalLocalOriginErrors:     true,
		ConsecutiveLocalOriginFailure:      wrapperspb.UInt32(outlierFailures), // no connection or no response
		ConsecutiveGatewayFailure:          wrapperspb.UInt32(outlierFailures), // 502, 503, 504
		EnforcingConsecutiveGatewayFailure: wrapperspb.UInt32(100),
		EnforcingConsecutive_5Xx:           wrapperspb.UInt32(0),
		EnforcingSuccessRate:               wrapperspb.UInt32(0),
		EnforcingLocalOriginSuccessRate:    wrapperspb.UInt32(0),
		// A passing health check does not return an ejected instance to service early. Health checks reach
		// only the peer's proxy, so they do not show that the application has recovered.
		SuccessfulActiveHealthCheckUnejectHost: wrapperspb.Bool(false),
	}
}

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
