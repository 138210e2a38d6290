package rolloutcmd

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
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/promotion"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/proxywait"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/resolve"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/trafficread"
	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// promoteOptions are the flags of `ztctl promote`.
type promoteOptions struct {
	proposals      []string
	after          app.Period
	accept, dryRun bool
	yes            bool
	wait           proxywait.Options
	message        string
	idempotencyKey string
}

func (a runner) newPromote() *cobra.Command {
	o := promoteOptions{after: app.Period{Ago: trafficread.Week}}
	cmd := &cobra.Command{
		Use:   "promote {GRANT... | --proposal NAMESPACE} [--after PERIOD]",
		Short: "Enforce a shadow grant or proposal after checking recorded traffic",
		Long: `promote enforces grants that have "mode: shadow", or applies a proposal that was
created with "ztctl apply --shadow". It first checks that the change would not
have altered the verdict of any request during the period set by --after. A
shadow grant therefore fails the check if it would have allowed a request that
was denied.

promote fails with exit code 3 in these cases:

  - The grant or proposal is newer than the period.
  - The decision records do not cover the whole period.
  - A server cannot be queried.
  - A request would or might have received a different verdict.

In the last case, promote lists the requests. If the new verdicts are intended,
add --accept to promote the change anyway.

The commit fails with exit code 5 if someone changes the namespace in the
meantime. promote does not modify the files in your repository, so update them
before the next apply. In a terminal, promote asks for confirmation before it
erases a secret, unless you pass --yes.

If a Kubernetes cluster owns the namespace, promote runs the same checks but
commits nothing. It prints the documents, which you can pass to "kubectl apply"
or commit to a GitOps repository.`,
		Example: `  ztctl promote shop/web-cancels-orders --after 7d --dry-run
  ztctl promote shop/web-cancels-orders --after 24h --accept
  ztctl promote --proposal shop --after 7d
  ztctl promote shop/web-cancels-orders | kubectl apply -f -`,
		RunE: func(cmd *cobra.Command, grants []string) error {
			if (len(grants) == 0) == (len(o.proposals) == 0) {
				return cli.WithHint(errors.New("specify either grant names or --proposal"), "run \"ztctl get grants\" to find shadow grants, or \"ztctl shadow\" to list proposals")
			}
			return a.WithClient(func(c *client.Client) error { return a.promote(cmd.Context(), c, grants, o) })
		},
	}
	f := cmd.Flags()
	f.StringSliceVar(&o.proposals, "proposal", nil, "promote the proposal for this `NAMESPACE`; repeatable or comma-separated")
	o.after.Flag(cmd, "after", "`PERIOD` of recent traffic to check, as a duration or a start time; promotion fails if any request in that period would get a different verdict")
	f.BoolVar(&o.accept, "accept", false, "promote even if recorded requests would get a different verdict")
	f.BoolVar(&o.dryRun, "dry-run", false, "run the checks and show the changes without committing them")
	app.YesFlag(cmd, &o.yes)
	o.wait.Flags(cmd)
	f.StringVarP(&o.message, "message", "m", "", "`TEXT` to store with the revision")
	app.IdempotencyKeyFlag(cmd, &o.idempotencyKey)
	cmd.MarkFlagsMutuallyExclusive("dry-run", "no-wait")
	return cmd
}

// candidate is a change to promote.
type candidate struct {
	promotion.Candidate
	reminder string // printed after the commit
	owned    bool   // whether a Kubernetes cluster owns the namespaces, so that the change is printed instead of committed
}

