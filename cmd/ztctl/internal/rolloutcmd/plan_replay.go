package rolloutcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/trafficlog"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/trafficread"
	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/plan"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// replayResult describes the recorded requests whose verdict a change would alter.
type replayResult struct {
	learn.Report
	Read *trafficlog.Summary `json:"read"`
}

// The replay method evaluates recorded requests against the spec before and after a change. It returns nil if
// no replay flag is set.
func (a runner) replay(ctx context.Context, o trafficread.Options, change plan.Change, changed []plan.Document) (*replayResult, error) {
	if o.Since.IsZero() && len(o.Files) == 0 {
		if !o.Until.IsZero() {
			return nil, cli.WithHint(errors.New("--replay-until requires --replay or --replay-file"), "add the start of the period, such as --replay 7d")
		}
		return nil, o.CheckNoNames()
	}
	trustDomain := cmp.Or(change.TrustDomain, app.AnyTrustDomain)
	before, after := trafficread.NewEvaluator(trustDomain, change.DefaultRouting, change.Stored), trafficread.NewEvaluator(trustDomain, change.DefaultRouting, change.Result())
	replay := learn.NewReplay(before, after)
	read, err := trafficread.Read(ctx, a.App, o, []*learn.Judge{before, after}, trafficread.AddTo(replay.Add))
	if err != nil {
		return nil, err
	}
	var namespaces []string
	for _, d := range changed {
		switch ref := (spec.Ref{Namespace: d.Namespace, Name: d.Name}); {
		case d.Kind == spec.KindGrant && before.Grant(ref) != nil:
			namespaces = append(namespaces, before.RecordedIn(ref))
		case d.Kind == spec.KindGrant:
			namespaces = append(namespaces, after.RecordedIn(ref))
		case d.Kind != spec.KindAssertion:
			namespaces = append(namespaces, "*")
		}
	}
	read.WarnOfSamples(namespaces)
	return newReplayResult(replay.Report(), read), nil
}

func newReplayResult(report learn.Report, read *trafficlog.Summary) *replayResult {
	if report.Truncated > 0 {
		read.Warnings = append(read.Warnings, phrase.Count(int(report.Truncated), "request was", "requests were")+" not evaluated because the records are truncated")
	}
	if report.DeniedByBoth > 0 {
		read.Warnings = append(read.Warnings, "both the old and the new spec deny "+phrase.Count(int(report.DeniedByBoth), "request", "requests")+
			" that succeeded when recorded; check --log-caller and --log-service, or "+
			"run \"ztctl suggest --new\" to generate the missing grants")
	}
	return &replayResult{report, read}
}

// effectsText summarizes replay counts, for example "3 would be denied, 1 may be allowed".
func effectsText(c learn.Counts) string {
	var parts []string
	for _, effect := range []struct {
		n    uint64
		text string
	}{
		{c.Denied, "would be denied"},
		{c.MayBeDenied, "may be denied"},
		{c.MayChange, "may change"},
		{c.Allowed, "would be allowed"},
		{c.MayBeAllowed, "may be allowed"},
	} {
		if effect.n > 0 {
			parts = append(parts, fmt.Sprintf("%d %s", effect.n, effect.text))
		}
	}
	return cmp.Or(strings.Join(parts, ", "), "none would get another verdict")
}

// maxShownDifferences is the maximum number of rows in a replay table. JSON output includes all rows.
const maxShownDifferences = 50

// The rows method returns the table rows for the most important differences. If some differences do not fit
// in the table, it also returns a footer line that counts the requests in those differences.
func (r *replayResult) rows() (rows [][]string, more string) {
	left := r.Total()
	for _, d := range r.Differences[:min(len(r.Differences), maxShownDifferences)] {
		count, why := strconv.FormatUint(d.Count, 10), d.Before+" -> "+d.After
		if d.Sampled {
			count += "+"
		}
		if d.DependsOn != nil {
			why = "depends on " + strings.Join(d.DependsOn, "; ")
		}
		rows, left = append(rows, []string{string(d.Effect), count, d.Caller, d.Service + ":" + d.Port, differenceText(d), why}), left-d.Count
	}
	if left > 0 {
		more = fmt.Sprintf("and %d more requests; use -o json to list them", left)
	}
	return rows, more
}

// callerLines returns one summary line for each of the callers that the change affects most. It returns nil
// if the table of differences already has exactly one row per caller, because the summary would repeat the
// table.
func (r *replayResult) callerLines() []string {
	if len(r.Callers) == len(r.Differences) && len(r.Callers) <= maxShownDifferences {
		return nil
	}
	var lines []string
	for _, c := range r.Callers[:min(len(r.Callers), trafficread.MaxShownLines)] {
		lines = append(lines, c.Caller+": "+effectsText(c.Counts))
	}
	return lines
}

func (a runner) printReplay(r *replayResult) error {
	fmt.Fprintf(a.Out, "replayed %s: %s\n", trafficread.SummaryText(r.Read), effectsText(r.Counts))
	rows, more := r.rows()
	if len(rows) > 0 {
		if err := a.PrintTable("EFFECT COUNT CALLER SERVICE REQUEST WHY", rows); err != nil {
			return err
		}
	}
	if more != "" {
		fmt.Fprintln(a.Out, more)
	}
	for _, line := range r.callerLines() {
		fmt.Fprintf(a.Out, "by %s\n", app.Printable(line))
	}
	for _, line := range trafficread.Caveats(r.Read) {
		fmt.Fprintf(a.Out, "warning: %s\n", app.Printable(line))
	}
	return nil
}

// writeMarkdown writes r as a section of a Markdown plan.
func (r *replayResult) writeMarkdown(b *strings.Builder) {
	fmt.Fprintf(b, "### Recorded traffic\n\nReplayed %s: **%s**.\n\n", trafficread.SummaryText(r.Read), effectsText(r.Counts))
	writeList(b, r.Differences, maxListSection, func(d learn.Difference) string {
		line := fmt.Sprintf("**%s**: %s from %s to %s, %s", d.Effect, inlineCode(differenceText(d)), inlineCode(d.Caller), inlineCode(d.Service), phrase.Count(int(d.Count), "time", "times"))
		if d.Sampled {
			line += " in a sample"
		}
		if d.DependsOn != nil {
			line += "; not recorded: " + inlineCode(strings.Join(d.DependsOn, "; "))
		}
		return line
	})
	const maxShortList = 1000
	if lines := r.callerLines(); lines != nil {
		b.WriteString("By caller:\n\n")
		writeList(b, lines, maxShortList, inlineCode)
	}
	if lines := trafficread.Caveats(r.Read); len(lines) > 0 {
		b.WriteString("Limitations of this replay:\n\n")
		writeList(b, lines, maxShortList, inlineCode)
	}
}

func differenceText(d learn.Difference) string {
	if d.Direct {
		return "(direct connection)"
	}
	return strings.TrimSpace(cmp.Or(d.Method, "TCP") + " " + d.Path)
}
