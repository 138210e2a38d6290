package policy

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Split describes how a ServiceRoute or an EdgeRoute divides requests among its backends. It must not be modified.
type Split struct {
	Key     spec.Key
	Service spec.Ref // the service whose calls a ServiceRoute divides; zero for an EdgeRoute
	Subsets []string // the subsets that the route names, sorted
	// Rules has the rules in order, and their backends include those with the weight 0. If a ServiceRoute does not match all
	// requests, a final rule sends the rest to Service.
	Rules []RouteRule

	ports []string // the routed ports of a ServiceRoute
}

// Ports returns the names of the ports at which a backend receives the route's requests.
func (s *Split) Ports(b RouteBackend) []string {
	if s.Service == (spec.Ref{}) {
		return []string{b.Port}
	}
	return s.ports
}

// Share returns the fraction of a rule's requests that one of its backends receives.
func (s *Split) Share(rule int, b RouteBackend) float64 {
	return float64(b.Weight) / s.Rules[rule].totalWeight()
}

func (s *Split) add(rule RouteRule) {
	s.Rules = append(s.Rules, rule)
	for _, b := range rule.Backends {
		if i, found := slices.BinarySearch(s.Subsets, b.Subset); !found && b.Subset != "" {
			s.Subsets = slices.Insert(s.Subsets, i, b.Subset)
		}
	}
}

func (ix *Index) splitOfEdgeRoute(r *route) *Split {
	s := &Split{Key: spec.Key{Kind: spec.KindEdgeRoute, Namespace: r.ref.Namespace, Name: r.ref.Name}}
	for i, rule := range r.rules {
		rule.Backends = r.listedBackends(i)
		for j, b := range rule.Backends {
			rule.Backends[j].Port, _ = ix.backendPort(b)
		}
		s.add(rule)
	}
	return s
}

func (ix *Index) splitOfServiceRoute(r *ServiceRoute) *Split {
	s := &Split{Key: spec.Key{Kind: spec.KindServiceRoute, Namespace: r.Ref.Namespace, Name: r.Ref.Name}, Service: r.Service}
	for _, p := range ix.portsBy(r.Service) {
		if p.Protocol != TCP && (r.Ports == nil || slices.Contains(r.Ports, p.Name)) {
			s.ports = append(s.ports, p.Name)
		}
	}
	complete := false
	for _, rule := range r.Rules {
		s.add(rule)
		complete = complete || len(rule.Paths)+len(rule.Methods)+len(rule.Headers)+len(rule.Query) == 0
	}
	if !complete {
		s.add(RouteRule{Backends: []RouteBackend{{Service: r.Service, Weight: 1}}})
	}
	return s
}

// Splits returns the routes of a namespace, or all routes if the namespace is empty.
func (ix *Index) Splits(namespace string) (out []*Split) {
	var prefix []byte
	if namespace != "" {
		prefix = []byte(namespace + "\x00")
	}
	walk(ix.serviceRoutes, prefix, func(r *ServiceRoute) bool {
		out = append(out, ix.splitOfServiceRoute(r))
		return true
	})
	walk(ix.routes, prefix, func(r *route) bool {
		out = append(out, ix.splitOfEdgeRoute(r))
		return true
	})
	return out
}

// routesTowards returns the routes that can lead to a workload, or to a workload of a Service.
func (ix *Index) routesTowards(service spec.Ref) (inner []*ServiceRoute, edge []*route) {
	if ix.routes.Len()+ix.serviceRoutes.Len() == 0 {
		return nil, nil
	}
	var names []spec.Ref
	for _, w := range ix.Resolve(service) {
		names = append(append(names, w), ix.ServicesOf(w)...)
	}
	for _, name := range sortedRefs(names) {
		walk(ix.routedServices, key(name), func(r *ServiceRoute) bool {
			inner = append(inner, r)
			return true
		})
		walk(ix.routesByService, key(name), func(r *route) bool {
			edge = append(edge, r)
			return true
		})
	}
	slices.SortFunc(edge, func(a, b *route) int { return a.ref.Compare(b.ref) })
	return inner, slices.Compact(edge)
}

// SplitsOf returns the routes that can lead to a workload, or to a workload of a Service.
func (ix *Index) SplitsOf(service spec.Ref) (out []*Split) {
	inner, edge := ix.routesTowards(service)
	for _, r := range inner {
		out = append(out, ix.splitOfServiceRoute(r))
	}
	for _, r := range edge {
		out = append(out, ix.splitOfEdgeRoute(r))
	}
	return out
}

// NamedSubsets returns the subsets that routes name for a workload, or for any workload of a Service, sorted. It copies
// no rules, because the servers call it for every traffic report of a pod.
func (ix *Index) NamedSubsets(service spec.Ref) (out []string) {
	isMember := func(w spec.Ref) bool { return slices.Contains(ix.Resolve(service), w) }
	add := func(backends []RouteBackend) {
		for _, b := range backends {
			if b.Subset != "" && !slices.Contains(out, b.Subset) && slices.ContainsFunc(ix.Resolve(b.Service), isMember) {
				out = append(out, b.Subset)
			}
		}
	}
	inner, edge := ix.routesTowards(service)
	for _, r := range inner {
		for i := range r.Rules {
			add(r.Rules[i].Backends)
		}
	}
	for _, r := range edge {
		for i := range r.rules {
			add(r.rules[i].Backends)
			add(r.idle[i])
		}
	}
	slices.Sort(out)
	return out
}

// newStatuses returns the value of RouteRule.Statuses.
func newStatuses(d *ztv1.RouteRule) (out map[uint32]uint32) {
	for _, b := range d.GetTo() {
		if b.GetStatus() != 0 && spec.BackendWeight(b) > 0 {
			if out == nil {
				out = map[uint32]uint32{}
			}
			out[b.GetStatus()] += spec.BackendWeight(b)
		}
	}
	return out
}

// Percent returns the share of a rule's requests that a backend or a status with the given weight receives.
func (rule *RouteRule) Percent(weight uint32) float64 {
	return 100 * float64(weight) / rule.totalWeight()
}

func (rule *RouteRule) totalWeight() (total float64) {
	for _, b := range rule.Backends {
		total += float64(b.Weight)
	}
	for _, weight := range rule.Statuses {
		total += float64(weight)
	}
	return max(total, 1)
}

// StatusShare is a share of a rule's requests to which the proxy responds itself. Like the share of a backend without
// instances, it does not affect the verdict, unless the rule forwards no request at all.
type StatusShare struct {
	Status  uint32
	Percent float64
}

// StatusShares returns the shares of a rule's Statuses, sorted by status.
func (rule *RouteRule) StatusShares() (out []StatusShare) {
	for _, status := range slices.Sorted(maps.Keys(rule.Statuses)) {
		out = append(out, StatusShare{status, rule.Percent(rule.Statuses[status])})
	}
	return out
}

// denyByStatus returns the decision about a request whose rule forwards nothing.
func denyByStatus(kind string, route spec.Ref, rule int, shares []StatusShare) Decision {
	statuses := stringsOf(shares, func(s StatusShare) string { return fmt.Sprint(s.Status) })
	return *deny(ReasonStatus, fmt.Sprintf("rule %d of %s %s responds with status %s instead of forwarding the request", rule+1, kind, route, strings.Join(statuses, " or ")))
}
