package plan

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// ServiceRouteChange describes an edit of a ServiceRoute, whether or not it changes a verdict.
type ServiceRouteChange struct {
	Action string `json:"action"` // add, change or remove
	Route  string `json:"route"`
	// Calls describes the calls that the route applies to. FormerCalls is set only if the change alters them.
	Calls       string `json:"calls"`
	FormerCalls string `json:"formerCalls,omitempty"`
	// Before and After describe the rules that differ, or all rules if their order changes.
	Before []string `json:"before,omitempty"`
	After  []string `json:"after,omitempty"`
	// OnlyWeights is true if nothing but the weights of the backends changes.
	OnlyWeights bool `json:"onlyWeights,omitempty"`
}

// Reversed returns the change that undoes c.
func (c ServiceRouteChange) Reversed() ServiceRouteChange {
	c.Action, c.Before, c.After = cmp.Or(map[string]string{"add": "remove", "remove": "add"}[c.Action], c.Action), c.After, c.Before
	if c.FormerCalls != "" {
		c.Calls, c.FormerCalls = c.FormerCalls, c.Calls
	}
	return c
}

// serviceRouteChanges describes the ServiceRoutes among the changed documents, which must be sorted.
func serviceRouteChanges(before, after version, changed []Document) (out []ServiceRouteChange) {
	for _, d := range changed {
		if d.Kind != spec.KindServiceRoute {
			continue
		}
		ref := spec.Ref{Namespace: d.Namespace, Name: d.Name}
		was, _ := before.ServiceRoute(ref)
		is, _ := after.ServiceRoute(ref)
		oldCalls, old := DescribeServiceRoute(was)
		calls, now := DescribeServiceRoute(is)
		c := ServiceRouteChange{Action: d.Action, Route: ref.String(), Calls: cmp.Or(calls, oldCalls), Before: except(old, now), After: except(now, old)}
		if was != nil && is != nil {
			_, oldShape := DescribeServiceRoute(unweighted(was))
			_, shape := DescribeServiceRoute(unweighted(is))
			if c.OnlyWeights = calls == oldCalls && slices.Equal(oldShape, shape); calls != oldCalls {
				c.FormerCalls = oldCalls
			}
		}
		if !slices.Equal(except(old, c.Before), except(now, c.After)) { // the order of rules is significant
			c.Before, c.After = old, now
		}
		if c.FormerCalls != "" || !slices.Equal(old, now) {
			out = append(out, c)
		}
	}
	return out
}

// unweighted returns a copy of a route in which all backends have the same weight.
func unweighted(r *policy.ServiceRoute) *policy.ServiceRoute {
	out := *r
	out.Rules = slices.Clone(r.Rules)
	for i := range out.Rules {
		backends := slices.Clone(out.Rules[i].Backends)
		for j := range backends {
			backends[j].Weight = 1
		}
		out.Rules[i].Backends, out.Rules[i].Statuses = backends, map[uint32]uint32{}
		for status := range r.Rules[i].Statuses {
			out.Rules[i].Statuses[status] = 1
		}
	}
	return &out
}

// DescribeServiceRoute returns a phrase for the calls that a route applies to, such as "the calls to shop/reviews", and one
// for each rule. A final phrase covers any requests that no rule matches. The results are empty if the route is nil.
func DescribeServiceRoute(r *policy.ServiceRoute) (calls string, rules []string) {
	if r == nil {
		return "", nil
	}
	calls = "the calls to " + r.Service.String()
	if r.Ports != nil {
		calls += " at port " + strings.Join(r.Ports, " or ")
	}
	if r.KubernetesService != "" {
		calls += " through the Kubernetes Service " + r.KubernetesService
	}
	unmatched := true
	for _, rule := range r.Rules {
		rules = append(rules, describeRule(rule))
		everyPath := rule.Paths == nil || slices.ContainsFunc(rule.Paths, func(p policy.Path) bool { return p.String() == "/**" })
		unmatched = unmatched && !(everyPath && len(rule.Methods)+len(rule.Headers)+len(rule.Query) == 0)
	}
	if unmatched {
		rules = append(rules, "all other requests to "+r.Service.String())
	}
	return calls, rules
}

// describeBackend returns a text such as "shop/web:http subset canary".
func describeBackend(b policy.RouteBackend) string {
	text := b.Service.String()
	if b.Port != "" {
		text += ":" + b.Port
	}
	if b.Subset != "" {
		text += " subset " + b.Subset
	}
	return text
}

