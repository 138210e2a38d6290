package observecmd

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/resolve"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/trafficread"
	"github.com/ztmesh/ztmesh/controlplane/explain"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/records"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	// Proxies report once per second, so the decision record of a recent request may not have reached a
	// server yet. For a request that is newer than freshRecord, "ztctl explain" therefore polls for the
	// record until recordWait has elapsed.
	freshRecord = time.Minute
	recordWait  = 6 * time.Second
	recordPoll  = 400 * time.Millisecond
)

func (a runner) newExplain() *cobra.Command {
	var onlyGrant bool
	cmd := &cobra.Command{
		Use:   "explain ID",
		Short: "Explain why a request was denied, given its decision ID",
		Long: `explain shows why a request was denied. ID is the value of the x-ztmesh-decision
header, which a proxy adds to the response when it denies a request. The output
contains the request, the verdict, the closest grants with the fields that did
not match, and the narrowest grant that would allow the request.

The grants come from the cluster's current spec. If the spec has changed since
the request, explain prints a note. Decision records do not contain headers or
query strings, so conditions on those values are marked as unknown.

For a person who had logged in at a gateway, explain names the missing group,
claim, factor, approval or client address, according to the login that was in
use. It also shows whether the person has gained it since. The claims of bearer
tokens are not recorded, so explain can only list what the grants require.

Add the proposed grant to the other files of its namespace. If you apply it
alone without --merge, it replaces all other documents in the namespace.`,
		Example: `  ztctl explain 1785607200-5f0c8a4e-1b7d-4c39-9e62-3a8d7b10c4f5
  ztctl explain 1785607200-5f0c8a4e-1b7d-4c39-9e62-3a8d7b10c4f5 --grant > shop/new-grant.yaml`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if onlyGrant && a.Settings.Output == "json" {
				return cli.WithHint(errors.New("--grant prints YAML and cannot be combined with -o json"), "omit either -o json or --grant; the JSON output also contains the grant")
			}
			return a.explainDecision(cmd.Context(), args[0], onlyGrant)
		},
	}
	cmd.Flags().BoolVar(&onlyGrant, "grant", false, "print only the narrowest grant that would allow the request, as YAML")
	return cmd
}

// explanation is the output of `ztctl explain`.
type explanation struct {
	ID     string          `json:"id"`
	Time   time.Time       `json:"time"`
	Record json.RawMessage `json:"record"`
	// ChangedSince is the latest revision if the spec has changed since the explained request. Otherwise, it
	// is 0.
	ChangedSince uint64 `json:"changedSince,omitempty,string"`
	explain.Explanation
	// User has the request's user, the login that was in use, and the user's latest claims.
	User json.RawMessage `json:"user,omitempty"`

	user    *ztv1.GetPersonResponse
	gateway bool // the request came through a gateway
}

func (a runner) explainDecision(ctx context.Context, text string, onlyGrant bool) error {
	// Accept the whole x-ztmesh-decision header line as well as the bare ID, because users often paste the
	// whole line.
	id := strings.TrimSpace(strings.TrimPrefix(strings.ToLower(strings.Trim(text, "< \t\r\n\"")), xds.DecisionHeader+":"))
	if meaning, _, _ := spec.DescribeCode(strings.ToUpper(id)); meaning != "" {
		return cli.WithHint(fmt.Errorf("%q is a problem code, not a decision ID", text), "run \"ztctl help %s\"", strings.ToUpper(id))
	}
	at, ok := records.TimeOfID(id)
	if !ok {
		return cli.WithHint(fmt.Errorf("%q is not a decision ID", text),
			"use the value of the %s response header, or run \"ztctl decisions --verdict deny\" to list IDs", xds.DecisionHeader)
	}
	return a.WithClient(func(c *client.Client) error {
		r, err := a.findDecision(ctx, c, id, at)
		if err != nil {
			return err
		}
		x, err := a.explainRecord(ctx, c, r, id, at)
		switch {
		case err != nil:
			return err
		case !onlyGrant:
			return a.Print(x, func() error { return a.printExplanation(x, r, c.Context().TrustDomain) })
		case x.Grant == "":
			return cli.WithHint(errors.New("there is no grant to propose"), "run \"ztctl explain %s\" to see why", id)
		}
		for _, note := range x.Notes {
			a.Note("%s", app.Printable(note))
		}
		_, err = io.WriteString(a.Out, x.Grant)
		return err
	})
}

