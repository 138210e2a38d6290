package oidcclient

import (
	"errors"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
)

func TestEndSession(t *testing.T) {
	f, ctx := newFixture(t, demoidp.Config{}), t.Context()
	login := f.login(Request{})
	page := must(f.browser.Open(must(f.EndSessionURL(ctx, login.IDToken, signedOut, "s"))))
	if page.URL.String() != signedOut+"?state=s" || f.idp.Sessions("anna") != nil {
		t.Errorf("the sign-out ended at %s with the sessions %q", page, f.idp.Sessions("anna"))
	}

	f = newFixture(t, demoidp.Config{NoEndSession: true, NoSessionIDs: true, NoRefreshTokens: true})
	if login := f.login(Request{}); login.Identity.SessionID != "" || login.RefreshToken != "" {
		t.Error("the login has a session ID or a refresh token")
	}
	_, err := f.EndSessionURL(ctx, "", "", "")
	wantClass(t, err, errors.ErrUnsupported)
}

func TestLogoutToken(t *testing.T) {
	f := newFixture(t, demoidp.Config{})
	got := must(f.ValidateLogoutToken(t.Context(), f.idp.LogoutToken("edge", "anna", "s1")))
	want := Logout{Subject: "anna", SessionID: "s1", IssuedAt: f.Now(), ID: got.ID, Expires: f.Now().Add(330 * time.Second)}
	if diff := cmp.Diff(want, got); diff != "" || got.ID == "" {
		t.Errorf("got the ID %q; logout (-want +got):\n%s", got.ID, diff)
	}
}
