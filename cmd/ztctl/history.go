package main

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a *app) newHistory() *cobra.Command {
	var limit, before uint64
	var changes, stale bool
	cmd := &cobra.Command{
		Use:   "history",
		Short: "List spec revisions and their authors, newest first",
		Example: `  ztctl history
  ztctl history --changes --limit 1
  ztctl history --before 40 -o json`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.history(cmd.Context(), &ztv1.ListRevisionsRequest{PageSize: uint32(min(limit, 1000)), Before: before, Stale: stale, Receipts: !changes && limit <= 100}, changes)
		},
	}
	cmd.Flags().Uint64Var(&limit, "limit", 20, "maximum number of revisions to show, up to 1000; a limit above 100 omits the proxies' rollout states")
	cmd.Flags().Uint64Var(&before, "before", 0, "show only revisions before this `REVISION`")
	cmd.Flags().BoolVar(&changes, "changes", false, "show the changes in each revision")
	staleFlag(cmd, &stale)
	return cmd
}

func (a *app) history(ctx context.Context, req *ztv1.ListRevisionsRequest, changes bool) error {
	if a.settings.Output == "table" {
		req.Detail = ztv1.Detail_DETAIL_NAMES
		if changes {
			req.Detail = ztv1.Detail_DETAIL_DIFFERENCES
		}
	}
	return a.withClient(func(c *client.Client) error {
		resp, err := call(ctx, a, c.ListRevisions, req)
		if err != nil {
			return err
		}
		return a.print(resp, func() error {
			a.printStaleness(resp.Staleness)
			if changes {
				for _, r := range resp.Revisions {
					fmt.Fprintf(a.out, "revision %d by %s at %s %s\n", r.Revision, printable(r.Who), r.When.AsTime().Format(time.RFC3339), printable(r.Message))
					a.printChanges(r.Changes)
				}
				return nil
			}
			return a.printRevisions(resp.Revisions)
		})
	})
}

func (a *app) printRevisions(revisions []*ztv1.Revision) error {
	var rows [][]string
	for _, r := range revisions {
		rows = append(rows, []string{
			strconv.FormatUint(r.Revision, 10), a.age(r.When), r.Who,
			strconv.Itoa(len(r.Changes)), strings.Join(changedNamespaces(r.Changes), ","), statesText(r.Receipt), r.Message,
		})
	}
	return a.printTable("REVISION AGE BY CHANGES NAMESPACES PROXIES MESSAGE", rows)
}
