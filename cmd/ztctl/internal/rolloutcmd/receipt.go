package rolloutcmd

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/proxywait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a runner) newReceipt() *cobra.Command {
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
			return a.receipt(cmd.Context(), &ztv1.WatchReceiptRequest{Revision: revision, All: o.all || a.Settings.Scope != ""}, o.timeout)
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
func (a runner) receipt(ctx context.Context, req *ztv1.WatchReceiptRequest, timeout time.Duration) error {
	return a.WithClient(func(c *client.Client) (err error) {
		var r *ztv1.WatchReceiptResponse
		if timeout > 0 {
			r, err = proxywait.AwaitReceipt(ctx, a.App, c, req, timeout)
		} else {
			r, err = a.currentReceipt(ctx, c, req)
		}
		if err != nil {
			return a.ExplainError(err)
		}
		revision := fmt.Sprintf("revision %d", req.Revision)
		if r == nil {
			return proxywait.UnconfirmedError(revision, nil)
		}
		shown := proto.CloneOf(r)
		shown.Proxies = app.OnlyInScope(a.App, shown.Proxies, (*ztv1.ProxyReceipt).GetWorkload)
		err = a.Print(shown, func() error {
			fmt.Fprintf(a.Out, "%s by %s at %s: %s\n", revision, app.Printable(r.Who), r.Committed.AsTime().Format(time.RFC3339), proxywait.CountsText(r.Counts))
			return proxywait.PrintReceipt(a.App, shown)
		})
		if err == nil && !r.Complete {
			return proxywait.UnconfirmedError(revision, r)
		}
		return err
	})
}

// currentReceipt returns the first receipt from the WatchReceipt stream, without waiting for updates.
func (a runner) currentReceipt(ctx context.Context, c *client.Client, req *ztv1.WatchReceiptRequest) (r *ztv1.WatchReceiptResponse, err error) {
	err = c.RetryRead(ctx, func(ctx context.Context) error { // canceling ctx closes the stream
		stream, err := c.WatchReceipt(ctx, req)
		if err == nil {
			r, err = stream.Recv()
		}
		return err
	})
	return r, err
}
