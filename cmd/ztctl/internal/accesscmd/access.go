package accesscmd

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/gatewayclient"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/proxywait"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// maxAccessPoll is the longest interval at which "access request --wait" asks for the decision.
const maxAccessPoll = 3 * time.Second

// accessOptions are the flags of the ztctl access commands.
type accessOptions struct {
	gateway           gatewayOptions
	reason            string
	duration, timeout time.Duration
	wait, dryRun      bool
	receipt           proxywait.Options // of a revocation
}

func (a runner) newAccess() *cobra.Command {
	cmd := &cobra.Command{
		Use: "access", Short: "Request and approve temporary access", Args: cli.KnownCommand, RunE: app.ShowHelp,
		Long: `A Grant with onRequest allows nothing until one of its users requests access and
another person approves the request. These commands log in at a gateway with
your browser, so they need no admin credential. The first command needs
--gateway, and later commands remember it. With -n, they list and decide only
the requests for the Grants of that namespace.`,
		Example: "  ztctl access list",
	}
	cmd.AddCommand(a.newAccessRequest(), a.newAccessApprove(), a.newAccessDeny(), a.newAccessRevoke(), a.newAccessList())
	return cmd
}

func (o *accessOptions) flags(cmd *cobra.Command, reason string) {
	o.gateway.flags(cmd)
	cmd.Flags().StringVar(&o.reason, "reason", "", reason)
	cmd.Flags().BoolVar(&o.dryRun, "dry-run", false, "check the request, but change nothing")
}

// seconds returns --for in whole seconds, rounded up.
func (o *accessOptions) seconds() uint32 {
	return uint32(min(math.Ceil(o.duration.Seconds()), math.MaxUint32))
}

func (a runner) newAccessRequest() *cobra.Command {
	var o accessOptions
	cmd := &cobra.Command{
		Use: "request NAMESPACE/GRANT --reason TEXT", Short: "Ask for the access that a Grant offers on request", Args: cobra.ExactArgs(1),
		Long: `request creates a request and prints its ID, which you pass on to an approver.
The access starts with the approval. If you give --for a time, you request the
duration from now until then, which also starts with the approval. A request
that nobody decides expires after 24 hours. "ztctl access list" shows the Grants
that you can request.

With --wait, the command returns when the access works. The exit code is 3 if
the request is denied or expires, and 4 if it is still pending after --timeout.
Repeating the command continues with the pending request.`,
		Example: `  ztctl access request shop/dba --for 1h --reason "INC-42: repair order 7"
  ztctl access request shop/dba --reason INC-42 --wait --gateway login.corp.example`,
		RunE: func(cmd *cobra.Command, args []string) error { return a.requestAccess(cmd.Context(), args[0], o) },
	}
	o.flags(cmd, "why you need the access; approvers and the audit log see this `TEXT`")
	app.PeriodFlag(cmd, &o.duration, "for", "how long you need the access (default: 1h, or the Grant's maxDuration if that is shorter)")
	cmd.Flags().BoolVar(&o.wait, "wait", false, "wait for the decision")
	app.PeriodFlag(cmd, &o.timeout, "timeout", "how long --wait waits (default: until the request expires)")
	cmd.MarkFlagsMutuallyExclusive("wait", "dry-run")
	return cmd
}

func (a runner) newAccessApprove() *cobra.Command {
	var o accessOptions
	cmd := a.newAccessDecision(logintoken.ActionApprove, &o, "Approve another person's request", `approve gives the requester the access, and returns when the proxies allow it.
You must be one of the Grant's approvers, and cannot approve your own request.
An approval that would break an Assertion is rejected.`)
	app.PeriodFlag(cmd, &o.duration, "for", "approve a shorter time than the request asks for")
	return cmd
}

func (a runner) newAccessDeny() *cobra.Command {
	return a.newAccessDecision(logintoken.ActionDeny, &accessOptions{}, "Deny a pending request",
		"deny rejects a pending request. You must be one of the Grant's approvers.")
}

