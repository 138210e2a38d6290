package rolloutcmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/proxywait"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// rollbackOptions are the arguments and flags of `ztctl rollback`.
type rollbackOptions struct {
	revision       uint64
	namespaces     []string
	dryRun, yes    bool
	wait           proxywait.Options
	message        string
	idempotencyKey string
}

func (a runner) newRollback() *cobra.Command {
	var o rollbackOptions
	cmd := &cobra.Command{
		Use:   "rollback REVISION",
		Short: "Restore the spec from an earlier revision",
		Long: `rollback restores the documents from an earlier revision and commits them as a
new revision. By default, it restores every namespace that has changed since
that revision. Use -n to restore only one namespace, or --namespaces to restore
several. ZTCTL_NAMESPACE never limits a rollback.

rollback shows the changes, commits them, and waits for the proxies. In a
terminal, it first asks for confirmation if the rollback would erase a secret,
empty a namespace, take namespaces from a Kubernetes cluster, or remove a
running instance's workload or its access to a service. Use --yes to skip the
question. rollback asks only if both standard input and standard error are
terminals. If someone else changes one of the namespaces in the meantime,
nothing is committed (exit code 5).

The history is never rewritten, and rollback prints a command that brings back
the documents that it replaced. However, revisions contain no secrets. If a
rollback deletes a Credential or a gateway with ACME keys, no later rollback
restores its secrets.

A rollback is validated like an apply of the same documents. Assertions that
were added since the revision must pass, and you need permission to change each
namespace. Blocks created with "ztctl block" are neither removed nor restored.
The cluster keeps the last 1,000 revisions, which "ztctl history" lists.

rollback does not modify the files in your repository, so update them before the
next apply.`,
		Example: `  ztctl history --changes -n shop
  ztctl rollback 41 --dry-run
  ztctl rollback 41 -n shop --message "INC-42"
  ztctl rollback 41 --namespaces shop,billing --yes`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if o.revision, err = parseRevision(args[0]); err != nil {
				return err
			}
			if o.namespaces, err = a.rollbackScope(cmd, o.namespaces); err != nil {
				return err
			}
			return a.WithClient(func(c *client.Client) error { return a.rollback(cmd.Context(), c, o) })
		},
	}
	f := cmd.Flags()
	f.StringSliceVar(&o.namespaces, "namespaces", nil, "restore only this `NAMESPACE`; repeatable or comma-separated (default: all namespaces changed since the revision)")
	f.BoolVar(&o.dryRun, "dry-run", false, "show the changes without committing them")
	app.YesFlag(cmd, &o.yes)
	o.wait.Flags(cmd)
	f.StringVarP(&o.message, "message", "m", "", "`TEXT` to store with the revision")
	app.IdempotencyKeyFlag(cmd, &o.idempotencyKey)
	cmd.MarkFlagsMutuallyExclusive("dry-run", "no-wait")
	return cmd
}

func parseRevision(text string) (uint64, error) {
	n, err := strconv.ParseUint(text, 10, 64)
	if err != nil || n == 0 {
		return 0, cli.WithHint(fmt.Errorf("%q is not a valid revision number", text), "run \"ztctl history\" to list the revisions")
	}
	return n, nil
}

// rollbackScope returns the namespaces that -n and --namespaces select. An empty result selects all namespaces.
func (a runner) rollbackScope(cmd *cobra.Command, listed []string) ([]string, error) {
	switch only := a.Settings.Scope; {
	case cmd.Flags().Changed("namespace") && only == "", cmd.Flags().Changed("namespaces") && len(listed) == 0:
		return nil, cli.WithHint(errors.New("the namespace to roll back is empty"),
			"if the value comes from a shell variable, check that the variable is set; to roll back every namespace, omit the flag")
	case strings.Contains(only, ","):
		return nil, cli.WithHint(fmt.Errorf("-n takes one namespace, but got %q", only), "use --namespaces to roll back several namespaces")
	case only != "" && slices.ContainsFunc(listed, func(ns string) bool { return ns != only }):
		return nil, cli.WithHint(fmt.Errorf("-n %s conflicts with --namespaces %s", only, strings.Join(listed, ",")), "use only one of the two flags")
	case only != "":
		return []string{only}, nil
	case len(listed) == 0 && a.Settings.Namespace != "":
		a.Note("warning: %s does not limit a rollback; to restore only that namespace, add -n %s", app.EnvName("namespace"), app.Printable(a.Settings.Namespace))
	}
	return listed, nil
}

