package xdswire

import (
	"encoding/binary"
	"slices"
	"strings"
	"sync"
	"weak"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/xds"
)

// An Encoder encodes the responses of one stream, which must be sent in the same order. The zero value is for a client that
// supports no encoding. An Encoder is not safe for concurrent use.
type Encoder struct {
	version    string
	cache      *Cache
	dictionary *dictionary
	bases      map[resourceID]*xds.Resource
	dropped    []resourceID // the bases that the client has not been told to drop yet
	identified bool         // the client knows the server's identity
}

// NewEncoder returns the Encoder for a client that has sent the given values of Header.
func NewEncoder(offered []string, cache *Cache) Encoder {
	switch {
	case slices.Contains(offered, version2):
		e := Encoder{version: version2, cache: cache, dictionary: noDictionary, bases: map[resourceID]*xds.Resource{}}
		if slices.Contains(offered, dictionaryName()) {
			e.dictionary = builtIn()
		}
		return e
	case slices.Contains(offered, Version):
		return Encoder{version: Version}
	}
	return Encoder{}
}

// Name returns the name of the encoding for metrics.
func (e *Encoder) Name() string {
	switch {
	case e.version == "":
		return "plain"
	case e.version == Version:
		return "compressed"
	case e.dictionary == noDictionary:
		return "delta-without-dictionary"
	}
	return "delta"
}

// SplitsExtensions reports whether the client can receive several extensions in one response. The response's nonce must then be
// the result of JoinNonces.
func (e *Encoder) SplitsExtensions() bool { return e.version == version2 }

// JoinNonces combines the nonces for the extensions of a response.
func JoinNonces(nonces []string) string { return strings.Join(nonces, nonceSeparator) }

// CutNonce splits the first nonce off the nonce of a request. If there are more, the request ACKs that first one.
func CutNonce(joined string) (first, rest string, more bool) {
	return strings.Cut(joined, nonceSeparator)
}

// Resume records that the client has listed the version of r in its first request for that type.
func (e *Encoder) Resume(r *xds.Resource) {
	if e.version == version2 && r.Body.GetTypeUrl() == r.Type && isBase(r.Type, compactSize(r)) { // agents store the expanded form
		e.bases[resourceID{r.Type, r.Name}] = r
	}
}

// Unsubscribe releases the base of a resource. The client does the same when it receives the next response.
func (e *Encoder) Unsubscribe(typeURL, name string) {
	if id := (resourceID{typeURL, name}); e.bases[id] != nil {
		delete(e.bases, id)
		e.dropped = append(e.dropped, id)
	}
}

func compactSize(r *xds.Resource) int { return len(r.Body.GetValue()) + len(r.Tail()) }

// Encode adds resources to a response whose other fields are complete.
func (e *Encoder) Encode(m *discoveryv3.DeltaDiscoveryResponse, resources []*xds.Resource) {
	if e.version == version2 && m.TypeUrl != xds.SecretType {
		m.Resources = []*discoveryv3.Resource{{Resource: &anypb.Any{TypeUrl: patchesType, Value: e.records(m, resources)}}}
		if e.identified {
			m.ControlPlane = nil
		}
		e.identified = true
		if m.TypeUrl == xds.ExtensionType && len(resources) > 0 {
			m.SystemVersionInfo = "" // see Decoder.split
		}
	} else {
		body := (*xds.Resource).Compact
		if e.version == "" {
			body = (*xds.Resource).Any
		}
		m.Resources = make([]*discoveryv3.Resource, len(resources))
		for i, r := range resources {
			m.Resources[i] = &discoveryv3.Resource{Name: r.Name, Version: r.Version, Resource: body(r)}
		}
	}
	if e.version != "" {
		Compress(m)
	}
}

