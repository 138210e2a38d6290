package rolloutcmd

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/proxywait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The default and the maximum size of a page of revisions. The servers retain no more than one full page.
const defaultRevisions, maxRevisions = 20, 1000

func (a runner) newHistory() *cobra.Command {
	var limit, before uint64
	var changes, stale bool
	cmd := &cobra.Command{
		Use:   "history",
		Short: "List spec revisions and their authors, newest first",
		Long: `history lists the revisions of the spec, newest first. With -n, it lists only
the revisions that changed that namespace, and only that namespace's changes.
The PROXIES column always describes the whole revision.`,
		Example: `  ztctl history
  ztctl history -n shop
  ztctl history --changes --limit 1
  ztctl history --before 40 -o json`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.history(cmd.Context(), &ztv1.ListRevisionsRequest{PageSize: uint32(min(limit, maxRevisions)), Before: before, Stale: stale, Receipts: !changes && limit <= 100}, changes)
		},
	}
	cmd.Flags().Uint64Var(&limit, "limit", defaultRevisions, "maximum number of revisions to show, up to 1000; a limit above 100 omits the proxies' rollout states")
	cmd.Flags().Uint64Var(&before, "before", 0, "show only revisions before this `REVISION`")
	cmd.Flags().BoolVar(&changes, "changes", false, "show the changes in each revision")
	app.StaleFlag(cmd, &stale)
	return cmd
}

func (a runner) history(ctx context.Context, req *ztv1.ListRevisionsRequest, changes bool) error {
	if a.Settings.Output == "table" {
		req.Detail = ztv1.Detail_DETAIL_NAMES
		if changes {
			req.Detail = ztv1.Detail_DETAIL_DIFFERENCES
		}
	}
	return a.WithClient(func(c *client.Client) error {
		resp, err := a.listRevisions(ctx, c, req)
		if err != nil {
			return err
		}
		return a.Print(resp, func() error {
			a.PrintStaleness(resp.Staleness)
			if changes {
				for _, r := range resp.Revisions {
					fmt.Fprintf(a.Out, "revision %d by %s at %s %s\n", r.Revision, app.Printable(r.Who), r.When.AsTime().Format(time.RFC3339), app.Printable(r.Message))
					a.printChanges(r.Changes)
				}
				return nil
			}
			return a.printRevisions(resp.Revisions)
		})
	})
}

// listRevisions lists the revisions that changed the namespace that -n selects, or all revisions without -n. To apply
// the limit after the filter, it first scans the names in all retained revisions, and then fetches each run of matches.
func (a runner) listRevisions(ctx context.Context, c *client.Client, req *ztv1.ListRevisionsRequest) (*ztv1.ListRevisionsResponse, error) {
	if a.Settings.Scope == "" {
		return app.Call(ctx, a.App, c.ListRevisions, req)
	}
	resp, err := app.Call(ctx, a.App, c.ListRevisions, &ztv1.ListRevisionsRequest{PageSize: maxRevisions, Before: req.Before, Stale: req.Stale, Detail: ztv1.Detail_DETAIL_NAMES})
	if err != nil {
		return nil, err
	}
	var runs []*ztv1.ListRevisionsRequest
	left, continues := cmp.Or(req.PageSize, defaultRevisions), false
	for _, r := range resp.Revisions {
		matches := left > 0 && slices.Contains(changedNamespaces(r.Changes), a.Settings.Scope)
		if matches && !continues {
			runs = append(runs, &ztv1.ListRevisionsRequest{Before: r.Revision + 1, Stale: req.Stale, Receipts: req.Receipts, Detail: req.Detail})
		}
		if continues = matches; matches {
			runs[len(runs)-1].PageSize++
			left--
		}
	}
	resp.Revisions = nil
	for _, run := range runs {
		page, err := app.Call(ctx, a.App, c.ListRevisions, run)
		if err != nil {
			return nil, err
		}
		for _, r := range page.Revisions {
			r.Changes = app.OnlyInScope(a.App, r.Changes, (*ztv1.Change).GetNamespace)
			resp.Revisions = append(resp.Revisions, r)
		}
	}
	return resp, nil
}

func (a runner) printRevisions(revisions []*ztv1.Revision) error {
	var rows [][]string
	for _, r := range revisions {
		rows = append(rows, []string{
			strconv.FormatUint(r.Revision, 10), a.Age(r.When), r.Who,
			strconv.Itoa(len(r.Changes)), strings.Join(changedNamespaces(r.Changes), ","), proxywait.StatesText(r.Receipt), r.Message,
		})
	}
	return a.PrintTable("REVISION AGE BY CHANGES NAMESPACES PROXIES MESSAGE", rows)
}