func (a runner) newAccessRevoke() *cobra.Command {
	var o accessOptions
	cmd := a.newAccessDecision(logintoken.ActionRevoke, &o, "End approved access early, or withdraw a request", `revoke ends the access that an approval created, including its open connections.
It also withdraws a pending request. The requester and the Grant's approvers can
revoke through a gateway.

If you have an admin context and select no gateway, revoke uses that context,
which needs the editor role for the Grant's namespace.

The exit code is 4 if a proxy has not confirmed the revocation after --timeout.
Through a gateway, revoke waits 20 seconds at the most.`)
	o.receipt.Flags(cmd)
	return cmd
}

func (a runner) newAccessDecision(action string, o *accessOptions, short, long string) *cobra.Command {
	cmd := &cobra.Command{
		Use: action + " ID", Short: short, Long: long, Args: cobra.ExactArgs(1),
		Example: "  ztctl access " + action + " 5c1f0e7a9b3d2468",
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.decideAccess(cmd.Context(), action, args[0], *o)
		},
	}
	o.flags(cmd, "a comment; the requester and the audit log see this `TEXT`")
	return cmd
}

func (a runner) newAccessList() *cobra.Command {
	var o gatewayOptions
	cmd := &cobra.Command{
		Use: "list", Short: "List access requests", Args: cobra.NoArgs,
		Long: `list shows the requests that you made or may approve, and the Grants that you
can request. Finished requests are kept for seven days.

If you have an admin context and select no gateway, list uses that context and
shows everybody's requests. An editor sees those in the editor's namespaces.`,
		Example: "  ztctl access list\n  ztctl access list -n shop -o json",
		RunE:    func(cmd *cobra.Command, _ []string) error { return a.listAccess(cmd.Context(), o) },
	}
	o.flags(cmd)
	return cmd
}

// asAdmin reports whether a command that works either way uses the admin context instead of a gateway.
func (a runner) asAdmin(o gatewayOptions) bool {
	return o.address == "" && (a.Settings.Context != "" || a.Settings.Gateway == "" && !a.lacksContext())
}

func (a runner) requestAccess(ctx context.Context, name string, o accessOptions) error {
	grant, err := spec.ParseRef(name, a.Settings.Namespace)
	switch {
	case err != nil:
		return cli.WithHint(fmt.Errorf("%q is not the name of a Grant, as NAMESPACE/NAME", name), "run \"ztctl access list\" to see the Grants that you can request")
	case strings.TrimSpace(o.reason) == "":
		return cli.WithHint(errors.New("a request needs a reason"), "tell the approvers why you need the access, as in --reason \"INC-42: repair order 7\"")
	case o.timeout > 0 && !o.wait:
		return errors.New("--timeout requires --wait")
	}
	return a.withGateway(o.gateway, func(g *gateway) error {
		r, err := g.RequestAccess(ctx, logintoken.NewAccessRequest{Grant: grant.String(), Reason: o.reason, Seconds: o.seconds(), DryRun: o.dryRun})
		if err != nil {
			return err
		}
		if o.dryRun {
			return a.printAccess(r, "you can request %s for %s; nothing was changed (--dry-run)", r.Grant, secondsText(r.Seconds))
		}
		created := fmt.Sprintf("request %s for %s (%s) is pending", r.ID, r.Grant, secondsText(r.Seconds))
		next := app.Printable(fmt.Sprintf("an approver can run: ztctl access approve %s --gateway %s", r.ID, g.Gateway))
		if !o.wait {
			defer a.Note("%s", next)
			return a.printAccess(r, "%s", created)
		}
		g.remember()
		a.Note("%s\n%s", app.Printable(created), next)
		if r, err = a.awaitDecision(ctx, g, r, o.timeout); err != nil {
			return err
		}
		return a.printDecided(r, "approved")
	})
}

