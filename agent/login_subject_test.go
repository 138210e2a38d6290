package agent_test

import (
	"net/http"
	"slices"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// checkSubjectClaim identifies users by oid, as Entra ID requires. The provider itself keeps using sub.
func (w loginWorld) checkSubjectClaim() {
	t := w.t
	const provider = "{issuer: $ISSUER, audiences: [api], jwks: {uri: $JWKS, ca: $CA}, claims: [{name: groups, kind: list}]"
	for _, name := range []string{"olga", "otto"} {
		u := edgetest.User(name, "staff")
		u.Claims = map[string]any{"oid": "oid-" + name}
		w.Provider.SetUser(u)
	}
	_, before := w.loggedIn("olga")
	w.Change(map[string]string{
		"IdentityProvider mesh/corp": provider + ", subjectClaim: oid}",
		"EdgeGateway edge/public":    edgetest.GatewaySpec("client: edge, recheck: 1s"),
		"Block mesh/otto":            "{users: {provider: corp, subjects: [oid-otto, id-olga]}, reason: r}",
	})
	w.ends(wikiURL, before)
	b := w.Network.Browser()
	if got := w.arrives(b, "olga", wikiURL+"/").Header.Get(logintoken.SubjectHeader); got != "oid-olga" {
		t.Errorf("the application received the subject %q", got)
	}
	cookie := edgetest.Cookie(b, wikiURL)
	w.shows(w.Visit(w.Network.Browser(), "otto", wikiURL), http.StatusForbidden, "blocked")
	without := w.Network.Browser()
	if page := w.Visit(without, "anna", wikiURL); page.Status == http.StatusOK || without.Cookies(wikiURL)[logintoken.Cookie] != "" {
		t.Errorf("a user without the claim arrived at %s", page)
	}

	w.Until("a recheck confirms the session", func() bool {
		list, _ := w.Admin().ListSessions(t.Context(), &ztv1.ListSessionsRequest{User: "oid-olga"}) // polling can exceed the rate limit
		return slices.ContainsFunc(list.GetSessions(), func(s *ztv1.Session) bool { return s.Checked.AsTime().After(s.Started.AsTime()) })
	})
	w.lasts(cookie)

	// A logout token without a session ID names the user only by sub.
	if resp := w.Send(http.MethodPost, loginURL+logintoken.BackChannelPath, "logout_token="+w.Provider.LogoutToken(edgetest.Client, "id-olga", ""),
		"Content-Type", "application/x-www-form-urlencoded"); resp.Status != http.StatusOK {
		t.Errorf("the logout token got %+v", resp)
	}
	w.ends(wikiURL, cookie)

	_, cookie = w.loggedIn("olga")
	w.Provider.SetUser(demoidp.User{Name: "olga", Subject: "id-olga", Groups: []string{"staff"}, Claims: map[string]any{"oid": "changed"}})
	w.ends(wikiURL, cookie)
	w.Change(map[string]string{"IdentityProvider mesh/corp": provider + "}"})
}
