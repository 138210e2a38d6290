package reconcile

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/internal/proxystatus"
	"github.com/ztmesh/ztmesh/controlplane/internal/splits"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// This file moves the share of a backend without a ready instance to the other backends of its rule.
//
// The servers decide this, and only route configurations change. Envoy's own failover would need clusters for each rule that
// depend on its weights, and would also move requests while only some of a backend's instances are unhealthy.

// readinessKey is the key of a service's result of readinessOf in servedState.backends.
type readinessKey spec.Ref

// readinessOf returns the readiness of the clusters that routes may use for a service, by name.
func (s *servedState) readinessOf(service spec.Ref) map[string]splits.Readiness {
	out, _ := s.backends(readinessKey(service), func() any {
		out := map[string]splits.Readiness{}
		if _, external := s.index.External(service); external {
			out[xds.ClusterName(service.String(), xds.ExternalPort)] = splits.Ready
		}
		for _, set := range compile.BackendSets(s.index, service, s.kubernetesServicesNamed) {
			if _, known := out[set.Name]; !known {
				out[set.Name] = s.readiness(s.backendEndpoints(&set))
			}
		}
		for _, port := range s.index.Backends(service) {
			out[xds.ClusterName(service.String(), port.Port)] = s.readiness(s.serviceEndpoints(port))
			for _, route := range s.index.PortRoutes(service, port.Port) {
				for _, dialed := range s.kubernetesServicesNamed(route.KubernetesService) {
					for i := 0; i < len(dialed.Ports) && dialed.Service == ""; i++ {
						p := dialed.Ports[i]
						out[compile.EndpointsName(dialed, p)] = s.readiness(s.portEndpoints(dialed, p, s.podsOf(dialed), false))
					}
				}
			}
		}
		return out
	}).(map[string]splits.Readiness)
	return out
}

// readiness ranks a backend by its endpoints. It ignores the subsets to which a backend only falls back, because their weight
// may be 0.
func (s *servedState) readiness(endpoints []xds.Endpoint) (best splits.Readiness) {
	for _, e := range endpoints {
		switch c, limited := s.ceilings[placeOf(e)]; {
		case e.Standby >= rankExcluded:
		case limited:
			best = max(best, c.rank)
		case e.LastResort || e.Standby > 0:
			best = splits.Doubtful
		default:
			return splits.Ready
		}
	}
	return best
}

// divides reports whether a rule has several backends with a positive weight.
func divides[B any](backends []B, weight func(B) uint32) bool {
	positive := 0
	for _, b := range backends {
		positive += int(min(weight(b), 1))
	}
	return positive > 1
}

// withoutUnready returns a rule in which the backends are idle that rank below another one, and reports whether there are any.
func withoutUnready(rule xds.SiteRule, rank func(xds.Backend) splits.Readiness) (xds.SiteRule, bool) {
	if !divides(rule.Backends, func(to xds.Backend) uint32 { return to.Weight }) {
		return rule, false
	}
	best := splits.Down
	for _, to := range rule.Backends {
		if to.Weight > 0 {
			best = max(best, rank(to))
		}
	}
	all := rule.Backends
	rule.Backends, rule.Idle = nil, slices.Clip(rule.Idle)
	for _, to := range all {
		if to.Weight > 0 && rank(to) < best {
			rule.Idle = append(rule.Idle, to)
		} else {
			rule.Backends = append(rule.Backends, to)
		}
	}
	return rule, len(rule.Backends) < len(all)
}

// edited applies a function to the elements of a list, and reports whether it has changed any. It copies the list before the
// first change, because configurations share their lists.
func edited[T any](list []T, edit func(T) (T, bool)) (out []T, changed bool) {
	out = list
	for i := range list {
		if e, differs := edit(list[i]); differs {
			if !changed {
				out, changed = slices.Clone(list), true
			}
			out[i] = e
		}
	}
	return out, changed
}

// editedOnce is like edited, but the workloads that share a long list also share the result.
func editedOnce[T any](memo compile.Memo, list []T, edit func(T) (T, bool)) []T {
	const maxShort = 50
	type key struct {
		first *T
		len   int
	}
	compute := func() any {
		out, _ := edited(list, edit)
		return out
	}
	if len(list) <= maxShort {
		return compute().([]T)
	}
	return memo(key{&list[0], len(list)}, compute).([]T)
}

// avoidUnreadyBackends applies withoutUnready to all rules of a configuration.
func (s *servedState) avoidUnreadyBackends(c *xds.Config) {
	if in := c.Ingress(); in != nil {
		in.Sites, _ = edited(in.Sites, s.rerouteSite)
	}
	if !s.index.HasServiceRoutes() {
		return
	}
	c.Destinations = editedOnce(s.backends, c.Destinations, s.rerouteDestination)
	c.Kubernetes.Calls = editedOnce(s.backends, c.Kubernetes.Calls, s.rerouteCall)
	c.Kubernetes.Exposed = editedOnce(s.backends, c.Kubernetes.Exposed, func(p xds.ExposedPort) (_ xds.ExposedPort, changed bool) {
		if p.Call != nil {
			p.Call = new(*p.Call)
			*p.Call, changed = s.rerouteCall(*p.Call)
		}
		return p, changed
	})
}

