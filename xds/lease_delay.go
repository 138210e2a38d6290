package xds

import (
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	extprocv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/ext_proc/v3"
	echov3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/echo/v3"
	networkrbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/rbac/v3"
	previousv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/retry/priority/previous_priorities/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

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
	// leaseGrace is how long a response lasts at least while the agent is not running.
	leaseGrace = 30 * time.Second
)

// delayLease makes the call of a lease filter wait, while the request and the response continue.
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
