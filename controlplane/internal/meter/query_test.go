package meter

import (
	"context"
	"fmt"
	"math"
	"net"
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/testing/protocmp"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestCounts(t *testing.T) {
	f := newFixture(t, Limits{})
	notFound := uint32(5)
	f.report("shop/orders", served(90),
		&ztv1.TrafficSample{Status: 200, GrpcStatus: &notFound, Count: 4, LatencyBuckets: []uint64{0, 0, 0, 0, 4}, LatencySumSeconds: 0.02},
		&ztv1.TrafficSample{Status: 503, Count: 6, LatencyBuckets: []uint64{0, 0, 0, 0, 6}, LatencySumSeconds: 0.05},
		&ztv1.TrafficSample{Status: 403, Denied: true, Count: 7, LatencyBuckets: []uint64{7}},
		&ztv1.TrafficSample{Tcp: true, Count: 3, RequestBytes: 100, ResponseBytes: 200},
		&ztv1.TrafficSample{Tcp: true, Failed: true, Count: 2}, &ztv1.TrafficSample{Tcp: true, Denied: true, Count: 1})
	f.now = f.now.Add(20 * time.Second) // without a commit
	resp, err := f.Query(t.Context(), &ztv1.ReadTrafficRequest{}, 0, everything)
	check(t, err)
	want := []*ztv1.TrafficRow{{Counts: &ztv1.TrafficCounts{
		Requests: 107, Succeeded: 90, ClientErrors: 4, ServerErrors: 6, Denied: 7,
		Connections: 6, FailedConnections: 2, DeniedConnections: 1, RequestBytes: 100, ResponseBytes: 200,
		LatencyBuckets: []uint64{0, 0, 90, 0, 10}, LatencySumSeconds: 0.25, P50Seconds: 0.001 + 0.0015*50/90, P90Seconds: 0.0025, P99Seconds: 0.0095,
	}}}
	if diff := cmp.Diff(want, resp.Rows, protocmp.Transform(), cmp.Comparer(func(a, b float64) bool { return math.Abs(a-b) < 1e-9 })); diff != "" {
		t.Errorf("rows (-want +got):\n%s", diff)
	}
}

// TestSteadyRate sends one request per second for more than a day. Every window and step must show exactly that rate,
// while the history is young, as it is compacted, and across restarts.
func TestSteadyRate(t *testing.T) {
	f := newFixture(t, Limits{})
	for n := range 26 * int(hour) {
		f.now = start.Add(time.Duration(n)*slotLength + 7*time.Second)
		if n == 4 || n%997 == 996 { // before the slot's report has arrived
			expectSteady(f)
		}
		sample := served(10)
		check(t, f.count(Reporter{"a", "shop/orders"}, report{mark{1, uint64(n + 1)}, 9 * time.Second, []*ztv1.TrafficSample{sample}, 0}))
		if n%50 == 0 {
			f.step()
		}
		if n%3001 == 3000 {
			f.restart()
		}
	}
	f.tidy(f.now)
	if f.historyBytes > 450*16 {
		t.Errorf("the history of one edge has %d bytes", f.historyBytes)
	}
}

func expectSteady(f *fixture) {
	f.t.Helper()
	for _, window := range []time.Duration{10 * time.Second, time.Minute, 95 * time.Second, 20 * time.Minute, time.Hour, 3 * time.Hour, 24 * time.Hour} {
		for _, step := range []time.Duration{0, 10 * time.Second, 70 * time.Second, 24 * time.Hour} {
			resp := f.query(window, step, 0)
			from, until := resp.From.AsTime(), resp.Until.AsTime()
			what := fmt.Sprintf("after %v, window %v, step %v", f.now.Sub(start), window, step)
			if length := until.Sub(from); length < min(window, until.Sub(start)) || length > 2*window || f.now.Sub(until) > slotLength+clockAllowance {
				f.t.Fatalf("%s: the period is %v to %v", what, from, until)
			}
			if got := resp.Rows[0].Counts.Requests; float64(got) != until.Sub(from).Seconds() {
				f.t.Fatalf("%s: %d requests in %v", what, got, until.Sub(from))
			}
			next := from
			for _, p := range resp.Rows[0].Points {
				length := min(resp.Step.AsDuration(), until.Sub(next))
				if !p.Time.AsTime().Equal(next) || float64(p.Counts.Requests) != length.Seconds() {
					f.t.Fatalf("%s: %d requests in the %v from %v", what, p.Counts.Requests, length, p.Time.AsTime())
				}
				next = next.Add(length)
			}
			if step > 0 && !next.Equal(until) {
				f.t.Fatalf("%s: the points end at %v instead of %v", what, next, until)
			}
			if len(resp.Gaps) > 0 {
				f.t.Fatalf("%s: the gaps are %v", what, resp.Gaps)
			}
		}
	}
}

