package xds

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	listenerstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/set_filter_state/v3"
	networkstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/set_filter_state/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// This file builds the catch-all listeners of a pod, and the listeners and routes for Kubernetes Services. See
// PodOutboundPort for the design.

// intercepted returns the Services whose calls the proxy intercepts.
func (b *builder) intercepted() Kubernetes {
	if !b.host.Pod || b.c.Interception.Mode == InterceptOff {
		return Kubernetes{}
	}
	return b.c.Kubernetes
}

// podResources builds the resources that only proxies in pods need.
func (b *builder) podResources() {
	if !b.host.Pod {
		return
	}
	k := b.intercepted()
	if b.routesDialed() {
		b.addShared("pod listeners", nil, func(b *builder) { b.podListeners(b.dialedPodListener()) })
		b.addPodTargets()
	} else {
		b.podListeners(b.handOverListener(podOutbound, b.otherCalls(k)))
	}
	b.addKubernetesClusters()
	listed := 0
	for i := range k.Calls {
		switch c := &k.Calls[i]; {
		case c.ClusterIP && b.listsClusterIPs():
			listed++
		case c.ClusterIP: // ClusterIPs could flood the cache
			b.kubernetesListeners(c)
		default:
			addSharedFor(b, "kubernetes listeners", c, func(*Config, *holes) *KubernetesCall { return c }, (*builder).kubernetesListeners)
		}
	}
	if b.listsClusterIPs() {
		b.clusterIPResources(b.sharesHosts(listed))
	}
}

// podListeners adds the catch-all listeners, given the one that receives all outbound connections of a pod.
func (b *builder) podListeners(outbound *listenerv3.Listener) {
	in := b.handOverListener(podInbound)
	in.TrafficDirection = corev3.TrafficDirection_INBOUND
	in.AccessLog = b.unservedLog()
	b.addListener(in, PodInboundPort, false)
	b.addListener(outbound, PodOutboundPort, true)
	b.add(passCluster, passedCluster(passCluster))
}

// dialedPodListener returns the outbound listener of a pod that routes by the dialed address.
func (b *builder) dialedPodListener() *listenerv3.Listener {
	l := b.dialedListener(podOutbound, closingProxy())
	// The listener keeps its own original_dst filter, because Envoy adds the implied one after all other filters.
	l.UseOriginalDst = wrapperspb.Bool(true)
	return l
}

// addPodTargets adds the targetsName resource of dialedPodListener.
func (b *builder) addPodTargets() {
	values := func(b *builder) stateValues {
		denied := loopCluster // the Host selects the service
		if b.c.ByAddress {
			denied = noGrantTarget
		}
		return b.otherTargets(b.intercepted(), denied, func(format string) *setstatev3.FilterStateValue { return filterStateValue(targetKey, format) })
	}
	if b.sharesHosts(len(b.intercepted().Calls)) {
		b.addKubernetesTargets(targetsName, values)
		return
	}
	b.addShared("pod targets", func(c *Config) {
		c.Kubernetes = b.c.Kubernetes
		c.Kubernetes.Calls, c.Kubernetes.Excluded = nil, nil
	}, func(b *builder) { b.addExtension(targetsName, &listenerstatev3.Config{OnAccept: values(b)}) })
}

// addKubernetesTargets adds the configuration of a targetFilter for a long list of calls.
func (b *builder) addKubernetesTargets(name string, values func(*builder) stateValues) {
	b.addTargetsWithTail(name, nil, fromCatalog(b, b.catalogs.kubernetes, "targets "+name, b.c.routeSettings(), func(b *builder) *sharedTail {
		return newSharedTail(b.encodeState(values(b)))
	}))
}

// handOverListener returns a listener that hands each connection over to the listener for the connection's
// original destination. If that destination has no listener, the given filters may select a cluster for the
// connection. If they select none, the connection is closed.
func (b *builder) handOverListener(name string, filters ...*listenerv3.Filter) *listenerv3.Listener {
	l := b.originalListener(name, closingProxy(), filters...)
	l.UseOriginalDst, l.ListenerFilters = wrapperspb.Bool(true), nil // UseOriginalDst already adds the original_dst listener filter
	return l
}

// otherCalls returns the filter that selects a cluster when a call's destination has no listener of its own.
// The filter is a separate ECDS resource, so Kubernetes Services can change without draining the outbound
// listener. That listener does not start until it has received the resource.
func (b *builder) otherCalls(k Kubernetes) *listenerv3.Filter {
	const name = "pod/others"
	filter := &networkstatev3.Config{OnNewConnection: b.otherTargets(k, loopCluster, func(format string) *setstatev3.FilterStateValue {
		return chooseCluster(format).OnNewConnection[0]
	})}
	b.addExtension(name, filter)
	return stateByECDS(name)
}