func (a runner) promote(ctx context.Context, c *client.Client, grants []string, o promoteOptions) error {
	stored, err := trafficread.StoredPreparedSpec(ctx, a.App, c)
	if err != nil {
		return err
	}
	before := stored.Judge
	shadow, err := app.Call(ctx, a.App, c.GetShadow, &ztv1.GetShadowRequest{DocumentsOf: o.proposals})
	if err != nil {
		return err
	}
	var what candidate
	if len(grants) > 0 {
		what, err = a.shadowGrants(before, stored.Changed, grants)
	} else {
		what, err = proposals(shadow, o.proposals)
	}
	if err != nil || len(what.Puts) == 0 {
		return err
	}
	for _, d := range what.Puts {
		if err := a.RequireScope("namespace", d.Ref().Namespace); err != nil {
			return err
		}
	}
	if what.owned, err = ownedByCluster(before, what); err != nil {
		return err
	}
	if err := a.checkPromotion(ctx, c, before, what, shadow, o); err != nil {
		return err
	}
	if what.owned {
		return a.printPromotion(before, what, o)
	}
	return a.commitPromotion(ctx, c, what, stored.Bases, o)
}

// shadowGrants returns the change that "ztctl promote" would apply for the named grants. The change switches
// each grant from shadow mode to enforce mode. Grants that are already enforced are skipped with a note.
func (a runner) shadowGrants(j *learn.Judge, changed map[spec.Ref]time.Time, names []string) (candidate, error) {
	what := candidate{reminder: `remove "mode: shadow" from your files too, or the next apply will restore shadow mode`}
	var all []string
	for ref := range changed {
		all = append(all, ref.String())
	}
	slices.Sort(all)
	for _, name := range names {
		var err error
		if !strings.Contains(name, "/") && a.Settings.Namespace == "" {
			if name, err = resolve.UniqueMatch("grant", name, all); err != nil {
				return what, err
			}
		}
		ref, err := spec.ParseRef(name, a.Settings.Namespace)
		if err != nil {
			return what, err
		}
		switch d, label := j.Grant(ref), "the grant "+ref.String(); {
		case d == nil:
			return what, cli.WithHint(fmt.Errorf("grant %s not found", ref), "run \"ztctl get grants\" to list the grants")
		case d.GetGrant().GetMode() != "shadow":
			a.Note("%s is already enforced", label)
		default:
			what.AddGrant(d, changed[ref])
		}
	}
	return what, nil
}

// proposals returns a candidate that contains the proposals for the given namespaces.
func proposals(shadow *ztv1.GetShadowResponse, namespaces []string) (candidate, error) {
	namespaces = slices.Compact(slices.Sorted(slices.Values(namespaces)))
	what := candidate{reminder: "make the same change in your files, or the next apply will undo it"}
	for _, ns := range namespaces {
		i := slices.IndexFunc(shadow.Proposals, func(p *ztv1.Proposal) bool { return p.Namespace == ns })
		if i < 0 {
			return what, cli.WithHint(fmt.Errorf("namespace %q has no proposal", ns), "run \"ztctl shadow\" to list proposals, or \"ztctl history\" to list applied changes")
		}
		if len(shadow.Proposals[i].Documents) == 0 {
			return what, cli.WithHint(fmt.Errorf("the server returned no proposed documents for namespace %s; either the "+
				"proposal empties the namespace or the server is too old", ns), "apply the change with \"ztctl apply\" instead")
		}
		docs, err := proposedDocuments(shadow.Proposals[i])
		if err != nil {
			return what, err
		}
		what.AddProposal(shadow.Proposals[i], docs)
	}
	for _, p := range shadow.Proposals {
		if !slices.Contains(namespaces, p.Namespace) {
			what.reminder += fmt.Sprintf("\nthe proposal for namespace %s is still pending; run \"ztctl shadow end %[1]s\" to withdraw it", p.Namespace)
		}
	}
	return what, nil
}

// proposedDocuments returns the documents that the given proposals contain.
func proposedDocuments(proposals ...*ztv1.Proposal) ([]*spec.Document, error) {
	var docs []*spec.Document
	for _, p := range proposals {
		for _, d := range p.Documents {
			doc, err := app.KnownDocument(d)
			if err != nil {
				return nil, fmt.Errorf("reading the proposal for namespace %s: %w", p.Namespace, err)
			}
			docs = append(docs, doc)
		}
	}
	return docs, nil
}

