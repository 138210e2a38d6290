package xds

import (
	"fmt"
	"slices"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	fractionv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/input_matchers/runtime_fraction/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// gate returns the network filter that decides which identities may connect to a port. The filter looks up
// the caller in a map of identities, and then checks a runtime key that belongs to that caller:
//
//	caller = spiffe://td/ns/shop/sa/web  if runtime zt.1f… is 100% (its default) → ALLOW
//	otherwise                                                                   → DENY
//
// The runtime key makes it possible to revoke access for open connections, whereas removing the caller from
// the map would deny only new connections. Envoy evaluates the filter on every read, so setting the key to 0
// terminates the caller's open connections within milliseconds, without affecting other callers.
func (b *builder) gate(in *Inbound) proto.Message { return gateFilter(b.portGate(in)) }

// gateMatcher returns the matcher of a gate.
func (b *builder) gateMatcher(gate []GateEntry) *onMatch {
	entries := make(map[string]*onMatch, len(gate))
	for _, g := range gate {
		entries[g.ID] = asOnMatch(matcherList(nil, &fieldMatch{
			Predicate: b.gateOpen(g.Key),
			OnMatch:   b.action(actionGate, rbacv3.RBAC_ALLOW),
		}))
	}
	return b.byExact(b.callerInput(), entries, b.action(ActionDefault, rbacv3.RBAC_DENY))
}

// gateFilter returns a filter that evaluates a matcher whenever the client sends data.
func gateFilter(m *onMatch) proto.Message {
	rbac := denyAllNetwork()
	rbac.Rules, rbac.Matcher = nil, asMatcher(m)
	return rbac
}

func (b *builder) gateOpen(key string) *predicate {
	return b.customMatch(b.callerInput(), "open", &fractionv3.RuntimeFraction{RuntimeFraction: &corev3.RuntimeFractionalPercent{
		DefaultValue: &typev3.FractionalPercent{Numerator: 100, Denominator: typev3.FractionalPercent_HUNDRED},
		RuntimeKey:   key,
	}})
}

// gateMembers holds the IDs that a GateSet stands for.
type gateMembers struct {
	ids  []string // sorted
	text *sharedTail
}

// addGate adds the gate of a port.
func (b *builder) addGate(in *Inbound) {
	name := GateName(b.c.Workload, in.Name)
	if len(in.GateSet) < minCompactGate {
		addSharedFor(b, "gate", in, func(_ *Config, h *holes) *Inbound { return in.gateStandIn(h) }, func(b *builder, in *Inbound) {
			b.addExtension(GateName(b.c.Workload, in.Name), b.gate(in))
		})
		return
	}
	members := fromCatalog(b, b.catalogs.callers[in.Name], "members", &Config{TrustDomain: b.c.TrustDomain, Aliases: b.c.Aliases}, func(b *builder) (m gateMembers) {
		for _, g := range b.withGateEntries(&Inbound{Name: in.Name, GateSet: in.GateSet}).Gate {
			m.ids = append(m.ids, g.ID)
		}
		m.text = newSharedTail([]byte(strings.Join(m.ids, "\n")))
		return m
	})
	isMember := func(id string) bool {
		_, found := slices.BinarySearch(members.ids, id)
		return found
	}
	if slices.ContainsFunc(in.Gate, func(g GateEntry) bool { return isMember(g.ID) }) ||
		slices.ContainsFunc(in.Entrances, func(e Entrance) bool { return slices.ContainsFunc(e.IDs, isMember) }) {
		b.addExtension(name, b.gate(in)) // reports the duplicate, or separates the gateway from the workloads
		return
	}
	model := *in
	model.GateSet, model.Gate = nil, append(slices.Clip(in.Gate), GateEntry{ID: members.ids[0], Key: GateKey(b.c.Workload, in.Name, members.ids[0])})
	head := protowire.AppendBytes(nil, b.encode(&corev3.TypedExtensionConfig{Name: name, TypedConfig: b.any(b.gate(&model))}))
	r := tailedResource(ExtensionType, name, head, members.text)
	r.Body.TypeUrl, r.omitted = compactGateType, len(members.ids)*gateEntrySize
	b.addCached(r)
}

// gateStandIn returns a stand-in that all ports share whose gates have the same number of workloads.
func (in *Inbound) gateStandIn(h *holes) *Inbound {
	h.unfit = len(in.GateSet)+len(in.Entrances) > 0 // the keys of a set are hashes, and the gates of gateways are rare
	out := &Inbound{Name: h.of(in.Name), Gate: sortedBy(in.Gate, func(a, b GateEntry) int { return strings.Compare(a.ID, b.ID) })}
	for i, g := range out.Gate {
		out.Gate[i] = GateEntry{ID: h.of(g.ID), Key: h.of(g.Key)}
	}
	return out
}

// withGateEntries returns a copy of a port whose Gate includes the members of its GateSet. It also validates the set.
// Config.Validate does not, because its cost must not depend on the size of a set that every port of a mesh may share.
func (b *builder) withGateEntries(in *Inbound) *Inbound {
	prefix := namespacesPrefix(b.c.TrustDomain)
	for _, id := range in.GateSet {
		if !isWorkloadID(prefix, id) {
			b.errs = append(b.errs, fmt.Errorf("inbound %s: gate set: %q is not a workload of trust domain %s", in.Name, id, b.c.TrustDomain))
		}
	}
	out := *in
	out.Gate, out.GateSet = b.c.GateEntries(in), nil
	for i := 1; i < len(out.Gate); i++ {
		if id := out.Gate[i].ID; id == out.Gate[i-1].ID {
			b.errs = append(b.errs, fmt.Errorf("inbound %s: gate set: %q appears twice", in.Name, id))
		}
	}
	return &out
}
