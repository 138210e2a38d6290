package serve

import (
	"context"
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/xds"
)

// requestUnknown returns a request for n names that do not exist.
func requestUnknown(n int) *discoveryv3.DeltaDiscoveryRequest {
	r := &discoveryv3.DeltaDiscoveryRequest{TypeUrl: xds.ExtensionType, ResourceNamesSubscribe: make([]string, n)}
	for i := range n {
		r.ResourceNamesSubscribe[i] = fmt.Sprintf("nobody/%x", rand.Uint64())
	}
	return r
}

// TestForeignNamesAreSlow checks that a client is throttled if and only if it requests names that do not
// belong to it.
func TestForeignNamesAreSlow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newRejectingProxy(t)
		own := []string{}
		for i := range 20_000 {
			own = append(own, fmt.Sprintf("route r%d@1", i))
		}
		p.set(1, own...)
		p.responses(0)
		began := time.Now()
		ask := func(r *discoveryv3.DeltaDiscoveryRequest) time.Duration {
			p.requests <- r
			// The server receives the second request only after it has handled the first.
			p.requests <- &discoveryv3.DeltaDiscoveryRequest{TypeUrl: xds.RouteType}
			synctest.Wait()
			return time.Since(began)
		}
		mine := &discoveryv3.DeltaDiscoveryRequest{TypeUrl: xds.RouteType}
		for i := range 20_000 {
			mine.ResourceNamesSubscribe = append(mine.ResourceNamesSubscribe, fmt.Sprintf("r%d", i))
		}
		if d := ask(mine); d != 0 {
			t.Errorf("20,000 names of its own took %v", d)
		}
		if d := ask(requestUnknown(2_000)); d != 0 {
			t.Errorf("2,000 foreign names took %v", d)
		}
		d := ask(requestUnknown(40_000))
		if d < 150*time.Second || d > 200*time.Second { // 200 per second
			t.Errorf("40,000 more foreign names took %v", d)
		}
		// Adding a name causes the server to recheck all existing names.
		if again := ask(requestUnknown(1)) - d; again < 3*time.Second || again > 4*time.Second {
			t.Errorf("one more foreign name took %v", again)
		}
	})
}

// BenchmarkForeignNames measures a request with the maximum number of foreign names.
func BenchmarkForeignNames(b *testing.B) {
	for b.Loop() {
		b.StopTimer()
		s := streamWithoutSenders(b)
		r := requestUnknown(maxNames - 1)
		r.Node = &corev3.Node{Id: "web-1"}
		b.StartTimer()
		s.cost(r)
		if err := s.process(r); err != nil {
			b.Fatal(err)
		}
		if m := s.respond(); len(m.GetRemovedResources()) != maxNames-1 {
			b.Fatalf("the response has %d names", len(m.GetRemovedResources()))
		}
		s.reportForeignNames()
	}
}

// BenchmarkManyNamesAwaitAnAck measures a request while a response with many names awaits an ACK. The cost must be
// linear in the number of names, because one client could otherwise block all senders.
func BenchmarkManyNamesAwaitAnAck(b *testing.B) {
	s := streamWithoutSenders(b)
	subscribe := func(names []string, want int) {
		if err := s.process(&discoveryv3.DeltaDiscoveryRequest{TypeUrl: xds.ExtensionType, ResourceNamesSubscribe: names}); err != nil {
			b.Fatal(err)
		}
		if got := len(s.respond().GetRemovedResources()); got != want {
			b.Fatalf("the response has %d names, want %d", got, want)
		}
	}
	names := manyNames(maxNames / 2)
	subscribe(names, len(names))
	for b.Loop() {
		subscribe(names[:1], 0)
	}
}

// streamWithoutSenders returns a stream whose responses the caller must build.
func streamWithoutSenders(b *testing.B) *stream {
	f := New(Config{Retain: true, Admission: Admission{Requests: 1e12}})
	f.senders.limit = 0
	f.SetResources(1, map[string]*xds.Resources{"web-1": base()})
	s := &stream{fleet: f, instance: "web-1", ctx: b.Context(), end: func(error) {}, firstResponseAcked: func() {}, transport: &manualTransport{ctx: context.Background()}}
	if err := s.join(); err != nil {
		b.Fatal(err)
	}
	return s
}
