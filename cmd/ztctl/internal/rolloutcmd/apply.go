package rolloutcmd

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/onboard"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/proxywait"
	"github.com/ztmesh/ztmesh/controlplane/plan"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/disk/textfile"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// applyOptions are the flags of `ztctl apply`.
type applyOptions struct {
	paths          []string
	plan           string            // file written by ztctl plan --out; used instead of paths
	emptied        []string          // namespaces to empty
	bases          map[string]string // unparsed values of --base
	merge          bool
	dryRun         bool
	shadow         bool
	yes            bool // skip the confirmation prompt
	reviewed       bool // the change is a saved plan or a promotion, so only an erased secret or lost requests need confirmation
	wait           proxywait.Options
	message        string
	idempotencyKey string
}

func (a runner) newApply() *cobra.Command {
	var o applyOptions
	cmd := &cobra.Command{
		Use:   "apply -f FILE|DIR|- [--empty NAMESPACE] | --plan FILE",
		Short: "Apply spec files, replacing the contents of their namespaces",
		Long: `apply replaces the contents of every namespace that appears in the files. It
adds and updates documents, and removes stored documents that are not in the
files. All changes are committed atomically as one revision. With --merge, apply
only adds and updates documents.

apply warns you if the change removes a workload that has running instances,
removes that workload's access to a service that it calls, takes namespaces from
a Kubernetes cluster, sends requests to a route's backend that has no ready
instance, or erases a secret, which no rollback restores. In a terminal, apply
also asks for confirmation unless you pass --yes. It does not ask if standard
input is not a terminal (with "-f -", if standard error is not). It asks about a
secret only if standard error is a terminal too.

If apply cannot ask, it commits the change, with one exception. It fails if the
change would move requests from a ready instance to a subset, or to a backend of
a ServiceRoute, that has no ready instance. Pass --yes to commit it anyway.
An apply that adds or edits a Block does not wait for that check, and only
warns.

Namespaces that do not appear in the files are left unchanged. apply prints a
note if a namespace was applied from the same directory before but is missing
from the files. Use --empty to remove all documents from that namespace in the
same revision. To rename a namespace, rename it in the files and empty the old
namespace. Blocks created with "ztctl block" are kept. With -n, apply fails if
it would add, change or remove a document in any other namespace. A dry run only
warns about that.

apply prints the changes, commits them, and waits until every affected proxy has
confirmed its new configuration. A proxy with an agent confirms when Envoy is
using the configuration (enforced). A proxy without an agent confirms by sending
an ACK. It is safe to run apply again: if there are no changes, apply waits for
the proxies to confirm the latest revision.

The commit is rejected (exit code 5) if someone else has changed one of the
namespaces since the base revision. Unless you set --base, that is the
namespace's latest revision when apply starts. Approvals that start or end do
not count, as long as the history still has the base. If no server responds in
time, the outcome is unknown, and the error message includes a command that
determines the outcome.

With --plan, apply uses the files saved by "ztctl plan --out". If any document
in the cluster has changed since then, the plan may be out of date and is
rejected (exit code 5). Approvals, expired Blocks, and most changes of a route's
weights do not count. A saved plan needs confirmation only if it erases a
secret, or moves requests to such a backend.

With --shadow, apply stores the files as a proposal without enforcing them. The
proxies report the requests whose verdict the proposal would change, and "ztctl
shadow" lists those requests. The proposal is removed when you apply the
namespace or run "ztctl shadow end".`,
		Example: `  ztctl apply -f shop/
  ztctl apply -f shop/ --dry-run
  kustomize build . | ztctl apply -f - --message "JIRA-7"
  ztctl apply -f shop/ --base shop=41 --timeout 2m
  ztctl apply -f shop/ --shadow && ztctl shadow -n shop
  ztctl apply --empty shop --dry-run`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return a.apply(cmd.Context(), o) },
	}
	app.FileFlag(cmd, &o.paths, false)
	f := cmd.Flags()
	f.StringSliceVar(&o.emptied, "empty", nil, "remove all documents from this `NAMESPACE`, which must not appear in the files; repeatable or comma-separated")
	f.StringVar(&o.plan, "plan", "", "apply the plan that \"ztctl plan --out\" saved in this `FILE`")
	app.YesFlag(cmd, &o.yes)
	f.BoolVar(&o.merge, "merge", false, "only add and update documents; do not remove any")
	f.BoolVar(&o.dryRun, "dry-run", false, "show the changes without committing them")
	f.BoolVar(&o.shadow, "shadow", false, "store the files as an unenforced proposal, so that proxies report the requests whose verdict would change")
	o.wait.Flags(cmd)
	f.StringVarP(&o.message, "message", "m", "", "`TEXT` to store as the revision's message")
	f.StringToStringVar(&o.bases, "base", nil, "base revision, as `NAMESPACE=REVISION`; the commit is rejected if the namespace has "+
		"changed since that revision; repeatable (default: the current revision)")
	f.Lookup("base").DefValue = ""
	app.IdempotencyKeyFlag(cmd, &o.idempotencyKey)
	cmd.MarkFlagsMutuallyExclusive("empty", "merge")
	for _, saved := range []string{"file", "empty", "merge", "base"} {
		cmd.MarkFlagsMutuallyExclusive("plan", saved)
	}
	cmd.MarkFlagsMutuallyExclusive("dry-run", "no-wait")
	cmd.MarkFlagsMutuallyExclusive("shadow", "no-wait")
	return cmd
}

