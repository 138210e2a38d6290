package oidcclient

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
)

// offlineClient returns a client that sends no requests, and that accepts the signature "good".
func offlineClient() Client {
	return Client{
		Issuer: googleIssuer, ID: "edge", ClockSkew: 30 * time.Second, Now: func() time.Time { return time.Unix(epoch, 0) },
		Verify: func(_ context.Context, token string) error {
			if !strings.HasSuffix(token, ".good") {
				return errors.New("wrong signature")
			}
			return nil
		},
	}
}

func signed(payload []byte) string {
	return "e30." + base64.RawURLEncoding.EncodeToString(payload) + ".good"
}

// payload returns claims that both kinds of tokens need, with some changes. A nil value removes a claim.
func payload(changes ...claimSet) []byte {
	claims := claimSet{"iss": googleIssuer, "aud": "edge", "sub": "anna", "iat": epoch, "exp": epoch + 60}
	for _, change := range changes {
		maps.Copy(claims, change)
	}
	maps.DeleteFunc(claims, func(_ string, v any) bool { return v == nil })
	return must(json.Marshal(claims))
}

var (
	idClaims     = claimSet{"nonce": "n"}
	logoutClaims = claimSet{"jti": "j", "events": claimSet{logoutEvent: claimSet{}}}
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

func TestLogoutToken(t *testing.T) {
	f := newFixture(t, demoidp.Config{})
	got := must(f.ValidateLogoutToken(t.Context(), f.idp.LogoutToken("edge", "anna", "s1")))
	want := Logout{Subject: "anna", SessionID: "s1", IssuedAt: f.Now(), ID: got.ID, Expires: f.Now().Add(330 * time.Second)}
	if diff := cmp.Diff(want, got); diff != "" || got.ID == "" {
		t.Errorf("got the ID %q; logout (-want +got):\n%s", got.ID, diff)
	}
}
