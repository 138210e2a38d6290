package reconcile

import (
	"bytes"
	"maps"
	"net"
	"reflect"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
	"github.com/ztmesh/ztmesh/xds/serve"
)

// push installs an update as the served state and passes the update to the xDS server (serve.Fleet), which
// delivers it to the proxies. push cannot fail.
func (r *Reconciler) push(u *update) {
	r.staged = map[string]serve.Parts{}
	changedRuntime := append(r.gates.changed(u.gates), u.affectedByBlockedPeers()...)
	r.served, r.gates, r.gatesUntil = u.next, u.gates, u.gatesUntil
	r.index.Store(u.next.index)
	r.latest.Store(u.next)
	r.nextChange, _ = u.next.nextChange()
	for ref, next := range u.configs {
		if old := r.configs[ref]; old != nil && (!old.SameSettings(next.Config) || !slices.Equal(old.subjectKeys(), next.subjectKeys()) ||
			u.old.ranksCallers(old) != u.next.ranksCallers(next)) {
			changedRuntime = append(changedRuntime, ref.String())
		}
	}
	for _, ref := range u.workloads {
		old, next := r.configs[ref], u.configs[ref]
		// When a workload's shadow policy changes, discard the recorded differences between its shadow and
		// enforced decisions. This server has no compiled configuration for a workload whose proxies report
		// here but are configured by another server. The old and new shadow policies cannot be compared in
		// that case, so assume that they differ.
		if old == nil || next == nil || !reflect.DeepEqual(shadowPolicies(old.Config), shadowPolicies(next.Config)) {
			r.cfg.ForgetShadow(ref.String())
		}
		if next == nil {
			r.dropConfiguration(ref)
		}
	}
	for ref, c := range u.configs {
		r.setConfiguration(ref, c)
	}
	r.pushInstances(u)
	r.disconnectFailed(u)
	for _, id := range slices.AppendSeq(slices.Clone(u.instances), maps.Keys(u.resources)) {
		r.pushFilter(id)
	}
	endpoints := u.endpoints()
	removed := takeRemovedBackends(endpoints)
	r.cfg.Fleet.SetEndpoints(endpoints)
	r.cfg.Hosts.NeedServers(u.next.hasDynamicHosts())
	r.cfg.Hosts.SetHosts(u.next.hosts(), serverHosts(u.next.state))
	for _, workload := range changedRuntime {
		r.pushGates(workload)
	}
	for _, id := range u.reblocked {
		if p := r.connected[id]; p != nil {
			r.send(id, serve.Parts{Gates: r.gatesOf(p.workload.String(), p)})
		}
	}
	r.pushTrust(u)
	r.pushCredentials(u)
	if r.sendStaged(u.resources); removed != nil {
		r.cfg.Fleet.SetEndpoints(removed)
	}
}

// pushInstances passes the zones of changed instances to the xDS server (serve.Fleet), and disconnects the
// proxies of removed instances.
func (r *Reconciler) pushInstances(u *update) {
	for _, id := range u.instances {
		switch i, enrolled := u.next.state.Instance(id); {
		case r.connected[id] == nil:
		case enrolled && !isAnotherInstance(u.old.state, i):
			r.cfg.Fleet.SetZone(id, i.Zone)
		default:
			u.resources[id] = nil
			r.forget(id)
		}
	}
}

// disconnectFailed disconnects the proxies whose resources cannot be built, so that they do not count as having
// confirmed the revision. A proxy keeps its last configuration, and OnConnect tries again when it reconnects.
func (r *Reconciler) disconnectFailed(u *update) {
	for id, err := range u.failed {
		if r.connected[id] != nil {
			r.cfg.Logger.Error("proxy not served", "instance", id, "error", err)
			u.resources[id] = nil
			r.forget(id)
		}
	}
}

