package oidcclient

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"time"
)

// EndSessionURL returns the address at which a browser signs out of the provider. Each argument may be empty. Without
// the ID token, Keycloak asks the user to confirm, and Okta rejects the request. The return address must be registered
// at the provider.
func (c Client) EndSessionURL(ctx context.Context, idToken, returnTo, state string) (string, error) {
	m, err := c.Metadata(ctx)
	if err != nil {
		return "", err
	}
	if m.EndSession == "" {
		return "", failure(errors.ErrUnsupported, "the provider has no end-session endpoint")
	}
	return withQuery(m.EndSession, url.Values{
		"client_id": {c.ID}, "id_token_hint": {idToken}, "post_logout_redirect_uri": {returnTo}, "state": {state},
	}), nil
}

const (
	logoutEvent  = "http://schemas.openid.net/event/backchannel-logout"
	maxLogoutAge = 5 * time.Minute
)

// Logout is the content of a valid logout token. At least one of Subject and SessionID is set. Without SessionID, all
// of the user's sessions have ended.
type Logout struct {
	Subject   string
	SessionID string
	IssuedAt  time.Time
	// ID is the jti claim. To ignore a replayed token, remember its ID until Expires, after which it is invalid.
	ID      string
	Expires time.Time
}

// ValidateLogoutToken implements OpenID Connect Back-Channel Logout 1.0, section 2.6. It accepts a token without exp,
// because the specification did not require that claim at first. It does not detect replays.
func (c Client) ValidateLogoutToken(ctx context.Context, token string) (Logout, error) {
	s, problem := decode(token)
	if problem == nil {
		problem = cmp.Or(s.checkTypes(), s.require("iat", "jti"), c.checkParties(s), c.checkTimes(s), c.checkLogoutClaims(s))
	}
	if err := c.conclude(ctx, token, problem); err != nil {
		return Logout{}, err
	}
	return Logout{Subject: s.text("sub"), SessionID: s.text("sid"), IssuedAt: s.date("iat"), ID: s.text("jti"), Expires: c.staleAt(s)}, nil
}

func (c Client) checkLogoutClaims(s claimSet) error {
	switch {
	case !s.announcesLogout():
		return errors.New("its events claim has no back-channel logout event")
	case s.has("nonce"):
		return errors.New("it has a nonce, which a logout token must not have")
	case s.text("sub") == "" && s.text("sid") == "":
		return errors.New("it has neither a sub claim nor a sid claim")
	case !c.Now().Before(c.staleAt(s)):
		return fmt.Errorf("it was issued more than %.0f minutes ago", maxLogoutAge.Minutes())
	}
	return nil
}

func (c Client) staleAt(s claimSet) time.Time { return s.date("iat").Add(maxLogoutAge + c.ClockSkew) }

func (s claimSet) announcesLogout() bool {
	events, _ := s["events"].(map[string]any)
	_, ok := events[logoutEvent].(map[string]any)
	return ok
}
