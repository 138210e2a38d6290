package incidentcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/proxywait"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/shell"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/people"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a runner) newSession() *cobra.Command {
	cmd := &cobra.Command{
		Use: "session", Short: "List and end the logins of people at gateways", Args: cli.KnownCommand, RunE: app.ShowHelp,
		Long: `A session is the login of one person at one EdgeGateway. It covers every host
that the person has visited with the same session at the identity provider.

For the logins of admins, see "ztctl admin".`,
		Example: "  ztctl session list",
	}
	cmd.AddCommand(a.newSessionList(), a.newSessionEnd())
	return cmd
}

func sessionFlags(cmd *cobra.Command, gateway, provider *string) {
	cmd.Flags().StringVar(gateway, "gateway", "", "select only the logins at this EdgeGateway, written as `NAMESPACE/NAME`")
	cmd.Flags().StringVar(provider, "provider", "", "select only the logins with the IdentityProvider of this `NAME`")
}

// qualifyGateway adds the default namespace to the name of a gateway. An empty name stays empty.
func (a runner) qualifyGateway(name *string) error {
	if *name == "" {
		return nil
	}
	ref, err := spec.ParseRef(*name, a.Settings.Namespace)
	if err != nil {
		return cli.WithHint(fmt.Errorf("--gateway: %w", err), "run \"ztctl get edgegateways\" to see the names")
	}
	*name = ref.String()
	return nil
}

// sessionGateways returns the values for the gateway field of the requests that cover what --gateway and -n select. The
// empty value selects all gateways. A gateway often serves the routes of other namespaces, so sessionGateways warns about
// the gateways that -n leaves out.
func (a runner) sessionGateways(ctx context.Context, c *client.Client, gateway string) (names []string, err error) {
	if gateway != "" || a.Settings.Scope == "" {
		return []string{gateway}, nil
	}
	docs, err := a.awaitDocuments(ctx, c, spec.KindEdgeGateway)
	var others []string
	for _, d := range docs {
		switch name := d.Ref().String(); {
		case d.GetEdgeGateway().GetLogin() == nil:
		case a.InScope(name):
			names = append(names, name)
		default:
			others = append(others, name)
		}
	}
	if len(others) > 0 {
		a.Note("warning: -n %s selects only the gateways of that namespace, and leaves out the logins at %s; "+
			"to include them, omit -n or replace it with --gateway", app.Printable(a.Settings.Scope), phrase.List(others, len(others)))
	}
	return names, err
}

// findLogins looks up a name among the logins at some gateways. The provider may be empty.
func (a runner) findLogins(ctx context.Context, c *client.Client, n people.Name, gateways []string, provider string) (found people.Result, complete bool) {
	known := people.Load(ctx, c, n)
	known.Requests = nil // a person who has only a request has no login to select
	known.Logins = slices.DeleteFunc(known.Logins, func(s *ztv1.Session) bool {
		selected := s.Gateway != "" && (slices.Contains(gateways, "") || slices.Contains(gateways, s.Gateway))
		return !selected || s.Provider != cmp.Or(provider, s.Provider)
	})
	return known.Find(n), len(known.Gaps) == 0
}

func (a runner) newSessionList() *cobra.Command {
	req := &ztv1.ListSessionsRequest{}
	cmd := &cobra.Command{
		Use: "list [USER]", Short: "Show who is logged in at the gateways", Args: cobra.MaximumNArgs(1),
		Long: `list shows the current logins, newest first. USER is a subject, an email address
or a user name. CHECKED shows how long ago the identity provider last confirmed
a login. Logins that cannot be rechecked are listed below the table.

With -n, list shows only the logins at the gateways of that namespace. An editor
sees only the logins at the gateways of the editor's own namespaces.`,
		Example: "  ztctl session list\n  ztctl session list anna@corp.example -o json",
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 {
				req.User = args[0]
			}
			if err := a.qualifyGateway(&req.Gateway); err != nil {
				return err
			}
			if req.Gateway != "" {
				a.WarnOutsideScope(req.Gateway)
			}
			return a.WithClient(func(c *client.Client) error { return a.listSessions(cmd.Context(), c, req) })
		},
	}
	sessionFlags(cmd, &req.Gateway, &req.Provider)
	cmd.Flags().Uint32Var(&req.Limit, "limit", 1000, "show at most `N` logins")
	return cmd
}

