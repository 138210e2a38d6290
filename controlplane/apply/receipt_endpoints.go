package apply

import (
	"reflect"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/xds"
)

// A call also depends on endpoints, network gateways and the values of Credentials. None of them is part of the configurations
// that decide which workloads a revision affects.

// addRerouted adds the instances whose endpoints the revision may have changed, and the network gateways that it has changed.
func (e *Effect) addRerouted(changed []spec.Key) {
	s := e.scope
	s.rerouted = map[spec.Ref]bool{}
	affected := map[string]bool{}
	for _, i := range e.Affected {
		affected[i.Workload] = true
	}
	c := s.changedEndpoints(changed, e.Revision.GetWhen().AsTime())
	if !c.everywhere && len(c.services)+len(c.hosts)+len(c.providers)+len(c.excepted) == 0 && len(s.at.Networks()) == 0 {
		return
	}
	var more []spec.Ref
	visit := func(ref spec.Ref, rerouted func() (is, required bool)) {
		if !hasInstances(s.state)(ref) {
			return
		}
		if is, required := rerouted(); is {
			if s.rerouted[ref] = required; !affected[ref.String()] {
				more = append(more, ref)
			}
		}
	}
	s.at.WorkloadsAndGateways(func(w *policy.Workload) bool {
		if s.at.NetworkOfGateway(w.Ref) == nil {
			visit(w.Ref, func() (bool, bool) { return s.uses(w, c) })
		}
		return true
	})
	for _, n := range s.at.Networks() {
		if n.Gateway != nil {
			visit(n.Gateway.Ref, func() (bool, bool) {
				return !reflect.DeepEqual(s.relay(s.before, n.Gateway.Ref), s.relay(s.at, n.Gateway.Ref)), false
			})
		}
	}
	e.Affected = append(e.Affected, instancesOf(s.state, more)...)
}

// endpointChanges describes the endpoints that a revision may have changed.
type endpointChanges struct {
	at         time.Time
	everywhere bool
	services   map[spec.Ref]bool // workloads, Services, and the external services whose egress gateway has moved
	hosts      map[spec.Ref]bool // the external services whose servers have other addresses
	providers  map[string]bool
	excepted   map[spec.Ref]bool // the workloads with pods that lack a sidecar, whose callers enforce the policy
}

func (s *scope) changedEndpoints(changed []spec.Key, at time.Time) endpointChanges {
	c := endpointChanges{
		at: at, everywhere: !s.at.SameNetworks(s.before),
		services: map[spec.Ref]bool{}, hosts: map[spec.Ref]bool{}, providers: map[string]bool{}, excepted: map[spec.Ref]bool{},
	}
	hasException := false
	for _, k := range changed {
		ref := spec.Ref{Namespace: k.Namespace, Name: k.Name}
		switch k.Kind {
		case spec.KindWorkload, spec.KindService:
			for _, name := range slices.Concat([]spec.Ref{ref}, s.before.ServicesOf(ref), s.at.ServicesOf(ref)) {
				if movesPort(s.before.Backends(name), s.at.Backends(name)) {
					c.services[name] = true
				}
			}
		case spec.KindEdgeGateway:
			if was, is := egressPort(s.before, ref), egressPort(s.at, ref); was != is && was != 0 {
				for _, f := range s.at.GatewayServices(ref) {
					c.services[f.Service] = true
				}
			}
		case spec.KindException:
			hasException = true
		}
	}
	if hasException { // every other change of a host also changes its cluster
		allowed := map[spec.Key]policy.ExternalHost{}
		for _, h := range s.before.Hosts() {
			allowed[h.Subject] = h
		}
		for _, h := range s.at.Hosts() {
			switch old, existed := allowed[h.Subject]; {
			case !existed || slices.Equal(old.Allowed, h.Allowed):
			case h.Subject.Kind == spec.KindIdentityProvider:
				c.providers[h.Subject.Name] = true
			default:
				c.hosts[spec.Ref{Namespace: h.Subject.Namespace, Name: h.Subject.Name}] = true
			}
		}
	}
	if (hasException || s.changesBlocks) && s.at.RoutesByAddress() {
		for service := range s.state.KubernetesServices() {
			for pod := range view.PodsWithoutSidecar(service) {
				ref, _ := spec.ParseRef(pod.Workload, "") // an invalid name matches no destination
				c.excepted[ref] = true
			}
		}
	}
	return c
}