func TestDelayedReport(t *testing.T) {
	f := newFixture(t, Limits{})
	for i, age := range []time.Duration{10 * time.Minute, 5 * time.Hour, 1000 * time.Hour, -time.Hour} {
		check(t, f.count(Reporter{"a", "shop/orders"}, report{mark{1, uint64(i + 1)}, age, []*ztv1.TrafficSample{served(1 << i)}, 0}))
	}
	f.pass(20 * time.Second)
	f.expect(time.Minute, "shop/web > shop/orders:http [shop/read] 8")
	f.expect(time.Hour, "shop/web > shop/orders:http [shop/read] 9")
	f.expect(24*time.Hour, "shop/web > shop/orders:http [shop/read] 11")
	f.expectRequests("15")
}

// TestHistoryLimit checks that only the namespace with too much history loses any, and that it keeps its latest traffic.
func TestHistoryLimit(t *testing.T) {
	limits := defaultLimits
	limits.HistoryBytes = 1000
	f := newFixture(t, limits)
	f.report("shop/orders", served(1))
	for range 100 {
		f.report("other/spy", &ztv1.TrafficSample{Count: 1, LatencyBuckets: slices.Repeat([]uint64{1}, 17)})
		if f.pass(slotLength); f.historyBytes > limits.HistoryBytes {
			t.Fatalf("the history has %d bytes", f.historyBytes)
		}
	}
	f.pass(time.Second)
	f.expect(time.Minute, "plaintext > other/spy: [] 6")
	resp := f.query(20*time.Minute, 0, 0)
	if len(resp.Rows) != 2 || resp.Rows[0].Counts.Requests >= 100 || resp.Rows[1].Service != "shop/orders" ||
		len(resp.Gaps) != 1 || resp.Gaps[0].Cause != CauseLimit || resp.Gaps[0].Workload != "other/spy" {
		t.Errorf("got %v", resp)
	}
}

// fill gives a Meter edges from ten callers to each of several services, and one sample in each of the given slots.
func (f *fixture) fill(services int, slots []slot, sample func(edge int) *ztv1.TrafficSample) {
	for i := range 10 * services {
		service := fmt.Sprintf("team-%d/service-%d", i/1000, i/10)
		e, s := f.edges.edge(Labels{Caller: fmt.Sprint("shop/caller-", i%10), Service: service, Port: "http", Grant: service}), sample(i)
		var c counts
		c.addSample(s, "success")
		for _, at := range slots {
			e.history = e.history.with(at, &c)
		}
		f.historyBytes += len(e.history)
	}
	f.since = slots[0].time()
}

func TestLargeResponses(t *testing.T) {
	f := newFixture(t, Limits{})
	f.fill(200, []slot{slotAt(start) - 120, slotAt(start) - 1}, func(edge int) *ztv1.TrafficSample { return served(uint64(1 + edge)) })
	f.pass(5 * time.Second)
	few := f.query(20*time.Minute, 10*time.Second, 15)
	if len(few.Rows) != 15 || few.Omitted != 1985 || few.Rows[0].Counts.Requests != 4000 || few.Step.AsDuration() != 10*time.Second {
		t.Errorf("%d rows, %d omitted, step %v, first row %v", len(few.Rows), few.Omitted, few.Step.AsDuration(), few.Rows[0])
	}
	all := f.query(20*time.Minute, 10*time.Second, 5000)
	if points := 2000 * int(20*time.Minute/all.Step.AsDuration()); len(all.Rows) != 2000 || points > maxPoints {
		t.Errorf("%d rows can have %d points", len(all.Rows), points)
	}
}

