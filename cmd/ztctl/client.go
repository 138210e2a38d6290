package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// clientOptions returns the client options that the global flags select.
func (a *app) clientOptions() client.Options {
	return client.Options{Timeout: a.settings.RequestTimeout, CacheDir: client.DefaultCacheDir(), Now: a.now, OnWait: a.noteWait}
}

// noteWait tells the user that the command is waiting for a server to become reachable.
func (a *app) noteWait(err error, limit time.Duration) {
	if a.progress {
		fmt.Fprint(a.err, clearLine) // showElapsed may have drawn an unfinished line
	}
	a.note("waiting up to %s for a server: %s", limit.Round(time.Second), printable(err.Error()))
}

// The connect method returns a client for the selected context. If ZTCTL_TOKEN is set and the user did not
// name a context, the method logs in with that token instead.
func (a *app) connect() (*client.Client, error) {
	if a.settings.Token != "" && a.settings.Context == "" {
		x, err := a.environmentLogin()
		if err != nil {
			return nil, err
		}
		c, err := client.New(x, a.clientOptions())
		return c, a.hintExpired(err)
	}
	path, err := a.settings.contextsFile()
	if err != nil {
		return nil, err
	}
	c, err := client.Open(path, a.settings.Context, a.clientOptions())
	return c, a.hintExpired(a.explainContextError(path, err))
}

// withClient calls f with a client for the selected context. It then renews the credential if
// renewal is due, and closes the client.
func (a *app) withClient(f func(*client.Client) error) error {
	c, err := a.connect()
	if err != nil {
		return err
	}
	defer c.Close()
	defer a.renewCredential(c)
	return f(c)
}

// renewCredential renews the credential in the contexts file if renewal is due. A failed renewal
// does not fail the command, because the next command tries again.
func (a *app) renewCredential(c *client.Client) {
	if renewed, err := c.Renew(context.Background()); renewed != nil && err != nil {
		a.note("the credential was renewed but could not be saved: %v", err)
	}
}

// deadline returns a context that expires after --request-timeout.
func (a *app) deadline(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, a.settings.RequestTimeout)
}

// The call function invokes a client method and converts any failure to a user-facing error.
func call[Req, Resp any](ctx context.Context, a *app, method func(context.Context, Req, ...grpc.CallOption) (Resp, error), req Req) (Resp, error) {
	resp, err := method(ctx, req)
	return resp, a.explain(err)
}

// The mutate function sends an RPC that changes state, and converts any failure to a user-facing error.
// Unlike the call function, it keeps retrying while servers restart, even if the request is a dry run.
func mutate[Req, Resp any](ctx context.Context, a *app, method func(context.Context, Req, ...grpc.CallOption) (Resp, error), req Req) (Resp, error) {
	resp, err := method(ctx, req, client.WaitForServers())
	return resp, a.explain(err)
}

// idempotencyKeyFlag adds the --idempotency-key flag, which lets the user safely retry a call whose outcome
// is unknown.
func idempotencyKeyFlag(cmd *cobra.Command, key *string) {
	cmd.Flags().StringVar(key, "idempotency-key", "", "idempotency `KEY`; to safely retry a call whose outcome is unknown, pass the key of that call (default: a new key)")
}

// outcomeUnknown returns the error for a change that may or may not have been applied. The error's hint shows
// a command for checking the result. The error has its own exit code, because an unknown outcome is neither a
// success nor a failure.
func (a *app) outcomeUnknown(err *client.UnknownOutcomeError) error {
	text := errors.New(err.Error()) // without the gRPC status, so that callers do not treat it as a failed call
	hint := "to determine the outcome, run this command (it cannot apply the change twice): " + a.retryCommand(err.IdempotencyKey)
	if slices.Contains(a.args, "-") {
		hint += " (with the same input)"
	}
	return withExitCode(exitUnknown, cli.WithHint(text, "%s", hint))
}

