package clustercmd

import (
	"context"
	"errors"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a runner) newMembers() *cobra.Command {
	var stale bool
	list := func(cmd *cobra.Command, _ []string) error { return a.listMembers(cmd.Context(), stale) }
	cmd := &cobra.Command{
		Use: "members", Short: "List and manage the cluster's servers", Args: cli.KnownCommand,
		Long: `members lists the cluster's servers as the leader sees them. With --stale, it
shows the view of whichever server responds, which does not require a quorum.

A new server has the role "joining" until it has kept up with the leader for a
while. It then becomes a voter. A replica never votes. The LAG column shows how
many log entries a server is behind. The SKEW column shows how far a server's
clock is ahead of the responding server's clock.

The subcommands identify a server by its NAME, its ID, a prefix of its ID, or
one of its addresses. NAME is the server's host name, unless another server has
the same host name.`,
		Example: "  ztctl members\n  ztctl members --stale -o json\n  ztctl members remove ztd-2",
		RunE:    list,
	}
	app.StaleFlag(cmd, &stale)
	show := &cobra.Command{
		Use: "list", Short: "List the cluster's servers", Args: cobra.NoArgs, Example: "  ztctl members list", RunE: list,
	}
	app.StaleFlag(show, &stale)
	cmd.AddCommand(show, a.newMemberRemove(), a.newMemberPromote(), a.newMemberDemote(), a.newMemberTransfer())
	return cmd
}

func (a runner) newMemberRemove() *cobra.Command {
	req := &ztv1.RemoveMemberRequest{}
	cmd := &cobra.Command{
		Use: "remove SERVER", Short: "Remove a server from the cluster", Args: cobra.ExactArgs(1),
		Long: `remove removes a server from the cluster. The server loses its vote, and the
other servers reject its identity from then on. To return to the cluster, it
must join as a new member with a new join token.

The command fails if a majority of the remaining voters is not reachable.
--force removes the server anyway, and the cluster then accepts no changes until
enough voters are back.`,
		Example: "  ztctl members remove ztd-2",
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.MemberAction(cmd, args[0], "member %s was removed", func(ctx context.Context, c *client.Client, id string) error {
				req.Id = id
				_, err := app.Mutate(ctx, a.App, c.RemoveMember, req)
				return err
			})
		},
	}
	app.IdempotencyKeyFlag(cmd, &req.IdempotencyKey)
	cmd.Flags().BoolVar(&req.Force, "force", false, "remove the server even if the cluster loses quorum and stops accepting changes")
	return cmd
}

func (a runner) newMemberPromote() *cobra.Command {
	req := &ztv1.PromoteMemberRequest{}
	cmd := &cobra.Command{
		Use: "promote SERVER", Short: "Promote a server to voter immediately", Args: cobra.ExactArgs(1),
		Long: `promote turns a replica into a voter. It also promotes a newly joined server
without waiting for its automatic promotion.

The server must be up to date, because an unresponsive voter makes the cluster
more likely to lose quorum. --force skips this check.`,
		Example: "  ztctl members promote ztd-2",
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.MemberAction(cmd, args[0], "member %s is now a voter", func(ctx context.Context, c *client.Client, id string) error {
				req.Id = id
				_, err := app.Mutate(ctx, a.App, c.PromoteMember, req)
				return err
			})
		},
	}
	cmd.Flags().BoolVar(&req.Force, "force", false, "promote the server even if it is unreachable or not up to date")
	return cmd
}

func (a runner) newMemberDemote() *cobra.Command {
	req := &ztv1.DemoteMemberRequest{}
	cmd := &cobra.Command{
		Use: "demote SERVER", Short: "Demote a server to read replica", Args: cobra.ExactArgs(1),
		Long: `demote turns a voter into a read replica. A read replica does not vote, but
continues to serve proxies and stale reads.

The command fails if a majority of the remaining voters is not reachable.
--force skips this check.`,
		Example: "  ztctl members demote ztd-2",
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.MemberAction(cmd, args[0], "member %s is now a replica", func(ctx context.Context, c *client.Client, id string) error {
				req.Id = id
				_, err := app.Mutate(ctx, a.App, c.DemoteMember, req)
				return err
			})
		},
	}
	cmd.Flags().BoolVar(&req.Force, "force", false, "demote the server even if the cluster loses quorum and stops accepting changes")
	return cmd
}

func (a runner) newMemberTransfer() *cobra.Command {
	return &cobra.Command{
		Use: "transfer [SERVER]", Short: "Transfer leadership to another server", Args: cobra.MaximumNArgs(1),
		Long: `transfer hands leadership to another voter. If you omit SERVER, it chooses the
most up-to-date voter.

Run it before taking the leader down for an extended time. A leader that shuts
down gracefully transfers leadership automatically.`,
		Example: "  ztctl members transfer",
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.WithClient(func(c *client.Client) (err error) {
				id := ""
				if len(args) > 0 {
					id, err = a.ResolveMember(cmd.Context(), c, args[0])
				} else {
					id, err = a.bestSuccessor(cmd.Context(), c)
				}
				if err != nil {
					return err
				}
				if _, err := app.Call(cmd.Context(), a.App, c.TransferLeadership, &ztv1.TransferLeadershipRequest{Id: id}); err != nil {
					return err
				}
				a.Note("requested a leadership transfer to member %s", id)
				return nil
			})
		},
	}
}

// bestSuccessor returns the ID of the reachable voter with the least replication lag, excluding the leader.
func (a runner) bestSuccessor(ctx context.Context, c *client.Client) (string, error) {
	resp, err := app.Call(ctx, a.App, c.ListMembers, &ztv1.ListMembersRequest{})
	if err != nil {
		return "", err
	}
	var best *ztv1.Member
	for _, m := range resp.Members {
		if m.Voter && !m.Leader && m.Reachable && (best == nil || m.GetLag() < best.GetLag()) {
			best = m
		}
	}
	if best == nil {
		return "", cli.WithHint(errors.New("cannot transfer leadership because no other voter is reachable"), "run \"ztctl members\" to check the state of each server")
	}
	return best.Id, nil
}

func (a runner) listMembers(ctx context.Context, stale bool) error {
	return a.WithClient(func(c *client.Client) error {
		resp, err := app.Call(ctx, a.App, c.ListMembers, &ztv1.ListMembersRequest{Stale: stale})
		if err != nil {
			return app.DefaultHint(err, "run \"ztctl members --stale\" to see a single server's view of the cluster")
		}
		return a.Print(resp, func() error {
			a.PrintStaleness(resp.Staleness)
			return a.PrintMembers(resp.Members)
		})
	})
}
