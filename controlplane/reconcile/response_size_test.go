package reconcile

import (
	"flag"
	"fmt"
	"maps"
	"os"
	"slices"
	"testing"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/wire/capability"
	"github.com/ztmesh/ztmesh/internal/wire/xdswire"
	"github.com/ztmesh/ztmesh/xds"
)

var updateDictionary = flag.Bool("update-dictionary", false, "regenerate the dictionary of package xdswire")

// agentStream encodes resources as a server does, and restores them as an agent does.
type agentStream struct {
	encoder xdswire.Encoder
	decoder xdswire.Decoder
	last    *xds.Resources
}

func newAgentStream() *agentStream {
	return &agentStream{encoder: xdswire.NewEncoder(xdswire.Offer(), new(xdswire.Cache))}
}

// send transfers the resources that have changed, and returns the size of the responses.
func (s *agentStream) send(t testing.TB, resources *xds.Resources) (size int) {
	t.Helper()
	changed, nonces := map[string][]*xds.Resource{}, map[string][]string{}
	for n, r := range resources.All() {
		if old := s.last.Get(r.Type, r.Name); old == nil || old.Version != r.Version {
			changed[r.Type], nonces[r.Type] = append(changed[r.Type], r), append(nonces[r.Type], fmt.Sprint(n))
		}
	}
	s.last = resources
	for _, typeURL := range slices.Sorted(maps.Keys(changed)) {
		m := &discoveryv3.DeltaDiscoveryResponse{TypeUrl: typeURL, Nonce: "1"}
		if typeURL == xds.ExtensionType {
			m.Nonce = xdswire.JoinNonces(nonces[typeURL])
		}
		s.encoder.Encode(m, changed[typeURL])
		size += proto.Size(m)
		responses, _, err := s.decoder.Decode(m)
		if err != nil {
			t.Fatal(err)
		}
		var restored []*discoveryv3.Resource
		for _, m := range responses {
			restored = append(restored, m.Resources...)
		}
		if !slices.EqualFunc(restored, changed[typeURL], func(got *discoveryv3.Resource, want *xds.Resource) bool {
			return got.Name == want.Name && got.Version == want.Version && proto.Equal(got.Resource, want.Any())
		}) {
			t.Fatalf("the restored resources of type %s differ from the original ones", typeURL)
		}
	}
	return size
}

// agentFeatures returns the features of a current agent that intercepts calls.
func agentFeatures(pod bool) xds.Features {
	host := capability.Intercepting
	if pod {
		host |= capability.Sidecar
	}
	return xds.Features(capability.Of(capability.Current, host, capability.ByDefault))
}

// newSmallFleet returns a mesh in which the first workload and five others may call each other.
func newSmallFleet(t testing.TB, pods bool, routing string) *openFleet {
	m := &openFleet{newPeerLoop(t), agentFeatures(pods), 10}
	m.declare("Mesh", "mesh/mesh", "trustDomain: shop.example, routing: "+routing)
	for n := range 6 {
		m.add(n)
	}
	m.declare("Grant", "team0/in", "from: {workloads: [w1, w2, w3, w4, w5]}, to: {services: [w0], methods: [GET, PUT], paths: [/orders/**, /healthz]}")
	m.declare("Grant", "team0/out", "from: {workloads: [w0]}, to: {services: [w1, w2, w3, w4, w5]}")
	m.step()
	return m
}

// typicalResources returns the samples for the dictionary.
func typicalResources(t *testing.T) (samples [][]byte) {
	add := func(resources *xds.Resources) {
		for _, r := range resources.All() {
			samples = append(samples, r.Compact().GetValue())
		}
	}
	for _, routing := range []string{"name", "address"} {
		for _, pods := range []bool{false, true} {
			m := newSmallFleet(t, pods, routing)
			add(m.connect(0))
			m.declare("Workload", "team0/w1", "serves: [{name: db, port: 5432, protocol: tcp}, {name: api, port: 9000, protocol: grpc}]")
			m.step()
			add(m.connect(1))
			add(m.connect(0))
		}
	}
	return samples
}

// TestFirstResponsesAreShort checks the size of the responses for a new agent. They grow as the resources drift away from the
// dictionary. Regenerate it only if the test fails, because servers use no dictionary for the agents that have another one.
func TestFirstResponsesAreShort(t *testing.T) {
	if *updateDictionary {
		if err := os.WriteFile("../../internal/wire/xdswire/dictionary.bin", xdswire.Train(typicalResources(t)), 0o600); err != nil {
			t.Fatal(err)
		}
		return
	}
	for _, pods := range []bool{false, true} {
		m := newSmallFleet(t, pods, "address")
		m.declare("Mesh", "mesh/mesh", "trustDomain: not-in-the-dictionary.test, routing: address")
		m.declare("Workload", "team0/w5", "serves: [{name: web, port: 80, protocol: http}, {name: cache, port: 6379, protocol: tcp}]")
		m.declare("Grant", "team0/back", "from: {workloads: [w5]}, to: {services: [w1, w2, w3, w4]}")
		m.step()
		size := newAgentStream().send(t, m.connect(5))
		t.Logf("pods %v: %d bytes", pods, size)
		if size > 20_000 {
			t.Errorf("pods %v: the first responses have %d bytes, want at most 20,000; run this test with -update-dictionary", pods, size)
		}
	}
}

// TestChangesAreShort checks that the responses for a change in an open mesh are much smaller than its lists.
func TestChangesAreShort(t *testing.T) {
	const workloads = 500
	for _, pods := range []bool{false, true} {
		m, s := newOpenFleet(t, workloads, pods), newAgentStream()
		t.Logf("pods %v: %d bytes at first", pods, s.send(t, m.connect(7)))
		check := func(change string, limit int) {
			t.Helper()
			u, err := m.loop.prepare(m.st, m.changed.InstanceIDs)
			if err != nil {
				t.Fatal(err)
			}
			m.loop.push(u)
			size := s.send(t, u.resources["w7"])
			t.Logf("pods %v: %d bytes for %s", pods, size, change)
			if size == 0 || size > limit {
				t.Errorf("pods %v: the responses for %s have %d bytes, want 1 to %d", pods, change, size, limit)
			}
		}
		m.enroll("first", "team1/w10", "10.0.0.1") // moves every other entry of the list
		check("a new instance", 600)
		m.add(workloads)
		check("a new workload", 5000)
	}
}
