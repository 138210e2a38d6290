package agent_test

import (
	"encoding/base64"
	"fmt"
	"io"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// withAndWithoutReplication runs a test with three current servers, and with three that are too old to replicate sessions.
func withAndWithoutReplication(t *testing.T, test func(t *testing.T, servers mesh.Config, replicated bool)) {
	t.Parallel()
	for name, format := range map[string]uint32{"replicated": 0, "older servers": 6} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, mesh.Config{Servers: 3, Format: format, Tune: func(cfg *controlplane.Config) { cfg.Format = format }}, format == 0)
		})
	}
}

// dexUser returns a user with the subject that Dex would give a user of a connector.
func dexUser(name, connector string) demoidp.User {
	u := edgetest.User(name, "staff")
	u.Subject = base64.RawURLEncoding.EncodeToString(fmt.Appendf(nil, "\x0a%c%s\x12%c%s", len(name), name, len(connector), connector))
	return u
}

// TestRemovedBehindDex checks which of several failing logins end, while another server's login keeps being confirmed. The
// logins that must continue start to fail first.
func TestRemovedBehindDex(t *testing.T) {
	t.Parallel()
	w := newPortalWorld(t, edgetest.Config{
		Mesh:      mesh.Config{Servers: 2},
		Provider:  demoidp.Config{Users: []demoidp.User{dexUser("removed", "ldap"), dexUser("witness", "ldap"), dexUser("throttled", "ldap"), dexUser("cut-off", "github")}},
		Documents: map[string]string{"EdgeGateway edge/public": edgetest.GatewaySpec("client: edge, recheck: 1s")},
	})
	cookies := map[string]string{}
	w.choose(w.Servers[0])
	for _, user := range []string{"removed", "throttled", "cut-off"} {
		cookies[user] = w.logIn(w.Network.Browser(), user, wikiURL)
	}
	w.choose(w.Servers[1])
	cookies["witness"] = w.logIn(w.Network.Browser(), "witness", wikiURL)

	connectorError := demoidp.Reject(http.StatusInternalServerError, "invalid_request")
	faults := map[string]http.HandlerFunc{"cut-off": connectorError, "throttled": demoidp.Reject(http.StatusTooManyRequests, "invalid_request")}
	w.Provider.FailRefreshes(faults)
	w.awaitWarning("login-unchecked", "2 logins")
	w.awaitRechecks("witness", 2)
	faults["removed"] = connectorError
	w.Provider.FailRefreshes(faults)
	w.awaitEnd(wikiURL, cookies["removed"])
	w.Provider.Heal()
	for _, user := range []string{"witness", "throttled", "cut-off"} {
		w.awaitRechecks(user, 1)
		w.isValid(wikiURL, cookies[user])
	}
}

// TestReplacedRefreshToken checks which logins continue after a later login has invalidated their refresh token.
func TestReplacedRefreshToken(t *testing.T) { withAndWithoutReplication(t, testReplacedRefreshToken) }

func testReplacedRefreshToken(t *testing.T, servers mesh.Config, replicated bool) {
	w := newPortalWorld(t, edgetest.Config{
		Mesh:      servers,
		Provider:  demoidp.Config{OneRefreshToken: true, Users: []demoidp.User{dexUser("dex", "ldap"), dexUser("leaver", "ldap")}},
		Documents: map[string]string{"EdgeGateway edge/public": edgetest.GatewaySpec("client: edge, recheck: 1s")},
	})
	first := w.Leader()
	second := w.Others(first)[0]
	logInAt := func(s *mesh.Server, user string) string {
		w.choose(s)
		return w.logIn(w.Network.Browser(), user, wikiURL)
	}

	// Each browser has its own session. Only behind Dex does one session confirm another, on any server.
	w.Provider.EditIDTokens(func(claims map[string]any) { claims["sid"] = claims["jti"] })
	var browsers []string
	for _, s := range []*mesh.Server{first, second, second} {
		browsers = append(browsers, logInAt(s, "dex"))
	}
	older, newer := logInAt(second, "bob"), logInAt(second, "bob")
	relying := logInAt(first, "leaver")
	logInAt(first, "leaver")
	w.awaitEnd(wikiURL, older)
	w.awaitRechecks("dex", 5)
	for _, cookie := range append(browsers, newer) {
		w.isValid(wikiURL, cookie)
	}
	w.Provider.Disable("dex")
	for _, cookie := range browsers {
		w.awaitEnd(wikiURL, cookie)
	}

	// The server with the newest token stops before the other one has learned of that token.
	w.Provider.EditIDTokens(nil)
	w.Provider.FailRefreshes(map[string]http.HandlerFunc{"anna": demoidp.Outage})
	replaced, removed := logInAt(first, "anna"), logInAt(first, w.addUser("removed"))
	logInAt(second, "anna")
	second.Stop()
	w.choose(first)
	w.Provider.Heal()
	if replicated {
		w.awaitRechecks("anna", 2)
	} else {
		w.awaitWarning("login-unchecked", "may keep the newest refresh token")
	}
	second.Start()
	w.awaitRechecks("anna", 3)
	w.isValid(wikiURL, replaced)

	second.Stop()
	w.isValid(wikiURL, relying)
	w.Provider.Disable("removed")
	w.Provider.Disable("leaver")
	w.awaitEnd(wikiURL, removed)
	w.awaitEnd(wikiURL, relying)
	w.isValid(wikiURL, replaced)
}

