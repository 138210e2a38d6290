package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/stats"
)

// A measure is the result of one round of an experiment.
type measure struct {
	Latencies   []time.Duration `json:"-"` // one for each proxy that the change had to reach
	Reached     int             `json:"reached"`
	Responses   int             `json:"responses"`
	Wasted      int             `json:"wasted"`      // responses to proxies that the change does not affect
	Bytes       int             `json:"bytes"`       // of the responses, as the server sent them
	SocketBytes int             `json:"socketBytes"` // also counts HTTP/2 and TLS
	CPU         time.Duration   `json:"cpu"`         // the server's CPU time
	Over        time.Duration   `json:"over,omitempty"`
	RSSPerProxy int64           `json:"rssPerProxy,omitempty"`
	PeakRSS     int64           `json:"peakRSS,omitempty"` // since the server started
	// PingDelay is the longest wait of a simulated agent for the answer to a ping. Only an open mesh reports it.
	PingDelay time.Duration `json:"pingDelay,omitempty"`
	// Pending is the number of proxies that were still waiting for another update when a Block was requested.
	Pending int `json:"pending,omitempty"`
}

// addReceived adds the proxies' counters to the measurement. The "reaches" parameter lists the proxies that
// the change affects, and responses to any other proxy count as wasted. A nil list means that the change
// affects all proxies.
func (m *measure) addReceived(received map[string]counters, reaches []string) {
	meant := map[string]bool{}
	for _, id := range reaches {
		meant[id] = true
	}
	for id, c := range received {
		m.Responses += c.Responses
		m.Bytes += c.Bytes
		m.SocketBytes += c.SocketBytes
		if reaches != nil && !meant[id] {
			m.Wasted += c.Responses
		}
	}
	if reaches != nil {
		m.Reached = max(m.Reached, len(reaches))
	}
}

// report holds the results of a run.
type report struct {
	Workload  string       `json:"workload"`
	Proxies   int          `json:"proxies"`
	Plaintext bool         `json:"plaintext"`
	Rows      []*row       `json:"rows"`
	Servers   int          `json:"servers"`
	Churn     *churnReport `json:"churn,omitempty"`

	ProxyKind   string       `json:"proxyKind"`
	Confirm     bool         `json:"confirm"`
	Comparisons []comparison `json:"comparisons,omitempty"`
	Notes       []string     `json:"notes,omitempty"`
}

func (r *report) notef(format string, args ...any) {
	r.Notes = append(r.Notes, fmt.Sprintf(format, args...))
}

// churnReport holds the results of the churn experiment that do not fit into a row.
type churnReport struct {
	Requested    int     `json:"requested"` // instances per second
	Achieved     float64 `json:"achieved"`  // instances per second that enrolled, were configured and left
	Refused      int     `json:"refused"`   // instances that an overloaded server did not enroll
	RSSPerServer int64   `json:"rssPerServer"`

	FailedChanges     int `json:"failedChanges"`     // measured changes that an overloaded server did not confirm
	FailedConnections int `json:"failedConnections"` // lost connections and failed attempts of the permanent proxies
}

// A row summarizes all rounds of one experiment on one kind of server.
type row struct {
	Kind       string        `json:"kind"`
	Experiment string        `json:"experiment"`
	Rounds     int           `json:"rounds"`
	P50        time.Duration `json:"p50"` // median latency across all proxies and rounds
	P99        time.Duration `json:"p99"`
	Last       time.Duration `json:"last"` // median, across rounds, of the slowest proxy's latency
	measure                  // the mean across rounds, except for the sum of Wasted and the maximum of PingDelay

	rounds     []measure
	all, lasts []time.Duration
	sum        measure
}

func (r *report) find(kind, experiment string) *row {
	for _, row := range r.Rows {
		if row.Kind == kind && row.Experiment == experiment {
			return row
		}
	}
	return nil
}

func (r *report) add(kind, experiment string, m measure) {
	w := r.find(kind, experiment)
	if w == nil {
		w = &row{Kind: kind, Experiment: experiment}
		r.Rows = append(r.Rows, w)
	}
	w.add(m)
}

func (w *row) add(m measure) {
	w.Rounds++
	w.rounds = append(w.rounds, m)
	w.all = append(w.all, m.Latencies...)
	if len(m.Latencies) > 0 {
		w.lasts = append(w.lasts, slices.Max(m.Latencies))
	}
	s, n := &w.sum, w.Rounds
	s.Reached, s.Responses, s.Wasted, s.Bytes = s.Reached+m.Reached, s.Responses+m.Responses, s.Wasted+m.Wasted, s.Bytes+m.Bytes
	s.CPU, s.Over, s.RSSPerProxy = s.CPU+m.CPU, s.Over+m.Over, s.RSSPerProxy+m.RSSPerProxy
	s.SocketBytes, s.PeakRSS, s.Pending = s.SocketBytes+m.SocketBytes, s.PeakRSS+m.PeakRSS, s.Pending+m.Pending
	w.measure = measure{
		Reached: s.Reached / n, Responses: s.Responses / n, Wasted: s.Wasted, Bytes: s.Bytes / n,
		CPU: s.CPU / time.Duration(n), Over: s.Over / time.Duration(n), RSSPerProxy: s.RSSPerProxy / int64(n),
		SocketBytes: s.SocketBytes / n, PeakRSS: s.PeakRSS / int64(n), Pending: s.Pending / n, PingDelay: max(w.PingDelay, m.PingDelay),
	}
	w.P50, w.P99, w.Last = stats.Quantile(w.all, 0.5), stats.Quantile(w.all, 0.99), stats.Quantile(w.lasts, 0.5)
}

