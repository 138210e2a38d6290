package main

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/clusterread"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func isURL(request string) bool { return spec.IsURLRequest(request) }

// splitCaller returns the caller and the request, which may be one quoted argument or several arguments. The caller is
// empty if the arguments are only a URL with an optional method.
func splitCaller(args []string) (caller, request string) {
	if all := strings.Join(args, " "); isURL(all) {
		return "", all
	}
	return args[0], strings.Join(args[1:], " ")
}

// orPublicURL accepts a URL without a caller, in addition to the arguments that the given check accepts.
func orPublicURL(check cobra.PositionalArgs) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if len(args) == 1 && isURL(args[0]) {
			return nil
		}
		return check(cmd, args)
	}
}

// verdictOutput has the JSON keys of a ztv1.CanResponse.
type verdictOutput struct {
	Allowed bool     `json:"allowed"`
	Reason  string   `json:"reason"`
	Grants  []string `json:"grants"`
	Hints   []string `json:"hints"`
	Asks    string   `json:"asks"`
}

func newVerdictOutput(d policy.Decision) verdictOutput {
	r := canResponse(d)
	return verdictOutput{r.Allowed, r.Reason, append([]string{}, r.Grants...), append([]string{}, r.Hints...), r.Asks}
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
}

type backendOutput struct {
	verdictOutput
	Service string  `json:"service"`
	Port    string  `json:"port"`
	Percent float64 `json:"percent"`
}

// canVisit implements `ztctl can` for a public URL.
func (a *app) canVisit(ctx context.Context, q question) error {
	public, err := policy.ParsePublicRequest(q.request)
	if err != nil {
		return err
	}
	t, err := q.toTest(a.now())
	if err != nil {
		return err
	}
	var ix *policy.Index
	if len(q.paths) > 0 {
		_, ix, err = a.loadSpec(q.paths)
	} else {
		err = a.withClient(func(c *client.Client) (err error) {
			ix, err = a.storedIndex(ctx, c, q.stale)
			return err
		})
	}
	if err != nil {
		return err
	}
	gateway, err := a.gatewayFor(ix, q.caller, public.Host)
	if err != nil {
		return err
	}
	t.As.Gateway, t.Request = gateway.String(), public.To("any/any")
	if err := validateTest(t, ""); err != nil {
		return err
	}
	r, err := ix.RequestOf("", t, a.now())
	if err != nil {
		return err
	}
	r.Headers = headerLines(q.headers)
	v := ix.VisitWith(gateway, public, r)
	out := newVisitOutput(gateway, v)
	if err = a.print(out, func() error { return a.printVisit(out, t.As, clusterread.WithoutCredentials(q.request)) }); err == nil && !v.Allowed {
		return &codedError{code: exitDenied}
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

// storedIndex returns the index of the cluster's spec.
func (a *app) storedIndex(ctx context.Context, c *client.Client, stale bool) (*policy.Index, error) {
	stored, staleness, err := a.listDocuments(ctx, c, &ztv1.ListDocumentsRequest{Stale: stale})
	if err != nil {
		return nil, err
	}
	a.printDocumentStaleness(staleness)
	docs := make([]*spec.Document, len(stored))
	for i, d := range stored {
		if docs[i], err = knownDocument(d.Document); err != nil {
			return nil, fmt.Errorf("reading the cluster's spec: %w", err)
		}
	}
	return a.withClusterDefaults(ctx, c, policy.New(c.Context().TrustDomain, docs))
}

// gatewayFor returns the gateway with the given name. If the name is empty, it returns the only gateway for the host.
func (a *app) gatewayFor(ix *policy.Index, name, host string) (spec.Ref, error) {
	if name != "" {
		name, err := a.resolveCaller(name, indexedNames(ix))
		if err != nil {
			return spec.Ref{}, err
		}
		ref, _ := spec.ParseRef(name, "") // an invalid name is not a gateway
		if !ix.IsGateway(ref) {
			return ref, withHint(fmt.Errorf("%s is not an EdgeGateway, and only a request through a gateway can be a URL", name),
				`write the request as "METHOD SERVICE /PATH", or run "ztctl why" to trace a workload's URL`)
		}
		return ref, nil
	}
	switch all := ix.GatewaysFor(host); len(all) {
	case 0:
		return spec.Ref{}, &codedError{exitDenied, withHint(fmt.Errorf("no EdgeGateway has a listener for the host %s", host),
			"add a listener for the host to a gateway; for a call inside the mesh, name the caller first")}
	case 1:
		return all[0], nil
	default:
		return spec.Ref{}, withHint(fmt.Errorf("%d gateways match the host %s, including %s and %s", len(all), host, all[0], all[1]), "name the gateway before the URL")
	}
}

func newVisitOutput(gateway spec.Ref, v policy.Visit) *visitOutput {
	out := &visitOutput{verdictOutput: newVerdictOutput(v.Decision), Gateway: gateway.String(), Status: v.Status, Location: v.Location, Backends: []backendOutput{}}
	if v.Route != (spec.Ref{}) {
		out.Route = v.Route.String()
		if v.Backends != nil || v.Status != 0 { // no rule handles a CORS preflight
			out.Rule = v.Rule + 1
		}
	}
	for _, b := range v.Backends {
		out.Backends = append(out.Backends, backendOutput{newVerdictOutput(b.Decision), b.Service.String(), b.Port, b.Percent})
	}
	return out
}

func (a *app) printVisit(v *visitOutput, as *ztv1.Subject, request string) error {
	word := a.paint(red, verdict(false))
	if v.Allowed {
		word = a.paint(green, verdict(true))
	} else if v.Location != "" {
		word = "redirect"
	}
	fmt.Fprintf(a.out, "%s   %s   %s   %s\n", word, subjectText(as), printable(request), v.Reason)
	by := ""
	if v.Route != "" {
		by = fmt.Sprintf("rule %d of EdgeRoute %s", v.Rule, v.Route)
	}
	switch {
	case v.Location != "":
		fmt.Fprintf(a.out, "  %s redirects to %s with status %d\n", cmp.Or(by, "the gateway"), printable(v.Location), v.Status)
	case v.Status != 0:
		fmt.Fprintf(a.out, "  the gateway responds with status %d\n", v.Status)
	case v.Reason == policy.ReasonGateway:
		fmt.Fprintln(a.out, "  the gateway responds to the request itself")
	}
	if len(v.Backends) == 0 {
		a.printGrounds("  ", nil, "", v.Hints)
	}
	for _, b := range v.Backends {
		fmt.Fprintf(a.out, "  %s sends %.4g%% of these requests to %s:%s: %s\n", by, b.Percent, b.Service, b.Port, verdict(b.Allowed))
		a.printGrounds("    ", b.Grants, b.Asks, b.Hints)
	}
	return nil
}
