package xds

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	networkrbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/rbac/v3"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
)

// Envoy needs a matcher with its own runtime key for each caller of each port. A server holds a gate with a large set in a
// compact form instead, in which all ports share the list of callers:
//
//	the length of the following message, as a varint
//	the ECDS resource of the gate, in which the first member stands for the whole set
//	the IDs of all members, sorted and separated by newlines
//
// Expand copies the entry of the first member for the others. It runs in the agent if the agent supports it, and otherwise in the
// server just before the gate is sent. Envoy rejects the compact form, because it does not know the type.
const (
	compactGateType = "ztmesh.dev/compact-gate"
	minCompactGate  = 32  // members
	gateEntrySize   = 340 // the approximate size of an expanded entry without its ID, in bytes
)

// gateMembers holds the IDs that a GateSet stands for.
type gateMembers struct {
	ids  []string // sorted
	text sharedTail
}

// addGate adds the gate of a port.
func (b *builder) addGate(in *Inbound) {
	name := GateName(b.c.Workload, in.Name)
	if len(in.GateSet) < minCompactGate {
		b.addExtension(name, b.gate(in))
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
	b.addWithTail(ExtensionType, name, head, members.text)
	r := b.out[ExtensionType][name]
	r.Body.TypeUrl, r.omitted = compactGateType, len(members.ids)*gateEntrySize
}

// Expand converts a result of Resource.Compact to the result of Resource.Any.
func Expand(resource *anypb.Any) (*anypb.Any, error) {
	if resource.GetTypeUrl() != compactGateType {
		return resource, nil
	}
	model, n := protowire.ConsumeBytes(resource.Value)
	if n < 0 {
		return nil, fmt.Errorf("compact gate: %w", protowire.ParseError(n))
	}
	var extension corev3.TypedExtensionConfig
	var filter networkrbacv3.RBAC
	if err := errors.Join(proto.Unmarshal(model, &extension), extension.GetTypedConfig().UnmarshalTo(&filter)); err != nil {
		return nil, fmt.Errorf("compact gate: %w", err)
	}
	err := addMembers(&filter, extension.Name, strings.Split(string(resource.Value[n:]), "\n"))
	if err == nil {
		extension.TypedConfig, err = pack(&filter)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", extension.Name, err)
	}
	return pack(&extension)
}

// addMembers adds the members of a set to the named gate, which already has an entry for the first one.
//
// The entries differ only in their ID and their runtime key, so addMembers copies one encoded entry instead of building, validating
// and encoding a message for each member. The copies are unknown fields of the map's message, which the encoder appends.
func addMembers(filter *networkrbacv3.RBAC, name string, ids []string) error {
	workloads := filter.GetMatcher()
	if workloads.GetMatcherList() != nil { // see portGate
		workloads = workloads.GetOnNoMatch().GetMatcher()
	}
	entries := workloads.GetMatcherTree().GetExactMatchMap()
	model, err := proto.MarshalOptions{Deterministic: true}.Marshal(entries.GetMap()[ids[0]])
	if err != nil {
		return err
	}
	parts := strings.Split(name, "/") // see GateName
	if len(parts) != 4 {
		return errors.New("the name does not identify a port")
	}
	keys := GateKeys(parts[1]+"/"+parts[2], parts[3], ids)
	before, after, found := bytes.Cut(model, []byte(keys[0]))
	if !found {
		return errors.New("the gate has no entry for the first member of its set")
	}
	const entryField, keyField, valueField = 1, 1, 2 // of MatchMap, and of each entry of a map
	encoded := make([]byte, 0, len(ids)*(len(model)+len(ids[0])+32))
	for i := 1; i < len(ids); i++ {
		size := protowire.SizeTag(keyField) + protowire.SizeBytes(len(ids[i])) + protowire.SizeTag(valueField) + protowire.SizeBytes(len(model))
		encoded = protowire.AppendVarint(protowire.AppendTag(encoded, entryField, protowire.BytesType), uint64(size))
		encoded = protowire.AppendString(protowire.AppendTag(encoded, keyField, protowire.BytesType), ids[i])
		encoded = protowire.AppendVarint(protowire.AppendTag(encoded, valueField, protowire.BytesType), uint64(len(model)))
		encoded = append(append(append(encoded, before...), keys[i]...), after...)
	}
	entries.ProtoReflect().SetUnknown(encoded)
	return nil
}
