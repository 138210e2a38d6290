package xds

import (
	"encoding/json"
	"reflect"
	"slices"
	"strings"
	"sync"
	"weak"

	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
)

// A Cache holds the messages that the configurations of many workloads have in common, so that they are built,
// validated, encoded and hashed once. A Cache never changes the result of a build.
type Cache struct {
	lock   Locker // guards the maps
	recent map[cacheKey]any
	older  map[cacheKey]any // dropped when recent is full
}

// Locker is a mutual exclusion lock, such as a *sync.Mutex.
type Locker interface {
	Lock()
	Unlock()
}

type cacheKey struct {
	kind, name string
	host       HostFeatures
}

// cacheGeneration is the number of entries after which a Cache drops the entries that it has not used since it last
// did so. A Cache holds at most twice this number.
const cacheGeneration = 4096

// NewCache returns an empty Cache. The lock makes it safe for concurrent use, and must have no other purpose.
func NewCache(lock Locker) *Cache { return &Cache{lock: lock, recent: map[cacheKey]any{}} }

func (c *Cache) load(key cacheKey) any {
	c.lock.Lock()
	defer c.lock.Unlock()
	value := c.recent[key]
	if value == nil {
		if value = c.older[key]; value != nil {
			c.storeLocked(key, value)
		}
	}
	return value
}

func (c *Cache) store(key cacheKey, value any) {
	c.lock.Lock()
	defer c.lock.Unlock()
	c.storeLocked(key, value)
}

func (c *Cache) storeLocked(key cacheKey, value any) {
	if len(c.recent) >= cacheGeneration {
		c.recent, c.older = map[cacheKey]any{}, c.recent
	}
	c.recent[key] = value
}

// cacheEntry holds a value and the input that it was built from. It is immutable.
type cacheEntry[T any] struct {
	input any
	value T
}

// loadFor returns the cached value for a key, provided that the value was built from an equal input.
func loadFor[T any](c *Cache, key cacheKey, input any) (T, bool) {
	entry, ok := c.load(key).(cacheEntry[T])
	return entry.value, ok && reflect.DeepEqual(entry.input, input)
}

// cachedFor returns the immutable value that the build function derives from the needed Config. The builder must have a
// Cache.
func cachedFor[T any](b *builder, kind, name string, needed *Config, build func(*builder) T) T {
	key := cacheKey{kind, name, b.host}
	value, ok := loadFor[T](b.cache, key, needed)
	if !ok {
		own := &builder{c: needed, host: b.host, cache: b.cache, out: Resources{}}
		value = build(own)
		if b.errs = append(b.errs, own.errs...); len(own.errs) == 0 {
			b.cache.store(key, cacheEntry[T]{needed, value})
		}
	}
	return value
}

// addShared adds resources and listeners that are the same for many workloads. The needed parameter is b.c without the
// fields that the build function does not read. A cached result is used only if it was built from an equal Config.
//
// Without a cache, the build function receives all of b.c, so TestCache fails if it reads one of the omitted fields.
func (b *builder) addShared(kind, name string, needed *Config, build func(*builder)) {
	if b.cache == nil {
		build(b)
		return
	}
	result := cachedFor(b, kind, name, needed, func(b *builder) builtPart {
		build(b)
		return builtPart{b.out.All(), b.listeners, b.stored}
	})
	for _, r := range result.resources {
		b.addResource(r)
	}
	for _, l := range result.listeners {
		b.listeners = append(b.listeners, new(*l)) // Prepared.Intern modifies the listener
	}
}

// withoutOwnFields returns a copy of c without the fields that usually differ between workloads. If identified is
// true, the copy keeps the workload's name and identity.
func (c *Config) withoutOwnFields(identified bool) *Config {
	out := *c
	out.Inbound, out.Destinations, out.TCPCalls, out.Egress, out.UngrantedEgress = nil, nil, nil, nil, nil
	out.Providers, out.StripHeaders, out.Interception.Served, out.Kubernetes.Exposed = nil, nil, nil, nil
	out.InstanceCA = nil
	if !identified {
		out.Workload, out.ID = "", ""
	}
	return &out
}

