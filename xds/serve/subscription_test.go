package serve

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	rpcstatus "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/wire/xdswire"
	"github.com/ztmesh/ztmesh/internal/zttest/adsclient"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	"github.com/ztmesh/ztmesh/xds"
)

// randomClient is a stream without a transport. The test controls when the client reads a response, and when
// it ACKs or NACKs one.
type randomClient struct {
	*stream
	random *rand.Rand
	sent   []*discoveryv3.DeltaDiscoveryResponse // neither ACKed nor NACKed
}

// randomStep performs one random client action or Fleet call, and returns a description of it.
func (b *randomClient) randomStep(revision uint64) string {
	f, version := b.fleet, func() string { return fmt.Sprint(b.random.IntN(3)) }
	some := func(names ...string) (out []string) {
		return slices.DeleteFunc(slices.Clone(names), func(string) bool { return b.random.IntN(2) == 0 })
	}
	switch b.random.IntN(9) {
	case 0, 1:
		var lines []string
		for _, name := range some("cluster a", "cluster b", "listener a", "listener b", "route a", "extension a", "extension b", "extension c") {
			lines = append(lines, name+"@"+version())
		}
		f.SetResources(revision, map[string]*xds.Resources{b.instance: target(lines...)})
		return fmt.Sprint("set ", lines)
	case 2:
		cluster := some("a", "b")
		for _, c := range cluster {
			f.SetEndpoints(map[string]*xds.Assignment{c: xds.UniformAssignment(res(xds.EndpointType, c, version()))})
		}
		return fmt.Sprint("endpoints of ", cluster)
	case 3:
		f.SetGates(b.instance, res(xds.RuntimeType, xds.GatesName, version()))
		f.SetSecrets(b.instance, []*xds.Resource{res(xds.SecretType, xds.SVIDSecret, version())})
		return "gates and secrets"
	case 4, 5:
		typeURL := servedTypes[b.random.IntN(len(servedTypes))]
		names := []string{"a", "b", "c", "*"}
		switch typeURL {
		case xds.RuntimeType:
			names = []string{xds.GatesName}
		case xds.SecretType:
			names = []string{xds.SVIDSecret}
		}
		r := &discoveryv3.DeltaDiscoveryRequest{TypeUrl: typeURL, ResourceNamesSubscribe: some(names...), ResourceNamesUnsubscribe: some(names[:1]...)}
		if b.watches[typeIndex(typeURL)] == nil && b.random.IntN(2) == 0 {
			r.InitialResourceVersions = map[string]string{"a": version()}
		}
		if err := b.process(r); err != nil {
			panic(err)
		}
		return fmt.Sprint("request ", r)
	case 6:
		if len(b.sent) == 0 {
			return ""
		}
		i := b.random.IntN(len(b.sent))
		m := b.sent[i]
		b.sent = slices.Delete(b.sent, i, i+1)
		r := &discoveryv3.DeltaDiscoveryRequest{TypeUrl: m.TypeUrl, ResponseNonce: m.Nonce}
		if b.random.IntN(4) == 0 {
			r.ErrorDetail = &rpcstatus.Status{Message: "no"}
		}
		if err := b.process(r); err != nil {
			panic(err)
		}
		return fmt.Sprint("answer ", r)
	}
	if b.random.IntN(4) == 0 {
		b.retryDue(time.Now().Add(24 * time.Hour))
		return "retry"
	}
	m := b.respond()
	if m == nil {
		return ""
	}
	b.sent = append(b.sent, m)
	return fmt.Sprint("respond ", m.TypeUrl)
}

