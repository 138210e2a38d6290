package xds

import (
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
)

// This file assembles resources from encoded fields, which many workloads can share. The results must have the same bytes as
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