// dialedIPKey is the filter state key of the dialed IP address. Envoy's CEL cannot remove the port from an address.
const dialedIPKey = "zt.dialed_ip"

// otherTargets returns the filter state values that choose the target of a call whose destination has no listener
// of its own. The denied parameter is the target of HTTP calls that no grant allows. The choose function returns
// a value that sets the target.
//
// The values search their address lists linearly, which takes about a millisecond for 5,000 addresses. They cannot
// use lookupDialed, because filter state has the CEL type bytes, which is not a valid type for map keys.
func (b *builder) otherTargets(k Kubernetes, denied string, choose func(format string) *setstatev3.FilterStateValue) []*setstatev3.FilterStateValue {
	const perExpression = 500
	others := passCluster
	if b.classifiesEgress() {
		others = firstStageName
	} else if b.c.Interception.RefuseOthers {
		others = noCluster
	}
	values := []*setstatev3.FilterStateValue{choose(others), filterStateValue(dialedIPKey, "%DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT%")}
	values = slices.Concat(values, b.externalAddressTargets(), b.nodePortTargets())
	instead := func(target string, withPort bool, addresses ...string) {
		value, quote := "filter_state['"+dialedIPKey+"']", "b'"
		if withPort {
			value, quote = "destination.address", "'"
		}
		addresses = slices.DeleteFunc(slices.Clone(addresses), func(a string) bool { return hasPort(a) != withPort })
		for some := range slices.Chunk(addresses, perExpression) {
			choice := choose("%CEL(" + value + " in [" + quote + strings.Join(some, "',"+quote) + "'] ? '" + target + "' : '')%")
			choice.SkipIfEmpty = true
			values = append(values, choice)
		}
	}
	for _, withPort := range []bool{false, true} { // the last match wins
		instead(denied, withPort, k.HTTP...)
		instead(noCluster, withPort, k.TCP...)
	}
	own := []string{fmt.Sprint("127.0.0.1:", PodOutboundPort)}
	if b.hasFirstStage() {
		own = append(own, fmt.Sprint("[::1]:", PodOutboundPort))
	}
	instead(noCluster, true, own...) // otherwise a direct connection to this listener would loop
	return values
}

// hasPort reports whether an IP address is followed by a port.
func hasPort(address string) bool {
	return strings.HasPrefix(address, "[") || strings.Count(address, ":") == 1
}

// kubernetesListeners builds the routes of a call, and a listener for each of its addresses.
func (b *builder) kubernetesListeners(c *KubernetesCall) {
	cluster, routes := c.cluster(), ""
	if !c.To.forwardsConnections() && len(c.Addresses) > 0 {
		routes = c.Name
		b.add(routes, b.kubernetesRoutes(c, cluster))
	}
	for _, address := range c.Addresses {
		var l *listenerv3.Listener
		// With PerConnection, the kind of listener depends on the routing mode, so a change of mode drains its connections.
		if name := "pod/" + joinPort(address, c.Port); c.To.forwardsConnections() {
			l = b.outboundTCPListener(name, cluster, "", c.To.Limits)
		} else {
			hcm := b.callsManager(c.Name)
			if b.host.Transparent {
				hcm.HttpProtocolOptions.DefaultHostForHttp_10 = missingHost
			}
			l = b.callsListener(name, hcm)
		}
		withoutSocket(l)
		added := b.addListener(l, c.Port, true)
		added.peer, added.routes = address, routes
	}
}

// kubernetesRoutes returns a route configuration that forwards every request to the given cluster, because the
// destination address already identifies the service.
func (b *builder) kubernetesRoutes(c *KubernetesCall, cluster string) *routev3.RouteConfiguration {
	rc := newOutboundRoutes(c.Name)
	to := c.To
	if c.Via == ViaAddress {
		to.Affinity = Affinity{} // a cookie must not divert a call that is addressed to one instance
	}
	rc.VirtualHosts = b.separateHosts(b.hostsTo(&to, cluster, c.Host, hostDomains(sortedSet(c.Hosts)...), []string{"*"}, "", func(*builder, *routev3.VirtualHost) {}))
	return rc
}

// Envoy cannot load a listener on demand. A pod that loads ports on demand therefore has no listener for each port of a
// ClusterIP. Instead, one more filter of dialedListener translates these addresses to targets. The filter runs after the
// one for peers, so that no instance can take over a ClusterIP by claiming the address.
const (
	clusterIPsName = "pod/services" // ECDS and RDS

	clusterIPTarget = "service/" // selects clusterIPsChain; the name of a KubernetesCall follows
)

