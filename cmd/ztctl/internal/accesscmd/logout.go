package accesscmd

import (
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/proxywait"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/shell"
	"github.com/ztmesh/ztmesh/identity"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a runner) newLogout() *cobra.Command {
	var o gatewayOptions
	var w proxywait.Options
	cmd := &cobra.Command{
		Use: "logout", Short: "Log out before your credential expires", Args: cobra.NoArgs,
		Long: `logout revokes your login. It also revokes the join tokens and temporary admins
that you created with this login or any other, and removes the context that
login saved.

With --gateway, or if you have no context, logout instead ends your login at a
gateway. Your open connections through that gateway end too. The exit code is 4
if an instance of the gateway has not confirmed the logout after --timeout, or
after 20 seconds at the most.`,
		Example: "  ztctl logout\n  ztctl logout --context login@shop.example\n  ztctl logout --gateway login.corp.example",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if o != (gatewayOptions{}) || a.usesOnlyGateway() {
				return a.logoutFromGateway(cmd.Context(), o, w)
			}
			return a.logout(cmd.Context())
		},
	}
	o.addressFlags(cmd)
	w.Flags(cmd)
	return cmd
}

func (a runner) logout(ctx context.Context) error {
	a.Settings.Token = "" // logout applies to a saved context, so ignore ZTCTL_TOKEN
	x, err := a.CurrentContext()
	if err != nil {
		return err
	}
	if !client.IsLogin(x) {
		return cli.WithHint(fmt.Errorf("context %q was not created by a login", x.Name), "to remove the context, run: ztctl context remove %s", shell.Quote(x.Name))
	}
	if a.checkCredential(x) != nil {
		a.Note("the login has expired, so any join tokens that you created stay valid; to revoke them, log in and log out again")
	} else {
		err := a.WithClient(func(c *client.Client) error {
			_, err := c.Logout(ctx, &ztv1.LogoutRequest{}, client.NoRetry())
			if status.Code(err) == codes.PermissionDenied {
				return nil // the servers have already revoked the login
			}
			return a.ExplainError(err)
		})
		if err != nil {
			return cli.WithHint(err, "to delete the credential locally and let it expire on its own, run: ztctl context remove %s", shell.Quote(x.Name))
		}
	}
	return a.editContexts(func(all *identity.Contexts) error {
		all.Remove(x.Name)
		a.Note("logged out; context %q was removed", x.Name)
		if i := slices.IndexFunc(all.Contexts, func(o identity.Context) bool { return o.TrustDomain == x.TrustDomain }); i >= 0 {
			a.Note("to continue with another credential, run: ztctl context use %s", shell.Quote(all.Contexts[i].Name))
		}
		return nil
	})
}