// bytesPerProxy returns the average number of bytes that the control plane sent per affected proxy in an
// experiment.
func (r *report) bytesPerProxy(experiment string) int {
	row := r.find(kindMesh, experiment)
	if row == nil || row.Reached == 0 {
		return 0
	}
	return row.Bytes / row.Reached
}

func (r *report) json(out io.Writer) error {
	e := json.NewEncoder(out)
	e.SetIndent("", "  ")
	return e.Encode(r)
}

// sorted returns the rows in the order of the experiments.
func (r *report) sorted() []*row {
	order := slices.Concat(experiments, []string{opening}, openExperiments)
	rank := func(w *row) int {
		experiment, _, _ := strings.Cut(w.Experiment, "-")
		return slices.Index(order, experiment)
	}
	return slices.SortedStableFunc(slices.Values(r.Rows), func(a, b *row) int {
		return cmp.Or(cmp.Compare(rank(a), rank(b)), strings.Compare(a.Experiment, b.Experiment))
	})
}

// costTable prints what each proxy costs the control plane in the experiments that involve all proxies.
func (r *report) costTable(out io.Writer) error {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(w, "\nper proxy\tserver\tserver CPU\tRSS\tresponse bytes\tsocket bytes\t")
	for _, row := range r.sorted() {
		if row.Kind != kindMesh && row.Kind != kindBefore || row.Reached != r.Proxies && row.Experiment != idle || row.CPU == 0 {
			continue
		}
		spent := row.CPU / time.Duration(r.Proxies)
		text := spent.Round(time.Microsecond).String()
		if row.Over > 0 {
			text = time.Duration(float64(spent)/row.Over.Seconds()).Round(100*time.Nanosecond).String() + "/s"
		}
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%d\t%d\t\n", row.Experiment, row.Kind, text, size(row.RSSPerProxy), row.Bytes/r.Proxies, row.SocketBytes/r.Proxies)
	}
	return w.Flush()
}

func (r *report) table(out io.Writer) error {
	with := "mTLS"
	if r.Plaintext {
		with = "plaintext"
	}
	if r.Servers > 1 {
		with += fmt.Sprintf(", %d servers (CPU and RSS are totals)", r.Servers)
	}
	if r.ProxyKind != "bare" {
		with += ", " + r.ProxyKind
	}
	if r.Confirm {
		with += " that confirm"
	}
	fmt.Fprintf(out, "%s, %d proxies, %s\n", r.Workload, r.Proxies, with)
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(w, "experiment\tserver\trounds\treached\tp50\tp99\tlast\tresponses\twasted\tbytes\tserver CPU\tRSS/proxy\tpeak RSS\t")
	for _, row := range r.sorted() {
		fmt.Fprintf(w, "%s\t%s\t%d\t%d\t%s\t%s\t%s\t%d\t%d\t%s\t%s\t%s\t%s\t\n", row.Experiment, row.Kind, row.Rounds, row.Reached, brief(row.P50), brief(row.P99),
			brief(row.Last), row.Responses, row.Wasted, size(int64(row.Bytes)), cpu(row.measure), size(row.RSSPerProxy), size(row.PeakRSS))
	}
	if err := errors.Join(w.Flush(), r.costTable(out), r.comparisonTable(out)); err != nil {
		return err
	}
	for _, note := range r.Notes {
		fmt.Fprintln(out, note)
	}
	if r.Churn == nil {
		return nil
	}
	_, err := fmt.Fprintf(out, "churn: %.1f of %d instances per second, %d refused, %s of memory per server\n",
		r.Churn.Achieved, r.Churn.Requested, r.Churn.Refused, size(r.Churn.RSSPerServer))
	return err
}

func brief(d time.Duration) string {
	if d == 0 {
		return "-"
	}
	return d.Round(100 * time.Microsecond).String()
}

func cpu(m measure) string {
	if m.Over > 0 {
		return fmt.Sprintf("%.2f%%", 100*m.CPU.Seconds()/m.Over.Seconds())
	}
	return m.CPU.Round(100 * time.Microsecond).String()
}

func size(n int64) string {
	switch {
	case n == 0:
		return "-"
	case n < 10<<10:
		return fmt.Sprintf("%d B", n)
	case n < 10<<20:
		return fmt.Sprintf("%d KiB", n>>10)
	}
	return fmt.Sprintf("%d MiB", n>>20)
}