func (s *servedState) rerouteSite(site xds.Site) (_ xds.Site, changed bool) {
	site.Rules, changed = edited(site.Rules, func(rule xds.SiteRule) (xds.SiteRule, bool) {
		return withoutUnready(rule, func(to xds.Backend) splits.Readiness {
			service, _ := spec.ParseRef(to.Service, "") // valid, because it comes from the index
			return s.readinessOf(service)[to.Cluster()]
		})
	})
	return site, changed
}

func (s *servedState) rerouteCall(call xds.KubernetesCall) (_ xds.KubernetesCall, changed bool) {
	call.To, changed = s.rerouteDestination(call.To)
	return call, changed
}

func (s *servedState) rerouteDestination(d xds.Destination) (_ xds.Destination, changed bool) {
	d.Routes, changed = edited(d.Routes, func(route xds.ServiceRoute) (_ xds.ServiceRoute, changed bool) {
		if route.KubernetesService != "" { // only a model
			return route, false
		}
		rank := func(to xds.Backend) splits.Readiness {
			service, _ := spec.ParseRef(route.Service, "") // valid, because it comes from the index
			clusters := s.readinessOf(service)
			if r, known := clusters[cmp.Or(route.Cluster(to), route.Endpoints)]; known {
				return r
			}
			return clusters[xds.ClusterName(route.Service, to.Port)] // the dialed Kubernetes Service stands for the service
		}
		route.Rules, changed = edited(route.Rules, func(rule xds.SiteRule) (xds.SiteRule, bool) { return withoutUnready(rule, rank) })
		return route, changed
	})
	return d, changed
}

// dividedRules holds the services whose results of readinessOf can move requests, and their workloads.
type dividedRules struct{ services, workloads map[spec.Ref]bool }

func (s *servedState) findDivided() dividedRules {
	out := dividedRules{map[spec.Ref]bool{}, map[spec.Ref]bool{}}
	for _, route := range s.index.Splits("") {
		for _, rule := range route.Rules {
			if divides(rule.Backends, func(b policy.RouteBackend) uint32 { return b.Weight }) {
				for _, b := range rule.Backends {
					out.services[cmp.Or(route.Service, b.Service)] = true
				}
			}
		}
	}
	for service := range out.services {
		for _, w := range s.index.Resolve(service) {
			out.workloads[w] = true
		}
	}
	return out
}

// affectedByReadiness returns the workloads for which the result of avoidUnreadyBackends may have changed.
func (r *Reconciler) affectedByReadiness(u *update) (out []spec.Ref) {
	if len(r.configs) == 0 || len(u.next.divided().services) == 0 {
		return nil
	}
	changed := map[string]bool{}
	_, names := u.changedServices()
	for _, c := range slices.AppendSeq(slices.Collect(maps.Values(u.old.ceilings)), maps.Values(u.next.ceilings)) {
		if i, ok := u.next.state.Instance(c.instance); ok { // a ceiling can change in any update
			ref := view.Instance(i).Workload
			for _, service := range append(u.next.index.ServicesOf(ref), ref) {
				names[service] = true
			}
		}
	}
	for service := range u.reroutedServices(names) {
		if u.next.divided().services[service] && !maps.Equal(u.old.readinessOf(service), u.next.readinessOf(service)) {
			changed[service.String()] = true
		}
	}
	if len(changed) == 0 {
		return nil
	}
	isRouted := func(d xds.Destination) bool {
		return slices.ContainsFunc(d.Routes, func(route xds.ServiceRoute) bool { return changed[route.Service] })
	}
	leadsThere := func(site xds.Site) bool {
		return slices.ContainsFunc(site.Rules, func(rule xds.SiteRule) bool {
			return slices.ContainsFunc(slices.Concat(rule.Backends, rule.Idle), func(to xds.Backend) bool { return changed[to.Service] })
		})
	}
	for ref, c := range r.configs {
		if in := c.Ingress(); slices.ContainsFunc(c.Destinations, isRouted) || in != nil && slices.ContainsFunc(in.Sites, leadsThere) {
			out = append(out, ref)
		}
	}
	return out
}

// A place identifies one port of an instance among endpoints.
type place struct {
	network, address string
	port             uint32
}

func placeOf(e xds.Endpoint) place { return place{e.Network, e.Address, e.Port} }

// A ceiling limits the readiness of one port of an instance to less than the replicated state suggests.
type ceiling struct {
	instance string
	rank     splits.Readiness
}

// maxStart is how long an instance may count as starting, in case its proxy never confirms a configuration.
const maxStart = time.Minute

// maxAbsence is how long a disconnected proxy's last report stays valid. It exceeds the time for changing servers, because the
// failure of a server must not move any requests. A VM then ranks as it will on standby, since it has probably crashed.
const maxAbsence = 10 * time.Second

