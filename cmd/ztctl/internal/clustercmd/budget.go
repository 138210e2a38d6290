package clustercmd

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// budgetOptions are the flags of `ztctl budget`.
type budgetOptions struct {
	target time.Duration
	stale  bool
}

func (a runner) newBudget() *cobra.Command {
	var o budgetOptions
	cmd := &cobra.Command{
		Use:   "budget [NAMESPACE]",
		Short: "Show how long workloads can survive a control plane outage",
		Long: `budget shows how long each workload would keep running if an outage started now,
based on reports from the agents of its proxies. Each column is one outage
scenario, and shows the time until the workload's first proxy would fail:

  NO-SERVER   No server is reachable, so the proxy's certificate expires.
  RESTARTED   Like NO-SERVER, but for an Envoy that starts during the outage.
  AT-LEAST    The lowest NO-SERVER value, just before a certificate is renewed.
  NO-LEADER   The servers are reachable but have no leader.
  NO-CA       The servers are reachable but cannot renew their intermediate
              certificates.

The exit code is 3 if a workload would not survive for the target duration, or
if a certificate is not being renewed on time. Set the target with --target. The
default is the Mesh's outageTarget.`,
		Example: `  ztctl budget
  ztctl budget shop --target 4h
  ztctl budget --stale -o json | jq '.workloads[] | {workload, until}'`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			namespace := a.Settings.Namespace
			if len(args) > 0 {
				namespace = args[0]
				a.WarnOutsideScope(namespace)
			}
			return a.budget(cmd.Context(), namespace, o)
		},
	}
	cmd.Flags().DurationVar(&o.target, "target", 0, "outage duration that workloads must survive (default: the Mesh's outageTarget)")
	app.StaleFlag(cmd, &o.stale)
	return cmd
}

func (a runner) budget(ctx context.Context, namespace string, o budgetOptions) error {
	req := &ztv1.GetBudgetRequest{Namespace: namespace, Stale: o.stale}
	if o.target != 0 {
		if o.target < time.Second || o.target > 12*time.Hour {
			return cli.WithHint(fmt.Errorf("--target must be between 1s and 12h, not %s", o.target), "the maximum is 12h because certificates are valid for at most 24h and are renewed halfway through their lifetime")
		}
		req.Target = durationpb.New(o.target)
	}
	return a.WithClient(func(c *client.Client) error {
		resp, err := app.Call(ctx, a.App, c.GetBudget, req)
		if err != nil {
			return app.DefaultHint(err, "run \"ztctl budget --stale\" to query a single server, or run \"ztagent status\" on a host, which works without a server")
		}
		if err := a.Print(resp, func() error { return a.printBudget(resp) }); err != nil {
			return err
		}
		for _, w := range resp.Workloads {
			if w.Warning != "" {
				return app.WithExitCode(app.ExitDenied, nil)
			}
		}
		return nil
	})
}

func (a runner) printBudget(resp *ztv1.GetBudgetResponse) error {
	a.PrintStaleness(resp.Staleness)
	if len(resp.Workloads) == 0 {
		fmt.Fprintln(a.Out, "no proxy is connected")
		return nil
	}
	var rows [][]string
	assumed := uint32(0)
	for _, w := range resp.Workloads {
		row := []string{w.Workload, strconv.FormatUint(uint64(w.Instances), 10)}
		for _, d := range []*durationpb.Duration{w.WithoutControlPlane, w.AfterRestart, w.AtLeast, w.WithoutQuorum, w.WithoutCa} {
			row = append(row, preciseDuration(d))
		}
		rows = append(rows, append(row, w.First))
		assumed += w.Assumed
	}
	if err := a.PrintTable("WORKLOAD PROXIES NO-SERVER RESTARTED AT-LEAST NO-LEADER NO-CA FIRST", rows); err != nil {
		return err
	}
	for _, w := range resp.Workloads {
		if w.Warning != "" {
			fmt.Fprintf(a.Out, "\n%s\n  %s\n", a.Paint(app.Red, app.Printable(w.Workload+": "+w.Warning)), app.Printable(w.Hint))
		}
	}
	if assumed > 0 {
		a.Note("the certificate expiration time is unknown for %s with an outdated or unresponsive agent; "+
			"the estimate assumes that half of the certificate lifetime (svidTTL) remains", phrase.Count(int(assumed), "proxy", "proxies"))
	}
	a.NoteUnreachable(resp.Unreachable)
	for _, s := range resp.Outdated {
		a.Note("server %s runs an older version that cannot report how long its proxies would survive an outage; upgrade the server", app.Printable(s))
	}
	return nil
}

// preciseDuration formats a duration using its two largest units. It returns "" if p is nil.
func preciseDuration(p *durationpb.Duration) string {
	if p == nil {
		return ""
	}
	switch d := max(p.AsDuration(), 0).Truncate(time.Second); {
	case d < time.Minute:
		return fmt.Sprintf("%ds", d/time.Second)
	case d < time.Hour:
		return fmt.Sprintf("%dm%02ds", d/time.Minute, d%time.Minute/time.Second)
	case d < 24*time.Hour:
		return fmt.Sprintf("%dh%02dm", d/time.Hour, d%time.Hour/time.Minute)
	default:
		return fmt.Sprintf("%dd%02dh", d/(24*time.Hour), d%(24*time.Hour)/time.Hour)
	}
}
