package main

import (
	"testing"
	"time"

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

// TestEnforced checks that a Block needs its filter, and counts from the later of the filter and the gate.
func TestEnforced(t *testing.T) {
	early, late := time.Unix(1, 0), time.Unix(2, 0)
	for _, c := range []counters{{Closed: early, Filtered: late}, {Filtered: early, Closed: late}, {Filtered: late}} {
		if at, ok := c.enforced(); !ok || !at.Equal(late) {
			t.Errorf("%+v: got %s and %t, want %s", c, at, ok, late)
		}
	}
	p := &proxy{instance: instance{Workload: "a/web"}, block: &awaitedBlock{Name: "stolen", Caller: "thief"}}
	gate := xds.Runtime([]string{xds.GateKey(p.Workload, "http", p.block.Caller)}, 0)
	p.noteBlock(runtimeType, []*discoveryv3.Resource{{Name: xds.GatesName, Resource: gate.Any()}})
	p.noteBlock(extensionType, []*discoveryv3.Resource{{Name: "exceptions/a/web"}})
	if _, ok := p.received.enforced(); ok || p.received.Closed.IsZero() || !p.received.Updated.IsZero() {
		t.Errorf("got %+v, want a closed gate that counts neither as the Block nor as an update", p.received)
	}
	if !isUpdate(extensionType, xds.GateName(p.Workload, "http")) {
		t.Error("a gate's new list of callers does not count as an update")
	}
}
