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

// Cause classifies an Obstacle.
type Cause int

// The causes of obstacles. If a service's instances have different ones, the last in this list is the easiest to remove.
const (
	NoRoute Cause = iota + 1
	Unproven
	GatewayDown
	OldCaller
	Unconfirmed
	SourceCondition
)

// An Obstacle keeps a caller from reaching an instance in another network. The zero value means that there is none.
type Obstacle struct {
	Cause   Cause
	Problem string // continues a sentence after "because"
	Hint    string
}

// A Caller describes a proxy that makes calls.
type Caller struct {
	Network *policy.Network
	Crosses bool // see xds.Features.CrossesNetworks
}

// Map finds the obstacles between the instances of a mesh.
type Map struct {
	ix       *policy.Index
	gateways map[string]Gateway
}

// NewMap returns a Map for the result of Gateways.
func NewMap(ix *policy.Index, gateways map[string]Gateway) Map { return Map{ix, gateways} }

// Tunneled reports whether a caller has no route of its own to an instance.
func (m Map) Tunneled(from Caller, to *logv1.Instance) bool {
	return !In(m.ix).Vantage(from.Network).Dials(In(m.ix).Endpoint(to))
}

// Obstacle returns what keeps a caller from reaching a port of an instance.
func (m Map) Obstacle(from Caller, to *logv1.Instance, port uint32) Obstacle {
	if !m.Tunneled(from, to) {
		return Obstacle{}
	}
	n := In(m.ix).Of(to)
	obstacle := func(cause Cause, hint, format string, args ...any) Obstacle {
		return Obstacle{cause, fmt.Sprintf(format, args...), hint}
	}
	switch {
	case n.Gateway == nil && n.DialableFrom(from.Network.Name):
		return obstacle(NoRoute, fmt.Sprintf("give network %s a gateway in the Mesh", n.Name),
			"the addresses in network %s overlap with those of network %s, and network %[1]s has no gateway", n.Name, from.Network.Name)
	case n.Gateway == nil:
		return obstacle(NoRoute, fmt.Sprintf("give network %s a gateway in the Mesh, or add %s to its reachableFrom if there is a route", n.Name, from.Network.Name),
			"network %s has no route to network %s, which has no gateway", from.Network.Name, n.Name)
	case to.Proxyless:
		return obstacle(Unproven, "run the application behind a proxy", "the gateway of network %s does not forward to proxyless instances", n.Name)
	case to.DialAddress != "":
		return obstacle(Unproven, "run the agent without --advertise, on an address that the gateway can dial",
			"the gateway of network %s does not forward to advertised addresses such as %s", n.Name, to.DialAddress)
	case !Proven(n, to):
		return obstacle(Unproven, fmt.Sprintf("add the address to the cidrs of network %s, and let the agent connect to the servers from that address, "+
			"through the gateway unless the network is routed; the servers must watch the cluster of a pod", n.Name),
			"the gateway of network %s forwards only to proven addresses in its ranges, and %s is not one", n.Name, state.DialAddress(to))
	case m.ix.IsBlocked(n.Gateway.Ref):
		return obstacle(GatewayDown, `find the Block with "ztctl get blocks", and remove it with "ztctl unblock"`, "the gateway of network %s is blocked", n.Name)
	case !m.gateways[n.Name].Up:
		return obstacle(GatewayDown, StartHint(n), "the gateway of network %s has no running instance", n.Name)
	case !from.Crosses:
		return obstacle(OldCaller, `upgrade the caller's ztagent or restart its pod; without an agent, run "ztctl bootstrap --renew" and restart Envoy; `+
			"a proxyless application needs a proxy", "the caller's proxy is too old to use the gateway of network %s, or the caller has no proxy", n.Name)
	case !slices.Contains(Relayed(m.ix, to), port):
		return obstacle(Unconfirmed, `check the instance with "ztctl check `+to.Workload+`", and upgrade its agent if that is old`,
			"the gateway of network %s forwards only to confirmed ports, and the proxy has not confirmed port %d", n.Name, port)
	}
	return Obstacle{}
}