// awaitDecision polls until a request is no longer pending. After the timeout, it returns the pending request.
func (a runner) awaitDecision(ctx context.Context, g *gateway, r logintoken.AccessRequest, timeout time.Duration) (logintoken.AccessRequest, error) {
	began := time.Now()
	pause := wait.Backoff{First: maxAccessPoll / 10, Max: maxAccessPoll, Factor: 1.5}
	for r.State == "pending" && (timeout == 0 || time.Since(began) < timeout) {
		if err := wait.Sleep(ctx, pause.Next()); err != nil {
			a.Note("the request is still pending; to withdraw it, run: ztctl access revoke %s", app.Printable(r.ID))
			return r, err
		}
		list, err := g.ListAccess(ctx, logintoken.AccessQuery{ID: r.ID})
		switch {
		case gatewayclient.Temporary(err) && time.Now().Before(r.Until): // a restart of the gateway must not end the wait
		case err != nil:
			return r, err
		case len(list.Requests) == 1:
			r = list.Requests[0]
		}
	}
	return r, nil
}

func (a runner) decideAccess(ctx context.Context, action, id string, o accessOptions) error {
	show := func(r logintoken.AccessRequest) error {
		if o.dryRun {
			return a.printAccess(r, "you can %s %s; nothing was changed (--dry-run)", action, requestText(r))
		}
		return a.printDecided(r, r.State)
	}
	if action == logintoken.ActionRevoke && a.asAdmin(o.gateway) {
		if o.reason != "" {
			a.Note("warning: --reason is not recorded when an admin revokes access")
		}
		return a.WithClient(func(c *client.Client) error {
			if err := a.checkRequestScope(id, func() (logintoken.AccessList, error) { return a.adminAccessList(ctx, c) }); err != nil {
				return err
			}
			resp, err := app.Mutate(ctx, a.App, c.RevokeAccess, &ztv1.RevokeAccessRequest{Id: id, DryRun: o.dryRun, NoWait: true})
			if err != nil {
				return err
			}
			r := accessFromProto(resp.Request)
			if o.dryRun || r.State != "revoked" {
				return show(r)
			}
			return proxywait.AwaitRemoval(ctx, a.App, c, o.receipt, proxywait.Removal{
				What: "the revocation", Revision: resp.Revision, Output: r, Print: func() error { return show(r) },
			})
		})
	}
	return a.withGateway(o.gateway, func(g *gateway) error {
		if err := a.checkRequestScope(id, func() (logintoken.AccessList, error) { return g.ListAccess(ctx, logintoken.AccessQuery{ID: id}) }); err != nil {
			return err
		}
		decision := logintoken.AccessDecision{ID: id, Action: action, Comment: o.reason, Seconds: o.seconds(), DryRun: o.dryRun}
		if action == logintoken.ActionRevoke {
			decision.WaitMillis = new(o.receipt.Millis(a.App))
		}
		r, err := g.DecideAccess(ctx, decision)
		if err != nil {
			return err
		}
		return show(r)
	})
}

func (a runner) listAccess(ctx context.Context, o gatewayOptions) error {
	if !a.asAdmin(o) {
		return a.withGateway(o, func(g *gateway) error {
			list, err := g.ListAccess(ctx, logintoken.AccessQuery{Namespace: a.Settings.Namespace})
			if err != nil {
				return err
			}
			return a.printAccessList(list)
		})
	}
	return a.WithClient(func(c *client.Client) error {
		list, err := a.adminAccessList(ctx, c)
		if err != nil {
			return err
		}
		return a.printAccessList(list)
	})
}

func (a runner) adminAccessList(ctx context.Context, c *client.Client) (list logintoken.AccessList, err error) {
	resp, err := app.Call(ctx, a.App, c.ListAccessRequests, &ztv1.ListAccessRequestsRequest{Namespace: a.Settings.Namespace})
	for _, r := range resp.GetRequests() {
		list.Requests = append(list.Requests, accessFromProto(r))
	}
	return list, err
}

// checkRequestScope returns an error if -n is given, and a request is not for one of that namespace's Grants.
func (a runner) checkRequestScope(id string, requests func() (logintoken.AccessList, error)) error {
	if a.Settings.Scope == "" {
		return nil
	}
	list, err := requests()
	inScope := func(r logintoken.AccessRequest) bool {
		return r.ID == id && strings.HasPrefix(r.Grant, a.Settings.Scope+"/")
	}
	if err != nil || slices.ContainsFunc(list.Requests, inScope) {
		return err
	}
	return cli.WithHint(fmt.Errorf("namespace %s has no access request %q, so nothing was changed", a.Settings.Scope, id),
		"omit -n, or run \"ztctl access list\" to see the Grant of each request")
}

