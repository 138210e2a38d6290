package xds

import (
	"strconv"

	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
)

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

// clusterIPResources builds the clusterIPsName resources for the given number of calls to ClusterIPs.
func (b *builder) clusterIPResources(count int) {
	addTargets(b, b.catalogs.kubernetes, count, clusterIPsName, nil, (*builder).clusterIPTargets)
	rc := newTargetRoutes(clusterIPsName)
	// An open connection keeps its target. If the Service has left the mesh, only a new connection can reach it.
	rc.VirtualHosts = []*routev3.VirtualHost{b.noGrantHost()}
	b.setReconnect(rc.VirtualHosts[0], true)
	addRoutes(b, b.catalogs.kubernetes, count, rc, func(b *builder) []plannedHost {
		hosts := make([]plannedHost, 0, count)
		for c := range b.clusterIPCalls {
			if !c.To.forwardsConnections() {
				hosts = append(hosts, b.clusterIPHosts(c, count)...)
			}
		}
		return hosts
	})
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
			dialed := address + ":" + portText(c.Port)
			targets = append(targets, lookupEntry{dialed, target})
			if idle := c.To.IdleTimeout.Milliseconds(); idle > 0 && c.To.forwardsConnections() {
				timeouts = append(timeouts, lookupEntry{dialed, strconv.FormatInt(idle, 10)})
			}
		}
	}
	return append(lookupDialed(targetKey, targets), lookupSetting("envoy.tcp_proxy.per_connection_idle_timeout_ms", timeouts)...)
}

// clusterIPHosts returns the virtual hosts for one of the given number of calls.
func (b *builder) clusterIPHosts(c *KubernetesCall, count int) []plannedHost {
	target, kind := clusterIPTarget+c.Name, ""
	if c.Via == ViaDestination { // the metadata of the destination's cluster has another host
		kind = c.Name
	}
	return b.hostsTo(&c.To, c.cluster(), c.Host, b.namesIfNeeded(count, target, sortedSet(c.Hosts)), []string{anyHost(target)}, kind, func(host *routev3.VirtualHost) {
		host.Name = c.Name + "/" + host.Name
		b.setReconnect(host, false)
	})
}
