package xds

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	networkrbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/rbac/v3"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
)

// Resource is one xDS resource. It is immutable, because many proxies share it.
type Resource struct {
	Type    string // type URL
	Name    string
	Version string     // hex-encoded hash of the content; the same on every server
	Body    *anypb.Any // in a result of Prepare, possibly only a fragment; see Any

	// The tail field holds the rest of the encoded message. Proxies share the Body of a listener, whose tail is the address.
	// Workloads share the tail of a resource that has a long list (see sharedTail).
	tail    []byte
	omitted int // the approximate number of bytes that Expand adds
	// If the pieces field is set, it takes the place of the Body's value, and workloads share most of the pieces (see head).
	pieces pieces

	fallback    *Resource // see WithFallback
	arrangement string    // set for a cluster with affinity; see Arrangement
}

// Any returns the complete resource in the form that is sent to the proxy. For resources returned
// by Build, the result equals r.Body.
func (r *Resource) Any() *anypb.Any {
	out, err := Expand(r.Compact())
	if err != nil {
		panic("xds: " + err.Error()) // Expand accepts every result of addGate
	}
	return out
}

// Compact is like Any, but may return a shorter form, which the receiver must pass to Expand.
func (r *Resource) Compact() *anypb.Any {
	if len(r.tail) == 0 && r.pieces == nil {
		return r.Body
	}
	return &anypb.Any{TypeUrl: r.Body.GetTypeUrl(), Value: slices.Concat(append(slices.Clip(r.head()), r.tail)...)}
}

// Size returns the size of the complete resource in bytes. For a compact gate, the result is an estimate.
func (r *Resource) Size() int {
	return len(r.Body.GetValue()) + r.pieces.size() + len(r.tail) + r.omitted
}

// Parts returns the value of Compact's result without copying it: the pieces of the head, followed by the tail. Many resources may
// return the same tail. The caller must not modify the bytes.
func (r *Resource) Parts() (head [][]byte, tail []byte) { return r.head(), r.tail }

// Resources holds one proxy's listeners, clusters, routes and extensions, keyed by type URL and name. It does
// not include endpoints, secrets or gates. The map is immutable once built.
type Resources map[string]map[string]*Resource

// Get returns the resource with the given type and name, or nil if there is none. The receiver may be nil.
func (r *Resources) Get(typeURL, name string) *Resource {
	if r == nil {
		return nil
	}
	return (*r)[typeURL][name]
}

// All returns all resources, sorted by type URL and name.
func (r *Resources) All() []*Resource {
	if r == nil {
		return nil
	}
	var all []*Resource
	for _, byName := range *r {
		for _, res := range byName {
			all = append(all, res)
		}
	}
	slices.SortFunc(all, func(a, b *Resource) int {
		return cmp.Or(strings.Compare(a.Type, b.Type), strings.Compare(a.Name, b.Name))
	})
	return all
}

// validator is implemented by all Envoy messages (protoc-gen-validate).
type validator interface{ ValidateAll() error }

// The pack function validates m and packs it into a protobuf Any with deterministic encoding. anypb.New is
// not deterministic, and Envoy drains a listener's connections whenever the listener's bytes change.
func pack(m proto.Message) (*anypb.Any, error) {
	if v, ok := m.(validator); ok {
		if err := v.ValidateAll(); err != nil {
			return nil, fmt.Errorf("%s: %w", m.ProtoReflect().Descriptor().FullName(), err)
		}
	}
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(m)
	if err != nil {
		return nil, err
	}
	return &anypb.Any{TypeUrl: typeURL(m), Value: b}, nil
}

// typeURL returns the type URL of a message, without an allocation for the most common types.
func typeURL(m proto.Message) string {
	switch m.(type) {
	case *listenerv3.Listener:
		return ListenerType
	case *clusterv3.Cluster:
		return ClusterType
	case *corev3.TypedExtensionConfig:
		return ExtensionType
	case *endpointv3.ClusterLoadAssignment:
		return EndpointType
	}
	return "type.googleapis.com/" + string(m.ProtoReflect().Descriptor().FullName())
}

// newResource packs m into a resource with the given name.
func newResource(name string, m proto.Message) (*Resource, error) {
	body, err := pack(m)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	return &Resource{Type: body.GetTypeUrl(), Name: name, Version: version(body.GetValue()), Body: body, arrangement: arrangementOf(m)}, nil
}

// mustResource is like newResource, but panics on error. Use it only for messages that are valid for any
// input. An error in such a message indicates a bug in this package.
func mustResource(name string, m proto.Message) *Resource {
	r, err := newResource(name, m)
	if err != nil {
		panic("xds: " + err.Error())
	}
	return r
}

