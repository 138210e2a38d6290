package agent_test

import (
	"cmp"
	"crypto/rand"
	"encoding/base64"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"

	"golang.org/x/oauth2"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/browser"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestLoginWithoutRefreshToken follows one client from a provider that issues no refresh tokens to one that behaves as
// Google does toward returning users.
func TestLoginWithoutRefreshToken(t *testing.T) {
	t.Parallel()
	w := newPortalWorld(t, edgetest.Config{
		Mesh:      mesh.Config{Servers: 3},
		Documents: map[string]string{"EdgeGateway edge/public": edgetest.GatewaySpec("client: edge, recheck: 1s")},
	})
	w.choose(w.Servers[0])
	for _, step := range []func(){
		w.checkNeverIssued, w.checkConsentRejected, w.checkReturningUser, w.checkConsentAfterLogout, w.checkConsentKeepsDemand,
		w.checkRefusal, w.checkOlderCLI, w.checkSharedToken, w.checkWaysOut,
	} {
		if step(); t.Failed() {
			return
		}
	}
}

// TestConsentWithOlderServer checks that a server which cannot record a client yet does so after the upgrade.
func TestConsentWithOlderServer(t *testing.T) {
	t.Parallel()
	format := uint32(5)
	w := newPortalWorld(t, edgetest.Config{
		Mesh:      mesh.Config{Format: format, Tune: func(cfg *controlplane.Config) { cfg.Format = format }},
		Documents: map[string]string{"EdgeGateway edge/public": edgetest.GatewaySpec("client: edge, recheck: 1s")},
	})
	w.choose(w.Servers[0])
	w.Provider.LimitRefreshTokens(asksConsent)
	w.prompts(w.Network.Browser(), "anna", wikiURL, "", "consent")
	w.awaitRechecks("anna", 1)
	if n := w.recordedClients(); n != 0 {
		t.Errorf("a cluster with log format 5 has %d entries for refresh clients, want 0", n)
	}
	w.Servers[0].Stop()
	format = 0
	w.Servers[0].Start()
	w.Until("a recheck records the client", func() bool { return w.recordedClients() > 0 })
}

func asksConsent(request url.Values) bool { return strings.Contains(request.Get("prompt"), "consent") }

func neverIssues(url.Values) bool { return false }

func (w portalWorld) addUser(name string) string {
	w.Provider.SetUser(edgetest.User(name, "staff"))
	return name
}

// journey logs in, and returns the last page and the parameters of each authorization request.
func (w portalWorld) journey(b *browser.Browser, user, address string) (page *browser.Page, requests []url.Values) {
	w.t.Helper()
	tab := *b
	tab.StopAt = w.Provider.URL(demoidp.Authorize)
	for page = must(tab.Open(address))(w.t); page.Status == 0 && len(requests) < 10; {
		requests = append(requests, page.URL.Query())
		atProvider := *b
		atProvider.StopAt = loginURL + logintoken.CallbackPath
		if page = w.Visit(&atProvider, user, page.URL.String()); page.Status == 0 {
			page = must(tab.Open(page.URL.String()))(w.t)
		}
	}
	return page, requests
}

// attempt is like journey, and checks the prompt of each authorization request.
func (w portalWorld) attempt(b *browser.Browser, user, origin string, want ...string) *browser.Page {
	w.t.Helper()
	page, requests := w.journey(b, user, origin+homePath)
	var got []string
	for _, r := range requests {
		got = append(got, r.Get("prompt"))
	}
	if !slices.Equal(got, want) {
		w.t.Fatalf("the login of %s had the prompts %q, want %q; it ended at %s", user, got, want, page)
	}
	return page
}

// prompts is like attempt for a login that must succeed, and returns its cookie.
func (w portalWorld) prompts(b *browser.Browser, user, origin string, want ...string) string {
	w.t.Helper()
	w.shows(w.attempt(b, user, origin, want...), http.StatusOK, "You are logged in")
	return edgetest.Cookie(b, origin)
}

func (w loginWorld) awaitWarning(code string, texts ...string) {
	w.t.Helper()
	w.Until("the status shows "+code+" with "+strings.Join(texts, ", "), func() bool {
		status, _ := w.Admin().GetStatus(w.t.Context(), &ztv1.GetStatusRequest{})
		return slices.ContainsFunc(status.GetWarnings(), func(x *ztv1.Warning) bool {
			return x.Code == code && !slices.ContainsFunc(texts, func(s string) bool { return !strings.Contains(x.Message+x.Hint, s) })
		})
	})
}

// awaitRechecks waits until the provider has confirmed a user's session a number of times.
func (w loginWorld) awaitRechecks(user string, n int) {
	w.t.Helper()
	seen := map[int64]bool{}
	w.Until("rechecks confirm the session of "+user, func() bool {
		list, _ := w.Admin().ListSessions(w.t.Context(), &ztv1.ListSessionsRequest{User: user}) // polling can exceed the rate limit
		for _, s := range list.GetSessions() {
			seen[s.Checked.AsTime().UnixNano()] = true
		}
		return len(seen) > n
	})
}

func (w portalWorld) recordedClients() int {
	log, _ := w.Admin().ListAudit(w.t.Context(), &ztv1.ListAuditRequest{PageSize: 1000})
	return len(slices.DeleteFunc(log.GetRecords(), func(r *logv1.AuditRecord) bool { return r.GetMethod() != "refresh tokens" }))
}

func (w portalWorld) isValid(origin, cookie string) {
	w.t.Helper()
	if resp := w.Get(origin+"/.ztmesh/whoami", "Cookie", cookie); resp.Status != http.StatusOK {
		w.t.Fatalf("a login that should continue got %+v, want status 200", resp)
	}
}

// checkNeverIssued checks that each user of a provider without refresh tokens sees one consent page, and stays logged in.
func (w portalWorld) checkNeverIssued() {
	w.Provider.LimitRefreshTokens(neverIssues)
	cookie := w.prompts(w.Network.Browser(), "anna", wikiURL, "", "consent")
	w.prompts(w.Network.Browser(), "anna", docsURL, "")
	w.prompts(w.Network.Browser(), "bob", wikiURL, "", "consent")
	w.awaitWarning("login-unchecked", "issued no refresh token")
	w.isValid(wikiURL, cookie)
}

// rejectConsent lets a handler respond to the authorization requests that ask for consent.
func (w portalWorld) rejectConsent(handler http.HandlerFunc) {
	w.Provider.FailIf(demoidp.Authorize, func(r *http.Request) bool { return asksConsent(r.Form) }, handler)
}

func declineConsent(rw http.ResponseWriter, r *http.Request) {
	http.Redirect(rw, r, r.Form.Get("redirect_uri")+"?"+url.Values{"state": {r.Form.Get("state")}, "error": {"access_denied"}}.Encode(), http.StatusSeeOther)
}

func (w portalWorld) checkConsentRejected() {
	defer w.Provider.Heal()
	w.rejectConsent(declineConsent)
	w.prompts(w.Network.Browser(), w.addUser("declines"), wikiURL, "", "consent", "")

	// This provider shows an error instead of sending the browser back.
	w.rejectConsent(demoidp.Outage)
	b, user := w.Network.Browser(), w.addUser("stranded")
	w.attempt(b, user, wikiURL, "", "consent")
	w.attempt(b, user, wikiURL, "", "consent")
	w.prompts(b, user, wikiURL, "")
}

// checkReturningUser checks that one consent covers all hosts and servers, and that the login can then be rechecked.
func (w portalWorld) checkReturningUser() {
	w.Provider.LimitRefreshTokens(asksConsent)
	b, user := w.Network.Browser(), w.addUser("returning")
	cookies := map[string]string{wikiURL: w.prompts(b, user, wikiURL, "", "consent"), loginURL: w.prompts(b, user, loginURL, "")}
	w.choose(w.Servers[1])
	cookies[docsURL] = w.prompts(b, user, docsURL, "")
	w.awaitRechecks(user, 2)
	for origin, cookie := range cookies {
		w.isValid(origin, cookie)
	}
	w.Provider.Disable(user)
	for origin, cookie := range cookies {
		w.awaitEnd(origin, cookie)
	}
	w.choose(w.Servers[0])
	w.prompts(w.Network.Browser(), "anna", wikiURL, "", "consent") // consent was useless to her before
}

// checkConsentAfterLogout checks that the repetition does not ask for the password again.
func (w portalWorld) checkConsentAfterLogout() {
	t, b, user := w.t, w.Network.Browser(), w.addUser("leaves")
	cookie := w.prompts(b, user, wikiURL, "", "consent")
	must(b.Submit(must(b.Open(wikiURL+logintoken.LogoutPath))(t), nil))(t)
	w.awaitEnd(wikiURL, cookie)
	w.prompts(b, user, wikiURL, "login", "consent")
}

// checkConsentKeepsDemand checks that the repetition of a step-up makes the same demands, apart from the password.
func (w portalWorld) checkConsentKeepsDemand() {
	t, b, user := w.t, w.Network.Browser(), w.addUser("steps-up")
	stepUp := "1" + base64.RawURLEncoding.EncodeToString(must(proto.Marshal(&edgev1.Demand{Acr: []string{"mfa"}, MaxAgeSeconds: 600, Prompt: true}))(t))
	for _, step := range []struct{ suffix, prompt, problem string }{
		{logintoken.FirstSuffix, "login", logintoken.ProblemStepUp}, {logintoken.ConsentSuffix, "consent", ""},
	} {
		req := logintoken.TokenRequest{State: rand.Text() + step.suffix, Verifier: oauth2.GenerateVerifier()}
		page, requests := w.journey(b, user, loginURL+logintoken.CLILoginPath+"?"+url.Values{
			logintoken.PortParameter: {"0"}, logintoken.StateParameter: {req.State}, logintoken.StepUpParameter: {stepUp},
			logintoken.ChallengeParameter: {oauth2.S256ChallengeFromVerifier(req.Verifier)},
		}.Encode())
		if len(requests) != 1 || requests[0].Get("prompt") != step.prompt || requests[0].Get("acr_values") != "mfa" || requests[0].Get("max_age") != "600" {
			t.Fatalf("the step-up made the authorization requests %v, want one with all demands and the prompt %q", requests, step.prompt)
		}
		_, code, _ := strings.Cut(page.Body, "<code>")
		req.Code, _, _ = strings.Cut(code, "</code>")
		_, problem := w.Call(logintoken.CLITokenPath, "", req)
		if problem = cmp.Or(problem, &logintoken.Problem{}); problem.Code != step.problem {
			t.Fatalf("redeeming the code had the problem %+v, want %q", problem, step.problem)
		}
		stepUp = problem.StepUp
	}
}

// checkRefusal checks that every server refuses a login without a refresh token, even without any session to learn from.
func (w portalWorld) checkRefusal() {
	w.Until("the log has the client", func() bool { return w.recordedClients() > 0 })
	w.Provider.LimitRefreshTokens(neverIssues) // as if the user had edited both requests
	defer w.Provider.LimitRefreshTokens(asksConsent)
	server := w.Servers[2]
	server.Stop()
	server.Start()
	w.choose(server)
	for range 3 { // trying again does not wear the server down
		b := w.Network.Browser()
		w.shows(w.attempt(b, "bob", wikiURL, "", "consent"), http.StatusForbidden, "did not issue a refresh token", "ztctl status")
		if b.Cookies(wikiURL)[logintoken.Cookie] != "" {
			w.t.Error("a refused login has set a cookie")
		}
	}
	w.rejectConsent(declineConsent)
	w.shows(w.attempt(w.Network.Browser(), "bob", wikiURL, "", "consent", ""), http.StatusForbidden, "did not issue a refresh token")
	w.Provider.Heal()
	w.awaitWarning("login-refused", "4 logins", "allowUnchecked")
}

// checkOlderCLI checks that a ztctl which cannot repeat a login succeeds when the user runs it again.
func (w portalWorld) checkOlderCLI() {
	b, user := w.Network.Browser(), w.addUser("older")
	if _, problem := w.Call(logintoken.CLITokenPath, "", w.CLICode(b, user, "")); problem == nil || !strings.Contains(problem.Message, "Run the command again") {
		w.t.Fatalf("the first login had the problem %v, want the advice to run the command again", problem)
	}
	w.CLIToken(b, user, "")
	w.awaitRechecks(user, 1)
}

// checkSharedToken checks that a login keeps being rechecked with the refresh token of an earlier one, which has expired.
func (w portalWorld) checkSharedToken() {
	b, user := w.Network.Browser(), w.addUser("shares")
	w.Change(map[string]string{"EdgeGateway edge/public": edgetest.GatewaySpec("client: edge, recheck: 1s, lifetime: 6s")})
	w.choose(w.Leader())
	w.prompts(b, user, wikiURL, "", "consent")
	w.Change(map[string]string{"EdgeGateway edge/public": edgetest.GatewaySpec("client: edge, recheck: 1s")})
	w.choose(w.Others(w.Leader())[0])
	if _, requests := w.journey(b, user, docsURL+homePath); len(requests) == 1 { // on a slow machine, the first login may have expired
		w.awaitRechecks(user, 8)
		w.Provider.Disable(user)
		w.awaitEnd(docsURL, edgetest.Cookie(b, docsURL))
	}
}

func (w portalWorld) checkWaysOut() {
	w.Provider.LimitRefreshTokens(neverIssues)
	w.choose(w.Leader())
	w.Change(map[string]string{"EdgeGateway edge/public": edgetest.GatewaySpec("client: edge, allowUnchecked: true")})
	w.prompts(w.Network.Browser(), w.addUser("allowed"), wikiURL, "")

	w.Provider.SetClient(demoidp.Client{ID: "new", Secret: edgetest.Secret, RedirectURLs: []string{loginURL + logintoken.CallbackPath}})
	w.Change(map[string]string{"EdgeGateway edge/public": edgetest.GatewaySpec("client: new")})
	if _, requests := w.journey(w.Network.Browser(), "bob", wikiURL+homePath); len(requests) != 2 {
		w.t.Errorf("the first login with a new client made the authorization requests %v, want 2", requests)
	}
	w.Until("the new client accepts a login without a refresh token", func() bool {
		page, _ := w.journey(w.Network.Browser(), "bob", wikiURL+homePath) // the change of the client ends all logins
		return strings.Contains(page.Body, "You are logged in")
	})
}
