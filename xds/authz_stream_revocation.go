package xds

import (
	_ "embed" // authz_stream_revocation.lua
	"math"
	"slices"
	"time"

	xcorev3 "github.com/cncf/xds/go/xds/core/v3"
	matcherv3 "github.com/cncf/xds/go/xds/type/matcher/v3"
	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	mutationv3 "github.com/envoyproxy/go-control-plane/envoy/config/common/mutation_rules/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	matchingv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/common/matching/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	compositev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/composite/v3"
	extprocv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/ext_proc/v3"
	filterchainv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/filter_chain/v3"
	headermutationv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/header_mutation/v3"
	luav3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/lua/v3"
	routerv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/router/v3"
	httpsetstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/set_filter_state/v3"
	codecv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/upstream_codec/v3"
	echov3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/echo/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	networkrbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/rbac/v3"
	previousv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/retry/priority/previous_priorities/v3"
	luamatcherv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/string_matcher/lua/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// Envoy authorizes a stream only when it starts. To end it later, each stream gets a lease: the gRPC call of an ext_proc
// filter, which the agent keeps open. When the agent fails the call, Envoy resets that stream and no other. The call
// carries headers, but no payload. Package leasecall describes its contents.
//
// A gRPC call gets its lease when the request starts, because it may stream for hours before the response starts. Other
// requests get one when the response starts, unless the response is already complete (see progressFilters). Most of
// these streams are short, so their calls reach the agent only after a delay (see delayLease). WebSockets and tunnels
// wait for the agent instead.
//
// With Features.LeasesRequests, an upload at a gateway also holds a lease until its response starts, and every request to a
// continuous port holds one from its start to its end. A gateway gives none to a waiting request without a body, because
// it looks like any small request, and a call for each of those would add more than half to the instructions. A hedged retry could
// start a call late, but the router would then wait for that attempt whenever the real one fails.
//
// Without Features.LeasesResponses, no call is delayed, and only WebSockets and event streams get a lease when the
// response starts.

// LeaseCluster is the static cluster for the calls that hold leases. It uses the same socket as AgentCluster, but has
// its own connections and limits, so that open streams cannot delay certificates.
const LeaseCluster = "zt_leases"

const (
	tunnelLeaseFilter   = "zt.tunnel_lease"
	responseLeaseFilter = "zt.response_lease"
	leasesFilter        = publicPrefix + "leases" // replaces responseLeaseFilter with Features.LeasesResponses
)

const (
	// leaseTimeout limits how long a response waits for the agent.
	leaseTimeout = 10 * time.Second
	// leasesPerConnection limits the calls on one connection to the agent. Envoy opens more connections as needed.
	leasesPerConnection = 1000
	// leaseCloseDelay is how long a gateway waits for an HTTP/1.1 client to close a connection whose stream has ended. The
	// delay lets the client read an early response, but Envoy's default would take half of the time for a revocation.
	leaseCloseDelay = 500 * time.Millisecond
)

// The attributes that describe a request to the agent.
var (
	gatewayAttributes = []string{leasecall.Service, leasecall.Port, leasecall.Callee}
	portAttributes    = []string{leasecall.Caller, leasecall.Source, leasecall.SavedLogin, leasecall.SavedAuthorization}
)

var (
	//go:embed authz_stream_revocation.lua
	leaseScript string
	// releasedLeaseScript is for proxies without Features.LeasesResponses. Changing it would drain their listeners.
	//
	//go:embed authz_stream_revocation_released.lua
	releasedLeaseScript string
)

// leaseCluster returns LeaseCluster. It has no limits, because those of the streams' own clusters apply.
func (b *builder) leaseCluster(socket string) *clusterv3.Cluster {
	c := staticCluster(LeaseCluster, targetAddress("unix:"+socket))
	c.TypedExtensionProtocolOptions = b.httpOptions(http2(nil), limitStreams(leasesPerConnection))
	c.CircuitBreakers = unlimitedCalls()
	return c
}

func unlimitedCalls() *clusterv3.CircuitBreakers {
	unlimited := wrapperspb.UInt32(math.MaxUint32)
	return &clusterv3.CircuitBreakers{Thresholds: []*clusterv3.CircuitBreakers_Thresholds{{
		MaxConnections: unlimited, MaxPendingRequests: unlimited, MaxRequests: unlimited,
	}}}
}

func (b *builder) holdsLeases() bool { return b.host.ServesEdge && b.host.Secrets == FromAgent }

func (b *builder) leasesResponses() bool { return b.holdsLeases() && b.host.LeasesResponses }

func (b *builder) leasesRequests() bool { return b.leasesResponses() && b.host.LeasesRequests }

// leaseAtGateway gives a lease to the streams of a gateway's connection manager.
//
// A filter that holds a response must not be an upstream filter, because Envoy 1.40 can crash if the callee's connection
// closes in the meantime. When the response starts, a downstream filter also sees the route's header changes. When the
// request starts, only an upstream filter does, so the filter for gRPC calls and uploads, which holds nothing, belongs to the
// router.
func (b *builder) leaseAtGateway(hcm *hcmv3.HttpConnectionManager) {
	if !b.holdsLeases() {
		return
	}
	hcm.DelayedCloseTimeout = durationpb.New(leaseCloseDelay)
	router, last := &routerv3.Router{}, len(hcm.HttpFilters)-1
	if err := hcm.HttpFilters[last].GetTypedConfig().UnmarshalTo(router); err != nil {
		b.errs = append(b.errs, err)
	}
	requests := []*fieldMatch{b.grpcMatch("", gatewayAttributes)}
	if b.leasesRequests() {
		requests = append(requests, b.uploadMatch())
	}
	router.UpstreamHttpFilters = []*hcmv3.HttpFilter{
		b.httpFilter("lease", b.leaseFilter(requests...)),
		b.httpFilter("envoy.filters.http.upstream_codec", &codecv3.UpstreamCodec{}),
	}
	hcm.HttpFilters[last] = b.httpFilter(hcm.HttpFilters[last].GetName(), router)
	responses := b.httpFilterByECDS(leasesFilter, b.denyAllChain())
	if !b.leasesResponses() {
		responses = b.httpFilter(responseLeaseFilter, b.gatewayResponseLease())
	}
	hcm.HttpFilters = slices.Insert(hcm.HttpFilters, last, b.tunnelLease(), responses)
}

// addGatewayLeases builds leasesFilter. It is an ECDS resource, so that it can change without draining connections.
func (b *builder) addGatewayLeases() {
	if !b.leasesResponses() {
		return
	}
	filters := []*corev3.TypedExtensionConfig{b.filterConfig("hide", hideProgress()), b.filterConfig("lease", b.ownedByRequest(b.requestArrived(), b.gatewayResponseLease()))}
	if b.leasesRequests() {
		filters = append(filters, b.filterConfig("received", setFilterState(receivedKey, "%REQUEST_DURATION%")))
	}
	b.addExtension(leasesFilter, filterChain(filters...))
}

// gatewayResponseLease returns the filter that starts a gateway's leases with the response.
func (b *builder) gatewayResponseLease() proto.Message {
	matches := b.responseMatches("", gatewayAttributes)
	if b.leasesRequests() { // the response that ends an upload reports no progress
		last := matches[len(matches)-1]
		ended := allOf(b.responseHeader(":status", equals("403")), b.celPredicate(endedByLease))
		last.OnMatch = asOnMatch(matcherList(last.OnMatch, &fieldMatch{Predicate: ended, OnMatch: b.executeAll([]*corev3.TypedExtensionConfig{b.filterConfig("revoked", markRevoked())})}))
	}
	for _, m := range matches {
		// This order makes Envoy wait for the response, so that both filters see the content type after the route's changes.
		m.Predicate = allOf(m.Predicate, not(b.isGRPC()))
	}
	return b.leaseFilter(matches...)
}

// tunnelLease returns the filter that gives a lease to each tunnel of a gateway. Only the routes of tunnels enable it.
func (b *builder) tunnelLease() *hcmv3.HttpFilter {
	attributes := slices.Concat(gatewayAttributes, []string{leasecall.TunnelAuthority, leasecall.TunnelLogin, leasecall.TunnelAuthorization})
	if b.leasesResponses() { // released agents keep their listeners, so their tunnels match no grant with Clients
		attributes = append(attributes, leasecall.TunnelClient)
	}
	if b.host.ReachesTargets {
		attributes = append(attributes, leasecall.TunnelTargetHost, leasecall.TunnelTargetPort)
	}
	f := b.httpFilter(tunnelLeaseFilter, leaseCall("", attributes...))
	f.Disabled = true
	return f
}

// withLease prepends the filters that give a lease to the streams of a continuous port to a result of authorizerChain, and
// those that report progress to gateways. That resource follows the policy, but does not change with it.
func (b *builder) withLease(in *Inbound, authorizer proto.Message) proto.Message {
	var filters []*corev3.TypedExtensionConfig
	add := func(name string, filter proto.Message) { filters = append(filters, b.filterConfig(name, filter)) }
	measures := in.Continuous && b.leasesResponses() && !b.leasesRequests()
	if measures { // a response passes the last filter first
		add("hide", b.skipIf(b.markedByGateway(), "hide", hideProgress()))
	}
	if in.Continuous && b.holdsLeases() {
		attributes := portAttributes
		if len(b.c.Networks) > 0 {
			attributes = slices.Concat(attributes, []string{leasecall.ServerName})
		}
		// Plaintext callers run this resource too. They must get no lease, because no grant allows their streams.
		inMesh := b.matches(b.callerInput(), fullMatch(".+"))
		add("lease", b.ownedByRequest(allOf(b.requestArrived(), inMesh), b.leaseFilter(b.portMatches(in.Name, attributes)...)))
	}
	if measures {
		filters = append(filters, b.progressFilters()...)
	} else if len(in.Entrances) > 0 {
		add("progress", b.leaseFilter(&fieldMatch{Predicate: allOf(b.requestArrived(), b.markedByGateway()), OnMatch: b.executeAll(b.progressFilters())}))
	}
	if filters == nil {
		return authorizer
	}
	return filterChain(append(filters, authorizer.(*filterchainv3.FilterChainConfig).GetDefaultFilterChain().GetFilters()...)...)
}

// portMatches returns the matches that give a lease to the streams of a continuous port.
func (b *builder) portMatches(port string, attributes []string) []*fieldMatch {
	grpc, responses := b.grpcMatch(port, attributes), b.responseMatches(port, attributes)
	if !b.leasesRequests() {
		return slices.Insert(responses, 0, grpc)
	}
	attributes = slices.Clone(attributes)
	attributes[slices.Index(attributes, leasecall.SavedAuthorization)] = leasecall.RemovedAuthorization
	revoked := b.skipIf(not(allOf(b.responseHeader(":status", equals("403")), b.celPredicate(endedByLease))), "revoked", markRevoked())
	requests := &fieldMatch{Predicate: not(b.isUpgrade()), OnMatch: b.executeAll([]*corev3.TypedExtensionConfig{
		b.filterConfig("revoked", revoked), b.filterConfig("call", b.requestLease(port, attributes, "set-cookie")),
	})}
	return slices.Concat([]*fieldMatch{grpc, requests}, responses[:1], responses[len(responses)-1:]) // an upgrade can be declined
}

// receivedKey is the filter state key that holds how long a gateway took to receive a request, or "-" if more is to come.
const receivedKey = "zt.received"

// uploadMatch returns the match that starts a gateway's lease for a request whose body is incomplete. No header reveals
// that: any method can have a body, HTTP/2 needs no Content-Length, and Envoy has removed Transfer-Encoding.
func (b *builder) uploadMatch() *fieldMatch {
	upload := allOf(b.matches(b.filterStateInput(receivedKey), equals("-")), not(b.isUpgrade()))
	call := b.requestLease("", []string{leasecall.Service, leasecall.Port}, "set-cookie")
	return &fieldMatch{Predicate: upload, OnMatch: b.execute(&compositev3.ExecuteFilterAction{TypedConfig: b.filterConfig("call", call)})}
}

// requestLease returns a filter that starts a delayed call with the request. The call omits the given headers.
func (b *builder) requestLease(port string, attributes []string, omitted ...string) *extprocv3.ExternalProcessor {
	call := leaseCall(port, attributes...)
	call.GrpcService.InitialMetadata = append(call.GrpcService.InitialMetadata, &corev3.HeaderValue{Key: leasecall.RequestHeader, Value: "true"})
	call.StatusOnError = &typev3.HttpStatus{Code: typev3.StatusCode_Forbidden} // the application has the request, so nobody may retry it
	call.RequestAttributes, call.ResponseAttributes, call.ProcessingMode = call.ResponseAttributes, nil, &extprocv3.ProcessingMode{}
	call.ForwardRules = &extprocv3.HeaderForwardingRules{DisallowedHeaders: &typematcherv3.ListStringMatcher{Patterns: exactMatchers(omitted...)}}
	return b.delayLease(call)
}

// endedByLease is the CEL condition for a response that Envoy has generated because the call of a lease has failed.
const endedByLease = "response.code_details.startsWith('ext_proc_error')"

// markRevoked returns the filter that adds leasecall.RevokedHeader to a response.
func markRevoked() proto.Message {
	return mutateResponse(&mutationv3.HeaderMutation{Action: &mutationv3.HeaderMutation_Append{Append: setHeader(leasecall.RevokedHeader, "true")}})
}

// withSavedTokens prepends a filter to a result of tokenChain that saves the tokens for a continuous port's leases,
// because verification removes them from the request.
func (b *builder) withSavedTokens(in *Inbound, tokens proto.Message) proto.Message {
	if !in.Continuous || !b.holdsLeases() {
		return tokens
	}
	// The agent takes a missing login for a request that preceded this filter. The key therefore starts with a constant,
	// which an empty header cannot erase.
	login := filterStateValue(leasecall.LoginKey, "%REQ("+logintoken.Header+")%")
	login.SkipIfEmpty = true
	save := b.filterConfig("lease", &httpsetstatev3.Config{OnRequestHeaders: []*setstatev3.FilterStateValue{
		filterStateValue(leasecall.LoginKey, "-"), login,
		filterStateValue(leasecall.AuthorizationKey, "%REQ(authorization)%"),
	}})
	return filterChain(slices.Insert(tokens.(*filterchainv3.FilterChainConfig).GetDefaultFilterChain().GetFilters(), 0, save)...)
}

// leaseFilter returns a composite filter with the given matches. Such a filter creates its inner filters only after a
// match, so other requests pay only for the comparisons.
func (b *builder) leaseFilter(matches ...*fieldMatch) proto.Message {
	return &matchingv3.ExtensionWithMatcher{
		ExtensionConfig: b.filterConfig("lease", &compositev3.Composite{}),
		XdsMatcher:      matcherList(nil, matches...),
	}
}

// ownedByRequest wraps a result of leaseFilter that matches responses and is part of an ECDS resource.
//
// Envoy 1.40 frees a composite filter's counters when it replaces the resource, and crashes if that filter matches
// afterward. The wrapper matches when the request arrives. The request keeps the wrapper's actions, which own the counters.
// The wrapper itself matches late if the request has waited for a provider's keys, so its resource must rarely change.
func (b *builder) ownedByRequest(arrived *predicate, filter proto.Message) proto.Message {
	return b.leaseFilter(&fieldMatch{Predicate: arrived, OnMatch: b.execute(&compositev3.ExecuteFilterAction{TypedConfig: b.filterConfig("lease", filter)})})
}

// requestArrived matches once a request reaches the filter. It keeps a composite filter from matching late, on the
// response with which an earlier filter denies the request.
func (b *builder) requestArrived() *predicate {
	return b.matches(b.headerInput(":method"), fullMatch(".+"))
}

func (b *builder) isGRPC() *predicate {
	return b.matches(b.headerInput("content-type"), ignoringCase(beginsWith("application/grpc")))
}

func (b *builder) isUpgrade() *predicate { return b.matches(b.headerInput("upgrade"), fullMatch(".+")) }

// grpcMatch returns the match for leaseFilter that starts the lease of a gRPC call with the request.
func (b *builder) grpcMatch(port string, attributes []string) *fieldMatch {
	call := leaseCall(port, attributes...)
	call.StatusOnError = &typev3.HttpStatus{Code: typev3.StatusCode_ServiceUnavailable} // gRPC clients retry UNAVAILABLE
	call.RequestAttributes, call.ResponseAttributes, call.ForwardRules = call.ResponseAttributes, nil, nil
	call.ProcessingMode = &extprocv3.ProcessingMode{ResponseHeaderMode: extprocv3.ProcessingMode_SKIP}
	if slices.Contains(attributes, leasecall.Callee) { // known only once the request has a connection
		call.ProcessingMode.ResponseHeaderMode, call.ResponseAttributes = extprocv3.ProcessingMode_SEND, []string{leasecall.Callee}
	}
	if observe(call); b.leasesResponses() {
		b.delayLease(call)
	}
	return &fieldMatch{Predicate: b.isGRPC(), OnMatch: b.execute(&compositev3.ExecuteFilterAction{TypedConfig: b.filterConfig("call", call)})}
}

// callWithResponse returns the action that describes the request, and then makes calls in the reverse of the given order.
func (b *builder) callWithResponse(calls ...*extprocv3.ExternalProcessor) *onMatch {
	script := leaseScript
	if !b.leasesResponses() {
		script = releasedLeaseScript
	}
	var filters []*corev3.TypedExtensionConfig
	for _, call := range calls {
		filters = append(filters, b.filterConfig("call", call))
	}
	filters = append(filters, b.filterConfig("request", &luav3.Lua{ // a response passes the last filter first
		DefaultSourceCode: inlineText(script),
		ClearRouteCache:   wrapperspb.Bool(false),
		SharedVmId:        "lease",
	}))
	return b.executeAll(filters)
}

func (b *builder) executeAll(filters []*corev3.TypedExtensionConfig) *onMatch {
	return b.execute(&compositev3.ExecuteFilterAction{FilterChain: &compositev3.FilterChainConfiguration{TypedConfig: filters}})
}

func (b *builder) execute(action *compositev3.ExecuteFilterAction) *onMatch {
	return &onMatch{OnMatch: &matcherv3.Matcher_OnMatch_Action{Action: &xcorev3.TypedExtensionConfig{Name: "lease", TypedConfig: b.any(action)}}}
}

func (b *builder) responseHeader(name string, m *matcherv3.StringMatcher) *predicate {
	return b.matches(b.typedConfig(name, &typematcherv3.HttpResponseHeaderMatchInput{HeaderName: name}), m)
}

// observe makes a lease filter continue without waiting for the agent.
func observe(call *extprocv3.ExternalProcessor) {
	call.ObservabilityMode, call.DeferredCloseTimeout = true, durationpb.New(time.Millisecond)
}

// leaseCall returns a filter that calls the agent when the response starts. The port is empty at a gateway.
func leaseCall(port string, attributes ...string) *extprocv3.ExternalProcessor {
	agent := &corev3.GrpcService{TargetSpecifier: &corev3.GrpcService_EnvoyGrpc_{EnvoyGrpc: &corev3.GrpcService_EnvoyGrpc{ClusterName: LeaseCluster}}}
	if port != "" {
		agent.InitialMetadata = []*corev3.HeaderValue{{Key: leasecall.PortHeader, Value: port}}
	}
	return &extprocv3.ExternalProcessor{
		StatPrefix:     "zt_lease",
		GrpcService:    agent,
		MessageTimeout: durationpb.New(leaseTimeout),
		// Without the trailers, Envoy would close the call as soon as the agent has seen the headers.
		ProcessingMode:     &extprocv3.ProcessingMode{RequestHeaderMode: extprocv3.ProcessingMode_SKIP, ResponseTrailerMode: extprocv3.ProcessingMode_SEND},
		ResponseAttributes: append([]string{leasecall.Started}, attributes...),
		ForwardRules:       &extprocv3.HeaderForwardingRules{AllowedHeaders: &typematcherv3.ListStringMatcher{Patterns: exactMatchers(":status")}},
		MetadataOptions: &extprocv3.MetadataOptions{ForwardingNamespaces: &extprocv3.MetadataOptions_MetadataNamespaces{
			Untyped: []string{leasecall.TokenMetadata, leasecall.RequestMetadata},
		}},
		RouteCacheAction: extprocv3.ExternalProcessor_RETAIN,
		EmitClientSpan:   wrapperspb.Bool(false),
	}
}

// No Envoy filter can start a call some time after a response has started, so every response that may be long starts
// one. The call waits inside Envoy, and a short response cancels it before it reaches the agent.
//
// The call waits for a connection to an internal listener that never completes the TLS handshake. When the connection
// times out, Envoy retries the call at the next priority, which is the agent. If the agent is not running, the attempts
// alternate between both priorities until the retries are used up.

// DelayedLeaseCluster is the static cluster for the calls that hold leases after a delay. It has the same name as its
// internal listener.
const DelayedLeaseCluster = "zt_leases_delayed"

const (
	// leaseDelay is the longest time for which a call waits before its first retry.
	leaseDelay = 500 * time.Millisecond
	// leaseBackoff is the longest pause before a retry.
	leaseBackoff = 100 * time.Millisecond
	// leaseGrace is about how long a response lasts while the agent's socket is closed. It lets short responses finish.
	// Each restart of the agent also uses up one leaseDelay of it. The agent's maxAbsence depends on it.
	leaseGrace = 3 * time.Second
)

// delayLease makes the call of a lease filter wait, while the request and the response continue.
// Envoy cannot retry a call above 64 KiB, so it ends a long stream whose lease is larger. That takes about 60 kB of gRPC
// metadata, or about 35 kB of percent-encoded text in the URL.
func (b *builder) delayLease(call *extprocv3.ExternalProcessor) *extprocv3.ExternalProcessor {
	observe(call)
	call.GrpcService.GetEnvoyGrpc().ClusterName = DelayedLeaseCluster
	call.GrpcService.RetryPolicy = &corev3.RetryPolicy{
		RetryOn:      "reset",
		NumRetries:   wrapperspb.UInt32(uint32(2 * leaseGrace / leaseDelay)),
		RetryBackOff: &corev3.BackoffStrategy{BaseInterval: durationpb.New(leaseBackoff), MaxInterval: durationpb.New(leaseBackoff)},
		RetryPriority: &corev3.RetryPolicy_RetryPriority{
			Name:       "envoy.retry_priorities.previous_priorities",
			ConfigType: &corev3.RetryPolicy_RetryPriority_TypedConfig{TypedConfig: b.any(&previousv3.PreviousPrioritiesConfig{UpdateFrequency: 1})},
		},
	}
	return call
}

// delayedLeaseCluster returns DelayedLeaseCluster.
func (b *builder) delayedLeaseCluster(socket string) *clusterv3.Cluster {
	c := b.leaseCluster(socket)
	c.Name, c.LoadAssignment.ClusterName, c.ConnectTimeout = DelayedLeaseCluster, DelayedLeaseCluster, durationpb.New(leaseDelay)
	c.CircuitBreakers.Thresholds[0].MaxRetries = c.CircuitBreakers.Thresholds[0].MaxRequests
	silent := &structpb.Struct{Fields: map[string]*structpb.Value{"silent": structpb.NewBoolValue(true)}}
	c.TransportSocketMatches = []*clusterv3.Cluster_TransportSocketMatch{{Name: "silent", Match: silent, TransportSocket: b.tlsSocket(&tlsv3.UpstreamTlsContext{})}}
	first := lbEndpoint(internalAddress(DelayedLeaseCluster, ""))
	first.Metadata = &corev3.Metadata{FilterMetadata: map[string]*structpb.Struct{"envoy.transport_socket_match": silent}}
	agent := c.LoadAssignment.Endpoints[0]
	agent.Priority = 1
	c.LoadAssignment.Endpoints = []*endpointv3.LocalityLbEndpoints{{LbEndpoints: []*endpointv3.LbEndpoint{first}}, agent}
	return c
}

// silentListener returns the internal listener of DelayedLeaseCluster. Its first filter stops reading, and closes the
// connection only after the client has given up.
func (b *builder) silentListener() *listenerv3.Listener {
	return makeInternal(&listenerv3.Listener{
		Name: DelayedLeaseCluster, StatPrefix: DelayedLeaseCluster, BypassOverloadManager: true,
		FilterChains: []*listenerv3.FilterChain{{Filters: []*listenerv3.Filter{
			b.networkFilter("silence", &networkrbacv3.RBAC{StatPrefix: DelayedLeaseCluster, Rules: &rbacv3.RBAC{}, DelayDeny: durationpb.New(2 * leaseDelay)}),
			b.networkFilter("unreachable", &echov3.Echo{}), // a chain must end in a terminal filter
		}}},
	})
}

// An application can keep any response open, whatever its headers say. A response therefore goes without a lease only if
// the callee's proxy had already received the body when it processed the headers.
//
// That proxy reports its progress in a header, which starts with the milliseconds since the request. The header has
// further fields only if the response was quick and complete.
const (
	progressHeader = "x-ztmesh-progress"
	progressFormat = "%DURATION% %RESP(:status)% %RESP(content-length)% %UPSTREAM_WIRE_BYTES_RECEIVED% %UPSTREAM_HEADER_BYTES_RECEIVED%"

	// completeScript matches the progressFormat of a response that started within a second, and that has no body or has
	// its whole body. Envoy's count of header bytes omits the status line and the empty line, which take at least 17 bytes,
	// and about one byte of each header. The last few bytes of a matching response can therefore still be missing.
	completeScript = `function envoy_match(text)
  local status, length, read, headers = text:match("^%d%d?%d? ([2-9]%d%d) (%S+) (%d+) (%d+)$")
  length = tonumber(length or "")
  return status == "204" or status == "304" or length ~= nil and read - headers - 17 >= length
end`
	// slowProgress matches the header of a response that started a second or more after its request.
	slowProgress = `\d{4,}`

	// slowCheckTimeout limits how long a slow response waits for the agent. The response then continues.
	slowCheckTimeout = 2 * time.Second
)

// progressFilters returns the filters that add progressHeader to a response. Only a callee runs completeScript, because
// a gateway would need a virtual machine for each of its certificates.
func (b *builder) progressFilters() []*corev3.TypedExtensionConfig {
	report := func(format string) proto.Message {
		return mutateResponse(&mutationv3.HeaderMutation{Action: &mutationv3.HeaderMutation_Append{Append: setHeader(progressHeader, format)}})
	}
	complete := b.responseHeader(progressHeader, &matcherv3.StringMatcher{MatchPattern: &matcherv3.StringMatcher_Custom{Custom: &xcorev3.TypedExtensionConfig{
		Name: "envoy.string_matcher.lua", TypedConfig: b.any(&luamatcherv3.Lua{SourceCode: inlineText(completeScript)}),
	}}})
	return []*corev3.TypedExtensionConfig{ // a response passes the last filter first
		b.filterConfig("incomplete", b.skipIf(complete, "incomplete", report("%DURATION%"))),
		b.filterConfig("progress", report(progressFormat)),
	}
}

// hideProgress returns the filter that removes progressHeader from a response.
func hideProgress() proto.Message {
	return mutateResponse(&mutationv3.HeaderMutation{Action: &mutationv3.HeaderMutation_Remove{Remove: progressHeader}})
}

func mutateResponse(m *mutationv3.HeaderMutation) proto.Message {
	return &headermutationv3.HeaderMutation{Mutations: &headermutationv3.Mutations{ResponseMutations: []*mutationv3.HeaderMutation{m}}}
}

// responseMatches returns the matches that give a lease to each response that may be long. A slow response is also
// checked before it starts, because it may be complete before its lease reaches the agent. A WebSocket is never short,
// so it starts only once the agent holds its lease.
func (b *builder) responseMatches(port string, attributes []string) []*fieldMatch {
	upgraded := b.responseHeader(":status", equals("101"))
	if !b.leasesResponses() {
		stream := anyOf(upgraded, b.responseHeader("content-type", fullMatch(`(?i:text/event-stream|application/grpc)\C*`)))
		return []*fieldMatch{{Predicate: stream, OnMatch: b.callWithResponse(leaseCall(port, attributes...))}}
	}
	// authz_stream_revocation.lua sends the saved headers instead, because an attribute must be UTF-8.
	attributes = slices.DeleteFunc(slices.Clone(attributes), func(a string) bool { return a == leasecall.SavedLogin || a == leasecall.SavedAuthorization })
	call := func() *extprocv3.ExternalProcessor {
		c := leaseCall(port, attributes...)
		c.GrpcService.InitialMetadata = append(c.GrpcService.InitialMetadata, &corev3.HeaderValue{Key: leasecall.AnyResponseHeader, Value: "true"})
		c.ForwardRules.AllowedHeaders.Patterns = exactMatchers(":status", "content-type", "content-length")
		c.ProcessingMode.ResponseTrailerMode = extprocv3.ProcessingMode_SKIP
		return c
	}
	check, lease := call(), b.delayLease(call())
	check.FailureModeAllow, check.MessageTimeout = true, durationpb.New(slowCheckTimeout)
	return []*fieldMatch{
		{Predicate: upgraded, OnMatch: b.callWithResponse(leaseCall(port, attributes...))},
		{Predicate: b.responseHeader(progressHeader, fullMatch(slowProgress)), OnMatch: b.callWithResponse(lease, check)},
		{Predicate: not(b.responseHeader(progressHeader, containing(" "))), OnMatch: b.callWithResponse(lease)},
	}
}
