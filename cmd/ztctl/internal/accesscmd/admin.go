package accesscmd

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
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/net/reach"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a runner) newAdmin() *cobra.Command {
	cmd := &cobra.Command{
		Use: "admin", Short: "Manage admins and their roles", Args: cli.KnownCommand,
		Long: `admin manages who can administer the cluster. Each person or pipeline has one of
three roles:

  - An admin can do everything.
  - An editor can change specs, join tokens and instances in some namespaces.
  - A viewer has read-only access.`,
		Example: "  ztctl admin add alice --role editor --namespaces shop --out alice.yaml\n  ztctl admin list",
		RunE:    app.ShowHelp,
	}
	cmd.AddCommand(a.newAdminAdd(), a.newAdminList(), a.newAdminRemove())
	return cmd
}

func (a runner) newAdminAdd() *cobra.Command {
	req := &ztv1.AddAdminRequest{}
	var out string
	var servers []string
	cmd := &cobra.Command{
		Use:   "add NAME --role admin|editor|viewer",
		Short: "Assign a role to someone and create their credential",
		Long: `add assigns a role to NAME.

With --out, add also generates a private key, requests a certificate for it, and
writes both to a file as a context (mode 0600). Send the file to NAME, who can
import it with "ztctl context import".

Without --out, add only changes the role of someone who already has a
credential.

If you use a login instead of a long-lived credential, the admins that you add
are temporary and end with your login. You can then reduce the permissions of
other admins, but you cannot extend them or issue credentials for them.`,
		Example: `  ztctl admin add alice --role editor --namespaces shop,billing --out alice.yaml
  ztctl admin add ci --role viewer --out ci.yaml
  ztctl admin add alice --role viewer`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			req.Name = args[0]
			if (req.Role == "editor") != (len(req.Namespaces) > 0) {
				return errors.New("--namespaces is required with --role editor and is not allowed with other roles")
			}
			for _, s := range servers {
				if err := reach.Admin.Check(s); err != nil {
					return fmt.Errorf("server %w", err)
				}
			}
			return a.addAdmin(cmd.Context(), req, out, servers)
		},
	}
	f := cmd.Flags()
	f.StringVar(&req.Role, "role", "", "`ROLE` to assign: admin, editor or viewer")
	f.StringSliceVar(&req.Namespaces, "namespaces", nil, "`NAMESPACE` that an editor can change; repeatable or comma-separated")
	f.StringVar(&out, "out", "", "write the context to this new `FILE` (mode 0600), or to stdout if FILE is -")
	f.StringSliceVar(&servers, "server", nil, "server address (`HOST:PORT`) to store in the new context; repeatable (default: the servers in your context)")
	app.IdempotencyKeyFlag(cmd, &req.IdempotencyKey)
	if err := cmd.MarkFlagRequired("role"); err != nil {
		panic(err) // the flag is defined above
	}
	app.CompleteFlag(cmd, "role", "admin", "editor", "viewer")
	return cmd
}

func (a runner) addAdmin(ctx context.Context, req *ztv1.AddAdminRequest, out string, servers []string) error {
	return a.WithClient(func(c *client.Client) error {
		var key identity.PrivateKey
		if out != "" {
			err := app.MustNotExist(out)
			if err != nil {
				return err
			}
			if key, err = identity.NewKey(); err != nil {
				return err
			}
			if req.Csr, err = identity.NewCSR(key); err != nil {
				return err
			}
		}
		resp, err := app.Mutate(ctx, a.App, c.AddAdmin, req)
		if err != nil {
			return err
		}
		if out != "" {
			like := c.Context()
			if servers != nil {
				like.Servers = servers
			}
			if err := a.writeAdminContext(out, like, req.Name, key, resp); err != nil {
				return fmt.Errorf("%s was assigned the role %s, but the credential could not be written: %w", req.Name, req.Role, err)
			}
			if out == "-" { // stdout must contain only the context
				return nil
			}
			a.Note("context for %s written to %s; the context's certificate expires on %s", req.Name, out, resp.NotAfter.AsTime().Format(time.DateOnly))
			if client.IsLogin(like) {
				a.Note("%s is temporary and ends with your login, at %s at the latest; to add a permanent admin, use a long-lived credential",
					req.Name, resp.NotAfter.AsTime().Local().Format("2006-01-02 15:04 MST"))
			}
		}
		return a.Print(&ztv1.AdminInfo{Name: req.Name, Role: req.Role, Namespaces: req.Namespaces}, func() error {
			a.Note("%s has the role %s", req.Name, strings.TrimSpace(req.Role+" "+strings.Join(req.Namespaces, ",")))
			return nil
		})
	})
}