// fallbackPrefix starts the version of a fallback. The prefix distinguishes the fallback from a regular resource
// that has the same content.
const fallbackPrefix = "fallback-"

// WithFallback returns a copy of r that has a fallback. A proxy that rejects r receives the fallback instead.
// The fallback must have the same type and name as r, and must not allow anything that r does not allow.
func (r *Resource) WithFallback(fallback *Resource) *Resource {
	out, marked := *r, *fallback
	marked.Version = fallbackPrefix + fallback.Version
	out.fallback = &marked
	return &out
}

// Fallback returns the resource to send to a proxy that has rejected r, or nil if there is none.
func (r *Resource) Fallback() *Resource { return r.fallback }

// IsFallback reports whether r is the result of another resource's Fallback method.
func (r *Resource) IsFallback() bool { return strings.HasPrefix(r.Version, fallbackPrefix) }

// Digest hashes a map of resource names to versions and returns the hash as 32 hex digits.
//
// The hash omits the versions of the listeners that Envoy updates in place, such as public listeners, because it keeps reporting
// the old version. Such an update is active as soon as Envoy has ACKed it and the listener is not warming.
func Digest(versions map[string]string) string {
	return DigestSorted(func(yield func(name, version string) bool) {
		for _, name := range slices.Sorted(maps.Keys(versions)) {
			if !yield(name, versions[name]) {
				return
			}
		}
	})
}

// DigestSorted is like Digest for a sequence of names and versions that is sorted by name.
func DigestSorted(versions iter.Seq2[string, string]) string {
	const chunk = 1 << 10
	h, text := sha256.New(), make([]byte, 0, 2*chunk)
	for name, version := range versions {
		if updatesInPlace(name) {
			version = ""
		}
		if text = append(append(append(append(text, name...), 0), version...), '\n'); len(text) >= chunk {
			h.Write(text)
			text = text[:0]
		}
	}
	h.Write(text)
	return hex.EncodeToString(h.Sum(nil)[:16])
}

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

// A resource can be assembled from encoded fields, which many workloads share. The result must have the same bytes as
// Go's encoder would produce, which writes the fields of a message in the order of their numbers.

// pieces holds an encoded message, or some of its fields, in consecutive pieces. The pieces must not be modified.
type pieces [][]byte

func (p pieces) size() (n int) {
	for _, piece := range p {
		n += len(piece)
	}
	return n
}

// join returns the bytes of all pieces, which must not be modified.
func (p pieces) join() []byte {
	if len(p) == 1 {
		return p[0]
	}
	return slices.Concat(p...)
}

// minPieced is the size in bytes from which a resource refers to shared pieces instead of copying them.
const minPieced = 512

// piecedResource returns the resource that consists of the pieces. Its version is the same as from newResource.
func (b *builder) piecedResource(typeURL, name string, body pieces) *Resource {
	return b.withPieces(&Resource{Type: typeURL, Name: name, Version: version(body...)}, body)
}

// withPieces sets the body of a new resource, and returns the resource.
func (b *builder) withPieces(r *Resource, body pieces) *Resource {
	r.Body = &anypb.Any{TypeUrl: r.Type}
	if b.cache == nil || len(body) == 1 || body.size() < minPieced {
		r.Body.Value = body.join()
	} else {
		r.pieces = body
	}
	return r
}

// head returns the encoding of r without its tail.
func (r *Resource) head() pieces {
	if r.pieces != nil {
		return r.pieces
	}
	return pieces{r.Body.GetValue()}
}

// sharedTail is the end of an encoded resource. Many workloads have the same tail after their own fields.
type sharedTail struct {
	bytes []byte
	hash  string
}

func newSharedTail(bytes []byte) *sharedTail { return &sharedTail{bytes, version(bytes)} }

// tailedResource returns the resource that consists of the head and the tail. It neither copies nor reads the tail.
func tailedResource(typeURL, name string, head []byte, tail *sharedTail) *Resource {
	return &Resource{
		Type: typeURL, Name: name, Version: version(head, []byte(tail.hash)), Body: &anypb.Any{TypeUrl: typeURL, Value: head}, tail: tail.bytes,
	}
}

// encode validates a message and returns its encoding.
func (b *builder) encode(m proto.Message) []byte { return b.any(m).GetValue() }

// openField appends a length-delimited field to an encoded message. The value consists of the given start, and of the
// given number of bytes that will follow the result.
func openField(message []byte, number protowire.Number, start []byte, following int) []byte {
	out := protowire.AppendTag(slices.Grow(slices.Clip(message), len(start)+8), number, protowire.BytesType)
	return append(protowire.AppendVarint(out, uint64(len(start)+following)), start...)
}

// stringField returns an encoded field.
func stringField(number protowire.Number, value string) []byte {
	return openField(nil, number, []byte(value), 0)
}
