package meter

import (
	"context"
	"fmt"
	"io"
	"math"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestDenialConfirmsNoErrors checks that a workload cannot use the edge of its denials to add errors to a service.
func TestDenialConfirmsNoErrors(t *testing.T) {
	f := newFixture(t, Limits{})
	f.report("other/spy", &ztv1.TrafficSample{Outbound: true, Peer: "shop/orders", Port: "http", Denied: true, Count: 1})
	f.report("other/spy", &ztv1.TrafficSample{Outbound: true, Peer: "shop/orders", Port: "http", Status: 500, Count: 100})
	f.pass(20 * time.Second)
	f.expect(time.Minute, "other/spy > shop/orders:http [] 1", "other/spy > unknown: [] 100")
}

func TestImplausibleSamples(t *testing.T) {
	f := newFixture(t, Limits{})
	f.report("shop/orders", served(1), served(math.MaxUint64), &ztv1.TrafficSample{Count: 1, LatencySumSeconds: math.NaN()},
		&ztv1.TrafficSample{Count: 1, LatencySumSeconds: -1}, &ztv1.TrafficSample{Count: 1, LatencyBuckets: make([]uint64, 100)},
		&ztv1.TrafficSample{Count: 1, Tcp: true, RequestBytes: math.MaxUint64})
	f.pass(20 * time.Second)
	f.expect(time.Minute, "shop/web > shop/orders:http [shop/read] 1")
}

func TestRepeatedReports(t *testing.T) {
	f := newFixture(t, Limits{})
	send := func(instance string, marks ...mark) {
		for _, m := range marks {
			check(t, f.count(Reporter{instance, "shop/orders"}, report{mark: m, samples: []*ztv1.TrafficSample{served(1)}}))
		}
	}
	send("a", mark{1, 1}, mark{1, 1}, mark{1, 3}, mark{1, 2}) // an agent that sent its second report elsewhere
	f.expectRequests("2")
	send("a", mark{2, 1}, mark{1, 3}) // the agent has restarted
	send("b", mark{1, 1})
	f.expectRequests("4")
	send("proxy", mark{20, 1}, mark{10, 1}, mark{20, 1}) // flushes that arrive out of order
	f.expectRequests("6")
	for _, interrupt := range []func(){f.crash, f.restart} {
		interrupt()
		send("a", mark{1, 3}, mark{2, 1})
		send("proxy", mark{10, 1}, mark{20, 1})
		f.expectRequests("6")
	}
	var parts []mark // of one large flush
	for id := range uint64(500) {
		parts = append(parts, mark{id, 1})
	}
	send("large", parts...)
	f.pass(10 * time.Minute)
	f.restart()
	send("large", mark{500, 1})
	send("large", parts...)
	f.expectRequests("507")
	f.pass(10 * time.Minute)
	send("large", mark{501, 1})
	if n := len(f.senders.byInstance["large"].marks); n != minMarks {
		t.Errorf("%d marks remain", n)
	}
}

func TestRejectedReports(t *testing.T) {
	f := newFixture(t, Limits{})
	who, r := Reporter{"a", "shop/orders"}, report{mark: mark{1, 1}, samples: []*ztv1.TrafficSample{served(1)}}
	expect := func(what string, err error, want codes.Code) {
		t.Helper()
		if status.Code(err) != want {
			t.Errorf("%s: got %v, want %v", what, err, want)
		}
	}
	index := f.index
	f.index = nil
	expect("before the server has a spec", f.count(who, r), codes.Unavailable)
	f.index = index

	large := report{samples: make([]*ztv1.TrafficSample, reportBurst*samplesPerReport)}
	for i := range large.samples {
		large.samples[i] = &ztv1.TrafficSample{Count: math.MaxUint64}
	}
	for range 10 { // a debt of several minutes
		check(t, f.count(who, large))
	}
	expect("after large reports", f.throttle(t.Context(), who), codes.ResourceExhausted)
	expect("from another instance", f.throttle(t.Context(), Reporter{"b", "shop/orders"}), codes.OK)

	f.Close()
	expect("after the last commit", f.count(who, r), codes.Unavailable)
	f.restart()
	expect("after the restart", f.count(who, r), codes.OK)
	f.expectRequests("1")
}

// oneReport is a stream that delivers one empty report and records the response.
type oneReport struct {
	ztv1.NodeService_ReportTrafficServer
	response *ztv1.ReportTrafficResponse
}

func (*oneReport) Context() context.Context { return context.Background() }

func (s *oneReport) Recv() (*ztv1.ReportTrafficRequest, error) {
	if s.response != nil {
		return nil, io.EOF
	}
	return &ztv1.ReportTrafficRequest{}, nil
}

func (s *oneReport) Send(resp *ztv1.ReportTrafficResponse) error {
	s.response = resp
	return nil
}

func TestManyAgentsReportLessOften(t *testing.T) {
	f := newFixture(t, Limits{})
	f.cfg.Identify = func(context.Context) (Reporter, error) { return Reporter{"a", "shop/orders"}, nil }
	f.cfg.Enrolled = func(Reporter) bool { return true }
	for others, want := range map[int64]time.Duration{0: 0, 4999: 20 * time.Second} {
		f.agents.Store(others)
		stream := &oneReport{}
		check(t, f.Receive(stream))
		if got := stream.response.Interval.AsDuration(); got != want || f.agents.Load() != others {
			t.Errorf("with %d other agents, got the interval %v and %d remaining agents, want %v", others, got, f.agents.Load(), want)
		}
	}
}

// TestEdgeLimits checks that traffic beyond a limit is still counted, and that a full table has room for a namespace
// with few edges.
func TestEdgeLimits(t *testing.T) {
	f := newFixture(t, Limits{WorkloadEdges: 3, NamespaceEdges: 5, Edges: 6, ReservedEdges: 2, HistoryBytes: 1 << 20})
	yaml := workloads + grants
	var denials []*ztv1.TrafficSample
	for i := range 4 {
		yaml += document("Workload", fmt.Sprint("other/c", i), "{}")
		denials = append(denials, &ztv1.TrafficSample{Peer: idOf(fmt.Sprint("other/c", i)), Denied: true, Count: 1})
	}
	f.apply(yaml)
	f.report("other/spy", denials...)
	f.report("other/c0", denials...)
	f.report("shop/orders", denials...)
	f.pass(20 * time.Second)
	f.expect(time.Minute,
		"other/c0 > other/spy: [] 1", "other/c1 > other/spy: [] 1", "other/c2 > other/spy: [] 1", "unknown > other/spy: [] 1", "gap limit other/spy",
		"other/c0 > other/c0: [] 1", "unknown > other/c0: [] 3", "gap limit other/c0",
		"other/c0 > shop/orders: [] 1", "other/c1 > shop/orders: [] 1", "unknown > shop/orders: [] 2", "gap limit shop/orders")

	for range 2 {
		f.pass(retention.duration()/2 + time.Minute)
		f.restart()
	}
	if len(f.edges.byLabels)+len(f.edges.ofWorkload)+len(f.edges.ofNamespace)+len(f.gaps.periods)+len(f.senders.byInstance)+len(f.counters.counters) > 0 {
		t.Errorf("data remains after the retention period: %+v", f.edges)
	}
}

func TestCheckAwaited(t *testing.T) {
	const soon, never = 10 * time.Millisecond, time.Hour
	for _, c := range []struct {
		name        string
		age, closes time.Duration
		counted     bool
		delay       time.Duration
	}{
		{"a punctual flush", soon, never, true, 0},
		{"a repeated flush", time.Minute, never, true, closeTime},
		{"an abandoned flush", 3 * time.Second, soon, false, soon},
		{"an abandoned flush of a proxy whose clock is ahead", -time.Minute, soon, false, soon},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), c.closes)
			defer cancel()
			start := time.Now()
			if err := checkAwaited(ctx, c.age); (err == nil) != c.counted || time.Since(start) != c.delay {
				t.Errorf("%s: got %v after %v, want counted=%v after %v", c.name, err, time.Since(start), c.counted, c.delay)
			}
		})
	}
}
