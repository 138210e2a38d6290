package oidcclient

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"net/http"
)

// UserInfo returns the current claims of the user with the given access token and subject.
//
// Its error never wraps ErrRejected merely because the endpoint rejects the access token. Callers pass a token that the
// provider has just issued, so such a rejection means that the token is meant for another API.
func (c Client) UserInfo(ctx context.Context, accessToken, subject string) (map[string]any, error) {
	const name = "userinfo endpoint"
	m, err := c.Metadata(ctx)
	if err != nil {
		return nil, err
	}
	if m.UserInfo == "" {
		return nil, failure(errors.ErrUnsupported, "the provider has no %s", name)
	}
	switch resp, err := c.send(ctx, name, m.UserInfo, "Bearer "+accessToken, nil); {
	case err != nil:
		return nil, err
	case resp.status == http.StatusUnauthorized || resp.status == http.StatusForbidden:
		return nil, failure(ErrMisconfigured, "the %s rejected the access token with status %d; check the scopes of the client %q", name, resp.status, c.ID)
	case resp.status != http.StatusOK:
		return nil, resp.unexpected(name)
	default:
		return c.parseUserInfo(ctx, resp.body, subject)
	}
}

// parseUserInfo parses a JSON object or a signed JWT (OpenID Connect Core 1.0, section 5.3.2).
func (c Client) parseUserInfo(ctx context.Context, body []byte, subject string) (map[string]any, error) {
	var claims claimSet
	if json.Unmarshal(body, &claims) != nil {
		token := string(bytes.TrimSpace(body))
		var err error
		if claims, err = decode(token); err != nil {
			return nil, failure(ErrUnavailable, "the userinfo endpoint's response is neither a JSON object nor a JWT")
		}
		if err := c.conclude(ctx, token, c.checkParties(claims)); err != nil {
			return nil, err
		}
	}
	switch got := claims.text("sub"); got {
	case "":
		return nil, failure(ErrUnavailable, "the userinfo endpoint's response has no sub claim")
	case subject:
		return claims, nil
	default:
		return nil, failure(ErrRejected, "the userinfo endpoint describes another user")
	}
}
