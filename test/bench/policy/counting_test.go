package policy_test

import (
	"context"
	"fmt"
	"os"
	"sync/atomic"
	"testing"

	collectorv1 "go.opentelemetry.io/proto/otlp/collector/metrics/v1"

	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	"github.com/ztmesh/ztmesh/internal/zttest/loadgen"
)

// countingPairs is the number of proxy pairs for each variant. Two processes with the same configuration can differ
// by a few percent, which is as much as the cost to be measured.
const countingPairs = 3

// requestCounter receives the proxies' traffic counts.
type requestCounter struct {
	collectorv1.UnimplementedMetricsServiceServer
	requests atomic.Uint64
}

func (c *requestCounter) Export(_ context.Context, req *collectorv1.ExportMetricsServiceRequest) (*collectorv1.ExportMetricsServiceResponse, error) {
	for _, s := range trafficstats.Read(req).Samples {
		c.requests.Add(s.GetCount())
	}
	return &collectorv1.ExportMetricsServiceResponse{}, nil
}

// BenchmarkCounting compares the CPU time of proxies that count their traffic with that of proxies that do not. The
// traffic is the same as in BenchmarkOverhead.
func BenchmarkCounting(b *testing.B) {
	for b.Loop() {
		d := newBed(b)
		var variants []*loadgen.Variant
		for range countingPairs {
			for _, v := range []string{logging, counting} {
				d.features.CountsTraffic = v == counting
				p := d.pair(v)
				variants = append(variants, variant(d.calls(p), p.caller, p.callee))
			}
		}
		got := loadgen.Alternate(d.b, overheadRounds/countingPairs, variants)
		var both, caller, callee loadgen.Series
		for i := 0; i < len(got); i += 2 {
			without, with := got[i], got[i+1]
			both = append(both, with.CPU.Over(without.CPU)...)
			caller, callee = append(caller, with.Each[0].Over(without.Each[0])...), append(callee, with.Each[1].Over(without.Each[1])...)
		}
		for _, v := range variants {
			v.Load.Close()
		}
		if d.counted.requests.Load() == 0 {
			b.Fatal("the proxies reported no requests")
		}
		fmt.Printf("counting: CPU time with counts over without: caller's Envoy %s, callee's %s\n", caller, callee)
		loadgen.Figure(os.Stdout, "counting-over-not-counting-cpu", both, "<=", 1.04)
	}
}
