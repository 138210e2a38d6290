package app

import (
	"context"
	"errors"
	"slices"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
)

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
