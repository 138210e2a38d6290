package main

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// topReport is the output of `ztctl top`.
type topReport struct {
	From    time.Time `json:"from"`
	Until   time.Time `json:"until"`
	Rows    []topRow  `json:"rows"`
	Omitted int       `json:"omitted"`
	Servers []string  `json:"servers"`
	Gaps    []topGap  `json:"gaps"`
}

// topRow is a TrafficRow with rates. Unlike in the API's JSON, its counts are numbers instead of strings.
type topRow struct {
	Caller  string `json:"caller,omitempty"`
	Service string `json:"service,omitempty"`
	Port    string `json:"port,omitempty"`
	Grant   string `json:"grant,omitempty"`

	Requests          uint64   `json:"requests"`
	RequestsPerSecond float64  `json:"requestsPerSecond"`
	SuccessRate       *float64 `json:"successRate"` // nil if no request was allowed
	Succeeded         uint64   `json:"succeeded"`
	ClientErrors      uint64   `json:"clientErrors"`
	ServerErrors      uint64   `json:"serverErrors"`
	Denied            uint64   `json:"denied"`
	P50               float64  `json:"p50Seconds"`
	P90               float64  `json:"p90Seconds"`
	P99               float64  `json:"p99Seconds"`

	Connections       uint64 `json:"connections"`
	DeniedConnections uint64 `json:"deniedConnections"`
	FailedConnections uint64 `json:"failedConnections"`
	RequestBytes      uint64 `json:"requestBytes"`
	ResponseBytes     uint64 `json:"responseBytes"`
}

// topGap is a TrafficGap.
type topGap struct {
	Cause    string `json:"cause"`
	Server   string `json:"server,omitempty"`
	Workload string `json:"workload,omitempty"`
	Message  string `json:"message"`
}

// topOrders maps the values of --sort to the value by which rows are sorted, highest first. Equal rows are sorted
// by name.
var topOrders = map[string]func(topRow) float64{
	"rate":    func(r topRow) float64 { return float64(r.Requests + r.Connections) },
	"errors":  func(r topRow) float64 { return float64(r.ServerErrors + r.FailedConnections) },
	"denied":  func(r topRow) float64 { return float64(r.Denied + r.DeniedConnections) },
	"latency": func(r topRow) float64 { return r.P99 },
	"name":    func(topRow) float64 { return 0 },
}

func newTopReport(resp *ztv1.GetTrafficResponse, o topOptions) topReport {
	r := topReport{
		From: resp.From.AsTime(), Until: resp.Until.AsTime(), Omitted: int(resp.Omitted),
		Rows: []topRow{}, Servers: append([]string{}, resp.Servers...), Gaps: []topGap{},
	}
	for _, row := range resp.Rows {
		c := row.GetCounts()
		out := topRow{
			Caller: row.Caller, Service: row.Service, Port: row.Port, Grant: row.Grant,
			Requests: c.GetRequests(), RequestsPerSecond: r.rate(c.GetRequests()), Succeeded: c.GetSucceeded(),
			ClientErrors: c.GetClientErrors(), ServerErrors: c.GetServerErrors(), Denied: c.GetDenied(),
			P50: c.GetP50Seconds(), P90: c.GetP90Seconds(), P99: c.GetP99Seconds(),
			Connections: c.GetConnections(), DeniedConnections: c.GetDeniedConnections(), FailedConnections: c.GetFailedConnections(),
			RequestBytes: c.GetRequestBytes(), ResponseBytes: c.GetResponseBytes(),
		}
		if allowed := out.Requests - out.Denied; allowed > 0 {
			out.SuccessRate = new(float64(allowed-out.ServerErrors) / float64(allowed))
		}
		r.Rows = append(r.Rows, out)
	}
	value := topOrders[o.sort]
	slices.SortFunc(r.Rows, func(x, y topRow) int {
		return cmp.Or(cmp.Compare(value(y), value(x)), slices.Compare(x.labels(o.by), y.labels(o.by)))
	})
	if o.limit > 0 {
		r.truncate(o.limit)
	}
	for _, g := range resp.Gaps {
		r.Gaps = append(r.Gaps, topGap{g.Cause, g.Server, g.Workload, g.Message})
	}
	return r
}

