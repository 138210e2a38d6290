package observecmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/resolve"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// topOptions are the flags of `ztctl top`.
type topOptions struct {
	by                     []string
	service, caller, grant string
	subset                 *string // nil selects all subsets
	autoSubset             bool    // --by is not set, so subsets get a column if there are any
	sort                   string
	window                 time.Duration
	limit                  int
	watch, once, stale     bool
}

// topLabels maps the values of --by to the labels of the API.
var topLabels = map[string]ztv1.TrafficLabel{
	"caller":  ztv1.TrafficLabel_TRAFFIC_LABEL_CALLER,
	"service": ztv1.TrafficLabel_TRAFFIC_LABEL_SERVICE,
	"port":    ztv1.TrafficLabel_TRAFFIC_LABEL_PORT,
	"grant":   ztv1.TrafficLabel_TRAFFIC_LABEL_GRANT,
	"subset":  ztv1.TrafficLabel_TRAFFIC_LABEL_SUBSET,
}

// topMaxRows is the largest number of rows that the API returns.
const topMaxRows = 50000

func (a runner) newTop() *cobra.Command {
	var o topOptions
	var subset string
	period := app.Period{Ago: time.Minute}
	cmd := &cobra.Command{
		Use:   "top",
		Short: "Show live request rates, success rates and latencies",
		Long: `top shows the traffic of the mesh, merged from all servers. The counts are exact,
and arrive within 30 seconds. The servers keep them for 24 hours.

REQ/S is the rate of HTTP requests and gRPC calls, including denied ones. SUCCESS
is the share of the allowed requests and TCP connections that got a complete
response without a server error, such as a 5xx status. Rates are averages over
the whole window, so they are too low for traffic that began within it.
P50, P90 and P99 are latency percentiles. DENIED/S counts denied
requests and connections. CONN/S and BYTES/S appear if there is TCP traffic.
Unless you set --by, SUBSET appears if a route names a subset, such as a canary,
that has traffic. The service's other instances have a row without a subset.

On a terminal, top refreshes the table until you press Ctrl-C. Otherwise, and
with -o json or -o yaml, it prints one report unless you pass --watch.

If data is missing, for example because a server is unreachable, top says so
below the table. With the editor role, you see only the traffic from or to your
own namespaces. Use -n to show only the traffic from or to one namespace.`,
		Example: `  ztctl top
  ztctl top --service shop/orders --by caller,grant
  ztctl top --window 24h --sort errors --once
  ztctl top -o json | jq '.rows[] | select(.serverErrors > 0)'`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			o.window, o.autoSubset = period.Length(), !cmd.Flags().Changed("by")
			if cmd.Flags().Changed("subset") {
				o.subset = &subset
			}
			return a.top(cmd.Context(), o)
		},
	}
	f := cmd.Flags()
	f.StringSliceVar(&o.by, "by", []string{"service"}, "group by these `LABELS`: service, caller, grant, port or subset")
	f.StringVar(&o.service, "service", "", "show only traffic to this `SERVICE`")
	f.StringVar(&o.caller, "caller", "", "show only traffic from this `CALLER`: a workload, \"plaintext\" or spiffe://DOMAIN")
	f.StringVar(&o.grant, "grant", "", "show only traffic that this `GRANT` allowed")
	f.StringVar(&subset, "subset", "", "show only traffic to this `SUBSET`, or to the instances outside all subsets if it is empty")
	f.StringVar(&o.sort, "sort", "rate", "sort by `ORDER`: rate, errors, denied, latency or name")
	period.Flag(cmd, "window", "summarize this `PERIOD`: a duration from 10s to 24h, or a start time")
	f.Var(f.Lookup("window").Value, "since", "another name for --window `PERIOD`")
	cmd.MarkFlagsMutuallyExclusive("window", "since")
	f.IntVar(&o.limit, "limit", 0, "show at most `N` rows (default: all rows, or as many as fit in a live table)")
	f.BoolVarP(&o.watch, "watch", "w", false, "keep printing reports until you press Ctrl-C")
	f.BoolVar(&o.once, "once", false, "print one report, even on a terminal")
	cmd.MarkFlagsMutuallyExclusive("watch", "once")
	app.CompleteFlag(cmd, "by", slices.Sorted(maps.Keys(topLabels))...)
	app.CompleteFlag(cmd, "sort", slices.Sorted(maps.Keys(topOrders))...)
	app.StaleFlag(cmd, &o.stale)
	return cmd
}

