package apply

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/internal/quota"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/store/state"
)

// assignAddresses records in a proposal the virtual addresses that the change assigns and releases. If the
// cluster has not assigned any addresses yet, for example right after an upgrade, the method assigns addresses
// to all services, whether or not they changed.
func (a *Applier) assignAddresses(st *state.State, p *pendingProposal) {
	apply := p.entry.GetApply()
	if apply == nil || a.cfg.Readable(state.VirtualAddresses) != nil {
		return
	}
	var services []spec.Ref
	for _, k := range p.plan.changed {
		ref := spec.Ref{Namespace: k.Namespace, Name: k.Name}
		if k.Kind != spec.KindService && k.Kind != spec.KindWorkload {
			continue
		}
		if hasService(p.plan.next, ref) {
			services = append(services, ref)
		} else if hasService(p.plan.old, ref) && st.VirtualAddress(ref.String()) > 0 {
			apply.ReleasedAddresses = append(apply.ReleasedAddresses, ref.String())
		}
	}
	if st.NextVirtualAddress() == 1 {
		for _, kind := range []string{spec.KindService, spec.KindWorkload} {
			for d := range p.plan.next.OfKind(kind) {
				if quota.IsService(d) {
					services = append(services, d.Ref())
				}
			}
		}
	}
	now := a.cfg.Now()
	apply.VirtualAddresses = quota.Assign(st, services, now)
	if a.cfg.Readable(state.ReleasedAddresses) != nil {
		// Older servers cannot record releases. A later change finds the addresses that were left unreleased.
		a.releasedAll.Store(false)
		apply.ReleasedAddresses = nil
		return
	}
	apply.ReleasedAddresses = append(apply.ReleasedAddresses, a.unreleased(st, p.plan)...)
	slices.Sort(apply.ReleasedAddresses)
	if apply.ReleasedAddresses = slices.Compact(apply.ReleasedAddresses); len(apply.ReleasedAddresses) > 0 {
		// The log sets the entry's real time. Until then, later changes are validated against this entry, and
		// would see the time of the previous entry as the release time.
		p.entry.When = timestamppb.New(now)
	}
}

// unreleased returns the deleted services whose addresses have no release time, because an older version
// deleted them. Once the committed state has no such addresses, the method stops searching for them. It also
// skips a change that consists of Blocks, which must not be delayed.
func (a *Applier) unreleased(st *state.State, p *plan) (services []string) {
	if a.releasedAll.Load() || len(p.changed) > 0 && onlyBlocks(p.changed) {
		return nil
	}
	found := false
	for ns := range st.Namespaces() {
		for address := range st.AddressesIn(ns) {
			ref, err := spec.ParseRef(address.Service, "")
			if err != nil || address.Released != nil || hasService(p.old, ref) {
				continue
			}
			if found = true; !hasService(p.next, ref) {
				services = append(services, address.Service)
			}
		}
	}
	a.releasedAll.Store(!found && st == a.cfg.Log.State())
	return services
}

// hasService reports whether a view defines a service, either as a Service or as a Workload that serves ports.
func hasService(v *view.View, ref spec.Ref) bool {
	if w, ok := v.Index.Workload(ref); ok && len(w.Ports) > 0 {
		return true
	}
	_, ok := v.Document(spec.Key{Kind: spec.KindService, Namespace: ref.Namespace, Name: ref.Name})
	return ok
}

// addsService reports whether a document defines a service that the old view does not have.
func addsService(old *view.View, d *spec.Document) bool {
	return quota.IsService(d) && !hasService(old, d.Ref())
}

// addedServices returns the services that the written documents add.
func addedServices(old *view.View, puts []put) (out []spec.Ref) {
	for _, d := range puts {
		if addsService(old, d.Document) {
			out = append(out, d.Ref())
		}
	}
	return out
}

// freshAddresses returns how many addresses that were never used the written documents need.
func freshAddresses(st *state.State, old *view.View, puts []put, now time.Time) (n int64) {
	for _, a := range quota.Assign(st, addedServices(old, puts), now) {
		if a.Replaces == "" {
			n++
		}
	}
	return n
}

// withoutAddress returns a warning for each namespace in which a change adds services that get no virtual
// address, because the range is exhausted. The change is not rejected, because only intercepted calls need
// virtual addresses, and because other namespaces could otherwise stop a namespace from adding services.
func withoutAddress(st *state.State, p *plan, puts []put, now time.Time) (out spec.Problems) {
	cidr, capacity := quota.Range(p.next.Mesh())
	if int64(st.NextVirtualAddress())+int64(len(puts)) <= capacity {
		return nil
	}
	numbers := map[string]uint32{}
	for _, a := range quota.Assign(st, addedServices(p.old, puts), now) {
		numbers[a.Service] = a.Number
	}
	first, names := map[string]*spec.Document{}, map[string][]string{}
	for _, d := range puts {
		ns, service := d.Ref().Namespace, d.Ref().String()
		if addsService(p.old, d.Document) && int64(max(numbers[service], st.VirtualAddress(service))) > capacity {
			first[ns], names[ns] = cmp.Or(first[ns], d.Document), append(names[ns], service)
		}
	}
	for ns, d := range first {
		out = append(out, problemAt(d, "metadata.name", spec.CodeNoAddress,
			fmt.Sprintf("the range %s is exhausted, so there is no virtual address for %s", cidr, phrase.List(names[ns], 5)),
			"Hosts that intercept calls cannot reach a service by name without a virtual address. Ask an administrator to enlarge virtualCIDR in the Mesh."))
	}
	return out
}
