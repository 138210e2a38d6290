package xds

import (
	"crypto/sha256"
	"encoding/binary"
	"math"
	"reflect"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
)

// A Cache holds what the configurations of many workloads have in common, so that it is built, validated, encoded and
// hashed once. A Cache never changes the result of a build.
//
// A Cache keeps small messages and templates (envoy_stand_in.go) for as long as they are in use and fit. It only refers to
// the catalogs (envoy_catalog.go), which may be large and live as long as the Prepared values that need them.
type Cache struct {
	lock Locker // guards the fields below

	recent     map[cacheKey]cacheEntry
	older      map[cacheKey]cacheEntry // dropped when recent is full
	recentSize int

	catalogs  map[catalogKey]catalogSlot
	sweepSize int // the length of catalogs at which the unused slots are removed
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

type cacheEntry struct {
	value any
	size  int // in bytes; 0 for a small value
}

// After this many entries or bytes, a Cache drops the entries that it has not used since it last did so. A Cache holds at
// most twice as much.
const (
	cacheGeneration     = 8192
	cacheGenerationSize = 16 << 20
)

// NewCache returns an empty Cache. The lock makes it safe for concurrent use, and must have no other purpose.
func NewCache(lock Locker) *Cache {
	return &Cache{lock: lock, recent: map[cacheKey]cacheEntry{}, catalogs: map[catalogKey]catalogSlot{}}
}

func (c *Cache) load(key cacheKey) any {
	c.lock.Lock()
	defer c.lock.Unlock()
	entry, ok := c.recent[key]
	if !ok {
		if entry, ok = c.older[key]; ok {
			c.storeLocked(key, entry)
		}
	}
	return entry.value
}

func (c *Cache) store(key cacheKey, value any, size int) {
	c.lock.Lock()
	defer c.lock.Unlock()
	c.storeLocked(key, cacheEntry{value, size})
}

func (c *Cache) storeLocked(key cacheKey, entry cacheEntry) {
	if len(c.recent) >= cacheGeneration || c.recentSize >= cacheGenerationSize {
		c.recent, c.older, c.recentSize = map[cacheKey]cacheEntry{}, c.recent, 0
	}
	c.recent[key] = entry
	c.recentSize += entry.size
}

// A digest identifies the inputs of a cached value.
type digest [sha256.Size]byte

// name returns d as the name in a key.
func (d digest) name() string { return string(d[:]) }

// fingerprint returns the digest of plain data, such as a Config. It covers every field, including those that are added in
// the future, but not the types of the inputs.
func fingerprint(inputs ...any) digest {
	h := valueHasher{used: sha256.Size}
	for _, input := range inputs {
		h.value(reflect.ValueOf(input))
	}
	return sha256.Sum256(h.buffer[:h.used])
}

// A valueHasher hashes values without allocating memory. Its buffer starts with the hash of its previous content.
type valueHasher struct {
	buffer [1024]byte
	used   int
}

func (h *valueHasher) flush() {
	sum := sha256.Sum256(h.buffer[:h.used])
	h.used = copy(h.buffer[:], sum[:])
}

func (h *valueHasher) number(n uint64) {
	if h.used+binary.MaxVarintLen64 > len(h.buffer) {
		h.flush()
	}
	h.used += binary.PutUvarint(h.buffer[h.used:], n)
}

func (h *valueHasher) flag(set bool) {
	if set {
		h.number(1)
	} else {
		h.number(0)
	}
}

func (h *valueHasher) text(s string) {
	for h.number(uint64(len(s))); h.used+len(s) > len(h.buffer); h.flush() {
		s, h.used = s[copy(h.buffer[h.used:], s):], len(h.buffer)
	}
	h.used += copy(h.buffer[h.used:], s)
}

// The value method adds an encoding of v that is not a prefix of the encoding of another value with the same type.
func (h *valueHasher) value(v reflect.Value) {
	switch v.Kind() {
	case reflect.String:
		h.text(v.String())
	case reflect.Bool:
		h.flag(v.Bool())
	case reflect.Int, reflect.Int32, reflect.Int64:
		h.number(uint64(v.Int()))
	case reflect.Uint8, reflect.Uint16, reflect.Uint32, reflect.Uint64:
		h.number(v.Uint())
	case reflect.Float64:
		h.number(math.Float64bits(v.Float()))
	case reflect.Struct:
		if v.Type() == reflect.TypeFor[time.Time]() { // its Location changes when it is first used
			t, _ := reflect.TypeAssert[time.Time](v)
			h.text(t.Format(time.RFC3339Nano))
			return
		}
		for i := range v.NumField() {
			h.value(v.Field(i))
		}
	case reflect.Pointer, reflect.Slice, reflect.Map:
		if h.flag(v.IsNil()); !v.IsNil() { // a nil list can mean "any"
			h.elements(v)
		}
	default:
		panic("xds: no fingerprint for the type " + v.Type().String())
	}
}

// The elements method adds the content of a pointer, a slice or a map with string keys.
func (h *valueHasher) elements(v reflect.Value) {
	if v.Kind() == reflect.Pointer {
		h.value(v.Elem())
		return
	}
	h.number(uint64(v.Len()))
	if v.Kind() == reflect.Slice {
		for i := range v.Len() {
			h.value(v.Index(i))
		}
		return
	}
	keys := v.MapKeys()
	slices.SortFunc(keys, func(a, b reflect.Value) int { return strings.Compare(a.String(), b.String()) })
	for _, key := range keys {
		h.value(key)
		h.value(v.MapIndex(key))
	}
}

// cached returns a small immutable value that depends only on its kind, its name and the host features. The builder that is
// passed to the build function has no Config.
func cached[T any](b *builder, kind, name string, build func(*builder) T) T {
	key := cacheKey{kind, name, b.host}
	if b.cache != nil {
		if value, ok := b.cache.load(key).(T); ok {
			return value
		}
	}
	bare := b.with(nil)
	value := build(bare)
	if b.errs = append(b.errs, bare.errs...); b.cache != nil && len(bare.errs) == 0 {
		b.cache.store(key, value, 0)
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
