package rolloutcmd

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/shell"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/trafficread"
	"github.com/ztmesh/ztmesh/controlplane/plan"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
	"github.com/ztmesh/ztmesh/internal/gatewayapi"
	"github.com/ztmesh/ztmesh/internal/manual"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// planOptions are the flags of `ztctl plan`.
type planOptions struct {
	applyOptions          // only paths, emptied and merge are set
	base         []string // files to compare against instead of the cluster's spec
	out          string
	at           string
	replay       trafficread.Options
}

// planOutput is a plan plus the information that the plan command adds to it.
type planOutput struct {
	*plan.Plan
	Revision   uint64         `json:"revision,omitempty"`         // revision of the cluster's spec
	Proxies    []string       `json:"proxies,omitzero"`           // instances whose configuration changes; nil if no server checked the plan
	LeftBehind []string       `json:"leftBehind"`                 // namespaces that are missing from the files but remain active
	Erased     []plan.Warning `json:"erased,omitempty"`           // secrets that the change erases; only a server knows them
	Suspended  []plan.Warning `json:"suspended,omitempty"`        // values that the change suspends, or withholds from some hosts
	Empty      []plan.Warning `json:"emptyBackends,omitempty"`    // backends without a ready instance; only a server knows them
	Ended      []plan.Warning `json:"endedConnections,omitempty"` // open connections that end although they keep their access
	Replay     *replayResult  `json:"replay,omitempty"`
	Apply      *plan.Saved    `json:"apply,omitempty"` // set only in the file that --out writes
}

func (a runner) newPlan() *cobra.Command {
	var o planOptions
	cmd := &cobra.Command{
		Use:   "plan -f FILE|DIR|- [--base FILE|DIR]",
		Short: "Preview which requests a change would allow or deny",
		Long: `plan previews the effect of applying the files. It lists the sets of requests
that become allowed or denied, each with an example. Every request whose verdict
(allow or deny) changes is in a set, and the sets contain no other requests.
An empty plan therefore proves that no verdict changes. A set is
marked "may" if its verdict depends on an expression, an external authorizer or
an identity provider's keys. Access through a gateway is marked "anonymous" if it
needs no user, and "on request" if it needs an approval. A set names the Block
that denies it. If the change removes an Assertion or some of its tests, the
plan starts with that, and shows which of the removed tests would fail.

plan follows the gateways' routes. It lists the requests to public URLs whose
verdict changes, as clients send them. If a backend's own verdict changes with
them, they appear below the backend's set, after "published as". The files may
include Gateway API objects, with the Services and Deployments behind them.

After the requests, plan lists the calls that go to another host, port or target,
the changes to the gateways' routes and listeners, who gains or loses the use of
a credential, the changed documents, the affected proxies, any failed Assertions,
and the services that lose their last caller. If the change replaces listeners,
plan warns which open connections will end, and when.
The exit code is 3 if the change would break an Assertion.

By default, plan compares the files with the cluster's spec. With --base, it
compares them with other files and does not need a server. Use "-o markdown" to
format the plan as a pull request comment.

--out saves the plan together with the files. "ztctl apply --plan" then applies
exactly those files, and fails if the spec has changed in the meantime.

--replay and --replay-file also show which recorded requests would get a
different verdict, how often they occurred, and who sent them. The manual lists
the supported log formats:
` + manual.URL("docs/reference/analysis.md#log-formats"),
		Example: `  ztctl plan -f shop/
  ztctl plan -f shop/ -o markdown
  ztctl plan -f shop/ --replay 7d
  ztctl plan -f shop/ --replay-file /etc/envoy/access.log --log-caller shop/web
  ztctl plan -f shop/ --out plan.json && ztctl apply --plan plan.json
  ztctl get -o yaml > before.yaml && ztctl plan -f shop/ --base before.yaml`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return a.plan(cmd.Context(), o) },
	}
	app.FileFlag(cmd, &o.paths, false)
	f := cmd.Flags()
	f.StringArrayVar(&o.base, "base", nil, "compare against the complete spec in this `FILE` or directory instead of the cluster's spec; repeatable")
	f.StringSliceVar(&o.emptied, "empty", nil, "plan the removal of all documents in this `NAMESPACE`, as with \"ztctl apply --empty\"")
	f.BoolVar(&o.merge, "merge", false, "keep stored documents that are not in the files, as \"ztctl apply --merge\" does")
	f.StringVar(&o.out, "out", "", "save the plan as JSON to this `FILE`, for use with \"ztctl apply --plan\"")
	app.AtFlag(cmd, &o.at)
	o.replay.ReplayFlags(cmd)
	app.MoreFormats(cmd, "markdown")
	cmd.MarkFlagsMutuallyExclusive("empty", "merge")
	return cmd
}

