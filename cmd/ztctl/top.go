package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// topOptions are the flags of `ztctl top`.
type topOptions struct {
	by                     []string
	service, caller, grant string
	sort                   string
	window                 time.Duration
	limit                  int
	watch, once, stale     bool
}

// topLabels maps the values of --by to the labels of the API.
var topLabels = map[string]ztv1.TrafficLabel{
	"caller":  ztv1.TrafficLabel_TRAFFIC_LABEL_CALLER,
	"service": ztv1.TrafficLabel_TRAFFIC_LABEL_SERVICE,
	"port":    ztv1.TrafficLabel_TRAFFIC_LABEL_PORT,
	"grant":   ztv1.TrafficLabel_TRAFFIC_LABEL_GRANT,
}

// topMaxRows is the largest number of rows that the API returns.
const topMaxRows = 50000

func (a *app) newTop() *cobra.Command {
	o := topOptions{window: time.Minute}
	cmd := &cobra.Command{
		Use:   "top",
		Short: "Show live request rates, success rates and latencies",
		Long: `top shows the traffic of the mesh, merged from all servers. The counts are exact,
and arrive within 30 seconds. The servers keep them for 24 hours.

REQ/S is the rate of HTTP requests and gRPC calls, including denied ones. SUCCESS
is the share of the allowed requests that did not end with a server error, such
as a 5xx status. P50, P90 and P99 are latency percentiles. DENIED/S counts denied
requests and connections. CONN/S and BYTES/S appear if there is TCP traffic.

On a terminal, top refreshes the table until you press Ctrl-C. Otherwise, and
with -o json or -o yaml, it prints one report unless you pass --watch.

If data is missing, for example because a server is unreachable, top says so
below the table. With the editor role, you see only the traffic from or to your
own namespaces. Use -n to show only the traffic from or to one namespace.`,
		Example: `  ztctl top
  ztctl top --service shop/orders --by caller,grant
  ztctl top --window 24h --sort errors --once
  ztctl top -o json | jq '.rows[] | select(.serverErrors > 0)'`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return a.top(cmd.Context(), o) },
	}
	f := cmd.Flags()
	f.StringSliceVar(&o.by, "by", []string{"service"}, "group by these `LABELS`: service, caller, grant or port")
	f.StringVar(&o.service, "service", "", "show only traffic to this `SERVICE`")
	f.StringVar(&o.caller, "caller", "", "show only traffic from this `CALLER`: a workload, \"plaintext\" or spiffe://DOMAIN")
	f.StringVar(&o.grant, "grant", "", "show only traffic that this `GRANT` allowed")
	f.StringVar(&o.sort, "sort", "rate", "sort by `ORDER`: rate, errors, denied, latency or name")
	periodFlag(cmd, &o.window, "window", "summarize this much time, from 10s to 24h")
	f.IntVar(&o.limit, "limit", 0, "show at most `N` rows (default: all rows, or as many as fit in a live table)")
	f.BoolVarP(&o.watch, "watch", "w", false, "keep printing reports until you press Ctrl-C")
	f.BoolVar(&o.once, "once", false, "print one report, even on a terminal")
	cmd.MarkFlagsMutuallyExclusive("watch", "once")
	staleFlag(cmd, &o.stale)
	return cmd
}

func (o topOptions) validate() error {
	for i, label := range o.by {
		if _, ok := topLabels[label]; !ok || slices.Contains(o.by[:i], label) {
			return withHint(fmt.Errorf("--by has the unknown or repeated label %q", label), "use one or more of: %s", sortedKeys(topLabels))
		}
	}
	switch {
	case topOrders[o.sort] == nil:
		return withHint(fmt.Errorf("--sort has the unknown order %q", o.sort), "use one of: %s", sortedKeys(topOrders))
	case o.window < trafficstats.ReportInterval || o.window > day:
		return withHint(fmt.Errorf("--window must be from 10s to 24h, not %s", periodText(o.window)), "for longer periods, query the traffic metrics in Prometheus")
	case o.limit < 0:
		return withHint(fmt.Errorf("--limit must not be negative, got %d", o.limit), "omit the flag to show all rows")
	}
	return nil
}

func sortedKeys[V any](m map[string]V) string { return strings.Join(slices.Sorted(maps.Keys(m)), ", ") }

func (a *app) top(ctx context.Context, o topOptions) error {
	if err := o.validate(); err != nil {
		return err
	}
	return a.withClient(func(c *client.Client) error {
		req, err := a.trafficRequest(ctx, c, o)
		if err != nil {
			return err
		}
		if live := a.screen != nil && a.settings.Output == "table" && !o.once; live || o.watch {
			return a.watchTop(ctx, c, req, o, live)
		}
		resp, err := c.GetTraffic(ctx, req)
		if err != nil {
			return a.explainTop(err)
		}
		return a.printTop(newTopReport(resp, o), o)
	})
}

// trafficRequest builds a GetTrafficRequest from the flags, and resolves short names.
func (a *app) trafficRequest(ctx context.Context, c *client.Client, o topOptions) (req *ztv1.GetTrafficRequest, err error) {
	q := &ztv1.TrafficQuery{Window: durationpb.New(o.window), Namespace: a.settings.Namespace, Caller: o.caller}
	for _, label := range o.by {
		q.GroupBy = append(q.GroupBy, topLabels[label])
	}
	stored := a.storedNames(ctx, c, o.stale)
	if q.Service, err = a.resolveService(o.service, stored); err != nil {
		return nil, err
	}
	if o.grant != "" {
		if q.Grant, err = a.resolveName(spec.KindGrant, o.grant, stored); err != nil {
			return nil, err
		}
	}
	if !slices.Contains([]string{"", "plaintext", "unknown"}, o.caller) {
		if q.Caller, err = a.resolveCaller(workloadName(c.Context().TrustDomain, o.caller), stored); err != nil {
			return nil, err
		}
	}
	return &ztv1.GetTrafficRequest{Query: q, Limit: topMaxRows, Stale: o.stale}, nil
}

// explainTop is like explain, but it recognizes a server without traffic metrics.
func (a *app) explainTop(err error) error {
	if status.Code(err) == codes.Unimplemented {
		return withHint(errors.New(status.Convert(err).Message()), "the server runs an older version that keeps no traffic metrics; upgrade the servers")
	}
	return a.explain(err)
}

// printTop prints one report. In a table, the report's notes go to stderr.
func (a *app) printTop(r topReport, o topOptions) error {
	return a.print(r, func() error {
		if err := a.printTopTable(r, o, false); err != nil {
			return err
		}
		for _, note := range r.notes() {
			a.note("%s", note)
		}
		return nil
	})
}
