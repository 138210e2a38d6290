package xdswire

import (
	"bytes"
	"fmt"
	"sync"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"github.com/klauspost/compress/s2"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/xds"
)

const (
	// compressedType is the type of the only resource in a compressed response. Its value is an S2 block, which holds a
	// response with the original resources and no other fields.
	compressedType = "ztmesh.dev/compressed"
	// These constants are the smallest and the largest size of the resources in a compressed response, in bytes.
	minSize = 32 << 10
	maxSize = 1 << 28
)

var compressBuffers = sync.Pool{New: func() any { return new([2][]byte) }}

// Compress compresses a response in place if it is large. It never compresses secrets, because the resulting size would
// depend on their content.
func Compress(m *discoveryv3.DeltaDiscoveryResponse) {
	size := 0
	for _, r := range m.Resources {
		size += len(r.GetResource().GetValue())
	}
	if size < minSize || m.TypeUrl == xds.SecretType {
		return
	}
	buffers := compressBuffers.Get().(*[2][]byte)
	defer compressBuffers.Put(buffers)
	encoded, err := proto.MarshalOptions{}.MarshalAppend(buffers[0][:0], &discoveryv3.DeltaDiscoveryResponse{Resources: m.Resources})
	if err != nil || len(encoded) > maxSize {
		return // sending the response reports the same problem
	}
	*buffers = [2][]byte{encoded, s2.Encode(buffers[1], encoded)} //nolint:staticcheck // released agents read only S2
	m.Resources = []*discoveryv3.Resource{{Resource: &anypb.Any{TypeUrl: compressedType, Value: bytes.Clone(buffers[1])}}}
}

// Restore decompresses a response of version 1 and expands its resources in place. It reports whether it has changed the response.
// The known function is Decoder.Known, and may be nil.
func Restore(m *discoveryv3.DeltaDiscoveryResponse, known func(typeURL, name, version string) (*anypb.Any, bool)) (changed bool, err error) {
	if changed = len(m.Resources) == 1 && m.Resources[0].GetResource().GetTypeUrl() == compressedType; changed {
		if m.Resources, err = decompress(m.Resources[0].Resource.Value); err != nil {
			return false, fmt.Errorf("decompress a response of type %s: %w", m.TypeUrl, err)
		}
	}
	for _, r := range m.Resources {
		if known != nil && r.Resource.GetTypeUrl() != patchesType {
			if body, ok := known(m.TypeUrl, r.Name, r.Version); ok {
				changed, r.Resource = true, body
				continue
			}
		}
		expanded, err := xds.Expand(r.Resource)
		if err != nil {
			return false, err
		}
		changed, r.Resource = changed || expanded != r.Resource, expanded
	}
	return changed, nil
}

func decompress(block []byte) ([]*discoveryv3.Resource, error) {
	if size, err := s2.DecodedLen(block); err == nil && size > maxSize {
		return nil, fmt.Errorf("%d bytes exceed the limit of %d", size, maxSize)
	}
	encoded, err := s2.Decode(nil, block)
	if err != nil {
		return nil, err
	}
	var original discoveryv3.DeltaDiscoveryResponse
	err = proto.Unmarshal(encoded, &original)
	return original.Resources, err
}
