package policy

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The servers cannot prove the further addresses of a workload, and any namespace can list any address. This file
// decides to which workloads such an address applies.

// Consent is the acceptAddresses field of a Workload or the Mesh. It is immutable.
type Consent []acceptedAddresses

type acceptedAddresses struct {
	workload  string // namespace/name or namespace/*
	addresses []netip.Prefix
}

func newConsent(list []*ztv1.AcceptedAddresses) (out Consent) {
	for _, a := range list {
		out = append(out, acceptedAddresses{a.GetWorkload(), hostAddresses(a.GetAddresses())})
	}
	return out
}

// hostAddresses returns the valid entries of a list of addresses and ranges, sorted.
func hostAddresses(list []string) (out []netip.Prefix) {
	for _, s := range list {
		if p, err := spec.ParseHostAddresses(s); err == nil {
			out = append(out, p)
		}
	}
	slices.SortFunc(out, comparePrefix)
	return slices.Compact(out)
}

// String returns a text that differs for different values.
func (c Consent) String() string {
	var out strings.Builder
	for _, a := range c {
		fmt.Fprint(&out, a.workload, a.addresses)
	}
	return out.String()
}

// of returns the ranges that are accepted for one workload.
func (c Consent) of(owner spec.Ref) (out []netip.Prefix) {
	for _, a := range c {
		if ns, name, _ := strings.Cut(a.workload, "/"); ns == owner.Namespace && (name == "*" || name == owner.Name) {
			out = append(out, a.addresses...)
		}
	}
	return out
}

func anyContains(ranges []netip.Prefix, a netip.Addr) bool {
	return slices.ContainsFunc(ranges, func(p netip.Prefix) bool { return p.Contains(a) })
}

// Covers reports whether the workload's addresses field lists an address or a range that contains it.
func (w *Workload) Covers(a netip.Addr) bool { return anyContains(w.Addresses, a) }

// ListsFamilyOf reports whether the workload's addresses field has an entry in the IP family of an address.
func (w *Workload) ListsFamilyOf(a netip.Addr) bool {
	return slices.ContainsFunc(w.Addresses, func(p netip.Prefix) bool { return p.Addr().Is4() == a.Is4() })
}

// ListedAddresses returns the single addresses in the workload's addresses field.
func (w *Workload) ListedAddresses() (out []netip.Addr) {
	for _, p := range w.Addresses {
		if p.IsSingleIP() {
			out = append(out, p.Addr())
		}
	}
	return out
}

// ConsentOf returns the acceptAddresses field of a Workload.
func (ix *Index) ConsentOf(workload spec.Ref) Consent {
	if w, ok := ix.Workload(workload); ok {
		return w.consent
	}
	return nil
}

// trusts reports whether the further addresses of a workload apply in a namespace without consent.
func trusts(namespace string, owner spec.Ref) bool {
	return owner.Namespace == namespace || owner.Namespace == spec.MeshNamespace
}

// AcceptsAddress reports whether a further address of a workload applies to the workloads of a namespace that have the
// given Consent. It does not check that the address belongs to that workload.
func (ix *Index) AcceptsAddress(namespace string, own Consent, owner spec.Ref, a netip.Addr) bool {
	return trusts(namespace, owner) || anyContains(own.of(owner), a) || anyContains(ix.mesh.naming.consent.of(owner), a)
}

// AcceptedAddresses returns the parts of a Workload's addresses that apply to a caller, sorted.
func (ix *Index) AcceptedAddresses(caller, owner spec.Ref) (out []netip.Prefix) {
	w, ok := ix.Workload(owner)
	switch {
	case !ok || len(w.Addresses) == 0:
		return nil
	case trusts(caller.Namespace, owner):
		return w.Addresses
	}
	for _, accepted := range slices.Concat(ix.ConsentOf(caller).of(owner), ix.mesh.naming.consent.of(owner)) {
		for _, listed := range w.Addresses {
			if accepted.Overlaps(listed) && accepted.Bits() > listed.Bits() {
				out = append(out, accepted)
			} else if accepted.Overlaps(listed) {
				out = append(out, listed)
			}
		}
	}
	slices.SortFunc(out, comparePrefix)
	return slices.Compact(out)
}

// AddressApplies reports whether a Workload lists a further address, and a caller has accepted it.
func (ix *Index) AddressApplies(caller, owner spec.Ref, a netip.Addr) bool {
	w, ok := ix.Workload(owner)
	return ok && w.Covers(a) && ix.AcceptsAddress(caller.Namespace, ix.ConsentOf(caller), owner, a)
}

// AddressHint names the change to the spec that makes a further address of a workload apply to a caller. It returns "" if
// the address applies already.
func (ix *Index) AddressHint(caller, owner spec.Ref, a netip.Addr) string {
	var steps []string
	if w, ok := ix.Workload(owner); ok && !w.Covers(a) {
		steps = append(steps, fmt.Sprintf("add %s or its network to addresses in Workload %s", a, owner))
	}
	if !ix.AcceptsAddress(caller.Namespace, ix.ConsentOf(caller), owner, a) {
		steps = append(steps, fmt.Sprintf("add {workload: %s, addresses: [%q]} to acceptAddresses in Workload %s or in the Mesh", owner, a, caller))
	}
	return strings.Join(steps, ", and ")
}