// applications holds what the state shows only for pods: whether the proxy and the application of an instance are ready.
type applications struct {
	starting map[string]time.Time // when each instance entered load balancing, until its proxy has confirmed a configuration
	reports  map[string]readinessReport
	// incomplete is when proxies could last be missing because of a server: when this one started, or another was unreachable.
	incomplete time.Time
}

// A readinessReport is what a server last knew about an instance.
type readinessReport struct {
	at      time.Time
	unready []string // the names of the ports that the agent reports as not ready
	lost    bool     // the instance is a VM that has exceeded maxAbsence
}

// noteStarts records the instances that enter load balancing in an update. They do so when they enroll, before their proxy listens.
func (a *applications) noteStarts(u *update) {
	for _, id := range u.instances {
		was, existed := u.old.state.Instance(id)
		is, exists := u.next.state.Instance(id)
		if u.old.state.Initialized() && exists && is.Pod == nil && state.Serving(is) && (!existed || !state.Serving(was)) {
			a.noteStart(id, u.next.at)
		}
	}
}

func (a *applications) noteStart(instance string, at time.Time) {
	if a.starting == nil {
		a.starting = map[string]time.Time{}
	}
	a.starting[instance] = at
}

func hasStarted(status proxystatus.Source, instance string) bool {
	held, _ := status(instance)
	return held.GetEnforced().GetCurrent() || !held.GetProxy().GetAgent() && held.GetAcked().GetCurrent()
}

// missesStart reports whether the fleet's routes still treat an instance as starting or lost that has started.
func (r *Reconciler) missesStart() bool {
	ceilings, status := r.pushedCeilings.Load(), r.status.Load()
	if ceilings == nil || status == nil || *status == nil {
		return false
	}
	for _, c := range *ceilings {
		if c.rank == splits.Doubtful && hasStarted(*status, c.instance) {
			return true
		}
	}
	return false
}

// read updates the fields from the status of the proxies.
func (a *applications) read(s *servedState, status proxystatus.Source, now time.Time) {
	if a.reports == nil {
		a.incomplete = now
	}
	reports := map[string]readinessReport{}
	for ref := range s.divided().workloads {
		for i := range s.state.InstancesOf(ref.String()) {
			last, known := a.reports[i.Id]
			switch held, absent := status(i.Id); {
			case held != nil:
				reports[i.Id] = readinessReport{at: now, unready: splits.UnreadyPorts(held)}
				if last.lost {
					a.noteStart(i.Id, now)
				}
			case known && now.Sub(last.at) < maxAbsence:
				reports[i.Id] = last
			case last.lost || absent && splits.NeedsConnection(i) && now.Sub(a.incomplete) >= maxAbsence:
				reports[i.Id] = readinessReport{lost: true}
			case !absent:
				a.incomplete = now
			}
		}
	}
	a.reports = reports
	a.endStarts(status, now)
}

// endStarts removes the instances that have started, or have had enough time to start.
func (a *applications) endStarts(status proxystatus.Source, now time.Time) {
	maps.DeleteFunc(a.starting, func(id string, since time.Time) bool {
		return hasStarted(status, id) || now.Sub(since) >= maxStart
	})
}

// ceilings returns the ceilings of the instances behind the divided rules of a state.
func (a *applications) ceilings(s *servedState) map[place]ceiling {
	out := map[place]ceiling{}
	limited := slices.Collect(maps.Keys(a.starting))
	for id, report := range a.reports {
		if report.lost || len(report.unready) > 0 {
			limited = append(limited, id)
		}
	}
	slices.Sort(limited) // a lost instance and its replacement can have the same place
	for _, id := range limited {
		i, enrolled := s.state.Instance(id)
		if !enrolled || !state.Serving(i) || !s.divided().workloads[view.Instance(i).Workload] {
			continue
		}
		w, _ := s.index.Workload(view.Instance(i).Workload) // it exists, because a route leads to it
		for _, p := range w.Ports {
			if at := placeOf(s.instanceEndpoint(i, p.Number)); slices.Contains(a.reports[id].unready, p.Name) {
				out[at] = ceiling{id, splits.Down}
			} else if _, taken := out[at]; !taken && (!a.starting[id].IsZero() || a.reports[id].lost) {
				out[at] = ceiling{id, splits.Doubtful}
			}
		}
	}
	return out
}

// followApplications updates the proxies if the ceilings have changed. The source may be nil.
func (r *Reconciler) followApplications(status proxystatus.Source) {
	r.advancing.Lock()
	defer r.advancing.Unlock()
	s := r.served
	if s == nil || status == nil {
		return
	}
	r.applications.read(s, status, r.now())
	if maps.Equal(r.applications.ceilings(s), s.ceilings) {
		return
	}
	if err := r.advance(s.state, nil); err != nil {
		r.cfg.Logger.Error("routes do not follow the readiness of applications", "error", err)
	}
}
