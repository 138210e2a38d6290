package reviewcmd

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/clusterread"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/resolve"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a runner) newCan() *cobra.Command {
	var q resolve.Query
	cmd := &cobra.Command{
		Use:   `can {CALLER "METHOD SERVICE[:PORT] /PATH" | [GATEWAY] "METHOD URL"}`,
		Short: "Check whether a request is allowed, and explain why",
		Long: `can evaluates one request against the committed spec. With -f, it evaluates the
request against local files and does not need a server. If the request is
denied, can explains what would need to change and exits with code 3.

Write the request in one of these forms:

  "METHOD service[:port] /path"              HTTP request
  "WS service[:port] /path"                  WebSocket
  "GRPC service[:port] pkg.Service/Method"   gRPC call
  "TCP service[:port]"                       TCP connection

If you omit the service's namespace, it defaults to the value of -n. Without -n,
it defaults to the caller's namespace. CALLER is a workload or a SPIFFE ID. If
you omit the caller's namespace, all namespaces are searched for that workload.

If a ServiceRoute applies, can names the matching rule and its backends, and
evaluates the request only at the workloads that have a positive weight.

For a client outside the mesh, CALLER is an EdgeGateway, and the request is
anonymous unless you pass --user. You can also give a public URL, with or without
the gateway. can then follows the gateway's route and evaluates the request at
each backend. The exit code is 3 unless every backend allows the request, so it
is also 3 for a redirect.

Use the flags to set the request's start time, source address and headers, and
the user in the request's verified JWT.

If you give --user without any claims, can uses the claims of that person's
latest login at a gateway, and names the login. If the verdict depends on claims
that are unknown or that your role may not read, it is "unknown", and the exit
code is 3. With -f, the user is PROVIDER:SUBJECT and has only the given claims.`,
		Example: `  ztctl can web "POST orders /orders/7"
  ztctl can shop/web "GRPC stock shop.v1.Stock/Get"
  ztctl can shop/orders "TCP db" -f shop/
  ztctl can web "DELETE orders /orders/7" --user corp:alice --claim groups=sre --amr hwk --auth-time 5m
  ztctl can https://wiki.corp.example/ --user corp:anna@corp.example
  ztctl can web "GET orders /" --at 2026-12-24T22:00:00+01:00 --source 10.1.2.3 --header x-tenant=a`,
		Args: resolve.OrPublicURL(cobra.MinimumNArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if q.Caller, q.Request = resolve.SplitCaller(args); resolve.IsURL(q.Request) {
				return a.canVisit(cmd.Context(), q)
			}
			return a.can(cmd.Context(), q)
		},
	}
	app.FileFlag(cmd, &q.Paths, false)
	q.ContextFlags(cmd)
	app.AtFlag(cmd, &q.At)
	app.StaleFlag(cmd, &q.Stale)
	cmd.MarkFlagsMutuallyExclusive("stale", "file")
	return cmd
}

func (a runner) can(ctx context.Context, q resolve.Query) error {
	if strings.Contains(q.Caller, " ") {
		return cli.WithHint(fmt.Errorf("%q is not the name of a caller", q.Caller), `name the caller before the request, as in: ztctl can shop/web "GET orders /"`)
	}
	if words := strings.Fields(q.Request); len(words) > 1 && isAddress(words[1]) {
		return cli.WithHint(fmt.Errorf("%s is an address, but can takes the name of a service", words[1]),
			`a Grant applies at every address of a service; to check which service an address selects, run "ztctl why" with the same arguments`)
	}
	t, err := q.ToTest(a.Now())
	if err != nil {
		return err
	}
	var resp *ztv1.CanResponse
	var user *resolve.KnownUser
	if len(q.Paths) > 0 {
		resp, err = a.canOffline(q, t)
	} else {
		resp, user, err = a.canOnline(ctx, q, t)
	}
	if err != nil {
		return err
	}
	if err := a.Print(user.Extend(resp), func() error {
		a.PrintStaleness(resp.Staleness)
		fmt.Fprintf(a.Out, "%s   %s   %s   %s\n", a.verdictWord(resp.Allowed, resp.Unknown), resolve.SubjectText(t.As), app.Printable(q.Request), resp.Reason)
		a.printGrounds("  ", resp.Grants, resp.Asks, resp.Hints)
		a.printCallRoute(resp.Route)
		user.Print(a.App, "  ", resp.Unknown)
		return nil
	}); err != nil {
		return err
	}
	if !resp.Allowed {
		return app.WithExitCode(app.ExitDenied, nil)
	}
	return nil
}

