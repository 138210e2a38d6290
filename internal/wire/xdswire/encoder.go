package xdswire

import (
	"encoding/binary"
	"slices"
	"strings"
	"sync"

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

func compactSize(r *xds.Resource) int {
	head, tail := r.Parts()
	return sizeOf(head) + len(tail)
}

func sizeOf(pieces [][]byte) (size int) {
	for _, piece := range pieces {
		size += len(piece)
	}
	return size
}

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
		pieces = append(pieces, e.record(r, base))
		if _, tail := r.Parts(); len(tail) > 0 {
			_, baseTail := base.Parts()
			pieces = append(pieces, e.tailField(tail, baseTail))
		}
	}
	return slices.Concat(pieces...)
}

var noBase = new(xds.Resource)

// record returns the record of a resource, without the patch for the tail.
func (e *Encoder) record(r, base *xds.Resource) []byte {
	compute := func() []byte {
		head, tail := r.Parts()
		baseHead, _ := base.Parts()
		buffers := joinBuffers.Get().(*[2][]byte)
		defer joinBuffers.Put(buffers)
		patch := newPatch(join(&buffers[0], head), join(&buffers[1], baseHead), e.dictionary)
		out := appendField(appendField(make([]byte, 1, len(r.Name)+len(r.Version)+len(patch)+8), r.Name), r.Version)
		if r.Body.GetTypeUrl() != r.Type {
			out[0] |= ownType
			out = appendField(out, r.Body.GetTypeUrl())
		}
		out = appendField(out, patch)
		if len(tail) > 0 {
			out[0] |= withTail
			out = binary.AppendUvarint(out, uint64(sizeOf(baseHead)))
		}
		return out
	}
	if e.cache.isNew(r.Version) { // most resources belong to a single proxy, and would only displace the shared ones
		return compute()
	}
	return e.cache.records.get(recordKey{r.Name, r.Version, base.Version, e.dictionary}, compute)
}

var joinBuffers = sync.Pool{New: func() any { return new([2][]byte) }}

// join returns the bytes of all pieces, and copies them to the buffer if there are several.
func join(buffer *[]byte, pieces [][]byte) []byte {
	if len(pieces) == 1 {
		return pieces[0]
	}
	*buffer = (*buffer)[:0]
	for _, piece := range pieces {
		*buffer = append(*buffer, piece...)
	}
	return *buffer
}

// tailField returns the field with the patch for a tail.
func (e *Encoder) tailField(tail, base []byte) []byte {
	compute := func() []byte { return appendField(nil, newPatch(tail, base, e.dictionary)) }
	if len(tail) < 256 { // for example, the address of a listener
		return compute()
	}
	return e.cache.tails.get(tailKey{identify(tail), identify(base), e.dictionary}, compute)
}

func appendField[T string | []byte](out []byte, value T) []byte {
	return append(binary.AppendUvarint(out, uint64(len(value))), value...)
}