// listsClusterIPs reports whether the proxy has the clusterIPsName resources. The result does not depend on the number of
// Services, because another namespace could otherwise drain the pod's connections by adding a grant.
func (b *builder) listsClusterIPs() bool { return b.host.Pod && b.routesDialed() && b.loadsOnDemand() }

// addClusterIPChain adds the listener filter and the HTTP filter chain for ClusterIPs, and returns the action that selects the chain.
func (b *builder) addClusterIPChain(l *listenerv3.Listener) *onMatch {
	l.ListenerFilters = append(l.ListenerFilters, targetFilter(clusterIPsName))
	hcm := b.outboundManager("out_http", clusterIPsName, append(b.onDemandFilters(), b.reconnectIf("true"))...)
	return b.addTargetChain(l, clusterIPsChain, hcm)
}

// clusterIPResources builds the clusterIPsName resources. The parameter is the result of sharesHosts for the calls to ClusterIPs.
func (b *builder) clusterIPResources(shares bool) {
	own := b.encodeShared("cluster IP routes", func(*Config) {}, func(b *builder) proto.Message {
		rc := newTargetRoutes("")
		// An open connection keeps its target. If the Service has left the mesh, only a new connection can reach it.
		rc.VirtualHosts = []*routev3.VirtualHost{b.noGrantHost()}
		b.setReconnect(rc.VirtualHosts[0], true)
		return rc
	})
	if !shares {
		b.addTargets(clusterIPsName, b.encodeState(b.clusterIPTargets()), nil)
		var hosts pieces
		for c := range b.clusterIPCalls {
			hosts = append(hosts, encodeSharedFor(b, "cluster IP hosts", c, c.standIn, func(b *builder, c *KubernetesCall) proto.Message {
				return &routev3.RouteConfiguration{VirtualHosts: b.separateHosts(b.clusterIPHosts(c, false))}
			})...)
		}
		b.addRoutes(clusterIPsName, hosts, own)
		return
	}
	b.addKubernetesTargets(clusterIPsName, (*builder).clusterIPTargets)
	b.addRoutesWithTail(clusterIPsName, own, fromCatalog(b, b.catalogs.kubernetes, "routes "+clusterIPsName, b.c.routeSettings(), func(b *builder) *sharedTail {
		var hosts []*tableHost
		for c := range b.clusterIPCalls {
			for _, h := range b.clusterIPHosts(c, true) {
				hosts = append(hosts, b.newTableHost(h))
			}
		}
		return b.joinHosts(nil, targetHeader, hosts)
	}))
}

// standIn returns a copy of c for clusterIPHosts that has holes for its names.
func (c *KubernetesCall) standIn(_ *Config, h *holes) *KubernetesCall {
	return &KubernetesCall{Name: h.of(c.Name), To: c.To.standIn(h), Via: c.Via, Host: h.of(c.Host), Hosts: h.ofEach(sortedSet(c.Hosts))}
}

// clusterIPCalls yields the intercepted calls to ClusterIPs.
func (b *builder) clusterIPCalls(yield func(*KubernetesCall) bool) {
	calls := b.intercepted().Calls
	for i := range calls {
		if calls[i].ClusterIP && !yield(&calls[i]) {
			return
		}
	}
}

// clusterIPTargets returns the filter state values that map the ports of ClusterIPs to targets.
func (b *builder) clusterIPTargets() stateValues {
	var targets, timeouts []lookupEntry
	for c := range b.clusterIPCalls {
		target := c.cluster()
		if !c.To.forwardsConnections() {
			target = clusterIPTarget + c.Name
		}
		for _, address := range c.Addresses {
			dialed := joinPort(address, c.Port)
			targets = append(targets, lookupEntry{dialed, target})
			if idle := c.To.IdleTimeout.Milliseconds(); idle > 0 && c.To.forwardsConnections() {
				timeouts = append(timeouts, lookupEntry{dialed, strconv.FormatInt(idle, 10)})
			}
		}
	}
	return append(lookupDialed(targetKey, targets), lookupSetting("envoy.tcp_proxy.per_connection_idle_timeout_ms", timeouts)...)
}

// clusterIPHosts returns the virtual hosts for one call. The last parameter is the result of sharesHosts.
func (b *builder) clusterIPHosts(c *KubernetesCall, shares bool) []plannedHost {
	if c.To.forwardsConnections() {
		return nil
	}
	target, kind := clusterIPTarget+c.Name, ""
	if c.Via == ViaDestination { // the metadata of the destination's cluster has another host
		kind = c.Name
	}
	return b.hostsTo(&c.To, c.cluster(), c.Host, b.namesIfNeeded(shares, target, sortedSet(c.Hosts)), []string{anyHost(target)}, kind, func(b *builder, host *routev3.VirtualHost) {
		host.Name = c.Name + "/" + host.Name
		b.setReconnect(host, false)
	})
}
