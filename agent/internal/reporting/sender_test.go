package reporting

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// A fakeServer counts reports like a server, and can fail at chosen points.
type fakeServer struct {
	ztv1.UnimplementedNodeServiceServer
	conn *grpc.ClientConn

	mu               sync.Mutex
	down             bool  // connections fail
	reject           error // returned instead of counting
	loseAck          bool  // the stream fails after counting
	highest          map[uint64]uint64
	counted, dropped uint64
	dials, streams   int
	ages             []time.Duration
	interval         *durationpb.Duration // sent with each acknowledgment
}

func (s *fakeServer) with(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f()
}

func (s *fakeServer) ReportTraffic(stream ztv1.NodeService_ReportTrafficServer) error {
	s.with(func() { s.streams++ })
	for {
		req, err := stream.Recv()
		if err != nil {
			return err
		}
		if err := s.count(req); err != nil {
			return err
		}
		resp := &ztv1.ReportTrafficResponse{Sequence: req.Sequence}
		s.with(func() { resp.Interval = s.interval })
		if err := stream.Send(resp); err != nil {
			return err
		}
	}
}

func (s *fakeServer) count(req *ztv1.ReportTrafficRequest) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.reject != nil {
		return s.reject
	}
	if len(req.Samples) > maxReportSamples {
		return status.Error(codes.InvalidArgument, "too many samples")
	}
	if req.Sequence > s.highest[req.Epoch] {
		s.highest[req.Epoch], s.dropped, s.ages = req.Sequence, s.dropped+req.Dropped, append(s.ages, req.Age.AsDuration())
		for _, sample := range req.Samples {
			s.counted += sample.Count
		}
	}
	if s.loseAck {
		return status.Error(codes.Unavailable, "stopping")
	}
	return nil
}

// A fixture is a Reporter with two servers. Its clock advances by one interval in each round.
type fixture struct {
	*Reporter
	t    *testing.T
	a, b *fakeServer
	now  time.Time
}

func newFixture(t *testing.T) *fixture {
	t.Parallel()
	f := &fixture{t: t, a: newFakeServer(t), b: newFakeServer(t), now: time.Now()}
	f.Reporter = New(Config{
		Servers: func() []string { return []string{"a", "b"} }, Connect: f.connect,
		Logger: slog.New(slog.DiscardHandler), Now: func() time.Time { return f.now },
	})
	return f
}

func newFakeServer(t *testing.T) *fakeServer {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s, server := &fakeServer{highest: map[uint64]uint64{}}, grpc.NewServer()
	ztv1.RegisterNodeServiceServer(server, s)
	go server.Serve(l)
	if s.conn, err = grpc.NewClient("passthrough:///"+l.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials())); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.conn.Close(); server.Stop() })
	return s
}

func (f *fixture) connect(ctx context.Context, server string, use func(context.Context, grpc.ClientConnInterface) error) error {
	s, down := map[string]*fakeServer{"a": f.a, "b": f.b}[server], false
	if s.with(func() { s.dials, down = s.dials+1, s.down }); down {
		return errors.New("connection refused")
	}
	return use(ctx, s.conn)
}

// rounds runs n rounds, each with the given number of new requests.
func (f *fixture) rounds(n int, requests uint64) {
	for range n {
		if requests > 0 {
			f.Add(trafficstats.Flush{Samples: []*ztv1.TrafficSample{{Port: "http", Status: 200, Count: requests}}})
		}
		f.round(f.t.Context())
		f.now = f.now.Add(trafficstats.ReportInterval)
	}
}

// want checks the number of requests that each server has counted.
func (f *fixture) want(a, b uint64) {
	f.t.Helper()
	var gotA, gotB uint64
	f.a.with(func() { gotA = f.a.counted })
	f.b.with(func() { gotB = f.b.counted })
	if gotA != a || gotB != b {
		f.t.Fatalf("the servers counted %d and %d requests, want %d and %d", gotA, gotB, a, b)
	}
}

