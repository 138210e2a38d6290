package xds

import (
	"crypto/sha256"
	"encoding"
	"fmt"
	"strconv"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/structpb"
)

// A builder collects resources and errors. Functions that build protobuf messages record their errors in the
// builder instead of returning them.
type builder struct {
	c         *Config
	host      HostFeatures
	cache     *Cache // may be nil
	catalogs  catalogs
	listeners []*unboundListener // in the order in which they were added
	out       []addedResource    // everything except listeners and the clusters of a long list
	clusters  *clusterTable      // the clusters of a long list; may be nil
	kept      []any              // keeps catalogs alive
	errs      []error

	standIn          *standInBuffer // may be nil
	withoutTemplates bool           // set while a template is being built or checked
}

type addedResource struct {
	*Resource
	cached bool // the Cache has shared all that can be shared, so Prepared.Intern skips the resource
}

// The with method returns a builder for another Config that has collected nothing yet.
func (b *builder) with(c *Config) *builder {
	return &builder{c: c, host: b.host, cache: b.cache, standIn: b.standIn, withoutTemplates: b.withoutTemplates}
}

// addListener validates and adds a listener that has no address yet. It returns the added unboundListener,
// which the caller may modify until the configuration is complete.
//
// addListener stores a hash of the listener in the listener's metadata, so that every change forces Envoy to
// replace the listener. Otherwise, if only the filter chains changed, Envoy would update the listener in
// place and keep reporting the old version. The agent could then never confirm the new version. A replacement
// drains all connections, so a listener whose matcher follows the spec gets no hash (see updatesInPlace).
func (b *builder) addListener(l *listenerv3.Listener, port uint32, outbound bool) *unboundListener {
	if !updatesInPlace(l.Name) {
		unversioned, err := proto.MarshalOptions{Deterministic: true}.Marshal(l)
		if err != nil {
			b.errs = append(b.errs, err)
		}
		l.Metadata = &corev3.Metadata{FilterMetadata: map[string]*structpb.Struct{"ztmesh": {Fields: map[string]*structpb.Value{
			"version": structpb.NewStringValue(version(unversioned)),
		}}}}
	}
	u := &unboundListener{binding: binding{port: port, outbound: outbound}}
	b.addUnbound(u, l)
	return u
}

const listenerMetadataField = 6

// versionField returns the encoding of the metadata that addListener sets.
func versionField(version string) []byte {
	const entries, key, value, stringValue = 1, 1, 2, 3 // of Metadata and Struct, of a map entry, and of Value
	withEntry := func(name string, encoded []byte) []byte {
		return openField(nil, entries, openField(stringField(key, name), value, encoded, 0), 0)
	}
	return openField(nil, listenerMetadataField, withEntry("ztmesh", withEntry("version", stringField(stringValue, version))), 0)
}

// addUnbound validates and encodes l as the resource of u, and adds u.
func (b *builder) addUnbound(u *unboundListener, l *listenerv3.Listener) {
	body, err := pack(l)
	if err != nil {
		b.errs = append(b.errs, fmt.Errorf("%s: %w", l.GetName(), err))
	}
	b.addEncodedListener(u, l.GetName(), pieces{body.GetValue()})
}

// addEncodedListener makes an encoded listener the resource of u, and adds u.
func (b *builder) addEncodedListener(u *unboundListener, name string, body pieces) {
	sum := sha256.New()
	for _, piece := range body {
		sum.Write(piece)
	}
	var err error
	if u.hashState, err = sum.(encoding.BinaryMarshaler).MarshalBinary(); err != nil { // some FIPS builds lack hash.Cloner
		b.errs = append(b.errs, err)
	}
	u.Resource = b.withPieces(&Resource{Type: ListenerType, Name: name, Version: versionOf(sum)}, body)
	b.listeners = append(b.listeners, u)
}

// unboundListener is a listener without an address.
type unboundListener struct {
	*Resource
	binding
	hashState []byte // the state of the hash after the body, from which bind continues
	cached    bool   // see addedResource; the unboundListener itself may be shared too, and must not be modified
}

// A binding determines the address of a listener.
type binding struct {
	port     uint32
	outbound bool // whether to bind to the egress address
	// If the everywhere field is true, the listener binds to all addresses, because peers may call the
	// application on any address.
	everywhere bool
	// The peer field is a remote address, or empty. If it is set, the listener is configured with that
	// address instead of the instance's own address. The listener then receives the intercepted connections
	// that were originally sent to the remote address.
	peer string
	// The routes field names the route configuration of an HTTP listener that has a peer. A proxy that has none of the
	// listeners with this value does not get the route configuration either.
	routes string
}