// findDecision returns the decision record with the given ID. The "at" parameter is the time when the
// recorded request started. If the request is recent, its record may not have reached a server yet, so
// findDecision polls for up to recordWait.
func (a runner) findDecision(ctx context.Context, c *client.Client, id string, at time.Time) (*ztv1.DecisionRecord, error) {
	defer a.ShowElapsed("waiting for the decision record")()
	for end := time.Now().Add(recordWait); ; {
		var found *ztv1.DecisionRecord
		keep := func(r *ztv1.DecisionRecord) error {
			found = r
			return nil
		}
		coverage, err := trafficread.EachDecision(ctx, a.App, c, &ztv1.ListDecisionsRequest{Id: id}, keep)
		if found != nil || err != nil {
			return found, err
		}
		last := a.Now().Sub(at).Abs() > freshRecord || time.Now().After(end)
		// The record of a person has less detail, but it is kept for longer, and other traffic cannot evict it. A tunnel
		// that the servers have refused has no other record.
		if own, _ := a.personRecord(ctx, c, id); own != nil && (last || own.Tcp) {
			return own, nil
		} else if last {
			return nil, a.noRecord(at, coverage)
		}
		if err := wait.Sleep(ctx, recordPoll); err != nil {
			return nil, err
		}
	}
}

// noRecord returns the error for a decision ID that has no record. The error's hint gives the most likely
// cause.
func (a runner) noRecord(at time.Time, c *ztv1.DecisionCoverage) error {
	err := fmt.Errorf("no record was found for this ID; the ID belongs to a request made at %s", at.UTC().Format(time.RFC3339))
	if missing := slices.Concat(c.Unreachable, c.Outdated); len(missing) > 0 {
		return cli.WithHint(err, "the record may be on an unreachable or outdated server (%s); check the servers with \"ztctl members list\"", strings.Join(missing, ", "))
	}
	if since := c.RecordsSince.AsTime(); at.Before(since.Add(-time.Second)) {
		return cli.WithHint(err, "the record has expired (the oldest available record is from %s); repeat the request to get a new ID, or "+
			"keep records longer with the --decisions-age and --decisions-size flags of \"ztd run\"",
			since.Format(time.RFC3339))
	}
	const slack = 10 * time.Second // allowance for the delay between a request and its record
	for _, g := range c.Gaps {
		if at.After(g.From.AsTime().Add(-slack)) && at.Before(g.Until.AsTime().Add(slack)) {
			if g.Cause == records.CauseUndelivered { // the request may belong to another workload
				return cli.WithHint(err, "check that the ID is correct; the record may also be missing because %s at that time", gapCauses[g.Cause])
			}
			return cli.WithHint(err, "server %s is missing records from that time because %s; repeat the request to get a new ID", g.Server, cmp.Or(gapCauses[g.Cause], g.Cause))
		}
	}
	return cli.WithHint(err, "check that the ID is correct and comes from this cluster and a namespace that you can read. "+
		"The record can also be missing if the proxy was disconnected or exceeded its reporting "+
		"limit. Run \"ztctl decisions --verdict deny\" to list the recorded denials")
}

