package incidentcmd

import (
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/proxywait"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a runner) newUnblock() *cobra.Command {
	var t blockTarget
	var w proxywait.Options
	var idempotencyKey string
	cmd := &cobra.Command{
		Use:   "unblock [NAME]",
		Short: "Remove a Block created with \"ztctl block\"",
		Long: `unblock removes a Block that was created with "ztctl block", and waits until
every affected proxy has confirmed (ACKed) the removal. Specify either the name
of the Block or the same target that you passed to "ztctl block".`,
		Example: `  ztctl unblock shop/web
  ztctl unblock --instance web-3
  ztctl unblock --user corp:248289761001
  ztctl unblock shop/web --service bank/ledger`,
		RunE: func(cmd *cobra.Command, args []string) error {
			t.workloads = args
			return a.unblock(cmd.Context(), t, w, idempotencyKey)
		},
	}
	t.flags(cmd)
	w.Flags(cmd)
	app.IdempotencyKeyFlag(cmd, &idempotencyKey)
	return cmd
}

func (a runner) unblock(ctx context.Context, t blockTarget, w proxywait.Options, idempotencyKey string) error {
	ref, _, err := t.resolveOffline(a.Settings.Namespace)
	if err != nil {
		return err
	}
	if len(t.instances) == 0 {
		a.warnBlockScope(ref, t.in)
	}
	return a.WithClient(func(c *client.Client) error {
		if len(t.instances) > 0 {
			if ref, err = a.instanceBlockToLift(ctx, c, t); err != nil {
				return err
			}
		}
		p := &blockedPeople{}
		if t.hasPeople() && t.name == "" {
			if p, err = a.findPeople(ctx, c, t); err != nil {
				return err
			}
			if ref, err = p.toUnblock(a.Args); err != nil {
				return p.listBlocks(err)
			}
			a.Args = append(slices.Clone(a.Args), "--name", ref.Name) // a retry must not select another Block
		}
		doc, err := a.storedBlock(ctx, c, ref)
		switch {
		case err != nil:
			return err
		case doc == nil && idempotencyKey != "": // this is a retry, and the first attempt may have removed the Block
		case doc == nil:
			return p.listBlocks(cli.WithHint(fmt.Errorf("the Block %s does not exist", ref), "run \"ztctl get blocks\" to list the Blocks"))
		case !(&spec.Document{Document: doc}).ByOperator():
			return cli.WithHint(fmt.Errorf("cannot remove the Block %s with this command because the Block is defined in spec files", ref), "remove the Block from the files, then run \"ztctl apply\"")
		}
		req := &ztv1.UnblockRequest{Namespace: ref.Namespace, Name: ref.Name, IdempotencyKey: idempotencyKey}
		resp, err := app.Mutate(ctx, a.App, c.Unblock, req)
		if err != nil {
			return err
		}
		if doc != nil {
			if a.Settings.Output == "table" {
				fmt.Fprintf(a.Out, "Block %s was removed; its rule was: %s\n", ref, app.Printable(spec.DescribeBlock(doc.GetBlock(), ref.Namespace)))
			}
			a.noteOtherBlocks(p, &spec.Document{Document: doc})
		}
		return proxywait.Await(ctx, a.App, c, w, "unblock", resp)
	})
}
