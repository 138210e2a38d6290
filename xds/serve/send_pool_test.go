package serve

import (
	"context"
	"maps"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	protocol "github.com/envoyproxy/go-control-plane/pkg/server/stream/v3"
	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	"github.com/ztmesh/ztmesh/xds"
)

// TestSubscriptions checks that random requests produce the same subscriptions as in go-control-plane.
func TestSubscriptions(t *testing.T) {
	seed := trial.Seed(t)
	random := rand.New(rand.NewPCG(seed, seed))
	names := func() (out []string) {
		for _, n := range []string{"a", "b", "c", wildcard} {
			if random.IntN(4) == 0 {
				out = append(out, n)
			}
		}
		return out
	}
	for range 2000 {
		typeURL := servedTypes[random.IntN(len(servedTypes))]
		r := &discoveryv3.DeltaDiscoveryRequest{
			TypeUrl: typeURL, ResourceNamesSubscribe: names(), ResourceNamesUnsubscribe: names(),
			InitialResourceVersions: map[string]string{},
		}
		for _, n := range []string{"a", "b", "d"} {
			if random.IntN(3) == 0 {
				r.InitialResourceVersions[n] = "1"
			}
		}
		legacy := typeURL == xds.ListenerType || typeURL == xds.ClusterType
		want := protocol.NewDeltaSubscription(r.ResourceNamesSubscribe, r.ResourceNamesUnsubscribe, maps.Clone(r.InitialResourceVersions), legacy)
		f := New(Config{})
		w := newWatch(&stream{fleet: f, proxy: f.newProxy("web-1")}, r)
		for range random.IntN(6) {
			more := &discoveryv3.DeltaDiscoveryRequest{TypeUrl: typeURL, ResourceNamesSubscribe: names(), ResourceNamesUnsubscribe: names()}
			want.UpdateResourceSubscriptions(more.ResourceNamesSubscribe, more.ResourceNamesUnsubscribe)
			w.updateSubscription(more)
		}
		got := map[string]struct{}{}
		for name := range w.subscribed.all() {
			got[name] = struct{}{}
		}
		if diff := cmp.Diff(want.SubscribedResources(), got); diff != "" || w.wildcard != want.IsWildcard() {
			t.Fatalf("seed %d, %s: wildcard is %t, want %t; %s", seed, typeLabel(typeURL), w.wildcard, want.IsWildcard(), diff)
		}
	}
}

// manualTransport is a transport that lets the test control when the peer reads.
type manualTransport struct {
	ctx      context.Context
	requests chan *discoveryv3.DeltaDiscoveryRequest
	writes   chan *discoveryv3.DeltaDiscoveryResponse // writes that have started
	read     chan struct{}                            // one value for each message to read
}

func (p *manualTransport) Context() context.Context { return p.ctx }

func (p *manualTransport) Recv() (*discoveryv3.DeltaDiscoveryRequest, error) {
	select {
	case r := <-p.requests:
		return r, nil
	case <-p.ctx.Done():
		return nil, p.ctx.Err()
	}
}

func (p *manualTransport) Send(m *discoveryv3.DeltaDiscoveryResponse) error {
	p.writes <- m
	select {
	case <-p.read:
		return nil
	case <-p.ctx.Done():
		return p.ctx.Err()
	}
}

// TestSenders checks that the number of concurrent responses is limited. A peer that reads slowly must yield
// its sender to other streams, and is eventually disconnected.
func TestSenders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := New(Config{
			Authorize: func(ctx context.Context) (string, error) { return ctx.Value(instanceKey{}).(string), nil },
			Retain:    true, Admission: Admission{Sending: 2}, SendTimeout: time.Second,
		})
		f.SetEndpoints(nil)
		pipes, ends := map[string]*manualTransport{}, map[string]chan error{}
		for _, i := range []string{"a", "b", "c"} {
			f.SetResources(1, map[string]*xds.Resources{i: base()})
			ctx, cancel := context.WithCancel(context.WithValue(t.Context(), instanceKey{}, i))
			p := &manualTransport{ctx, make(chan *discoveryv3.DeltaDiscoveryRequest), make(chan *discoveryv3.DeltaDiscoveryResponse, 8), make(chan struct{}, 8)}
			pipes[i], ends[i] = p, make(chan error, 1)
			go func() {
				ends[i] <- f.serve(p, "")
				cancel() // as gRPC does
			}()
			r := nodeRequest(i)
			p.requests <- r
			synctest.Wait()
		}
		writing := func() (n int) {
			for _, p := range pipes {
				n += len(p.writes)
			}
			return n
		}
		if n := writing(); n != 2 {
			t.Fatalf("%d responses are being written, want the limit of 2", n)
		}
		time.Sleep(slowSend)
		synctest.Wait()
		if n := writing(); n != 3 {
			t.Fatalf("%d responses are being written while two peers are slow to read, want 3", n)
		}
		pipes["b"].read <- struct{}{}
		pipes["c"].read <- struct{}{}
		if err := <-ends["a"]; status.Code(err) != codes.DeadlineExceeded {
			t.Errorf("the stream that is not read ended with %v", err)
		}
		synctest.Wait()
		if got := f.Connected(); len(got) != 2 {
			t.Errorf("%v are connected, want b and c", got)
		}
		f.Close()
		for _, i := range []string{"b", "c"} {
			if err := <-ends[i]; status.Code(err) != codes.Unavailable {
				t.Errorf("%s ended with %v", i, err)
			}
		}
		synctest.Wait()
		if f.senders.active != 0 || len(f.senders.queue) != 0 {
			t.Errorf("%d senders are still active, or streams are still queued", f.senders.active)
		}
	})
}

type instanceKey struct{}

func nodeRequest(instance string) *discoveryv3.DeltaDiscoveryRequest {
	return &discoveryv3.DeltaDiscoveryRequest{TypeUrl: xds.ClusterType, Node: &corev3.Node{Id: instance}}
}
