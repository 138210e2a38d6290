package main

import (
	"testing"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/xds"
)

// TestEnforcedBy checks that only the content of a resource counts as the enforcement of a Block.
func TestEnforcedBy(t *testing.T) {
	b := &awaitedBlock{Name: "stolen", Caller: "spiffe://bench.example/ns/a/sa/thief"}
	key := xds.GateKey("a/web", "http", b.Caller)
	for name, c := range map[string]struct {
		of   resourceType
		name string
		body *anypb.Any
		want bool
	}{
		"closed gate":       {runtimeType, xds.GatesName, xds.Runtime([]string{key}, 0).Any(), true},
		"another gate":      {runtimeType, xds.GatesName, xds.Runtime([]string{xds.GateKey("a/db", "http", b.Caller)}, 0).Any(), false},
		"filter":            {extensionType, xds.BlockName("a/web", "http"), &anypb.Any{Value: []byte("block:a/stolen")}, true},
		"another Block":     {extensionType, xds.BlockName("a/web", "http"), &anypb.Any{Value: []byte("block:a/other")}, false},
		"the gate's filter": {extensionType, xds.GateName("a/web", "http"), &anypb.Any{Value: []byte(key)}, false},
	} {
		if got := b.enforcedBy("a/web", c.of, &discoveryv3.Resource{Name: c.name, Resource: c.body}); got != c.want {
			t.Errorf("%s: got %t, want %t", name, got, c.want)
		}
	}
}
