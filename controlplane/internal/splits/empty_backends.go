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
	Hint      string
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
	return fmt.Sprintf("%s has no ready instance, but rule %d of %s sends it %.4g%% of the rule's requests, so expect status 503",
		e.Name(), rule+1, e.Route, 100*e.Shares[rule])
}

// FindEmpty returns the empty backends of routes. It omits a ServiceRoute's own service, whose calls would also fail
// without the route.
func FindEmpty(ix *policy.Index, routes []*policy.Split, instances Instances, services Services) (out []*Empty) {
	for _, route := range routes {
		f := finder{ix, route, instances, services}
		checked := map[policy.RouteBackend]*Empty{} // nil for a backend that is ready
		for i, rule := range route.Rules {
			for _, b := range rule.Backends {
				if b.Weight == 0 || b.Service == route.Service && b.Subset == "" {
					continue
				}
				target := policy.RouteBackend{Service: b.Service, Port: b.Port, Subset: b.Subset}
				e, known := checked[target]
				if !known && f.needsInstances(b) && !f.isReady(b) {
					e = &Empty{Route: route.Key, Rule: i, Backend: target, Shares: map[int]float64{}, Hint: f.hint(b)}
					out = append(out, e)
				}
				if checked[target] = e; e != nil {
					e.Shares[i] += route.Share(i, b)
					e.Avoidable = e.Avoidable || f.hasAlternative(rule)
				}
			}
		}
	}
	return out
}

// finder examines the backends of one route.
type finder struct {
	ix        *policy.Index
	route     *policy.Split
	instances Instances
	services  Services
}

// needsInstances reports whether a backend is a workload or a Service of workloads. Validation reports unknown names.
func (f finder) needsInstances(b policy.RouteBackend) bool {
	_, external := f.ix.External(b.Service)
	return !external && f.ix.Resolve(b.Service) != nil
}

// isReady reports whether a backend has an instance that is in load balancing, connected, and listening. A backend
// without a subset falls back to all instances of its service, so any of them counts.
func (f finder) isReady(b policy.RouteBackend) bool {
	isRouted := func(port string) bool { return slices.Contains(f.route.Ports(b), port) }
	for _, w := range f.ix.Resolve(b.Service) {
		for in, p := range f.instances(w) {
			if b.Subset != "" && in.GetSubset() != b.Subset && !slices.Contains(in.GetPod().GetServices(), b.Subset) {
				continue // a pod receives a subset's requests only after the EndpointSlices have listed it as ready
			}
			if state.Serving(in) && (p.GetConnected() || in.GetProxyless()) && !slices.ContainsFunc(p.GetNotListening(), isRouted) {
				return true
			}
		}
		if f.hasPlainPod(w, b) {
			return true
		}
	}
	return false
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
			if b.Subset == "" || state.InSubset(in, b.Subset) {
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
