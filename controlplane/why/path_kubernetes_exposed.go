package why

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// exposedPort is a Service port that has the dialed address.
type exposedPort struct {
	service *logv1.KubernetesService
	port    *logv1.KubernetesPort
	address *logv1.KubernetesAddress // nil for a node port
}

// pathsToExposed returns the paths of a pod's call to a node port, an external IP or a load balancer address. It returns nil for
// any other call.
func (w *trace) pathsToExposed(from *Instance, dialed netip.AddrPort) []path {
	candidates := w.exposedAt(dialed)
	if len(candidates) == 0 || from == nil || from.Pod == "" || w.selectsInstance(from, dialed) {
		return nil
	}
	route := w.exposedRoute(dialed)
	e := candidates[max(0, slices.IndexFunc(candidates, func(e exposedPort) bool {
		if route != nil && route.Call != nil {
			return route.Call.Name == compile.EndpointsName(e.service, e.port)
		}
		return w.applies(e)
	}))]
	backend := w.firstBackend(intercepted, e.service, e.port)
	switch {
	case !w.routesServices(from, e.service):
		return w.pathsAroundProxy(from, e.service, e.port)
	case !w.applies(e) && e.address.Contested:
		return []path{path{}.says(wrong, "call the Service by name", "an instance of another namespace has proven the address %s, so it does not "+
			"select %s", dialed.Addr(), nameOf(e.service))}
	case !w.applies(e):
		hint := fmt.Sprintf("add {workload: %s/*, addresses: [%q]} to acceptAddresses in Workload %s or in the Mesh", backend.service.Namespace, dialed.Addr(), w.caller)
		return []path{path{}.says(wrong, hint, "%s has not accepted the address %s of %s, so the call does not use mutual TLS", w.caller, dialed.Addr(), nameOf(e.service))}
	case !from.isCurrent():
		return []path{w.leavesMesh(from, "the caller's sidecar is too old to route this address", "recreate the pod, or call the Service by name")}
	case !e.admits(from):
		return []path{path{}.says(wrong, "add the pod network to the ranges, or call the Service by name",
			"the loadBalancerSourceRanges of %s do not include the caller", nameOf(e.service))}
	case route == nil && len(e.service.Backends) == 0:
		return []path{w.leavesMesh(from, nameOf(e.service)+" selects only pods without a sidecar", "")}
	case route == nil || route.Call == nil:
		return []path{backend.says(wrong, "", "the proxy of %s has no route to port %d of %s", w.caller, e.port.Port, nameOf(e.service))}
	}
	call := *route.Call
	call.Name = cmp.Or(route.Endpoints, call.Name)
	if e.address != nil || !route.ViaNode {
		return w.routeKubernetesCall(w.pathsOfCall(from, e.service, e.port, &call, ""), from, e.service, &call)
	}
	return append(w.pathsOfCall(from, e.service, e.port, route.Call, ""), path{}.says(unknown, "check that the dialed node runs a ready pod of the Service",
		`%s sets "externalTrafficPolicy: Local", so kube-proxy chooses the pod for a call to its node port`, nameOf(e.service)))
}

// exposedAt returns the ports in the caller's cluster that have an address. A node port excludes all others.
func (w *trace) exposedAt(dialed netip.AddrPort) (out []exposedPort) {
	address, number := dialed.Addr().String(), uint32(dialed.Port())
	for _, s := range w.Network.Services {
		at := slices.IndexFunc(s.ExternalAddresses, func(a *logv1.KubernetesAddress) bool { return a.Address == address })
		for _, p := range s.Ports {
			switch {
			case s.Cluster != w.Network.Cluster:
			case p.NodePort == number && slices.Contains(w.Network.Nodes.GetAddresses(), address):
				return []exposedPort{{s, p, nil}}
			case p.Port == number && at >= 0:
				out = append(out, exposedPort{s, p, s.ExternalAddresses[at]})
			}
		}
	}
	return out
}

// exposedRoute returns the entry of the caller's configuration for an address, or nil.
func (w *trace) exposedRoute(dialed netip.AddrPort) (found *xds.ExposedPort) {
	k, address, number := &w.config.Kubernetes, dialed.Addr().String(), uint32(dialed.Port())
	for i, p := range k.Exposed {
		if p.NodePort == number && slices.Contains(k.Nodes, address) {
			return &k.Exposed[i]
		}
		if p.Port == number && slices.ContainsFunc(p.Addresses, func(a xds.ExposedAddress) bool { return a.Address == address }) {
			found = &k.Exposed[i]
		}
	}
	return found
}

// selectsInstance reports whether an address leads to an instance, which takes precedence over a Service.
func (w *trace) selectsInstance(from *Instance, dialed netip.AddrPort) bool {
	if there, _ := w.instancesAt(from, dialed.Addr()); len(there) == 0 {
		return false
	}
	_, err := w.Network.PeerAt(from, dialed)
	return err == nil
}

func (w *trace) applies(e exposedPort) bool {
	return e.address == nil || compile.ExternalAddressApplies(w.config, w.Index, e.service, e.address, e.port.Port)
}

// admits reports whether the source ranges of the address include a pod.
func (e exposedPort) admits(pod *Instance) bool {
	first, _ := netip.ParseAddr(pod.Address) // no range contains an invalid address
	second, _ := netip.ParseAddr(pod.Record.GetPod().GetSecondAddress())
	return len(e.address.GetSourceRanges()) == 0 || slices.ContainsFunc(e.address.SourceRanges, func(text string) bool {
		sources, _ := netip.ParsePrefix(text) // the servers have validated the range
		return sources.Contains(first) || sources.Contains(second)
	})
}