// accessFromProto converts a request from the admin API, so that the output is the same as through a gateway.
func accessFromProto(r *ztv1.AccessRequest) logintoken.AccessRequest {
	out := logintoken.AccessRequest{
		ID: r.GetId(), Grant: r.GetGrant(), Gateway: r.GetGateway(), Provider: r.GetProvider(), Subject: r.GetSubject(), Name: r.GetName(),
		Reason: r.GetReason(), Seconds: uint32(r.GetDuration().GetSeconds()), State: r.GetState(),
		Requested: r.GetRequested().AsTime(), Until: r.GetUntil().AsTime(), DecidedBy: r.GetDecidedBy(), NameVerified: r.GetNameVerified(),
	}
	if r.GetDecided() != nil {
		out.Decided = r.GetDecided().AsTime()
	}
	return out
}

func secondsText(seconds uint32) string { return app.PeriodText(time.Duration(seconds) * time.Second) }

// requestText describes a request with the facts that an approver needs.
func requestText(r logintoken.AccessRequest) string {
	return fmt.Sprintf("request %s of %s for %s (subject %s/%s, %s, reason %q)", r.ID, r.Requester(), r.Grant, r.Provider, r.Subject, secondsText(r.Seconds), r.Reason)
}

// printAccess prints a request as JSON or YAML, or else one line of text.
func (a runner) printAccess(r logintoken.AccessRequest, format string, args ...any) error {
	return a.Print(r, func() error {
		_, err := fmt.Fprintln(a.Out, app.Printable(fmt.Sprintf(format, args...)))
		return err
	})
}

// printDecided prints the outcome of a request. It returns an error unless the request is in the wanted state and the
// proxies have applied that state.
func (a runner) printDecided(r logintoken.AccessRequest, want string) error {
	text := requestText(r) + " is " + r.State
	if r.State == "approved" {
		text += " until " + localTime(r.Until)
	}
	if r.DecidedBy != "" && r.State != "expired" {
		text += ", by " + r.DecidedBy
	}
	if r.Comment != "" {
		text += fmt.Sprintf(": %q", r.Comment)
	}
	switch err := a.printAccess(r, "%s", text); {
	case err != nil:
		return err
	case r.State == "pending":
		return app.WithExitCode(app.ExitUnconfirmed, cli.WithHint(fmt.Errorf("request %s was not decided in time", r.ID), "repeat the command to keep waiting"))
	case r.State != want:
		return app.WithExitCode(app.ExitDenied, nil)
	case r.Unconfirmed:
		return proxywait.UnconfirmedAtGateway("request "+r.ID+" is "+r.State, r.UnconfirmedProxies)
	}
	return nil
}

func (a runner) printAccessList(list logintoken.AccessList) error {
	if list.Requests == nil {
		list.Requests = []logintoken.AccessRequest{}
	}
	if list.Truncated {
		a.Note("the list is incomplete; select a namespace with -n")
	}
	return a.Print(list, func() error {
		var requests, grants [][]string
		for _, r := range list.Requests {
			left := ""
			if r.State == "pending" || r.State == "approved" {
				left = app.ShortDuration(r.Until.Sub(a.Now()))
			}
			requests = append(requests, []string{
				r.ID, r.Grant, r.Requester(), secondsText(r.Seconds), r.State, app.ShortDuration(a.Now().Sub(r.Requested)), left, r.DecidedBy, r.Subject, r.Reason,
			})
		}
		if len(requests) == 0 {
			a.Note("there are no access requests")
		} else if err := a.PrintTable("ID GRANT USER FOR STATE AGE EXPIRES DECIDED-BY SUBJECT REASON", requests); err != nil {
			return err
		}
		for _, g := range list.Grants {
			grants = append(grants, []string{g.Grant, strings.Join(g.Services, ","), secondsText(g.MaxSeconds)})
		}
		if len(grants) == 0 {
			return nil
		}
		fmt.Fprintln(a.Out)
		return a.PrintTable("REQUESTABLE-GRANT SERVICES MAX-DURATION", grants)
	})
}
