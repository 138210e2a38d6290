package main

import (
	"context"
	"fmt"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a *app) newShadow() *cobra.Command {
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
	staleFlag(cmd, &stale)
	cmd.AddCommand(a.newShadowEnd())
	return cmd
}

func (a *app) newShadowEnd() *cobra.Command {
	req := &ztv1.EndShadowRequest{}
	cmd := &cobra.Command{
		Use: "end NAMESPACE", Short: "Withdraw the proposal for a namespace", Args: cobra.ExactArgs(1),
		Long: `end withdraws the proposal that "ztctl apply --shadow" created for a namespace.

It does not affect grants with "mode: shadow". These grants are ordinary
documents, which remain until an apply removes them.`,
		Example: "  ztctl shadow end shop",
		RunE: func(cmd *cobra.Command, args []string) error {
			req.Namespace = args[0]
			if err := a.requireScope("namespace", req.Namespace); err != nil {
				return err
			}
			return a.withClient(func(c *client.Client) error {
				if _, err := mutate(cmd.Context(), a, c.EndShadow, req); err != nil {
					return defaultHint(err, "run \"ztctl shadow\" to list the current proposals")
				}
				a.note("the proposal for namespace %s was withdrawn", req.Namespace)
				return nil
			})
		},
	}
	idempotencyKeyFlag(cmd, &req.IdempotencyKey)
	return cmd
}

func (a *app) shadow(ctx context.Context, stale bool) error {
	return a.withClient(func(c *client.Client) error {
		resp, err := call(ctx, a, c.GetShadow, &ztv1.GetShadowRequest{Namespace: a.settings.Namespace, Stale: stale})
		if err != nil {
			return err
		}
		return a.print(resp, func() error { return a.printShadow(resp, c.Context().TrustDomain) })
	})
}

func (a *app) printShadow(resp *ztv1.GetShadowResponse, trustDomain string) error {
	a.printStaleness(resp.Staleness)
	for _, p := range resp.Proposals {
		line := fmt.Sprintf("proposed for namespace %s by %s %s ago", p.Namespace, p.Who, a.age(p.When))
		if p.Message != "" {
			line += ": " + p.Message
		}
		fmt.Fprintln(a.out, printable(line))
	}
	var rows [][]string
	for _, d := range resp.Differences {
		by := d.WouldReason
		if !d.WouldAllow && d.Allowed && !strings.HasPrefix(by, "block:") {
			by = d.Reason
		}
		rows = append(rows, []string{
			d.Service, d.Port, workloadName(trustDomain, d.Caller), d.Method, d.Path,
			verdict(d.Allowed) + " -> " + verdict(d.WouldAllow), by, strconv.FormatUint(d.Count, 10), a.age(d.Last),
		})
	}
	if len(rows) == 0 {
		fmt.Fprintln(a.out, "no proxy has reported a request whose verdict would change")
	} else if err := a.printTable("SERVICE PORT CALLER METHOD PATH CHANGE BY COUNT LAST", rows); err != nil {
		return err
	}
	if resp.Dropped > 0 {
		a.note("%d more reports were dropped to save memory", resp.Dropped)
	}
	a.noteUnreachable(resp.Unreachable)
	return nil
}
