package xds_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestPeopleLog checks that a gateway reports the same user as the application receives, whichever credentials a request
// combines.
func TestPeopleLog(t *testing.T) {
	t.Parallel()
	t.Run("full entries", func(t *testing.T) { testPeopleLog(t, false) })
	t.Run("short entries", func(t *testing.T) { testPeopleLog(t, true) })
}

func testPeopleLog(t *testing.T, optimizes bool) {
	t.Parallel()
	p, conf, idp := newPKI(t), xdstest.PublicConfig(), newSigner(t, "one")
	conf.Providers = []xds.Provider{xdstest.Provider("one", idp.jwks())}
	byName := xdstest.Provider("two", idp.jwks())
	byName.SubjectClaim = "name"
	conf.Providers = append(conf.Providers, byName)
	c := newControl(t, p)
	c.people, c.optimizes = true, optimizes
	m := newPublicMesh(t, p, c, conf)
	m.acceptLogins()

	const open, closed = xdstest.BlogHost, xdstest.WikiHost // only the first host has an anonymous backend
	bearer, foreign := "Bearer "+idp.token(t, claims("sub", "bob"), nil), "https://other.corp.example"
	unsigned := func(host string) string {
		token := m.token(host, "alice")
		return token[:strings.LastIndex(token, ".")] + ".AAAA"
	}
	cookie := func(host string) string { return m.cookie(host, "alice", logintoken.EmailClaim, "a@corp.example") }
	var want []string
	for _, tt := range []struct {
		host             string
		headers          []string
		status           int
		received, logged string
	}{
		{open, []string{"Cookie", cookie(open), "Authorization", bearer}, 200, "alice", "alice a@corp.example"},
		{open, []string{logintoken.Header, unsigned(open), "Authorization", bearer}, 200, "bob", "bob"},
		{closed, []string{logintoken.Header, unsigned(closed), "Authorization", bearer}, 200, "bob", "bob"},
		{open, []string{"Cookie", cookie(open), "Origin", foreign, "Authorization", bearer}, 200, "bob", "bob"},
		{open, []string{"Cookie", cookie(open), "Origin", foreign, "Authorization", "Bearer own"}, 200, "", ""},
		{open, []string{"Cookie", cookie(open), "Origin", foreign}, 200, "", ""},
		{open, []string{"Cookie", cookie(open), logintoken.CrossSiteHeader, "true"}, 200, "alice", "alice a@corp.example"},
		{closed, []string{"Cookie", cookie(closed), "Origin", foreign}, 403, "", "alice a@corp.example denied: rbac_access_denied_matched_policy[cross-site]"},
		{closed, []string{"Cookie", m.cookie(closed, "a\nb")}, 200, "a%0Ab", "a\nb"},
		{closed, []string{"Cookie", m.cookie(closed, "-")}, 200, "-", "-"},
		{closed, []string{"Cookie", m.cookie(closed, "carol", logintoken.UsernameClaim, "c\nd")}, 200, "carol", "carol  c\nd"},
		{closed, []string{"Cookie", m.cookie(closed, "carol", logintoken.UsernameClaim, "-")}, 200, "carol", "carol  -"},
		{closed, []string{"Authorization", "Bearer " + idp.token(t, claims(logintoken.UsernameClaim, "x\ny"), nil)}, 200, "alice", "alice"},
		{closed, []string{"Authorization", "Bearer " + idp.token(t, claims(
			"iss", byName.Issuer, "name", "g", logintoken.EmailClaim, "x\ny", logintoken.UsernameClaim, map[string]any{"x": 1},
		), nil)}, 200, "g", "g"},
		{closed, []string{"Authorization", "Bearer " + idp.token(t, claims("iss", byName.Issuer, "name", "e\nf"), nil)}, 200, "e%0Af", "e\nf"},
	} {
		m.send("POST", tt.host, fmt.Sprint("/users/", len(want)), tt.headers...).expect(t, tt.status, receivedSubject, tt.received)
		want = append(want, tt.logged)
	}
	m.send("PATCH", closed, fmt.Sprint("/users/", len(want)), "Authorization", bearer).expect(t, 403)
	want = append(want, "bob denied: rbac_access_denied_matched_policy[default-deny]")
	m.send("GET", closed, fmt.Sprint("/users/", len(want)), "Cookie", cookie(closed), "Origin", foreign, "Connection", "upgrade", "Upgrade", "websocket").expect(t, 403)
	want = append(want, "alice a@corp.example denied: rbac_access_denied_matched_policy[cross-site]")

	var got []string
	var short int
	m.until(func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		got, short = make([]string, len(want)), len(c.short)
		requests := slices.Clone(c.short)
		for _, e := range c.logs {
			if r, ok := xds.ReadPersonRequest(e.GetCommonProperties()); ok {
				requests = append(requests, r)
			}
		}
		missing := len(want)
		for _, r := range requests {
			var i int
			if r.Subject == "" { // a cross-site request
				missing--
			} else if _, err := fmt.Sscanf(r.Path, "/users/%d", &i); err == nil {
				got[i], missing = got[i]+strings.TrimSpace(r.Subject+" "+r.Email+" "+r.Username), missing-1
				if r.DecisionID != "" {
					got[i] += " denied: " + r.Details
				} else if !r.Answered || !r.Ended || r.Service == "" || r.Port != "http" || !strings.HasPrefix(r.Client, "127.") {
					got[i] += fmt.Sprintf(" %+v", r)
				}
			}
		}
		return missing <= 0
	})
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("the logged users differ (-want +got):\n%s", diff)
	}
	if optimizes != (short > 0) {
		t.Errorf("got %d short entries, want some: %t", short, optimizes)
	}
}