// ServiceRouteLines describes the ServiceRoutes. The quote parameter formats text from the spec.
func (p *Plan) ServiceRouteLines(quote func(string) string) (out []string) {
	for _, c := range p.ServiceRoutes {
		route, calls := "ServiceRoute "+quote(c.Route), quote(c.Calls)
		switch {
		case c.Action == "add":
			out = append(out, fmt.Sprintf("%s now routes %s.", route, calls))
		case c.Action == "remove":
			out = append(out, fmt.Sprintf("%s no longer routes %s.", route, calls))
		case c.FormerCalls != "":
			out = append(out, fmt.Sprintf("%s routes %s instead of %s.", route, calls, quote(c.FormerCalls)))
		case c.OnlyWeights && !p.movesCallsOf(c.Route):
			out = append(out, fmt.Sprintf("%s changes only the weights for %s, which changes no verdict.", route, calls))
		case c.OnlyWeights:
			out = append(out, fmt.Sprintf("%s changes only the weights for %s, but its backends give some of them different verdicts.", route, calls))
		default:
			out = append(out, fmt.Sprintf("%s changes its rules for %s.", route, calls))
		}
		for _, rule := range c.Before {
			out = append(out, "  before: "+quote(rule))
		}
		for _, rule := range c.After {
			out = append(out, "  after:  "+quote(rule))
		}
	}
	return out
}

func (p *Plan) movesCallsOf(route string) bool {
	moved := func(r Requests) bool { return r.Moved != nil && r.Moved.Route == route }
	return slices.ContainsFunc(p.Allowed, moved) || slices.ContainsFunc(p.Denied, moved)
}

// Moved describes calls to a Service whose verdict changes because they reach other workloads. See policy.Moved.
type Moved struct {
	Route             string   `json:"route"`
	KubernetesService string   `json:"kubernetesService,omitempty"`
	From              []string `json:"from"`
	To                []string `json:"to"`
	Partial           bool     `json:"partial,omitempty"` // only some of the workloads allow, or allowed, the calls
}

func newMoved(m *policy.Moved) *Moved {
	if m == nil {
		return nil
	}
	names := func(refs []spec.Ref) []string {
		out := []string{}
		for _, ref := range refs {
			out = append(out, ref.String())
		}
		return out
	}
	return &Moved{m.Route.String(), m.KubernetesService, names(m.From), names(m.To), m.Partial}
}

// Lines describes where the calls of a set go. The quote parameter formats text from the spec. m may be nil.
func (m *Moved) Lines(quote func(string) string) (out []string) {
	if m == nil {
		return nil
	}
	if m.KubernetesService != "" {
		out = append(out, "only through the Kubernetes Service "+quote(m.KubernetesService))
	}
	receivers := func(names []string) string {
		if len(names) == 0 {
			return "a fixed status"
		}
		return quote(phrase.List(names, maxInLine))
	}
	out = append(out, fmt.Sprintf("they go to %s instead of %s (ServiceRoute %s)", receivers(m.To), receivers(m.From), quote(m.Route)))
	if m.Partial {
		out = append(out, "only at some of the workloads, because the others deny them")
	}
	return out
}

// addSubsets adds the subsets that the EdgeRoutes name for each host. The rules do not show a subset with the weight 0,
// although naming it takes its instances out of the other backends.
func (v version) addSubsets(e edge) {
	for key, d := range v.docs {
		var subsets []string
		for _, rule := range d.GetEdgeRoute().GetRules() {
			for _, b := range rule.GetTo() {
				if service, err := spec.ParseRef(b.GetService(), key.Namespace); err == nil && b.GetSubset() != "" {
					subsets = append(subsets, describeBackend(policy.RouteBackend{Service: service, Subset: b.GetSubset()}))
				}
			}
		}
		for i := 0; subsets != nil && i < len(d.GetEdgeRoute().GetGateways()); i++ {
			gateway, _ := spec.ParseRef(d.GetEdgeRoute().GetGateways()[i], key.Namespace) // an invalid name matches no gateway
			for _, host := range d.GetEdgeRoute().GetHosts() {
				if k := (edgePart{gateway: gateway.String(), host: host, part: PartSubsets}); v.ServesHost(gateway, host) {
					e.parts[k] = slices.Compact(slices.Sorted(slices.Values(slices.Concat(e.parts[k], subsets))))
				}
			}
		}
	}
}
