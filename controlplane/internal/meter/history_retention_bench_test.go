package meter

import (
	"fmt"
	"syscall"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// BenchmarkFullHistory measures CPU times on a server with 5,000 edges that have been busy for 24 hours. Each record of the history
// has 10,000 requests in eight latency buckets.
func BenchmarkFullHistory(b *testing.B) {
	f := newFixture(b, Limits{})
	dir := b.TempDir()
	f.open(files.OS{}, dir)
	var slots []slot
	now, at := slotAt(start), slotAt(start)-retention
	for i := len(tiers) - 1; i >= 0; i-- {
		end := now
		if i > 0 {
			end -= tiers[i-1].kept
		}
		for ; at < end; at += tiers[i].resolution {
			slots = append(slots, at)
		}
	}
	busy := &ztv1.TrafficSample{Status: 200, Count: 10_000, LatencyBuckets: []uint64{500, 2000, 4000, 2000, 1000, 300, 150, 50}, LatencySumSeconds: 40}
	f.fill(500, slots, func(int) *ztv1.TrafficSample { return busy })
	for _, e := range f.edges.byLabels { // 20 series for each edge
		f.edges.add(e, now, busy)
	}
	f.journal.close() // the next commit writes a snapshot, which includes the history from fill
	f.tidy(f.now)
	f.step()
	figure := func(name string, goal time.Duration, run func()) {
		b.Run(name, func(b *testing.B) {
			began := cpuTime(b)
			for b.Loop() {
				run()
			}
			took, verdict := (cpuTime(b)-began)/time.Duration(b.N), "met"
			if took > goal {
				verdict = "short"
			}
			fmt.Printf("figure traffic-%s %.3g s goal <= %.3g %s\n", name, took.Seconds(), goal.Seconds(), verdict)
		})
	}
	figure("query-1m", time.Second/10, func() { f.query(time.Minute, 0, 5000) })
	figure("query-24h", time.Second, func() { f.query(24*time.Hour, 0, 5000) })
	figure("query-24h-points", time.Second, func() { f.query(24*time.Hour, 15*time.Minute, 5000) })
	figure("scrape", time.Second, func() { f.get("Accept-Encoding", "gzip") })
	figure("compact", time.Second, func() { f.tidy(f.now) })
	figure("restart", 2*time.Second, func() {
		f.stop()
		f.open(files.OS{}, dir)
	})
	b.Logf("%d series; history: %d MiB in memory, %d MiB on disk", len(f.counters.counters)+(trafficstats.Buckets+2)*len(f.counters.histograms),
		f.historyBytes>>20, f.journal.size>>20)
}

func cpuTime(b *testing.B) time.Duration {
	var usage syscall.Rusage
	check(b, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
