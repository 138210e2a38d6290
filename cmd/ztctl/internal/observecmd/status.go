package observecmd

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/proxywait"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/why"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/warnscope"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	"github.com/ztmesh/ztmesh/internal/wire/standbyend"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a runner) newStatus() *cobra.Command {
	var watch, stale bool
	var interval time.Duration
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show the status of servers and proxies",
		Long: `status lists the servers and every enrolled proxy. For each proxy, it shows the
latest revision that was sent to the proxy (SENT) and the latest revision that
the proxy acknowledged (ACKED).

If a proxy rejects a configuration (a NACK), it keeps its previous
configuration, and status shows Envoy's error message. If an agent cannot install
its interception rules, the proxy is "unprotected", and status shows the cause.
status also lists the public certificates of gateways with their expiration, and
the external hosts whose names neither the server nor their callers can resolve.

STATE describes only the proxy. If an application is down, hangs or fails, status
shows the cause below the table. For a complete check with an exit code, run
"ztctl check".

With -n, status omits the proxies, certificates and warnings of other
namespaces.`,
		Example: `  ztctl status
  ztctl status -n shop
  ztctl status --watch
  ztctl status -o json | jq '.proxies[] | select(.connected | not)'`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return a.status(cmd.Context(), watch, stale, interval) },
	}
	cmd.Flags().BoolVarP(&watch, "watch", "w", false, "refresh the status until you press Ctrl-C")
	cmd.Flags().DurationVar(&interval, "interval", 2*time.Second, "refresh interval for --watch")
	app.StaleFlag(cmd, &stale)
	return cmd
}

func (a runner) status(ctx context.Context, watch, stale bool, interval time.Duration) error {
	if interval <= 0 {
		return fmt.Errorf("--interval must be positive, not %s", interval)
	}
	return a.WithClient(func(c *client.Client) error {
		for {
			st, err := app.Call(ctx, a.App, c.GetStatus, &ztv1.GetStatusRequest{Stale: stale})
			if err != nil {
				return app.DefaultHint(err, "run \"ztctl status --stale\" to see a single server's view of the cluster")
			}
			a.limitStatus(st)
			if watch && a.Color {
				fmt.Fprint(a.Out, "\x1b[H\x1b[2J") // move the cursor to the top left and clear the screen
			}
			if err := a.Print(st, func() error { return a.printStatus(st) }); err != nil || !watch {
				return err
			}
			if wait.Sleep(ctx, interval) != nil {
				return nil // Ctrl-C is the normal way to stop --watch
			}
		}
	})
}

// limitStatus removes the parts of a status that belong to a namespace other than the one in -n.
func (a runner) limitStatus(st *ztv1.GetStatusResponse) {
	if a.Settings.Scope == "" {
		return
	}
	pinnedtext.AddWarningNamespaces(st)
	scope := &warnscope.Scope{Namespaces: []string{a.Settings.Scope}}
	foreign := func(w *ztv1.Warning) bool { return !scope.Includes(w) }
	st.Warnings = slices.DeleteFunc(st.Warnings, foreign)
	for _, k := range st.Kubernetes {
		if len(k.Warnings) == 0 {
			continue // an older server does not report the namespaces of its problems
		}
		k.Problems, k.Warnings = nil, slices.DeleteFunc(k.Warnings, foreign)
		for _, w := range k.Warnings {
			k.Problems = append(k.Problems, w.Message)
		}
	}
	st.Proxies = app.OnlyInScope(a.App, st.Proxies, (*ztv1.Proxy).GetWorkload)
	st.Certificates = app.OnlyInScope(a.App, st.Certificates, (*ztv1.GatewayCertificate).GetGateway)
	st.LeftBehind = app.OnlyInScope(a.App, st.LeftBehind, (*ztv1.LeftBehind).GetNamespace)
	st.Unresolved = slices.DeleteFunc(st.Unresolved, func(h *ztv1.UnresolvedHost) bool {
		return !slices.ContainsFunc(h.NamedBy, func(document string) bool {
			_, name, _ := strings.Cut(document, " ")
			return a.InScope(name) || strings.HasPrefix(name, spec.MeshNamespace+"/")
		})
	})
	if st.Spire != nil {
		st.Spire.Problems = app.OnlyInScope(a.App, st.Spire.Problems, func(p *ztv1.SPIREProblem) string { return cmp.Or(p.Workload, a.Settings.Scope) })
	}
}

