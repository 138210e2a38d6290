package reviewcmd

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/trafficlog"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/trafficread"
	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	"github.com/ztmesh/ztmesh/internal/manual"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

func (a runner) newUnused() *cobra.Command {
	var paths []string
	var o trafficread.Options
	cmd := &cobra.Command{
		Use:   "unused",
		Short: "List the grants that no recorded request has used",
		Long: `unused lists the enforced grants that match no recorded request. If several
grants match a request, all of them count as used. If the CERTAIN column is
"yes", no recorded request depends on the grant. Before you remove it, check
that it is not meant for a rare job, or for calls that proxies never record:
` + manual.URL("docs/operations/access-logs.md#what-is-not-recorded") + `

CERTAIN is "no" if the records are inconclusive, and the NOTE column gives the
reason:

  - The records are only a sample.
  - The records do not cover the whole period.
  - The grant is newer than the period.
  - Requests may have met conditions that the records do not capture.

With --log, the result is certain only for the requests in those files.`,
		Example: `  ztctl unused
  ztctl unused --since 30d -n shop -o json
  ztctl unused -f shop/ --log /etc/envoy/access.log`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return a.unused(cmd.Context(), paths, o) },
	}
	app.FileFlag(cmd, &paths, false)
	o.Flags(cmd)
	o.EndFlag(cmd, "until")
	return cmd
}

// unusedGrant is a grant for which the decision records show no matching request.
type unusedGrant struct {
	Grant   string   `json:"grant"`
	Owner   string   `json:"owner,omitempty"`
	Certain bool     `json:"certain"`
	Doubts  []string `json:"doubts,omitempty"`

	doc *spec.Document
}

func (a runner) unused(ctx context.Context, paths []string, o trafficread.Options) error {
	loaded, err := a.loadPreparedSpec(ctx, paths, o.Files)
	if err != nil {
		return err
	}
	j := loaded.Judge
	if err := app.CheckNamespace(j.Documents(), a.Settings.Namespace); err != nil {
		return err
	}
	usage := learn.NewUsage(j)
	batches := traffic.NewBatcher(trafficread.AddTo(usage.Add))
	read, err := trafficread.Read(ctx, a.App, o, []*learn.Judge{j}, batches.Add)
	if err != nil {
		return err
	}
	if err := batches.Flush(); err != nil {
		return err
	}
	if err := checkVisible(read, a.Settings.Namespace); err != nil {
		return err
	}
	result := struct {
		Unused []unusedGrant       `json:"unused"`
		Grants int                 `json:"grants"` // number of grants examined
		Read   *trafficlog.Summary `json:"read"`
	}{Unused: []unusedGrant{}, Read: read}
	var namespaces []string
	for _, use := range usage.Uses() {
		if cmp.Or(a.Settings.Namespace, use.Grant.Ref().Namespace) != use.Grant.Ref().Namespace {
			continue
		}
		if result.Grants++; use.Requests == 0 {
			ref := use.Grant.Ref()
			doubts := doubtsAbout(read, use, j.RecordedIn(ref), loaded.Changed[ref])
			if !o.Until.IsZero() && o.Until.Before(a.Now()) {
				doubts = append(doubts, "the requests after "+o.Until.UTC().Format(time.RFC3339)+" were not read")
			}
			result.Unused = append(result.Unused, unusedGrant{ref.String(), use.Grant.GetGrant().GetOwner(), doubts == nil, doubts, use.Grant})
			if !use.Grant.GetGrant().GetLearn() {
				namespaces = append(namespaces, j.RecordedIn(ref))
			}
		}
	}
	read.WarnOfSamples(namespaces)
	return a.Print(result, func() error {
		a.printCaveats(read)
		return a.printUnused(result.Unused, result.Grants)
	})
}

// doubtsAbout returns the reasons why a grant with no recorded requests might still be in use. The changed
// parameter is the time of the grant's last change, or zero if unknown.
func doubtsAbout(t *trafficlog.Summary, use learn.Use, recordedIn string, changed time.Time) []string {
	var out []string
	if use.May > 0 {
		out = append(out, phrase.Count(int(use.May), "request", "requests")+" may have met the grant's conditions")
	}
	if t.Coverage == nil {
		if t.Sampled {
			out = append(out, "the log is a sample")
		}
		if t.OmitsSuccesses(recordedIn) {
			out = append(out, "the accessLog setting omits successful requests")
		}
		if t.Unreadable+t.Unresolved > 0 {
			out = append(out, "parts of the log were skipped")
		}
		return out
	}
	if t.Coverage.Sample(recordedIn) != "" && !use.Grant.GetGrant().GetLearn() { // a grant with learn has all of its requests recorded
		out = append(out, "the records are a sample")
	}
	if t.Coverage.Missing() != nil {
		out = append(out, "the records do not cover the period")
	}
	if changed.After(t.Coverage.Since) {
		out = append(out, "the grant was created or changed at "+changed.UTC().Format(time.RFC3339))
	}
	return out
}

func (a runner) printUnused(unused []unusedGrant, grants int) error {
	if len(unused) == 0 {
		_, err := fmt.Fprintf(a.Out, "no grant is unused (of %d)\n", grants)
		return err
	}
	var rows [][]string
	for _, u := range unused {
		rows = append(rows, []string{u.Grant, u.Owner, spec.Summary(u.doc, a.Now()), app.YesNo(u.Certain), strings.Join(u.Doubts, "; ")})
	}
	return a.PrintTable("GRANT OWNER SAYS CERTAIN NOTE", rows)
}
