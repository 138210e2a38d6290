package view

import (
	"cmp"
	"net/netip"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// ReportedAddresses returns the further addresses that an instance's agent reports. Nothing proves them.
func ReportedAddresses(i *logv1.Instance) (out []netip.Addr) {
	for _, a := range i.GetFurtherAddresses() {
		out = append(out, parseAddresses(a.GetAddress())...)
	}
	return out
}

// AcceptsEverywhere reports whether an instance's proxy receives the calls to every address of its host.
func AcceptsEverywhere(i *logv1.Instance) bool { return i.GetIntercepts() && i.GetPod() == nil }

// furtherInstances returns one policy.Instance for each reported address of an instance. The namespaces parameter is the
// result of namespacesByAddress.
func furtherInstances(i *logv1.Instance, namespaces map[netip.Addr][]string) (out []policy.Instance) {
	for _, a := range ReportedAddresses(i) {
		further := policy.Instance{ID: i.GetId(), Workload: workloadOf(i), Addresses: []netip.Addr{a}, Intercepts: i.Intercepts && !i.Withdrawn, Claimed: true, Further: true}
		if n := namespaces[a]; len(n) > 1 || len(n) == 1 && n[0] != further.Workload.Namespace {
			further.SharedWith = n
		}
		out = append(out, further)
	}
	return out
}

// KnownAddresses returns the further addresses at which a workload's proxies may receive calls, whether or not those
// addresses select an instance. The addresses that the Workload lists come first.
func KnownAddresses(st *state.State, w *policy.Workload) (out []netip.Addr) {
	seen := map[netip.Addr]bool{}
	all := w.ListedAddresses()
	for i := range st.InstancesOf(w.Ref.String()) {
		all = append(all, ReportedAddresses(i)...)
		for _, a := range parseAddresses(i.Address) {
			seen[a] = true // an instance's own address is never a further address
		}
	}
	for _, a := range all {
		if !seen[a] {
			seen[a], out = true, append(out, a)
		}
	}
	return out
}

// A Claim is a port at a further address that requires a workload's identity, for the callers that accept the address.
type Claim struct {
	Address netip.Addr
	// Peer.Instance is the instance that reports the address. If no instance does, it is another instance of the workload.
	Peer
	Held bool // an instance reports the address
}

// Claims returns the ports at the further addresses of a workload. The ix parameter is an index without expired documents.
//
// A caller's proxy sends TLS to a claimed port, so a port is claimed only if a proxy can be expected to receive the call:
//
//   - A range yields the addresses that instances report, apart from the ports that are closed there. A call to a
//     closed port must fail as a connect, so that the client tries the host's next address.
//   - A single address is claimed even while no instance reports it, because it may move while the servers are down. The
//     exception is a port that is still open to all, whose address may be on a host that has not joined yet. The report
//     of a withdrawn instance does not count, because a lost host cannot retract it.
func Claims(st *state.State, ix *policy.Index, workload spec.Ref) (out []Claim) {
	w, ok := ix.Workload(workload)
	if !ok || len(w.Addresses) == 0 {
		return nil
	}
	listed, held := w.ListedAddresses(), map[netip.Addr]bool{}
	add := func(a netip.Addr, i *logv1.Instance, skip func(*policy.Port) bool) {
		for n := range w.Ports {
			if p := &w.Ports[n]; !skip(p) && !ix.VirtualRange().Contains(a) {
				out = append(out, Claim{a, Peer{Instance: i, Workload: workload, Port: p, Further: true}, held[a]})
			}
		}
	}
	var some *logv1.Instance
	for i := range st.InstancesOf(workload.String()) {
		if !AcceptsEverywhere(i) {
			continue
		}
		if some == nil || some.Withdrawn {
			some = i
		}
		// The instance's own address counts too, because it may be unproven, as behind a NAT.
		for _, reported := range slices.Concat(i.FurtherAddresses, []*logv1.FurtherAddress{{Address: i.Address}}) {
			if a, err := netip.ParseAddr(reported.Address); err == nil && w.Covers(a) && !(i.Withdrawn && slices.Contains(listed, a)) {
				held[a] = true
				add(a, i, func(p *policy.Port) bool {
					return slices.Contains(reported.ClosedPorts, p.Number) && !slices.Contains(listed, a)
				})
			}
		}
	}
	for _, a := range listed {
		if some != nil && !held[a] {
			add(a, some, func(p *policy.Port) bool { return ix.OpenToAll(workload, p.Name, a) })
		}
	}
	return out
}

// ClaimsAt returns the claims of all workloads to one address.
func ClaimsAt(st *state.State, ix *policy.Index, address netip.Addr) (out []Claim) {
	ix.Workloads(func(w *policy.Workload) bool {
		if w.Covers(address) {
			out = append(out, slices.DeleteFunc(Claims(st, ix, w.Ref), func(c Claim) bool { return c.Address != address })...)
		}
		return true
	})
	return out
}

// PeersWith is like Peers, but adds the given claims to the address. A claim counts only if the caller has accepted the
// address and may call the port, and if no instance owns the port by a proven address. A claim of another namespace
// yields all ports of an address that a different namespace has proven.
func (d Directory) PeersWith(ix *policy.Index, c Caller, address netip.Addr, claims []Claim) []Peer {
	out := d.Peers(ix, c, address)
	if len(claims) == 0 {
		return out
	}
	taken := d.owners(ix, c, address)
	claims = slices.Clone(claims)
	slices.SortFunc(claims, c.preferClaim)
	for _, claim := range claims {
		owned := slices.ContainsFunc(taken, func(p Peer) bool { return p.Port.Number == claim.Port.Number })
		if claim.Address == address && !owned && !c.networks.Shadowed(c.network, claim.Instance, address) &&
			c.Granted(claim.Workload.String(), claim.Port.Number) &&
			ix.AcceptsAddress(c.Namespace, c.Consent, claim.Workload, address) && !d.provenByOthers(c.Namespace, claim.Workload, address) {
			out, taken = append(out, claim.Peer), append(taken, claim.Peer)
		}
	}
	slices.SortFunc(out, func(a, b Peer) int { return cmp.Compare(a.Port.Number, b.Port.Number) })
	return out
}

// provenByOthers reports whether a further address of a workload gives way, for the callers in a namespace, to a connected
// instance that has proven the address. A namespace's own further addresses never do.
func (d Directory) provenByOthers(namespace string, owner spec.Ref, address netip.Addr) bool {
	return owner.Namespace != namespace && slices.ContainsFunc(d[address], func(i *logv1.Instance) bool {
		return !i.Withdrawn && workloadOf(i).Namespace != owner.Namespace
	})
}

// preferClaim orders the claims to one address and port. The claim that sorts first owns the port.
func (c Caller) preferClaim(a, b Claim) int {
	for _, better := range []func(Claim) bool{
		func(x Claim) bool { return x.Workload.Namespace == c.Namespace },
		func(x Claim) bool { return x.Held },
	} {
		if better(a) && !better(b) {
			return -1
		} else if better(b) && !better(a) {
			return 1
		}
	}
	return c.prefer(a.Peer, b.Peer)
}

// unclaimed explains why a further address of a workload that a caller may call selects no instance. It returns nil if
// the address is not one of that workload's.
func (d Directory) unclaimed(st *state.State, ix *policy.Index, caller, callee spec.Ref, dialed netip.AddrPort) error {
	address := dialed.Addr()
	w, ok := ix.Workload(callee)
	if !ok || !slices.Contains(KnownAddresses(st, w), address) {
		return nil
	}
	if hint := ix.AddressHint(caller, callee, address); hint != "" {
		return noPeer("%s", hint)
	}
	if d.provenByOthers(caller.Namespace, callee, address) {
		return noPeer("an instance of another namespace has proven the address %s, so it does not apply to %s; call the service by name", address, callee)
	}
	joined := false
	for i := range st.InstancesOf(callee.String()) {
		if joined = joined || AcceptsEverywhere(i); !i.Withdrawn && slices.Contains(ReportedAddresses(i), address) {
			return noPeer("the application of instance %s does not listen on %s; call another address, or let the application listen there", i.Id, dialed)
		}
	}
	if !joined {
		return noPeer("no agent of %s intercepts connections, so no proxy listens on %s; run the agents with --intercept", callee, address)
	}
	return noPeer("no instance of %s reports the address %s; start or upgrade the agent on the host that holds the address", callee, address)
}