func (a runner) apply(ctx context.Context, o applyOptions) error {
	if o.plan != "" {
		return a.applyPlan(ctx, o)
	}
	files, docs, err := a.readApplied(o)
	if err != nil {
		return err
	}
	return a.WithClient(func(c *client.Client) error {
		req := &ztv1.ApplyRequest{Files: app.FilesToProto(files), Source: sourceName(o.paths)}
		if req.Bases, err = a.baseRevisions(ctx, c, docs, o); err != nil {
			return a.ExplainError(err)
		}
		if err := a.checkOnboarded(ctx, c, files, docs, o.merge); err != nil {
			return err
		}
		return a.commit(ctx, c, req, o, docs)
	})
}

// submit completes an apply request, asks for confirmation if necessary, sends the request, and prints the changes.
// The caller must set the request's files and base revisions first.
func (a runner) submit(ctx context.Context, c *client.Client, req *ztv1.ApplyRequest, o applyOptions, docs []*spec.Document) (*ztv1.ApplyResponse, error) {
	req.Merge, req.Message, req.Shadow, req.Empties, req.Detail = o.merge, o.message, o.shadow, o.emptied, a.changeDetail()
	if req.DryRun = o.dryRun; !o.dryRun {
		req.IdempotencyKey = o.idempotencyKey
		if err := a.requireApplyInScope(ctx, c, req, docs); err != nil {
			return nil, err
		}
	}
	shown, err := a.confirmApply(ctx, c, req, o, docs)
	if err != nil {
		return nil, err
	}
	resp, err := a.sendApply(ctx, c, req, len(docs))
	switch {
	case err != nil:
		return nil, err
	case shown != nil:
		a.PrintWarnings(newErasures(shown, resp))
	default:
		a.printPlan(resp)
		a.printLosses(resp.Losses)
	}
	if o.dryRun {
		a.warnChangesOutsideScope(changesOf(resp))
	}
	return resp, nil
}

// The commit method submits an apply request, and waits for the proxies to confirm the change.
func (a runner) commit(ctx context.Context, c *client.Client, req *ztv1.ApplyRequest, o applyOptions, docs []*spec.Document) error {
	resp, err := a.submit(ctx, c, req, o, docs)
	if err != nil {
		return err
	}
	fmt.Fprint(a.Err, a.LeftBehindText(resp.LeftBehind))
	if err := checkEmptied(resp, o.emptied); err != nil {
		return err
	}
	switch {
	case o.dryRun:
		return a.Print(resp, func() error { return proxywait.PrintDryRun(a.App, resp) })
	case o.shadow:
		return a.Print(resp, func() error { return a.printProposed(resp) })
	}
	return proxywait.Await(ctx, a.App, c, o.wait, "apply", resp)
}