func (a runner) printStatus(st *ztv1.GetStatusResponse) error {
	a.PrintStaleness(st.Staleness)
	fmt.Fprintf(a.Out, "revision %d\n\n", st.Revision)
	if err := a.PrintMembers(st.Servers); err != nil {
		return err
	}
	if err := a.printCertificates(st.Certificates); err != nil {
		return err
	}
	a.PrintStatusWarnings(st.Warnings)
	a.printUnresolved(st.Unresolved)
	a.printSPIRE(st.Spire)
	a.printFollowed(st.Bundles)
	a.printKubernetes(st.Kubernetes)
	if len(st.LeftBehind) > 0 {
		fmt.Fprint(a.Out, "\n", a.LeftBehindText(st.LeftBehind))
	}
	if len(st.Proxies) == 0 {
		where := ""
		if a.Settings.Scope != "" {
			where = " in namespace " + app.Printable(a.Settings.Scope)
		}
		fmt.Fprintln(a.Out, "\nno proxy is enrolled"+where)
		return nil
	}
	fmt.Fprintln(a.Out)
	return a.printProxies(st)
}

func (a runner) printProxies(st *ztv1.GetStatusResponse) error {
	var rows [][]string
	var rejected, late, stopped, limited []string
	var failures []*ztv1.Diagnosis
	header, pods := "WORKLOAD INSTANCE ADDRESS STATE SENT ACKED CONNECTED SERVER SECRETS", len(st.Kubernetes) > 0
	networks := slices.ContainsFunc(st.Proxies, func(p *ztv1.Proxy) bool { return p.Network != "" })
	if networks {
		header += " NETWORK"
	}
	subsets := slices.ContainsFunc(st.Proxies, func(p *ztv1.Proxy) bool { return len(p.Subsets) > 0 })
	if subsets {
		header += " SUBSET"
	}
	if pods {
		header += " POD"
	}
	for _, p := range st.Proxies {
		rows = append(rows, []string{
			p.Workload, p.Instance, p.Address, proxyState(p, st.Revision), app.NumberOrEmpty(p.SentRevision), app.NumberOrEmpty(p.AckedRevision),
			a.Age(p.ConnectedSince), p.Server, p.Secrets,
		})
		if networks {
			rows[len(rows)-1] = append(rows[len(rows)-1], p.Network)
		}
		if subsets {
			rows[len(rows)-1] = append(rows[len(rows)-1], strings.Join(p.Subsets, ","))
		}
		if pods {
			rows[len(rows)-1] = append(rows[len(rows)-1], p.Pod)
		}
		if !p.Connected && (p.StandbyUntil != nil || p.StandbyEnded == standbyend.Outdated) { // the state alone does not explain these
			failures = append(failures, p.Problems...)
		} else {
			failures = append(failures, why.ApplicationProblems(p.Problems)...)
		}
		if len(p.Differs) > 0 {
			late = append(late, app.Printable(fmt.Sprintf("%s %s is waiting for %s", p.Workload, p.Instance, strings.Join(p.Differs, ", "))))
		}
		if len(p.NotListening) > 0 {
			stopped = append(stopped, app.Printable(fmt.Sprintf("the application of instance %s is not listening on port %s", p.Instance, strings.Join(p.NotListening, ", "))))
		}
		if p.TcpConnectionAge != nil {
			limited = append(limited, app.Printable(fmt.Sprintf("%s %s terminates TCP connections after %s (maxConnectionAge); to remove this limit, %s",
				p.Workload, p.Instance, p.TcpConnectionAge.AsDuration(), unlimitedAgeHint(p))))
		}
		for _, n := range p.Nacks {
			rejected = append(rejected, a.Paint(app.Red, app.Printable(fmt.Sprintf("%s %s rejected %s (%s ago)", p.Workload, p.Instance, proxywait.NackText(n), a.Age(n.When)))))
		}
	}
	if err := a.PrintTable(header, rows); err != nil {
		return err
	}
	for _, lines := range [][]string{rejected, late, stopped, limited} {
		if len(lines) > 0 {
			fmt.Fprintf(a.Out, "\n%s\n", strings.Join(lines, "\n"))
		}
	}
	for _, p := range why.Merge(failures) {
		fmt.Fprintln(a.Out)
		a.printProblem(p)
	}
	if slices.ContainsFunc(st.Proxies, func(p *ztv1.Proxy) bool { return p.StandbyUntil != nil }) {
		fmt.Fprintln(a.Out, "\nrun \"ztctl check\" to see which standby instances receive calls")
	}
	return nil
}