// explainRecord evaluates a decision record against the cluster's current spec, including the Blocks created
// with ztctl block.
func (a runner) explainRecord(ctx context.Context, c *client.Client, r *ztv1.DecisionRecord, id string, at time.Time) (*explanation, error) {
	if first := r.First.AsTime(); first.After(at) {
		at = first // the timestamp in the ID is only accurate to the second
	}
	docs, ix, err := a.storedSpec(ctx, c, false)
	if err != nil {
		return nil, err
	}
	history, err := app.Call(ctx, a.App, c.ListRevisions, &ztv1.ListRevisionsRequest{PageSize: 1, Detail: ztv1.Detail_DETAIL_NAMES})
	if err != nil {
		return nil, err
	}
	x := &explanation{ID: id, Time: at.UTC()}
	if x.user, err = a.findUser(ctx, c, ix, r, id, at); err != nil {
		return nil, err
	} else if x.user == nil {
		x.Explanation = explain.DenialIn(ix, docs, r, at, a.Now())
	} else {
		x.Explanation = explain.PersonDenialsIn(ix, docs, r, explain.PersonIn(x.user, id), "", at, a.Now())
		if x.User, err = resolve.PersonJSON(x.user); err != nil {
			return nil, err
		}
	}
	_, x.gateway = ix.GatewayCaller(r.Caller)
	if len(history.Revisions) > 0 && history.Revisions[0].When.AsTime().After(at) {
		x.ChangedSince = history.Revisions[0].Revision
	}
	x.Record, err = app.ToJSON(r)
	return x, err
}

// storedSpec returns the cluster's documents and their index.
func (a runner) storedSpec(ctx context.Context, c *client.Client, stale bool) (docs []*spec.Document, ix *policy.Index, err error) {
	stored, _, err := a.ListDocuments(ctx, c, &ztv1.ListDocumentsRequest{Stale: stale})
	if err != nil {
		return nil, nil, err
	}
	for _, d := range stored {
		docs = append(docs, &spec.Document{Document: d.Document})
	}
	ix, err = a.WithClusterDefaults(ctx, c, policy.New(c.Context().TrustDomain, docs))
	return docs, ix, err
}

func (a runner) printExplanation(x *explanation, r *ztv1.DecisionRecord, trustDomain string) error {
	var out strings.Builder
	line := func(format string, args ...any) { out.WriteString(app.Printable(fmt.Sprintf(format, args...)) + "\n") }
	out.WriteString(a.Paint(app.Red, app.Verdict(r.Allowed)))
	line("   %s%s   %s   %s   %s", callerOfRecord(r, trustDomain), userOfRecord(r, nil), calledOfRecord(r), requestOfRecord(r), reasonOfRecord(r))
	decidedBy := "the proxy of " + r.Service
	if r.ByCaller {
		decidedBy = "the proxy of " + callerOfRecord(r, trustDomain)
	} else if r.Person != nil && r.Tcp && r.Service != "" && r.Host == "" { // a gateway would have reported the host
		decidedBy = "the servers, before ztctl opened the tunnel"
	}
	line("  at %s, %s ago, by %s", x.Time.Format(time.RFC3339), app.ShortDuration(a.Now().Sub(x.Time)), decidedBy)
	if r.Shadow.GetAllowed() {
		line("  the shadow policy would have allowed the request (%s)", r.Shadow.Reason)
	}
	if x.ChangedSince > 0 {
		line("  the spec has changed since this request (see \"ztctl history\"); the following analysis uses revision %d", x.ChangedSince)
	}
	for _, note := range slices.Concat(personLines(x), x.Notes) {
		line("  %s", note)
	}
	if len(x.Missing) > 0 {
		out.WriteString("\nwhat the person needed:\n")
	}
	for _, m := range x.Missing {
		line("  %s", m)
	}
	if len(x.Nearest) > 0 {
		out.WriteString("\nnearest grants:\n")
	}
	for _, g := range x.Nearest {
		line("  %s", g.Grant)
		for _, f := range g.Failed {
			line("    %s: %s; %s", f.Field, f.Reason, f.Change)
		}
	}
	if x.Grant != "" && x.gateway && len(x.Missing) > 0 {
		out.WriteString("\n")
		line("if none of these grants should apply, this command prints a grant for only this person: %s", a.ForSameCluster("ztctl", "explain", x.ID, "--grant"))
	} else if x.Grant != "" {
		out.WriteString("\nthe narrowest grant that would allow the request:\n---\n" + x.Grant)
	}
	_, err := io.WriteString(a.Out, out.String())
	return err
}
