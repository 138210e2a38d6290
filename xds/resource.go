package xds

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"hash"
	"slices"
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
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
	if len(r.tail) == 0 {
		return r.Body
	}
	return &anypb.Any{TypeUrl: r.Body.GetTypeUrl(), Value: slices.Concat(r.Body.GetValue(), r.tail)}
}

// Size returns the size of the complete resource in bytes. For a compact gate, the result is an estimate.
func (r *Resource) Size() int { return len(r.Body.GetValue()) + len(r.tail) + r.omitted }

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

// The version function returns the hash that identifies a resource's bytes. If two versions of a resource had
// the same hash, a proxy would not receive the update. The function therefore keeps 128 bits of SHA-256,
// which is enough to prevent an attacker from causing a collision by choosing names.
func version(parts ...[]byte) string {
	sum := sha256.New()
	for _, b := range parts {
		sum.Write(b)
	}
	return versionOf(sum)
}

func versionOf(sum hash.Hash) string { return hex.EncodeToString(sum.Sum(nil)[:16]) }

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
