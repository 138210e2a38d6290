package observecmd

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/resolve"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// plaintextOptions are the flags of `ztctl plaintext`.
type plaintextOptions struct {
	service string
	period  app.Period
	stale   bool
}

func (a runner) newPlaintext() *cobra.Command {
	o := plaintextOptions{period: app.Period{Ago: 7 * app.Day}}
	cmd := &cobra.Command{
		Use:   "plaintext",
		Short: "Show which callers still connect without TLS",
		Long: `plaintext lists the ports that an Exception opens to callers without TLS. For
each port, it shows the addresses that have connected without TLS. Each row
includes the workloads at that address, the number of calls and the time of the
last call. The row also shows which Exception admits the caller and when that
Exception expires. plaintext also lists the ports that have received no
plaintext calls, which you can close.

A second table lists the open connections that bypass a proxy, usually because
they were opened before the agent started. The mesh does not encrypt them until
you reopen them. The reason "tolerated" marks a connection that the spec denies,
but that was already open when the agent was upgraded.

An active connection counts as one call per minute. The servers track callers in
memory, so they have no data from before they started. If a server started
during the requested period, plaintext prints the time at which the data begins.`,
		Example: `  ztctl plaintext
  ztctl plaintext --service shop/orders --since 30d
  ztctl plaintext -n shop -o json | jq '.ports[] | select(.callers == [])'`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return a.plaintext(cmd.Context(), o) },
	}
	f := cmd.Flags()
	f.StringVar(&o.service, "service", "", "show only the ports of this `SERVICE`")
	o.period.Flag(cmd, "since", "show only callers whose last call was in this `PERIOD`: a duration or a start time")
	app.StaleFlag(cmd, &o.stale)
	return cmd
}

func (a runner) plaintext(ctx context.Context, o plaintextOptions) error {
	return a.WithClient(func(c *client.Client) error {
		since := o.period.Since
		req := &ztv1.ListPlaintextRequest{Namespace: a.Settings.Namespace, Service: o.service, Since: timestamppb.New(since), Stale: o.stale}
		if o.service != "" && !strings.Contains(o.service, "/") {
			namespace, err := resolve.ServiceNamespace(a.App, o.service, resolve.StoredNames(ctx, a.App, c, o.stale))
			if err != nil {
				return err
			}
			req.Service = namespace + "/" + o.service
		}
		resp, err := app.Call(ctx, a.App, c.ListPlaintext, req)
		if err != nil {
			return err
		}
		return a.Print(resp, func() error {
			if err := a.printPlaintext(resp, since); err != nil {
				return err
			}
			return a.printDirect(resp.Direct)
		})
	})
}

func (a runner) printPlaintext(resp *ztv1.ListPlaintextResponse, since time.Time) error {
	a.PrintStaleness(resp.Staleness)
	if len(resp.Ports) == 0 {
		fmt.Fprintln(a.Out, "no Exception opens a port to callers without TLS")
		return nil
	}
	var rows [][]string
	var quiet []*ztv1.PlaintextPort
	for _, p := range resp.Ports {
		isDirect := func(c *ztv1.DirectConnection) bool { return c.Service == p.Workload && c.Port == p.Port }
		if len(p.Callers) == 0 && !slices.ContainsFunc(resp.Direct, isDirect) {
			quiet = append(quiet, p)
		}
		for _, c := range p.Callers {
			rows = append(rows, []string{
				p.Workload + ":" + p.Port, c.Address, strings.Join(c.Workloads, ", "), strconv.FormatUint(c.Count, 10), a.Age(c.Last), c.Exception, untilOf(p, c.Exception),
			})
		}
	}
	if len(rows) > 0 {
		if err := a.PrintTable("PORT ADDRESS WORKLOAD COUNT AGO EXCEPTION UNTIL", rows); err != nil {
			return err
		}
	}
	for _, p := range resp.Ports {
		for _, c := range p.Callers {
			if c.AddressHint != "" {
				a.Note("hint: %s has joined the mesh, but still calls %s without TLS; %s", app.Printable(c.Address), app.Printable(p.Workload+":"+p.Port), app.Printable(c.AddressHint))
			}
		}
	}
	known := resp.KnownSince.AsTime()
	sure := len(resp.Unreachable)+len(resp.Outdated) == 0 && resp.Dropped == 0
	for _, p := range quiet {
		says := "%s has received no plaintext calls in the last %s (%s)\n"
		if !sure {
			says = "%s has no known plaintext calls in the last %s, but the data is incomplete (%s)\n"
		}
		fmt.Fprintf(a.Out, says, app.Printable(p.Workload+":"+p.Port), app.ShortDuration(a.Now().Sub(latest(since, known))), app.Printable(exceptionsOf(p)))
	}
	if known.After(since) {
		a.Note("calls before %s may be missing, because a server started at that time and has no earlier data", known.Format(time.RFC3339))
	}
	if resp.Dropped > 0 {
		a.Note("the list is incomplete because %d reports of plaintext calls were dropped to save memory", resp.Dropped)
	}
	a.NoteUnreachable(resp.Unreachable)
	for _, s := range resp.Outdated {
		a.Note("server %s runs an older version that does not track plaintext callers; upgrade the server", app.Printable(s))
	}
	if len(quiet) > 0 && sure {
		a.Note("hint: to close a port, remove its Exception from your files, then run \"ztctl apply -f DIR\"")
	}
	return nil
}

// printDirect prints the section for the open connections that bypass a proxy.
func (a runner) printDirect(all []*ztv1.DirectConnection) error {
	if len(all) == 0 {
		return nil
	}
	var rows [][]string
	tolerated := false
	for _, c := range all {
		caller, called := c.Peer, c.Service+":"+c.Port
		switch {
		case c.Outbound && c.Service != "":
			caller, called = c.Workload, c.Peer+" ("+c.Service+")"
		case c.Outbound:
			caller, called = c.Workload, c.Peer
		case len(c.Callers) > 0:
			caller += " (" + strings.Join(c.Callers, ", ") + ")"
		}
		rows = append(rows, []string{caller, called, strconv.FormatUint(uint64(c.Count), 10), c.Reason, c.Instance})
		tolerated = tolerated || c.Reason == policy.ReasonTolerated
	}
	fmt.Fprintln(a.Out, "\nThese open connections bypass the proxy, so the mesh leaves them unencrypted:")
	if err := a.PrintTable("CALLER CALLED OPEN REASON INSTANCE", rows); err != nil {
		return err
	}
	if tolerated {
		a.Note("warning: the spec denies the tolerated connections, which stay open only because they predate an upgrade; allow them before they are reopened, or block their callers")
	}
	a.Note("hint: reopen these connections, for example by restarting the calling application")
	return nil
}

func latest(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// untilOf returns the expiration time of the named Exception for a port, or "" if the port has no such
// Exception.
func untilOf(p *ztv1.PlaintextPort, exception string) string {
	i := slices.IndexFunc(p.Exceptions, func(e *ztv1.PlaintextException) bool { return e.Name == exception })
	if i < 0 {
		return ""
	}
	return p.Exceptions[i].Until.AsTime().Format(time.RFC3339)
}

// exceptionsOf describes a port's Exceptions, including their owners and expiration times.
func exceptionsOf(p *ztv1.PlaintextPort) string {
	var out []string
	for _, e := range p.Exceptions {
		out = append(out, fmt.Sprintf("exception %s, owned by %s, expires %s", e.Name, cmp.Or(e.Owner, "nobody"), e.Until.AsTime().Format(time.RFC3339)))
	}
	return strings.Join(out, "; ")
}