// AddressesDiffer reports whether a Workload's addresses or acceptAddresses differ between the two indexes.
func (ix *Index) AddressesDiffer(old *Index, workload spec.Ref) bool {
	addresses := func(side *Index) []netip.Prefix {
		if w, ok := side.Workload(workload); ok {
			return w.Addresses
		}
		return nil
	}
	return !slices.Equal(addresses(old), addresses(ix)) || !equal(old.ConsentOf(workload), ix.ConsentOf(workload))
}

// MeshAddressesDiffer reports whether the Mesh's settings for further addresses differ between the two indexes.
func (ix *Index) MeshAddressesDiffer(old *Index) bool {
	return !equal(old.mesh.naming.consent, ix.mesh.naming.consent) || old.VirtualRange() != ix.VirtualRange()
}

// OpenToAll reports whether an Exception lets every address in the IP family of a call a port without TLS.
func (ix *Index) OpenToAll(workload spec.Ref, port string, a netip.Addr) bool {
	return slices.ContainsFunc(ix.Plaintext(workload, port), func(e Plaintext) bool {
		return slices.ContainsFunc(e.CIDRs, func(p netip.Prefix) bool { return p.Bits() == 0 && p.Contains(a) })
	})
}

// furtherCountsAt is like countsAt for an instance's further address.
func (ix *Index) furtherCountsAt(i Instance, callee spec.Ref) bool {
	return i.Workload.Namespace == callee.Namespace || len(i.SharedWith) == 0 && ix.covers(i) &&
		ix.AcceptsAddress(callee.Namespace, ix.ConsentOf(callee), i.Workload, i.Addresses[0])
}

// covers reports whether a Workload lists an instance's further address.
func (ix *Index) covers(i Instance) bool {
	w, ok := ix.Workload(i.Workload)
	return ok && w.Covers(i.Addresses[0])
}

// Attributes reports whether plaintext calls from an instance's addresses count as calls of its workload at a callee.
func (ix *Index) Attributes(i Instance, callee spec.Ref) bool {
	if i.Further {
		return ix.furtherCountsAt(i, callee)
	}
	return !i.Claimed
}

// MayBeCaller is like Attributes, but also accepts the claimed addresses of instances in the callee's own namespace.
func (ix *Index) MayBeCaller(i Instance, callee spec.Ref) bool {
	return ix.Attributes(i, callee) || i.Workload.Namespace == callee.Namespace && !i.Former
}

// IsBlocked reports whether a Block of the mesh or of a workload's own namespace denies the workload's calls to others.
func (ix *Index) IsBlocked(workload spec.Ref) (blocked bool) {
	walk(ix.blocks, nil, func(b *block) bool {
		if b.ref.Namespace == workload.Namespace || b.ref.Namespace == spec.MeshNamespace {
			callers := ix.callersOf(b)
			blocked = blocked || b.everyone && !b.hasServices || callers.contains(ix.identityOf(Instance{Workload: workload}))
		}
		return !blocked
	})
	return blocked
}

// mayCallAnything reports whether the rules of a port allow a workload every call. An Exception gives such a workload no
// further access, so it may stand in for TLS at an address that the workload's proxy does not intercept.
// Every other process on the workload's host then has the same access to the port.
func (ix *Index) mayCallAnything(port *Port, rules []Rule, i Instance) bool {
	allows := func(upgrades bool) bool {
		return slices.ContainsFunc(rules, func(r Rule) bool {
			return r.Callers.contains(ix.identityOf(i)) && r.Unrestricted() && (r.Upgrades != nil) == upgrades && r.Sources == nil
		})
	}
	return allows(false) && (!port.WebSocket || allows(true)) && ix.NetworkOfGateway(i.Workload) == nil
}

// toleratedFrom reports whether a caller that mayCallAnything is exempt from interception's denial at all addresses of a
// port. That holds for a call from a further address if the callee's own further addresses may still be unknown.
func (ix *Index) toleratedFrom(i Instance, callee *Workload, port string) bool {
	return i.Further && (len(callee.Addresses) == 0 || ix.OpenToAll(callee.Ref, port, i.Addresses[0]))
}

// InterceptedAt returns the workloads whose interception denies plaintext calls from each address to a callee.
func (ix *Index) InterceptedAt(callee spec.Ref, instances []Instance) map[netip.Addr][]spec.Ref {
	out := map[netip.Addr][]spec.Ref{}
	for _, i := range instances {
		if ix.deniedByInterception(i, callee) {
			for _, a := range i.Addresses {
				out[a] = sortedRefs(append(out[a], i.Workload))
			}
		}
	}
	return out
}