// timePerMiB is the time added to the request timeout for each MiB of spec files.
const timePerMiB = 3 * time.Second

// readApplied reads and parses the files to apply.
func (a runner) readApplied(o applyOptions) ([]spec.File, []*spec.Document, error) {
	if len(o.paths)+len(o.emptied) == 0 {
		return nil, nil, cli.WithHint(errors.New(`required flag(s) "file" not set`), "specify the files to apply: ztctl apply -f DIR")
	}
	if len(o.paths) == 0 {
		return nil, nil, nil
	}
	files, docs, problems, err := a.ParseSpec(o.paths)
	if err != nil {
		return nil, nil, err
	}
	return files, docs, a.acceptFiles(files, problems)
}

// acceptFiles prints the problems of the files to apply, or allows the time that their requests need.
func (a runner) acceptFiles(files []spec.File, problems spec.Problems) error {
	if len(problems) > 0 {
		a.PrintProblems(problems)
		return cli.WithHint(fmt.Errorf("%s; nothing was committed", phrase.Count(len(problems), "problem", "problems")), app.FixProblems)
	}
	a.allowTimeFor(files)
	return nil
}

func (a runner) allowTimeFor(files []spec.File) {
	for _, f := range files {
		a.Settings.RequestTimeout += time.Duration(len(f.Content)>>20) * timePerMiB
	}
}

// changeDetail returns the level of detail to request for each changed document. Table output needs only the
// diff. JSON and YAML output need full detail.
func (a runner) changeDetail() ztv1.Detail {
	if a.Settings.Output == "table" {
		return ztv1.Detail_DETAIL_DIFFERENCES
	}
	return ztv1.Detail_DETAIL_ALL
}

// sourceName returns a name that identifies where the applied files come from. It uses only the last element
// of each path, so that the name does not depend on where each user has checked out the repository.
func sourceName(paths []string) string {
	var names []string
	for _, path := range paths {
		if absolute, err := filepath.Abs(path); err == nil && path != "-" {
			path = filepath.Base(absolute)
		}
		names = append(names, path)
	}
	slices.Sort(names)
	const maxBytes = 256 // the server's limit
	source := strings.Join(slices.Compact(names), ",")
	return strings.ToValidUTF8(source[:min(len(source), maxBytes)], "")
}

// baseRevisions returns the base revision of every namespace that appears in the files or in --empty. The
// base is the revision given with --base, or else the namespace's current revision.
func (a runner) baseRevisions(ctx context.Context, c *client.Client, docs []*spec.Document, o applyOptions) (map[string]uint64, error) {
	stored, err := c.ListDocuments(ctx, &ztv1.ListDocumentsRequest{PageSize: 1}, client.WaitForServers())
	if err != nil {
		return nil, err
	}
	bases := map[string]uint64{}
	for _, d := range docs {
		ns := d.GetMetadata().GetNamespace()
		bases[ns] = stored.Namespaces[ns] // 0 if the namespace does not exist yet
	}
	for _, ns := range o.emptied {
		if _, named := bases[ns]; named {
			return nil, errEmptiedIsNamed(ns)
		}
		if stored.Namespaces[ns] == 0 {
			return nil, errEmptiedIsMissing(ns)
		}
	}
	for _, ns := range o.emptied {
		bases[ns] = stored.Namespaces[ns]
	}
	for ns, text := range o.bases {
		if _, named := bases[ns]; !named {
			return nil, cli.WithHint(fmt.Errorf("--base refers to namespace %q, which does not appear in the files", ns), "use a namespace that appears in the files, or omit --base")
		}
		if bases[ns], err = strconv.ParseUint(text, 10, 64); err != nil {
			return nil, cli.WithHint(fmt.Errorf("--base %s=%s: the revision must be a number", ns, text), "for example, use --base %s=12", ns)
		}
	}
	return bases, nil
}

func errEmptiedIsNamed(ns string) error {
	return cli.WithHint(fmt.Errorf("--empty %s: cannot empty a namespace that appears in the files", ns), "omit --empty; apply already removes the documents that are not in the files")
}