// TestCachedState checks after random steps that all cached state is correct, and that every change that
// needs a response has woken its watch.
func TestCachedState(t *testing.T) {
	// With these seeds, a cluster subscription releases listeners that were held back, which few seeds do.
	fixed := []uint64{734512218, 734512524, 734517867}
	for _, seed := range append(fixed, trial.Seeds(t, 100, 400)...) {
		f := New(Config{Retain: true, Retry: Retry{InitialDelay: time.Hour, MaxDelay: time.Hour}}) // randomStep triggers the retries
		f.senders.limit = 0
		b := &randomClient{stream: &stream{
			fleet: f, instance: "web-1", ctx: t.Context(), end: func(error) {}, firstResponseAcked: func() {},
		}, random: rand.New(rand.NewPCG(seed, seed))}
		if err := b.join(); err != nil {
			t.Fatal(err)
		}
		var done []string
		for revision := range uint64(60) {
			if what := b.randomStep(revision + 1); what != "" {
				done = append(done, what)
			}
			if err := b.checkCachedState(); err != nil {
				t.Fatalf("seed %d: %v; after %q", seed, err, done)
			}
		}
	}
}

// checkCachedState compares the stream's cached state and status with recomputed values.
func (b *randomClient) checkCachedState() error {
	b.mu.Lock() // reportMissing uses the same state from a timer
	defer b.mu.Unlock()
	v := b.proxy.currentConfig()
	sent, acked := b.syncedWith(v)
	for _, w := range b.watches {
		if w != nil {
			w.cached = syncState{}
		}
	}
	if s, a := b.syncedWith(v); s != sent || a != acked {
		return fmt.Errorf("cached sent %t and acked %t, want %t and %t", sent, acked, s, a)
	}
	if len(b.pending) > 0 || (b.watches == [len(servedTypes)]*watch{}) { // the status is not up to date yet
		return nil
	}
	if got, _ := b.proxy.status(); got.Acked.Current != acked || got.Sent.Current != sent {
		return fmt.Errorf("status says sent %t and acked %t, want %t and %t", got.Sent.Current, got.Acked.Current, sent, acked)
	}
	for _, w := range b.watches {
		if w == nil || len(w.outstanding) > 0 { // the ACK will wake the watch
			continue
		}
		generation := w.sentGeneration
		w.sentGeneration = 0
		if r := w.nextResponse(v); r != nil {
			return fmt.Errorf("with the entries %v, the response %v of type %s is due, but its watch was not woken", maps.Collect(w.entries.all()), r, typeLabel(w.typeURL))
		}
		w.sentGeneration = generation
	}
	return nil
}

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

// TestShortResponses checks that only a client that asks for the current encoding receives it, and that every client
// ends up with the same resource.
func TestShortResponses(t *testing.T) {
	port := xds.Inbound{Name: "db", Port: 5432, Target: "127.0.0.1:1", Protocol: xds.TCP}
	for i := range 2000 {
		port.GateSet = append(port.GateSet, fmt.Sprint("spiffe://test/ns/shop/sa/w", i))
	}
	config := &xds.Config{TrustDomain: "test", Workload: "shop/db", ID: "spiffe://test/ns/shop/sa/db", MaxConnectionAge: time.Minute, Inbound: []xds.Inbound{port}}
	p, err := xds.Prepare(config, xds.HostFeatures{})
	if err != nil {
		t.Fatal(err)
	}
	resources := p.WithListeners(nil)
	gate := resources.Get(xds.ExtensionType, xds.GateName("shop/db", "db"))
	s := newServer(t)
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	for _, version := range []string{"", "future", xdswire.Version} {
		instance := "db" + version
		stream, err := adsclient.Open(metadata.AppendToOutgoingContext(ctx, xdswire.Header, version), s.dial("node/"+instance), instance)
		c := &client{stream, t}
		c.must(err)
		c.subscribe(xds.ExtensionType, gate.Name)
		s.await(instance)
		s.SetResources(1, map[string]*xds.Resources{instance: resources})
		m, err := c.Recv()
		c.must(err)
		size := proto.Size(m)
		changed, err := xdswire.Restore(m, nil)
		c.must(err)
		if want := version == xdswire.Version; changed != want || size < proto.Size(m)/20 != want {
			t.Errorf("version %q: received %d of %d bytes", version, size, proto.Size(m))
		}
		if got := m.Resources[0]; got.Version != gate.Version || m.SystemVersionInfo != gate.Version || !proto.Equal(got.Resource, gate.Any()) {
			t.Errorf("version %q: the restored gate differs", version)
		}
	}
}
