package main

import (
	"context"
	"errors"
	"io"
	"log/slog"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/store"
)

func runCommand(stderr io.Writer) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "run",
		Short: "Run the server until it is interrupted",
		Long: `Run the server from a data directory created by "ztd init", "ztd join" or "ztd restore".

If the servers have new addresses, start each server with --peer set to the new cluster address
of one of them. The servers then find each other and record their new addresses.

When interrupted, the server transfers leadership before it exits. To check whether the server
is ready, query /readyz on the --local-listen address.`,
		Example: "  ztd run --data-dir /var/lib/ztd --advertise 10.0.0.1",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, log, err := setUp(cmd, stderr)
			if err != nil {
				return err
			}
			return serve(cmd.Context(), c, log)
		},
	}
	withConfig(cmd)
	return cmd
}

// The serve function runs a server until the server stops. A server may stop because its Raft log is lost or
// corrupt, or because its state has diverged from the other servers. If c.Reseed is set, the function then
// reseeds the server (replaces it with a new cluster member) and restarts it. The function reseeds at most
// once.
func serve(ctx context.Context, c config, log *slog.Logger) error {
	for reseeded := false; ; reseeded = true {
		s, err := open(ctx, c, log)
		if err != nil {
			return err
		}
		err = cli.Serve(ctx, s.Ready(), log, s.Run)
		if !c.Reseed || reseeded || ctx.Err() != nil || !errors.Is(err, store.ErrUnreadable) && !errors.Is(err, store.ErrDiverged) {
			return err
		}
		log.Error("log lost or damaged, or state diverged: replacing this server by a new member", "error", err)
		done, rerr := controlplane.Reseed(ctx, c.library(log), nil, reseedTimeout)
		if rerr != nil {
			return errors.Join(err, rerr)
		}
		log.Warn("reseeded", "lost", done.Lost, "server", done.Server, "kept", done.Kept)
	}
}

// The open function opens the server whose state is in the data directory. It returns early if ctx is
// canceled, because the external command that provides the key-encryption key may hang.
func open(ctx context.Context, c config, log *slog.Logger) (*controlplane.Server, error) {
	return wait.Until(ctx, func() (*controlplane.Server, error) { return controlplane.New(c.library(log)) })
}
