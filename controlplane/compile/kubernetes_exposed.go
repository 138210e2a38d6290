package compile

import (
	"iter"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// AddExposedPorts adds the node ports, external IPs and load balancer addresses of a cluster's Services to a workload's
// configuration. Call AddKubernetes first, because these addresses share the routes of the ClusterIPs.
//
// As with kube-proxy, internalTrafficPolicy applies to none of these calls, and externalTrafficPolicy only to the node ports.
func AddExposedPorts(c *xds.Config, ix *policy.Index, cluster string, nodes *logv1.KubernetesNodes, services iter.Seq[*logv1.KubernetesService]) {
	if cluster == "" || c.Gateway != nil {
		return
	}
	k := &kubernetes{Config: c}
	ports := k.exposedPorts(cluster, services)
	k.claimExternalAddresses(ix, ports)
	for _, p := range ports {
		if p.NodePort != 0 && k.claim(withPort("", p.NodePort)) {
			c.Kubernetes.Nodes = nodes.GetAddresses()
		} else {
			p.NodePort, p.ViaNode = 0, false
		}
		if p.NodePort != 0 || p.Addresses != nil {
			c.Kubernetes.Exposed = append(c.Kubernetes.Exposed, p.ExposedPort)
		}
	}
	if slices.ContainsFunc(c.Kubernetes.Exposed, func(p xds.ExposedPort) bool { return p.ViaNode }) {
		for _, a := range nodes.GetSecondAddresses() {
			c.Kubernetes.NodeDetours = append(c.Kubernetes.NodeDetours, xds.NodeDetour{Dialed: a.Address, Via: a.Primary})
		}
	}
}

// AddExposedPorts is like the function AddExposedPorts. All calls must pass the same Services.
func (b *Batch) AddExposedPorts(c *xds.Config, cluster string, nodes *logv1.KubernetesNodes, services iter.Seq[*logv1.KubernetesService]) {
	exposed := cached(b.memo, exposedKey{}, func() []*logv1.KubernetesService {
		return slices.DeleteFunc(slices.Collect(services), func(s *logv1.KubernetesService) bool {
			return !slices.ContainsFunc(s.Ports, func(p *logv1.KubernetesPort) bool { return isExposed(s, p) })
		})
	})
	AddExposedPorts(c, b.ix, cluster, nodes, slices.Values(exposed))
}

// isExposed reports whether a port has a node port or external addresses.
func isExposed(s *logv1.KubernetesService, p *logv1.KubernetesPort) bool {
	return p.NodePort != 0 || len(s.ExternalAddresses) > 0
}

// AnyNodeEndpointsName is like EndpointsName, for the set that has a node-local Service's pods on all nodes.
func AnyNodeEndpointsName(s *logv1.KubernetesService, p *logv1.KubernetesPort) string {
	return EndpointsName(s, p) + "/any-node"
}

// exposedPort is a Service port that has not claimed its addresses yet.
type exposedPort struct {
	xds.ExposedPort
	service   *logv1.KubernetesService
	addresses []*logv1.KubernetesAddress
}

// exposedPorts returns the ports that have a node port or external addresses, starting with those that the workload may call.
func (k *kubernetes) exposedPorts(cluster string, services iter.Seq[*logv1.KubernetesService]) []exposedPort {
	var granted, rest []exposedPort
	var calls map[string]*xds.KubernetesCall
	for s := range services {
		denied := 0
		for _, p := range s.Ports {
			if s.Cluster != cluster || !isExposed(s, p) {
				continue
			}
			if calls == nil {
				calls = k.callsByName()
			}
			port := exposedPort{xds.ExposedPort{Port: p.Port, NodePort: p.NodePort, TCP: p.Tcp, Call: calls[EndpointsName(s, p)]}, s, s.ExternalAddresses}
			port.ViaNode = s.LocalNodePorts && port.Call != nil && len(p.Endpoints) == 0 // kube-proxy cannot tell pods that differ apart
			switch {
			case port.Call != nil && s.NodeLocal:
				port.Endpoints = AnyNodeEndpointsName(s, p)
			case port.Call != nil:
			case len(s.Backends) == 0 && !k.denies(s, p):
				continue // calls to the ClusterIP bypass the mesh too
			case denied == maxTCPPorts && !k.isOwn(s):
				port.addresses = nil // another namespace must not bloat the configuration
			default:
				denied++
			}
			if routeExposedPort(&port.ExposedPort); port.Call != nil {
				granted = append(granted, port)
			} else {
				rest = append(rest, port)
			}
		}
	}
	return append(granted, rest...)
}

func (k *kubernetes) callsByName() map[string]*xds.KubernetesCall {
	calls := k.Kubernetes.Calls
	out := make(map[string]*xds.KubernetesCall, len(calls))
	for i := range calls {
		out[calls[i].Name] = &calls[i]
	}
	return out
}

// denies reports whether the proxy stops the calls to a port of a ClusterIP that has no route.
func (k *kubernetes) denies(s *logv1.KubernetesService, p *logv1.KubernetesPort) bool {
	dialed := withPort(s.Address, p.Port)
	covers := func(entry string) bool { return entry == s.Address || entry == dialed }
	return slices.ContainsFunc(k.Kubernetes.HTTP, covers) || slices.ContainsFunc(k.Kubernetes.TCP, covers)
}
