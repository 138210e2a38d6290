package oidcclient

import (
	"context"
	"errors"
	"strings"
	"testing"
)

func TestClaims(t *testing.T) {
	c := offlineClient()
	// Each case names a part of the expected error for an ID token and for a logout token, or "" for a valid token.
	for _, test := range []struct {
		change     claimSet
		id, logout string
	}{
		{nil, "", ""},
		{claimSet{"iss": "accounts.google.com"}, "", ""},
		{claimSet{"iss": googleIssuer + "/"}, "issuer", "issuer"},
		{claimSet{"iss": nil, "ISS": googleIssuer}, "issuer", "issuer"},
		{claimSet{"aud": []string{"edge"}}, "", ""},
		{claimSet{"aud": "other"}, "aud", "aud"},
		{claimSet{"aud": []string{"edge", "api"}}, "azp", ""},
		{claimSet{"aud": []string{"edge", "api"}, "azp": "edge"}, "", ""},
		{claimSet{"azp": "other"}, "issued to", "issued to"},
		{claimSet{"azp": 1}, "azp", "azp"},
		{claimSet{"exp": epoch - 29.0}, "", ""},
		{claimSet{"exp": epoch - 30}, "expired", "expired"},
		{claimSet{"exp": nil}, "exp", ""},
		{claimSet{"exp": "soon"}, "exp", "exp"},
		{claimSet{"exp": 1e300}, "exp", "exp"},
		{claimSet{"iat": nil}, "iat", "iat"},
		{claimSet{"iat": epoch + 30}, "", ""},
		{claimSet{"iat": epoch + 31}, "future", "future"},
		{claimSet{"iat": epoch - 329}, "", ""},
		{claimSet{"iat": epoch - 330}, "", "minutes ago"},
		{claimSet{"nbf": epoch + 31}, "future", "future"},
		{claimSet{"auth_time": epoch + 31}, "future", "future"},
		{claimSet{"sub": nil}, "sub", "neither"},
		{claimSet{"sub": "", "sid": "s"}, "sub", ""},
		{claimSet{"sub": strings.Repeat("x", maxIdentifier+1)}, "sub", "sub"},
		{claimSet{"sid": 7}, "sid", "sid"},
		{claimSet{"nonce": "other"}, "nonce", "nonce"},
		{claimSet{"nonce": ""}, "nonce", "nonce"},
		{claimSet{"nonce": nil}, "nonce", ""},
		{claimSet{"jti": nil}, "", "jti"},
		{claimSet{"events": nil}, "", "events"},
		{claimSet{"events": claimSet{logoutEvent: true}}, "", "events"},
		{logoutClaims, "logout token", ""},
	} {
		check := func(kind string, err error, want string) {
			if (want == "") != (err == nil) || err != nil && (!errors.Is(err, ErrInvalidToken) || !strings.Contains(err.Error(), want)) {
				t.Errorf("%s with %.80v: got the error %v, want %q", kind, test.change, err, want)
			}
		}
		_, err := c.validateIDToken(t.Context(), signed(payload(idClaims, test.change)), "n")
		check("ID token", err, test.id)
		_, err = c.ValidateLogoutToken(t.Context(), signed(payload(logoutClaims, test.change)))
		check("logout token", err, test.logout)
	}
}

func TestSignature(t *testing.T) {
	c := offlineClient()
	_, err := c.validateIDToken(t.Context(), signed(payload(idClaims))+"x", "n")
	wantClass(t, err, ErrInvalidToken)
	_, err = c.ValidateLogoutToken(t.Context(), signed(payload(logoutClaims))+"x")
	wantClass(t, err, ErrInvalidToken)
	c.Verify = func(context.Context, string) error { return context.DeadlineExceeded }
	_, err = c.ValidateLogoutToken(t.Context(), signed(payload(logoutClaims)))
	wantClass(t, err, ErrUnavailable)
	_, err = c.ValidateLogoutToken(t.Context(), signed(payload())) // invalid claims never reach Verify
	wantClass(t, err, ErrInvalidToken)
}