// rate converts a count for the report's period to a count per second.
func (r *topReport) rate(count uint64) float64 {
	return float64(count) / max(r.Until.Sub(r.From).Seconds(), 1)
}

func (r *topReport) truncate(rows int) {
	if len(r.Rows) > rows {
		r.Rows, r.Omitted = r.Rows[:rows], r.Omitted+len(r.Rows)-rows
	}
}

// notes returns a line for each kind of data that the report lacks.
func (r *topReport) notes() (out []string) {
	if r.Omitted > 0 {
		out = append(out, phrase.Count(r.Omitted, "more row is", "more rows are")+" not shown")
	}
	for _, g := range r.Gaps {
		out = append(out, "incomplete: "+printable(g.Message))
	}
	return out
}

// labels returns the row's values for the labels of --by.
func (r topRow) labels(by []string) (out []string) {
	for _, label := range by {
		switch topLabels[label] {
		case ztv1.TrafficLabel_TRAFFIC_LABEL_CALLER:
			out = append(out, r.Caller)
		case ztv1.TrafficLabel_TRAFFIC_LABEL_SERVICE:
			out = append(out, r.Service)
		case ztv1.TrafficLabel_TRAFFIC_LABEL_PORT:
			out = append(out, r.Port)
		default:
			out = append(out, r.Grant)
		}
	}
	return out
}

func (r topRow) hasTCP() bool { return r.Connections+r.RequestBytes+r.ResponseBytes > 0 }

// printTopTable prints a report's rows. A narrow table omits the least important columns.
func (a *app) printTopTable(r topReport, o topOptions, narrow bool) error {
	if len(r.Rows) == 0 {
		_, err := fmt.Fprintf(a.out, "no proxy has reported such traffic in the last %s; reports take up to 30s to arrive\n", periodText(o.window))
		return err
	}
	tcp := slices.ContainsFunc(r.Rows, topRow.hasTCP)
	header := strings.ToUpper(strings.Join(o.by, " "))
	rows := make([][]string, len(r.Rows))
	for i, row := range r.Rows {
		rows[i] = row.labels(o.by)
	}
	column := func(name string, shown bool, cell func(topRow) string) {
		if shown {
			header += " " + name
			for i, row := range r.Rows {
				rows[i] = append(rows[i], cell(row))
			}
		}
	}
	column("REQ/S", true, func(row topRow) string { return rateText(row.RequestsPerSecond) })
	column("SUCCESS", true, func(row topRow) string { return successText(row.SuccessRate) })
	column("P50", true, func(row topRow) string { return latencyText(row.P50) })
	column("P90", !narrow, func(row topRow) string { return latencyText(row.P90) })
	column("P99", true, func(row topRow) string { return latencyText(row.P99) })
	column("DENIED/S", true, func(row topRow) string { return rateText(r.rate(row.Denied + row.DeniedConnections)) })
	column("CONN/S", tcp, func(row topRow) string { return rateText(r.rate(row.Connections)) })
	column("BYTES/S", tcp && !narrow, func(row topRow) string { return rateText(r.rate(row.RequestBytes + row.ResponseBytes)) })
	return a.printTable(header, rows)
}

// rateText formats a rate, such as "0.05", "12.5" or "3.2k". It returns "" for 0.
func rateText(v float64) string {
	switch {
	case v == 0:
		return ""
	case v < 0.01:
		return "<0.01"
	case v < 1:
		return fmt.Sprintf("%.2f", v)
	}
	suffixes := []string{"", "k", "M", "G", "T"}
	for ; v >= 999.95 && len(suffixes) > 1; suffixes = suffixes[1:] {
		v /= 1000
	}
	return fmt.Sprintf("%.1f%s", v, suffixes[0])
}

// successText formats a success rate. It rounds down, so that 100% means that no request failed.
func successText(rate *float64) string {
	if rate == nil {
		return ""
	}
	return strconv.FormatFloat(math.Floor(*rate*10000+1e-9)/100, 'f', -1, 64) + "%"
}

// latencyText formats a latency in seconds. It returns "" for 0.
func latencyText(seconds float64) string {
	switch {
	case seconds == 0:
		return ""
	case seconds < 0.01:
		return fmt.Sprintf("%.1fms", seconds*1000)
	case seconds < 1:
		return fmt.Sprintf("%.0fms", seconds*1000)
	}
	return fmt.Sprintf("%.1fs", seconds)
}
