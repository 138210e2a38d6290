package console

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// observations is the live data behind the map. Each field is nil if its query failed, and the gaps then explain
// why. The map is still useful without that data.
type observations struct {
	recent  *ztv1.GetTrafficResponse // the window
	history *ztv1.GetTrafficResponse // the last 24 hours
	denied  *ztv1.ListDeniedResponse
	status  *ztv1.GetStatusResponse
	gaps    []*ztv1.TrafficGap
}

const (
	// historyAge is how long the traffic of the last 24 hours is reused. The traffic of the window is always added
	// to it, so an edge is shown as used as soon as it has traffic.
	historyAge = time.Minute
	maxRows    = 50_000 // the limit of GetTraffic
)

// observe queries the live data in parallel.
func (v *views) observe(ctx context.Context, window time.Duration) *observations {
	o := &observations{}
	var errs [4]error
	var wg sync.WaitGroup
	wg.Go(func() { o.recent, errs[0] = v.traffic(ctx, window, liveAge) })
	wg.Go(func() { o.history, errs[1] = v.traffic(ctx, maxWindow, historyAge) })
	wg.Go(func() {
		o.denied, errs[2] = cached(ctx, v, fmt.Sprint("denied ", window), liveAge, func(ctx context.Context) (*ztv1.ListDeniedResponse, error) {
			return v.api.ListDenied(ctx, &ztv1.ListDeniedRequest{Since: timestamppb.New(time.Now().Add(-window))})
		})
	})
	wg.Go(func() {
		o.status, errs[3] = cached(ctx, v, "status", liveAge, func(ctx context.Context) (*ztv1.GetStatusResponse, error) {
			return v.api.GetStatus(ctx, &ztv1.GetStatusRequest{})
		})
	})
	wg.Wait()
	if errs[0] != nil {
		errs[1] = nil // one message about traffic metrics is enough
	}
	for i, what := range []string{"Traffic metrics are", "The traffic history is", "Denials are", "The status of the instances is"} {
		if errs[i] == nil {
			continue
		}
		f := failureOf(errs[i])
		if f.reason == "outdated" {
			f.message = "the servers run an older version, so upgrade them"
		}
		o.gaps = append(o.gaps, &ztv1.TrafficGap{Cause: "unavailable", Message: fmt.Sprintf("%s not available: %s.", what, f.message)})
	}
	return o
}

func (v *views) traffic(ctx context.Context, window, maxAge time.Duration) (*ztv1.GetTrafficResponse, error) {
	return cached(ctx, v, fmt.Sprint("traffic ", window, maxAge), maxAge, func(ctx context.Context) (*ztv1.GetTrafficResponse, error) {
		return v.api.GetTraffic(ctx, &ztv1.GetTrafficRequest{Limit: maxRows, Query: &ztv1.TrafficQuery{
			Window: durationpb.New(window),
			GroupBy: []ztv1.TrafficLabel{
				ztv1.TrafficLabel_TRAFFIC_LABEL_CALLER, ztv1.TrafficLabel_TRAFFIC_LABEL_SERVICE, ztv1.TrafficLabel_TRAFFIC_LABEL_PORT, ztv1.TrafficLabel_TRAFFIC_LABEL_GRANT,
			},
		}})
	})
}

// coverage describes the observations to the user.
func (o *observations) coverage() *consolev1.Coverage {
	c := &consolev1.Coverage{From: o.recent.GetFrom(), Until: o.recent.GetUntil(), UsageSince: o.history.GetFrom(), Gaps: slices.Concat(o.gaps, o.recent.GetGaps())}
	for _, g := range o.history.GetGaps() {
		if (g.Cause == "history" || g.Cause == "removed") && g.Until.AsTime().After(c.UsageSince.AsTime()) {
			c.UsageSince = g.Until
		}
	}
	if o.recent.GetOmitted()+o.history.GetOmitted() > 0 {
		c.Gaps = append(c.Gaps, &ztv1.TrafficGap{Cause: "truncated", Message: "The mesh has too many edges with traffic, so the least busy edges are missing."})
	}
	return c
}

// blindSpots reports where the absence of counted traffic does not prove that there was none. If the first result
// is true, that is the case everywhere. The second result has the affected workloads, their groups and the mesh.
func (o *observations) blindSpots(a *access) (everywhere bool, nodes map[string]bool) {
	nodes = map[string]bool{}
	everywhere = o.recent == nil || o.history == nil || o.history.Omitted > 0
	for _, g := range slices.Concat(o.recent.GetGaps(), o.history.GetGaps()) {
		switch {
		case g.Cause == "history" || g.Cause == "removed" || g.Cause == "restart": // the first two shorten the period, and the last loses only seconds
		case g.Workload == "":
			everywhere = true
		default:
			for _, id := range a.withGroups(g.Workload) {
				nodes[id] = true
			}
		}
	}
	return everywhere, nodes
}

// pairsOf returns the edges to which a row of traffic belongs.
func (s *snapshot) pairsOf(row *ztv1.TrafficRow) (pairs []pair) {
	caller := row.Caller
	if _, declared := s.access.protocols[caller]; !declared && caller != plaintextNode && !strings.HasPrefix(caller, spiffePrefix) {
		caller = unknownNode
	}
	for _, service := range s.nodesOfService(row.Service) {
		pairs = append(pairs, pair{caller, service})
	}
	return pairs
}

// tally is a sum of traffic counts.
type tally struct {
	requests, connections, errors, denied, bytes uint64
	latencies                                    [trafficstats.Buckets]uint64
}

func (t *tally) add(c *ztv1.TrafficCounts) {
	t.requests += c.GetRequests()
	t.connections += c.GetConnections()
	calls := trafficstats.CallsOf(c)
	t.errors += calls.Failed
	t.denied += calls.Denied
	t.bytes += c.GetRequestBytes() + c.GetResponseBytes()
	for i, n := range c.GetLatencyBuckets() {
		t.latencies[min(i, len(t.latencies)-1)] += n
	}
}

// allowed reports whether a proxy allowed any of the traffic. A connection that opened before the period has only
// bytes.
func (t *tally) allowed() bool {
	return t != nil && (t.requests+t.connections > t.denied || t.bytes > 0)
}

// rates converts the sums for a period to rates. It returns nil if there was no traffic.
func (t *tally) rates(period time.Duration) *consolev1.Rates {
	if t == nil || period <= 0 || t.requests+t.connections+t.bytes == 0 {
		return nil
	}
	rate := func(n uint64) float64 { return float64(n) / period.Seconds() }
	return &consolev1.Rates{
		Requests: rate(t.requests), Connections: rate(t.connections), Errors: rate(t.errors), Denied: rate(t.denied), Bytes: rate(t.bytes),
		P50Seconds: trafficstats.Percentile(t.latencies[:], 0.5), P99Seconds: trafficstats.Percentile(t.latencies[:], 0.99),
	}
}

// tallyOf returns the tally for a key, which it adds to the map if necessary.
func tallyOf[K comparable](m map[K]*tally, key K) *tally {
	if m[key] == nil {
		m[key] = &tally{}
	}
	return m[key]
}