// peerServer answers ReadTraffic with a function.
type peerServer struct {
	ztv1.UnimplementedPeerServiceServer
	read func(*ztv1.ReadTrafficRequest, ztv1.PeerService_ReadTrafficServer) error
}

func (p peerServer) ReadTraffic(req *ztv1.ReadTrafficRequest, stream ztv1.PeerService_ReadTrafficServer) error {
	return p.read(req, stream)
}

func servePeer(t *testing.T, peer ztv1.PeerServiceServer) *grpc.ClientConn {
	l, srv := bufconn.Listen(1<<16), grpc.NewServer()
	ztv1.RegisterPeerServiceServer(srv, peer)
	go srv.Serve(l)
	t.Cleanup(srv.Stop)
	conn, err := grpc.NewClient("passthrough:///peer", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return l.DialContext(ctx) }))
	check(t, err)
	t.Cleanup(func() { conn.Close() })
	return conn
}

func TestMerge(t *testing.T) {
	f, other := newFixture(t, Limits{}), newFixture(t, Limits{})
	f.cfg.PeerSilence = time.Hour
	f.report("shop/orders", served(1))
	other.report("shop/orders", served(2))
	f.pass(20 * time.Second)
	f.peers["s2"] = servePeer(t, peerServer{read: func(req *ztv1.ReadTrafficRequest, stream ztv1.PeerService_ReadTrafficServer) error {
		return other.Read(stream.Context(), req, everything, stream.Send)
	}})
	f.peers["old"], f.peers["down"] = servePeer(t, ztv1.UnimplementedPeerServiceServer{}), nil
	f.peers["dying"] = servePeer(t, peerServer{read: func(_ *ztv1.ReadTrafficRequest, stream ztv1.PeerService_ReadTrafficServer) error {
		stream.Send(&ztv1.ReadTrafficResponse{Rows: []*ztv1.TrafficRow{{Caller: "half/done"}}})
		return status.Error(codes.Unavailable, "stopping")
	}})
	f.expect(time.Minute, "shop/web > shop/orders:http [shop/read] 3", "gap outdated", "gap unreachable", "gap unreachable")
	resp := f.query(time.Minute, 10*time.Second, 0)
	if points := resp.Rows[0].Points; !slices.Equal(resp.Servers, []string{"s1", "s2"}) || len(points) != 1 || points[0].Counts.LatencyBuckets[2] != 3 {
		t.Errorf("got %v", resp)
	}

	clear(f.peers)
	f.cfg.PeerSilence = time.Millisecond
	f.peers["frozen"] = servePeer(t, peerServer{read: func(_ *ztv1.ReadTrafficRequest, stream ztv1.PeerService_ReadTrafficServer) error {
		<-stream.Context().Done()
		return stream.Context().Err()
	}})
	f.expect(time.Minute, "shop/web > shop/orders:http [shop/read] 1", "gap unreachable")
}

// TestYoungCluster checks the period and the gaps of two servers whose histories start at different times.
func TestYoungCluster(t *testing.T) {
	f, other := newFixture(t, Limits{}), newFixture(t, Limits{})
	f.cfg.PeerSilence = time.Hour
	f.peers["s2"] = servePeer(t, peerServer{read: func(req *ztv1.ReadTrafficRequest, stream ztv1.PeerService_ReadTrafficServer) error {
		return other.Read(stream.Context(), req, everything, stream.Send)
	}})
	f.now = start.Add(5*time.Hour + 5*time.Second)
	until := start.Add(5 * time.Hour)
	for name, c := range map[string]struct {
		first, second  time.Duration // the ages of the histories
		window, length time.Duration
		gaps           int
	}{
		"start within a slot":                {24 * time.Second, 22 * time.Second, time.Minute, 24 * time.Second, 0},
		"start within a coarse interval":     {187 * time.Minute, 185 * time.Minute, 24 * time.Hour, 187 * time.Minute, 0},
		"period starts between the founders": {6 * time.Minute, 4 * time.Minute, 5 * time.Minute, 5 * time.Minute, 0},
		"later server":                       {4 * time.Hour, 30 * time.Minute, time.Hour, time.Hour, 1},
		"later server before the period":     {4 * time.Hour, 30 * time.Minute, time.Minute, time.Minute, 0},
	} {
		f.since = until.Add(-c.first)
		other.mu.Lock()
		other.since = until.Add(-c.second)
		other.mu.Unlock()
		resp := f.query(c.window, 0, 0)
		if length := resp.Until.AsTime().Sub(resp.From.AsTime()); length != c.length || len(resp.Gaps) != c.gaps {
			t.Errorf("%s: the period is %v long and has the gaps %v; want %v and %d gaps", name, length, resp.Gaps, c.length, c.gaps)
		}
	}
}

