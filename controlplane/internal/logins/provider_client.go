package logins

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/internal/oidcclient"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/tokens"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/secret"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/store/state"
)

var defaultScopes = []string{"profile", "email"}

// client returns the OpenID Connect client of a gateway, without its secret.
func (m *Manager) client(g *gateway) oidcclient.Client {
	now := m.cfg.Now()
	ix, _ := g.view.Index.WithoutExpired(now) // an expired Exception must not apply
	c := oidcclient.Client{
		Issuer: g.provider.Issuer, ID: g.login.GetClient(), RedirectURL: g.origins[g.login.GetHost()] + logintoken.CallbackPath,
		Scopes: g.login.GetScopes(), Cache: &m.discovery, HTTP: m.cfg.Tokens.Client(ix, g.provider),
		AllowHTTP: ix.AllowsPlainHTTP(g.provider.Name, now), ClockSkew: g.provider.ClockSkew, Now: m.cfg.Now,
		Verify: func(ctx context.Context, token string) error {
			err := m.cfg.Tokens.VerifySignature(ctx, ix, g.provider, token)
			if errors.Is(err, tokens.ErrNoKeys) {
				return fmt.Errorf("%w: %w", oidcclient.ErrUnavailable, err)
			}
			return err
		},
	}
	if len(c.Scopes) == 0 {
		c.Scopes = defaultScopes
	}
	return c
}

// authenticatedClient is like client, but includes the client's secret if the gateway has one.
func (m *Manager) authenticatedClient(ctx context.Context, st *state.State, g *gateway) (oidcclient.Client, error) {
	c := m.client(g)
	if g.login.GetCredential() == "" {
		return c, nil
	}
	ref := spec.Ref{Namespace: g.ref.Namespace, Name: g.login.GetCredential()}
	credential, ok := g.view.Index.Credential(ref)
	if !ok || credential.Type != spec.CredentialLoginClient {
		return c, fmt.Errorf("there is no loginClient Credential %s", ref)
	}
	stored := credentials.Usable(st, g.view.Index, ref)
	if stored == nil {
		_, hint := credentials.Missing(st, g.view.Index, credential)
		return c, fmt.Errorf("credential %s has no value; %s", ref, hint)
	}
	value, err := m.cfg.Keyring.Open(st, stored)
	if err != nil {
		return c, err
	}
	guard := secretGuard{next: c.HTTP.Transport, credential: ref, hosts: credential.Hosts, unbound: credentials.FitOf(st, g.view.Index, ref).Unbound}
	metadata, err := c.Metadata(ctx)
	if err != nil {
		return c, err
	}
	if req, err := http.NewRequestWithContext(ctx, http.MethodPost, metadata.Token, nil); err == nil {
		if err := guard.check(req); err != nil { // the transport's error would look like an outage
			return c, err
		}
	}
	guarded := *c.HTTP // a discovery request may still be using the original in the background
	guarded.Transport = guard
	c.Secret, c.HTTP = secret.New(value), &guarded
	return c, nil
}

// secretGuard keeps a client secret from any host that its Credential does not list, or for which it was not set. The
// provider's discovery document chooses the endpoints, and can change at any time. Every POST request carries the secret.
type secretGuard struct {
	next       http.RoundTripper
	credential spec.Ref
	hosts      []string
	unbound    []string // the hosts that were added after the secret was set
}

func (g secretGuard) check(req *http.Request) error {
	switch host := strings.ToLower(req.URL.Hostname()); {
	case req.Method != http.MethodPost:
	case spec.HostsCover(g.unbound, host):
		return fmt.Errorf("the provider's token endpoint is on %s, which was added to credential %s after its value was set; "+
			"set the value again", host, g.credential)
	case !spec.HostsCover(g.hosts, host):
		return fmt.Errorf("the provider's token endpoint is on %s, which credential %s does not list in its hosts; "+
			"add the host and set the value again", host, g.credential)
	}
	return nil
}

func (g secretGuard) RoundTrip(req *http.Request) (*http.Response, error) {
	if err := g.check(req); err != nil {
		return nil, errors.Join(err, req.Body.Close())
	}
	return g.next.RoundTrip(req)
}

const probeTimeout = 5 * time.Second

// Probe returns an error if this server cannot use the identity provider of a gateway's login. It reads the discovery
// document without the cache, which would hide an Exception that has expired since the last login. It sends no secret.
// A nil Manager finds no problem.
func (m *Manager) Probe(ctx context.Context, v *view.View, ref spec.Ref) error {
	login, p := loginOf(v, ref)
	if m == nil || login == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	c := m.client(&gateway{view: v, login: login, provider: p})
	c.Cache = &oidcclient.Cache{}
	_, err := c.Metadata(ctx)
	return err
}