func (a runner) listSessions(ctx context.Context, c *client.Client, req *ztv1.ListSessionsRequest) error {
	gateways, err := a.sessionGateways(ctx, c, req.Gateway)
	if err != nil {
		return err
	}
	if len(gateways) == 0 {
		a.Note("namespace %s has no EdgeGateway with a login", app.Printable(a.Settings.Scope))
	}
	all, complete := &ztv1.ListSessionsResponse{}, true
	for _, req.Gateway = range gateways {
		resp, err := app.Call(ctx, a.App, c.ListSessions, req)
		if err != nil {
			return err
		}
		complete = complete && (resp.Replicated || len(resp.Unreachable) == 0)
		proto.Merge(all, resp)
	}
	all.Replicated = all.Replicated && complete
	slices.SortStableFunc(all.Sessions, func(a, b *ztv1.Session) int { return b.Started.AsTime().Compare(a.Started.AsTime()) })
	if limit := int(req.Limit); limit > 0 && len(all.Sessions) > limit {
		all.Sessions, all.Truncated = all.Sessions[:limit], true
	}
	if all.Truncated {
		a.Note("warning: more logins match; raise --limit, or name a user")
	}
	all.Unreachable = slices.Compact(slices.Sorted(slices.Values(all.Unreachable)))
	if !all.Replicated {
		a.noteUnlistedSessions(all.Unreachable)
	}
	if len(all.Sessions) == 0 && req.User != "" {
		a.noteOtherReadings(ctx, c, req, gateways)
	}
	return a.Print(all, func() error { return a.printSessions(all.Sessions) })
}

// noteOtherReadings names the people whom an unsuccessful search may have meant.
func (a runner) noteOtherReadings(ctx context.Context, c *client.Client, req *ztv1.ListSessionsRequest, gateways []string) {
	prefix, _ := people.Split(strings.TrimSpace(req.User))
	found, _ := a.findLogins(ctx, c, people.Parse(req.User, []string{prefix.Provider}), gateways, req.Provider)
	if current := slices.DeleteFunc(found.Best, func(p people.Person) bool { return p.Logins == 0 }); len(current) > 0 {
		a.Note("%q is %s; to list those logins, specify the subject without its provider", req.User, app.Printable(matchText(current)))
	}
}

func (a runner) printSessions(sessions []*ztv1.Session) error {
	var rows [][]string
	for _, s := range sessions {
		rows = append(rows, []string{
			s.Id, s.Gateway, cmp.Or(s.Email, s.Username), s.Subject, a.Age(s.Started), a.Age(s.Checked), s.Address, phrase.List(s.Hosts, 3),
		})
	}
	if err := a.PrintTable("ID GATEWAY USER SUBJECT AGE CHECKED ADDRESS HOSTS", rows); err != nil {
		return err
	}
	for _, s := range sessions {
		if s.Problem != "" {
			fmt.Fprintf(a.Out, "%s cannot be rechecked: %s\n", app.Printable(s.Id), app.Printable(s.Problem))
		}
	}
	return nil
}

func (a runner) noteUnlistedSessions(servers []string) {
	if len(servers) > 0 {
		a.Note("warning: the logins that these unreachable servers issued are not listed: %s", app.Printable(strings.Join(servers, ", ")))
	}
}

func (a runner) newSessionEnd() *cobra.Command {
	req := &ztv1.EndSessionsRequest{}
	var subject string
	var w proxywait.Options
	cmd := &cobra.Command{
		Use: "end {USER | --subject PROVIDER:SUBJECT | --id ID}", Short: "End a user's logins at the gateways",
		Long: `end ends all logins of a user, or the one login that --id selects, on all hosts
and gateway instances. Open streams, downloads and tunnels end too.

USER is a subject, a verified email address or a user name, in that order of
precedence, and can start with the provider. The command refuses an unverified
address or an ambiguous name, and lists the subjects to choose from.

The exit code is 4 if a gateway instance has not confirmed the change after
--timeout, or if an unreachable server may know further logins of USER.
--subject does not depend on such a server.

The user can log in again, without a password if the identity provider still has
a session. To keep a user out, disable the account there or run "ztctl block".

This command requires the editor role for the gateway's namespace. Without
--gateway or -n, it applies to every gateway for which you have that role. -n
selects the gateways of a namespace, not the gateways that serve its routes.`,
		Example: "  ztctl session end anna@corp.example --dry-run\n  ztctl session end anna@corp.example\n  ztctl session end --id 5f0c1d2e3a4b5c6d7e8f",
		Args: func(cmd *cobra.Command, args []string) error {
			if min(len(args), 1)+min(len(req.Id), 1)+min(len(subject), 1) != 1 || len(args) > 0 && args[0] == "" {
				return cli.WithHint(errors.New("name either a user or --id"), "run \"ztctl session list\" to see the logins")
			}
			return cobra.MaximumNArgs(1)(cmd, args)
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			if req.User, req.Exact = subject, subject != ""; len(args) > 0 {
				req.User = args[0]
			}
			if err := a.qualifyGateway(&req.Gateway); err != nil {
				return err
			}
			if err := a.RequireScope("gateway", req.Gateway); req.Gateway != "" && err != nil {
				return err
			}
			return a.WithClient(func(c *client.Client) error { return a.endSessions(cmd.Context(), c, req, w) })
		},
	}
	sessionFlags(cmd, &req.Gateway, &req.Provider)
	cmd.Flags().StringVar(&subject, "subject", "", "end the logins of exactly this `PROVIDER:SUBJECT`, which is never read as an email address or a user name")
	cmd.Flags().StringVar(&req.Id, "id", "", "end only the login with this `ID`")
	cmd.Flags().BoolVar(&req.DryRun, "dry-run", false, "list the logins, but end none")
	w.Flags(cmd)
	return cmd
}

