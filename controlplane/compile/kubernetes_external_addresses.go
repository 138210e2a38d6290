package compile

import (
	"cmp"
	"iter"
	"net/netip"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// A namespace can write any address into its Services, so the rule for unproven addresses applies to external addresses. One
// that a load balancer controller has assigned needs no consent, but some controllers let a Service influence their choice. Without
// consent, such an address therefore applies only if kube-proxy would deliver the same call to the Service anyway.

// standing is the reason why an external address applies to a caller. If Services share an address and port, the highest wins.
type standing int

const (
	noStanding standing = iota
	assignedAddress
	acceptedAddress
	acceptedAndAssigned
	ownAddress
)

// ExternalAddressApplies reports whether a port at one of a Service's external addresses can select that Service for a workload.
func ExternalAddressApplies(c *xds.Config, ix *policy.Index, s *logv1.KubernetesService, a *logv1.KubernetesAddress, port uint32) bool {
	return (&kubernetes{Config: c}).standingOf(ix, s, a, port) != noStanding
}

func (k *kubernetes) standingOf(ix *policy.Index, s *logv1.KubernetesService, a *logv1.KubernetesAddress, port uint32) standing {
	address, _ := netip.ParseAddr(a.Address)   // the servers have validated the address
	caller, _ := spec.ParseRef(k.Workload, "") // valid, because it comes from the index
	accepted := true
	for owner := range WorkloadsBehind(s) {
		accepted = accepted && ix.AcceptsAddress(caller.Namespace, ix.ConsentOf(caller), owner, address)
	}
	switch {
	case k.isOwn(s):
		return ownAddress
	case a.Contested:
	case accepted && a.Assigned:
		return acceptedAndAssigned
	case accepted:
		return acceptedAddress
	case a.Assigned && passesThrough(k.Config, address, port):
		return assignedAddress
	}
	return noStanding
}

// claimExternalAddresses gives each external address and port number to one of the ports. With equal standing, the first one wins.
func (k *kubernetes) claimExternalAddresses(ix *policy.Index, ports []exposedPort) {
	type candidate struct {
		port     *exposedPort
		address  *logv1.KubernetesAddress
		standing standing
	}
	var all []candidate
	for i, p := range ports {
		for _, a := range p.addresses {
			if s := k.standingOf(ix, p.service, a, p.Port); s != noStanding {
				all = append(all, candidate{&ports[i], a, s})
			}
		}
	}
	slices.SortStableFunc(all, func(a, b candidate) int { return cmp.Compare(b.standing, a.standing) })
	for _, c := range all {
		if k.claim(withPort(c.address.Address, c.port.Port)) {
			c.port.Addresses = append(c.port.Addresses, xds.ExposedAddress{Address: c.address.Address, Sources: c.address.SourceRanges})
		}
	}
}

// WorkloadsBehind yields the workloads that may receive a Service's calls, possibly more than once.
func WorkloadsBehind(s *logv1.KubernetesService) iter.Seq[spec.Ref] {
	return func(yield func(spec.Ref) bool) {
		next := func(workload string) bool {
			ref, _ := spec.ParseRef(workload, "") // valid, because it comes from a document
			return yield(ref)
		}
		for _, b := range s.Backends {
			if !next(b.Workload) {
				return
			}
		}
		for _, p := range s.Ports {
			for _, e := range p.Endpoints {
				if !next(e.Workload) {
					return
				}
			}
		}
	}
}

// passesThrough reports whether a workload may call an address outside the mesh, and has no external service that can be there.
func passesThrough(c *xds.Config, address netip.Addr, port uint32) bool {
	const defaultHTTPPort = 80 // applications call an HTTP service on this port, and the proxy adds TLS
	return !c.Interception.RefuseOthers && !slices.ContainsFunc(c.Egress, func(e xds.Egress) bool {
		onPort := e.Port == port || slices.Contains(e.Ports, port) || e.PortRanges.Contains(port) || e.Protocol != xds.TCP && port == defaultHTTPPort
		return !e.ExplicitOnly && onPort && (len(e.Hosts) > 0 || slices.ContainsFunc(e.Addresses, func(text string) bool {
			addresses, _ := netip.ParsePrefix(text) // valid, because it comes from the index
			return addresses.Contains(address)
		}))
	})
}
