package reconcile

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// addSelectableEndpoints adds the endpoints among which the users of a gateway can select one for a tunnel. The names are
// those of the services that an update affects.
func (u *update) addSelectableEndpoints(out map[string]*xds.Assignment, names map[spec.Ref]bool) {
	for name := range names {
		for _, b := range u.next.index.Backends(name) {
			if !u.next.hasTunnels(b) {
				continue
			}
			var eps []xds.Endpoint
			for _, w := range b.Workloads {
				for i := range u.next.unblocked(w.String()) {
					if state.Selectable(i) {
						e := u.next.instanceEndpoint(i, b.Number)
						e.Instance, e.LastResort = i.Id, false
						eps = append(eps, e)
					}
				}
			}
			cluster := xds.ClusterName(name.String(), b.Port) + xds.InstancesSuffix
			out[cluster] = xds.NewAssignment(cluster, eps)
		}
	}
}

// hasTunnels reports whether a port is a TCP port for which a Grant names a gateway.
func (s *servedState) hasTunnels(b policy.Backend) bool {
	return slices.ContainsFunc(b.Workloads, func(ref spec.Ref) bool {
		w, ok := s.index.Workload(ref)
		return ok && slices.ContainsFunc(w.Ports, func(p policy.Port) bool { return p.Name == b.Port && p.Protocol == policy.TCP }) &&
			len(s.index.Entrances(ref, b.Port)) > 0
	})
}
