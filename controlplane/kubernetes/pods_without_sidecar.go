package kubernetes

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// migration describes a workload that has a plaintext Exception. While the Exception is active, the servers record
// the pods of the workload's service account that have no sidecar, so that meshed callers can keep using these
// pods during a rollout or a rollback. The reconciler decides which callers may do so.
type migration struct {
	workload string
	ports    []*policy.Port // the ports that have an Exception
}

// recordsEndpoints reports whether all servers can read session affinity and the individual pods of a Service.
func (cfg Config) recordsEndpoints() bool {
	return cfg.Readable == nil || cfg.Readable(state.ServiceEndpoints) == nil
}

// migrations returns the cluster's migrating workloads by service account.
func (c *cluster) migrations(v *view.View) map[spec.ServiceAccount]migration {
	if !v.Index.RoutesByAddress() || !c.cfg.recordsEndpoints() {
		return nil
	}
	out := map[spec.ServiceAccount]migration{}
	for _, p := range v.Index.PlaintextPorts(c.cfg.Now()) {
		if account, ok := v.ServiceAccount(p.Workload); ok && account.Cluster == c.name {
			w, _ := v.Index.Workload(p.Workload) // PlaintextPorts lists only ports that exist
			i := slices.IndexFunc(w.Ports, func(served policy.Port) bool { return served.Name == p.Port })
			out[account] = migration{p.Workload.String(), append(out[account].ports, &w.Ports[i])}
		}
	}
	return out
}

// addMigrating fills in an endpoint if its pod belongs to a migrating workload and has no sidecar. The pod may be
// nil. A pod whose sidecar is not enrolled does not qualify, because its sidecar would deny the calls.
func (r *sliceReader) addMigrating(e *endpoint, uid string, p *podObject) {
	if !p.is(uid) || p.hasSidecar() || !r.canRecord(p.Status.PodIP) {
		return
	}
	m, ok := r.migrations[spec.ServiceAccount{Cluster: r.name, Namespace: p.Namespace, Name: p.Spec.ServiceAccountName}]
	if !ok {
		return
	}
	// No certificate identifies such a pod, so its address must not belong to any other pod.
	if holder := r.byAddress()[p.Status.PodIP]; r.holders[p.Status.PodIP] == nil && (holder == nil || holder.UID == p.UID) {
		e.address, e.workload, e.excepted, e.zone = p.Status.PodIP, m.workload, m.ports, r.zoneOf(p)
		e.subsets = r.subsets.of(m.workload, p)
	}
}

// withoutSidecar returns the endpoints that have no sidecar and may receive calls. Like kube-proxy, it falls back
// to terminating pods if no pod is ready. A node-local Service falls back on each node separately.
func withoutSidecar(endpoints []endpoint) (out []endpoint) {
	anyReady := map[string]bool{}
	for _, e := range endpoints {
		anyReady[e.node] = anyReady[e.node] || e.ready && e.workload != ""
	}
	for _, e := range endpoints {
		if e.excepted != nil && (e.ready || e.serving && !anyReady[e.node]) {
			out = append(out, e)
		}
	}
	return out
}

// exceptedPort returns the port with the given number if the endpoint has no sidecar and the port has an
// Exception. Otherwise it returns nil.
func (e endpoint) exceptedPort(number uint32) *policy.Port {
	if i := slices.IndexFunc(e.excepted, func(p *policy.Port) bool { return p.Number == number }); i >= 0 {
		return e.excepted[i]
	}
	return nil
}

// record returns the stored form of an endpoint that receives calls on the given port.
func (e endpoint) record(target uint32) *logv1.KubernetesEndpoint {
	out := &logv1.KubernetesEndpoint{Address: e.address, Target: target, Workload: e.workload, NoSidecar: e.excepted != nil, Zone: e.zone}
	if out.NoSidecar {
		out.Node, out.Subsets = e.node, e.subsets
	}
	return out
}

// addHeadlessPorts lists the pods without a sidecar of a headless Service, under each port that has an Exception.
func addHeadlessPorts(to *logv1.KubernetesService, endpoints []endpoint) {
	for _, e := range withoutSidecar(endpoints) {
		for _, p := range e.excepted {
			i, found := slices.BinarySearchFunc(to.Ports, p.Number, func(p *logv1.KubernetesPort, n uint32) int { return int(p.Port) - int(n) })
			if !found {
				to.Ports = slices.Insert(to.Ports, i, &logv1.KubernetesPort{Port: p.Number, Target: p.Number, Tcp: p.Protocol == policy.TCP})
			}
			to.Ports[i].Endpoints = append(to.Ports[i].Endpoints, e.record(p.Number))
		}
	}
	for _, p := range to.Ports {
		p.Endpoints = sortedEndpoints(p.Endpoints)
	}
}