// loseAck makes server a count one request and fail before the acknowledgment.
func (f *fixture) loseAck() {
	f.a.with(func() { f.a.loseAck = true })
	f.rounds(1, 1)
	f.a.with(func() { f.a.loseAck, f.a.down = false, true })
}

// TestLongerInterval checks that a server can lengthen the report interval within the limit, and that the counts of a
// longer interval still fit in one report.
func TestLongerInterval(t *testing.T) {
	f := newFixture(t)
	for _, c := range []struct{ asked, want time.Duration }{
		{time.Hour, trafficstats.MaxReportInterval}, {0, trafficstats.ReportInterval}, {30 * time.Second, 30 * time.Second},
	} {
		f.a.with(func() { f.a.interval = durationpb.New(c.asked) })
		f.rounds(1, 1)
		if got := f.backlog.interval(); got != c.want {
			t.Errorf("the server asked for %v, and the interval is %v, want %v", c.asked, got, c.want)
		}
	}
	for range 6 {
		f.Add(trafficstats.Flush{Samples: []*ztv1.TrafficSample{{Port: "http", Status: 200, Count: 1}}})
		f.now = f.now.Add(trafficstats.FlushInterval)
	}
	f.rounds(1, 0)
	f.want(9, 0)
	f.a.with(func() {
		if len(f.a.ages) != 4 {
			t.Errorf("the server got %d reports, want 4", len(f.a.ages))
		}
	})
}

func TestSharedConnection(t *testing.T) {
	f := newFixture(t)
	f.Connected("b", f.b.conn)
	f.rounds(3, 0)
	f.b.with(func() {
		if f.b.streams != 0 {
			t.Error("an idle proxy opened a stream")
		}
	})
	f.rounds(5, 2)
	f.want(0, 10)
	f.b.with(func() {
		if f.b.dials != 0 || f.b.streams != 1 {
			t.Errorf("%d connections and %d streams were opened, want 0 and 1", f.b.dials, f.b.streams)
		}
	})
}

// TestLostAcknowledgment checks that only the server that may have counted a report gets it again.
func TestLostAcknowledgment(t *testing.T) {
	f := newFixture(t)
	f.loseAck()
	f.Connected("b", f.b.conn)
	f.rounds(10, 100)
	f.want(1, 1000)
	if s := f.Status(); s.Pending != 1 {
		t.Errorf("%d reports are pending, want 1", s.Pending)
	}
	f.a.with(func() { f.a.down = false })
	f.rounds(maxPause, 0)
	f.want(1, 1000)
	if s := f.Status(); s.Pending != 0 {
		t.Errorf("%d reports are still pending", s.Pending)
	}
}

// TestServerNeverReturns checks that an unacknowledged report eventually goes to another server, but waits for as long
// as no server is connected.
func TestServerNeverReturns(t *testing.T) {
	f := newFixture(t)
	f.a.with(func() { f.a.reject = status.Error(codes.Unavailable, "stopping") })
	f.rounds(1, 1)
	f.a.with(func() { f.a.down = true })
	f.rounds(int(2*maxUncertain/trafficstats.ReportInterval), 0)
	f.want(0, 0)
	f.Connected("b", f.b.conn)
	f.rounds(2, 0)
	f.want(0, 1)
}

func TestRejections(t *testing.T) {
	for _, code := range []codes.Code{codes.Unimplemented, codes.PermissionDenied, codes.ResourceExhausted} {
		t.Run(code.String(), func(t *testing.T) {
			f := newFixture(t)
			f.a.with(func() { f.a.reject = status.Error(code, "no") })
			f.Connected("a", f.a.conn)
			f.rounds(3, 1)
			f.want(0, 3)
		})
	}
}