func errEmptiedIsMissing(ns string) error {
	return cli.WithHint(fmt.Errorf("--empty %s: the namespace does not exist", ns), "run \"ztctl get\" to list the stored documents")
}

// sendApply sends an apply request. In a terminal, it shows the elapsed time while waiting for the response.
func (a runner) sendApply(ctx context.Context, c *client.Client, req *ztv1.ApplyRequest, documents int) (*ztv1.ApplyResponse, error) {
	activity := "applying "
	if req.DryRun {
		activity = "checking "
	}
	send := func(ctx context.Context, req *ztv1.ApplyRequest, opts ...grpc.CallOption) (*ztv1.ApplyResponse, error) {
		defer a.ShowElapsed(activity + phrase.Count(documents, "document", "documents"))()
		return c.Apply(ctx, req, opts...)
	}
	return app.Mutate(ctx, a.App, send, req)
}

// checkEmptied returns an error if the server did not empty the given namespaces. Older servers silently
// ignore that part of the request.
func checkEmptied(resp *ztv1.ApplyResponse, namespaces []string) error {
	for _, ns := range namespaces {
		if _, done := resp.Bases[ns]; !done {
			return cli.WithHint(fmt.Errorf("namespace %s was not emptied because the server's version does not support --empty", ns), "upgrade all servers first; run \"ztctl members\" to list them")
		}
	}
	return nil
}

// printProposed prints the result of `apply --shadow`.
func (a runner) printProposed(resp *ztv1.ApplyResponse) error {
	for _, ns := range slices.Sorted(maps.Keys(resp.Bases)) {
		fmt.Fprintf(a.Out, "proposed for namespace %s; the proposal is not enforced\n", ns)
		a.Note("run \"ztctl shadow -n %[1]s\" to see which verdicts would change, or \"ztctl shadow end %[1]s\" to withdraw the proposal", ns)
	}
	return nil
}

const planAgain = "nothing was changed; create and review a new plan: ztctl plan -f DIR --out FILE"

// applyPlan applies the files in a plan that `ztctl plan --out` saved. It fails if the cluster's spec has
// changed since the plan was created. A change in any namespace invalidates the plan, because Segments,
// Blocks and workloads in other namespaces affect the meaning of the files. The weights of other routes are exempt.
func (a runner) applyPlan(ctx context.Context, o applyOptions) error {
	saved, err := loadPlan(o.plan)
	if err != nil {
		return cli.WithHint(fmt.Errorf("--plan %s: %w", o.plan, err), planAgain)
	}
	files := saved.SpecFiles()
	docs, problems := spec.ParseBy(files, parallel.Each)
	if len(problems) > 0 {
		a.PrintProblems(problems)
		return cli.WithHint(fmt.Errorf("--plan %s: %w", o.plan, plan.ErrEdited), planAgain)
	}
	a.allowTimeFor(files)
	o.merge, o.emptied, o.reviewed = saved.Merge, saved.Emptied, true
	return a.WithClient(func(c *client.Client) error {
		change := plan.Change{Written: docs, Merge: o.merge, Emptied: o.emptied, Now: a.Now()}
		stored, err := a.ReadStored(ctx, c, &change)
		if err != nil {
			return err
		}
		if err := saved.Verify(change); err != nil {
			return rejectedPlanError(o.plan, err)
		}
		bases := map[string]uint64{}
		for ns := range change.Namespaces() {
			bases[ns] = 0 // overwritten below if the namespace exists
		}
		maps.Copy(bases, stored.Namespaces)
		req := &ztv1.ApplyRequest{Files: app.FilesToProto(files), Source: saved.Source, Bases: bases}
		return a.commit(ctx, c, req, o, docs)
	})
}

// maxPlanBytes is the size limit of a saved plan, which contains the spec files and a description of their effect.
const maxPlanBytes = 4 * app.MaxSpecBytes

func loadPlan(path string) (*plan.Saved, error) {
	text, err := textfile.ReadAtMost(path, maxPlanBytes)
	if err != nil {
		return nil, err
	}
	return plan.Load(text)
}

