package hostnet

import (
	"context"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/xds"
)

func packed(t *testing.T, m proto.Message) *discoveryv3.Resource {
	t.Helper()
	a, err := anypb.New(m)
	if err != nil {
		t.Fatal(err)
	}
	return &discoveryv3.Resource{Resource: a}
}

func assignment(t *testing.T, endpoints ...xds.Endpoint) *endpointv3.ClusterLoadAssignment {
	t.Helper()
	out := &endpointv3.ClusterLoadAssignment{}
	if err := xds.Endpoints("db", endpoints).Any().UnmarshalTo(out); err != nil {
		t.Fatal(err)
	}
	return out
}

// fakeConnectRules records the results of checks.
type fakeConnectRules struct {
	mu        sync.Mutex
	results   []string
	reachable time.Time // when Reachable was last called
}

func (f *fakeConnectRules) Reachable(netip.AddrPort) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.reachable = time.Now()
	return nil
}

func (f *fakeConnectRules) Resume(intercept.Connect) error { return f.record("resumed") }

func (f *fakeConnectRules) Refuse(intercept.Connect) error { return f.record("refused") }

func (f *fakeConnectRules) record(result string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.results = append(f.results, result)
	return nil
}

// callerOf returns the resources of a proxy that may call a TCP service with the given instances, and the service's
// virtual address.
func callerOf(t *testing.T, peers []xds.Peer, endpoints []xds.Endpoint) (fakeAccepted, netip.AddrPort) {
	t.Helper()
	db := xds.Destination{Service: "shop/db", Port: "pg", PortNumber: 5432, Protocol: xds.TCP, Host: "db.shop.mesh", ID: "spiffe://td.example/ns/shop/sa/db", Number: 1}
	c := &xds.Config{
		TrustDomain: "td.example", Workload: "shop/web", ID: "spiffe://td.example/ns/shop/sa/web", Destinations: []xds.Destination{db},
		MaxConnectionAge: time.Hour,
		Interception:     xds.Interception{Mode: xds.InterceptMesh, Virtual: "240.77.0.0/16"},
	}
	built, err := xds.Build(c, xds.Instance{
		ID: "0123456789abcdef0123456789abcdef", Address: "10.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromAgent,
		Features: xds.Features{Intercepts: true, InternalListeners: true, Transparent: true, CountsTraffic: true, ChecksListening: true},
	})
	if err != nil {
		t.Fatal(err)
	}
	for n := range peers {
		peers[n].Target = db.PeerTarget()
	}
	out := fakeAccepted{}
	for _, r := range append(built.WithPeers(xds.PeerList(peers)).All(), xds.Endpoints(db.Cluster(), endpoints)) {
		out[[2]string{r.Type, r.Name}] = &discoveryv3.Resource{Resource: r.Any()}
	}
	virtual, _ := c.Resolve(db.Host)
	return out, netip.AddrPortFrom(virtual, 5432)
}

func TestConnectChecker(t *testing.T) {
	t.Parallel()
	at := func(host int) netip.AddrPort { return netip.MustParseAddrPort(fmt.Sprintf("10.0.0.%d:5432", host)) }
	// Hosts 2 and 3 are alive, host 3 is slow, host 4 is lost, and all others refuse connections.
	instances := func(hosts ...int) (out []xds.Endpoint) {
		for _, host := range hosts {
			out = append(out, xds.Endpoint{Address: at(host).Addr().String(), Port: 5432})
		}
		return out
	}
	many := make([]int, maxCheckedInstances+1)
	for n := range many {
		many[n] = 100 + n
	}
	local := netip.AddrPortFrom(localhost, 5432)
	for name, c := range map[string]struct {
		peer      xds.Peer // the service is dialed if there is none
		endpoints []xds.Endpoint
		want      string
		within    time.Duration
	}{
		"a live instance":                   {peer: xds.Peer{Address: at(2)}, want: "resumed"},
		"a dead instance":                   {peer: xds.Peer{Address: at(5)}, endpoints: instances(2, 5), want: "refused"},
		"an IPv6 instance":                  {peer: xds.Peer{Address: netip.MustParseAddrPort("[fd00::5]:5432")}, want: "refused"},
		"a neighbor at localhost":           {peer: xds.Peer{Address: local, Via: at(2).Addr()}, want: "resumed"},
		"a slow instance":                   {peer: xds.Peer{Address: at(3)}, want: "resumed", within: 3 * time.Second},
		"proxyless, with older servers":     {peer: xds.Peer{Address: at(5)}, endpoints: []xds.Endpoint{{Address: "10.0.0.5", Port: 5432, Proxyless: true}}, want: "resumed"},
		"a service with one live instance":  {endpoints: instances(2, 4, 5), want: "resumed", within: nextInstanceDelay},
		"a lost standby instance":           {endpoints: append(instances(2), xds.Endpoint{Address: "10.0.0.4", Port: 5432, Standby: 1}), want: "resumed"},
		"only a standby instance is alive":  {endpoints: append(instances(5), xds.Endpoint{Address: "10.0.0.2", Port: 5432, Standby: 1}), want: "resumed"},
		"a service of dead instances":       {endpoints: instances(4, 5), want: "refused", within: peerDialTimeout},
		"a service without instances":       {want: "refused"},
		"a service with too many instances": {endpoints: instances(many...), want: "resumed"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var peers []xds.Peer
				if c.peer.Address.IsValid() {
					peers = []xds.Peer{c.peer}
				}
				accepted, dialed := callerOf(t, peers, c.endpoints)
				if peers != nil {
					dialed = c.peer.Address
				}
				checker := newConnectChecker(accepted, func(_ context.Context, instance netip.AddrPort, how xds.PeerCheck) bool {
					if !how.OnlyP384 || !xds.IsHealthServerName(how.ServerName) || len(how.IDs) != 1 {
						t.Errorf("the check is not a health check of a TCP port: %+v", how)
					}
					time.Sleep(map[netip.AddrPort]time.Duration{at(3): 3 * time.Second, at(4): peerDialTimeout}[instance])
					return instance == at(2) || instance == at(3)
				}, slog.New(slog.DiscardHandler))
				if !slices.Contains(checker.destinations(), dialed) {
					t.Fatalf("the rules hold %v, but not %v", checker.destinations(), dialed)
				}
				rules, start := &fakeConnectRules{}, time.Now()
				checker.handle(t.Context(), rules, intercept.Connect{Client: at(1), Dialed: dialed, Held: true})
				time.Sleep(c.within)
				synctest.Wait()
				if !slices.Equal(rules.results, []string{c.want}) {
					t.Errorf("after %v, the connection is %v, want %s", c.within, rules.results, c.want)
				}
				time.Sleep(time.Minute)
				synctest.Wait()
				// A client retransmits its SYN after 1, 3 and 7 seconds.
				if lasts := rules.reachable.Sub(start) + time.Second; dialed == at(3) && lasts < 7*time.Second {
					t.Errorf("the result of a slow check expires after %v, before the client's next SYN", lasts)
				}
			})
		})
	}
}