func (a runner) plan(ctx context.Context, o planOptions) error {
	if len(o.paths)+len(o.emptied) == 0 {
		return cli.WithHint(errors.New(`required flag(s) "file" not set`), "specify the spec files, as in \"ztctl plan -f DIR\"")
	}
	if err := app.CheckOneStdin(o.paths, o.base, o.replay.Files); err != nil {
		return err
	}
	at, err := a.ParseAt(o.at)
	if err != nil {
		return err
	}
	if len(o.base) > 0 {
		a.Parsed = &spec.ParseCache{}
	}
	files, err := a.ReadSpec(o.paths)
	if err != nil {
		return err
	}
	change := plan.Change{Merge: o.merge, Emptied: o.emptied, Now: a.Now()}
	if o.at != "" {
		change.At = at
	}
	out, err := a.planChange(ctx, o, &change, &files)
	if err != nil {
		return err
	}
	if out.Proxies == nil && len(out.Assertions.Broken) == 0 { // no server has compared the listeners of the real proxies
		assumed := change
		assumed.TrustDomain = cmp.Or(change.TrustDomain, app.AnyTrustDomain)
		out.Ended = plan.EndedConnections(assumed, func() bool { return ctx.Err() != nil })
	}
	if out.Replay, err = a.replay(ctx, o.replay, change, out.Documents); err != nil {
		return err
	}
	if err := a.printPlanOutput(out); err != nil {
		return err
	}
	var changes []documentChange
	for _, d := range out.Documents {
		changes = append(changes, documentChange{d.Action, d.Kind, d.Namespace, d.Name})
	}
	a.warnChangesOutsideScope(changes)
	if broken := len(out.Assertions.Broken); broken > 0 {
		err := fmt.Errorf("this change cannot be applied because it breaks %s", phrase.Count(broken, "test", "tests"))
		return app.WithExitCode(app.ExitDenied, cli.WithHint(err, "fix the grants or routes, or update the Assertions if the change is intended"))
	}
	if o.out == "" {
		return nil
	}
	if out.Apply = plan.Save(change, files, sourceName(o.paths)); len(o.base) == 0 {
		out.Apply.TrustDomain = change.TrustDomain
	}
	return a.savePlan(o.out, out)
}

// planChange returns the plan for files. It adds their documents and the spec before the change to the change, and
// converts the files to a form that the servers accept.
func (a runner) planChange(ctx context.Context, o planOptions, change *plan.Change, files *[]spec.File) (out *planOutput, err error) {
	var base []spec.File
	for _, path := range o.base {
		more, err := a.ReadSpec([]string{path})
		if err != nil && !errors.Is(err, app.ErrNoSpecFiles) { // an empty directory is an empty spec
			return nil, fmt.Errorf("--base: %w", err)
		}
		base = append(base, more...)
	}
	if gatewayapi.InFiles(*files) || gatewayapi.InFiles(base) {
		return a.planWithObjects(ctx, o, change, *files, base)
	}
	if len(o.paths) > 0 {
		var problems spec.Problems
		if *files, change.Written, problems, err = a.ParseFiles(*files); err != nil {
			return nil, err
		}
		if err := a.acceptFiles(*files, problems); err != nil {
			return nil, err
		}
	}
	if len(o.base) > 0 {
		return a.planOnFiles(ctx, change, base)
	}
	err = a.WithClient(func(c *client.Client) (err error) {
		if err := a.checkOnboarded(ctx, c, *files, change.Written, o.merge); err != nil {
			return err
		}
		out, err = a.planOnCluster(ctx, c, change, *files, sourceName(o.paths))
		return err
	})
	return out, err
}