func (a runner) rollback(ctx context.Context, c *client.Client, o rollbackOptions) error {
	req := &ztv1.RollbackRequest{Revision: o.revision, Namespaces: o.namespaces, Message: o.message, Detail: a.changeDetail()}
	if !o.dryRun {
		// A retry's dry run has the key too. If the first attempt was committed, the dry run then describes that
		// attempt instead of planning a second rollback.
		req.IdempotencyKey = o.idempotencyKey
	}
	plan, err := a.planRollback(ctx, c, req, o)
	switch {
	case err != nil:
		return err
	case o.dryRun:
		return a.Print(plan, func() error { return proxywait.PrintDryRun(a.App, plan) })
	case len(plan.Bases) == 0: // no namespace has changed, and a request without bases could undo a change that the plan lacks
		return proxywait.Await(ctx, a.App, c, o.wait, "rollback", plan)
	}
	req.Bases = plan.Bases // apart from approvals, the commit makes exactly the planned changes, or fails
	resp, err := app.Mutate(ctx, a.App, c.Rollback, req)
	if err != nil {
		return err
	}
	a.PrintWarnings(newErasures(plan, resp))
	a.noteUndo(ctx, c, resp)
	return proxywait.Await(ctx, a.App, c, o.wait, "rollback", resp)
}

// planRollback performs a dry run of a rollback and prints the changes. In a terminal, it asks before a harmful rollback.
func (a runner) planRollback(ctx context.Context, c *client.Client, req *ztv1.RollbackRequest, o rollbackOptions) (*ztv1.RollbackResponse, error) {
	req = proto.CloneOf(req)
	req.DryRun = true
	plan, err := app.Mutate(ctx, a.App, c.Rollback, req)
	if err != nil {
		return nil, err
	}
	a.printPlan(plan)
	changed := changedNamespaces(plan.Changes)
	for _, ns := range o.namespaces {
		if plan.Bases[ns] == 0 && !slices.Contains(changed, ns) {
			a.Note("warning: namespace %q has no documents, either now or at revision %d; check its spelling", ns, o.revision)
		}
	}
	var terminal *os.File
	if !o.dryRun && !o.yes && app.StderrIsTerminal() {
		terminal = app.OpenTerminal(false)
	}
	if terminal == nil {
		a.printLosses(plan.Losses)
		return plan, nil
	}
	defer terminal.Close()
	req.Bases = plan.Bases
	return plan, a.confirmRollback(ctx, c, app.ReadWriter(terminal), req, plan)
}

// confirmRollback asks for confirmation if a plan is harmful. The request is the dry run that repeats the plan.
func (a runner) confirmRollback(ctx context.Context, c *client.Client, terminal io.ReadWriter, req *ztv1.RollbackRequest, plan *ztv1.RollbackResponse) error {
	emptied, err := a.emptiedBy(ctx, c, plan.Changes)
	if err != nil {
		return err
	}
	harm := harmText(plan.Warnings) + emptiedText(plan, emptied) + lossesText(plan.Losses)
	return a.confirmPlan(ctx, terminal, plan, harm, func() (impact, error) { return app.Mutate(ctx, a.App, c.Rollback, req) })
}

// emptiedBy returns the namespaces from which the changes would remove every document that a rollback can change.
func (a runner) emptiedBy(ctx context.Context, c *client.Client, changes []*ztv1.Change) (emptied []string, err error) {
	removed, written := map[spec.Key]bool{}, map[string]bool{}
	for _, ch := range changes {
		if ch.Action == "remove" {
			removed[spec.Key{Kind: ch.Kind, Namespace: ch.Namespace, Name: ch.Name}] = true
		} else {
			written[ch.Namespace] = true
		}
	}
	for _, ns := range changedNamespaces(changes) {
		if written[ns] {
			continue
		}
		stored, _, err := a.ListDocuments(ctx, c, &ztv1.ListDocumentsRequest{Namespace: ns})
		if err != nil {
			return nil, err
		}
		lost, kept := false, false
		for _, s := range stored {
			d := &spec.Document{Document: s.Document}
			lost, kept = lost || removed[d.Key()], kept || !removed[d.Key()] && !d.ByOperator()
		}
		if lost && !kept {
			emptied = append(emptied, ns)
		}
	}
	return emptied, nil
}

// noteUndo prints the command that undoes a committed rollback. The command names the namespaces that the rollback
// changed, so that it leaves later changes to other namespaces alone.
func (a runner) noteUndo(ctx context.Context, c *client.Client, done *ztv1.RollbackResponse) {
	if len(done.Changes) == 0 {
		return
	}
	earlier, err := c.ListRevisions(ctx, &ztv1.ListRevisionsRequest{Before: done.Revision, PageSize: 1, Detail: ztv1.Detail_DETAIL_NAMES})
	if err != nil || len(earlier.Revisions) == 0 {
		return // the hint is optional, and "ztctl history" shows the same revision
	}
	what := "this rollback"
	if len(erasures(done)) > 0 {
		what += ", except for the erasure of secrets"
	}
	a.Note("to undo %s, run: %s", what, a.ForSameCluster("ztctl", "rollback", strconv.FormatUint(earlier.Revisions[0].Revision, 10),
		"--namespaces", app.Printable(strings.Join(changedNamespaces(done.Changes), ","))))
}
