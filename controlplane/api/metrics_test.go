package api

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// TestSampler checks that scrapes reuse an expensive sample, and that a slow sample does not block a scrape.
func TestSampler(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		desc := prometheus.NewDesc("test", "Test.", nil, nil)
		costs := make(chan time.Duration, 3)
		costs <- 100 * time.Millisecond
		costs <- 10 * time.Second
		costs <- 0
		var series []prometheus.Metric // each sample has one more series
		s := &sampler{sample: func() []prometheus.Metric {
			time.Sleep(<-costs)
			series = append(series, prometheus.MustNewConstMetric(desc, prometheus.GaugeValue, 1))
			return series
		}}
		for _, step := range []struct {
			name  string
			after time.Duration
			want  int
		}{
			{"the first scrape waits for a sample", 0, 1},
			{"the sample is reused", 9 * time.Second, 1},
			{"a slow sample does not replace the previous sample yet", 2 * time.Second, 1},
			{"a concurrent scrape starts no other sample", 0, 1},
			{"the slow sample is complete", 30 * time.Second, 2},
			{"no sample is reused for longer than the limit", maxSamplePause, 3},
		} {
			time.Sleep(step.after)
			out := make(chan prometheus.Metric, 3)
			if s.Collect(out); len(out) != step.want {
				t.Errorf("%s: got sample %d, want %d", step.name, len(out), step.want)
			}
		}
	})
}
