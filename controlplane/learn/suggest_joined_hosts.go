package learn

import (
	"net/netip"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
)

// joinedHosts recognizes a host that has joined the mesh although its calls to a port now come from another of its
// addresses, or although it called without TLS until its callee's further address was listed.
type joinedHosts struct {
	workloads map[netip.Addr][]string // the workloads that have an instance at each source of calls without TLS
	meshed    map[string]*activity    // the calls with TLS, by calling workload
}

// Attribute records the workloads that have an instance at an address from which a port was called without TLS.
func (o *OutsideCallers) Attribute(callee spec.Ref, port string, source netip.Addr, workloads []string) {
	if p := o.ports[workloadPort{callee, port}]; p != nil {
		p.hosts.workloads[source] = workloads
	}
}

// add records a call with TLS.
func (h *joinedHosts) add(ix *policy.Index, r traffic.Request) {
	caller, ok := ix.WorkloadOf(r.Caller)
	if !ok {
		return
	}
	if h.meshed[caller.String()] == nil {
		h.meshed[caller.String()] = &activity{}
	}
	h.meshed[caller.String()].add(r)
}

// switched reports whether a workload at an address has taken over the address's calls without TLS. A host that keeps
// making both kinds of calls has not switched.
func (h *joinedHosts) switched(source netip.Addr, plain *activity) bool {
	return slices.ContainsFunc(h.workloads[source], func(workload string) bool {
		meshed := h.meshed[workload]
		return meshed != nil && meshed.last.After(plain.last) &&
			(plain.last.Before(meshed.first.Add(switchTime)) || meshed.last.After(plain.last.Add(hostQuietTime)))
	})
}

// hostQuietTime is how long a host must have called only with TLS, if it made both kinds of calls for a while. An open
// connection without TLS is reported once a minute, so it never looks quiet.
const hostQuietTime = 5 * switchTime
