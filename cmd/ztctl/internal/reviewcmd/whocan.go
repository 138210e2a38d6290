package reviewcmd

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/resolve"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// accessFlags are the flags of `ztctl who-can` and `ztctl what-can`.
type accessFlags struct {
	paths []string
	at    string
	stale bool

	chains chainFlags
}

func (f *accessFlags) add(cmd *cobra.Command) {
	app.FileFlag(cmd, &f.paths, false)
	app.AtFlag(cmd, &f.at)
	app.StaleFlag(cmd, &f.stale)
	cmd.MarkFlagsMutuallyExclusive("stale", "file")
	f.chains.add(cmd)
}

func (a runner) newWhoCan() *cobra.Command {
	var f accessFlags
	cmd := &cobra.Command{
		Use:   `who-can "METHOD SERVICE[:PORT] /PATH"`,
		Short: "List who may send a request and which grants allow it",
		Long: `who-can lists every workload and gateway that may send a request. It evaluates the
cluster's committed spec. With -f, it evaluates the files instead and does not
need a server. The results agree with the verdicts of "ztctl can".

Specify the request as you would for "ztctl can". In the path, "*" matches any
single segment, and a trailing "**" matches the rest of the path. The MAY column
shows whether a grant allows all matching requests or only some of them.
SERVICE[:PORT] on its own matches any request to that service. A service name
without a namespace is looked up in the namespace given with -n, or in all
namespaces if -n is not set.

The IF column lists additional conditions, such as users, headers, times,
addresses, expressions and the external authorizer. Callers that a Block denies
are listed below the table. The exit code is 3 if no caller may send the
request.

For a gateway, the IF column also shows whether the access is anonymous or on
request, and the hosts under which clients reach the service.

With --hops, who-can lists every caller from which an attacker could get to send
the request, by taking over each workload on the way. To list the callers from
which an attacker could use or read a Credential, specify credential:NAME
instead of a request.

` + chainsHelp,
		Example: `  ztctl who-can "POST orders /orders/*"
  ztctl who-can shop/orders
  ztctl who-can shop/orders --hops all
  ztctl who-can "GET orders /orders/*" -f shop/
  ztctl who-can "GET orders /" -o json | jq -r '.callers[] | select(.all) | .caller'`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			switch several, err := f.chains.selected(cmd, false); {
			case err != nil:
				return err
			case several:
				return a.chainsTo(cmd.Context(), args[0], f)
			}
			err := a.whoCan(cmd.Context(), args[0], f)
			if err != nil && strings.HasPrefix(args[0], credentialPrefix) {
				a.Note("to list the callers that can reach a Credential, add --hops all")
			}
			return err
		},
	}
	f.add(cmd)
	return cmd
}

func (a runner) whoCan(ctx context.Context, request string, f accessFlags) error {
	at, err := a.ParseAt(f.at)
	if err != nil {
		return err
	}
	if service := resolve.ServiceIn(request); strings.Contains(service, "/") {
		a.WarnOutsideScope(service)
	}
	var resp *ztv1.WhoCanResponse
	if len(f.paths) > 0 {
		resp, err = a.whoCanOffline(ctx, request, at, f)
	} else {
		err = a.WithClient(func(c *client.Client) error {
			namespace, err := resolve.ServiceNamespace(a.App, resolve.ServiceIn(request), resolve.StoredNames(ctx, a.App, c, f.stale))
			if err != nil {
				return err
			}
			resp, err = app.Call(ctx, a.App, c.WhoCan, &ztv1.WhoCanRequest{Request: request, Namespace: namespace, At: timestamppb.New(at), Stale: f.stale})
			return err
		})
	}
	if err != nil {
		return err
	}
	if err := a.Print(resp, func() error { return a.printWhoCan(resp) }); err != nil {
		return err
	}
	if len(resp.Callers) == 0 {
		return app.WithExitCode(app.ExitDenied, nil)
	}
	return nil
}

func (a runner) whoCanOffline(ctx context.Context, request string, at time.Time, f accessFlags) (*ztv1.WhoCanResponse, error) {
	_, ix, err := a.LoadSpec(f.paths)
	if err != nil {
		return nil, err
	}
	namespace, err := resolve.ServiceNamespace(a.App, resolve.ServiceIn(request), resolve.IndexedNames(ix))
	if err != nil {
		return nil, err
	}
	return policy.WhoCan(ix, namespace, request, at, ctx.Err)
}

func (a runner) printWhoCan(resp *ztv1.WhoCanResponse) error {
	a.PrintStaleness(resp.Staleness)
	var rows [][]string
	for _, c := range resp.Callers {
		for _, by := range c.By {
			may := "all"
			if !by.All {
				may = "some: " + requestsText(by)
			}
			caller, conditions := callerText(c.Caller), conditionTexts(by)
			if c.Gateway {
				caller, conditions = caller+" (gateway)", append(conditions, gatewayAccessText(by.Hosts))
			}
			rows = append(rows, []string{caller, by.Service + ":" + by.Port, may, strings.Join(conditions, "; "), by.Reason})
		}
	}
	if len(rows) == 0 {
		fmt.Fprintln(a.Out, "nobody may")
	} else if err := a.PrintTable("CALLER SERVICE MAY IF BY", rows); err != nil {
		return err
	}
	for _, c := range resp.Callers {
		if c.Except != "" {
			a.Note("%s may send only some of these requests; for example, it may not send %s", callerText(c.Caller), app.Printable(c.Except))
		}
	}
	a.printBlocked(resp.Blocked)
	for _, h := range resp.Hints {
		a.Note("%s", app.Printable(h))
	}
	return nil
}

// conditionTexts returns the contents of the IF column.
func conditionTexts(by *ztv1.Access) []string {
	if by.Anonymous {
		return append([]string{"anonymous"}, by.Conditions...)
	}
	return slices.Clone(by.Conditions)
}

// gatewayAccessText describes the hosts under which a gateway's clients reach a port.
func gatewayAccessText(hosts []string) string {
	if len(hosts) == 0 {
		return "no route leads here"
	}
	return "at " + app.ListSome(hosts)
}

// callerText returns a caller's name, or a placeholder for plaintext callers, which have no name.
func callerText(caller string) string {
	if caller == "" {
		return "(without TLS)"
	}
	return caller
}

// requestsText returns the methods, paths and upgrades that a grant allows, and its exceptions.
func requestsText(by *ztv1.Access) string {
	join := func(list []string) string { return strings.Join(list, ",") }
	words := strings.Fields(join(by.Methods) + " " + join(slices.Concat(by.Paths, by.UserPaths)))
	if len(by.Upgrades) > 0 {
		words = append(words, "as", join(by.Upgrades))
	}
	if len(words) == 0 && len(by.Except) > 0 {
		words = append(words, "all")
	}
	return strings.Join(append(words, spec.DescribeExcept(by.Except, join)...), " ")
}

// printBlocked prints each Block that denies a caller access.
func (a runner) printBlocked(blocked []*ztv1.BlockedAccess) {
	for _, b := range blocked {
		end := ""
		if b.Until != nil {
			end = " until " + b.Until.AsTime().Format(time.RFC3339)
		}
		a.Note("block %s denies %s access to %s:%s%s: %s", b.Block, callerText(b.Caller), b.Service, b.Port, end, app.Printable(b.Reason))
	}
}