// isAnotherInstance reports whether an instance has taken over the ID of a different instance in the old
// state. Two instances count as different only if they have different join tokens and different keys.
func isAnotherInstance(old *state.State, i *logv1.Instance) bool {
	o, ok := old.Instance(i.Id)
	return ok && o.GetRedeemed().GetId() != i.GetRedeemed().GetId() && !bytes.Equal(o.KeyHash, i.KeyHash)
}

// shadowPolicies returns the shadow policy of each port and external service.
func shadowPolicies(c *xds.Config) map[string]*xds.Shadow {
	out := map[string]*xds.Shadow{}
	for _, in := range c.Inbound {
		out["in/"+in.Name] = in.Shadow
	}
	for _, e := range c.Egress {
		out["ext/"+e.Service] = e.Shadow
	}
	for _, t := range c.Targets() {
		out["in/"+t.Access.Name] = t.Access.Shadow
	}
	return out
}

// serverHosts returns the sorted IP addresses and host names of the control plane servers.
func serverHosts(st *state.State) []string {
	var out []string
	for s := range st.Servers() {
		for _, address := range []string{s.AdminAddress, s.NodeAddress, s.ClusterAddress} {
			if host, _, err := net.SplitHostPort(address); err == nil {
				out = append(out, host)
			}
		}
	}
	slices.Sort(out)
	return slices.Compact(out)
}

// endpoints returns the endpoints that an update may have changed, keyed by Envoy cluster name. It covers
// changed Services, affected workloads, and workloads with a changed instance. A workload's endpoints appear
// under the workload's name and under the name of each of its Services.
func (u *update) endpoints() map[string]*xds.Assignment {
	workloads, names := u.changedServices()
	out := u.kubernetesEndpoints(names)
	u.addCollectorEndpoints(out)
	u.addGatewayEndpoints(out, workloads)
	u.addSelectableEndpoints(out, names)
	if u.changesOnlyGrants() && len(u.next.index.PlaintextPorts(u.old.at)) == 0 {
		return out // the remaining endpoints depend only on ports, Services and instances
	}
	u.addBackendEndpoints(out, names)
	for name := range names {
		for _, b := range u.next.index.Backends(name) {
			cluster := xds.ClusterName(name.String(), b.Port)
			out[cluster] = u.next.assignment(cluster, b)
		}
	}
	return out
}

// changedServices returns the workloads whose endpoints an update may have changed. The second result also has the Services.
func (u *update) changedServices() (workloads, names map[spec.Ref]bool) {
	workloads = map[spec.Ref]bool{}
	for _, ref := range u.workloads {
		workloads[ref] = true
	}
	if u.changesRoutes() {
		for _, ref := range u.next.index.AllWorkloads(u.old.index) {
			workloads[ref] = true
		}
	}
	for _, id := range u.instances {
		for _, st := range []*state.State{u.old.state, u.next.state} {
			if i, ok := st.Instance(id); ok {
				if ref, err := spec.ParseRef(i.Workload, ""); err == nil { // the API only enrolls instances with a valid workload name
					workloads[ref] = true
				}
			}
		}
	}
	for _, s := range u.services {
		for e := range view.PodsWithoutSidecar(s) {
			if ref, err := spec.ParseRef(e.Workload, ""); err == nil {
				workloads[ref] = true
			}
		}
	}
	names = maps.Clone(workloads)
	for ref := range workloads {
		for _, s := range u.next.index.ServicesOf(ref) {
			names[s] = true
		}
	}
	for _, k := range u.documents {
		if k.Kind == spec.KindService {
			names[spec.Ref{Namespace: k.Namespace, Name: k.Name}] = true
		}
	}
	return workloads, names
}

// changesOnlyGrants reports whether the instances, the Kubernetes Services and all documents other than Grants stay the same.
func (u *update) changesOnlyGrants() bool {
	return len(u.instances)+len(u.services) == 0 && slices.Equal(u.old.expired, u.next.expired) &&
		!slices.ContainsFunc(u.documents, func(k spec.Key) bool { return k.Kind != spec.KindGrant })
}

