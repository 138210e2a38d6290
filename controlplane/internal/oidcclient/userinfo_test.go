package oidcclient

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
)

func TestUserInfo(t *testing.T) {
	f, ctx := newFixture(t, demoidp.Config{NoIDTokenOnRefresh: true}), t.Context()
	login := must(f.Refresh(ctx, f.login(Request{}).RefreshToken, "anna"))
	if login.Identity != nil {
		t.Error("a refresh without an ID token returned an identity")
	}
	if diff := cmp.Diff([]any{"staff"}, must(f.UserInfo(ctx, login.AccessToken, "anna"))["groups"]); diff != "" {
		t.Errorf("groups (-want +got):\n%s", diff)
	}
	_, err := f.UserInfo(ctx, login.AccessToken, "ben")
	wantClass(t, err, ErrRejected)
	_, err = f.UserInfo(ctx, "opaque", "anna")
	wantClass(t, err, ErrMisconfigured)
	signed := f.idp.Sign(map[string]any{"iss": f.Issuer, "aud": "edge", "sub": "anna"})
	for body, want := range map[string]error{signed: nil, signed + "AA": ErrInvalidToken, "null": ErrUnavailable, "<html>": ErrUnavailable} {
		f.idp.Fail(demoidp.UserInfo, respond(200, body))
		_, err = f.UserInfo(ctx, login.AccessToken, "anna")
		wantClass(t, err, want)
	}
}