func TestProxylessPeersAreNotChecked(t *testing.T) {
	t.Parallel()
	accepted, virtual := callerOf(t, []xds.Peer{{Address: netip.MustParseAddrPort("10.0.0.2:5432"), Proxyless: true}}, nil)
	if got := newConnectChecker(accepted, nil, nil).destinations(); !slices.Equal(got, []netip.AddrPort{virtual}) {
		t.Errorf("the rules hold %v, want only %v", got, virtual)
	}
}

// TestResumedConnectionIsHeldAgain covers a client that does not retransmit its SYN when it is resumed, and whose pauses
// are longer than the result of a check lasts.
func TestResumedConnectionIsHeldAgain(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		dialed := netip.MustParseAddrPort("10.0.0.2:5432")
		accepted, _ := callerOf(t, []xds.Peer{{Address: dialed}}, nil)
		checker := newConnectChecker(accepted, func(context.Context, netip.AddrPort, xds.PeerCheck) bool { return true }, slog.New(slog.DiscardHandler))
		checker.destinations()
		rules := &fakeConnectRules{}
		for _, pause := range []time.Duration{2 * time.Second, 4 * time.Second} {
			checker.handle(t.Context(), rules, intercept.Connect{Dialed: dialed, Held: true})
			time.Sleep(pause)
		}
		third := time.Now()
		time.Sleep(time.Minute)
		synctest.Wait()
		if rules.reachable.Before(third) {
			t.Errorf("the result was last renewed %v before the client's third SYN", third.Sub(rules.reachable))
		}
	})
}

// TestConnectIsNotRefusedByOlderCheck covers a destination that comes back while a check that will fail is running.
func TestConnectIsNotRefusedByOlderCheck(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		failing, back time.Duration
		want          []string
	}{
		{peerDialTimeout, 4 * time.Second, []string{"resumed", "resumed"}},
		{10 * time.Millisecond, 5 * time.Millisecond, []string{"refused", "resumed"}},
	} {
		synctest.Test(t, func(t *testing.T) {
			dialed, start := netip.MustParseAddrPort("10.0.0.2:5432"), time.Now()
			accepted, _ := callerOf(t, []xds.Peer{{Address: dialed}}, nil)
			checker := newConnectChecker(accepted, func(context.Context, netip.AddrPort, xds.PeerCheck) bool {
				back := time.Since(start) >= c.back
				if !back {
					time.Sleep(c.failing)
				}
				return back
			}, slog.New(slog.DiscardHandler))
			checker.destinations()
			rules := &fakeConnectRules{}
			for port, pause := range []time.Duration{c.back, time.Minute} {
				checker.handle(t.Context(), rules, intercept.Connect{Client: netip.AddrPortFrom(localhost, uint16(port)), Dialed: dialed, Held: true})
				time.Sleep(pause)
			}
			synctest.Wait()
			if !slices.Equal(rules.results, c.want) || len(checker.held) != 0 {
				t.Errorf("back after %v: got %v with %d destinations left, want %v", c.back, rules.results, len(checker.held), c.want)
			}
		})
	}
}
