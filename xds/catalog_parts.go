package xds

import (
	"encoding/json"
	"slices"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	listenerstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/set_filter_state/v3"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
)

// settingsKey returns a string that identifies a Config.
func settingsKey(c *Config) string {
	text, err := json.Marshal(c)
	if err != nil {
		panic("xds: " + err.Error()) // the settings consist of strings, numbers and lists
	}
	return version(text)
}

// routeSettings returns the settings that the routes and targets of a long list depend on.
func (c *Config) routeSettings() *Config {
	i := &c.Interception
	return &Config{ByAddress: c.ByAddress, Interception: Interception{Mode: i.Mode, Virtual: i.Virtual, RefuseOthers: i.RefuseOthers}}
}

// fromCatalog returns an immutable value that depends only on a catalog's list, the host features and the given settings.
//
// Without a catalog, the build function receives all of b.c, so TestCatalogs fails if it reads any other field.
func fromCatalog[L, T any](b *builder, k *catalog[L], kind string, settings *Config, build func(*builder) T) T {
	if k == nil {
		return build(b)
	}
	return remember(&k.memo, cacheKey{kind, settingsKey(settings), b.host}, func() (T, bool) {
		own := &builder{c: new(*settings), host: b.host, cache: b.cache}
		switch any(k).(type) {
		case *catalog[[]Destination]:
			own.c.Destinations = b.c.Destinations
		case *catalog[Kubernetes]:
			own.c.Kubernetes = b.c.Kubernetes
		}
		value := build(own)
		b.errs = append(b.errs, own.errs...)
		return value, len(own.errs) == 0
	})
}

// sharedTail is the end of an encoded resource. Many workloads have the same tail after their own fields.
type sharedTail struct {
	bytes []byte
	hash  string
}

func newSharedTail(bytes []byte) sharedTail { return sharedTail{bytes, version(bytes)} }

// addWithTail adds the resource that consists of the head and the tail. It neither copies nor reads the tail.
func (b *builder) addWithTail(typeURL, name string, head []byte, tail sharedTail) {
	b.addResource(&Resource{
		Type: typeURL, Name: name, Version: version(head, []byte(tail.hash)), Body: &anypb.Any{TypeUrl: typeURL, Value: head}, tail: tail.bytes,
	})
}

// encode validates a message and returns its encoding.
func (b *builder) encode(m proto.Message) []byte { return b.any(m).GetValue() }

// openField appends a length-delimited field to an encoded message. The value consists of the given start, and of the
// given number of bytes that will follow the result.
func openField(message []byte, number protowire.Number, start []byte, following int) []byte {
	out := protowire.AppendTag(slices.Clip(message), number, protowire.BytesType)
	return append(protowire.AppendVarint(out, uint64(len(start)+following)), start...)
}

// stringField returns an encoded field.
func stringField(number protowire.Number, value string) []byte {
	return openField(nil, number, []byte(value), 0)
}

// sharesHosts reports whether a list with the given length is long enough for shared virtual hosts and shared tails.
func (b *builder) sharesHosts(length int) bool { return b.loadsOnDemand() && length > maxUnshared }

// encodeHosts returns the encoded virtual hosts and tables for a route configuration that matches the given header.
func (b *builder) encodeHosts(header string, plan func(*builder) []plannedHost) []byte {
	anonymous := &builder{c: new(*b.c), host: b.host, cache: b.cache}
	anonymous.c.Workload = "this workload" // appears in denials
	rc := &routev3.RouteConfiguration{}
	anonymous.addSharedHosts(rc, header, plan(anonymous))
	b.errs = append(b.errs, anonymous.errs...)
	return b.encode(rc)
}

// addRoutes adds a route configuration, together with the planned virtual hosts for a list with the given length.
func addRoutes[L any](b *builder, k *catalog[L], length int, rc *routev3.RouteConfiguration, plan func(*builder) []plannedHost) {
	if !b.sharesHosts(length) {
		rc.VirtualHosts = append(separateHosts(plan(b)), rc.VirtualHosts...)
		b.add(rc.Name, rc)
		return
	}
	b.addWithTail(RouteType, rc.Name, b.encode(rc), fromCatalog(b, k, "routes "+rc.Name, b.c.routeSettings(), func(b *builder) sharedTail {
		return newSharedTail(b.encodeHosts(rc.VhostHeader, plan))
	}))
}

// stateValues lists the values that a listener filter sets.
type stateValues = []*setstatev3.FilterStateValue

// addTargets adds the configuration of a targetFilter, which sets the workload's own values and then those for a list with the
// given length.
func addTargets[L any](b *builder, k *catalog[L], length int, name string, own stateValues, listed func(*builder) stateValues) {
	if !b.sharesHosts(length) {
		b.addExtension(name, &listenerstatev3.Config{OnAccept: append(own, listed(b)...)})
		return
	}
	tail := fromCatalog(b, k, "targets "+name, b.c.routeSettings(), func(b *builder) sharedTail {
		return newSharedTail(b.encode(&listenerstatev3.Config{OnAccept: listed(b)}))
	})
	const first, second = 1, 2 // the type URL and value of an Any, and the name and configuration of a TypedExtensionConfig
	filter := b.any(&listenerstatev3.Config{OnAccept: own})
	packed := openField(stringField(first, filter.TypeUrl), second, filter.Value, len(tail.bytes))
	b.addWithTail(ExtensionType, name, openField(stringField(first, name), second, packed, len(tail.bytes)), tail)
}

// openHostsMetadata returns the metadata field of a RouteConfiguration. The value of interceptHosts has the given length, and
// must follow the result. The function modifies m.
func (b *builder) openHostsMetadata(m *corev3.Metadata, length int) []byte {
	const entries, key, value, stringValue = 1, 1, 2, 3 // of Metadata and Struct, of a map entry, and of Value
	settings := m.FilterMetadata[nodeMetadata]
	delete(m.FilterMetadata, nodeMetadata)
	delete(settings.Fields, interceptHosts)
	withEntry := func(others proto.Message, name string, start []byte) []byte {
		return openField(b.encode(others), entries, openField(stringField(key, name), value, start, length), length)
	}
	hosts := withEntry(settings, interceptHosts, openField(nil, stringValue, nil, length))
	return openField(nil, routeMetadataField, withEntry(m, nodeMetadata, hosts), length)
}
