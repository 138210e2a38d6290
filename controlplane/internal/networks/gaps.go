package networks

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// A Gap is a port of a service that some of its granted callers cannot reach.
type Gap struct {
	Service spec.Ref
	Port    string
	Grant   spec.Ref   // a Grant that allows the first caller
	Callers []spec.Ref // sorted
	Obstacle
}

// Message describes the gap.
func (g Gap) Message() string {
	var callers []string
	for _, c := range g.Callers {
		callers = append(callers, c.String())
	}
	outcome := "cannot reach any of its instances"
	if g.Cause == GatewayRemoved {
		outcome = "may lose the route to its instances"
	}
	return fmt.Sprintf("Grant %s allows calls to port %s of %s, but %s %s, because %s", g.Grant, g.Port, g.Service, phrase.List(callers, 3), outcome, g.Problem)
}

// maxEdges limits the pairs of a caller and a port that Gaps examines. Wide grants can yield millions, which differ little.
const maxEdges = 200_000

// Gaps returns the gaps for the connected callers, sorted by service. The proxy function returns the status of an instance's
// proxy, or nil. A gap is reported only if sees returns true for the caller's and the service's namespaces.
func Gaps(st *state.State, ix *policy.Index, proxy func(instance string) *ztv1.Proxy, sees func(namespaces ...string) bool) []Gap {
	return GapsAfter(st, ix, ix, proxy, sees)
}

// GapsAfter is like Gaps for an index that replaces an old one. It also reports callers that stop using a gateway and
// dial the instances directly, although the Mesh declares no route to them.
func GapsAfter(st *state.State, old, ix *policy.Index, proxy func(instance string) *ztv1.Proxy, sees func(namespaces ...string) bool) (out []Gap) {
	if ix.Networks() == nil && old.Networks() == nil {
		return nil
	}
	f := &gapFinder{Map: NewMap(ix, Gateways(st, ix)), st: st, reached: map[reachKey]reach{}, gaps: map[gapKey]*Gap{}}
	if !ix.SameNetworks(old) {
		f.old = new(NewMap(old, Gateways(st, old)))
	}
	edges := 0
	ix.WorkloadsAndGateways(func(w *policy.Workload) bool {
		var callers []changedCaller
		for i := range st.InstancesOf(w.Ref.String()) {
			p := proxy(i.Id)
			c := changedCaller{Caller{In(ix).Of(i), p.GetCrossesNetworks()}, In(old).Of(i)}
			if p.GetConnected() && !slices.Contains(callers, c) {
				callers = append(callers, c)
			}
		}
		if callers == nil {
			return true
		}
		for _, d := range ix.Destinations(w.Ref) {
			if edges++; sees(w.Ref.Namespace, d.Service.Namespace) {
				f.examine(w.Ref, callers, d)
			}
		}
		return edges < maxEdges
	})
	for _, g := range slices.Collect(maps.Values(f.gaps)) {
		slices.SortFunc(g.Callers, spec.Ref.Compare)
		g.Callers = slices.Compact(g.Callers)
		out = append(out, *g)
	}
	slices.SortFunc(out, func(a, b Gap) int {
		return cmp.Or(a.Service.Compare(b.Service), cmp.Compare(a.Port, b.Port), cmp.Compare(a.Problem, b.Problem))
	})
	return out
}

type gapFinder struct {
	Map
	old     *Map // nil unless the networks have changed
	st      *state.State
	reached map[reachKey]reach
	gaps    map[gapKey]*Gap
}

// A changedCaller is a Caller together with its network in the old index.
type changedCaller struct {
	Caller
	was *policy.Network
}

type reachKey struct {
	changedCaller
	service spec.Ref
	port    uint32
}

// reach holds the results of Map.Reach. It is limited if the callers use gateways and a rule of the port has sourceCIDRs.
type reach struct {
	Obstacle
	limited bool
}

type gapKey struct {
	service       spec.Ref
	port, problem string
}

// examine records the gaps between the instances of a workload and one of its destinations.
func (f *gapFinder) examine(workload spec.Ref, callers []changedCaller, d policy.Destination) {
	members := d.Members
	if members == nil {
		members = []spec.Ref{d.Service}
	}
	for _, c := range callers {
		key := reachKey{c, d.Service, d.Port.Number}
		r, known := f.reached[key]
		if !known {
			r = f.reach(c, members, d.Port)
			f.reached[key] = r
		}
		if r.limited {
			r.Obstacle = f.SourceObstacle(workload, members[0], d.Port.Name)
		}
		if r.Cause == 0 {
			continue
		}
		at := gapKey{d.Service, d.Port.Name, r.Problem}
		if f.gaps[at] == nil {
			rules := f.ix.RulesFor(policy.ID(f.ix.TrustDomain(), workload), members[0], d.Port.Name)
			if len(rules) == 0 { // the caller may only request access
				continue
			}
			f.gaps[at] = &Gap{Service: d.Service, Port: d.Port.Name, Grant: rules[0].Grant, Obstacle: r.Obstacle}
		}
		f.gaps[at].Callers = append(f.gaps[at].Callers, workload)
	}
}

func (f *gapFinder) reach(from changedCaller, members []spec.Ref, port *policy.Port) reach {
	var instances []*logv1.Instance
	for _, member := range members {
		for i := range f.st.InstancesOf(member.String()) {
			if state.Serving(i) {
				instances = append(instances, i)
			}
		}
	}
	o, tunneled := f.Reach(from.Caller, instances, port.Number)
	if o.Cause == 0 && !tunneled && f.old != nil {
		o = f.removedGateway(from, instances, port.Number)
	}
	return reach{o, tunneled && slices.ContainsFunc(f.ix.Rules(members[0], port.Name), func(r policy.Rule) bool { return r.Sources != nil })}
}

// removedGateway returns an obstacle if a caller used to reach the instances only through gateways, and now has neither a
// gateway nor a declared route to any of them.
func (f *gapFinder) removedGateway(from changedCaller, instances []*logv1.Instance, port uint32) Obstacle {
	before := Caller{from.was, from.Crosses}
	if _, tunneled := f.old.Reach(before, instances, port); !tunneled || slices.ContainsFunc(instances, func(to *logv1.Instance) bool {
		if f.Tunneled(from.Caller, to) {
			return f.Obstacle(from.Caller, to, port).Cause == 0
		}
		n := In(f.ix).Of(to)
		return n != nil && (slices.Contains(n.ReachableFrom, from.Network.Name) || n == from.Network && n.Name != spec.DefaultNetwork)
	}) {
		return Obstacle{}
	}
	reached := instances[slices.IndexFunc(instances, func(to *logv1.Instance) bool { return f.old.Obstacle(before, to, port).Cause == 0 })]
	return Obstacle{
		GatewayRemoved, fmt.Sprintf("the calls would no longer go through the gateway of network %s", In(f.old.ix).NameOf(reached)),
		"keep the network and its gateway, unless the callers can dial the instances directly; list such a route in reachableFrom",
	}
}
