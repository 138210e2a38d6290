package xdswire

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"strings"
	"testing"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/xds"
)

func response(typeURL string, resources int, value []byte) *discoveryv3.DeltaDiscoveryResponse {
	m := &discoveryv3.DeltaDiscoveryResponse{TypeUrl: typeURL, Nonce: "1", SystemVersionInfo: "2", RemovedResources: []string{"gone"}}
	for i := range resources {
		m.Resources = append(m.Resources, &discoveryv3.Resource{Name: fmt.Sprint(i), Version: "v", Resource: &anypb.Any{TypeUrl: typeURL, Value: value}})
	}
	return m
}

func TestRoundTrip(t *testing.T) {
	for _, c := range []struct {
		typeURL    string
		resources  int
		compressed bool
	}{{xds.ClusterType, 0, false}, {xds.ClusterType, 1, false}, {xds.ClusterType, 100, true}, {xds.SecretType, 100, false}} {
		want := response(c.typeURL, c.resources, bytes.Repeat([]byte("setting "), 200))
		m := proto.CloneOf(want)
		Compress(m)
		if shorter := proto.Size(m) < proto.Size(want)/10; shorter != c.compressed {
			t.Errorf("%+v: %d bytes became %d", c, proto.Size(want), proto.Size(m))
		}
		if changed, err := Restore(m, nil); err != nil || changed != c.compressed || !proto.Equal(m, want) {
			t.Errorf("%+v: Restore returned %v and %v, and equality is %v", c, changed, err, proto.Equal(m, want))
		}
	}
}

func TestDamagedResponse(t *testing.T) {
	for want, block := range map[string][]byte{"corrupt": {200, 1, 2}, "exceed the limit": binary.AppendUvarint(nil, maxSize+1)} {
		if _, err := Restore(response(compressedType, 1, block), nil); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %q", err, want)
		}
	}
}