// verdictWord returns the first word of the output.
func (a runner) verdictWord(allowed, unknown bool) string {
	switch {
	case allowed:
		return a.Paint(app.Green, app.Verdict(true))
	case unknown:
		return "unknown"
	}
	return a.Paint(app.Red, app.Verdict(false))
}

// noteNoClaims prints a note if a request that was evaluated with -f may be denied only because no claims were given. The
// function repeats the evaluation with another index.
func (a runner) noteNoClaims(q resolve.Query, ix *policy.Index, evaluate func(*policy.Index) policy.Decision) {
	if len(q.Paths) > 0 && q.User != "" && !q.HasClaims() && evaluate(ix.WithKnownClaims(&ztv1.PersonClaims{Limited: true})).Undecided {
		a.Note("the verdict depends on the user's claims, which -f does not look up; add them with --claim, --acr, --amr or --auth-time")
	}
}

// isAddress reports whether a request's target is an IP address, with or without a port.
func isAddress(target string) bool {
	_, withPort := netip.ParseAddrPort(target)
	_, without := netip.ParseAddr(target)
	return withPort == nil || without == nil
}

// printGrounds prints the grants and the external authorizer that allow a request, or the hints for a denied request.
func (a runner) printGrounds(indent string, grants []string, asks string, hints []string) {
	for _, g := range grants {
		fmt.Fprintf(a.Out, "%sby grant %s\n", indent, g)
	}
	if asks != "" {
		fmt.Fprintf(a.Out, "%sonly if the external authorizer of %s also allows the request\n", indent, asks)
	}
	for _, h := range hints {
		fmt.Fprintf(a.Out, "%s%s\n", indent, app.Printable(h))
	}
}

func (a runner) canOffline(q resolve.Query, t *ztv1.Test) (*ztv1.CanResponse, error) {
	_, ix, err := a.LoadSpec(q.Paths)
	if err != nil {
		return nil, err
	}
	caller, err := resolve.Caller(a.App, q.Caller, resolve.IndexedNames(ix))
	if err != nil {
		return nil, err
	}
	t.As = ix.SubjectNamed(caller, t.As.GetUser())
	namespace := resolve.NamespaceOfRequest(a.App, caller, t.Request, resolve.IndexedNames(ix))
	if err := validateTest(t, namespace); err != nil {
		return nil, err
	}
	d, err := policy.Can(ix, namespace, t, a.Now())
	if err != nil {
		return nil, err
	}
	a.noteNoClaims(q, ix, func(ix *policy.Index) policy.Decision {
		again, _ := policy.Can(ix, namespace, t, a.Now()) // the test is valid
		return again
	})
	resp := canResponse(d)
	resp.Route = policy.CanRoute(ix, namespace, t, a.Now())
	return resp, nil
}

// printCallRoute prints where a ServiceRoute sends a request. The route may be nil.
func (a runner) printCallRoute(route *ztv1.CallRoute) {
	by := fmt.Sprintf("rule %d of ServiceRoute %s sends", route.GetRule(), route.GetName())
	if route.GetRule() == 0 {
		by = fmt.Sprintf("ServiceRoute %s has no matching rule, and sends", route.GetName())
	}
	for _, b := range route.GetBackends() {
		if status := reason.Parse(b.Reason).NameIf(reason.Status); status != "" {
			if b.Percent < 100 { // otherwise, the verdict's hint has the same information
				fmt.Fprintf(a.Out, "  rule %d of ServiceRoute %s responds to %.4g%% of these requests with status %s\n", route.GetRule(), route.GetName(), b.Percent, status)
			}
			continue
		}
		fmt.Fprintf(a.Out, "  %s %.4g%% of these requests to %s: %s\n", by, b.Percent, withSubset(b.Service, b.Subset), app.Verdict(b.Allowed))
	}
}

func withSubset(backend, subset string) string {
	if subset == "" {
		return backend
	}
	return backend + " subset " + subset
}

func canResponse(d policy.Decision) *ztv1.CanResponse {
	resp := &ztv1.CanResponse{Allowed: d.Allowed, Reason: d.Reason, Hints: d.Hints, Unknown: d.Undecided}
	if d.Asks != (spec.Ref{}) {
		resp.Asks = d.Asks.String()
	}
	for _, g := range d.Grants {
		resp.Grants = append(resp.Grants, g.String())
	}
	return resp
}

