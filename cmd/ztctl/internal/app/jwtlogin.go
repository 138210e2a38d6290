package app

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/wire/errinfo"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// LoginTarget identifies the cluster to log in to.
type LoginTarget struct {
	client.LoginTarget
	Context string // name of the context that supplied the target, if any
}

// LoginTarget returns the cluster to log in to, identified by a server address and a root pin. Empty
// arguments default to ZTCTL_SERVER and ZTCTL_PIN. If both the address and the pin are still empty,
// LoginTarget uses the selected context.
func (a *App) LoginTarget(server, pin string) (LoginTarget, error) {
	server, pin = cmp.Or(server, a.Settings.Server), cmp.Or(pin, a.Settings.Pin)
	if server == "" && pin == "" {
		x, err := a.CurrentContext()
		if err != nil {
			return LoginTarget{}, cli.WithHint(errors.New("no server address was given, and no saved context provides one"), "for your first login, run \"ztctl login SERVER --pin PIN\"; an admin can look up the pin with \"ztctl ca status\"")
		}
		roots, err := identity.ParsePEM([]byte(x.Roots))
		if err != nil {
			return LoginTarget{}, fmt.Errorf("context %q: roots: %w", x.Name, err)
		}
		servers := client.KnownServers(x, client.DefaultCacheDir())
		return LoginTarget{client.LoginTarget{Servers: servers, TrustDomain: x.TrustDomain, Roots: roots}, x.Name}, nil
	}
	if server == "" || pin == "" {
		return LoginTarget{}, cli.WithHint(errors.New("login requires both a server address and the pin of the cluster's root certificate"), "run \"ztctl login SERVER --pin PIN\"; an admin can look up the pin with \"ztctl ca status\"")
	}
	p, err := identity.ParsePin(pin)
	if err != nil {
		return LoginTarget{}, err
	}
	return LoginTarget{LoginTarget: client.LoginTarget{Servers: strings.Split(server, ","), Pin: p}}, nil
}

// LogIn obtains a JWT from the token source and exchanges the JWT for a credential. It converts any failure
// to a user-facing error.
func (a *App) LogIn(ctx context.Context, to LoginTarget, source client.TokenSource) (identity.Context, *ztv1.LoginResponse, error) {
	var token string
	x, resp, err := client.Login(ctx, to.LoginTarget, func(ctx context.Context, c ztv1.AdminServiceClient, nonce string) (_ string, err error) {
		token, err = source(ctx, c, nonce)
		return token, err
	}, a.ClientOptions())
	if status.Code(err) == codes.PermissionDenied && hasGroupOverage(token) {
		return x, resp, cli.WithHint(errors.New("the servers rejected the login, and your JWT lists no groups because you belong to too many (group overage)"),
			"ask an admin to use application roles in Mesh.adminLogins, or to limit the groups claim to the groups that are assigned to the application")
	}
	return x, resp, a.ExplainError(explainLogin(err))
}

// hasGroupOverage reports whether a JWT has a reference instead of its groups claim. It does not verify the JWT.
func hasGroupOverage(token string) bool {
	_, rest, _ := strings.Cut(token, ".")
	encoded, _, _ := strings.Cut(rest, ".")
	payload, err := base64.RawURLEncoding.DecodeString(encoded)
	var claims map[string]any
	return err == nil && json.Unmarshal(payload, &claims) == nil && policy.Claim{Path: []string{"groups"}}.IsOverage(claims)
}

// explainLogin converts a login rejection or an identity provider failure to a user-facing error. It returns
// other errors unchanged.
func explainLogin(err error) error {
	st := status.Convert(err)
	switch {
	case st.Code() == codes.PermissionDenied:
		return cli.WithHint(errors.New("the servers rejected the login"), "check that Mesh.adminLogins includes you, and that the JWT is unexpired and has the "+
			"right audience; an admin can see the reason with \"ztctl log refusals\"")
	case errinfo.ProviderUnavailable.Matches(err):
		return errors.New(st.Message())
	}
	return err
}

// environmentLogin logs in with ZTCTL_TOKEN and returns the resulting context without saving it. The login
// happens at most once per command.
func (a *App) environmentLogin() (identity.Context, error) {
	if a.loggedIn.Name == "" {
		if a.Settings.Server == "" || a.Settings.Pin == "" {
			return a.loggedIn, cli.WithHint(errors.New("ZTCTL_TOKEN requires ZTCTL_SERVER and ZTCTL_PIN"), "see \"ztctl login --help\"")
		}
		to, err := a.LoginTarget("", "")
		if err != nil {
			return a.loggedIn, err
		}
		x, _, err := a.LogIn(a.Running, to, func(context.Context, ztv1.AdminServiceClient, string) (string, error) { return a.Settings.Token, nil })
		if err != nil {
			return x, err
		}
		a.loggedIn = x
	}
	return a.loggedIn, nil
}
