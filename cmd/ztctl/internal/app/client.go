package app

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

// ClientOptions returns the client options that the global flags select.
func (a *App) ClientOptions() client.Options {
	return client.Options{Timeout: a.Settings.RequestTimeout, CacheDir: client.DefaultCacheDir(), Now: a.Now, OnWait: a.noteWait}
}

// noteWait tells the user that the command is waiting for a server to become reachable.
func (a *App) noteWait(err error, limit time.Duration) {
	if a.Progress {
		fmt.Fprint(a.Err, ClearLine) // ShowElapsed may have drawn an unfinished line
	}
	a.Note("waiting up to %s for a server: %s", limit.Round(time.Second), Printable(err.Error()))
}

// Connect returns a client for the selected context. If ZTCTL_TOKEN is set and the user did not
// name a context, the method logs in with that token instead.
func (a *App) Connect() (*client.Client, error) {
	if a.Settings.Token != "" && a.Settings.Context == "" {
		x, err := a.environmentLogin()
		if err != nil {
			return nil, err
		}
		c, err := client.New(x, a.ClientOptions())
		return c, a.HintExpired(err)
	}
	path, err := a.Settings.ContextsFile()
	if err != nil {
		return nil, err
	}
	c, err := client.Open(path, a.Settings.Context, a.ClientOptions())
	return c, a.HintExpired(a.explainContextError(path, err))
}

// WithClient calls f with a client for the selected context. It then renews the credential if
// renewal is due, and closes the client.
func (a *App) WithClient(f func(*client.Client) error) error {
	c, err := a.Connect()
	if err != nil {
		return err
	}
	defer c.Close()
	defer a.renewCredential(c)
	return f(c)
}

// renewCredential renews the credential in the contexts file if renewal is due. A failed renewal
// does not fail the command, because the next command tries again.
func (a *App) renewCredential(c *client.Client) {
	if renewed, err := c.Renew(context.Background()); renewed != nil && err != nil {
		a.Note("the credential was renewed but could not be saved: %v", err)
	}
}

// Deadline returns a context that expires after --request-timeout.
func (a *App) Deadline(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, a.Settings.RequestTimeout)
}

// Call invokes a client method and converts any failure to a user-facing error.
func Call[Req, Resp any](ctx context.Context, a *App, method func(context.Context, Req, ...grpc.CallOption) (Resp, error), req Req) (Resp, error) {
	resp, err := method(ctx, req)
	return resp, a.ExplainError(err)
}

// Mutate sends an RPC that changes state, and converts any failure to a user-facing error.
// Unlike Call, it keeps retrying while servers restart, even if the request is a dry run.
func Mutate[Req, Resp any](ctx context.Context, a *App, method func(context.Context, Req, ...grpc.CallOption) (Resp, error), req Req) (Resp, error) {
	resp, err := method(ctx, req, client.WaitForServers())
	return resp, a.ExplainError(err)
}

// IdempotencyKeyFlag adds the --idempotency-key flag, which lets the user safely retry a call whose outcome
// is unknown.
func IdempotencyKeyFlag(cmd *cobra.Command, key *string) {
	cmd.Flags().StringVar(key, "idempotency-key", "", "idempotency `KEY`; to safely retry a call whose outcome is unknown, pass the key of that call (default: a new key)")
}

// outcomeUnknown returns the error for a change that may or may not have been applied. The error's hint shows
// a command for checking the result. The error has its own exit code, because an unknown outcome is neither a
// success nor a failure.
func (a *App) outcomeUnknown(err *client.UnknownOutcomeError) error {
	text := errors.New(err.Error()) // without the gRPC status, so that callers do not treat it as a failed call
	hint := "to determine the outcome, run this command (it cannot apply the change twice): " + a.retryCommand(err.IdempotencyKey)
	if slices.Contains(a.Args, "-") {
		hint += " (with the same input)"
	}
	return WithExitCode(ExitUnknown, cli.WithHint(text, "%s", hint))
}

// ExplainError converts an RPC error to a user-facing error with an exit code and a hint. If the RPC
// error lists problems in the spec, the method also prints them.
func (a *App) ExplainError(err error) error {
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
			a.PrintProblems(ProblemsFromProto(d.Problems))
			text = cli.WithHint(text, FixProblems)
		case *ztv1.StaleBase:
			return staleBaseError(d)
		}
	}
	switch st.Code() {
	case codes.Canceled:
		return context.Canceled
	case codes.DeadlineExceeded:
		return cli.WithHint(text, "each call is limited to %s; use --request-timeout to allow more time", a.Settings.RequestTimeout)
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

// ProblemsFromProto converts the problems in a server's response.
func ProblemsFromProto(ps []*ztv1.Problem) spec.Problems {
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
	return WithExitCode(ExitStale, cli.WithHint(
		fmt.Errorf("stale base: someone else applied a change first: %s", strings.Join(current, ", ")),
		"nothing was changed; run \"ztctl history\" to review the newer revisions, then apply again"))
}

// StaleFlag adds the --stale flag, which lets any server respond to a read without contacting the leader.
func StaleFlag(cmd *cobra.Command, stale *bool) {
	cmd.Flags().BoolVar(stale, "stale", false, "let any server respond from its local state, which may be out of date; does not require a quorum")
}

// PrintStaleness prints how out of date the result of a stale read may be. The line appears above the table.
func (a *App) PrintStaleness(s *ztv1.Staleness) { a.writeStaleness(a.Out, s) }

// PrintDocumentStaleness is like PrintStaleness, but for commands that print documents. For JSON and YAML
// output it writes to stderr, so that stdout remains parsable.
func (a *App) PrintDocumentStaleness(s *ztv1.Staleness) {
	if a.Settings.Output == "table" {
		a.writeStaleness(a.Out, s)
	} else {
		a.writeStaleness(a.Err, s)
	}
}

func (a *App) writeStaleness(w io.Writer, s *ztv1.Staleness) {
	if s == nil {
		return
	}
	heard := "has not heard from a leader since it started"
	if s.Age != nil {
		heard = "last heard from a leader " + s.Age.AsDuration().Round(time.Millisecond).String() + " ago"
	}
	fmt.Fprintf(w, "stale: revision %d from server %s, which %s\n", s.Revision, Printable(s.Server), heard)
}

// NoteUnreachable prints a note for each server whose reports are missing from a response.
func (a *App) NoteUnreachable(servers []string) {
	for _, s := range servers {
		a.Note("server %s did not respond, so reports from its proxies are missing", Printable(s))
	}
}
