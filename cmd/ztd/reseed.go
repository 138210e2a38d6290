package main

import (
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/controlplane"
)

// reseedTimeout is how long a reseed waits for the other servers by default.
const reseedTimeout = time.Minute

func reseedCommand(stdout, stderr io.Writer) *cobra.Command {
	var peers []string
	var timeout time.Duration
	cmd := &cobra.Command{
		Use:   "reseed",
		Short: "Rejoin the cluster as a new member after this server's log is lost or corrupt",
		Long: `Rejoin the cluster under a new member ID, which replaces this server's old ID. Stop the server
before you run this command. No join token is needed, because the server authenticates with the
identity in its data directory.

The other servers must have a quorum. If they have no leader, the command waits for an election.
The old member loses its vote, and the new member copies the full state from the other servers.
Corrupt files are moved aside within the data directory, not deleted. This server's decision
records, records of people, and traffic history are kept.

If the command is interrupted, run it again.`,
		Example: "  ztd reseed --data-dir /var/lib/ztd && ztd run --data-dir /var/lib/ztd",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, log, err := setUp(cmd, stderr)
			if err != nil {
				return err
			}
			done, err := controlplane.Reseed(cmd.Context(), c.library(log), peers, timeout)
			if err != nil {
				return err
			}
			fmt.Fprintf(stdout, "member %s was replaced by %s\n", done.Lost, done.Server)
			if done.Kept != "" {
				fmt.Fprintf(stdout, "the old log is kept in %s\n", done.Kept)
			}
			fmt.Fprintf(stdout, "next: %s\n", runCommandLine(cmd, c))
			return nil
		},
	}
	cmd.Flags().StringSliceVar(&peers, "peer", nil, "`HOST:PORT` of another server's cluster port, to try in addition to the known servers; repeatable")
	cmd.Flags().DurationVar(&timeout, "timeout", reseedTimeout, "how long to wait for the other servers to elect a leader")
	withConfig(cmd, "data-dir", "kek", "upstream-ca", "log-level")
	return cmd
}