func (o topOptions) validate() error {
	for i, label := range o.by {
		if _, ok := topLabels[label]; !ok || slices.Contains(o.by[:i], label) {
			return cli.WithHint(fmt.Errorf("--by has the unknown or repeated label %q", label), "use one or more of: %s", sortedKeys(topLabels))
		}
	}
	switch {
	case topOrders[o.sort] == nil:
		return cli.WithHint(fmt.Errorf("--sort has the unknown order %q", o.sort), "use one of: %s", sortedKeys(topOrders))
	case o.window < trafficstats.ReportInterval || o.window > app.Day:
		return cli.WithHint(fmt.Errorf("--window must be from 10s to 24h, not %s", app.PeriodText(o.window)), "for longer periods, query the traffic metrics in Prometheus")
	case o.subset != nil && *o.subset != "" && !names.Label(*o.subset):
		return cli.WithHint(fmt.Errorf("--subset %q is not a lowercase DNS label", *o.subset), "use a name from the SUBSET column of \"ztctl status\"")
	case o.limit < 0:
		return cli.WithHint(fmt.Errorf("--limit must not be negative, got %d", o.limit), "omit the flag to show all rows")
	}
	return nil
}

func sortedKeys[V any](m map[string]V) string { return strings.Join(slices.Sorted(maps.Keys(m)), ", ") }

func (a runner) top(ctx context.Context, o topOptions) error {
	if err := o.validate(); err != nil {
		return err
	}
	live := a.Screen != nil && a.Settings.Output == "table" && !o.once
	a.Streaming = a.Streaming && !live // see watchTop
	return a.WithClient(func(c *client.Client) error {
		req, err := a.trafficRequest(ctx, c, o)
		if err != nil {
			return err
		}
		if live || o.watch {
			return a.watchTop(ctx, c, req, o, live)
		}
		resp, err := getTraffic(ctx, c, req, o)
		if err != nil {
			return a.explainTop(err)
		}
		a.Found(len(resp.Rows))
		return a.printTop(newTopReport(resp, o), o)
	})
}

// trafficRequest builds a GetTrafficRequest from the flags, and resolves short names.
func (a runner) trafficRequest(ctx context.Context, c *client.Client, o topOptions) (req *ztv1.GetTrafficRequest, err error) {
	q := &ztv1.TrafficQuery{Window: durationpb.New(o.window), Namespace: a.Settings.Namespace, Caller: o.caller, Subset: o.subset}
	for _, label := range o.by {
		q.GroupBy = append(q.GroupBy, topLabels[label])
	}
	// With --subset, the label makes an older server reject the request, instead of ignoring the filter.
	if (o.autoSubset || o.subset != nil) && !slices.Contains(o.by, "subset") {
		q.GroupBy = append(q.GroupBy, topLabels["subset"])
	}
	stored := resolve.StoredNames(ctx, a.App, c, o.stale)
	if q.Service, err = a.resolveService(o.service, stored); err != nil {
		return nil, err
	}
	if o.grant != "" {
		if q.Grant, err = resolve.Name(a.App, spec.KindGrant, o.grant, stored); err != nil {
			return nil, err
		}
	}
	if !slices.Contains([]string{"", "plaintext", "unknown"}, o.caller) {
		if q.Caller, err = resolve.Caller(a.App, resolve.WorkloadName(c.Context().TrustDomain, o.caller), stored); err != nil {
			return nil, err
		}
	}
	return &ztv1.GetTrafficRequest{Query: q, Limit: topMaxRows, Stale: o.stale}, nil
}

