package networks

import (
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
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
	GatewayRemoved // see GapsAfter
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
	case Blocked(m.ix, n):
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

// SourceObstacle returns an obstacle if all of a caller's grants for a port have sourceCIDRs. They match no call through a
// network gateway, unless they apply to the clients of an EdgeGateway.
func (m Map) SourceObstacle(caller, callee spec.Ref, port string) Obstacle {
	rules := m.ix.RulesFor(policy.ID(m.ix.TrustDomain(), caller), callee, port)
	if len(rules) == 0 || slices.ContainsFunc(rules, func(r policy.Rule) bool { return r.Sources == nil || r.Callers.Gateways != nil }) {
		return Obstacle{}
	}
	return Obstacle{SourceCondition, "the Grant has sourceCIDRs, which match no call that arrives through a network gateway", "add a Grant without sourceCIDRs for the caller"}
}

// ForeignAddressFix explains how an instance can register an address of its own although the servers see another one.
func ForeignAddressFix(seen, workload string) string {
	if network, isGateway := strings.CutPrefix(workload, spec.MeshNamespace+"/"); isGateway {
		return "add the host's address to the cidrs of network " + network + " in the Mesh"
	}
	return fmt.Sprintf("if the host is in a network with a gateway, pass the gateway's address to --server; if callers can dial the host, "+
		"add its address to addressCIDRs of %s; if %s forwards their calls to the host, run ztagent with --advertise %[2]s", workload, seen)
}
