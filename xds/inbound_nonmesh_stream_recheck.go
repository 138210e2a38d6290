package xds

import (
	"math"
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	extprocv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/ext_proc/v3"
	filterchainv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/filter_chain/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	routerv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/router/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	ipv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/input_matchers/ip/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// An HTTP request from outside the mesh, which may be a WebSocket or a stream, lasts as long as an Exception allows
// its address. Envoy authorizes a stream only once, so each stream has a companion that is authorized repeatedly.
//
// The companion is the gRPC call of an ext_proc filter that only observes the stream. The call goes to an internal
// listener, which checks the caller's address against the current Exceptions and Blocks. The listener responds with
// UNAVAILABLE while the address is allowed, and Envoy retries the call after a pause. Any other outcome fails the
// call, and the filter then resets the stream. The check needs no data from the caller, no capability and no server.
//
// The gate's runtime keys cannot do this job. A stream reads only the keys that were configured when it started,
// but a Block may later cover any single address of an Exception's range.
const (
	// recheckInterval is the longest pause between two checks. Envoy picks each pause at random.
	recheckInterval = 3 * time.Second

	// addressHeader passes the caller's address to the internal listener. Callers cannot reach that listener.
	addressHeader = "x-ztmesh-address"

	// recheckStreams limits the total number of streams on one internal connection. Every check ends with a stream
	// reset, and Envoy's HTTP/2 server treats more than a few hundred resets as an attack.
	recheckStreams = 200
)

// recheckTarget returns the name of a port's internal listener and of the cluster that connects to that listener. Both
// exist only while the port has an Exception.
func recheckTarget(port string) string { return "recheck/" + port }

// recheckName returns the name of the ECDS resource that authorizes the requests on a port's internal listener.
func recheckName(workload, port string) string { return ExceptionsName(workload, port) + "/recheck" }

// recheckFilter returns the HTTP filter that resets a stream when its caller is no longer allowed.
func recheckFilter(in *Inbound) *extprocv3.ExternalProcessor {
	return &extprocv3.ExternalProcessor{
		StatPrefix:           "zt_recheck",
		ObservabilityMode:    true,
		DeferredCloseTimeout: durationpb.New(time.Millisecond),
		ProcessingMode:       &extprocv3.ProcessingMode{ResponseHeaderMode: extprocv3.ProcessingMode_SKIP},
		// Envoy retries only calls that are small enough to buffer, so the call omits the request's headers.
		ForwardRules: &extprocv3.HeaderForwardingRules{AllowedHeaders: &typematcherv3.ListStringMatcher{
			Patterns: exactMatchers(":method"),
		}},
		GrpcService: &corev3.GrpcService{
			TargetSpecifier: &corev3.GrpcService_EnvoyGrpc_{EnvoyGrpc: &corev3.GrpcService_EnvoyGrpc{ClusterName: recheckTarget(in.Name), Authority: "recheck"}},
			InitialMetadata: []*corev3.HeaderValue{{Key: addressHeader, Value: "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%"}},
			RetryPolicy: &corev3.RetryPolicy{
				RetryOn:      "unavailable,refused-stream",
				NumRetries:   wrapperspb.UInt32(math.MaxUint32),
				RetryBackOff: &corev3.BackoffStrategy{BaseInterval: durationpb.New(recheckInterval), MaxInterval: durationpb.New(recheckInterval)},
			},
		},
	}
}

// recheckResources builds a port's internal listener, the listener's policy and the cluster that connects to it.
func (b *builder) recheckResources(in *Inbound) {
	b.addExtension(recheckName(b.c.Workload, in.Name), b.policyChain(inputs{}, &httprbacv3.RBAC{Matcher: asMatcher(b.recheckMatcher(in))}))
	b.add(recheckTarget(in.Name), b.recheckCluster(in))
	b.addListener(b.recheckListener(in), 0, false)
}

// recheckMatcher returns the matcher that allows an address while an Exception lists it and no Block covers it. It
// ignores interception, so that a host keeps its open connections when it joins the mesh.
func (b *builder) recheckMatcher(in *Inbound) *onMatch {
	if block, blocked := in.blockedForAll(); blocked {
		return b.denyByBlock(block)
	}
	from := func(cidrs []string) *predicate {
		return b.customMatch(b.headerInput(addressHeader), "envoy.matching.matchers.ip", &ipv3.Ip{CidrRanges: ranges(cidrs), StatPrefix: "zt"})
	}
	var fields []*fieldMatch
	for _, r := range in.Refusals {
		if r.Block != "" {
			fields = append(fields, &fieldMatch{Predicate: from(r.Addresses), OnMatch: b.denyByBlock(r.Block)})
		}
	}
	for _, p := range in.Plaintext {
		fields = append(fields, &fieldMatch{
			Predicate: allOf(from(p.CIDRs), b.celPredicate(p.conditions().timeExpr())),
			OnMatch:   b.action(reason.ByException(p.Exception), rbacv3.RBAC_ALLOW),
		})
	}
	return asOnMatch(matcherList(b.action(ActionDefault, rbacv3.RBAC_DENY), fields...))
}

// recheckCluster returns the cluster of a port's internal listener. The cluster must never change, because Envoy
// fails the calls of a cluster that it replaces.
func (b *builder) recheckCluster(in *Inbound) *clusterv3.Cluster {
	name := recheckTarget(in.Name)
	c := staticCluster(name, internalAddress(name, ""))
	unlimited := wrapperspb.UInt32(math.MaxUint32) // the limits of the application's cluster apply
	c.UpstreamBindConfig, c.CircuitBreakers = nil, &clusterv3.CircuitBreakers{Thresholds: []*clusterv3.CircuitBreakers_Thresholds{{
		MaxConnections: unlimited, MaxPendingRequests: unlimited, MaxRequests: unlimited, MaxRetries: unlimited,
	}}}
	c.TypedExtensionProtocolOptions = b.httpOptions(http2(nil), func(o *upstreamhttpv3.HttpProtocolOptions) {
		o.CommonHttpProtocolOptions.MaxRequestsPerConnection = wrapperspb.UInt32(recheckStreams)
	})
	return c
}

// recheckListener returns a port's internal listener, which responds to checks.
func (b *builder) recheckListener(in *Inbound) *listenerv3.Listener {
	name := recheckTarget(in.Name)
	check := &routev3.Route{
		Match:  everyPath(),
		Action: &routev3.Route_DirectResponse{DirectResponse: &routev3.DirectResponseAction{Status: 503}},
	}
	hcm := &hcmv3.HttpConnectionManager{
		CodecType:  hcmv3.HttpConnectionManager_HTTP2,
		StatPrefix: "recheck." + in.Name, // the dot keeps a draining agent from counting these streams
		HttpFilters: []*hcmv3.HttpFilter{
			b.httpFilterByECDS(recheckName(b.c.Workload, in.Name), b.denyAllChain()),
			b.httpFilter("envoy.filters.http.router", &routerv3.Router{}),
		},
		RouteSpecifier: &hcmv3.HttpConnectionManager_RouteConfig{RouteConfig: &routev3.RouteConfiguration{
			Name: name, VirtualHosts: []*routev3.VirtualHost{{Name: name, Domains: []string{"*"}, Routes: []*routev3.Route{check}}},
		}},
		InternalAddressConfig: noInternalAddresses(),
		GenerateRequestId:     wrapperspb.Bool(false),
	}
	return makeInternal(&listenerv3.Listener{Name: name, FilterChains: []*listenerv3.FilterChain{b.httpChain(name, hcm)}})
}

// addRecheck appends recheckFilter to a result of policyChain that authorizes a port's plaintext requests.
func (b *builder) addRecheck(in *Inbound, policy proto.Message) {
	chain := policy.(*filterchainv3.FilterChainConfig).DefaultFilterChain
	chain.Filters = append(chain.Filters, b.filterConfig("recheck", recheckFilter(in)))
}

// liftAgeLimits configures the connection manager of a plaintext chain whose streams are rechecked. Such streams
// need neither a maximum age nor pings, and they use the same routes as streams that the gate can terminate.
func (b *builder) liftAgeLimits(hcm *hcmv3.HttpConnectionManager) {
	b.limitConnectionAge(hcm, true)
	hcm.CommonHttpProtocolOptions.MaxConnectionDuration, hcm.CommonHttpProtocolOptions.MaxStreamDuration = nil, nil
	hcm.Http2ProtocolOptions.ConnectionKeepalive = nil
}
