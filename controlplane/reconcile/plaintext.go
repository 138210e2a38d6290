package reconcile

import (
	"net/netip"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
)

// plaintextAffected returns the workloads whose denylist of plaintext source addresses may have changed
// because of an instance. Either the instance itself changed, or the interception setting of its workload
// did. Blocks and Exceptions also affect the denylists, but policy.Touched finds the workloads that those
// documents affect.
func (u *update) plaintextAffected() []spec.Ref {
	changed := slices.Clone(u.instances)
	for _, k := range u.documents {
		ref := spec.Ref{Namespace: k.Namespace, Name: k.Name}
		if k.Kind == spec.KindWorkload && u.next.index.InterceptionDiffers(u.old.index, ref) {
			for i := range u.next.state.InstancesOf(ref.String()) {
				changed = append(changed, i.Id)
			}
		}
	}
	out := u.furtherAffected()
	for _, id := range changed {
		was, _ := u.old.state.Instance(id)
		is, _ := u.next.state.Instance(id)
		before, after := view.Instance(was), view.Instance(is)
		claimedBefore, claimedAfter := view.ClaimedInstance(was), view.ClaimedInstance(is)
		sameSharing := was.GetWithdrawn() == is.GetWithdrawn() && was.GetProvenAddress() == is.GetProvenAddress() && !u.changesNetworkOf(id) // see policy.Instance.SharedWith
		sameFormer := was.GetFormerAddress() == is.GetFormerAddress() && was.GetFormerNetwork() == is.GetFormerNetwork()
		if before.Equal(after) && claimedBefore.Equal(claimedAfter) && sameSharing && sameFormer && !u.next.index.InterceptionDiffers(u.old.index, after.Workload) {
			continue
		}
		addresses := slices.Concat(before.Addresses, after.Addresses, claimedBefore.Addresses, claimedAfter.Addresses)
		for _, former := range []string{was.GetFormerAddress(), is.GetFormerAddress()} {
			if a, err := netip.ParseAddr(former); err == nil {
				addresses = append(addresses, a)
			}
		}
		out = append(out, u.next.index.TakesPlaintextFrom(addresses)...)
	}
	slices.SortFunc(out, spec.Ref.Compare)
	return slices.Compact(out)
}
