package quota

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// reuseDays is how long the virtual address of a deleted service stays unused. An application that cached the
// address would otherwise reach a different service.
const reuseDays = 30

// Range returns the range of virtual addresses, and the number of services that it has room for. Each service
// needs an address in both halves of the range, and the first two addresses of each half are reserved. The
// Mesh may be nil.
func Range(m *ztv1.Mesh) (cidr netip.Prefix, capacity int64) {
	cidr, err := spec.ParseCIDR(m.GetVirtualCidr())
	if err != nil || cidr.Bits() > 30 {
		cidr = spec.DefaultVirtualRange
	}
	return cidr, 1<<(31-cidr.Bits()) - 2
}

// HeldAddresses returns the number of virtual addresses that a namespace holds, including those of deleted
// services. It also returns the addresses that the namespace can reuse at the given time, lowest number first.
func HeldAddresses(st *state.State, namespace string, now time.Time) (held int64, reusable []*logv1.VirtualAddress) {
	for a := range st.AddressesIn(namespace) {
		held++
		if a.GetReleased() != nil && now.Sub(a.GetReleased().AsTime()) >= reuseDays*24*time.Hour {
			reusable = append(reusable, a)
		}
	}
	slices.SortFunc(reusable, func(a, b *logv1.VirtualAddress) int { return cmp.Compare(a.GetNumber(), b.GetNumber()) })
	return held, reusable
}

// Assign returns the log records that give virtual addresses to added services, sorted by service. A service
// that is added back gets its old address. A new service gets a reusable address of its namespace if there is
// one, and an address that was never used otherwise.
//
// A number beyond the end of the range is assigned like any other. It takes effect when the range is enlarged.
func Assign(st *state.State, added []spec.Ref, now time.Time) (out []*logv1.VirtualAddress) {
	names := make(map[string]string, len(added)) // the namespace of each service
	for _, ref := range added {
		names[ref.String()] = ref.Namespace
	}
	next, free := st.NextVirtualAddress(), map[string][]*logv1.VirtualAddress{}
	for _, service := range slices.Sorted(maps.Keys(names)) {
		if old, ok := st.AddressOf(service); ok {
			if old.GetReleased() != nil {
				out = append(out, &logv1.VirtualAddress{Service: service, Number: old.GetNumber(), Replaces: service})
			}
			continue
		}
		namespace := names[service]
		reusable, known := free[namespace]
		if !known {
			_, reusable = HeldAddresses(st, namespace, now)
			reusable = slices.DeleteFunc(reusable, func(a *logv1.VirtualAddress) bool { return names[a.GetService()] != "" })
		}
		a := &logv1.VirtualAddress{Service: service}
		if len(reusable) > 0 {
			a.Number, a.Replaces, reusable = reusable[0].GetNumber(), reusable[0].GetService(), reusable[1:]
		} else {
			a.Number = next
			next++
		}
		out, free[namespace] = append(out, a), reusable
	}
	return out
}
