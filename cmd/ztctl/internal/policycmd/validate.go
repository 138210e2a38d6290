package policycmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a runner) newValidate() *cobra.Command {
	var paths []string
	var server, merge bool
	cmd := &cobra.Command{
		Use:   "validate -f FILE|DIR|-",
		Short: "Check a spec for problems (works offline)",
		Long: `validate treats the files as the complete spec. It parses them, checks their
references, runs the tests in their Assertions, and compiles every workload. It
reports all problems at once, along with the warnings from "ztctl lint", in this
format:

  file:line:column: code path: message

With --server, the cluster validates the files against its stored spec. This is
like "ztctl apply --dry-run", but does not show the changes.`,
		Example: `  ztctl validate -f shop/
  ztctl validate -f shop/spec.yaml --server`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if server {
				return a.validateOnServer(cmd.Context(), paths, merge)
			}
			return a.validate(paths)
		},
	}
	app.FileFlag(cmd, &paths, true)
	cmd.Flags().BoolVar(&server, "server", false, "ask the server to validate the files against the cluster's stored spec")
	cmd.Flags().BoolVar(&merge, "merge", false, "with --server, validate the files as if they were applied with \"ztctl apply --merge\"")
	return cmd
}

func (a runner) validate(paths []string) error {
	docs, ix, err := a.LoadSpec(paths)
	if err != nil {
		return err
	}
	return a.validateLoaded(docs, ix)
}

// validateLoaded runs the tests of a spec that has no problems, compiles it, and prints its warnings.
func (a runner) validateLoaded(docs []*spec.Document, ix *policy.Index) error {
	results := policy.RunTests(ix, docs, a.Now())
	if err := a.failedTests(results); err != nil {
		return err
	}
	workloads, err := compileWorkloads(ix, a.Now())
	if err != nil {
		return err
	}
	a.PrintWarnings(slices.Concat(locateWarnings(ix.Lint(), docs), ix.LintProtections(docs), policy.TestWarnings(results, spec.CodeRouteDiffers, spec.CodeExceptSimilar)))
	a.Note("%s valid: %s, %s passed", phrase.Count(len(docs), "document is", "documents are"),
		phrase.Count(workloads, "workload", "workloads"), phrase.Count(len(results), "test", "tests"))
	return nil
}

// compileWorkloads compiles every workload and gateway as a server would at the given time, and returns the
// number of workloads.
func compileWorkloads(ix *policy.Index, now time.Time) (workloads int, err error) {
	ix, _ = ix.WithoutExpired(now)
	var errs []error
	batch := compile.NewBatch(ix, nil, nil, parallel.NewMemo())
	ix.WorkloadsAndGateways(func(w *policy.Workload) bool {
		if !ix.IsGateway(w.Ref) {
			workloads++
		}
		if _, err := batch.Workload(w.Ref); err != nil {
			errs = append(errs, cli.WithHint(fmt.Errorf("compile %s: %w", w.Ref, err), "this is a bug in ztmesh; please report it"))
		}
		return true
	})
	return workloads, errors.Join(errs...)
}

func (a runner) validateOnServer(ctx context.Context, paths []string, merge bool) error {
	files, _, _, err := a.ParseSpec(paths) // the server reports all problems
	if err != nil {
		return err
	}
	return a.WithClient(func(c *client.Client) error {
		req := &ztv1.ApplyRequest{DryRun: true, Merge: merge, Files: app.FilesToProto(files), Detail: ztv1.Detail_DETAIL_NAMES}
		plan, err := app.Call(ctx, a.App, c.Apply, req)
		if err != nil {
			return err
		}
		a.PrintWarnings(app.ProblemsFromProto(plan.Warnings))
		a.Note("valid against revision %d: %s", plan.Revision, phrase.Count(len(plan.Changes), "change", "changes"))
		return nil
	})
}
