package observecmd

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

type checkOptions struct {
	strict, stale bool
	bundle        string
}

func (a runner) newCheck() *cobra.Command {
	var o checkOptions
	cmd := &cobra.Command{
		Use:   "check [NAMESPACE | NAMESPACE/WORKLOAD]",
		Short: "Find the problems in the mesh, a namespace or a workload",
		Long: `check looks for problems in the running mesh, and prints each one with its fix.
It first names each caller and port whose calls fail, whether or not it finds
the cause. It also examines the servers, the status warnings, every proxy and
application, the connections between callers and services, and the last five
minutes of denials, and lists what it could not check.

The exit code is 3 if there is an error, which means that calls or changes fail.
Warnings and incomplete checks change the exit code only with --strict. If the
cluster has no leader, check reports that and uses one server's view.

With --bundle, check also writes a support bundle with the versions, the status,
the result, and the effective configuration of up to 20 proxies. The bundle has
no keys, tokens or credential values. An editor can check only the editor's own
namespaces.`,
		Example: `  ztctl check
  ztctl check shop
  ztctl check shop/orders --bundle orders.tar.gz
  ztctl check -o json | jq -r '.problems[] | select(.severity == "error") | .code'`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.check(cmd.Context(), strings.Join(args, ""), o)
		},
	}
	cmd.Flags().BoolVar(&o.strict, "strict", false, "also exit with code 3 if there is a warning or an incomplete check")
	cmd.Flags().StringVar(&o.bundle, "bundle", "", "write a support bundle to `FILE`, as a tar archive compressed with gzip")
	app.StaleFlag(cmd, &o.stale)
	return cmd
}

func (a runner) check(ctx context.Context, name string, o checkOptions) error {
	req := &ztv1.CheckRequest{Namespace: a.Settings.Scope, Stale: o.stale, Details: o.bundle != ""}
	switch {
	case strings.Contains(name, "/"):
		a.WarnOutsideScope(name)
		req.Workload = name
	case name != req.Namespace && req.Namespace != "":
		req.Workload = name
	default:
		req.Namespace = name
	}
	if o.bundle != "" {
		if err := app.MustNotExist(o.bundle); err != nil {
			return err
		}
	}
	return a.WithClient(func(c *client.Client) error {
		resp, err := a.runCheck(ctx, c, req)
		if err != nil {
			return err
		}
		if o.bundle != "" {
			if err := a.writeBundle(ctx, c, o.bundle, resp, req); err != nil {
				return err
			}
			resp.Status, resp.AgentVersions = nil, nil
		}
		if err := a.Print(resp, func() error { return a.printCheck(resp) }); err != nil {
			return err
		}
		if !resp.Ok || o.strict && len(resp.Problems) > 0 {
			return app.WithExitCode(app.ExitDenied, nil)
		}
		return nil
	})
}

// runCheck sends the request. If no leader responds, it sets the request's Stale field and asks any server.
func (a runner) runCheck(ctx context.Context, c *client.Client, req *ztv1.CheckRequest) (*ztv1.CheckResponse, error) {
	defer a.ShowElapsed("checking")()
	resp, err := c.Check(ctx, req)
	if code := status.Code(err); !req.Stale && (code == codes.Unavailable || code == codes.DeadlineExceeded) {
		req.Stale = true
		if local, localErr := c.Check(ctx, req); localErr == nil {
			return local, nil
		}
	}
	if status.Code(err) == codes.Unimplemented {
		return nil, cli.WithHint(a.ExplainError(err), `upgrade the servers; until then, use "ztctl status" and "ztctl why"`)
	}
	return resp, a.ExplainError(err)
}

func (a runner) printCheck(resp *ztv1.CheckResponse) error {
	a.PrintStaleness(resp.Staleness)
	counts := map[string]int{}
	for _, p := range resp.Problems {
		counts[p.Severity]++
		a.printProblem(p)
		fmt.Fprintln(a.Out)
	}
	var found []string
	for _, kind := range [][3]string{{"error", "error", "errors"}, {"warning", "warning", "warnings"}, {"unknown", "incomplete check", "incomplete checks"}} {
		if n := counts[kind[0]]; n > 0 {
			found = append(found, phrase.Count(n, kind[1], kind[2]))
		}
	}
	result := a.Paint(app.Green, "found no problem")
	if found != nil {
		result = "found " + strings.Join(found, ", ")
	}
	where := ""
	if len(resp.Namespaces) > 0 {
		where = " in " + app.Printable(app.ListSome(resp.Namespaces))
	}
	fmt.Fprintf(a.Out, "%s; checked %s, %s and %s%s\n", result, phrase.Count(int(resp.Servers), "server", "servers"),
		phrase.Count(int(resp.Instances), "instance", "instances"), phrase.Count(int(resp.Connections), "connection", "connections"), where)
	if len(resp.IdlePorts) > 0 {
		fmt.Fprintf(a.Out, "could not check the responses of ports without recent calls: %s\n", app.Printable(app.ListSome(resp.IdlePorts)))
	}
	return nil
}

// printProblem prints a problem with its fix.
func (a runner) printProblem(p *ztv1.Diagnosis) {
	label := app.Printable(p.Severity)
	if p.Severity == "error" {
		label = a.Paint(app.Red, label)
	}
	fmt.Fprintf(a.Out, "%s: %s [%s]\n", label, app.Printable(p.Message), app.Printable(p.Code))
	if p.Hint != "" {
		fmt.Fprintf(a.Out, "  %s\n", app.Printable(p.Hint))
	}
}
