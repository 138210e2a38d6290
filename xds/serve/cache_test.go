package serve

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	rpcstatus "google.golang.org/genproto/googleapis/rpc/status"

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
			v := b.proxy.currentConfig()
			sent, acked := b.syncedWith(v)
			for _, w := range b.watches {
				if w != nil {
					w.cached = syncState{}
				}
			}
			if s, a := b.syncedWith(v); s != sent || a != acked {
				t.Fatalf("seed %d: cached sent %t and acked %t, want %t and %t; after %q", seed, sent, acked, s, a, done)
			}
			if len(b.pending) > 0 || (b.watches == [len(servedTypes)]*watch{}) { // the status is not up to date yet
				continue
			}
			if got, _ := b.proxy.status(); got.Acked.Current != acked || got.Sent.Current != sent {
				t.Fatalf("seed %d: status says sent %t and acked %t, want %t and %t; after %q", seed, got.Sent.Current, got.Acked.Current, sent, acked, done)
			}
			for _, w := range b.watches {
				if w == nil || len(w.outstanding) > 0 { // the ACK will wake the watch
					continue
				}
				generation := w.sentGeneration
				w.sentGeneration = 0
				if r := w.nextResponse(v); r != nil {
					t.Fatalf("seed %d: with the entries %v, the response %v of type %s is due, but its watch was not woken; after %q", seed, maps.Collect(w.entries.all()), r, typeLabel(w.typeURL), done)
				}
				w.sentGeneration = generation
			}
		}
	}
}