// writeAdminContext writes a contexts file for another admin. It copies the trust domain and the server
// addresses from the current user's context.
func (a runner) writeAdminContext(path string, own identity.Context, name string, key identity.PrivateKey, issued *ztv1.AddAdminResponse) error {
	x, err := client.NewContext(own.TrustDomain, own.Servers, key, issued.Chain, issued.Roots)
	if err != nil {
		return err
	}
	x.Name = name + "@" + own.TrustDomain
	all := &identity.Contexts{}
	all.Put(x)
	if path != "-" {
		return identity.SaveContexts(path, all)
	}
	raw, err := all.Encode()
	if err == nil {
		_, err = a.Out.Write(raw)
	}
	return err
}

func (a runner) newAdminList() *cobra.Command {
	var stale bool
	cmd := &cobra.Command{
		Use: "list", Short: "List admins and their roles", Args: cobra.NoArgs,
		Long: `list shows each admin with a role. With -n, it omits the editors who cannot
change that namespace. The admin and viewer roles cover every namespace.`,
		Example: "  ztctl admin list -o json",
		RunE:    func(cmd *cobra.Command, _ []string) error { return a.listAdmins(cmd.Context(), stale) },
	}
	app.StaleFlag(cmd, &stale)
	return cmd
}

func (a runner) listAdmins(ctx context.Context, stale bool) error {
	return a.WithClient(func(c *client.Client) error {
		resp, err := app.Call(ctx, a.App, c.ListAdmins, &ztv1.ListAdminsRequest{Stale: stale})
		if err != nil {
			return err
		}
		resp.Admins = slices.DeleteFunc(resp.Admins, func(x *ztv1.AdminInfo) bool {
			return len(x.Namespaces) > 0 && !slices.ContainsFunc(x.Namespaces, a.InScope)
		})
		return a.Print(resp, func() error {
			a.PrintStaleness(resp.Staleness)
			var rows [][]string
			for _, x := range resp.Admins {
				until := ""
				if x.Expires != nil {
					until = x.Expires.AsTime().UTC().Format(time.RFC3339)
				}
				rows = append(rows, []string{x.Name, x.Role, strings.Join(x.Namespaces, ","), until, x.Login, x.AddedBy})
				if x.AnyKey {
					a.Note("the servers have not recorded a key for admin %s yet; the next credential "+
						"that this admin uses becomes the admin's only valid credential", x.Name)
				}
			}
			return a.PrintTable("NAME ROLE NAMESPACES UNTIL LOGIN ADDED-BY", rows)
		})
	})
}

func (a runner) newAdminRemove() *cobra.Command {
	req := &ztv1.RemoveAdminRequest{}
	cmd := &cobra.Command{
		Use: "remove NAME", Short: "Revoke all of an admin's permissions immediately", Args: cobra.ExactArgs(1),
		Example: "  ztctl admin remove alice",
		RunE: func(cmd *cobra.Command, args []string) error {
			req.Name = args[0]
			return a.WithClient(func(c *client.Client) error {
				if _, err := app.Mutate(cmd.Context(), a.App, c.RemoveAdmin, req); err != nil {
					return err
				}
				a.Note("admin %s was removed", req.Name)
				return nil
			})
		},
	}
	app.IdempotencyKeyFlag(cmd, &req.IdempotencyKey)
	return cmd
}
