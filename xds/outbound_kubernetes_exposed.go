package xds

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
)

// This file routes a pod's calls to node ports, external IPs and load balancer addresses. These addresses select targets of
// dialedListener. Listeners of their own would multiply with the nodes, and would take precedence over the addresses of instances.

// exposed returns the ports whose node ports and external addresses the proxy routes.
func (b *builder) exposed() []ExposedPort {
	if !b.routesDialed() {
		return nil
	}
	return b.intercepted().Exposed
}

// nodePortSuffix ends the names of a node port's HTTP target, and of its cluster if the port has ViaNode.
const nodePortSuffix = "/node-port"

// cluster returns the cluster for the calls to the node port, or for those to the external addresses.
func (p *ExposedPort) cluster(onNode bool) string {
	if onNode && p.ViaNode {
		return p.Call.Name + nodePortSuffix
	}
	return cmp.Or(p.Endpoints, p.Call.cluster())
}

// target is like cluster, but returns the target. That of an HTTP port does not depend on the cluster, because an open
// connection keeps its target when the Service changes.
func (p *ExposedPort) target(onNode bool) string {
	switch {
	case p.Call == nil && p.TCP:
		return noCluster
	case p.Call == nil:
		return noGrantTarget
	case p.Call.To.forwardsConnections():
		return p.cluster(onNode)
	case onNode:
		return httpTarget + p.Call.Name + nodePortSuffix
	}
	return httpTarget + p.Call.Name
}

// exposedClusters returns the clusters that the exposed ports do not share with their ClusterIPs.
func (b *builder) exposedClusters() (out []plannedCluster) {
	for _, p := range b.exposed() {
		if p.Endpoints != "" && (len(p.Addresses) > 0 || !p.ViaNode) {
			own := plannedCluster{name: p.Endpoints, to: &p.Call.To, host: p.Call.Host}
			out = append(append(out, own), own.backendClusters()...)
		}
		if p.ViaNode {
			out = append(out, plannedCluster{name: p.cluster(true), to: &p.Call.To, host: p.Call.Host, byAddress: true})
		}
	}
	return out
}

// connectViaNode adapts the cluster of a port with ViaNode. kube-proxy chooses a pod for each connection, so the application's
// connections must not share one. Envoy keeps a connection after the application has closed its own, hence the idle timeout.
// After that timeout, the next request may reach another pod. If the network masquerades the connection, the callee sees a
// node's address.
func (b *builder) connectViaNode(c *clusterv3.Cluster, d *Destination) {
	if d.Protocol.IsHTTP() && !d.PerConnection {
		c.ConnectionPoolPerDownstreamConnection = true
		b.changeHTTPOptions(c, closeIdleAfter(appIdleTimeout))
	}
}

// exposedHosts returns the virtual hosts for the targets of the exposed ports.
func (b *builder) exposedHosts() []*routev3.VirtualHost {
	var hosts []plannedHost
	add := func(p *ExposedPort, onNode bool) {
		to, target := p.Call.To, p.target(onNode)
		if onNode && p.ViaNode {
			to.Affinity, to.Routes = Affinity{}, nil // neither a cookie nor a route may divert the call to another node
		}
		named, others := namedHosts(target, sortedSet(p.Call.Hosts)...), []string{anyHost(target)}
		hosts = append(hosts, b.hostsTo(&to, p.cluster(onNode), p.Call.Host, named, others, "", func(b *builder, host *routev3.VirtualHost) {
			host.Name, host.TypedPerFilterConfig = strings.TrimPrefix(target, httpTarget)+"/"+host.Name, b.skipEgressFilters()
			b.setReconnect(host, false)
		})...)
	}
	for _, p := range b.exposed() {
		if p.Call == nil || p.Call.To.forwardsConnections() {
			continue
		}
		if len(p.Addresses) > 0 {
			add(&p, false)
		}
		if p.NodePort != 0 {
			add(&p, true)
		}
	}
	return b.separateHosts(hosts)
}