// planOnFiles returns the plan for a change, using the --base files as the spec before the change. It also
// saves the parsed --base documents in change.Stored.
func (a runner) planOnFiles(ctx context.Context, change *plan.Change, files []spec.File) (*planOutput, error) {
	var problems spec.Problems
	if _, change.Stored, problems = a.ParseDocuments(files); len(problems) > 0 {
		a.PrintProblems(problems)
		return nil, cli.WithHint(fmt.Errorf("the --base spec has %s", phrase.Count(len(problems), "problem", "problems")), app.FixProblems)
	}
	change.TrustDomain = cmp.Or(spec.MeshOf(change.Stored).GetTrustDomain(), spec.MeshOf(change.Written).GetTrustDomain())
	keepDerived(change)
	out, err := a.makePlan(ctx, *change)
	if err != nil || change.Merge {
		return out, err
	}
	named, left := change.Namespaces(), map[string]bool{}
	for _, d := range change.Stored {
		if ns := d.Key().Namespace; !named[ns] {
			left[ns] = true
		}
	}
	out.LeftBehind = append(out.LeftBehind, slices.Sorted(maps.Keys(left))...)
	return out, nil
}

// planOnCluster returns a plan that compares the changed spec with the cluster's current spec. It saves the
// cluster's documents in change.Stored. If the user is allowed to apply the change, planOnCluster also sends
// the change to a server as a dry run. The dry run yields the server's warnings, the affected proxies, and
// the namespaces that were previously applied from the same source but are missing from the files.
func (a runner) planOnCluster(ctx context.Context, c *client.Client, change *plan.Change, files []spec.File, source string) (*planOutput, error) {
	stored, err := a.ReadStored(ctx, c, change)
	if err != nil {
		return nil, err
	}
	keepDerived(change)
	out, err := a.makePlan(ctx, *change)
	if err != nil {
		return nil, err
	}
	if out.Revision = stored.Revision; len(out.Assertions.Broken) > 0 {
		return out, nil
	}
	resp, err := c.Apply(ctx, &ztv1.ApplyRequest{
		Files: app.FilesToProto(files), Merge: change.Merge, Empties: change.Emptied, Source: source, DryRun: true, Detail: ztv1.Detail_DETAIL_NAMES,
	}, client.WaitForServers())
	if status.Code(err) == codes.PermissionDenied {
		a.Note("you lack permission to change these namespaces, so the server did not validate this plan or list the affected proxies")
		return out, nil
	}
	if err != nil {
		return nil, a.ExplainError(err)
	}
	out.Proxies = []string{}
	for _, i := range resp.Affected {
		out.Proxies = append(out.Proxies, i.Instance)
	}
	for _, l := range resp.LeftBehind {
		out.LeftBehind = append(out.LeftBehind, l.Namespace)
	}
	var others spec.Problems
	for _, w := range app.ProblemsFromProto(resp.Warnings) {
		if slices.ContainsFunc(out.RouteWarnings, func(own plan.RouteWarning) bool { return own.Code == w.Code && own.Message == w.Message }) ||
			slices.Contains(out.LoginWarnings, plan.Warning{Code: w.Code, Message: w.Message, Hint: w.Hint}) {
			continue
		}
		if w.Code == spec.CodeConnectionsEnd {
			out.Ended = append(out.Ended, plan.Warning{Code: w.Code, Message: w.Message, Hint: w.Hint})
			continue
		}
		if failsRequests(w.Code) || w.Code == spec.WarnEmptyBackend {
			out.Empty = append(out.Empty, plan.Warning{Code: w.Code, Message: w.Message, Hint: w.Hint})
			continue
		}
		if taken := (plan.Warning{Code: w.Code, Message: w.Message, Hint: w.Hint}); w.Code != spec.CodeNamespaceTaken {
			others = append(others, w)
		} else if !slices.Contains(out.Taken, taken) { // only a server can tell that no cluster has written to a namespace yet
			out.Taken = append(out.Taken, taken)
		}
	}
	a.PrintWarnings(slices.DeleteFunc(others, func(w spec.Problem) bool { // the plan lists these
		return w.Code == spec.CodeRouteDiffers || w.Code == spec.CodeExceptSimilar || slices.Contains(out.ProtectionWarnings, w.Error())
	}))
	for _, w := range erasures(resp) {
		out.Erased = append(out.Erased, plan.Warning{Code: w.Code, Message: w.Message, Hint: w.Hint})
	}
	for _, w := range suspensions(resp) {
		out.Suspended = append(out.Suspended, plan.Warning{Code: w.Code, Message: w.Message, Hint: w.Hint})
	}
	return out, nil
}