// assignment returns the endpoints for one port of a mesh service, under the given cluster name.
func (s *servedState) assignment(cluster string, b policy.Backend) *xds.Assignment {
	return xds.NewAssignment(cluster, s.serviceEndpoints(b))
}

func (s *servedState) serviceEndpoints(b policy.Backend) []xds.Endpoint {
	eps := s.plainEndpoints(b)
	for _, i := range s.callable(b.Workloads) {
		eps = append(eps, s.instanceEndpoint(i, b.Number))
	}
	return eps
}

// callable returns the instances of the given workloads that should receive traffic. These are normally the
// instances in the serving state. If no instance is serving, callable returns the instances that are shutting
// down, because they keep responding until they stop. It always adds the instances on standby.
func (s *servedState) callable(workloads []spec.Ref) []*logv1.Instance {
	var serving, leaving, standby []*logv1.Instance
	for _, w := range workloads {
		for i := range s.unblocked(w.String()) {
			switch {
			case state.Serving(i):
				serving = append(serving, i)
			case isLeaving(i):
				leaving = append(leaving, i)
			case state.OnStandby(i):
				standby = append(standby, i)
			}
		}
	}
	if len(serving) > 0 {
		return append(serving, standby...)
	}
	return append(leaving, standby...)
}

// isLeaving reports whether an instance is shutting down, but still responds.
func isLeaving(i *logv1.Instance) bool {
	return i.State == logv1.InstanceState_INSTANCE_STATE_LEAVING && !i.Withdrawn
}

// pushGates sends the closed gates of a workload to its connected proxies.
func (r *Reconciler) pushGates(workload string) {
	for i := range r.served.state.InstancesOf(workload) {
		if p := r.connected[i.Id]; p != nil {
			r.send(i.Id, serve.Parts{Gates: r.gatesOf(workload, p)})
		}
	}
}

// gatesOf returns a proxy's Envoy runtime layer, which contains the closed connection gates, the proxy's
// permits, the access log mode and the sampling rates. Equal layers are deduplicated, so most proxies share one copy
// in memory.
func (r *Reconciler) gatesOf(workload string, p *proxy) *xds.Resource {
	percent := r.served.index.Settings(p.workload).SamplePercent
	layer := xds.WithPermits(r.pool.runtimeLayer(r.gates.keys(workload, !p.catchingUp.IsZero()), percent), p.permits)
	if c := r.configs[p.workload]; c != nil {
		if layer = c.WithSettings(layer); r.served.ranksCallers(c) {
			layer = xds.WithCallerRank(layer, p.id)
		}
		layer = xds.WithClosedGates(layer, append(c.subjectKeys(), r.served.instanceKeys(p, c)...))
	}
	return r.pool.intern(layer)
}

// pushSecrets sends a proxy its secrets:
//   - the trusted roots
//   - the allowed callers of each port with a server-first protocol
//   - the proxy's certificate and the values of its credentials, if the proxy has no agent
//   - the public certificates, if the proxy belongs to a gateway
//
// An agentless proxy receives no secrets until its certificate has been issued.
func (r *Reconciler) pushSecrets(id string, p *proxy) {
	if !p.hasAgent && p.svid == nil {
		return
	}
	secrets := []*xds.Resource{r.bundle}
	if p.svid != nil {
		secrets = append(secrets, p.svid)
	}
	if c := r.configurationOf(p); c != nil {
		for _, in := range c.Inbound {
			if in.ServerFirst {
				secrets = append(secrets, r.peersSecret(c.Config, in.Name))
			}
		}
		secrets = append(secrets, r.credentialSecrets(id, p, c.Config)...)
		secrets = append(secrets, r.certificateSecrets(p.workload, c)...)
	}
	r.send(id, serve.Parts{Secrets: secrets})
}