// StartHint explains how to start the gateway of a network.
func StartHint(n *policy.Network) string {
	if len(n.Clusters) > 0 {
		return `set networkGateway.enabled=true in the Helm chart, and check "kubectl get pods -n ` + spec.NetworkGatewayAccount + `"`
	}
	return fmt.Sprintf(`start ztagent on a host in network %s, with a join token from "ztctl token create --workload %s"`, n.Name, n.Gateway.Ref)
}

// Reach returns an obstacle if a caller reaches none of the given instances on a port. The second result is true if the caller
// reaches some of them, but only through gateways.
func (m Map) Reach(from Caller, instances []*logv1.Instance, port uint32) (easiest Obstacle, tunneled bool) {
	for _, i := range instances {
		if !m.Tunneled(from, i) {
			return Obstacle{}, false
		}
		o := m.Obstacle(from, i, port)
		if tunneled = tunneled || o.Cause == 0; o.Cause > easiest.Cause {
			easiest = o
		}
	}
	if tunneled {
		return Obstacle{}, true
	}
	return easiest, false
}

// SourceObstacle returns an obstacle if all of a caller's grants for a port have sourceCIDRs. They match no call through a gateway.
func (m Map) SourceObstacle(caller, callee spec.Ref, port string) Obstacle {
	rules := m.ix.RulesFor(policy.ID(m.ix.TrustDomain(), caller), callee, port)
	if len(rules) == 0 || slices.ContainsFunc(rules, func(r policy.Rule) bool { return r.Sources == nil }) {
		return Obstacle{}
	}
	return Obstacle{SourceCondition, "the Grant has sourceCIDRs, which match no call that arrives through a network gateway", "add a Grant without sourceCIDRs for the caller"}
}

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
	return fmt.Sprintf("Grant %s allows calls to port %s of %s, but %s cannot reach any of its instances, because %s", g.Grant, g.Port, g.Service, phrase.List(callers, 3), g.Problem)
}

// maxEdges limits the pairs of a caller and a port that Gaps examines. Wide grants can yield millions, which differ little.
const maxEdges = 200_000

// Gaps returns the gaps for the connected callers, sorted by service. The proxy function returns the status of an instance's
// proxy, or nil. The "sees" function selects the pairs of a caller and a service to report.
func Gaps(st *state.State, ix *policy.Index, proxy func(instance string) *ztv1.Proxy, sees func(namespaces ...string) bool) (out []Gap) {
	if ix.Networks() == nil {
		return nil
	}
	f := &gapFinder{Map: NewMap(ix, Gateways(st, ix)), st: st, reached: map[reachKey]reach{}, gaps: map[gapKey]*Gap{}}
	edges := 0
	ix.WorkloadsAndGateways(func(w *policy.Workload) bool {
		var callers []Caller
		for i := range st.InstancesOf(w.Ref.String()) {
			p := proxy(i.Id)
			if c := (Caller{In(ix).Of(i), p.GetCrossesNetworks()}); p.GetConnected() && !slices.Contains(callers, c) {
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
	st      *state.State
	reached map[reachKey]reach
	gaps    map[gapKey]*Gap
}

type reachKey struct {
	Caller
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
func (f *gapFinder) examine(workload spec.Ref, callers []Caller, d policy.Destination) {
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

func (f *gapFinder) reach(from Caller, members []spec.Ref, port *policy.Port) reach {
	var instances []*logv1.Instance
	for _, member := range members {
		for i := range f.st.InstancesOf(member.String()) {
			if state.Serving(i) {
				instances = append(instances, i)
			}
		}
	}
	o, tunneled := f.Reach(from, instances, port.Number)
	return reach{o, tunneled && slices.ContainsFunc(f.ix.Rules(members[0], port.Name), func(r policy.Rule) bool { return r.Sources != nil })}
}