// checkPromotion returns an error that lists every reason why the given shadow grants or proposals cannot be
// enforced yet. It returns nil if they are ready to be promoted.
func (a runner) checkPromotion(ctx context.Context, c *client.Client, before *learn.Judge, what candidate, shadow *ztv1.GetShadowResponse, o promoteOptions) error {
	after := what.ApplyTo(before)
	replay := learn.NewReplay(before, after)
	read, err := trafficread.Records(ctx, a.App, c, o.after, []*learn.Judge{before, after}, trafficread.AddTo(replay.Add))
	if err != nil {
		return err
	}
	for _, d := range what.Puts {
		if ns := d.Ref().Namespace; !read.Visible(ns) {
			return cli.WithHint(fmt.Errorf("checking a change to namespace %s requires decision records that your editor role cannot read", ns), "ask an admin to promote the change")
		}
	}
	proposed, err := a.withOtherProposals(ctx, c, after, shadow, what.Namespaces)
	if err != nil {
		return err
	}
	result := newReplayResult(replay.Report(), read)
	blind, disagreed := what.Check(promotion.Observations{
		Before: before, After: after, Proposed: proposed, Replay: result.Report, Coverage: *read.Coverage, Shadow: shadow,
	})
	reasons := blind
	if disagreed > 0 && !o.accept {
		reasons = append(reasons, phrase.Count(int(disagreed), "request has", "requests have")+" a verdict that would or might change")
	}
	if a.Settings.Output == "table" {
		read.Warnings = slices.DeleteFunc(read.Warnings, func(w string) bool { return slices.Contains(blind, w) })
		stdout := a.Out
		if what.owned {
			a.Out = a.Err // stdout is reserved for the documents
		}
		err, a.Out = a.printReplay(result), stdout
	} else if reasons != nil {
		err = a.Print(struct {
			Refused []string      `json:"refused"`
			Replay  *replayResult `json:"replay"`
		}{reasons, result}, nil)
	}
	if err != nil || reasons == nil {
		return err
	}
	refusal := errors.New("not promoted: " + strings.Join(reasons, "\nnot promoted: "))
	if blind != nil {
		return app.WithExitCode(app.ExitDenied, cli.WithHint(refusal, "try again later, shorten the --after period, or use \"ztctl apply\" to make the change without these checks"))
	}
	return app.WithExitCode(app.ExitDenied, cli.WithHint(refusal, "if the new verdicts are intended, add --accept; run \"ztctl shadow\" to see the differences that the proxies reported"))
}

// withOtherProposals returns the spec that the proxies evaluate in shadow mode. It starts with the given spec
// and applies the shadow proposal of every namespace that is not being promoted. A proposal replaces all
// documents of its namespace.
func (a runner) withOtherProposals(ctx context.Context, c *client.Client, j *learn.Judge, shadow *ztv1.GetShadowResponse, promoted []string) (*learn.Judge, error) {
	var others []string
	for _, p := range shadow.Proposals {
		if !slices.Contains(promoted, p.Namespace) {
			others = append(others, p.Namespace)
		}
	}
	if others == nil {
		return j, nil
	}
	resp, err := app.Call(ctx, a.App, c.GetShadow, &ztv1.GetShadowRequest{DocumentsOf: others})
	if err != nil {
		return nil, err
	}
	puts, err := proposedDocuments(resp.Proposals...)
	if err != nil {
		return nil, err
	}
	return promotion.ReplaceNamespaces(j, others, puts), nil
}

