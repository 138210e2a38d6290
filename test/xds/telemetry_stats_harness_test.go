package xds_test

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	"github.com/google/go-cmp/cmp"
	logscollectorv1 "go.opentelemetry.io/proto/otlp/collector/logs/v1"
	collectorv1 "go.opentelemetry.io/proto/otlp/collector/metrics/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// counts adds up the flushes of all proxies in a test.
type counts struct {
	interval time.Duration     // between flushes
	onAdmin  bool              // flush only when the test reads statistics, and drain listeners at once
	want     map[string]uint64 // the totals that the test has announced so far

	mu          sync.Mutex // guards the fields below
	set         trafficstats.Set
	tags        map[string]bool // the names and tags of all statistics received
	long        *trafficstats.LongConnections
	unanswered  *trafficstats.Unanswered // if set, corrects the flushes as an agent does
	ungranted   []xds.Ungranted          // the logged calls
	unavailable bool                     // reject flushes
	rejected    map[time.Time]bool       // the times of the rejected flushes
}

// countTraffic makes the control plane's proxies count their traffic.
func (c *control) countTraffic() *counts {
	c.counts = &counts{
		interval: 50 * time.Millisecond, want: map[string]uint64{}, tags: map[string]bool{},
		long: trafficstats.NewLongConnections(time.Now()), rejected: map[time.Time]bool{},
	}
	return c.counts
}

func registerCounts(srv *grpc.Server, c *control) {
	collectorv1.RegisterMetricsServiceServer(srv, flushServer{c: c})
	logscollectorv1.RegisterLogsServiceServer(srv, ungrantedServer{c: c})
}

type ungrantedServer struct {
	logscollectorv1.UnimplementedLogsServiceServer
	c *control
}

func (s ungrantedServer) Export(_ context.Context, req *logscollectorv1.ExportLogsServiceRequest) (*logscollectorv1.ExportLogsServiceResponse, error) {
	for _, entry := range req.ResourceLogs[0].ScopeLogs[0].LogRecords {
		if r, ok := xds.ReadShortRequest(entry.Body); ok {
			s.c.update(func() { s.c.short = append(s.c.short, r) })
		}
	}
	if n := s.c.counts; n != nil {
		n.mu.Lock()
		defer n.mu.Unlock()
		for _, entry := range req.ResourceLogs[0].ScopeLogs[0].LogRecords {
			call, _ := xds.ReadUngranted(entry.Body.GetStringValue()) // an invalid entry yields an unexpected call
			n.ungranted = append(n.ungranted, call)
		}
	}
	return &logscollectorv1.ExportLogsServiceResponse{}, nil
}

// awaitUngranted waits until the proxies have logged exactly the given numbers of calls without a grant.
func (n *counts) awaitUngranted(t *testing.T, p *proxy, want map[xds.Ungranted]uint64) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	got := map[xds.Ungranted]uint64{}
	err := p.Await(ctx, func() bool {
		n.mu.Lock()
		defer n.mu.Unlock()
		clear(got)
		for _, call := range n.ungranted {
			got[call]++
		}
		return maps.Equal(got, want)
	})
	if err != nil {
		t.Fatalf("the logged calls are %+v, want %+v", got, want)
	}
}

type flushServer struct {
	collectorv1.UnimplementedMetricsServiceServer
	c *control
}

func (s flushServer) Export(_ context.Context, req *collectorv1.ExportMetricsServiceRequest) (*collectorv1.ExportMetricsServiceResponse, error) {
	n := s.c.counts
	if n == nil {
		return &collectorv1.ExportMetricsServiceResponse{}, nil
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.unavailable {
		n.rejected[trafficstats.Read(req).Time] = true
		return nil, status.Error(codes.Unavailable, "the server is restarting")
	}
	flush := trafficstats.Read(req)
	if n.unanswered != nil {
		n.unanswered.Correct(&flush, time.Now())
	}
	for _, sample := range flush.Samples {
		n.set.Add(sample)
	}
	for _, m := range req.ResourceMetrics[0].ScopeMetrics[0].Metrics {
		n.tags[m.Name] = true
		for _, p := range m.GetSum().GetDataPoints() {
			n.tags[fmt.Sprint(m.Name, p.Attributes)] = true
		}
		for _, p := range m.GetHistogram().GetDataPoints() {
			n.tags[fmt.Sprint(m.Name, p.Attributes)] = true
		}
	}
	return &collectorv1.ExportMetricsServiceResponse{}, nil
}

// addBytes adds the entries of xds.BytesLog.
func (n *counts) addBytes(entries []*accesslogv3.TCPAccessLogEntry) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, e := range entries {
		flush, _ := n.long.Read(e, time.Now())
		for _, sample := range flush.Samples {
			n.set.Add(sample)
		}
	}
}

// describeSample returns a text such as "shop/web > http grant:shop/a 200 success" for the callee's side, or
// "> shop/orders http 503 server_error" for the caller's side.
func describeSample(s *ztv1.TrafficSample) string {
	text := strings.NewReplacer("spiffe://"+td+"/ns/", "", "/sa/", "/").Replace(s.Peer) + " >"
	if s.Outbound {
		text = "> " + s.Peer
	}
	result := fmt.Sprint(s.Status)
	if s.Tcp {
		result = "tcp"
	} else if s.GrpcStatus != nil {
		result += fmt.Sprint("/", *s.GrpcStatus)
	}
	return strings.Join(strings.Fields(fmt.Sprintln(text, s.Port, s.Reason, result, trafficstats.OutcomeOf(s))), " ")
}

// totals returns the counts by description. Bytes have the suffixes " sent" and " received".
func (n *counts) totals() map[string]uint64 {
	n.mu.Lock()
	defer n.mu.Unlock()
	out := map[string]uint64{}
	for _, s := range n.set.Samples() {
		for suffix, value := range map[string]uint64{"": s.Count, " sent": s.RequestBytes, " received": s.ResponseBytes} {
			if value > 0 {
				out[describeSample(s)+suffix] += value
			}
		}
	}
	return out
}

// add announces traffic that the test has sent.
func (n *counts) add(count uint64, description string) { n.want[description] += count }

// await waits until the proxies have reported all announced traffic. It fails if they have reported anything else.
func (n *counts) await(t *testing.T, p *proxy) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	var got map[string]uint64
	_ = p.Await(ctx, func() bool { // the comparison below explains a timeout
		got = n.totals()
		for description, count := range got {
			if count > n.want[description] {
				return true
			}
		}
		return maps.Equal(got, n.want)
	})
	n.mu.Lock()
	defer n.mu.Unlock()
	tags := strings.Join(slices.Sorted(maps.Keys(n.tags)), "\n")
	if diff := cmp.Diff(n.want, got); diff != "" {
		t.Fatalf("counts (-sent +counted):\n%s\nstatistics:\n%s", diff, tags)
	}
	for tag := range n.tags {
		if !strings.HasPrefix(tag, "zt_traffic.") || strings.Contains(tag, requestText) {
			t.Fatalf("a proxy sent the statistic %s", tag)
		}
	}
	if log := p.Log(); strings.Contains(log, "Stats access logger") {
		t.Fatalf("Envoy could not update a statistic:\n%s", log)
	}
}

// requestText appears in the hosts, paths and headers of requests, and must never appear in a statistic.
const requestText = "private"