// validateTest checks t against the validation rules for Assertion tests, as a server would.
func validateTest(t *ztv1.Test, namespace string) error {
	t = proto.CloneOf(t)
	t.At = nil // the time may be more precise than spec files allow
	assertion := &spec.Document{Document: &ztv1.Document{
		ApiVersion: spec.APIVersion, Kind: spec.KindAssertion,
		Metadata: &ztv1.Metadata{Namespace: cmp.Or(namespace, "default"), Name: "can"},
		Spec:     &ztv1.Document_Assertion{Assertion: &ztv1.Assertion{Tests: []*ztv1.Test{t}}},
	}}
	_, problems := spec.Parse([]spec.File{{Content: []byte(spec.YAML(assertion))}})
	if len(problems) == 0 {
		return nil
	}
	p := problems[0]
	return cli.WithHint(fmt.Errorf("%s: %s", strings.TrimPrefix(p.Path, "spec.tests[0]."), p.Message), "%s", p.Hint)
}

func (a runner) canOnline(ctx context.Context, q resolve.Query, t *ztv1.Test) (resp *ztv1.CanResponse, user *resolve.KnownUser, err error) {
	err = a.WithClient(func(c *client.Client) error {
		names := resolve.StoredNames(ctx, a.App, c, q.Stale)
		caller, err := resolve.Caller(a.App, q.Caller, names)
		if err != nil {
			return err
		}
		setCaller(t, caller)
		if user, err = q.FindUser(ctx, a.App, c, t); err != nil {
			return err
		}
		resp, err = app.Call(ctx, a.App, c.Can, &ztv1.CanRequest{
			Caller: caller, Request: t.Request, Namespace: resolve.NamespaceOfRequest(a.App, caller, t.Request, names),
			User: t.As.User, At: t.At, Source: t.Source, Headers: t.Headers, Stale: q.Stale, KnownClaims: user.Claims(),
		})
		return err
	})
	return resp, user, err
}

func setCaller(t *ztv1.Test, caller string) {
	if resolve.IsSPIFFEID(caller) {
		t.As.SpiffeId = caller
	} else {
		t.As.Workload = caller
	}
}

// verdictOutput has the JSON keys of a ztv1.CanResponse.
type verdictOutput struct {
	Allowed bool     `json:"allowed"`
	Reason  string   `json:"reason"`
	Grants  []string `json:"grants"`
	Hints   []string `json:"hints"`
	Asks    string   `json:"asks"`
	Unknown bool     `json:"unknown"`
}

func newVerdictOutput(d policy.Decision) verdictOutput {
	r := canResponse(d)
	return verdictOutput{r.Allowed, r.Reason, append([]string{}, r.Grants...), append([]string{}, r.Hints...), r.Asks, r.Unknown}
}

// visitOutput is the output of `ztctl can` for a public URL.
type visitOutput struct {
	verdictOutput
	Gateway  string          `json:"gateway"`
	Route    string          `json:"route,omitempty"`
	Rule     int             `json:"rule,omitempty"`   // starts at 1
	Status   uint32          `json:"status,omitempty"` // of the gateway's own response
	Location string          `json:"location,omitempty"`
	Backends []backendOutput `json:"backends"`
	// Rewritten is the path that the backends receive, if the rule has a rewrite.
	Rewritten string `json:"rewritten,omitempty"`
	RuleName  string `json:"ruleName,omitempty"`
	// Statuses has the shares of the requests to which the rule responds with a status.
	Statuses []statusShareOutput `json:"statuses,omitempty"`
}

type statusShareOutput struct {
	Status  uint32  `json:"status"`
	Percent float64 `json:"percent"`
}

type backendOutput struct {
	verdictOutput
	Service string  `json:"service"`
	Port    string  `json:"port"`
	Percent float64 `json:"percent"`
	Subset  string  `json:"subset,omitempty"`
}