// TestChangingServers checks that adding a server causes no gap, whereas removing one or losing its history does.
func TestChangingServers(t *testing.T) {
	f, other := newFixture(t, Limits{}), newFixture(t, Limits{})
	f.cfg.PeerSilence = time.Hour
	f.pass(time.Hour)
	other.now, other.added = f.now, true
	other.open(other.disk, "added")
	f.servers, f.peers["s2"] = []string{"s1", "s2"}, servePeer(t, peerServer{read: func(req *ztv1.ReadTrafficRequest, stream ztv1.PeerService_ReadTrafficServer) error {
		return other.Read(stream.Context(), req, everything, stream.Send)
	}})
	f.pass(time.Minute)
	f.expect(time.Hour)

	other.added = false
	other.stop()
	other.open(other.disk, "added")
	f.expect(time.Hour)
	other.open(other.disk, "empty")
	f.expect(time.Hour, "gap history")

	f.stop() // the server misses the removal
	left := f.now
	f.now, f.servers = f.now.Add(time.Minute), []string{"s1"}
	clear(f.peers)
	f.crash()
	f.pass(5 * time.Minute)
	f.expect(time.Hour, "gap removed")
	f.expect(time.Minute)
	if got := f.LastRemoval(); !got.Equal(left) {
		t.Errorf("the last removal was at %v, want %v", got, left)
	}
}

func TestGapsOfWorkloads(t *testing.T) {
	f := newFixture(t, Limits{})
	old := map[string]bool{"shop/web": true, "shop/orders": true}
	for i := range 2 * maxWorkloadGaps {
		old[fmt.Sprint("other/w", i)] = true
	}
	f.cfg.NotReporting = func() map[string]bool { return old }
	f.pass(time.Hour)
	for _, c := range []struct {
		req  *ztv1.ReadTrafficRequest
		want int
	}{
		{&ztv1.ReadTrafficRequest{}, maxWorkloadGaps + 1},
		{&ztv1.ReadTrafficRequest{Restricted: true, Namespaces: []string{"shop"}}, 2},
		{&ztv1.ReadTrafficRequest{Restricted: true, Namespaces: []string{"shop"}, Query: &ztv1.TrafficQuery{Service: "other/w1"}}, 0},
		{&ztv1.ReadTrafficRequest{Query: &ztv1.TrafficQuery{Namespace: "shop"}}, 2},
		{&ztv1.ReadTrafficRequest{Query: &ztv1.TrafficQuery{Service: "other/w199"}}, 1},
	} {
		resp, err := f.Query(t.Context(), c.req, 0, everything)
		check(t, err)
		if len(resp.Gaps) != c.want {
			t.Errorf("%v: %d gaps, want %d", c.req, len(resp.Gaps), c.want)
		}
	}
}

// TestFailingRowsFirst checks that a quiet edge that fails precedes a busy one, and that its counts survive a restart.
func TestFailingRowsFirst(t *testing.T) {
	f := newFixture(t, Limits{})
	f.report("shop/orders", &ztv1.TrafficSample{Port: "http", Status: 200, Count: 1000},
		&ztv1.TrafficSample{Peer: idOf("shop/web"), Port: "http", Failed: true, Abandoned: true, Count: 2})
	f.report("shop/web", &ztv1.TrafficSample{Outbound: true, Peer: "shop/orders", Port: "http", Incomplete: 3})
	f.pass(20 * time.Second)
	f.restart()
	resp, err := f.QueryFailing(t.Context(), &ztv1.ReadTrafficRequest{Query: &ztv1.TrafficQuery{GroupBy: allLabels}}, everything)
	check(t, err)
	if c := resp.Rows[0].Counts; len(resp.Rows) != 2 || c.Requests != 2 || c.ServerErrors != 2 || c.Abandoned != 2 || c.Incomplete != 3 {
		t.Errorf("got %v", resp.Rows)
	}
}
