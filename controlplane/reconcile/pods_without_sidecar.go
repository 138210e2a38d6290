package reconcile

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
	"github.com/ztmesh/ztmesh/xds/serve"
)

// affectedByPermits returns the workloads whose permits to call pods without a sidecar may have changed. The
// permits depend on the callees' Exceptions, on Blocks and on the time, none of which otherwise affects a caller.
func (r *Reconciler) affectedByPermits(u *update) (out []spec.Ref) {
	if len(u.documents) == 0 && (r.nextChange.IsZero() || u.next.at.Before(r.nextChange)) {
		return nil
	}
	excepted := map[string]bool{}
	if u.next.index.RoutesByAddress() {
		for _, p := range u.next.index.PlaintextPorts(u.next.at) {
			excepted[p.Workload.String()] = true
		}
	}
	if len(excepted) == 0 && !r.hadPermits {
		return nil
	}
	for ref, c := range r.configs {
		if (len(c.Permits) > 0 || len(excepted) > 0) && c.permitsDiffer(u.next, excepted) {
			out = append(out, ref)
		}
	}
	return out
}

// permitsDiffer reports whether the workload has different permits in the given state. The excepted parameter holds the
// workloads that have a plaintext Exception in that state.
func (c *configuration) permitsDiffer(s *servedState, excepted map[string]bool) bool {
	next := &xds.Config{ID: c.ID, ByAddress: c.ByAddress}
	for i := range c.Destinations {
		if excepted[c.Destinations[i].Service] {
			next.Destinations = append(next.Destinations, c.Destinations[i])
		}
	}
	compile.AddPermits(next, s.index, s.at)
	return len(next.Permits) != len(c.Permits) || slices.ContainsFunc(next.Permits, func(p xds.Permit) bool {
		return !slices.ContainsFunc(c.Permits, func(had xds.Permit) bool { return had.Name == p.Name && slices.Equal(had.Peers, p.Peers) })
	})
}

// pushFilter sends the xDS server (serve.Fleet) the filter that selects a connected proxy's endpoints. It also
// sends the proxy's runtime layer if the filter has changed, because that layer lists the proxy's permits.
func (r *Reconciler) pushFilter(id string) {
	p := r.connected[id]
	i, enrolled := r.served.state.Instance(id)
	if p == nil || !enrolled || r.configs[p.workload] == nil {
		return
	}
	filter := r.configurationOf(p).filterFor(i, p.features)
	filter.Vantage = r.served.vantageOf(i, p)
	if !slices.Equal(filter.Permits, p.permits) {
		p.permits = filter.Permits
		r.send(id, serve.Parts{Gates: r.gatesOf(i.Workload, p)})
	}
	r.cfg.Fleet.SetEndpointFilter(id, filter)
}

// filterFor returns the filter that selects the endpoints of an instance's proxy.
func (c *configuration) filterFor(i *logv1.Instance, features xds.Features) (filter xds.EndpointFilter) {
	if len(c.Permits)+len(c.Kubernetes.Excluded) > 0 {
		filter = c.EndpointFilter(features, view.Instance(i).Addresses)
	}
	filter.Node = i.GetPod().GetNode()
	return filter
}

// plainEndpoint converts a pod without a sidecar. It returns false if the pod's workload no longer serves the port.
func (s *servedState) plainEndpoint(e *logv1.KubernetesEndpoint) (xds.Endpoint, bool) {
	ref, _ := spec.ParseRef(e.Workload, "") // valid, because it comes from a document
	w, ok := s.index.Workload(ref)
	if !ok {
		return xds.Endpoint{}, false
	}
	i := slices.IndexFunc(w.Ports, func(p policy.Port) bool { return p.Number == e.Target })
	if i < 0 {
		return xds.Endpoint{}, false
	}
	out := xds.Endpoint{Address: e.Address, Port: e.Target, Zone: e.Zone, Permit: xds.PermitName(e.Workload, e.Target), Protocol: xds.Protocol(w.Ports[i].Protocol)}
	out.Network = s.networkOfCluster(s.clusterOf(ref))
	return out, true
}

// plainEndpoints converts the result of plainPods.
func (s *servedState) plainEndpoints(b policy.Backend) (out []xds.Endpoint) {
	for _, pod := range s.plainPods(b) {
		if e, ok := s.plainEndpoint(pod); ok {
			out = append(out, e)
		}
	}
	return out
}

// plainPods returns the pods without a sidecar that calls by mesh name may reach on one port of a service.
// These are the pods that any Kubernetes Service selects.
func (s *servedState) plainPods(b policy.Backend) (out []*logv1.KubernetesEndpoint) {
	for _, workload := range b.Workloads {
		account, inCluster := s.view.ServiceAccount(workload)
		if !inCluster || s.index.Plaintext(workload, b.Port) == nil {
			continue
		}
		for service := range s.state.KubernetesServices() {
			if service.Cluster != account.Cluster || service.Namespace != account.Namespace {
				continue
			}
			for e := range view.PodsWithoutSidecar(service) {
				if e.Target == b.Number && e.Workload == workload.String() {
					out = append(out, e)
				}
			}
		}
	}
	return out
}
