// Package trafficread reads recorded requests for ztctl commands, from a cluster's decision records or from access log
// files, and prepares the spec that the requests are evaluated against. It provides the flags and the I/O around
// package trafficlog, which is pure.
package trafficread

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/clusterread"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/trafficlog"
	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	"github.com/ztmesh/ztmesh/internal/manual"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Options selects the recorded requests that a command reads. Requests come from the log files if any
// are given, and otherwise from the cluster's decision records.
type Options struct {
	app.Period
	Files []string

	callers, services, trustDomains []string // flag values that supply the names that are missing from the log files
}

// Week is the default period for reading a cluster's decision records.
const Week = 7 * app.Day

// Flags adds the flags that select recorded traffic. By default, a command with these flags reads
// one week of the cluster's decision records.
func (o *Options) Flags(cmd *cobra.Command) {
	o.Flag(cmd, "since", "use only the requests from this `PERIOD`: a duration such as 30d, or a start time "+
		"(default: 7d for the cluster's records, or 30d if suggest replaces temporary documents; no limit for log files)")
	cmd.Flags().StringArrayVar(&o.Files, "log", nil, "read this access log `FILE`, or - for stdin, instead of the cluster's decision records; repeatable")
	o.nameFlags(cmd)
}

// ReplayFlags adds the `ztctl plan` flags for replaying recorded requests.
func (o *Options) ReplayFlags(cmd *cobra.Command) {
	o.Flag(cmd, "replay", "replay the requests that the cluster recorded in this `PERIOD` (a duration such as 7d, or a start time), and show which verdicts would change")
	o.EndFlag(cmd, "replay-until")
	cmd.Flags().StringArrayVar(&o.Files, "replay-file", nil, "replay the requests in this access log `FILE`, or - for stdin; repeatable")
	o.nameFlags(cmd)
}

// nameFlags adds the flags that map access log entries to workloads and services.
func (o *Options) nameFlags(cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringArrayVar(&o.callers, "log-caller", nil, "workload that sent the logged requests, as `[FROM=]WORKLOAD`; with FROM, applies "+
		"only to requests from that address, CIDR or SPIFFE ID; repeatable")
	f.StringArrayVar(&o.services, "log-service", nil, "service to assume when a logged request's host is not in the spec, as `[HOST=]SERVICE[:PORT]`; repeatable")
	f.StringSliceVar(&o.trustDomains, "log-trust-domain", nil, "map each logged caller from this trust `DOMAIN`, such as cluster.local, to the mesh workload with the same name")
}

// CheckNoNames returns an error if any flag that applies only to log files is set.
func (o *Options) CheckNoNames() error {
	if len(o.callers)+len(o.services)+len(o.trustDomains) > 0 {
		return cli.WithHint(errors.New("--log-caller, --log-service and --log-trust-domain apply only to log files"), "specify a log file, or remove these flags")
	}
	return nil
}

// MaxShownLines is the maximum number of items per list in text output. JSON output includes more items.
const MaxShownLines = 10

// Read reads recorded requests from log files or from the cluster's decision records, and calls the
// callback once per request. To map a request's caller and destination to workloads and services, it tries
// the given specs in order and uses the first match.
func Read(ctx context.Context, a *app.App, o Options, specs []*learn.Judge, each func(traffic.Request) error) (*trafficlog.Summary, error) {
	if len(o.Files) == 0 {
		if err := o.CheckNoNames(); err != nil {
			return nil, err
		}
		o.Default(a.Now(), Week)
		var read *trafficlog.Summary
		err := a.WithClient(func(c *client.Client) (err error) {
			read, err = Records(ctx, a, c, o.Period, specs, each)
			return err
		})
		return read, err
	}
	t := newTrafficReader(specs, each)
	if err := addNames(a, &t.Resolver, o); err != nil {
		return nil, err
	}
	t.Since, t.Until = o.Since, o.Until
	defer a.ShowElapsed("reading " + phrase.Count(len(o.Files), "log", "logs"))()
	for _, name := range o.Files {
		if err := readAccessLog(ctx, a, t, name); err != nil {
			return nil, err
		}
	}
	read := t.FinishLogs()
	if newest := t.NewestSkipped(); read.Requests+read.Outside == 0 && !newest.IsZero() {
		err := fmt.Errorf("the logs contain no requests from %s; the newest request is from %s", o.Text(app.PeriodText), newest.UTC().Format(time.RFC3339))
		return nil, cli.WithHint(err, "specify a longer period, or omit the period to read all requests in the logs")
	}
	return read, nil
}

// Records is like Read, but reads the cluster's decision records.
func Records(ctx context.Context, a *app.App, c *client.Client, period app.Period, specs []*learn.Judge, each func(traffic.Request) error) (*trafficlog.Summary, error) {
	defer a.ShowElapsed("reading decision records")()
	t := newTrafficReader(specs, each)
	since, until := period.Timestamps()
	coverage, err := EachDecision(ctx, a, c, &ztv1.ListDecisionsRequest{Since: since, Until: until}, t.AddRecord)
	if err != nil {
		return nil, err
	}
	info, err := app.Call(ctx, a, c.GetServerInfo, &ztv1.GetServerInfoRequest{})
	if err != nil {
		return nil, err
	}
	return t.FinishRecords(learn.Coverage{DecisionCoverage: coverage, Since: period.Since}, info.GetYou()), nil
}