// TestInvalidReport checks that a report that no server would accept does not hold up later reports.
func TestInvalidReport(t *testing.T) {
	f := newFixture(t)
	f.b.down = true
	f.a.with(func() { f.a.reject = status.Error(codes.InvalidArgument, "no") })
	f.rounds(1, 7)
	f.a.with(func() { f.a.reject = nil })
	f.rounds(1, 1)
	f.want(1, 0)
	f.a.with(func() {
		if f.a.dropped != 7 || f.Status().Dropped != 7 {
			t.Errorf("the server knows of %d dropped requests and the agent of %d, want 7", f.a.dropped, f.Status().Dropped)
		}
	})
}

// TestOutdatedServers checks that old servers are rarely asked, and that an upgraded server gets all counts at once.
func TestOutdatedServers(t *testing.T) {
	f := newFixture(t)
	for _, s := range []*fakeServer{f.a, f.b} {
		s.with(func() { s.reject = status.Error(codes.Unimplemented, "unknown method") })
	}
	f.Connected("a", f.a.conn)
	f.rounds(outdatedPause/2, 1)
	f.a.with(func() {
		if f.a.reject = nil; f.a.streams != 1 {
			t.Errorf("%d streams were opened, want 1", f.a.streams)
		}
	})
	f.Connected("a", f.a.conn)
	f.rounds(1, 0)
	f.want(outdatedPause/2, 0)
}

// TestLongOutage checks that a day without servers loses no counts, and keeps them spread over the day.
func TestLongOutage(t *testing.T) {
	f := newFixture(t)
	f.a.down, f.b.down = true, true
	const rounds = int(24 * time.Hour / trafficstats.ReportInterval)
	f.rounds(rounds, 3)
	if s := f.Status(); s.Pending > maxBatches || f.now.Sub(s.Oldest) != 24*time.Hour || f.a.dials > rounds/maxPause+5 {
		t.Errorf("status %+v after %d connection attempts", s, f.a.dials)
	}
	f.Connected("b", f.b.conn)
	f.rounds(1, 0)
	f.want(0, 3*uint64(rounds))
	f.b.with(func() {
		previous := 24 * time.Hour
		for _, age := range f.b.ages {
			if age >= previous || previous-age > time.Hour {
				t.Fatalf("the reports have the ages %v", f.b.ages)
			}
			previous = age
		}
	})
}

// TestManySamples checks the limits on the size of a report and of the backlog.
func TestManySamples(t *testing.T) {
	f := newFixture(t)
	for round := range 3 {
		var flush trafficstats.Flush
		for i := range maxSamples / 2 {
			flush.Samples = append(flush.Samples, &ztv1.TrafficSample{Peer: fmt.Sprint(round, "/", i), Count: 1})
		}
		f.Add(flush)
		f.now = f.now.Add(trafficstats.ReportInterval)
	}
	f.rounds(1, 0)
	f.want(maxSamples, 0)
	f.a.with(func() {
		if f.a.dropped != maxSamples/2 {
			t.Errorf("%d requests were reported as dropped, want %d", f.a.dropped, maxSamples/2)
		}
	})
}

// TestRestart checks that saved counts arrive exactly once, including a report that a server has already counted.
func TestRestart(t *testing.T) {
	f := newFixture(t)
	f.b.down = true
	f.loseAck()
	f.rounds(3, 10)
	f.Flush(t.Context())
	saved, err := f.Save()
	if err != nil {
		t.Fatal(err)
	}
	f.Reporter = New(f.cfg)
	if err := f.Restore(saved); err != nil {
		t.Fatal(err)
	}
	f.rounds(1, 100)
	f.a.with(func() { f.a.down = false })
	f.Flush(t.Context()) // despite the pause
	f.want(131, 0)
	if saved, err := f.Save(); saved != nil || err != nil {
		t.Errorf("left to save: %s, %v", saved, err)
	}
	if err := New(f.cfg).Restore(saved[:len(saved)/2]); err == nil {
		t.Error("a truncated file was accepted")
	}
}
