package main

import (
	"fmt"
	"io"
	"slices"
	"text/tabwriter"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/stats"
)

// A quantity is something that each round of an experiment measures.
type quantity struct {
	name   string
	of     func(measure) int64
	format func(int64) string
}

func briefNanoseconds(n int64) string { return brief(time.Duration(n)) }

var (
	lastLatency = quantity{"last", func(m measure) int64 { return int64(stats.Quantile(m.Latencies, 1)) }, briefNanoseconds}
	serverCPU   = quantity{"cpu", func(m measure) int64 { return int64(m.CPU) }, briefNanoseconds}
	sentBytes   = quantity{"bytes", func(m measure) int64 { return int64(m.Bytes) }, size}
	peakMemory  = quantity{"peakRSS", func(m measure) int64 { return m.PeakRSS }, size}
)

// median returns the median of a quantity across all rounds and repetitions.
func (w *row) median(q quantity) int64 {
	values := make([]int64, len(w.rounds))
	for i, m := range w.rounds {
		values[i] = q.of(m)
	}
	slices.Sort(values)
	return (values[(len(values)-1)/2] + values[len(values)/2]) / 2
}

// A comparison holds the medians of one quantity for the server that --before names and for this version. Times are in
// nanoseconds.
type comparison struct {
	Experiment string  `json:"experiment"`
	Quantity   string  `json:"quantity"`
	Before     int64   `json:"before"`
	After      int64   `json:"after"`
	Ratio      float64 `json:"ratio"` // after divided by before

	format func(int64) string
}

// compare fills in r.Comparisons.
func (r *report) compare() {
	for _, after := range r.sorted() {
		before := r.find(kindBefore, after.Experiment)
		if after.Kind != kindMesh || before == nil {
			continue
		}
		for _, q := range []quantity{lastLatency, serverCPU, sentBytes, peakMemory} {
			if b, a := before.median(q), after.median(q); b > 0 {
				r.Comparisons = append(r.Comparisons, comparison{after.Experiment, q.name, b, a, float64(a) / float64(b), q.format})
			}
		}
	}
}

func (r *report) comparisonTable(out io.Writer) error {
	if len(r.Comparisons) == 0 {
		return nil
	}
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(w, "\nexperiment\tmedian\tbefore\tafter\tratio\t")
	for _, c := range r.Comparisons {
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%.3f\t\n", c.Experiment, c.Quantity, c.format(c.Before), c.format(c.After), c.Ratio)
	}
	return w.Flush()
}