// records returns the records of a response, and updates the bases.
func (e *Encoder) records(m *discoveryv3.DeltaDiscoveryResponse, resources []*xds.Resource) []byte {
	pieces := make([][]byte, 0, len(resources)+1)
	for _, id := range e.dropped {
		pieces = append(pieces, appendField(appendField([]byte{dropBase}, id.name), id.typeURL))
	}
	e.dropped = nil
	for _, name := range m.RemovedResources {
		delete(e.bases, resourceID{m.TypeUrl, name})
	}
	for _, r := range resources {
		id := resourceID{m.TypeUrl, r.Name}
		base := e.bases[id]
		if isBase(m.TypeUrl, compactSize(r)) {
			e.bases[id] = r
		} else if base != nil {
			delete(e.bases, id)
		}
		if base == nil {
			base = noBase
		}
		pieces = append(pieces, e.cache.records.get(recordKey{r.Name, r.Version, base.Version, e.dictionary}, func() []byte { return e.record(r, base) }))
		if hasLongTail(r) {
			pieces = append(pieces, binary.AppendUvarint(nil, uint64(len(base.Body.GetValue()))), e.tailField(r.Tail(), base.Tail()))
		}
	}
	return slices.Concat(pieces...)
}

var noBase = new(xds.Resource)

// hasLongTail reports whether the tail of a resource is worth its own patch, which all resources with that tail share.
func hasLongTail(r *xds.Resource) bool { return len(r.Tail()) >= 256 }

// record returns the record of a resource up to the patch for the head.
func (e *Encoder) record(r, base *xds.Resource) []byte {
	out := appendField(appendField(append(make([]byte, 0, 256), 0), r.Name), r.Version)
	if r.Body.GetTypeUrl() != r.Type {
		out[0] |= ownType
		out = appendField(out, r.Body.GetTypeUrl())
	}
	head := r.Body.GetValue()
	if hasLongTail(r) {
		out[0] |= withTail
	} else {
		head = r.Compact().GetValue()
	}
	return slices.Clone(appendField(out, newPatch(head, base.Body.GetValue(), e.dictionary)))
}

// tailField returns the field with the patch for a tail.
func (e *Encoder) tailField(tail, base []byte) []byte {
	return e.cache.tails.get(tailKey{identify(tail), identify(base), e.dictionary}, func() []byte {
		return appendField(nil, newPatch(tail, base, e.dictionary))
	})
}

func appendField[T string | []byte](out []byte, value T) []byte {
	return append(binary.AppendUvarint(out, uint64(len(value))), value...)
}

// A Cache holds the patches that a server has computed recently. It does not keep any resource in memory. The zero value is ready
// for concurrent use.
type Cache struct {
	records recent[recordKey]
	tails   recent[tailKey]
}

type recordKey struct {
	name, version, baseVersion string
	dictionary                 *dictionary
}

type tailKey struct {
	tail, base sliceID
	dictionary *dictionary
}

// sliceID identifies an immutable slice by its address, which saves reading it.
type sliceID struct {
	first  weak.Pointer[byte]
	length int
}

func identify(b []byte) sliceID {
	if len(b) == 0 {
		return sliceID{}
	}
	return sliceID{weak.Make(&b[0]), len(b)}
}

// These constants limit the memory of a cache, in bytes.
const (
	generationSize = 8 << 20
	entryOverhead  = 200
)

// recent caches values in two generations. When the young generation is full, it replaces the old one.
type recent[K comparable] struct {
	mu         sync.Mutex // guards the fields below
	young, old map[K]*cached
	size       int // of the young generation
}

type cached struct {
	once  sync.Once
	value []byte
}

// get returns the value for a key. Concurrent calls compute a missing value only once.
func (c *recent[K]) get(key K, compute func() []byte) []byte {
	c.mu.Lock()
	entry, counted := c.young[key]
	if !counted {
		if entry = c.old[key]; entry == nil {
			entry = new(cached)
		}
		if c.young == nil || c.size >= generationSize {
			c.young, c.old, c.size = map[K]*cached{}, c.young, 0
		}
		c.young[key] = entry
	}
	c.mu.Unlock()
	entry.once.Do(func() { entry.value = compute() })
	if !counted {
		c.mu.Lock()
		c.size += entryOverhead + len(entry.value)
		c.mu.Unlock()
	}
	return entry.value
}
