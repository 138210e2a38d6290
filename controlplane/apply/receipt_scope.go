package apply

import (
	"maps"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/internal/quota"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/capability"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// scope determines which proxies and resources the confirmation of a revision depends on. Its results are needed
// only for proxies that have not confirmed the revision, so they are computed on demand.
type scope struct {
	state      *state.State
	before, at *policy.Index
	mesh       *ztv1.Mesh        // may be nil
	namespaces map[string]bool   // the namespaces that the revision changed
	rerouted   map[spec.Ref]bool // the workloads that addRerouted has found, and whether they are required

	findHolders sync.Once
	holders     []*ztv1.InstanceRef // see Effect.StreamHolders

	changesOthers bool // some changed document is not a Block
	changesBlocks bool
	findCallees   sync.Once
	callees       []*ztv1.InstanceRef // see Effect.BlockCallees

	mu        sync.Mutex // guards the caches below, which are keyed by workload
	required  map[spec.Ref]bool
	unchanged map[spec.Ref]map[resourceKey]bool
	denied    map[spec.Ref][]policy.BlockedInstance

	dialers map[spec.Ref]bool // see dialersOfChanged
}

type resourceKey struct{ typeURL, name string }

func newScope(st *state.State, before, at *policy.Index, mesh *ztv1.Mesh, changed []spec.Key) *scope {
	s := &scope{
		state: st, before: before, at: at, mesh: mesh,
		namespaces: map[string]bool{}, required: map[spec.Ref]bool{}, unchanged: map[spec.Ref]map[resourceKey]bool{},
	}
	s.denied, s.dialers = map[spec.Ref][]policy.BlockedInstance{}, dialersOfChanged(before, at)
	for _, k := range changed {
		s.namespaces[k.Namespace] = true
		s.changesBlocks, s.changesOthers = s.changesBlocks || isBlock(k), s.changesOthers || !isBlock(k)
	}
	return s
}

// EffectIn is like CompactEffectBetween, but considers only the changes that a revision made in one namespace. A
// Kubernetes cluster can apply the changes of several namespaces in one revision.
func (a *Applier) EffectIn(st *state.State, revision uint64, namespace string) (*Effect, error) {
	r, at, err := a.revisionWithView(st, revision)
	if err != nil {
		return nil, err
	}
	part := &logv1.Revision{Revision: r.Revision, Who: r.Who, When: r.When}
	for _, c := range r.Changes {
		if c.GetKey().GetNamespace() == namespace {
			part.Changes = append(part.Changes, c)
		}
	}
	before, err := at.Undo(part)
	if err != nil {
		return nil, err
	}
	return CompactEffectBetween(st, before, at, part)
}

// Requires reports whether the revision is confirmed only after the proxies of an affected workload have
// confirmed it. That is the case if the revision changed any of these:
//   - The workload's namespace.
//   - The "mesh" namespace.
//   - The workload's access to a service in a changed namespace. That namespace or "mesh" granted the access.
//   - The endpoints of such a service.
//   - The routes of a gateway, or the requests that it admits. A route or a grant named the gateway.
//   - The access of a gateway's open streams (see StreamHolders).
//   - A namespace whose derived route has the workload as a backend.
//   - A Block on an instance that the workload may call.
//
// Any other workload is affected only because its own namespace granted access to the changed workloads. The
// changed namespace has not agreed to depend on that workload's instances.
func (e *Effect) Requires(workload string) bool {
	s := e.scope
	ref, err := spec.ParseRef(workload, "")
	if s == nil || err != nil || s.namespaces[spec.MeshNamespace] || s.namespaces[ref.Namespace] || s.dialers[ref] {
		return true
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	required, known := s.required[ref]
	if !known {
		required = s.rerouted[ref] || !reflect.DeepEqual(s.access(s.before, ref), s.access(s.at, ref)) || s.endsStreams(ref) || s.routesTo(ref)
		s.required[ref] = required
	}
	return required
}

// routesTo reports whether a route of a changed namespace leads to a workload, whose proxies must accept the route's hosts.
func (s *scope) routesTo(workload spec.Ref) bool {
	return s.changesOthers && slices.ContainsFunc(s.at.RoutesTo([]spec.Ref{workload}), func(k spec.Key) bool { return s.namespaces[k.Namespace] })
}

// Rebound returns the Credentials that the revision kept, but whose destinations it changed. The revision may have
// erased or suspended their values.
func (e *Effect) Rebound() (out []spec.Ref) {
	s := e.scope
	if s == nil {
		return nil
	}
	for namespace := range s.namespaces {
		for d := range s.state.Documents(spec.KindCredential, namespace) {
			ref := spec.Ref{Namespace: namespace, Name: d.Key.Name}
			before, existed := s.before.Binding(ref)
			if after, exists := s.at.Binding(ref); existed && exists && after.Token() != before.Token() {
				out = append(out, ref)
			}
		}
	}
	return out
}

// StreamHolders returns the instances of the gateways that may have to end open streams because of the revision,
// although their configuration did not change. No other proxy ends those streams, and a gateway can end them only
// while it is connected to a server. An instance that has stopped responding counts as connected until the servers notice.
func (e *Effect) StreamHolders() []*ztv1.InstanceRef {
	if e.scope == nil {
		return nil
	}
	s := e.scope
	s.findHolders.Do(func() {
		s.before.Gateways(func(g *policy.Gateway) bool {
			affected := func(i *ztv1.InstanceRef) bool { return i.Workload == g.Ref.String() }
			if hasInstances(s.state)(g.Ref) && !slices.ContainsFunc(e.Affected, affected) && s.endsStreams(g.Ref) {
				s.holders = append(s.holders, instancesOf(s.state, []spec.Ref{g.Ref})...)
			}
			return true
		})
	})
	return s.holders
}

// BlockCallees returns the affected instances that must deny more inbound calls because of the revision's Blocks.
// It omits a callee whose Grant to the blocked caller an earlier revision has removed. If that revision is still rolling
// out, such a callee may get the Block after the listed instances.
func (e *Effect) BlockCallees() []*ztv1.InstanceRef {
	s := e.scope
	if s == nil || !s.changesBlocks {
		return nil
	}
	s.findCallees.Do(func() {
		deniesMore := map[string]bool{}
		for _, i := range e.Affected {
			if _, known := deniesMore[i.Workload]; !known {
				ref, _ := spec.ParseRef(i.Workload, "") // an instance's workload is always valid
				deniesMore[i.Workload] = !compile.Blocks(s.before, ref, nil).Covers(compile.Blocks(s.at, ref, nil))
			}
			if deniesMore[i.Workload] {
				s.callees = append(s.callees, i)
			}
		}
	})
	return s.callees
}

// endsStreams reports whether the revision may have revoked the access of a stream that entered through a gateway.
func (s *scope) endsStreams(gateway spec.Ref) bool {
	if !s.before.IsGateway(gateway) {
		return false
	}
	for _, target := range s.before.Targets(gateway) {
		used, _ := s.before.ReservedUse(gateway, target, "", nil, time.Time{})
		if _, until := s.at.ReservedUse(gateway, target, "", used, time.Time{}); used != nil && until.IsZero() {
			return true // an Exception for a reserved address is withdrawn
		}
	}
	for _, d := range s.before.Destinations(gateway) {
		if d.External || !s.namespaces[d.Service.Namespace] && !s.namespaces[spec.MeshNamespace] { // a target is in the gateway's own configuration
			continue
		}
		for _, callee := range s.before.Resolve(d.Service) {
			oldRules, oldBlocks := entryPolicy(s.before, gateway, callee, d.Port.Name)
			rules, blocks := entryPolicy(s.at, gateway, callee, d.Port.Name)
			if !isSubset(oldRules, rules) || !isSubset(blocks, oldBlocks) {
				return true
			}
		}
	}
	return false
}

// entryPolicy returns the rules that name a gateway on a workload's port, and the port's Blocks of users. The workload's
// own proxy terminates the connections that other Blocks deny.
func entryPolicy(ix *policy.Index, gateway, callee spec.Ref, port string) (rules []policy.Rule, blocks []policy.Block) {
	in := ix.Inbound(callee)
	for i := 0; in != nil && i < len(in.Ports); i++ {
		if p := &in.Ports[i]; p.Name == port {
			rules, blocks = slices.Concat(p.Rules, p.TunnelRules), slices.Concat(p.Blocks, p.TunnelBlocks)
		}
	}
	return slices.DeleteFunc(rules, func(r policy.Rule) bool { return !slices.Contains(r.Callers.Gateways, gateway) }),
		slices.DeleteFunc(blocks, func(b policy.Block) bool { return b.Users == nil })
}

func isSubset[E any](part, whole []E) bool {
	return !slices.ContainsFunc(part, func(e E) bool {
		return !slices.ContainsFunc(whole, func(other E) bool { return reflect.DeepEqual(e, other) })
	})
}

// access returns a caller's destinations and external services in the changed namespaces. For a gateway, it also
// returns the services that the gateway forwards, and its policy for requests from outside the mesh.
func (s *scope) access(ix *policy.Index, caller spec.Ref) (out []any) {
	if s.changesOthers { // Blocks do not change destinations
		for _, namespace := range slices.Sorted(maps.Keys(s.namespaces)) {
			out = append(out, ix.DestinationsIn(caller, namespace))
		}
	}
	for _, e := range ix.ShadowExternals(caller) {
		if s.namespaces[e.Service.Namespace] {
			out = append(out, e)
		}
	}
	for _, f := range ix.GatewayServices(caller) { // a namespace agrees to depend on the gateway that it names
		if s.namespaces[f.Service.Namespace] {
			out = append(out, f)
		}
	}
	if ix.IsGateway(caller) { // only the routes and grants that name the gateway can change these
		in := ix.Inbound(caller)
		out = append(out, in.Ingress, in.Providers)
	}
	return out
}

// Changes reports whether the revision may have changed an xDS resource of a workload's proxies. If it cannot
// tell, it returns true. A gateway's listener counts as changed if its routes have changed, because a gateway that
// rejects the listener may not serve the routes.
func (e *Effect) Changes(workload, typeURL, name string) bool {
	s := e.scope
	ref, err := spec.ParseRef(workload, "")
	switch {
	case s == nil || err != nil:
		return true
	case typeURL == xds.SecretType && name == xds.BundleSecret:
		return !reflect.DeepEqual(s.before.Trust(), s.at.Trust()) || s.before.TrustsSPIRE() != s.at.TrustsSPIRE()
	case typeURL == xds.EndpointType:
		if _, rerouted := s.rerouted[ref]; rerouted {
			return true
		}
		typeURL = xds.ClusterType
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	unchanged, known := s.unchanged[ref]
	if !known {
		unchanged = s.unchangedResources(ref)
		s.unchanged[ref] = unchanged
	}
	return !unchanged[resourceKey{typeURL, name}]
}

// hostKinds returns the kinds of hosts for which the resources of some instances are compared. A proxy's resources depend
// on its capabilities, which only the proxy's own server knows. The result therefore covers every release, with none and
// with all of the capabilities that depend on settings.
func hostKinds(instances []*logv1.Instance) (kinds []xds.HostFeatures) {
	for _, host := range []capability.Host{capability.Agentless, capability.Explicit, capability.Intercepting, capability.Sidecar} {
		if len(instances) > 0 && !slices.ContainsFunc(instances, func(i *logv1.Instance) bool { return hostsOf(i)&host != 0 }) {
			continue // each kind costs two builds of all resources
		}
		secrets := xds.FromAgent
		if host == capability.Agentless {
			secrets = xds.FromADS
		}
		for release := range capability.Current + 1 {
			for _, upTo := range []capability.Condition{capability.Always, capability.Optional} {
				kind := xds.HostFeatures{Secrets: secrets, Features: xds.Features(capability.Of(release, host, upTo))}
				if !slices.Contains(kinds, kind) {
					kinds = append(kinds, kind)
				}
			}
		}
	}
	return kinds
}

// hostsOf returns the kinds of hosts on which an instance may run.
func hostsOf(i *logv1.Instance) capability.Host {
	switch {
	case !i.Agent:
		return capability.Agentless
	case i.Pod != nil:
		return capability.Sidecar
	}
	return capability.Explicit | capability.Intercepting // an agent registers its interception only after the rules are loaded
}

// unchangedResources returns the resources of a workload that are the same before and after the revision, on
// every kind of host that its instances may have.
func (s *scope) unchangedResources(ref spec.Ref) map[resourceKey]bool {
	before, after := s.versions(s.before, ref), s.versions(s.at, ref)
	out := make(map[resourceKey]bool, len(after))
	for k, versions := range after {
		out[k] = slices.Equal(before[k], versions)
		if k.typeURL == xds.ListenerType && xds.IsPublicListener(k.name) {
			routes := resourceKey{xds.RouteType, xds.RoutesOfPublicListener(k.name)}
			out[k] = out[k] && slices.Equal(before[routes], after[routes])
		}
	}
	// A new Block takes effect through its own filter, even if the proxy rejects a policy that repeats the Block.
	if s.changesBlocks && s.keepsBlocks(ref) {
		before, after = s.versions(s.before.WithoutBlocks(), ref), s.versions(s.at.WithoutBlocks(), ref)
		for k, versions := range after {
			if k.typeURL == xds.ExtensionType && xds.RepeatsBlocks(k.name) {
				out[k] = slices.Equal(before[k], versions)
			}
		}
	} else if s.changesBlocks { // a filter keeps a lifted Block while the proxy rejects the rules that it overrides
		for k, versions := range after {
			if k.typeURL == xds.ExtensionType && xds.IsBlockFilter(k.name) && !slices.Equal(before[k], versions) {
				for _, name := range xds.OverriddenBy(k.name) {
					delete(out, resourceKey{k.typeURL, name})
				}
			}
		}
	}
	return out
}

// keepsBlocks reports whether the revision lifts no Block at the proxies of a workload.
func (s *scope) keepsBlocks(ref spec.Ref) bool {
	before, err := compile.Workload(s.before, nil, ref)
	if err != nil {
		return false
	}
	after, err := compile.Workload(s.at, nil, ref)
	return err == nil && after.BlockSet().Covers(before.BlockSet()) &&
		slices.EqualFunc(before.Egress, after.Egress, func(was, is xds.Egress) bool {
			return len(was.Blocks) == 0 || reflect.DeepEqual(was.Blocks, is.Blocks)
		})
}

// versions returns the versions that each of a workload's resources has on the different kinds of hosts. It
// returns nil if the resources cannot be built.
func (s *scope) versions(ix *policy.Index, ref spec.Ref) map[resourceKey][]string {
	c, err := compile.Workload(ix, nil, ref)
	if err != nil {
		return nil
	}
	c = quota.WithinBudget(c, s.mesh)
	for i := range c.Destinations {
		c.Destinations[i].Number = s.state.VirtualAddress(c.Destinations[i].Service)
	}
	var all []*xds.Resource
	for _, kind := range hostKinds(slices.Collect(s.state.InstancesOf(ref.String()))) {
		built, err := xds.Build(c, xds.Instance{ID: "any", Address: "192.0.2.1", Egress: "127.0.0.1", Secrets: kind.Secrets, Features: kind.Features})
		if err != nil {
			return nil
		}
		all = append(all, built.All()...)
	}
	for _, in := range c.Inbound {
		if in.ServerFirst { // compare only the allowed callers, because the roots are the same as in the bundle
			all = append(all, xds.Peers(c, in.Name, map[string][]byte{c.TrustDomain: []byte("roots")}))
		}
	}
	out := map[resourceKey][]string{}
	for _, r := range all {
		k := resourceKey{r.Type, r.Name}
		out[k] = append(out[k], r.Version)
	}
	return out
}