// unlimitedAgeHint returns a hint that explains how to remove a proxy's limit on the age of TCP connections.
func unlimitedAgeHint(p *ztv1.Proxy) string {
	switch {
	case p.Pod != "":
		return "restart the pod with the current sidecar"
	case p.Agent || p.Secrets == "agent":
		return "upgrade the proxy's agent and restart Envoy"
	}
	return "run the proxy with an agent"
}

// proxyState returns the one-word value of a proxy's STATE column.
func proxyState(p *ztv1.Proxy, newest uint64) string {
	switch {
	case p.BlockedBy != "":
		return "blocked"
	case p.InterceptionError != "":
		return "unprotected"
	case len(p.Nacks) > 0:
		return "nacked"
	case p.StandbyUntil != nil:
		return "standby"
	case p.Withdrawn:
		return "withdrawn"
	case !p.Connected:
		return "away"
	case p.AckedRevision < newest || p.InterceptionPending || len(p.Withheld) > 0:
		return "behind"
	}
	return "current"
}

// printSPIRE prints how many SPIRE registration entries match the spec, and any synchronization problems.
func (a runner) printSPIRE(s *ztv1.SPIREStatus) {
	if s == nil {
		return
	}
	fmt.Fprintf(a.Out, "\nSPIRE has %s matching the spec\n", phrase.Count(int(s.Entries), "entry", "entries"))
	for _, p := range s.Problems {
		what := cmp.Or(p.Workload, "cannot update any entries")
		fmt.Fprintln(a.Out, a.Paint(app.Red, app.Printable(what+": "+p.Reason)))
		if p.Hint != "" {
			fmt.Fprintln(a.Out, app.Printable("  "+p.Hint))
		}
	}
	if s.More > 0 {
		fmt.Fprintf(a.Out, "and %d more\n", s.More)
	}
}

// printKubernetes prints the state of each Kubernetes cluster and its problems.
func (a runner) printKubernetes(clusters []*ztv1.KubernetesStatus) {
	for _, c := range clusters {
		state := "not connected"
		if c.Connected {
			state = "connected"
		}
		fmt.Fprintf(a.Out, "\nKubernetes %s: %s, %s\n", app.Printable(c.Cluster), state, phrase.Count(int(c.Pods), "pod", "pods"))
		for _, p := range c.Problems {
			fmt.Fprintln(a.Out, a.Paint(app.Red, app.Printable("  "+p)))
		}
	}
}

// printUnresolved prints the external hosts that are unreachable because their names do not resolve.
func (a runner) printUnresolved(hosts []*ztv1.UnresolvedHost) {
	for i, h := range hosts {
		if i == 0 {
			fmt.Fprintln(a.Out)
		}
		fmt.Fprintln(a.Out, a.Paint(app.Red, app.Printable(fmt.Sprintf("host %s (%s): %s", h.Host, strings.Join(h.NamedBy, ", "), h.Reason))))
		fmt.Fprintln(a.Out, app.Printable("  "+h.Hint))
	}
}

// printFollowed prints the age of each federated trust domain's bundle, and the error if fetching the bundle
// failed.
func (a runner) printFollowed(bundles []*ztv1.FollowedBundle) {
	for i, b := range bundles {
		if i == 0 {
			fmt.Fprintln(a.Out)
		}
		age := "not fetched yet"
		if b.Fetched != nil {
			age = "fetched " + a.Age(b.Fetched) + " ago"
		}
		line := fmt.Sprintf("bundle of %s: %s", b.TrustDomain, age)
		if b.Error == "" {
			fmt.Fprintln(a.Out, app.Printable(line))
			continue
		}
		fmt.Fprintln(a.Out, a.Paint(app.Red, app.Printable(line+": "+b.Error)))
		fmt.Fprintln(a.Out, app.Printable("  "+b.Hint))
	}
}

// printCertificates prints the public certificates of gateways. Their problems are among the status warnings.
func (a runner) printCertificates(certificates []*ztv1.GatewayCertificate) error {
	if len(certificates) == 0 {
		return nil
	}
	when := func(t *timestamppb.Timestamp, unset, passed string) string {
		switch {
		case t == nil:
			return unset
		case t.AsTime().Before(a.Now()):
			return passed
		}
		return "in " + a.TimeLeft(t)
	}
	var rows [][]string
	for _, c := range certificates {
		rows = append(rows, []string{
			c.Gateway, c.Name, c.Source, when(c.NotAfter, "missing", "expired"), when(c.RenewAt, "", "due"), phrase.List(c.Hosts, 3),
		})
	}
	fmt.Fprintln(a.Out)
	return a.PrintTable("GATEWAY CERTIFICATE SOURCE EXPIRES RENEWAL HOSTS", rows)
}
