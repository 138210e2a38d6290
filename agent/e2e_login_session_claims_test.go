package agent_test

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// loginClaims holds some claims of a login token.
type loginClaims struct {
	Groups   []string        `json:"groups"`
	Contexts []string        `json:"acrs"`
	Lists    map[string]bool `json:"zt_lists"`
}

// claimsIn returns the claims of a token or a login cookie.
func (w loginWorld) claimsIn(token string) (claims loginClaims) {
	w.t.Helper()
	parsed := must(jwt.ParseSigned(strings.TrimPrefix(token, logintoken.Cookie+"="), []jose.SignatureAlgorithm{jose.ES256}))(w.t)
	check(w.t, parsed.UnsafeClaimsWithoutVerification(&claims))
	return claims
}

// renewal returns the cookie that replaces a valid one, or "".
func (w loginWorld) renewal(origin, cookie string) string {
	w.t.Helper()
	resp := w.Get(origin+logintoken.Prefix, "Cookie", cookie)
	if resp.Status != http.StatusOK || !strings.Contains(resp.Body, "You are logged in") {
		w.t.Fatalf("the home page got %+v, want a valid login", resp)
	}
	renewed, _, _ := strings.Cut(resp.Header.Get("Set-Cookie"), ";")
	return renewed
}

const wikiHost, wikiTunnel = "wiki.corp.example", "wiki.wiki.mesh"

// exchanged returns the claims of the token that ztctl gets for a host.
func (w loginWorld) exchanged(cli, host string) loginClaims {
	w.t.Helper()
	var token string
	w.Until("the server with the session responds in time", func() bool { // ztctl also repeats the exchange
		resp, problem := w.Call(logintoken.CLIExchangePath, cli, logintoken.ExchangeRequest{Host: host})
		if problem != nil && problem.Code == logintoken.ProblemUnavailable {
			return false
		}
		if problem != nil || resp.Denied {
			w.t.Fatalf("the exchange for %s got the problem %+v and denied %t, want access", host, problem, resp.Denied)
		}
		token = resp.Token
		return true
	})
	return w.claimsIn(token)
}

// TestClaimsFromSession checks what a token can get from its session after the login.
func TestClaimsFromSession(t *testing.T) { withAndWithoutReplication(t, testClaimsFromSession) }

func testClaimsFromSession(t *testing.T, servers mesh.Config, replicated bool) {
	w := newPortalWorld(t, edgetest.Config{
		Mesh: servers,
		Documents: map[string]string{
			"IdentityProvider mesh/corp": "{issuer: $ISSUER, audiences: [api], jwks: {uri: $JWKS, ca: $CA}, " +
				"claims: [{name: groups, kind: list}, {name: acrs, kind: list}]}",
			"Grant wiki/context": loginGrant("claims: {acrs: [c1]}", "ports: [http], paths: [/context]"),
			"Grant wiki/admin":   loginGrant("claims: {groups: [admin]}", "ports: [http], paths: [/admin]"),
			"Grant wiki/db":      loginGrant("claims: {groups: [staff]}", "ports: [db]"),
		},
	})
	for _, step := range []func(){w.checkOlderCopy, w.checkStrongerLogin, func() { w.checkExchangeForHost(replicated) }, w.checkFailedUserInfo} {
		if step(); t.Failed() {
			return
		}
	}
}

// checkOlderCopy lets a user lose a group between logins at two servers, before any recheck.
func (w portalWorld) checkOlderCopy() {
	w.choose(w.Servers[0])
	w.Provider.SetGroups("bob", "staff", "admin")
	w.logIn(w.Network.Browser(), "bob", loginURL) // this token does not need the groups
	w.choose(w.Servers[1])
	w.Provider.SetGroups("bob", "staff")
	cookie := w.logIn(w.Network.Browser(), "bob", wikiURL)
	w.choose(w.Servers[0])
	if got := w.renewal(wikiURL, cookie); got != "" {
		w.t.Errorf("the server of the older login renewed the token with %+v, want no renewal", w.claimsIn(got))
	}
}

// checkStrongerLogin gives one of a session's logins an authentication context of Entra ID. It turns on frequent rechecks.
func (w portalWorld) checkStrongerLogin() {
	weak := w.logIn(w.Network.Browser(), "anna", wikiURL)
	w.Provider.EditIDTokens(func(claims map[string]any) { claims["acrs"] = []string{"c1"} })
	strong := w.logIn(w.Network.Browser(), "anna", wikiURL)
	if got := w.renewal(wikiURL, weak); got != "" {
		w.t.Errorf("the weak login was renewed with %+v, want no renewal", w.claimsIn(got))
	}
	if got := w.exchanged(w.CLIToken(w.Network.Browser(), "anna", ""), wikiHost); !slices.Equal(got.Contexts, []string{"c1"}) {
		w.t.Errorf("a strong login of ztctl was exchanged for %+v, want the context c1", got)
	}

	w.Provider.EditIDTokens(nil) // refreshed ID tokens lack the context
	w.Change(map[string]string{"EdgeGateway edge/public": edgetest.GatewaySpec("client: edge, recheck: 1s")})
	w.awaitRechecks("anna", 2)
	w.isValid(wikiURL, strong)
}