// externalAddressTargets returns the filter state values that map external IPs and load balancer addresses to targets.
func (b *builder) externalAddressTargets() (out stateValues) {
	var open []lookupEntry
	masked := map[string]bool{}
	for _, p := range b.exposed() {
		for _, a := range p.Addresses {
			dialed := joinPort(a.Address, p.Port)
			if len(a.Sources) == 0 {
				open = append(open, lookupEntry{dialed, p.target(false)})
				continue
			}
			// Envoy's CEL cannot match a CIDR range, but a format string can shorten the source address to a prefix.
			var matches []string
			for _, source := range a.Sources {
				_, bits, _ := strings.Cut(source, "/")
				key := "zt.source_" + bits
				if !masked[key] {
					masked[key], out = true, append(out, filterStateValue(key, "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT("+bits+")%"))
				}
				matches = append(matches, "filter_state['"+key+"']==b'"+source+"'")
			}
			out = append(out, celState(targetKey, fmt.Sprintf("destination.address=='%s'&&(%s)?'%s':''", dialed, strings.Join(matches, "||"), p.target(false))))
		}
	}
	return append(out, lookupDialed(targetKey, open)...)
}

// nodePortTargets returns the filter state values that map node ports to targets. They need dialedIPKey. The port is looked up
// first, so that other calls do not search the list of nodes.
func (b *builder) nodePortTargets() (out stateValues) {
	const candidateKey, portsPerExpression, nodesPerExpression = "zt.node_port", 64, 500
	ports := slices.DeleteFunc(slices.Clone(b.exposed()), func(p ExposedPort) bool { return p.NodePort == 0 })
	if len(ports) == 0 {
		return nil
	}
	slices.SortFunc(ports, func(x, y ExposedPort) int { return cmp.Compare(x.NodePort, y.NodePort) })
	out = stateValues{filterStateValue(candidateKey, "none")}
	for some := range slices.Chunk(ports, portsPerExpression) {
		var entries []string
		for _, p := range some {
			entries = append(entries, fmt.Sprintf("%d:'%s'", p.NodePort, p.target(true)))
		}
		out = append(out, celState(candidateKey, fmt.Sprintf("destination.port<%d||destination.port>%d?'':{%s}[destination.port]",
			some[0].NodePort, some[len(some)-1].NodePort, strings.Join(entries, ","))))
	}
	for nodes := range slices.Chunk(b.c.Kubernetes.Nodes, nodesPerExpression) {
		out = append(out, celState(targetKey, fmt.Sprintf("filter_state['%[1]s']!=b'none'&&filter_state['%s'] in [b'%s']?filter_state['%[1]s']:b''",
			candidateKey, dialedIPKey, strings.Join(nodes, "',b'"))))
	}
	return append(out, b.nodeDetours()...)
}

// nodeDetours returns the filter state values that apply Kubernetes.NodeDetours. For any other call, they yield a port without an
// address, which Envoy ignores.
func (b *builder) nodeDetours() (out stateValues) {
	const perExpression = 256
	var ports []string
	for _, p := range b.exposed() {
		if p.ViaNode {
			ports = append(ports, portText(p.NodePort))
		}
	}
	sorted := sortedBy(b.c.Kubernetes.NodeDetours, func(x, y NodeDetour) int { return strings.Compare(x.Dialed, y.Dialed) })
	for some := range slices.Chunk(sorted, perExpression) {
		format := "%CEL(destination.port in [" + strings.Join(ports, ",") + "]?" + searchDetours(some) + ":'')%:%DOWNSTREAM_LOCAL_PORT%"
		out = append(out, forEnvoy(filterStateValue("envoy.network.transport_socket.original_dst_address", format)))
	}
	return out
}

// searchDetours returns a CEL expression that finds the detour of the dialed IP address by binary search.
func searchDetours(sorted []NodeDetour) string {
	const dialed = "filter_state['" + dialedIPKey + "']"
	if half := len(sorted) / 2; half > 0 {
		return fmt.Sprintf("(%s<b'%s'?%s:%s)", dialed, sorted[half].Dialed, searchDetours(sorted[:half]), searchDetours(sorted[half:]))
	}
	return fmt.Sprintf("(%s==b'%s'?'%s':'')", dialed, sorted[0].Dialed, urlHost(sorted[0].Via))
}