// usersToEnd returns the users whose logins a request selects. If exact is false, no listed login matches, and the
// server interprets each name.
func (a runner) usersToEnd(ctx context.Context, c *client.Client, req *ztv1.EndSessionsRequest, gateways []string) (users []people.ID, exact bool, err error) {
	if req.Id != "" {
		return []people.ID{{}}, false, nil
	}
	providers, err := a.providerNames(ctx, c)
	if err != nil {
		return nil, false, err
	}
	if req.Provider != "" { // any other prefix is part of the name
		providers = []string{req.Provider}
	}
	n := people.Parse(req.User, providers)
	if req.Exact {
		id, err := literalPerson("--subject", n, providers)
		return []people.ID{id}, true, err
	}
	found, complete := a.findLogins(ctx, c, n, gateways, req.Provider)
	if len(found.Best) == 0 {
		return n.Readings, false, nil
	}
	if !isOnePerson(found.Best) {
		return nil, false, rejectName(n, found.Best, func(id people.ID) string { return a.endCommand(req, id) })
	}
	a.noteNamesakes(n, found.Others)
	for _, p := range found.Best {
		if users = append(users, p.ID); !p.Kind.Reliable() {
			a.Note("warning: %q is only %s; check that this is the person you mean", n.Text, app.Printable(matchText(found.Best)))
		}
	}
	if !complete && found.Best[0].Kind != people.Subject { // an unlisted login may have the name as its subject
		users = append(users, n.Readings[0])
	}
	return users, true, nil
}

// isOnePerson reports whether the matches of a name are certain enough to end their logins. The person can log in again,
// so a unique user name is enough. One verified address can have an account at each of several providers.
func isOnePerson(matches []people.Person) bool {
	if len(matches) == 1 {
		return matches[0].Kind != people.UnverifiedEmail
	}
	providers := map[string]bool{}
	for _, p := range matches {
		providers[p.Provider] = true
	}
	return matches[0].Kind == people.VerifiedEmail && len(providers) == len(matches)
}

// endCommand returns the command that repeats a request for one subject.
func (a runner) endCommand(req *ztv1.EndSessionsRequest, id people.ID) string {
	words := []string{"ztctl", "session", "end", "--subject", id.String()}
	if req.Gateway != "" {
		words = append(words, "--gateway", req.Gateway)
	} else if a.Settings.Scope != "" {
		words = append(words, "-n", a.Settings.Scope)
	}
	if req.DryRun {
		words = append(words, "--dry-run")
	}
	return a.ForSameCluster(shell.Join(words...))
}

