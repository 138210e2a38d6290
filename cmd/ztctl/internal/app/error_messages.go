package app

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/errinfo"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// InterruptGrace is how long an interrupted command has to report its outcome before the process exits.
const InterruptGrace = time.Second

// ErrInterrupted reports that the user pressed Ctrl-C.
var ErrInterrupted = errors.New("interrupted")

// DefaultHint attaches a hint to err unless err is nil or already has a hint.
func DefaultHint(err error, format string, args ...any) error {
	if err == nil || len(cli.Hints(err)) > 0 {
		return err
	}
	return cli.WithHint(err, format, args...)
}

// PrintError prints an error and its hints.
func (a *App) PrintError(err error) {
	var e *codedError
	if errors.As(err, &e) && e.err == nil {
		return
	}
	for _, line := range strings.Split(err.Error(), "\n") {
		if line != "" {
			fmt.Fprintf(a.Err, "ztctl: %s\n", Printable(line))
		}
	}
	for _, hint := range cli.Hints(err) {
		fmt.Fprintf(a.Err, "hint: %s\n", Printable(hint))
	}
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
	if slices.Contains([]codes.Code{codes.DeadlineExceeded, codes.Unavailable, codes.Unauthenticated}, st.Code()) {
		text = unservedError{text}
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
		if errinfo.TokenRejected.Matches(err) {
			return cli.WithHint(text, "a join token works only once, only for its intended purpose, and only until "+
				"it expires; run \"ztctl token create\" to create a new token")
		}
		if errinfo.LoginExpired.Matches(err) || errinfo.NoRole.Matches(err) {
			return cli.WithHint(text, "a login stops working when it expires or when the spec no longer grants it a role; run \"ztctl login\" to log in again, "+
				"or ask an admin to run \"ztctl admin add\" if you use a credential file")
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
