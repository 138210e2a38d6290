package reconcile

import (
	"cmp"
	"net/netip"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
)

// This file adds the further addresses of workloads to the peerLists.

// setClaims replaces the claims of one callee, and reports whether the list's peers changed.
func (l *peerList) setClaims(s *servedState, d view.Directory, callee spec.Ref, claims []view.Claim) (changed bool) {
	addresses := map[netip.Addr]bool{}
	for _, a := range l.claimed[callee] {
		addresses[a] = true
		if l.claims[a] = slices.DeleteFunc(l.claims[a], func(c view.Claim) bool { return c.Workload == callee }); len(l.claims[a]) == 0 {
			delete(l.claims, a)
		}
	}
	delete(l.claimed, callee)
	for _, c := range claims {
		addresses[c.Address] = true
		l.claims[c.Address], l.claimed[callee] = append(l.claims[c.Address], c), append(l.claimed[callee], c.Address)
	}
	for a := range addresses {
		changed = l.evaluate(s, d, a) || changed
	}
	return changed
}

// updateClaims brings the further addresses in all lists up to date, and adds the lists that changed to a set. The
// addresses parameter lists the proven addresses whose owners may have changed, because those take precedence.
func (ls *peerLists) updateClaims(u *update, addresses []netip.Addr, changed listSet) {
	if len(ls.shared) == 0 {
		return
	}
	for callee := range u.claimsAffected() {
		claims := view.Claims(u.next.state, u.next.index, callee)
		name := callee.String()
		for l := range ls.mayCall(slices.Values([]string{name})) {
			if l.calls(name) && l.setClaims(u.next, ls.directory, callee, claims) {
				changed[l] = true
			}
			if len(l.claims) > 0 {
				ls.claiming[l] = true
			}
		}
	}
	for l := range ls.claiming {
		for n := 0; len(l.claims) > 0 && n < len(addresses); n++ {
			if l.claims[addresses[n]] != nil && l.evaluate(u.next, ls.directory, addresses[n]) {
				changed[l] = true
			}
		}
	}
}

// claimsAffected returns the workloads for which the result of view.Claims, or the Mesh's consent to it, may have changed.
func (u *update) claimsAffected() map[spec.Ref]bool {
	out := map[spec.Ref]bool{}
	add := func(ref spec.Ref) {
		for _, ix := range []*policy.Index{u.old.index, u.next.index} {
			if w, ok := ix.Workload(ref); ok && len(w.Addresses) > 0 {
				out[ref] = true
			}
		}
	}
	for _, ref := range u.workloads { // includes the subjects of changed and expired Exceptions
		add(ref)
	}
	for _, k := range u.documents {
		if k.Kind == spec.KindWorkload {
			add(spec.Ref{Namespace: k.Namespace, Name: k.Name})
		}
	}
	for _, id := range u.instances {
		for _, s := range []*servedState{u.old, u.next} {
			if i, ok := s.state.Instance(id); ok {
				add(view.Instance(i).Workload)
			}
		}
	}
	if u.next.index.MeshAddressesDiffer(u.old.index) {
		u.next.index.Workloads(func(w *policy.Workload) bool {
			add(w.Ref)
			return true
		})
	}
	return out
}

// furtherAffected is like plaintextAffected, for changes of further addresses and of the consent to them.
func (u *update) furtherAffected() (out []spec.Ref) {
	ix := u.next.index
	var addresses []netip.Addr
	for _, id := range u.instances {
		was, _ := u.old.state.Instance(id)
		is, _ := u.next.state.Instance(id)
		if was.GetJoining() != is.GetJoining() || is.GetJoining() && was.GetAddress() != is.GetAddress() {
			out = append(out, view.Instance(cmp.Or(is, was)).Workload) // see view.JoiningAddresses
		}
		before, after := view.ReportedAddresses(was), view.ReportedAddresses(is)
		if slices.Equal(before, after) && was.GetWithdrawn() == is.GetWithdrawn() && was.GetAddress() == is.GetAddress() &&
			was.GetIntercepts() == is.GetIntercepts() && !u.changesNetworkOf(id) {
			continue
		}
		addresses = slices.Concat(addresses, before, after)
		for _, ref := range []spec.Ref{view.Instance(was).Workload, view.Instance(is).Workload} {
			if w, ok := ix.Workload(ref); ok && len(before)+len(after)+len(w.Addresses) > 0 && ix.HasPlaintextPort(w) {
				out = append(out, ref) // see view.KnownAddresses
			}
		}
	}
	for _, k := range u.documents {
		if ref := (spec.Ref{Namespace: k.Namespace, Name: k.Name}); k.Kind == spec.KindWorkload &&
			(ix.AddressesDiffer(u.old.index, ref) || ix.InterceptionDiffers(u.old.index, ref)) {
			out = append(out, ref)
			for i := range u.next.state.InstancesOf(ref.String()) {
				addresses = slices.Concat(addresses, view.ReportedAddresses(i), view.Instance(i).Addresses, view.ClaimedInstance(i).Addresses)
			}
		}
	}
	if ix.MeshAddressesDiffer(u.old.index) { // the consent affects both the callers' clusters and the callees' refusals
		ix.WorkloadsAndGateways(func(w *policy.Workload) bool {
			out = append(out, w.Ref)
			return true
		})
	}
	if len(addresses) > 0 {
		out = append(out, ix.TakesPlaintextFrom(addresses)...)
	}
	return out
}
