package accesscmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/net/openid"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// loginOptions are the flags of ztctl login.
type loginOptions struct {
	pin, provider, tokenFile, name string
	device, browser                bool
	gateway                        gatewayOptions
}

func (a runner) newLogin() *cobra.Command {
	var o loginOptions
	cmd := &cobra.Command{
		Use:   "login [SERVER]",
		Short: "Log in through your identity provider to get a short-lived credential",
		Long: `login authenticates you with an identity provider listed in Mesh.adminLogins. It
opens your browser. Without a display, it lets you log in on another device, or
prints a URL if the provider rejects that. --device and --browser choose a method.
The resulting credential is valid for 8 hours by default. login saves it as a
context and switches to that context.

The first time you log in, specify a server (the host:port of its admin port)
and the pin of the cluster's root certificate, which "ztctl ca status" shows.
Later logins read both values from the current context.

A pipeline that already has a JWT does not need to run login. If ZTCTL_SERVER,
ZTCTL_PIN and ZTCTL_TOKEN are set, every command logs in automatically and does
not save the credential.

With --gateway, login instead logs you in at a gateway, for "ztctl connect" and
"ztctl access". Those commands also log you in themselves when necessary.`,
		Example: `  ztctl login zt-1.example:7400 --pin PIN
  ztctl login
  ztctl login --device
  ztctl login --browser
  ztctl login --token-file token.jwt
  ztctl login --gateway login.corp.example`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			server := ""
			if len(args) == 1 {
				server = args[0]
			}
			switch admin := server != "" || o != (loginOptions{gateway: o.gateway}); {
			case admin && o.gateway != gatewayOptions{}:
				return errors.New("--gateway, --ca-file and --no-browser cannot be combined with a server or with the flags of an admin login")
			case o.device && o.browser:
				return cli.WithHint(errors.New("--device and --browser cannot be combined"), "pass only one of them")
			case !admin && (o.gateway != gatewayOptions{} || a.Settings.Server == "" && a.usesOnlyGateway()):
				return a.loginToGateway(cmd.Context(), o.gateway)
			}
			return a.login(cmd.Context(), server, o)
		},
	}
	f := cmd.Flags()
	f.StringVar(&o.pin, "pin", "", "SHA-256 hash of the cluster's root public key, as 64 hex digits")
	f.StringVar(&o.provider, "provider", "", "`NAME` of the IdentityProvider to use, if there are several")
	f.BoolVar(&o.device, "device", false, "log in on another device")
	f.BoolVar(&o.browser, "browser", false, "log in with a browser that can reach this machine, even if there is no display")
	f.StringVar(&o.tokenFile, "token-file", "", "`FILE` that contains an existing JWT to log in with, or - for stdin")
	f.StringVar(&o.name, "name", "", "`NAME` of the context to save (default: login@TRUST-DOMAIN)")
	o.gateway.flags(cmd)
	return cmd
}

func (a runner) login(ctx context.Context, server string, o loginOptions) error {
	to, err := a.LoginTarget(server, o.pin)
	if err != nil {
		return err
	}
	token := a.Settings.Token
	if o.tokenFile != "" {
		if token, err = a.readToken(o.tokenFile); err != nil {
			return err
		}
	}
	x, resp, err := a.LogIn(ctx, to, func(ctx context.Context, c ztv1.AdminServiceClient, nonce string) (string, error) {
		if token != "" {
			return token, nil
		}
		return a.askProvider(ctx, c, nonce, o)
	})
	if err != nil {
		return err
	}
	if err := a.editContexts(func(all *identity.Contexts) error {
		x.Name = cmp.Or(o.name, x.Name)
		if old, ok := all.Find(to.Context); ok && to.Context != "" && o.name == "" && client.IsLogin(old) {
			x.Name = old.Name
		}
		if old, exists := all.Find(x.Name); exists && !client.IsLogin(old) {
			return cli.WithHint(fmt.Errorf("context %q contains a long-lived credential, which login will not overwrite", x.Name), "use --name to save the login under a different context name")
		}
		all.Put(x)
		all.Current = x.Name
		return nil
	}); err != nil {
		return err
	}
	output := struct {
		Context    string    `json:"context"`
		Name       string    `json:"name"`
		Role       string    `json:"role"`
		Namespaces []string  `json:"namespaces,omitempty"`
		Expires    time.Time `json:"expires"`
	}{x.Name, resp.Name, resp.Role, resp.Namespaces, resp.NotAfter.AsTime()}
	return a.Print(output, func() error {
		a.Note("%s has the role %s until %s", resp.Name, strings.TrimSpace(resp.Role+" "+strings.Join(resp.Namespaces, ",")), localTime(output.Expires))
		a.Note("the current context is %q", x.Name)
		return nil
	})
}