// getTraffic sends a request. If the server does not support subsets, and the user has not asked for them, getTraffic
// removes them from the request.
func getTraffic(ctx context.Context, c *client.Client, req *ztv1.GetTrafficRequest, o topOptions, options ...grpc.CallOption) (*ztv1.GetTrafficResponse, error) {
	resp, err := c.GetTraffic(ctx, req, options...)
	if !rejectsSubsets(err) || !o.autoSubset || o.subset != nil {
		return resp, err
	}
	req.Query.GroupBy = req.Query.GroupBy[:len(o.by)]
	return c.GetTraffic(ctx, req, options...)
}

// rejectsSubsets reports whether an error comes from a server that does not know the label for subsets.
func rejectsSubsets(err error) bool {
	return status.Code(err) == codes.InvalidArgument && pinnedtext.UnknownTrafficLabel(err.Error())
}

// explainTop is like explain, but it recognizes a server without traffic metrics.
func (a runner) explainTop(err error) error {
	if status.Code(err) == codes.Unimplemented {
		return cli.WithHint(errors.New(status.Convert(err).Message()), "the server runs an older version that keeps no traffic metrics; upgrade the servers")
	}
	if rejectsSubsets(err) {
		return cli.WithHint(errors.New("the server runs an older version that does not count traffic by subset"), "upgrade the servers")
	}
	return a.ExplainError(err)
}

// printTop prints one report. In a table, the report's notes go to stderr.
func (a runner) printTop(r topReport, o topOptions) error {
	return a.Print(r, func() error {
		if err := a.printTopTable(r, o, false); err != nil {
			return err
		}
		for _, note := range r.notes() {
			a.Note("%s", note)
		}
		return nil
	})
}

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
	Subset  string `json:"subset,omitempty"`

	Requests          uint64   `json:"requests"`
	RequestsPerSecond float64  `json:"requestsPerSecond"`
	SuccessRate       *float64 `json:"successRate"` // nil if no request or connection was allowed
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
			Caller: row.Caller, Service: row.Service, Port: row.Port, Grant: row.Grant, Subset: row.Subset,
			Requests: c.GetRequests(), RequestsPerSecond: r.rate(c.GetRequests()), Succeeded: c.GetSucceeded(),
			ClientErrors: c.GetClientErrors(), ServerErrors: c.GetServerErrors(), Denied: c.GetDenied(),
			P50: c.GetP50Seconds(), P90: c.GetP90Seconds(), P99: c.GetP99Seconds(),
			Connections: c.GetConnections(), DeniedConnections: c.GetDeniedConnections(), FailedConnections: c.GetFailedConnections(),
			RequestBytes: c.GetRequestBytes(), ResponseBytes: c.GetResponseBytes(),
		}
		out.SuccessRate = trafficstats.CallsOf(c).SuccessRate()
		r.Rows = append(r.Rows, out)
	}
	value := topOrders[o.sort]
	slices.SortFunc(r.Rows, func(x, y topRow) int {
		return cmp.Or(cmp.Compare(value(y), value(x)), slices.Compare(x.labels(o.by), y.labels(o.by)), cmp.Compare(x.Subset, y.Subset))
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
		out = append(out, "incomplete: "+app.Printable(g.Message))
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
		case ztv1.TrafficLabel_TRAFFIC_LABEL_SUBSET:
			out = append(out, r.Subset)
		default:
			out = append(out, r.Grant)
		}
	}
	return out
}

func (r topRow) hasTCP() bool { return r.Connections+r.RequestBytes+r.ResponseBytes > 0 }

