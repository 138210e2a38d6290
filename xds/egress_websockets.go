package xds

import (
	"math"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	bufferv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/buffer/v3"
	compositev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/composite/v3"
	extprocv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/ext_proc/v3"
	routerv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/router/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// This file serves the proxies without Features.LeasesRequests. See egress_revocation.go for the others.
//
// A WebSocket to an external service must end with the grant that allowed it. It therefore holds a lease like the streams
// in authz_stream_revocation.go, but the lease's call never leaves Envoy. Each pair of a service and a grant has a cluster
// that leads to an internal listener, which never responds. When a server removes that cluster, Envoy fails the cluster's
// calls, and each failure resets its WebSocket.
//
// The agent cannot reset these connections as it does for OpenCallsLog, because a WebSocket may share an HTTP/2 connection
// with other requests, and because the application's socket is unknown behind the internal listeners.
//
// Changing a cluster fails its calls too, so these clusters must not depend on any setting.

const (
	// webSocketLeases is the name of the internal listener, and the prefix of the clusters' names.
	webSocketLeases = "out/websockets"
	// webSocketGrantKey is the filter state key that holds the names of a request's route and RBAC action.
	webSocketGrantKey = "zt.websocket"
)

// allowUpgrades lets the upgrade requests on a route of the service reach the policy.
func (e *Egress) allowUpgrades(action *routev3.RouteAction) {
	for _, u := range e.upgrades() {
		action.UpgradeConfigs = append(action.UpgradeConfigs, &routev3.RouteAction_UpgradeConfig{UpgradeType: u})
	}
}

// leaseWebSockets adds the resources for the leases of WebSockets, and returns the filters that start the leases. The
// filters must follow the RBAC filter. They then cannot match a denied request late (see ownedByRequest).
func (b *builder) leaseWebSockets() []*corev3.TypedExtensionConfig {
	if !b.host.InternalListeners {
		return nil
	}
	leases := map[string]*onMatch{}
	for i := range b.c.Egress {
		e := &b.c.Egress[i]
		if _, blocked := e.blockedBy(b.c); blocked {
			continue
		}
		for _, r := range e.Rules {
			if key := externalRoute(e.Service) + " " + reason.ByGrant(r.Grant); r.Upgrades != nil && leases[key] == nil {
				c := b.webSocketLeaseCluster(webSocketLeases + "/" + e.Service + "/" + r.Grant)
				b.add(c.Name, c)
				leases[key] = b.execute(&compositev3.ExecuteFilterAction{TypedConfig: b.filterConfig("call", webSocketLease(c.Name))})
			}
		}
	}
	if len(leases) == 0 {
		return nil
	}
	b.addListener(b.webSocketLeaseListener(), 0, true)
	const grant = "%ROUTE_NAME% %DYNAMIC_METADATA(" + rbacMetadata + ":" + RBACStatPrefix + "enforced_effective_policy_id)%"
	return []*corev3.TypedExtensionConfig{
		b.filterConfig("grant", setFilterState(webSocketGrantKey, grant)),
		b.filterConfig("lease", b.leaseFilter(&fieldMatch{
			Predicate: b.matches(b.filterStateInput(webSocketGrantKey), beginsWith(externalRoute(""))),
			OnMatch:   b.byExact(b.filterStateInput(webSocketGrantKey), leases, nil),
		})),
	}
}

// webSocketLease returns the filter that opens a call to a cluster when a request starts.
func webSocketLease(cluster string) *extprocv3.ExternalProcessor {
	call := leaseCall("")
	target := call.GrpcService.GetEnvoyGrpc()
	target.ClusterName, target.Authority = cluster, "lease" // the default is the cluster's name, which is not a valid host
	call.ProcessingMode = &extprocv3.ProcessingMode{ResponseHeaderMode: extprocv3.ProcessingMode_SKIP}
	call.ResponseAttributes, call.MetadataOptions = nil, nil
	call.StatusOnError = &typev3.HttpStatus{Code: typev3.StatusCode_ServiceUnavailable}
	observe(call)
	return call
}

// webSocketLeaseCluster returns a cluster for leases. It has no limits, because those of the service's clusters apply.
func (b *builder) webSocketLeaseCluster(name string) *clusterv3.Cluster {
	c := staticCluster(name, internalAddress(webSocketLeases, ""))
	c.UpstreamBindConfig, c.CircuitBreakers = nil, unlimitedCalls()
	c.TypedExtensionProtocolOptions = b.httpOptions(http2(nil), limitStreams(leasesPerConnection))
	return c
}

// webSocketLeaseListener returns the listener that holds the calls. Its first filter waits for the end of each request,
// which a lease never sends.
func (b *builder) webSocketLeaseListener() *listenerv3.Listener {
	l := makeInternal(newListener(webSocketLeases))
	l.BypassOverloadManager = true
	l.FilterChains = []*listenerv3.FilterChain{b.httpChain(webSocketLeases, &hcmv3.HttpConnectionManager{
		StatPrefix: "zt.websockets",
		CodecType:  hcmv3.HttpConnectionManager_HTTP2,
		HttpFilters: []*hcmv3.HttpFilter{
			b.httpFilter("envoy.filters.http.buffer", &bufferv3.Buffer{MaxRequestBytes: wrapperspb.UInt32(math.MaxUint16)}),
			b.httpFilter("envoy.filters.http.router", &routerv3.Router{}),
		},
		RouteSpecifier:        &hcmv3.HttpConnectionManager_RouteConfig{RouteConfig: &routev3.RouteConfiguration{}},
		StreamIdleTimeout:     durationpb.New(0),
		InternalAddressConfig: noInternalAddresses(),
	})}
	return l
}