// addSharedListener adds a listener that does not depend on the workload's ports and grants.
func (b *builder) addSharedListener(name string, build func(*builder)) {
	b.addShared("listener", name, b.c.withoutOwnFields(b.c.Tracing != nil), build) // spans name the workload
}

// cached returns an immutable value that depends only on its kind, its name and the host features. The builder that is
// passed to the build function has no Config.
func cached[T any](b *builder, kind, name string, build func(*builder) T) T {
	key := cacheKey{kind, name, b.host}
	if b.cache != nil {
		if value, ok := b.cache.load(key).(T); ok {
			return value
		}
	}
	bare := &builder{host: b.host, cache: b.cache}
	value := build(bare)
	if b.errs = append(b.errs, bare.errs...); b.cache != nil && len(bare.errs) == 0 {
		b.cache.store(key, value)
	}
	return value
}

// packedMessage is a message that is already packed. builder.any returns it unchanged.
type packedMessage struct{ *anypb.Any }

// sharedMessage is like cached, but packs the message. The result may only be passed to builder.any.
func (b *builder) sharedMessage(kind, name string, build func(*builder) proto.Message) proto.Message {
	return cached(b, kind, name, func(b *builder) packedMessage { return packedMessage{b.any(build(b))} })
}

// encoded returns a message that has the same encoding as m, but holds that encoding as unknown fields. Encoding the
// result only copies those bytes. The result must not be inspected or modified, and an empty T must be valid.
//
// If m is invalid, encoded returns m itself, so that the validation of the enclosing message reports the error.
func encoded[T proto.Message](m T) T {
	packed, err := pack(m)
	if err != nil {
		return m
	}
	out := m.ProtoReflect().New()
	out.SetUnknown(packed.GetValue())
	return out.Interface().(T)
}

// anonymousPort returns a Config that has only the given port, and none of the workload's names. Many workloads serve
// the same port, such as "http" on 8080. The first result is the port's name in a Cache.
func (c *Config) anonymousPort(in Inbound) (string, *Config) {
	in.Hosts, in.KubernetesHosts = nil, nil
	out := c.withoutOwnFields(false)
	out.Inbound = []Inbound{in}
	return in.Name + " " + string(in.Protocol) + " " + in.Target, out
}

// addForPort adds resources of a served port. Workloads with the same port share the resources, unless the named
// parameter indicates that the resources contain one of the workload's names.
func (b *builder) addForPort(kind string, in *Inbound, named bool, build func(*builder, *Inbound)) {
	if named || b.cache == nil {
		build(b, in)
		return
	}
	name, needed := b.c.anonymousPort(*in)
	b.addShared(kind, name, needed, func(b *builder) { build(b, &b.c.Inbound[0]) })
}

// Under a wide grant, many workloads have the same long lists of destinations, Kubernetes Services and callers. A catalog
// holds one such list and whatever has been built from it, so that the work and the memory are spent once for all of
// these workloads. Only Prepared values keep a catalog alive.
type catalog[T any] struct {
	list T // as the first Config had it
	memo
}

// A memo holds the values that have been built from a catalog's list.
type memo struct {
	lock   sync.Mutex // held while a value is built, so that concurrent builds wait for it instead of repeating the work
	values map[cacheKey]any
}

// maxVariants limits the values in a memo. A value has one variant for each combination of host features and settings.
const maxVariants = 256

// remember returns the memo's value for a key. If there is none, it calls the build function, and keeps a valid result.
func remember[T any](m *memo, key cacheKey, build func() (value T, valid bool)) T {
	m.lock.Lock()
	defer m.lock.Unlock()
	value, ok := m.values[key].(T)
	if ok {
		return value
	}
	if value, ok = build(); ok {
		if len(m.values) >= maxVariants {
			clear(m.values)
		}
		m.values[key] = value
	}
	return value
}

// recentCatalogs holds the catalogs to which a new list is compared, starting with the most recently used.
type recentCatalogs[T any] struct {
	lock sync.Mutex
	all  [8]weak.Pointer[catalog[T]]
}