func (a runner) endSessions(ctx context.Context, c *client.Client, req *ztv1.EndSessionsRequest, w proxywait.Options) error {
	gateways, err := a.sessionGateways(ctx, c, req.Gateway)
	if err != nil {
		return err
	}
	if len(gateways) == 0 {
		return cli.WithHint(fmt.Errorf("namespace %s has no EdgeGateway with a login, so nothing was changed", a.Settings.Scope),
			"omit -n, or replace it with --gateway NAMESPACE/NAME")
	}
	users, exact, err := a.usersToEnd(ctx, c, req, gateways)
	if err != nil {
		return err
	}
	all, onlyListed, complete := &ztv1.EndSessionsResponse{}, false, true
	for _, user := range users {
		for _, gateway := range gateways {
			resp, byID, err := a.endLogins(ctx, c, &ztv1.EndSessionsRequest{
				Gateway: gateway, Provider: cmp.Or(user.Provider, req.Provider), User: user.Subject, Exact: exact, Id: req.Id, DryRun: req.DryRun,
			})
			if err != nil {
				return err
			}
			proto.Merge(all, resp)
			onlyListed, complete = onlyListed || byID, complete && (resp.Replicated || len(resp.Unreachable) == 0)
		}
	}
	if onlyListed {
		const problem = "the server's version cannot tell this subject from other people's names"
		if len(all.Sessions) == 0 {
			return cli.WithHint(fmt.Errorf("no listed login has the subject %q, and %s", users[0].Subject, problem),
				"to end unlisted logins, upgrade all servers; to keep the user out, run \"ztctl block\"")
		}
		a.Note("warning: %s, so this command covers only the listed logins", problem)
	}
	all.Unreachable = slices.Compact(slices.Sorted(slices.Values(all.Unreachable)))
	if all.Replicated = all.Replicated && complete; !complete {
		a.noteUnlistedSessions(all.Unreachable)
	}
	if req.Id != "" && len(all.Sessions) == 0 {
		return cli.WithHint(fmt.Errorf("no reachable server has a current login with the ID %q", req.Id), "run \"ztctl session list\" to see the logins")
	}
	show := func() error { return a.printEnded(req, users[0].Subject, all) }
	if req.DryRun {
		return a.Print(all, show)
	}
	if err := proxywait.AwaitRemoval(ctx, a.App, c, w, proxywait.Removal{What: "the logout", Change: all.Change, Output: all, Print: show}); err != nil {
		return err
	}
	if len(all.Sessions) > 0 && a.Settings.Output == "table" {
		a.Note("on ports that are not continuous, streams between workloads stay open, and long polls wait until their responses are denied")
	}
	// The end of a subject covers its unknown logins too, but any other name may belong to a subject that no reachable server knows.
	isSubject := req.Exact || req.Id != "" || exact && len(users) == 1 && (req.User == users[0].Subject || req.User == users[0].String())
	if len(all.Unreachable) > 0 && !isSubject && (!complete || !exact && len(all.Sessions) == 0 && people.LooksLikeEmail(users[0].Subject)) {
		return missedLogins(req.User, all.Unreachable)
	}
	return nil
}

// endLogins sends one request. Older servers ignore its Exact field, and would also end the logins of the subject's
// namesakes. If a dry run shows that, endLogins ends the subject's logins by their IDs instead, and returns true.
func (a runner) endLogins(ctx context.Context, c *client.Client, req *ztv1.EndSessionsRequest) (resp *ztv1.EndSessionsResponse, byID bool, err error) {
	if req.Exact {
		preview := proto.CloneOf(req)
		preview.DryRun = true
		if resp, err = app.Mutate(ctx, a.App, c.EndSessions, preview); err != nil {
			return nil, false, err
		}
		matches := len(resp.Sessions)
		resp.Sessions = slices.DeleteFunc(resp.Sessions, func(s *ztv1.Session) bool { return s.Subject != req.User })
		if byID = len(resp.Sessions) < matches; req.DryRun {
			return resp, byID, nil
		}
	}
	if !byID {
		resp, err = app.Mutate(ctx, a.App, c.EndSessions, req)
		return resp, false, err
	}
	for _, s := range resp.Sessions {
		if _, err := app.Mutate(ctx, a.App, c.EndSessions, &ztv1.EndSessionsRequest{Gateway: s.Gateway, Id: s.Id}); err != nil {
			return nil, true, err
		}
	}
	return resp, true, nil
}

func (a runner) printEnded(req *ztv1.EndSessionsRequest, subject string, resp *ztv1.EndSessionsResponse) error {
	if len(resp.Sessions) > 0 {
		if err := a.printSessions(resp.Sessions); err != nil {
			return err
		}
	}
	switch logins := phrase.Count(len(resp.Sessions), "login", "logins"); {
	case req.DryRun:
		fmt.Fprintf(a.Out, "%s would end; nothing was changed (--dry-run)\n", logins)
	case len(resp.Sessions) == 0:
		fmt.Fprintf(a.Out, "no listed login matches; any unlisted login with the subject %q has ended\n", subject)
	default:
		fmt.Fprintf(a.Out, "ended %s\n", logins)
	}
	return nil
}