// maxToken is the maximum size of a JWT, in bytes.
const maxToken = 16 << 10

// readToken reads a JWT from the file at path, or from stdin if path is "-".
func (a runner) readToken(path string) (string, error) {
	in := a.In
	if path != "-" {
		f, err := os.Open(path)
		if err != nil {
			return "", err
		}
		defer f.Close()
		in = f
	}
	raw, err := io.ReadAll(io.LimitReader(in, maxToken+1))
	token := strings.TrimSpace(string(raw))
	switch {
	case err != nil:
		return "", err
	case len(raw) > maxToken || strings.Count(token, ".") != 2:
		return "", fmt.Errorf("%s does not contain a JSON Web Token", path)
	}
	return token, nil
}

// askProvider runs an interactive login with an identity provider and returns the resulting JWT.
func (a runner) askProvider(ctx context.Context, c ztv1.AdminServiceClient, nonce string, o loginOptions) (string, error) {
	resp, err := app.Call(ctx, a.App, c.ListLogins, &ztv1.ListLoginsRequest{})
	if err != nil {
		return "", err
	}
	var names []string
	var chosen *ztv1.LoginProvider
	for _, p := range resp.Providers {
		if p.LoginClient != "" {
			names = append(names, p.Name)
			if o.provider == "" || o.provider == p.Name {
				chosen = p
			}
		}
	}
	switch {
	case len(names) == 0:
		return "", cli.WithHint(errors.New("interactive login is not configured for this cluster"), "ask an admin to set adminLogins in the Mesh and loginClient in an "+
			"IdentityProvider; to log in from a pipeline, use --token-file")
	case chosen == nil:
		return "", fmt.Errorf("provider %q is not available for login; the available providers are %s", o.provider, strings.Join(names, ", "))
	case o.provider == "" && len(names) > 1:
		return "", cli.WithHint(errors.New("no identity provider was selected, and the cluster has more than one"), "choose a provider with --provider %s", strings.Join(names, "|"))
	}
	return a.runLogin(ctx, chosen, nonce, o)
}

// runLogin runs the login flow that the flags and the machine call for, and returns the resulting JWT.
func (a runner) runLogin(ctx context.Context, p *ztv1.LoginProvider, nonce string, o loginOptions) (string, error) {
	l := openid.Login{
		Issuer: p.Issuer, Client: p.LoginClient, Secret: p.LoginClientSecret, Redirect: p.LoginRedirect, Nonce: nonce,
		Device: o.device || a.Browse == nil && !o.browser, Open: a.Browse, Tell: func(text string) { a.Note("%s", app.Printable(text)) },
	}
	token, err := l.Token(ctx)
	if errors.Is(err, openid.ErrNoDevice) && !o.device {
		l.Tell(err.Error())
		l.Device = false // the user can forward the callback port to a machine that has a browser
		token, err = l.Token(ctx)
	}
	switch {
	case errors.Is(err, openid.ErrNoDevice):
		return "", cli.WithHint(err, "run \"ztctl login --browser\", or ask an admin to enable the device authorization flow for client %s", app.Printable(p.LoginClient))
	case errors.Is(err, openid.ErrClientSecret):
		return "", cli.WithHint(err, "ask an admin to register %s as a public client; for Google, set loginClientSecret in the IdentityProvider %s", app.Printable(p.LoginClient), p.Name)
	}
	return token, err
}
