package trafficstats

import (
	"math"
	"testing"
	"time"
)

func TestPercentile(t *testing.T) {
	slow := make([]uint64, Buckets)
	slow[0], slow[Buckets-1] = 1, 9
	for _, c := range []struct {
		name    string
		buckets []uint64
		q, want float64
	}{
		{"no requests", nil, 0.5, 0},
		{"first bucket", []uint64{10}, 0.5, 0.00025},
		{"after empty buckets", []uint64{0, 0, 0, 0, 4}, 0.5, 0.0075},
		{"tail", []uint64{90, 0, 10}, 0.95, 0.00175},
		{"slower than the last bound", slow, 0.99, 60},
	} {
		if got := Percentile(c.buckets, c.q); math.Abs(got-c.want) > 1e-9 {
			t.Errorf("%s: got %v, want %v", c.name, got, c.want)
		}
	}
}

func TestReportIntervalFor(t *testing.T) {
	for agents, want := range map[int]time.Duration{0: ReportInterval, 2500: ReportInterval, 5000: 20 * time.Second, 1_000_000: MaxReportInterval} {
		if got := ReportIntervalFor(agents); got != want {
			t.Errorf("%d agents: got %v, want %v", agents, got, want)
		}
	}
}
