package oidcclient

import (
	"cmp"
	"context"
	"crypto/subtle"
	"errors"
	"time"
)

// Identity is the content of a valid ID token. Only Subject and Claims are always set.
type Identity struct {
	Subject   string
	SessionID string
	ACR       string
	AMR       []string
	AuthTime  time.Time
	Claims    map[string]any // all claims, as encoding/json decodes them
}

// validateIDToken implements OpenID Connect Core 1.0, section 3.1.3.7. The nonce is empty for a refresh.
func (c Client) validateIDToken(ctx context.Context, token, nonce string) (*Identity, error) {
	s, problem := decode(token)
	if problem == nil {
		problem = cmp.Or(s.checkTypes(), s.require("sub", "exp", "iat"), c.checkParties(s), c.checkTimes(s), checkIDClaims(s, nonce))
	}
	if err := c.conclude(ctx, token, problem); err != nil {
		return nil, err
	}
	return &Identity{Subject: s.text("sub"), SessionID: s.text("sid"), ACR: s.text("acr"), AMR: s.list("amr"), AuthTime: s.date("auth_time"), Claims: s}, nil
}

func checkIDClaims(s claimSet, nonce string) error {
	switch {
	case s.announcesLogout():
		return errors.New("it is a logout token instead of an ID token")
	case len(s.list("aud")) > 1 && s.text("azp") == "":
		return errors.New("it has several audiences but no azp claim")
	case nonce != "" && subtle.ConstantTimeCompare([]byte(s.text("nonce")), []byte(nonce)) != 1:
		return errors.New("its nonce belongs to another login attempt")
	}
	return nil
}