func rejectedPlanError(path string, why error) error {
	err := fmt.Errorf("--plan %s: %w", path, why)
	switch {
	case errors.Is(why, plan.ErrApplied):
		return app.WithExitCode(app.ExitStale, cli.WithHint(err, "nothing was changed; run \"ztctl status\" to check whether the proxies are up to date"))
	case errors.Is(why, plan.ErrMoved):
		return app.WithExitCode(app.ExitStale, cli.WithHint(fmt.Errorf("stale base: %w", err), "run \"ztctl history\" to see the newer revisions; "+planAgain))
	}
	return cli.WithHint(err, planAgain)
}

// requireApplyInScope returns an error unless an apply changes only the namespace that -n selects. Skipping the other
// documents instead would apply only a part of what the user has reviewed. The request's base revisions guarantee that
// the commit changes the same namespaces as the dry run.
func (a runner) requireApplyInScope(ctx context.Context, c *client.Client, req *ztv1.ApplyRequest, docs []*spec.Document) error {
	outside := func(namespace string) bool { return !a.InScope(namespace) }
	if !slices.ContainsFunc(req.Empties, outside) && !slices.ContainsFunc(docs, func(d *spec.Document) bool { return outside(d.Ref().Namespace) }) {
		return nil
	}
	preview := proto.CloneOf(req)
	preview.DryRun, preview.Detail = true, ztv1.Detail_DETAIL_NAMES
	resp, err := a.sendApply(ctx, c, preview, len(docs))
	if err != nil {
		return err
	}
	return a.requireChangesInScope(changesOf(resp))
}

// checkOnboarded returns an error if an apply contains output of "ztctl onboard" that was generated without the stored
// spec, and would overwrite existing policy.
func (a runner) checkOnboarded(ctx context.Context, c *client.Client, files []spec.File, docs []*spec.Document, merge bool) error {
	unchecked := onboard.Unchecked(files, docs)
	if unchecked == nil {
		return nil
	}
	stored, err := a.StoredDocuments(ctx, c)
	if err != nil {
		return err
	}
	others := map[string]int{} // the number of documents from other files, by namespace
	for _, d := range docs {
		others[d.Ref().Namespace]++
	}
	var replaced []string
	for _, d := range unchecked {
		ns := d.Ref().Namespace
		if others[ns]--; others[ns] == 0 && !merge {
			replaced = append(replaced, ns)
		}
	}
	if harm := onboard.Overwritten(files, unchecked, stored, replaced); harm != nil {
		return cli.WithHint(fmt.Errorf("\"ztctl onboard\" generated these documents without the stored spec, and they would %s", phrase.List(harm, 10)),
			"nothing was changed; run onboard again with a login or a current and complete --base, or remove its comment from the top of the file to apply the file anyway")
	}
	return nil
}