// TestRecheckDuringLogin pauses a login after the provider has replaced the user's refresh token, but before a server has
// stored the new token. The user's earlier login must continue.
func TestRecheckDuringLogin(t *testing.T) {
	t.Parallel()
	w := newPortalWorld(t, edgetest.Config{
		Mesh:      mesh.Config{Servers: 2},
		Provider:  demoidp.Config{OneRefreshToken: true, Users: []demoidp.User{dexUser("dex", "ldap")}},
		Documents: map[string]string{"EdgeGateway edge/public": edgetest.GatewaySpec("client: edge, recheck: 1s")},
	})
	w.Provider.EditIDTokens(func(claims map[string]any) {
		if claims["email"] == "dex@corp.example" {
			claims["sid"] = claims["jti"] // each of this user's logins has its own session
		}
		delete(claims, "email") // logins then request userinfo, but rechecks do not
	})
	w.choose(w.Servers[0])
	w.logIn(w.Network.Browser(), "anna", wikiURL) // her rechecks show that the server has also rechecked the other sessions
	removed := w.logIn(w.Network.Browser(), w.addUser("removed"), wikiURL)

	for _, test := range []struct {
		user      string
		server    int
		overtaken bool
	}{
		{user: w.addUser("same-session")},
		{user: "dex", server: 1},
		{user: w.addUser("overtaken"), overtaken: true},
	} {
		w.choose(w.Servers[0])
		b := w.Network.Browser()
		cookie := w.logIn(b, test.user, wikiURL)
		w.choose(w.Servers[test.server])
		slow, fast := w.CLICode(b, test.user, ""), w.CLICode(b, test.user, "")
		finish := w.pauseAtUserInfo(slow)
		w.Provider.Disable("removed")
		if test.overtaken {
			w.redeem(fast)
		} else {
			w.awaitRechecks("anna", 3)
		}
		finish()
		w.awaitRechecks("anna", 3)
		if resp := w.Get(wikiURL+"/.ztmesh/whoami", "Cookie", cookie); resp.Status != http.StatusOK {
			t.Errorf("the earlier login of %s got status %d, want 200", test.user, resp.Status)
		}
		w.awaitEnd(wikiURL, removed)
	}
}

func (w portalWorld) redeem(code logintoken.TokenRequest) {
	if _, problem := w.Call(logintoken.CLITokenPath, "", code); problem != nil {
		w.t.Error(problem)
	}
}

// pauseAtUserInfo starts to redeem a code, and holds the login's userinfo request until finish is called.
func (w portalWorld) pauseAtUserInfo(code logintoken.TokenRequest) (finish func()) {
	var paused atomic.Bool
	resume := make(chan struct{})
	w.Provider.FailIf(demoidp.UserInfo, func(*http.Request) bool {
		if !paused.Swap(true) {
			<-resume
		}
		return false
	}, nil)
	var login sync.WaitGroup
	login.Go(func() { w.redeem(code) })
	finish = sync.OnceFunc(func() {
		close(resume)
		login.Wait()
	})
	w.t.Cleanup(finish)
	w.Until("the login requests userinfo", paused.Load)
	return finish
}

const limitedLogin = "client: edge, recheck: 1s, maxUnchecked: 8s"

