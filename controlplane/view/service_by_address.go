package view

import (
	"cmp"
	"net/netip"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// ServiceAt returns the service that a caller's call to a virtual address or a ClusterIP is meant for, whether or not
// a grant allows the call. The host parameter is the request's Host header. The port is empty if the call selects
// none of the service's ports, and the service is the zero Ref if the call selects no service.
func (v *View) ServiceAt(st *state.State, caller spec.Ref, dialed netip.AddrPort, host string) (service spec.Ref, port string) {
	ix, number := v.Index, uint32(dialed.Port())
	if !ix.VirtualRange().Contains(dialed.Addr()) {
		service, number = v.behindClusterIP(st, caller, dialed)
		return service, portNamed(ix, service, number)
	}
	named, namedPort, _ := ix.ServiceOfCall(caller, host)
	if ix.Unaccepted(caller, named) {
		named, namedPort = spec.Ref{}, ""
	}
	// The names of all services for which the caller has no grant share one address, so only the Host can identify
	// such a service.
	shared := dialed.Addr() == xds.VirtualAddress(ix.VirtualRange(), 0, false)
	if service = named; !shared {
		service = serviceWithAddress(st, ix.VirtualRange(), dialed.Addr())
	}
	if port = portNamed(ix, service, number); service == named && (port == "" || number == 80) {
		port = namedPort
	}
	if port == "" {
		_, port, _ = ix.ServiceOfHost(service.Name+"."+service.Namespace+".mesh", caller.Namespace)
	}
	// A Host that names a port that the caller may call cannot be the name that resolved to the shared address.
	if shared && slices.ContainsFunc(ix.Destinations(caller), func(d policy.Destination) bool { return d.Service == service && d.Port.Name == port }) {
		return spec.Ref{}, ""
	}
	return service, port
}

func serviceWithAddress(st *state.State, virtual netip.Prefix, address netip.Addr) spec.Ref {
	for name, number := range st.VirtualAddresses() {
		if address == xds.VirtualAddress(virtual, number, false) || address == xds.VirtualAddress(virtual, number, true) {
			ref, _ := spec.ParseRef(name, "") // only valid names get an address
			return ref
		}
	}
	return spec.Ref{}
}

// behindClusterIP returns the service and the port number behind a ClusterIP in the caller's cluster. If the
// Kubernetes Service has several workloads, it returns the first.
func (v *View) behindClusterIP(st *state.State, caller spec.Ref, dialed netip.AddrPort) (service spec.Ref, number uint32) {
	account, _ := v.ServiceAccount(caller)
	address := dialed.Addr().String()
	for s := range st.KubernetesServices() {
		if s.Cluster != account.Cluster || s.Address != address {
			continue
		}
		name := s.Service
		if len(s.Backends) > 0 {
			name = cmp.Or(name, s.Backends[0].Workload)
		}
		for _, p := range s.Ports {
			if p.Port != uint32(dialed.Port()) {
				continue
			}
			if number = p.Target; len(p.Endpoints) > 0 {
				name, number = cmp.Or(name, p.Endpoints[0].Workload), cmp.Or(number, p.Endpoints[0].Target)
			}
		}
		service, _ = spec.ParseRef(name, "") // an empty name yields the zero Ref
		break
	}
	return service, number
}

// portNamed returns the name of a service's port, or "" if the service has no port with that number.
func portNamed(ix *policy.Index, service spec.Ref, number uint32) string {
	for _, b := range ix.Backends(service) {
		if b.Number == number {
			return b.Port
		}
	}
	return ""
}