// printTopTable prints a report's rows. A narrow table omits the least important columns.
func (a runner) printTopTable(r topReport, o topOptions, narrow bool) error {
	if len(r.Rows) == 0 {
		_, err := fmt.Fprintf(a.Out, "no proxy has reported such traffic in the last %s; reports take up to 30s to arrive\n", app.PeriodText(o.window))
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
	subsets := o.autoSubset && slices.ContainsFunc(r.Rows, func(row topRow) bool { return row.Subset != "" })
	column("SUBSET", subsets, func(row topRow) string { return row.Subset })
	column("REQ/S", true, func(row topRow) string { return rateText(row.RequestsPerSecond) })
	column("SUCCESS", true, func(row topRow) string { return successText(row.SuccessRate) })
	column("P50", true, func(row topRow) string { return latencyText(row.P50) })
	column("P90", !narrow, func(row topRow) string { return latencyText(row.P90) })
	column("P99", true, func(row topRow) string { return latencyText(row.P99) })
	column("DENIED/S", true, func(row topRow) string { return rateText(r.rate(row.Denied + row.DeniedConnections)) })
	column("CONN/S", tcp, func(row topRow) string { return rateText(r.rate(row.Connections)) })
	column("BYTES/S", tcp && !narrow, func(row topRow) string { return rateText(r.rate(row.RequestBytes + row.ResponseBytes)) })
	return a.PrintTable(header, rows)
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

// topInterval is how often `ztctl top` asks for new data.
const topInterval = 2 * time.Second

// watchTop shows reports until ctx is done. If live is true, it redraws the terminal. Otherwise, it prints a
// report whenever the report's period has advanced. It keeps polling while the servers are unavailable.
func (a runner) watchTop(ctx context.Context, c *client.Client, req *ztv1.GetTrafficRequest, o topOptions, live bool) error {
	var report topReport
	var warnings []string // about names; a live table would overwrite them on stderr
	outage := ""
	for {
		call, cancel := a.Deadline(ctx)
		resp, err := getTraffic(call, c, req, o, client.NoRetry())
		cancel()
		previous, wasOut := report.Until, outage != ""
		switch {
		case ctx.Err() != nil:
			return nil // Ctrl-C is the normal way to stop
		case isTemporary(err):
			outage = fmt.Sprintf("no current data (%s); still trying", app.Printable(status.Convert(err).Message()))
		case err != nil:
			return a.explainTop(err)
		default:
			report, outage = newTopReport(resp, o), ""
			a.Found(len(resp.Rows))
			if warnings = append(warnings, a.NameWarnings(ctx, nil)...); len(resp.Rows) > 0 {
				warnings = nil
			}
		}
		switch {
		case live:
			err = a.drawTop(report, o, outage, warnings...)
		case outage == "" && !report.Until.Equal(previous):
			err = a.printTop(report, o)
		case outage != "" && !wasOut:
			a.Note("%s", outage)
		}
		if err != nil && !isTemporary(err) {
			return err
		}
		if wait.Sleep(ctx, topInterval) != nil {
			return nil
		}
	}
}

// drawTop replaces the terminal's contents with a report. It omits the rows that do not fit.
func (a runner) drawTop(r topReport, o topOptions, outage string, notes ...string) error {
	const home, clearRight, clearBelow = "\x1b[H", "\x1b[K", "\x1b[J"
	const frame = 6 // the title, the table's header, two blank lines, the note about omitted rows, and the cursor
	const fullWidth = 100
	width, height := a.Screen()
	if outage != "" {
		notes = append(notes, outage)
	}
	r.truncate(max(height-frame-len(notes)-len(r.Gaps), 1))
	var text strings.Builder
	if !r.Until.IsZero() {
		fmt.Fprintf(&text, "traffic in the %s until %s (press Ctrl-C to quit)\n\n", app.PeriodText(r.Until.Sub(r.From)), r.Until.Local().Format(time.TimeOnly))
		table := *a.App
		table.Out = &text
		if err := (runner{&table}).printTopTable(r, o, width < fullWidth); err != nil {
			return err
		}
	}
	fmt.Fprintf(&text, "\n%s", strings.Join(append(notes, r.notes()...), "\n"))
	screen := home
	for line := range strings.Lines(text.String()) {
		screen += phrase.Truncate(strings.TrimSuffix(line, "\n"), max(width-1, 1), "") + clearRight + "\n"
	}
	_, err := io.WriteString(a.Out, screen+clearBelow)
	return err
}