// The explain method converts an RPC error to a user-facing error with an exit code and a hint. If the RPC
// error lists problems in the spec, the method also prints them.
func (a *app) explain(err error) error {
	var unknown *client.UnknownOutcomeError
	if errors.As(err, &unknown) {
		return a.outcomeUnknown(unknown)
	}
	st, ok := status.FromError(err)
	if err == nil || !ok {
		return err
	}
	text := errors.New(st.Message())
	for _, d := range st.Details() {
		switch d := d.(type) {
		case *ztv1.Problems:
			a.printProblems(problemsFromProto(d.Problems))
			text = cli.WithHint(text, fixProblems)
		case *ztv1.StaleBase:
			return staleBaseError(d)
		}
	}
	switch st.Code() {
	case codes.Canceled:
		return context.Canceled
	case codes.DeadlineExceeded:
		return cli.WithHint(text, "each call is limited to %s; use --request-timeout to allow more time", a.settings.RequestTimeout)
	case codes.Unavailable:
		return cli.WithHint(text, "check that a majority of the servers are running; \"ztctl context list\" shows their addresses, "+
			"and \"ztctl context set-servers\" changes them")
	case codes.Unimplemented:
		return cli.WithHint(text, "run \"ztctl context list\" to check which servers the context uses")
	case codes.Unauthenticated, codes.PermissionDenied:
		if st.Message() == "token refused" {
			return cli.WithHint(text, "a join token works only once, only for its intended purpose, and only until "+
				"it expires; run \"ztctl token create\" to create a new token")
		}
		if strings.Contains(st.Message(), "the login of") || strings.Contains(st.Message(), "has no role here") {
			return cli.WithHint(text, "a login stops working when it expires or when the spec no longer grants it a role; run \"ztctl login\" to log in again")
		}
		return cli.WithHint(text, "run \"ztctl version\" to see your authenticated identity")
	}
	return text
}

func problemsFromProto(ps []*ztv1.Problem) spec.Problems {
	var out spec.Problems
	for _, p := range ps {
		out = append(out, spec.Problem{
			Code: p.Code, File: p.File, Line: int(p.Line), Column: int(p.Column),
			Path: p.Path, Message: p.Message, Hint: p.Hint,
		})
	}
	return out
}

func staleBaseError(d *ztv1.StaleBase) error {
	var current []string
	for _, ns := range slices.Sorted(maps.Keys(d.Current)) {
		current = append(current, fmt.Sprintf("namespace %s is now at revision %d", ns, d.Current[ns]))
	}
	return withExitCode(exitStale, cli.WithHint(
		fmt.Errorf("stale base: someone else applied a change first: %s", strings.Join(current, ", ")),
		"nothing was changed; run \"ztctl history\" to review the newer revisions, then apply again"))
}

// staleFlag adds the --stale flag, which lets any server respond to a read without contacting the leader.
func staleFlag(cmd *cobra.Command, stale *bool) {
	cmd.Flags().BoolVar(stale, "stale", false, "let any server respond from its local state, which may be out of date; does not require a quorum")
}

// printStaleness prints how out of date the result of a stale read may be. The line appears above the table.
func (a *app) printStaleness(s *ztv1.Staleness) { a.writeStaleness(a.out, s) }

// printDocumentStaleness is like printStaleness, but for commands that print documents. For JSON and YAML
// output it writes to stderr, so that stdout remains parsable.
func (a *app) printDocumentStaleness(s *ztv1.Staleness) {
	if a.settings.Output == "table" {
		a.writeStaleness(a.out, s)
	} else {
		a.writeStaleness(a.err, s)
	}
}

func (a *app) writeStaleness(w io.Writer, s *ztv1.Staleness) {
	if s == nil {
		return
	}
	heard := "has not heard from a leader since it started"
	if s.Age != nil {
		heard = "last heard from a leader " + s.Age.AsDuration().Round(time.Millisecond).String() + " ago"
	}
	fmt.Fprintf(w, "stale: revision %d from server %s, which %s\n", s.Revision, printable(s.Server), heard)
}

func (a *app) noteUnreachable(servers []string) {
	for _, s := range servers {
		a.note("server %s did not respond, so reports from its proxies are missing", printable(s))
	}
}
