package main

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a *app) newReceipt() *cobra.Command {
	var o struct {
		wait, all bool
		timeout   time.Duration
	}
	cmd := &cobra.Command{
		Use:   "receipt REVISION",
		Short: "Show which affected proxies have confirmed a revision",
		Long: `receipt shows how far a revision has rolled out. For each affected proxy, it
shows when the revision was sent (SENT), acknowledged (ACKED) and put into use
by Envoy (ENFORCED). The agent that runs next to Envoy reports the ENFORCED
time. For a proxy without an agent, the ACK is the final confirmation. Times are
relative to the commit. A proxy that has a later revision also counts as having
this revision.

A proxy is unconfirmed if it is disconnected or its server does not respond. In
that case the exit code is 4, as it is for apply, unless the proxy is optional.
A proxy in another namespace is optional if the revision affects it only because
of that namespace's own Grants.

With -n, receipt lists only the proxies of that namespace. The totals and the
exit code still describe the whole revision.`,
		Example: `  ztctl receipt 42
  ztctl receipt 42 --wait --timeout 2m
  ztctl receipt 42 --all -o json`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			revision, err := parseRevision(args[0])
			if err != nil {
				return err
			}
			if !o.wait {
				o.timeout = 0
			}
			return a.receipt(cmd.Context(), &ztv1.WatchReceiptRequest{Revision: revision, All: o.all || a.settings.Scope != ""}, o.timeout)
		},
	}
	f := cmd.Flags()
	f.BoolVar(&o.wait, "wait", false, "wait until all affected proxies have confirmed the revision")
	f.DurationVar(&o.timeout, "timeout", 30*time.Second, "timeout for --wait")
	f.BoolVar(&o.all, "all", false, "list every proxy instead of truncating a long list")
	return cmd
}

// The receipt method prints a revision's receipt, which shows the proxies that have confirmed the revision.
// It waits for confirmations until the timeout expires.
func (a *app) receipt(ctx context.Context, req *ztv1.WatchReceiptRequest, timeout time.Duration) error {
	return a.withClient(func(c *client.Client) (err error) {
		var r *ztv1.WatchReceiptResponse
		if timeout > 0 {
			r, err = a.awaitReceipt(ctx, c, req, timeout)
		} else {
			r, err = a.currentReceipt(ctx, c, req)
		}
		if err != nil {
			return a.explain(err)
		}
		revision := fmt.Sprintf("revision %d", req.Revision)
		if r == nil {
			return unconfirmedError(revision, nil)
		}
		shown := proto.CloneOf(r)
		shown.Proxies = onlyInScope(a, shown.Proxies, (*ztv1.ProxyReceipt).GetWorkload)
		err = a.print(shown, func() error {
			fmt.Fprintf(a.out, "%s by %s at %s: %s\n", revision, printable(r.Who), r.Committed.AsTime().Format(time.RFC3339), countsText(r.Counts))
			return a.printReceipt(shown)
		})
		if err == nil && !r.Complete {
			return unconfirmedError(revision, r)
		}
		return err
	})
}

// currentReceipt returns the first receipt from the WatchReceipt stream, without waiting for updates.
func (a *app) currentReceipt(ctx context.Context, c *client.Client, req *ztv1.WatchReceiptRequest) (r *ztv1.WatchReceiptResponse, err error) {
	err = c.RetryRead(ctx, func(ctx context.Context) error { // canceling ctx closes the stream
		stream, err := c.WatchReceipt(ctx, req)
		if err == nil {
			r, err = stream.Recv()
		}
		return err
	})
	return r, err
}

// printReceipt prints a receipt as a table. Times are relative to the commit.
func (a *app) printReceipt(r *ztv1.WatchReceiptResponse) error {
	if len(r.GetProxies()) == 0 {
		return nil
	}
	sinceCommit := func(t *timestamppb.Timestamp) string {
		if t == nil {
			return ""
		}
		return "+" + t.AsTime().Sub(r.Committed.AsTime()).Round(time.Millisecond).String()
	}
	var rows [][]string
	for _, p := range r.Proxies {
		var why []string
		if p.Optional {
			why = append(why, "optional")
		}
		for _, n := range p.Nacks {
			why = append(why, nackText(n))
		}
		if len(p.Differs) > 0 {
			why = append(why, "not in effect yet: "+strings.Join(p.Differs, ", "))
		}
		rows = append(rows, []string{
			p.Workload, p.Instance, p.State, sinceCommit(p.SentAt), sinceCommit(p.AckedAt), sinceCommit(p.EnforcedAt), strings.Join(why, "; "),
		})
	}
	if err := a.printTable("WORKLOAD INSTANCE STATE SENT ACKED ENFORCED WHY", rows); err != nil {
		return err
	}
	for _, p := range r.Proxies {
		for _, c := range p.Cuts {
			fmt.Fprintf(a.out, "%s %s terminated %s from %s to port %s; the last connection ended %s after the commit\n", p.Workload, p.Instance,
				phrase.Count(int(c.Connections), "open connection", "open connections"), printable(c.Caller), c.Port,
				strings.TrimPrefix(sinceCommit(c.LastAt), "+"))
		}
	}
	if r.Closed > 0 {
		fmt.Fprintf(a.out, "%s lost access; proxies that confirmed the revision will close the affected connections by %s\n",
			phrase.Count(int(r.Closed), "caller-port pair", "caller-port pairs"), r.NoneOpenAfter.AsTime().Format(time.RFC3339))
	}
	if r.Complete && slices.ContainsFunc(r.Proxies, (*ztv1.ProxyReceipt).GetOptional) {
		a.note("the optional proxies belong to other namespaces and are not enforcing the revision yet; " +
			"until they do, their workloads may still accept a caller that the revision blocks or removes")
	}
	if r.Omitted > 0 {
		a.note("%d more proxies are counted but not listed; run \"ztctl receipt %d --all\" to list them", r.Omitted, r.Revision)
	}
	for _, s := range r.Unreachable {
		a.note("server %s did not respond, so the proxies connected to that server count as unconfirmed", printable(s))
	}
	return nil
}

// nackText formats a NACK as the rejected resource followed by Envoy's error message.
func nackText(n *ztv1.Nack) string {
	kind := n.TypeUrl[strings.LastIndexByte(n.TypeUrl, '.')+1:]
	return strings.TrimSpace(kind+" "+n.Resource) + ": " + n.Message
}
