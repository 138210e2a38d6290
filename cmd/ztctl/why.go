package main

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/clusterread"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a *app) newWhy() *cobra.Command {
	var q query
	cmd := &cobra.Command{
		Use:   `why {CALLER CALL | URL}`,
		Short: "Diagnose why a request does not reach its service",
		Long: `why traces a call from the caller's proxy to the destination application,
using the committed spec and the reports from both proxies. It shows the first
problem that it finds and how to fix it. If it finds no problem, it lists the
checks that it ran and when each proxy last reported. If a check cannot be
completed, it reports that the result is unknown. The exit code is 3 if there
is a problem, and 0 otherwise.

CALLER is a workload, a SPIFFE ID, or the IP address of a pod or of a client
outside the mesh. To check only one instance of a workload, pass the instance's
address with --source.

CALL is the URL that the application uses, optionally after an HTTP method, or
"TCP HOST:PORT". The host can be a mesh name, an alias, the name of a Kubernetes
Service, or an IP address. If the request has a different Host header, pass it
with --header host=NAME. You can also specify the call and the flags as you
would for "ztctl can".

For a client outside the mesh that uses an EdgeGateway, give only the public URL,
or give the gateway as CALLER. why then checks the listener, the certificate, the
route, the login and the gateway's instances too. Pass --user to check the grants
for a particular user.

For a destination outside the mesh, why reports whether the call reaches an
external service, is passed through, or is refused. It also reports the latest
failed connection or TLS handshake and its cause, until a call succeeds.`,
		Example: `  ztctl why shop/web http://orders.shop.mesh/orders/7
  ztctl why shop/web "POST http://orders.shop.svc.cluster.local/orders"
  ztctl why shop/web postgres://db.shop.mesh/shop
  ztctl why shop/web https://api.pay.example/
  ztctl why shop/etcd "TCP 10.0.0.3:2380" --source 10.0.0.2
  ztctl why shop/nginx http://orders:8080/ --header host=www.shop.example
  ztctl why 10.0.0.9 http://10.0.0.3:8080/metrics
  ztctl why web "GET orders /orders/7" -n shop --user corp:alice --claim groups=sre
  ztctl why shop/web "TCP db" -o json | jq '.checks[] | select(.state != "ok")'`,
		Args: orPublicURL(cobra.ExactArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			q.caller, q.request = splitCaller(args)
			return a.why(cmd.Context(), q)
		},
	}
	q.contextFlags(cmd)
	cmd.Flags().Lookup("source").Usage = "source IP `ADDRESS` of the call (default: the addresses of the caller's instances)"
	staleFlag(cmd, &q.stale)
	return cmd
}

func (a *app) why(ctx context.Context, q query) error {
	t, err := q.toTest(a.now())
	if err != nil {
		return err
	}
	return a.withClient(func(c *client.Client) error {
		caller, namespace := q.caller, a.settings.Namespace
		if caller == "" {
			if caller, err = a.gatewayOfURL(ctx, c, q); err != nil {
				return err
			}
		} else if _, err := netip.ParseAddr(caller); err != nil {
			names := a.storedNames(ctx, c, q.stale)
			if caller, err = a.resolveCaller(q.caller, names); err != nil {
				return err
			}
			namespace = a.namespaceOfRequest(caller, q.request, names)
		}
		resp, err := call(ctx, a, c.Why, &ztv1.WhyRequest{
			Caller: caller, Request: clusterread.WithoutCredentials(t.Request), Namespace: namespace,
			User: t.As.User, Source: t.Source, Headers: t.Headers, Stale: q.stale,
		})
		if err != nil {
			return err
		}
		if err := a.print(resp, func() error { return a.printWhy(resp) }); err != nil {
			return err
		}
		if !resp.Ok {
			return withExitCode(exitDenied, nil)
		}
		return nil
	})
}

// gatewayOfURL returns the name of the gateway that serves the URL in a query.
func (a *app) gatewayOfURL(ctx context.Context, c *client.Client, q query) (string, error) {
	public, err := policy.ParsePublicRequest(q.request)
	if err != nil {
		return "", err
	}
	ix, err := a.storedIndex(ctx, c, q.stale)
	if err != nil {
		return "", err
	}
	gateway, err := a.gatewayFor(ix, "", public.Host)
	return gateway.String(), err
}

// printWhy prints the failed checks, most severe first, followed by the remaining checks.
func (a *app) printWhy(resp *ztv1.WhyResponse) error {
	a.printStaleness(resp.Staleness)
	var failed, other []*ztv1.WayCheck
	unknown := false
	for _, c := range resp.Checks {
		if c.State == "wrong" || c.State == "partly" {
			failed = append(failed, c)
		} else {
			other = append(other, c)
			unknown = unknown || c.State == "unknown"
		}
	}
	// Sort in reverse alphabetical order of state, so that checks in the "wrong" state (every request fails)
	// come before checks in the "partly" state (only some requests fail).
	slices.SortStableFunc(failed, func(x, y *ztv1.WayCheck) int { return -cmp.Compare(x.State, y.State) })
	for i, c := range failed {
		if i == 1 {
			fmt.Fprintln(a.out, "\nalso:")
		}
		a.printFailedCheck(c)
	}
	if len(failed) > 0 {
		if len(other) > 0 {
			fmt.Fprintln(a.out, "\nchecked:")
		}
		a.printOtherChecks(other)
		return nil
	}
	if unknown {
		fmt.Fprintln(a.out, "the result is unknown, because not everything could be checked")
	} else {
		fmt.Fprintln(a.out, a.paint(green, "found no problem"))
	}
	a.printOtherChecks(other)
	fmt.Fprintln(a.out)
	var rows [][]string
	for _, p := range resp.Proxies {
		reported := "not connected"
		if p.Reported != nil {
			reported = a.age(p.Reported) + " ago"
		}
		rows = append(rows, []string{p.Side, p.Workload, p.Instance, reported})
	}
	return a.printTable("SIDE WORKLOAD INSTANCE REPORTED", rows)
}

func (a *app) printFailedCheck(c *ztv1.WayCheck) {
	fmt.Fprintf(a.out, "%s: %s\n", a.paint(red, c.Part), printable(c.Message))
	if c.Hint != "" {
		fmt.Fprintf(a.out, "  %s\n", printable(c.Hint))
	}
	if c.Grant != "" {
		fmt.Fprintln(a.out, "  this Grant would allow the request:")
		for line := range strings.Lines(c.Grant) {
			fmt.Fprintf(a.out, "    %s\n", printable(strings.TrimSuffix(line, "\n")))
		}
	}
}

// printOtherChecks prints the checks that passed or were inconclusive, one per line.
func (a *app) printOtherChecks(checks []*ztv1.WayCheck) {
	for _, c := range checks {
		text := c.Message
		if c.State == "unknown" {
			text = "not known: " + text
		}
		if c.Hint != "" {
			text += "; " + c.Hint
		}
		fmt.Fprintf(a.out, "  %-11s %s\n", c.Part, printable(text))
	}
}