// movesPort reports whether a port that a service keeps has another number or other workloads. The callers of a port that comes
// or goes get a new configuration anyway.
func movesPort(before, after []policy.Backend) bool {
	return slices.ContainsFunc(after, func(is policy.Backend) bool {
		return slices.ContainsFunc(before, func(was policy.Backend) bool { return was.Port == is.Port && !reflect.DeepEqual(was, is) })
	})
}

func egressPort(ix *policy.Index, gateway spec.Ref) (port uint32) {
	ix.Gateways(func(g *policy.Gateway) bool {
		if g.Ref == gateway {
			port = g.EgressPort
		}
		return port == 0
	})
	return port
}

// uses reports whether a workload has any of the changed endpoints, and whether a changed namespace has granted it access to them.
func (s *scope) uses(w *policy.Workload, c endpointChanges) (uses, required bool) {
	if len(c.services)+len(c.hosts)+len(c.excepted) > 0 {
		note := func(service spec.Ref, changed bool) {
			uses, required = uses || changed, required || changed && s.namespaces[service.Namespace]
		}
		namespaces := map[string]bool{}
		for _, set := range []map[spec.Ref]bool{c.services, c.excepted} {
			for ref := range set {
				namespaces[ref.Namespace] = true
			}
		}
		for namespace := range namespaces {
			for _, d := range s.at.DestinationsIn(w.Ref, namespace) {
				note(d.Service, c.services[d.Service] || c.excepted[d.Service] && !reflect.DeepEqual(permit(s.before, w, d, c.at), permit(s.at, w, d, c.at)))
			}
		}
		for _, e := range s.at.Externals(w.Ref) {
			note(e.Service, c.services[e.Service] || c.hosts[e.Service] && e.Via == spec.Ref{})
		}
		for _, f := range s.at.GatewayServices(w.Ref) {
			note(f.Service, c.hosts[f.Service])
		}
		for _, target := range s.at.Targets(w.Ref) {
			note(target, c.hosts[target])
		}
	}
	if len(c.providers) > 0 {
		for _, p := range s.at.Inbound(w.Ref).Providers {
			uses = uses || c.providers[p.Name]
		}
	}
	return uses || c.everywhere, required
}

// permit returns what lets a workload call the pods of a destination that have no sidecar.
func permit(ix *policy.Index, w *policy.Workload, d policy.Destination, at time.Time) []xds.Permit {
	c := &xds.Config{ID: w.ID, ByAddress: true, Destinations: []xds.Destination{{Service: d.Service.String(), Port: d.Port.Name, ID: d.ID}}}
	compile.AddPermits(c, ix, at)
	return c.Permits
}

// relay returns the callers and the targets of a network gateway, or nil if it forwards nothing.
func (s *scope) relay(ix *policy.Index, gateway spec.Ref) *xds.Relay {
	n := ix.NetworkOfGateway(gateway)
	if _, blocked := ix.BlockOf(gateway, time.Time{}); n == nil || blocked {
		return nil
	}
	relay := &xds.Relay{Targets: view.RelayTargets(s.state, ix, n)}
	compile.AddRelayCallers(relay, ix)
	return relay
}

// NewNeeds returns the values of Credentials that the revision has made the affected workloads need. It omits the workloads that the
// revision does not require.
func (e *Effect) NewNeeds() map[spec.Ref][]policy.CredentialUse {
	s, out := e.scope, map[spec.Ref][]policy.CredentialUse{}
	if s == nil {
		return nil
	}
	at, seen := e.Revision.GetWhen().AsTime(), map[string]bool{}
	for _, i := range e.Affected {
		if seen[i.Workload] {
			continue
		}
		seen[i.Workload] = true
		ref, _ := spec.ParseRef(i.Workload, "") // an instance's workload is always valid
		needs := s.at.CredentialNeeds(ref, at)
		if len(needs) == 0 {
			continue
		}
		had := s.before.CredentialNeeds(ref, at)
		if needs = slices.DeleteFunc(needs, func(n policy.CredentialUse) bool { return slices.Contains(had, n) }); len(needs) > 0 && e.Requires(i.Workload) {
			out[ref] = needs
		}
	}
	return out
}