// confirmApply asks for confirmation in a terminal before an apply erases a secret or has the warning
// spec.CodeRequestsFail. Without a terminal, that warning is an error, except that a new or edited Block does
// not wait for the dry run that would find it. Unless the user has already reviewed the change, confirmApply
// also asks if the apply would:
//
//   - empty a namespace,
//   - take namespaces from a Kubernetes cluster,
//   - send an EdgeRoute's requests to a service without a ready instance,
//   - remove the workload of running instances, or
//   - remove a running instance's access to a service.
//
// confirmApply prints the whole plan before the prompt, and returns the plan if it printed it. An erased secret alone
// causes a prompt only if the command is watched.
//
// Older servers ignore a request to empty a namespace but still commit the files. To detect such a server in
// advance, confirmApply performs a dry run whenever a namespace is being emptied, even without a terminal.
func (a runner) confirmApply(ctx context.Context, c *client.Client, req *ztv1.ApplyRequest, o applyOptions, docs []*spec.Document) (shown impact, err error) {
	var terminal *os.File
	// A merge of Blocks is harmless and urgent, so it must not wait for a dry run.
	urgent := o.merge && !slices.ContainsFunc(docs, func(d *spec.Document) bool { return d.GetKind() != spec.KindBlock })
	confirms := !o.dryRun && !o.shadow && !o.yes && !urgent
	if confirms {
		terminal = app.OpenTerminal(slices.Contains(o.paths, "-"))
	}
	if terminal != nil {
		defer terminal.Close()
	} else if o.dryRun || len(o.emptied) == 0 && !(confirms && slices.ContainsFunc(docs, selectsInstances) && a.blocksAreStored(ctx, c, docs)) {
		return nil, nil
	}
	preview := proto.CloneOf(req)
	preview.DryRun = true
	dryRun := func() (impact, error) { return a.sendApply(ctx, c, preview, len(docs)) }
	plan, err := a.sendApply(ctx, c, preview, len(docs))
	if err == nil {
		err = checkEmptied(plan, o.emptied)
	}
	if err != nil || !confirms {
		return nil, err
	}
	lost := slices.DeleteFunc(slices.Clone(plan.Warnings), func(w *ztv1.Problem) bool { return w.Code != spec.CodeRequestsFail })
	if terminal == nil {
		return nil, a.rejectLostRequests(lost)
	}
	harm := harmText(lost)
	if !o.reviewed && o.idempotencyKey == "" {
		if harm = harmText(plan.Warnings); !o.merge {
			harm += emptiedText(plan, o.emptied) + lossesText(plan.Losses)
		}
	}
	if harm == "" && (len(erasures(plan)) == 0 || !app.StderrIsTerminal()) {
		return nil, nil
	}
	a.printPlan(plan)
	return plan, a.confirmPlan(ctx, app.ReadWriter(terminal), plan, harm, dryRun)
}

// blocksAreStored reports whether the cluster is known to have every Block in docs with the same content.
func (a runner) blocksAreStored(ctx context.Context, c *client.Client, docs []*spec.Document) bool {
	blocks := slices.DeleteFunc(slices.Clone(docs), func(d *spec.Document) bool { return d.GetKind() != spec.KindBlock })
	if len(blocks) == 0 {
		return true
	}
	stored, _, err := a.ListDocuments(ctx, c, &ztv1.ListDocumentsRequest{Kind: spec.KindBlock})
	if err != nil {
		return false // the Block may be urgent
	}
	contents := map[spec.Key][]byte{}
	for _, s := range stored {
		d := &spec.Document{Document: s.Document}
		contents[d.Key()] = spec.Canonical(d)
	}
	return !slices.ContainsFunc(blocks, func(d *spec.Document) bool { return !bytes.Equal(contents[d.Key()], spec.Canonical(d)) })
}

// selectsInstances reports whether a document is a ServiceRoute, or an EdgeRoute that names a subset.
func selectsInstances(d *spec.Document) bool {
	return d.GetServiceRoute() != nil || slices.ContainsFunc(d.GetEdgeRoute().GetRules(), func(rule *ztv1.RouteRule) bool {
		return slices.ContainsFunc(rule.GetTo(), func(b *ztv1.RouteBackend) bool { return b.GetSubset() != "" })
	})
}

// rejectLostRequests prints warnings with the code spec.CodeRequestsFail, and returns an error if there are any.
func (a runner) rejectLostRequests(lost []*ztv1.Problem) error {
	if len(lost) == 0 {
		return nil
	}
	a.PrintProblems(app.ProblemsFromProto(lost))
	return cli.WithHint(errors.New("the change would move requests to a backend without a ready instance; nothing was committed"),
		"correct the route or start the instances first, or pass --yes to commit the change anyway")
}

// harmText returns one line for each Kubernetes cluster that a change takes namespaces from, and for each backend without
// instances that the change sends requests to.
func harmText(warnings []*ztv1.Problem) (text string) {
	for _, w := range warnings {
		if w.Code == spec.CodeNamespaceTaken || failsRequests(w.Code) {
			text += w.Message + "\n"
		}
	}
	return text
}

// failsRequests reports whether a warning's code means that the change moves requests to a backend without a ready instance.
func failsRequests(code string) bool {
	return code == spec.CodeRequestsFail || code == spec.CodeEdgeRouteFails
}
