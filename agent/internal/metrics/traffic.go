package metrics

import (
	"sync"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// maxPorts limits the number of ports with their own series. The traffic of further ports has an empty port label.
const maxPorts = 100

// Traffic adds up an instance's traffic since the agent started. It discards callers, services and grants, which the
// servers' metrics have. The zero value is ready to use, and the methods are safe for concurrent use.
type Traffic struct {
	mu    sync.Mutex // guards ports
	ports map[port]totals
}

// A port identifies a group of series.
type port struct {
	outbound, tcp bool
	name          string // empty for outbound traffic, whose ports belong to other workloads
}

// The totals type holds the counts of one port.
type totals map[trafficstats.Outcome]*ztv1.TrafficSample

// Add adds the samples of a flush.
func (t *Traffic) Add(samples []*ztv1.TrafficSample) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.ports == nil {
		t.ports = map[port]totals{}
	}
	for _, s := range samples {
		p := port{s.Outbound, s.Tcp, s.Port}
		if s.Outbound || t.ports[p] == nil && len(t.ports) >= maxPorts {
			p.name = ""
		}
		if t.ports[p] == nil {
			// All outcomes start at zero, because rate() would miss the first errors of a series that is new.
			t.ports[p] = totals{trafficstats.Success: {}, trafficstats.ClientError: {}, trafficstats.ServerError: {}, trafficstats.Denied: {}}
		}
		trafficstats.Add(t.ports[p][trafficstats.OutcomeOf(s)], s)
	}
}

// snapshot returns a copy of the counts, so that a scrape does not hold the lock while it writes.
func (t *Traffic) snapshot() map[port]totals {
	t.mu.Lock()
	defer t.mu.Unlock()
	out := make(map[port]totals, len(t.ports))
	for p, byOutcome := range t.ports {
		out[p] = totals{}
		for outcome, s := range byOutcome {
			out[p][outcome] = proto.CloneOf(s)
		}
	}
	return out
}

func (t *Traffic) write(out output) {
	for p, byOutcome := range t.snapshot() {
		side := "inbound"
		if p.outbound {
			side = "outbound"
		}
		all := &ztv1.TrafficSample{}
		for outcome, s := range byOutcome {
			labels := []string{"side", side, "port", p.name, "outcome", string(outcome)}
			if !p.tcp {
				out.counter("requests_total", "HTTP requests and gRPC calls that this instance's proxy counted.", s.Count, labels...)
			} else if outcome != trafficstats.ClientError {
				out.counter("connections_total", "TCP connections that this instance's proxy counted.", s.Count, labels...)
			}
			if outcome != trafficstats.Denied {
				trafficstats.Add(all, s)
			}
		}
		if !p.tcp {
			writeLatency(out, all, "side", side, "port", p.name)
			continue
		}
		const help = "Bytes of the TCP connections that this instance's proxy counted."
		out.counter("bytes_total", help, all.RequestBytes, "side", side, "port", p.name, "direction", "request")
		out.counter("bytes_total", help, all.ResponseBytes, "side", side, "port", p.name, "direction", "response")
	}
}

func writeLatency(out output, s *ztv1.TrafficSample, labels ...string) {
	var counts [trafficstats.Buckets]uint64
	copy(counts[:], s.LatencyBuckets)
	var total uint64
	buckets := map[float64]uint64{}
	for i, n := range counts {
		if total += n; i < len(trafficstats.LatencyBounds) {
			buckets[trafficstats.LatencyBounds[i]] = total
		}
	}
	desc := out.desc("request_duration_seconds", "The latency of the requests that were not denied.", labels)
	out.add(prometheus.NewConstHistogram(desc, total, s.LatencySumSeconds, buckets))
}