// findCatalog returns the catalog of a list. Only lists with the same kind and group can share a catalog.
func findCatalog[T any](c *Cache, kind, group string, list T, equal func(a, b T) bool) *catalog[T] {
	recent := cached(&builder{cache: c}, kind, group, func(*builder) *recentCatalogs[T] { return new(recentCatalogs[T]) })
	recent.lock.Lock()
	defer recent.lock.Unlock()
	var found *catalog[T]
	at := slices.IndexFunc(recent.all[:], func(p weak.Pointer[catalog[T]]) bool {
		found = p.Value()
		return found != nil && equal(found.list, list)
	})
	if at < 0 {
		found, at = &catalog[T]{list, memo{values: map[cacheKey]any{}}}, len(recent.all)-1
	}
	copy(recent.all[1:], recent.all[:at])
	recent.all[0] = weak.Make(found)
	return found
}

// catalogs holds the catalogs of one Config. A short list has no catalog, and nor does any list without a Cache.
type catalogs struct {
	destinations *catalog[[]Destination]
	kubernetes   *catalog[Kubernetes]
	callers      map[string]*catalog[[]string] // the GateSet of each port
}

func (c *Config) namespace() string {
	namespace, _, _ := strings.Cut(c.Workload, "/")
	return namespace
}

// catalogsOf returns the catalogs of a Config. The receiver may be nil.
func (c *Cache) catalogsOf(config *Config) (out catalogs) {
	if c == nil || config.Gateway != nil {
		return out
	}
	namespace := config.namespace() // each namespace has its own short names for services
	if len(config.Destinations) > maxUnshared {
		out.destinations = findCatalog(c, "destinations", namespace, config.Destinations, equalDestinations)
	}
	if len(config.Kubernetes.Calls) > maxUnshared {
		out.kubernetes = findCatalog(c, "kubernetes", namespace, config.Kubernetes, equalKubernetes)
	}
	for i := range config.Inbound {
		if in := &config.Inbound[i]; len(in.GateSet) >= minCompactGate {
			if out.callers == nil {
				out.callers = map[string]*catalog[[]string]{}
			}
			out.callers[in.Name] = findCatalog(c, "callers", in.GateSet[0], in.GateSet, slices.Equal)
		}
	}
	return out
}

// canonical validates a Config and returns its canonical form, whose long lists belong to the catalogs. Equal lists are
// therefore the same slice, which reflect.DeepEqual does not traverse.
func (k catalogs) canonical(c *Config) (*Config, error) {
	rest := *c
	var destinations []Destination // stays nil if the list is invalid
	if k.destinations != nil {
		key := cacheKey{kind: "canonical", name: settingsKey(&Config{TrustDomain: c.TrustDomain, Aliases: c.Aliases, Federated: c.Federated})}
		destinations = remember(&k.destinations.memo, key, func() ([]Destination, bool) {
			v := newValidation(c)
			if v.destinations(c.Destinations); len(v.errs) > 0 {
				return nil, false
			}
			return canonicalDestinations(c.Destinations), true
		})
	}
	if destinations != nil {
		rest.Destinations = nil
	}
	unchecked := &rest
	if len(c.Egress)+len(c.TCPCalls) > 0 { // these are validated against the destinations
		unchecked = c
	}
	if err := unchecked.Validate(); err != nil {
		return nil, err
	}
	out := rest.canonical()
	if destinations != nil {
		out.Destinations = destinations
	}
	if k.kubernetes != nil {
		out.Kubernetes = k.kubernetes.list
	}
	for i := range out.Inbound {
		if set := k.callers[out.Inbound[i].Name]; set != nil {
			out.Inbound[i].GateSet = set.list
		}
	}
	return out, nil
}

// maxUnshared is the largest number of destinations for which a proxy has separate virtual hosts. They are cheaper for
// each request, because they need no script.
const maxUnshared = 50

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

// stateValues lists the values that a listener filter sets.
type stateValues = []*setstatev3.FilterStateValue