// TestMaxUnchecked checks that the limit ends exactly the logins that cannot be rechecked, together with their
// downloads, which would outlast the mere expiry of a token.
func TestMaxUnchecked(t *testing.T) {
	t.Parallel()
	w := loginWorld{edgetest.New(t, edgetest.Config{
		Provider: demoidp.Config{Users: []demoidp.User{edgetest.User("failing", "staff"), edgetest.User("earlier", "staff"), edgetest.User("later", "staff")}},
		App: func(rw http.ResponseWriter, r *http.Request) {
			if r.URL.Path != "/download" {
				fmt.Fprint(rw, "{}")
				return
			}
			rw.Header().Set("Content-Length", "1000000000")
			_ = http.NewResponseController(rw).Flush() // the test notices a failure
			<-r.Context().Done()
		},
		Documents: map[string]string{"EdgeGateway edge/public": edgetest.GatewaySpec("client: edge, allowUnchecked: true")},
	}).Start(1), t}
	cookies := map[string]string{}
	var open atomic.Int32
	logIn := func(user string) {
		_, cookies[user] = w.loggedIn(user)
		req := must(http.NewRequestWithContext(t.Context(), http.MethodGet, wikiURL+"/download", nil))(t)
		req.Header.Set("Cookie", cookies[user])
		resp := must(w.PooledClient(true).Do(req))(t)
		if resp.StatusCode != http.StatusOK {
			t.Fatalf("the download of %s got status %d, want 200", user, resp.StatusCode)
		}
		open.Add(1)
		go func() {
			defer open.Add(-1)
			_, _ = io.Copy(io.Discard, resp.Body) // a reset is the expected end
			resp.Body.Close()
		}()
	}
	logIn("anna")
	logIn("failing")
	w.Provider.LimitRefreshTokens(neverIssues)
	logIn("earlier")
	w.awaitWarning("login-unchecked", "set login.maxUnchecked")

	w.Change(map[string]string{"EdgeGateway edge/public": edgetest.GatewaySpec(limitedLogin + ", allowUnchecked: true")})
	w.Provider.FailRefreshes(map[string]http.HandlerFunc{"failing": demoidp.Outage})
	logIn("later")
	for _, user := range []string{"failing", "earlier", "later"} {
		w.ends(wikiURL, cookies[user])
	}
	w.Until("three downloads end", func() bool { return open.Load() <= 1 })
	w.awaitRechecks("anna", 2)
	if w.lasts(cookies["anna"]); open.Load() != 1 {
		t.Error("the download of a confirmed login has ended")
	}
}

// TestMaxUncheckedWithoutIssuer stops the server that keeps a login as soon as the login is complete. Both other servers
// then restart, so only their disks know the login.
func TestMaxUncheckedWithoutIssuer(t *testing.T) {
	withAndWithoutReplication(t, testMaxUncheckedWithoutIssuer)
}

func testMaxUncheckedWithoutIssuer(t *testing.T, servers mesh.Config, replicated bool) {
	w := newPortalWorld(t, edgetest.Config{
		Mesh:      servers,
		Documents: map[string]string{"EdgeGateway edge/public": edgetest.GatewaySpec(limitedLogin)},
	})
	issuer := w.Leader()
	others := w.Others(issuer)
	w.choose(issuer)
	orphan := w.logIn(w.Network.Browser(), "bob", wikiURL)
	for _, s := range append([]*mesh.Server{issuer}, others...) {
		s.Stop()
	}
	var starting sync.WaitGroup // neither server is ready without the other
	for _, s := range others {
		starting.Go(s.Start)
	}
	starting.Wait()
	w.choose(w.Leader())
	healthy := w.logIn(w.Network.Browser(), "anna", wikiURL)
	if replicated { // the login ends only once its rechecks fail
		w.awaitRechecks("bob", 10)
		w.isValid(wikiURL, orphan)
		w.Provider.FailRefreshes(map[string]http.HandlerFunc{"bob": demoidp.Outage})
	}
	w.awaitEnd(wikiURL, orphan)
	w.awaitRechecks("anna", 10) // longer than the limit
	w.isValid(wikiURL, healthy)
}

// TestProviderPause checks that one Retry-After holds back the rechecks of all logins, but neither delays nor ends a login.
func TestProviderPause(t *testing.T) {
	t.Parallel()
	w := loginWorld{edgetest.New(t, edgetest.Config{
		Provider:  demoidp.Config{Users: []demoidp.User{edgetest.User("later", "staff")}},
		Documents: map[string]string{"EdgeGateway edge/public": edgetest.GatewaySpec("client: edge, recheck: 1s")},
	}).Start(1), t}
	var refreshes atomic.Int32
	throttle := func(seconds string) {
		w.Provider.FailIf(demoidp.Token, func(r *http.Request) bool { return r.PostForm.Has("refresh_token") }, func(rw http.ResponseWriter, _ *http.Request) {
			refreshes.Add(1)
			rw.Header().Set("Retry-After", seconds)
			rw.WriteHeader(http.StatusTooManyRequests)
		})
	}
	_, anna := w.loggedIn("anna")
	throttle("2")
	w.Until("the provider asks for a short pause", func() bool { return refreshes.Load() > 0 })
	w.Provider.Heal()
	w.awaitRechecks("anna", 2)

	refreshes.Store(0)
	throttle("300")
	w.awaitWarning("login-unchecked", "asked for a pause")
	_, later := w.loggedIn("later")
	w.awaitWarning("login-unchecked", "2 logins")
	w.lasts(anna)
	w.lasts(later)
	if got := refreshes.Load(); got != 1 {
		t.Errorf("the provider got %d refreshes, want only the one that started the pause", got)
	}
}
