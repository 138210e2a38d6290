package splits

import (
	"fmt"
	"iter"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// maxListed is the number of subsets that a hint names.
const maxListed = 10

// Instances returns the instances of a workload, each with the status of its proxy, which may be nil.
type Instances func(workload spec.Ref) iter.Seq2[*logv1.Instance, *ztv1.Proxy]

// InState returns the Instances of a state. The function returns the status of an instance's proxy, and may be nil.
func InState(st *state.State, proxy func(instance string) *ztv1.Proxy) Instances {
	return func(workload spec.Ref) iter.Seq2[*logv1.Instance, *ztv1.Proxy] {
		return func(yield func(*logv1.Instance, *ztv1.Proxy) bool) {
			for in := range st.InstancesOf(workload.String()) {
				var p *ztv1.Proxy
				if proxy != nil {
					p = proxy(in.GetId())
				}
				if !yield(in, p) {
					return
				}
			}
		}
	}
}

// Empty is a backend that has a positive weight, but no instance that is ready for its requests.
type Empty struct {
	Route   spec.Key
	Rule    int // the first rule that sends requests to the backend
	Backend policy.RouteBackend
	// Shares has the backend's share of the requests of each rule that sends it any, by the index of the rule.
	Shares map[int]float64
	// Avoidable is true if the route could send the requests to ready instances instead.
	Avoidable bool
	// Moved is true if the other backends of those rules receive the shares. The rules that have no such backend get a
	// separate Empty.
	Moved bool
	Hint  string
}

// Name returns the backend's name in messages.
func (e *Empty) Name() string {
	if e.Backend.Subset == "" {
		return e.Backend.Service.String()
	}
	return fmt.Sprintf("subset %s of %s", e.Backend.Subset, e.Backend.Service)
}

// Message describes the effect on the requests of one of the rules in Shares.
func (e *Empty) Message(rule int) string {
	if e.Moved {
		return fmt.Sprintf("%s has no ready instance for rule %d of %s, so its %.4g%% of the rule's requests go to the other backends",
			e.Name(), rule+1, e.Route, 100*e.Shares[rule])
	}
	return fmt.Sprintf("%s has no ready instance, but rule %d of %s sends it %.4g%% of the rule's requests, so expect status 503",
		e.Name(), rule+1, e.Route, 100*e.Shares[rule])
}

// FindEmpty returns the empty backends of routes. Unless its share has moved, it omits a ServiceRoute's own service, whose calls
// would also fail without the route.
func FindEmpty(ix *policy.Index, routes []*policy.Split, instances Instances, services Services) (out []*Empty) {
	type key struct {
		backend policy.RouteBackend
		moved   bool
	}
	for _, route := range routes {
		f, found := newFinder(ix, route, instances, services), map[key]*Empty{}
		for i, rule := range route.Rules {
			for _, b := range rule.Backends {
				if b.Weight == 0 || !f.needsInstances(b) {
					continue
				}
				k := key{targetOf(b), f.moves(rule, b)}
				if !k.moved && (b.Service == route.Service && b.Subset == "" || f.isReady(b)) {
					continue
				}
				e := found[k]
				if e == nil {
					e = &Empty{Route: route.Key, Rule: i, Backend: k.backend, Shares: map[int]float64{}, Moved: k.moved, Hint: f.hint(b)}
					found[k], out = e, append(out, e)
				}
				e.Shares[i] += route.Share(i, b)
				e.Avoidable = e.Avoidable || f.hasAlternative(rule)
			}
		}
	}
	return out
}

// targetOf returns the fields of a backend that select its instances.
func targetOf(b policy.RouteBackend) policy.RouteBackend {
	return policy.RouteBackend{Service: b.Service, Port: b.Port, Subset: b.Subset}
}

// finder examines the backends of one route.
type finder struct {
	ix        *policy.Index
	route     *policy.Split
	instances Instances
	services  Services
	examined  map[policy.RouteBackend]condition
}

func newFinder(ix *policy.Index, route *policy.Split, instances Instances, services Services) finder {
	return finder{ix, route, instances, services, map[policy.RouteBackend]condition{}}
}

// needsInstances reports whether a backend is a workload or a Service of workloads. Validation reports unknown names.
func (f finder) needsInstances(b policy.RouteBackend) bool {
	_, external := f.ix.External(b.Service)
	return !external && f.ix.Resolve(b.Service) != nil
}

// condition describes the instances of a backend.
type condition struct {
	// ready is true if an instance is in load balancing, connected, and listening. A backend without a subset falls back to all
	// instances of its service, so any of them counts.
	ready bool
	rank  Readiness // as package reconcile derives it from the backend's endpoints
}

func (f finder) examine(b policy.RouteBackend) condition {
	c, known := f.examined[targetOf(b)]
	if known {
		return c
	}
	if _, external := f.ix.External(b.Service); external {
		c.rank = Ready
	}
	isRouted := func(port string) bool { return slices.Contains(f.route.Ports(b), port) }
	for _, w := range f.ix.Resolve(b.Service) {
		for in, p := range f.instances(w) {
			if b.Subset != "" && in.GetSubset() != b.Subset && !slices.Contains(in.GetPod().GetServices(), b.Subset) {
				continue // a pod receives a subset's requests only after the EndpointSlices have listed it as ready
			}
			if slices.ContainsFunc(p.GetNotListening(), isRouted) {
				continue
			}
			c.ready = c.ready || state.Serving(in) && (p.GetConnected() || in.GetProxyless())
			switch {
			case b.Subset == "" && f.isReserved(in):
			case state.Serving(in) && (p.GetConnected() || !NeedsConnection(in)):
				c.rank = Ready
			case state.Serving(in), state.OnStandby(in), in.GetState() == logv1.InstanceState_INSTANCE_STATE_LEAVING && !in.GetWithdrawn():
				c.rank = max(c.rank, Doubtful)
			}
		}
		if c != (condition{true, Ready}) && f.hasPlainPod(w, b) {
			c = condition{true, Ready}
		}
	}
	f.examined[targetOf(b)] = c
	return c
}

// NeedsConnection reports whether only a connection to the servers shows that an instance is running.
func NeedsConnection(in *logv1.Instance) bool { return in.GetPod() == nil && !in.GetProxyless() }

func (f finder) isReady(b policy.RouteBackend) bool { return f.examine(b).ready }

// isReserved reports whether an instance is in one of the route's subsets.
func (f finder) isReserved(in *logv1.Instance) bool {
	return slices.ContainsFunc(f.route.Subsets, func(name string) bool { return state.InSubset(in, name) })
}

// moves reports whether the other backends of a rule receive the share of one backend.
func (f finder) moves(rule policy.RouteRule, b policy.RouteBackend) bool {
	return slices.ContainsFunc(rule.Backends, func(other policy.RouteBackend) bool {
		return other.Weight > 0 && f.examine(other).rank > f.examine(b).rank
	})
}

// hasAlternative reports whether the routed service or any service of a rule has a ready instance, in any subset.
func (f finder) hasAlternative(rule policy.RouteRule) bool {
	return f.isReady(policy.RouteBackend{Service: f.route.Service}) || slices.ContainsFunc(rule.Backends, func(b policy.RouteBackend) bool {
		return f.isReady(policy.RouteBackend{Service: b.Service, Port: b.Port})
	})
}

func (f finder) hint(b policy.RouteBackend) string {
	const orIdle = ", or give the backend the weight 0"
	var subsets []string
	members, pods := 0, false
	for _, w := range f.ix.Resolve(b.Service) {
		for in := range f.instances(w) {
			if b.Subset == "" && !f.isReserved(in) || state.InSubset(in, b.Subset) {
				members++
			}
			if pods = pods || in.GetPod() != nil; in.GetSubset() != "" {
				subsets = append(subsets, in.GetSubset())
			}
			subsets = append(subsets, in.GetPod().GetServices()...)
		}
	}
	slices.Sort(subsets)
	existing, start := "has no subsets", fmt.Sprintf("start an agent with \"--subset %s\"", b.Subset)
	if subsets != nil {
		existing = "has only these subsets: " + phrase.List(slices.Compact(subsets), maxListed)
	}
	if pods {
		start = "start pods that the Kubernetes Service " + b.Subset + " selects"
	}
	switch {
	case members > 0:
		return fmt.Sprintf("run \"ztctl check %s\" to see why its instances are not ready", b.Service) + orIdle
	case b.Subset == "":
		return fmt.Sprintf("start an instance of %s", b.Service) + orIdle
	}
	return fmt.Sprintf("%s %s; correct the name, %s", b.Service, existing, start) + orIdle
}
