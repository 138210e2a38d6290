package clustercmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a runner) newKey() *cobra.Command {
	cmd := &cobra.Command{
		Use: "key", Short: "Manage the servers' key-encryption key", Args: cli.KnownCommand, RunE: app.ShowHelp,
		Long: `The key-encryption key (KEK) encrypts the root certificate's private key and
each server's data keys. Each server reads its KEKs from the source given by its
--kek flag. These commands identify keys by ID and never display a key.

  ztctl key rotate    Switch to another key without downtime.
  ztctl key status    Check whether anything is still encrypted with an old key.
  ztctl key drop ID   Remove an old key from the servers' key files.

You need the old key to restore older backups, so keep a copy of it for as long
as you keep those backups.`,
		Example: `  ztctl key rotate --dry-run
  ztctl key status`,
	}
	cmd.AddCommand(a.newKeyStatus(), a.newKeyRotate(), a.newKeyDrop())
	return cmd
}

func (a runner) newKeyStatus() *cobra.Command {
	return &cobra.Command{
		Use: "status", Short: "Show each server's encryption keys and which keys are in use", Args: cobra.NoArgs,
		Long: `status shows the current key-encryption key and the keys that it replaced. For
each server, it shows the key source, the IDs of the available keys, and
anything that is still encrypted with an old key.

Data keys are numbered. The DATA column shows the server's current data key,
followed by the oldest data key that the server's log or snapshots still need.
Old data keys are removed automatically as the log is compacted.`,
		Example: "  ztctl key status\n  ztctl key status -o json",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.WithClient(func(c *client.Client) error {
				resp, err := app.Call(cmd.Context(), a.App, c.GetKeys, &ztv1.GetKeysRequest{})
				if err != nil {
					return err
				}
				return a.Print(resp, func() error { return a.printKeys(resp.Current, resp.Retired, resp.Servers) })
			})
		},
	}
}

func (a runner) printKeys(current string, replaced []string, servers []*ztv1.ServerKeys) error {
	fmt.Fprintf(a.Out, "current key: %s\n", app.Printable(current))
	if len(replaced) > 0 {
		fmt.Fprintf(a.Out, "replaced:    %s\n", app.Printable(strings.Join(replaced, ", ")))
	}
	var rows [][]string
	for _, s := range servers {
		dataKeys := app.NumberOrEmpty(uint64(s.DataKey))
		if s.OldestDataKey < s.DataKey {
			dataKeys += " (from " + app.NumberOrEmpty(uint64(s.OldestDataKey)) + ")"
		}
		rows = append(rows, []string{s.Server, s.Source, strings.Join(s.KeyIds, ","), dataKeys, keyState(current, s)})
	}
	return a.PrintTable("SERVER SOURCE KEYS DATA STATE", rows)
}

// keyState returns "ok" if the server has fully switched to the current key. Otherwise it returns a
// description of the remaining problem.
func keyState(current string, s *ztv1.ServerKeys) string {
	switch {
	case s.Error != "":
		return s.Error
	case s.SourceError != "":
		return s.SourceError
	case !slices.Contains(s.KeyIds, current):
		return "does not have the current key"
	case s.DataKeysSealedBy != current:
		return "data keys are encrypted with " + s.DataKeysSealedBy
	case s.RootCopySealedBy != "" && s.RootCopySealedBy != current:
		return "its copy of the root key is encrypted with " + s.RootCopySealedBy
	}
	return "ok"
}

func (a runner) newKeyRotate() *cobra.Command {
	req := &ztv1.RotateKeyRequest{}
	var timeout time.Duration
	cmd := &cobra.Command{
		Use: "rotate", Short: "Switch to another key-encryption key", Args: cobra.NoArgs,
		Long: `rotate re-encrypts the root certificate's private key with another
key-encryption key, and waits until every server has switched its stored data to
that key. The cluster keeps running during the rotation.

If the servers read their keys from files, rotate generates a new key and sends
it to every server. For other key sources, first add a new key next to the
current key in every server's source. If the source is the environment, restart
the servers one at a time. rotate then selects the key that has not been used
before, or the key given with --to.

If a server would be unable to decrypt its data after the rotation, rotate
reports that server and changes nothing. The old key remains in place until you
run "ztctl key drop".

This command requires the admin role.`,
		Example: "  ztctl key rotate --dry-run\n  ztctl key rotate\n  ztctl key rotate --to 5f0c7e2a9b1d4c6e",
		RunE:    func(cmd *cobra.Command, _ []string) error { return a.rotateKey(cmd.Context(), req, timeout) },
	}
	f := cmd.Flags()
	f.StringVar(&req.To, "to", "", "`ID` of the key to switch to (default: the servers' unused key, or a newly generated key)")
	f.BoolVar(&req.DryRun, "dry-run", false, "show the planned rotation without changing anything")
	f.DurationVar(&timeout, "timeout", time.Minute, "how long to wait for the servers")
	app.IdempotencyKeyFlag(cmd, &req.IdempotencyKey)
	return cmd
}

