package xds

import (
	"slices"
	"strings"

	networkinputv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/common_inputs/network/v3"
)

// A gateway has the identity of a workload, but only a rule that lists this identity may allow it. Excluding the
// Entrances from Callers.Any and Callers.Prefixes is not enough, because Envoy updates a port's gate and policy at
// different moments. The gate could admit a gateway that the policy does not know yet, or no longer knows.
//
// A gateway therefore marks its connections in the SNI. The gate admits a gateway only with that mark, and every version
// of the policy treats a marked connection as a gateway's. Listeners of earlier releases cannot read the SNI, so the
// gateway also marks each request with a header. A workload that uses either mark only loses access.
//
// On a TCP port, gateways have a filter chain and a gate of their own (see tunnelChain).
const (
	entranceLabel  = "_gateway." // no service has this name, because it is not a DNS label
	entranceHeader = "x-ztmesh-gateway"
)

// readsServerName reports whether all inbound listeners of the proxy have a TLS inspector.
func (b *builder) readsServerName() bool { return b.marksPeers() || b.host.CountsTraffic }

// markedByGateway matches the traffic that has a gateway's mark.
func (b *builder) markedByGateway() *predicate {
	if !b.readsServerName() {
		return b.matches(b.headerInput(entranceHeader), fullMatch(".+"))
	}
	return b.matches(b.typedConfig("sni", &networkinputv3.ServerNameInput{}), containing(entranceLabel))
}

// isEntrance reports whether an identity belongs to one of the port's gateways.
func (in *Inbound) isEntrance(id string) bool {
	return slices.ContainsFunc(in.Entrances, func(e Entrance) bool { return slices.Contains(e.IDs, id) })
}

// splitGate separates the gate entries of workloads from those of gateways.
func (in *Inbound) splitGate() (workloads, gateways []GateEntry) {
	if len(in.Entrances) == 0 {
		return in.Gate, nil
	}
	for _, g := range in.Gate {
		if in.isEntrance(g.ID) {
			gateways = append(gateways, g)
		} else {
			workloads = append(workloads, g)
		}
	}
	return workloads, gateways
}

// portGate returns the matcher of the gate in a port's main filter chain.
func (b *builder) portGate(in *Inbound) *onMatch {
	if len(in.GateSet) > 0 {
		in = b.withGateEntries(in)
	}
	workloads, gateways := in.splitGate()
	switch {
	case gateways == nil || !in.Protocol.IsHTTP():
		return b.gateMatcher(workloads)
	case !b.readsServerName():
		return b.gateMatcher(in.Gate)
	}
	return asOnMatch(matcherList(b.gateMatcher(workloads), &fieldMatch{Predicate: b.markedByGateway(), OnMatch: b.gateMatcher(gateways)}))
}

// entranceCallers returns one predicate for each identity of the port's gateways.
func (b *builder) entranceCallers(in *Inbound) []*predicate {
	var out []*predicate
	for _, e := range in.Entrances {
		for _, id := range e.IDs {
			out = append(out, b.matches(b.callerInput(), equals(id)))
		}
	}
	return out
}

// separateGateways compiles rules with the lower function, in such a way that Callers.Any and Callers.Prefixes never
// match a gateway. The function's result must decide every request.
func (b *builder) separateGateways(in *Inbound, rules []Rule, lower func([]Rule) *onMatch) *onMatch {
	if !slices.ContainsFunc(rules, func(r Rule) bool { return r.Callers.Any || len(r.Callers.Prefixes) > 0 }) {
		return lower(rules)
	}
	return asOnMatch(matcherList(lower(rules), &fieldMatch{
		Predicate: anyOf(append(b.entranceCallers(in), b.markedByGateway())...),
		OnMatch:   lower(in.gatewayRules(rules)),
	}))
}

// gatewayRules returns the rules that list one of the port's gateways, without their other callers.
func (in *Inbound) gatewayRules(rules []Rule) []Rule {
	if len(in.Entrances) == 0 {
		return nil
	}
	var out []Rule
	for _, r := range rules {
		r.Callers = Callers{IDs: slices.DeleteFunc(slices.Clone(r.Callers.IDs), func(id string) bool { return !in.isEntrance(id) })}
		if len(r.Callers.IDs) > 0 {
			out = append(out, r)
		}
	}
	return out
}

// entranceHosts returns the hosts of all gateways of the port.
func (in *Inbound) entranceHosts() []string {
	var hosts []string
	for _, e := range in.Entrances {
		hosts = slices.Concat(hosts, e.Hosts, e.IdleHosts)
	}
	return hosts
}

// canonicalEntrances returns a deep copy of the entrances with every list in canonical order.
func canonicalEntrances(entrances []Entrance) []Entrance {
	out := slices.SortedFunc(slices.Values(entrances), func(a, b Entrance) int { return strings.Compare(a.Gateway, b.Gateway) })
	for i := range out {
		out[i].IDs, out[i].Hosts, out[i].IdleHosts = sortedSet(out[i].IDs), sortedSet(out[i].Hosts), sortedSet(out[i].IdleHosts)
	}
	return out
}