func (a runner) commitPromotion(ctx context.Context, c *client.Client, what candidate, revisions map[string]uint64, o promoteOptions) error {
	req := &ztv1.ApplyRequest{Bases: map[string]uint64{}}
	var texts []string
	for _, d := range what.Puts {
		texts = append(texts, spec.YAML(d))
		req.Bases[d.Ref().Namespace] = revisions[d.Ref().Namespace]
	}
	req.Files = app.FilesToProto([]spec.File{{Name: "promoted", Content: []byte(strings.Join(texts, "---\n"))}})
	resp, err := a.submit(ctx, c, req, applyOptions{
		merge: what.Namespaces == nil, dryRun: o.dryRun, yes: o.yes, reviewed: true, idempotencyKey: o.idempotencyKey,
		message: cmp.Or(o.message, "promoted after "+app.PeriodText(o.after.Length())+" in shadow"),
	}, what.Puts)
	if err != nil {
		return err
	}
	if o.dryRun {
		return a.Print(resp, func() error { return proxywait.PrintDryRun(a.App, resp) })
	}
	defer a.Note("%s", what.reminder)
	return proxywait.Await(ctx, a.App, c, o.wait, "promote", resp)
}

// ownedByCluster reports whether a Kubernetes cluster owns the namespaces of a change. It returns an error if a cluster
// owns only some of them, because no single step could apply such a change.
func ownedByCluster(before *learn.Judge, what candidate) (bool, error) {
	owners := app.ClusterOwners(before)
	var owned, other string
	for _, d := range what.Puts {
		if ns := d.Ref().Namespace; owners[ns] != "" {
			owned = ns
		} else {
			other = ns
		}
	}
	if owned != "" && other != "" {
		return false, cli.WithHint(fmt.Errorf("the Kubernetes cluster %s owns namespace %s, but not namespace %s", owners[owned], owned, other),
			"promote the changes to these namespaces separately")
	}
	return owned != "", nil
}

// printPromotion prints a checked change as a file for kubectl or a GitOps repository. The servers would reject the change
// from ztctl, because the cluster's objects are the only source of the documents.
func (a runner) printPromotion(before *learn.Judge, what candidate, o promoteOptions) error {
	kept := map[spec.Key]bool{}
	for _, d := range what.Puts {
		kept[d.Key()] = true
	}
	docs, remove := app.ForKubectl(what.Puts, before), []string{}
	for _, d := range before.Documents() {
		if !slices.Contains(what.Namespaces, d.Ref().Namespace) || kept[d.Key()] || d.ByOperator() || d.IsDerived() {
			continue
		}
		if !d.IsTemporary() {
			remove = append(remove, app.KubectlDelete(d.Key()))
		} else if expired := before.ExpiredCopy(d, a.Now()); expired != nil {
			docs = append(docs, expired)
		}
	}
	if o.dryRun {
		a.Note("the checks passed; without --dry-run, promote prints %s for kubectl", phrase.Count(len(docs), "document", "documents"))
		docs = nil
	}
	if a.Settings.Output == "json" {
		return a.printPromotionJSON(docs, remove)
	} else if o.dryRun {
		return nil
	}
	lines := []string{"Promoted by ztctl after " + app.PeriodText(o.after.Length()) + " in shadow mode.", app.ApplyWithKubectl}
	for _, command := range remove {
		lines = append(lines, "Then run: "+command)
		a.Note("warning: \"kubectl apply\" deletes nothing; to complete the change, run \"%s\"", command)
	}
	var texts []string
	for _, d := range docs {
		texts = append(texts, spec.YAML(d))
	}
	a.Note("nothing was committed, because a Kubernetes cluster owns the namespace")
	a.Note("next: pass the output to \"kubectl apply -f -\", or commit it to your GitOps repository")
	_, err := io.WriteString(a.Out, app.YAMLComment(lines...)+strings.Join(texts, "---\n"))
	return err
}

func (a runner) printPromotionJSON(docs []*spec.Document, remove []string) error {
	out := struct {
		Documents []json.RawMessage `json:"documents"`
		Commands  []string          `json:"deleteCommands"`
	}{[]json.RawMessage{}, remove}
	for _, d := range docs {
		raw, err := app.YAMLToJSON([]byte(spec.YAML(d)))
		if err != nil {
			return err
		}
		out.Documents = append(out.Documents, raw)
	}
	return a.Print(out, nil)
}