func (a runner) rotateKey(ctx context.Context, req *ztv1.RotateKeyRequest, timeout time.Duration) error {
	return a.WithClient(func(c *client.Client) error {
		if req.DryRun {
			resp, err := app.Call(ctx, a.App, c.RotateKey, req)
			if err != nil {
				return err
			}
			return a.Print(resp, func() error {
				to := "a new key, which would be sent to every server that needs it"
				if resp.To != "" {
					to = "key " + app.Printable(resp.To)
				}
				fmt.Fprintf(a.Out, "would switch from key %s to %s; nothing was changed\n", app.Printable(resp.From), to)
				return a.printKeys(resp.From, nil, resp.Servers)
			})
		}
		resp, err := app.Mutate(ctx, a.App, c.RotateKey, req)
		if err != nil {
			return err
		}
		a.Note("the root key is now encrypted with %s instead of %s", resp.To, resp.From)
		keys, err := a.awaitKeys(ctx, c, timeout)
		if keys == nil {
			return err
		}
		return errors.Join(a.Print(keys, func() error { return a.printKeys(keys.Current, keys.Retired, keys.Servers) }), err)
	})
}

// awaitKeys waits until every server has encrypted its stored data with the current key. It returns the last
// reported key state, or nil if no server responded.
func (a runner) awaitKeys(ctx context.Context, c *client.Client, timeout time.Duration) (*ztv1.GetKeysResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var last *ztv1.GetKeysResponse
	for {
		keys, err := app.Call(ctx, a.App, c.GetKeys, &ztv1.GetKeysRequest{})
		if err == nil {
			last = keys
			if !slices.ContainsFunc(keys.Servers, func(s *ztv1.ServerKeys) bool { return keyState(keys.Current, s) != "ok" }) {
				return last, nil
			}
		}
		if wait.Sleep(ctx, 200*time.Millisecond) != nil {
			return last, app.WithExitCode(app.ExitUnconfirmed, cli.WithHint(errors.New("some servers have not switched to the new key yet; they will switch as soon as they can"), "run \"ztctl key status\" to check the progress"))
		}
	}
}

func (a runner) newKeyDrop() *cobra.Command {
	req := &ztv1.DropKeyRequest{}
	var yes bool
	cmd := &cobra.Command{
		Use: "drop ID", Short: "Remove a replaced key from the servers' key files", Args: cobra.ExactArgs(1),
		Long: `drop removes a key-encryption key from the key files of all servers. If any
server might still have data that is encrypted with the key, drop reports that
server and removes nothing. If a server reads its keys from the environment or
from a command, you must remove the key from that source yourself.

You need the key to restore older backups, so keep a copy of it for as long as
you keep those backups. In a terminal, drop asks for confirmation unless you
pass --yes.

This command requires the admin role.`,
		Example: "  ztctl key drop 5f0c7e2a9b1d4c6e --dry-run\n  ztctl key drop 5f0c7e2a9b1d4c6e",
		RunE: func(cmd *cobra.Command, args []string) error {
			req.KeyId = args[0]
			return a.dropKey(cmd.Context(), req, yes)
		},
	}
	cmd.Flags().BoolVar(&req.DryRun, "dry-run", false, "only check whether the key can be removed")
	app.YesFlag(cmd, &yes)
	app.IdempotencyKeyFlag(cmd, &req.IdempotencyKey)
	return cmd
}

func (a runner) dropKey(ctx context.Context, req *ztv1.DropKeyRequest, yes bool) error {
	return a.WithClient(func(c *client.Client) error {
		if req.DryRun {
			resp, err := app.Call(ctx, a.App, c.DropKey, req)
			if err != nil {
				return err
			}
			return a.Print(resp, func() error {
				_, err := fmt.Fprintf(a.Out, "key %s can be dropped because no server needs it; nothing was changed\n", app.Printable(req.KeyId))
				return err
			})
		}
		if err := app.ConfirmErasure(ctx, yes, func() (string, error) {
			return fmt.Sprintf("this command erases key %s from the servers' key files; without a copy of the key, "+
				"you cannot restore the backups that it encrypts", req.KeyId), nil
		}); err != nil {
			return err
		}
		resp, err := app.Mutate(ctx, a.App, c.DropKey, req)
		if err != nil {
			return err
		}
		a.Note("key %s was dropped; you still need it to restore older backups", req.KeyId)
		for _, s := range resp.Servers {
			if slices.Contains(s.KeyIds, req.KeyId) {
				a.Note("server %s still reads the key from %s; remove the key from that source", s.Server, s.Source)
			}
		}
		return a.Print(resp, func() error { return nil })
	})
}