// canVisit implements `ztctl can` for a public URL.
func (a runner) canVisit(ctx context.Context, q resolve.Query) error {
	public, err := policy.ParsePublicRequest(q.Request)
	if err != nil {
		return err
	}
	t, err := q.ToTest(a.Now())
	if err != nil {
		return err
	}
	var ix *policy.Index
	var user *resolve.KnownUser
	if len(q.Paths) > 0 {
		_, ix, err = a.LoadSpec(q.Paths)
	} else {
		err = a.WithClient(func(c *client.Client) (err error) {
			if ix, err = a.StoredIndex(ctx, c, q.Stale); err == nil {
				user, err = q.FindUser(ctx, a.App, c, t)
			}
			return err
		})
	}
	if err != nil {
		return err
	}
	gateway, err := resolve.GatewayFor(a.App, ix, q.Caller, public.Host)
	if err != nil {
		return err
	}
	t.As.Gateway, t.Request = gateway.String(), public.To("any/any")
	if err := validateTest(t, ""); err != nil {
		return err
	}
	visit := func(ix *policy.Index) (policy.Visit, error) {
		r, err := ix.RequestOf("", t, a.Now())
		r.Headers = headerLines(q.Headers)
		return ix.VisitWith(gateway, public, r), err
	}
	v, err := visit(ix.WithKnownClaims(user.Claims()))
	if err != nil {
		return err
	}
	a.noteNoClaims(q, ix, func(ix *policy.Index) policy.Decision {
		again, _ := visit(ix) // the test is valid
		return again.Decision
	})
	out := newVisitOutput(gateway, v)
	if err = a.Print(user.Extend(out), func() error {
		defer user.Print(a.App, "  ", v.Undecided)
		a.printVisit(out, t.As, clusterread.WithoutCredentials(q.Request))
		return nil
	}); err == nil && !v.Allowed {
		return app.WithExitCode(app.ExitDenied, nil)
	}
	return err
}

// headerLines returns one header line for each valid --header flag. A route matches each line separately.
func headerLines(flags []string) (out []policy.Header) {
	for _, flag := range flags {
		name, value, _ := strings.Cut(flag, "=")
		out = append(out, policy.Header{Name: strings.ToLower(name), Value: value})
	}
	return out
}

func newVisitOutput(gateway spec.Ref, v policy.Visit) *visitOutput {
	out := &visitOutput{verdictOutput: newVerdictOutput(v.Decision), Gateway: gateway.String(), Status: v.Status, Location: v.Location, Backends: []backendOutput{}}
	out.Rewritten, out.RuleName = v.Rewritten, v.RuleName
	for _, s := range v.Statuses {
		out.Statuses = append(out.Statuses, statusShareOutput(s))
	}
	if v.Route != (spec.Ref{}) {
		out.Route = v.Route.String()
		if v.Backends != nil || v.Statuses != nil || v.Status != 0 { // no rule handles a CORS preflight
			out.Rule = v.Rule + 1
		}
	}
	for _, b := range v.Backends {
		out.Backends = append(out.Backends, backendOutput{newVerdictOutput(b.Decision), b.Service.String(), b.Port, b.Percent, b.Subset})
	}
	return out
}

func (a runner) printVisit(v *visitOutput, as *ztv1.Subject, request string) {
	word := a.verdictWord(v.Allowed, v.Unknown)
	if !v.Allowed && v.Location != "" {
		word = "redirect"
	}
	fmt.Fprintf(a.Out, "%s   %s   %s   %s\n", word, resolve.SubjectText(as), app.Printable(request), v.Reason)
	by := ""
	if v.RuleName != "" {
		by = fmt.Sprintf("rule %d (%q) of EdgeRoute %s", v.Rule, v.RuleName, v.Route)
	} else if v.Route != "" {
		by = fmt.Sprintf("rule %d of EdgeRoute %s", v.Rule, v.Route)
	}
	for _, s := range v.Statuses {
		fmt.Fprintf(a.Out, "  %s responds to %.4g%% of these requests with status %d\n", by, s.Percent, s.Status)
	}
	switch {
	case v.Reason == policy.ReasonStatus:
		return
	case v.Location != "":
		fmt.Fprintf(a.Out, "  %s redirects to %s with status %d\n", cmp.Or(by, "the gateway"), app.Printable(v.Location), v.Status)
	case v.Status != 0:
		fmt.Fprintf(a.Out, "  the gateway responds with status %d\n", v.Status)
	case v.Rewritten != "":
		fmt.Fprintf(a.Out, "  %s rewrites the path to %s\n", by, app.Printable(v.Rewritten))
	case v.Reason == policy.ReasonGateway:
		fmt.Fprintln(a.Out, "  the gateway responds to the request itself")
	}
	if len(v.Backends) == 0 {
		a.printGrounds("  ", nil, "", v.Hints)
	}
	for _, b := range v.Backends {
		verdict := app.Verdict(b.Allowed)
		if b.Unknown {
			verdict = "unknown"
		}
		fmt.Fprintf(a.Out, "  %s sends %.4g%% of these requests to %s: %s\n", by, b.Percent, withSubset(b.Service+":"+b.Port, b.Subset), verdict)
		a.printGrounds("    ", b.Grants, b.Asks, b.Hints)
	}
}