// makePlan returns the plan for a change. It validates the change in parallel with computing the plan, and
// prints any problems. If change.TrustDomain is empty because neither the cluster nor the files specify a
// trust domain, makePlan uses the placeholder app.AnyTrustDomain.
func (a runner) makePlan(ctx context.Context, change plan.Change) (*planOutput, error) {
	for _, ns := range change.Emptied {
		in := func(d *spec.Document) bool { return d.Key().Namespace == ns }
		if slices.ContainsFunc(change.Written, in) {
			return nil, errEmptiedIsNamed(ns)
		}
		if !slices.ContainsFunc(change.Stored, in) {
			return nil, errEmptiedIsMissing(ns)
		}
	}
	done := a.ShowElapsed("comparing " + phrase.Count(len(change.Written), "document", "documents"))
	checked := make(chan spec.Problems, 1)
	go func(c plan.Change) { checked <- c.Problems() }(change)
	change.TrustDomain = cmp.Or(change.TrustDomain, app.AnyTrustDomain)
	p, err := plan.Make(change, ctx.Err)
	problems := <-checked
	if done(); len(problems) > 0 {
		a.PrintProblems(problems)
		return nil, cli.WithHint(errors.New(phrase.Count(len(problems), "problem", "problems")), app.FixProblems)
	}
	if _, isRoute := errors.AsType[*policy.RouteError](err); isRoute {
		return nil, cli.WithHint(err, "change fewer rules or grants at a time, or give the route fewer rules whose headers or \"*\" paths overlap; "+
			"run \"ztctl apply --dry-run\" to see only the document changes")
	}
	if err != nil {
		return nil, cli.WithHint(err, "split the change into smaller changes that each modify fewer grants for this port, "+
			"or run \"ztctl apply --dry-run\" to see only the document changes")
	}
	return &planOutput{Plan: p, LeftBehind: []string{}}, nil
}

func (a runner) printPlanOutput(out *planOutput) error {
	if a.Settings.Output == "markdown" {
		_, err := fmt.Fprint(a.Out, planMarkdown(out))
		return err
	}
	return a.Print(out, func() error {
		a.printPlanText(out)
		if out.Replay == nil {
			return nil
		}
		fmt.Fprintln(a.Out)
		return a.printReplay(out.Replay)
	})
}

func (a runner) savePlan(path string, out *planOutput) error {
	text, err := json.MarshalIndent(out, "", "  ")
	if err == nil {
		err = privatefile.Write(path, append(text, '\n'))
	}
	if err != nil {
		return cli.WithHint(fmt.Errorf("--out: %w", err), "specify a file in a writable directory")
	}
	a.Note("plan written to %s; to apply it, run: %s", path, a.ForSameCluster("ztctl", "apply", "--plan", shell.Quote(path)))
	return nil
}