// SummaryText returns one line that describes the requests that were read.
func SummaryText(t *trafficlog.Summary) string {
	line := phrase.Count(int(t.Requests), "request", "requests") + " in the cluster's records"
	if t.Files != nil {
		line = phrase.Count(int(t.Requests), "request", "requests") + " in " + phrase.Count(len(t.Files), "log", "logs")
	}
	if !t.First.IsZero() {
		line += fmt.Sprintf(", from %s to %s", t.First.UTC().Format(time.RFC3339), t.Last.UTC().Format(time.RFC3339))
	}
	if t.Outside > 0 {
		line += ", and " + phrase.Count(int(t.Outside), "call", "calls") + " to other destinations"
	}
	return line
}

// Caveats returns one line for each warning and for each part of the input that was skipped.
func Caveats(t *trafficlog.Summary) []string {
	lines := slices.Clone(t.Warnings)
	if t.Unreadable > 0 {
		lines = append(lines, phrase.Count(int(t.Unreadable), "line is", "lines are")+" unreadable")
		for _, u := range t.UnreadableLines[:min(len(t.UnreadableLines), MaxShownLines)] {
			lines = append(lines, fmt.Sprintf("%s:%d: %s", u.File, u.Line, u.Cause))
		}
		if t.Unreadable > MaxShownLines {
			lines = append(lines, fmt.Sprintf("%d more lines are unreadable; use -o json to list up to %d unreadable lines", t.Unreadable-MaxShownLines, trafficlog.MaxListed))
		}
	}
	left := t.Unresolved
	for _, u := range t.UnresolvedBy[:min(len(t.UnresolvedBy), MaxShownLines)] {
		line := phrase.Count(int(u.Requests), "request was", "requests were") + " skipped: " + u.Cause
		if u.First != "" {
			line = u.First + ": " + line
		}
		if u.Hint != "" {
			line += " (" + u.Hint + ")"
		}
		lines, left = append(lines, line), left-u.Requests
	}
	if left > 0 {
		lines = append(lines, fmt.Sprintf("%d more requests were skipped; use -o json to see the causes", left))
	}
	return lines
}

// newTrafficReader returns a reader whose hints refer to the flags of Options.
func newTrafficReader(specs []*learn.Judge, each func(traffic.Request) error) *trafficlog.Reader {
	t := trafficlog.NewReader(specs, each)
	t.Hints = resolveHints
	if specs[0].Index().TrustDomain() == app.AnyTrustDomain { // the spec files do not set a trust domain
		t.Resolver.TrustDomains = []string{traffic.AnyTrustDomain}
	}
	return t
}

// readAccessLog adds the named access log to t. The name "-" selects stdin.
func readAccessLog(ctx context.Context, a *app.App, t *trafficlog.Reader, name string) error {
	in := a.In
	if name == "-" {
		name = "stdin"
	} else {
		f, err := os.Open(name)
		if err != nil {
			return cli.WithHint(err, "specify an access log file, or - for stdin")
		}
		defer f.Close()
		in = f
	}
	err := t.AddLog(name, Interruptible(ctx, in))
	formats := "the supported formats are Envoy and Istio access logs (text or JSON), the access log " +
		"service, and the output of \"ztctl decisions --export\"; see " + manual.URL("docs/reference/analysis.md#log-formats")
	var none *trafficlog.NoRequestsError
	switch {
	case errors.As(err, &none):
		return cli.WithHint(err, "%s", cmp.Or(none.Hint, formats))
	case err != nil:
		return cli.WithHint(err, "specify a complete log file, either plain text or gzip-compressed")
	}
	return nil
}

// Interruptible returns a reader that fails once ctx is done.
func Interruptible(ctx context.Context, r io.Reader) io.Reader { return interruptibleReader{ctx, r} }

type interruptibleReader struct {
	ctx context.Context
	io.Reader
}

func (r interruptibleReader) Read(p []byte) (int, error) {
	if err := r.ctx.Err(); err != nil {
		return 0, err
	}
	return r.Reader.Read(p)
}

// resolveHints holds the hints to print when an access log entry cannot be matched to the spec. The key is
// the kind of information that the entry lacks.
var resolveHints = map[traffic.Missing]string{
	traffic.MissingCaller: "identify the caller with --log-caller WORKLOAD or --log-caller CIDR=WORKLOAD",
	traffic.MissingTrustDomain: "add the caller's trust domain to a Mesh document in the files, or use --log-trust-domain to " +
		"treat each caller from that domain as the mesh workload with the same name",
	traffic.MissingWorkload: "add the caller's Workload to the files, or map the caller with --log-caller SPIFFE-ID=WORKLOAD",
	traffic.MissingService:  "identify the service with --log-service SERVICE[:PORT] or --log-service HOST=SERVICE[:PORT]",
}

// AddTo wraps a callback that cannot fail, so that it has the type that Read expects.
func AddTo(add func(traffic.Request)) func(traffic.Request) error {
	return func(r traffic.Request) error {
		add(r)
		return nil
	}
}

// EachDecision calls f for each decision record that matches req, in no particular order. It returns a
// summary of how complete the records are. It stops at the first error from f.
func EachDecision(ctx context.Context, a *app.App, c *client.Client, req *ztv1.ListDecisionsRequest, f func(*ztv1.DecisionRecord) error) (*ztv1.DecisionCoverage, error) {
	coverage, err := a.Reader(c).Decisions(ctx, req, f)
	switch {
	case errors.Is(err, clusterread.ErrSilent):
		return nil, cli.WithHint(err, "specify a shorter period, or check the servers with \"ztctl members list\"")
	case errors.Is(err, clusterread.ErrClosed):
		return nil, cli.WithHint(err, "try again")
	case errors.Is(err, clusterread.ErrNoRecords):
		return nil, cli.WithHint(err, "upgrade the servers, or run \"ztctl denied\" to see recent denials")
	}
	return coverage, a.ExplainError(err)
}