// checkExchangeForHost checks that the groups for a route's host affect ztctl only once the user has connected to that host.
func (w portalWorld) checkExchangeForHost(replicated bool) {
	w.Change(map[string]string{
		"IdentityProvider mesh/corp": "{issuer: $ISSUER, audiences: [api], jwks: {uri: $JWKS, ca: $CA}, " +
			"claims: [{name: groups, kind: list}], forward: {headers: {remote-groups: groups}}}",
		"Grant wiki/context": "",
		"Grant wiki/dba":     strings.TrimSuffix(loginGrant("subjects: [id-anna]", "ports: [db]"), "}") + ", onRequest: {approvers: {provider: corp, claims: {groups: [admin]}}}}",
		"Grant wiki/ops":     loginGrant("claims: {groups: [ops]}", "ports: [http], paths: [/ops]"),
	})
	leader := w.Leader()
	keeper := w.Others(leader)[0]
	groups := []string{"staff", "ops"}
	for i := range 200 {
		groups = append(groups, fmt.Sprintf("6f1c2a9e-0000-4000-8000-%012d", i))
	}
	w.Provider.SetUser(edgetest.User("many", groups...))
	w.Provider.SetUser(edgetest.User("newcomer"))
	w.choose(keeper)
	many, newcomer := w.CLIToken(w.Network.Browser(), "many", ""), w.CLIToken(w.Network.Browser(), "newcomer", "")
	if got := w.claimsIn(many); !slices.Equal(got.Groups, groups[:1]) || got.Lists != nil {
		w.t.Errorf("the token of ztctl has %+v, want only the group for the tunnel", got)
	}

	w.choose(leader)
	w.exchanged(many, wikiTunnel)
	w.Provider.SetGroups("many", "staff", "list")
	w.Provider.SetGroups("newcomer", "admin") // the group of the approvers
	w.awaitRechecks("many", 2)
	w.awaitRechecks("newcomer", 2)
	w.exchanged(newcomer, wikiHost)
	if got := w.exchanged(many, wikiHost); !slices.Equal(got.Groups, []string{"staff", "list"}) || !got.Lists["groups"] {
		w.t.Errorf("the token for the host has %+v, want all current groups", got)
	}
	w.Provider.SetGroups("many", "staff")
	w.Until("the loss of a forwarded group ends the login", func() bool {
		_, problem := w.Call(logintoken.CLIExchangePath, many, logintoken.ExchangeRequest{Host: wikiTunnel})
		return problem != nil && problem.Code == logintoken.ProblemLogin
	})

	w.choose(keeper)
	orphan := w.CLIToken(w.Network.Browser(), w.addUser("orphan"), "")
	keeper.Stop()
	w.choose(leader)
	w.exchanged(orphan, wikiTunnel)
	if replicated {
		w.exchanged(orphan, wikiHost)
		return
	}
	_, problem := w.Call(logintoken.CLIExchangePath, orphan, logintoken.ExchangeRequest{Host: wikiHost})
	if problem == nil || problem.Code != logintoken.ProblemUnavailable || problem.StepUp == "" {
		w.t.Fatalf("without the session's server, the exchange had the problem %+v, want an outage that a new login overcomes", problem)
	}
	w.exchanged(w.CLIToken(w.Network.Browser(), "orphan", problem.StepUp), wikiHost)
}

// checkFailedUserInfo imitates Okta's org server, which sends groups only from its userinfo endpoint. The wiki receives them.
func (w portalWorld) checkFailedUserInfo() {
	w.Provider.EditIDTokens(func(claims map[string]any) { delete(claims, "groups") })
	w.Provider.Fail(demoidp.UserInfo, demoidp.Outage)
	cookie := w.logIn(w.Network.Browser(), w.addUser("okta"), wikiURL)
	w.awaitRechecks("okta", 2)
	if got, renewed := w.claimsIn(cookie), w.renewal(wikiURL, cookie); got.Lists != nil || renewed != "" {
		w.t.Errorf("without userinfo, the token has the lists %v and the renewal %q, want neither", got.Lists, renewed)
	}

	w.Provider.Heal()
	w.awaitRechecks("okta", 2)
	cookie = w.renewal(wikiURL, cookie)
	if got := w.claimsIn(cookie); !got.Lists["groups"] || !slices.Equal(got.Groups, []string{"staff"}) {
		w.t.Errorf("the renewed token has %+v, want the complete groups", got)
	}

	// Neither a recheck nor another login takes the next failure for a lost group.
	w.Provider.Fail(demoidp.UserInfo, demoidp.Outage)
	w.logIn(w.Network.Browser(), "okta", docsURL)
	w.awaitWarning("login-unchecked", "claims are unknown")
	w.Provider.Heal()
	w.awaitRechecks("okta", 1)
	w.isValid(wikiURL, cookie)
}
