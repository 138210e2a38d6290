package main

import (
	"strings"
	"testing"
	"time"
)

// TestComparison checks that the ratios and their goals use medians.
func TestComparison(t *testing.T) {
	r := &report{Plaintext: true}
	for i, cpu := range []time.Duration{4, 40, 5} {
		r.add(kindBefore, cold, measure{CPU: cpu * time.Second, PeakRSS: 300, Reached: 1000, Bytes: 89e6})
		r.add(kindMesh, cold, measure{CPU: time.Second, PeakRSS: int64(230 + 10*i), Reached: 1000, Bytes: 20e6})
	}
	r.compare()
	if c := r.Comparisons[0]; c.Quantity != serverCPU.name || c.Before != int64(5*time.Second) || c.Ratio != 0.2 {
		t.Errorf("got %+v, want a fifth of 5 s of CPU time", c)
	}
	wantFigures(t, r, workload{services: 1000, proxies: 1, kind: agents},
		"fleet-1000x1-agents-plain-cold-cpu-over-before 0.2 x goal <= 0.25 met",
		"cold-peak-over-before 0.8 x goal <= 0.667 short", "cold-bytes-per-proxy 20 kB goal <= 24 met")
}

// TestBlockGoal checks that a Block meets its goal only if most proxies had an update for it to overtake.
func TestBlockGoal(t *testing.T) {
	r := &report{}
	r.add(kindMesh, earlyBlock, measure{Latencies: []time.Duration{time.Second}, Pending: 5, PingDelay: 3 * time.Second})
	r.add(kindMesh, earlyBlock, measure{Latencies: []time.Duration{time.Second}, Pending: 10})
	for range 3 { // the last round fails after the cut
		r.add(kindMesh, earlyBlock+blockCut, measure{Latencies: []time.Duration{time.Second}})
	}
	r.add(kindMesh, lateBlock, measure{Latencies: []time.Duration{time.Second}, Pending: 4})
	wantFigures(t, r, workload{services: 10, proxies: 1, kind: agents, open: true}, "open-10x1-agents-mtls-block-acked 1 s goal <= 2 met",
		"-block-cut - s goal <= 2 not measured", "-lateblock-acked - s goal <= 2 not measured", "-block-ping-delay 3 s goal <= 1 short")
}

func wantFigures(t *testing.T, r *report, load workload, wants ...string) {
	t.Helper()
	var out strings.Builder
	if err := r.figures(load, &out); err != nil {
		t.Fatal(err)
	}
	for _, want := range wants {
		if !strings.Contains(out.String(), want) {
			t.Errorf("the figures lack %q:\n%s", want, &out)
		}
	}
}
