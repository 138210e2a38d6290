package rolloutcmd

import (
	"context"
	"fmt"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/resolve"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a runner) newShadow() *cobra.Command {
	var stale bool
	cmd := &cobra.Command{
		Use:   "shadow",
		Short: "Show how shadow grants and proposals would change request verdicts",
		Long: `shadow lists the requests whose verdict would change if grants with
"mode: shadow" were enforced and the proposals from "ztctl apply --shadow" were
applied. Similar requests are grouped, and the most frequent are listed first.

The CHANGE column shows the proxy's current verdict and the verdict after the
change. The BY column shows the grant that allows the request, either today or
after the change.

The servers keep the counts in memory. The counts are reset with each new
proposal and when a server restarts.`,
		Example: `  ztctl apply -f shop/ --shadow
  ztctl shadow -n shop
  ztctl shadow -o json | jq '.differences[] | select(.wouldAllow | not)'
  ztctl shadow end shop`,
		Args: cli.KnownCommand,
		RunE: func(cmd *cobra.Command, _ []string) error { return a.shadow(cmd.Context(), stale) },
	}
	app.StaleFlag(cmd, &stale)
	cmd.AddCommand(a.newShadowEnd())
	return cmd
}

func (a runner) newShadowEnd() *cobra.Command {
	req := &ztv1.EndShadowRequest{}
	cmd := &cobra.Command{
		Use: "end NAMESPACE", Short: "Withdraw the proposal for a namespace", Args: cobra.ExactArgs(1),
		Long: `end withdraws the proposal that "ztctl apply --shadow" created for a namespace.

It does not affect grants with "mode: shadow". These grants are ordinary
documents, which remain until an apply removes them.`,
		Example: "  ztctl shadow end shop",
		RunE: func(cmd *cobra.Command, args []string) error {
			req.Namespace = args[0]
			if err := a.RequireScope("namespace", req.Namespace); err != nil {
				return err
			}
			return a.WithClient(func(c *client.Client) error {
				if _, err := app.Mutate(cmd.Context(), a.App, c.EndShadow, req); err != nil {
					return app.DefaultHint(err, "run \"ztctl shadow\" to list the current proposals")
				}
				a.Note("the proposal for namespace %s was withdrawn", req.Namespace)
				return nil
			})
		},
	}
	app.IdempotencyKeyFlag(cmd, &req.IdempotencyKey)
	return cmd
}

func (a runner) shadow(ctx context.Context, stale bool) error {
	return a.WithClient(func(c *client.Client) error {
		resp, err := app.Call(ctx, a.App, c.GetShadow, &ztv1.GetShadowRequest{Namespace: a.Settings.Namespace, Stale: stale})
		if err != nil {
			return err
		}
		return a.Print(resp, func() error { return a.printShadow(resp, c.Context().TrustDomain) })
	})
}

func (a runner) printShadow(resp *ztv1.GetShadowResponse, trustDomain string) error {
	a.PrintStaleness(resp.Staleness)
	for _, p := range resp.Proposals {
		line := fmt.Sprintf("proposed for namespace %s by %s %s ago", p.Namespace, p.Who, a.Age(p.When))
		if p.Message != "" {
			line += ": " + p.Message
		}
		fmt.Fprintln(a.Out, app.Printable(line))
	}
	var rows [][]string
	for _, d := range resp.Differences {
		by := d.WouldReason
		if !d.WouldAllow && d.Allowed && reason.Parse(by).Kind != reason.Block {
			by = d.Reason
		}
		rows = append(rows, []string{
			d.Service, d.Port, resolve.WorkloadName(trustDomain, d.Caller), d.Method, d.Path,
			app.Verdict(d.Allowed) + " -> " + app.Verdict(d.WouldAllow), by, strconv.FormatUint(d.Count, 10), a.Age(d.Last),
		})
	}
	if len(rows) == 0 {
		fmt.Fprintln(a.Out, "no proxy has reported a request whose verdict would change")
	} else if err := a.PrintTable("SERVICE PORT CALLER METHOD PATH CHANGE BY COUNT LAST", rows); err != nil {
		return err
	}
	if resp.Dropped > 0 {
		a.Note("%d more reports were dropped to save memory", resp.Dropped)
	}
	a.NoteUnreachable(resp.Unreachable)
	return nil
}