// bind returns the listener's resource with its address filled in.
func (u *unboundListener) bind(address string) (*Resource, error) {
	if u.port == 0 { // internal listeners have no address
		return u.Resource, nil
	}
	if u.everywhere {
		address = anyAddress(address)
	}
	tail, err := proto.MarshalOptions{Deterministic: true}.Marshal(&listenerv3.Listener{Address: socketAddress(address, u.port)})
	if err != nil {
		return nil, fmt.Errorf("%s: %w", u.Name, err)
	}
	sum := sha256.New()
	if err := sum.(encoding.BinaryUnmarshaler).UnmarshalBinary(u.hashState); err != nil {
		return nil, fmt.Errorf("%s: %w", u.Name, err)
	}
	sum.Write(tail)
	return &Resource{Type: ListenerType, Name: u.Name, Version: versionOf(sum), Body: u.Body, pieces: u.pieces, tail: tail}, nil
}

// anyAddress returns the unspecified address (0.0.0.0 or ::) in the same IP family as address.
func anyAddress(address string) string {
	if strings.Contains(address, ":") {
		return "::"
	}
	return "0.0.0.0"
}

// listenersVersion returns a hash over all listeners, their ports and directions.
func listenersVersion(listeners []*unboundListener) string {
	text := make([]byte, 0, 1024)
	for _, u := range listeners {
		text = strconv.AppendBool(strconv.AppendBool(strconv.AppendUint(text, uint64(u.port), 10), u.outbound), u.everywhere)
		text = append(text, u.Version...)
	}
	return version(text)
}

// The any method packs a nested message into a protobuf Any and records a packing error in b.
func (b *builder) any(m proto.Message) *anypb.Any {
	if packed, ok := m.(packedMessage); ok {
		return packed.Any
	}
	if filter, ok := m.(*httprbacv3.RBAC); ok {
		m = b.withinDepth(filter)
	}
	a, err := pack(m)
	if err != nil {
		b.errs = append(b.errs, err)
		return &anypb.Any{}
	}
	return a
}

// add packs m into a resource and adds it.
func (b *builder) add(name string, m proto.Message) {
	r, err := newResource(name, m)
	if err != nil {
		b.errs = append(b.errs, err)
		return
	}
	b.addResource(r)
}

func (b *builder) addResource(r *Resource) { b.out = append(b.out, addedResource{r, false}) }

// addCached adds resources that come from the Cache, if there is one.
func (b *builder) addCached(resources ...*Resource) {
	for _, r := range resources {
		b.out = append(b.out, addedResource{r, b.cache != nil})
	}
}

// The index method adds a resource to a map by its name, which must be new.
func (b *builder) index(byName map[string]*Resource, r *Resource) {
	before := len(byName)
	if byName[r.Name] = r; len(byName) == before {
		b.errs = append(b.errs, fmt.Errorf("%s: resource was built twice", r.Name))
	}
}

// A part is a section of a configuration that can be built independently. The part's build function reads
// only the part's config field, so the result can be reused until that field changes.
type part struct {
	name   string
	config *Config
	build  func(*builder)
}

// A partName identifies a part of a configuration. The port is empty unless the part belongs to a served port.
type partName struct{ kind, port string }

// builtPart is the result of building one part of a configuration.
type builtPart struct {
	name      partName
	resources []addedResource
	listeners []*unboundListener
	clusters  *clusterTable
	kept      []any
}

// marksPeers reports whether the proxy's listeners select their plaintext chain by a mark.
func (b *builder) marksPeers() bool { return b.host.Transparent && b.host.InternalListeners }

// interceptsCalls reports whether the agent redirects the application's outbound calls through this proxy.
// Inbound calls are redirected regardless of the result whenever the agent intercepts traffic, because they
// would otherwise bypass authorization.
func (b *builder) interceptsCalls() bool {
	return b.host.Intercepts && b.c.Interception.Mode != "" && b.c.Interception.Mode != InterceptOff
}

// routesDialed reports whether the proxy has the listener that routes by the dialed address.
func (b *builder) routesDialed() bool {
	return b.host.Transparent && (b.host.Pod || b.interceptsCalls())
}

// loadsOnDemand reports whether the proxy asks its agent for missing clusters. A gateway's listeners never do.
func (b *builder) loadsOnDemand() bool {
	return b.host.OnDemand && b.c.Gateway == nil
}
