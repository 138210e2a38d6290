package portal

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"net/http"
	"net/url"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// The portal's other cookies. The gateway hides them from applications too, because of their prefix.
const (
	// seedCookie holds the secret from which the PKCE verifiers of all tabs are derived.
	seedCookie = logintoken.Cookie + "-seed"
	// loggedOutCookie marks a browser that must not be logged in again from the provider's old session.
	loggedOutCookie = logintoken.Cookie + "-out"
	// unendedCookie marks a browser that has discarded its token although no server has ended the login. Repeating that
	// logout must not report a success.
	unendedCookie = logintoken.Cookie + "-unended"
	targetCookie  = logintoken.Cookie + "-to"
	// cliCookie identifies the last login for ztctl that the user opened in this browser.
	cliCookie = logintoken.Cookie + "-cli"
)

const (
	// maxReturns limits how often a browser with a valid login is sent back to a page that asks for a login.
	maxReturns = 15
	// returnPause gives the proxy time to receive a new login key.
	returnPause = 50 * time.Millisecond
)

func foreignTarget() *edgev1.Problem {
	return invalid("The address to return to after the login must be a path on this site.")
}

func tryAgain(origin, target string) link {
	return link{Text: "Try again", URL: origin + logintoken.LoginPath + "?" + target}
}

// seed returns the browser's seed, and sets a new one if there is none.
func (r *request) seed() string {
	seed := r.cookie(seedCookie)
	if !isWord(seed, 26, 26) {
		seed = rand.Text()
		r.setCookie(seedCookie, seed, 0)
	}
	return seed
}

// verifier returns the PKCE verifier of an attempt.
func verifier(seed, id string) string {
	mac := hmac.New(sha256.New, []byte(seed))
	mac.Write([]byte(id))
	return base64.RawURLEncoding.EncodeToString(mac.Sum(nil))
}

// login handles a page load that needs a login.
func (p *Portal) login(r *request) {
	target, ok := parseTarget(r.URL.RawQuery)
	switch {
	case !ok:
		r.fail(foreignTarget())
	case r.cookie(logintoken.Cookie) != "" && p.returnIfLoggedIn(r, target):
	case r.Header.Get("Sec-Fetch-Mode") == "navigate":
		r.seed() // tabs that open together then agree on a seed before they use it
		r.saveFragment(url.Values{"to": {target}})
	default:
		p.begin(r, &edgev1.Attempt{ReturnTo: r.park(target)})
	}
}

// returnIfLoggedIn sends a browser back to its page if another tab has logged in since the page was requested. It
// reports whether it has responded. If the proxy keeps rejecting a valid login, it ends the loop with an error.
func (p *Portal) returnIfLoggedIn(r *request, target string) bool {
	token := r.cookie(logintoken.Cookie)
	if p.problemOf(p.logins.DescribeLogin(r.Context(), &edgev1.DescribeLoginRequest{Visit: r.visit(token)})) != nil {
		return false
	}
	returns := p.returns.add(token, target, p.cfg.Now())
	if returns > maxReturns {
		r.fail(&edgev1.Problem{
			Code: logintoken.ProblemUnavailable, Message: "You are logged in, but this site does not accept your login yet. Try again in a minute.",
		}, link{Text: "Try again", URL: target})
		return true
	}
	_ = wait.Sleep(r.Context(), time.Duration(returns-1)*returnPause) // fails only if the client has disconnected
	r.redirect(target)
	return true
}

// start continues after the page that saves the fragment.
func (p *Portal) start(r *request) {
	query := r.URL.Query()
	target := query.Get("to")
	if fragment := query.Get("fragment"); fragment != "" {
		target += "#" + fragment
	}
	switch target, ok := parseTarget(target); {
	case !ok:
		r.fail(foreignTarget())
	case query.Has("denied"):
		decision, _ := parseDenial(query.Get("denied"))
		p.handleDenial(r, target, decision, mayStepUp)
	default:
		p.begin(r, &edgev1.Attempt{ReturnTo: r.park(target)})
	}
}

// begin sends the browser to the provider.
func (p *Portal) begin(r *request, a *edgev1.Attempt) {
	a.Id = rand.Text()
	challenge := sha256.Sum256([]byte(verifier(r.seed(), a.Id)))
	a.Challenge = base64.RawURLEncoding.EncodeToString(challenge[:])
	if r.cookie(loggedOutCookie) == promptNextTime {
		if a.Demand == nil {
			a.Demand = &edgev1.Demand{}
		}
		a.Demand.Prompt = true
	}
	resp, err := p.logins.BeginLogin(r.Context(), &edgev1.BeginLoginRequest{Visit: r.visit(""), Attempt: a})
	if problem := p.problemOf(resp, err); problem != nil {
		r.fail(problem, tryAgain("", pathOf(a.ReturnTo)))
		return
	}
	r.redirect(resp.GetUrl())
}

// callback passes the provider's response on to the host that began the login, or to ztctl.
func (p *Portal) callback(r *request) {
	query := r.URL.Query()
	failure := query.Get("error")
	if failure != "" && !isWord(failure, 1, 64) {
		failure = "unknown_error"
	}
	resp, err := p.logins.RelayCode(r.Context(), &edgev1.RelayCodeRequest{
		Visit: r.visit(""), State: printable(query.Get("state"), maxOpaque), Code: printable(query.Get("code"), maxOpaque), Error: failure,
		LoggedOut: parseLoggedOut(r.cookie(loggedOutCookie)),
	})
	a := resp.GetAttempt()
	if resp.GetTicket() != "" && a.GetDemand().GetPrompt() {
		r.clearCookie(loggedOutCookie)
	}
	switch problem := p.problemOf(resp, err); {
	case problem != nil:
		r.fail(problem)
	case resp.GetRetryUrl() != "":
		r.redirect(resp.GetRetryUrl())
	case a.GetCli() && a.GetPort() != 0:
		r.returnToCLI(a, resp.GetTicket(), failure)
	case failure != "":
		r.showProviderError(resp, failure, query.Get("error_description"))
	case a.GetCli():
		r.showCode(resp.GetTicket())
	default:
		r.redirect(resp.GetOrigin() + finishPath + "?" + url.Values{"id": {a.GetId()}, "ticket": {resp.GetTicket()}}.Encode())
	}
}

func (r *request) showProviderError(resp *edgev1.RelayCodeResponse, code, description string) {
	pg := page{Title: "The login did not work", Text: []string{"The identity provider did not log you in."}, Facts: []fact{{"Error", code}}}
	if description != "" {
		pg.Facts = append(pg.Facts, fact{"The provider's explanation", phrase.Truncate(description, 500, "...")})
	}
	if a := resp.GetAttempt(); !a.GetCli() {
		pg.Links = []link{tryAgain(resp.GetOrigin(), r.unpark(a.GetReturnTo()))}
	}
	r.show(http.StatusForbidden, pg)
}

// finish redeems a ticket and sets the login cookie.
func (p *Portal) finish(r *request) {
	query := r.URL.Query()
	id := printable(query.Get("id"), 128)
	req := &edgev1.RedeemTicketRequest{Visit: r.visit(""), Ticket: printable(query.Get("ticket"), maxOpaque), Id: id}
	if seed := r.cookie(seedCookie); isWord(seed, 26, 26) { // anybody could derive a verifier from a missing seed
		req.Verifier = verifier(seed, id)
	} else {
		req.Verifier = rand.Text()
	}
	resp, err := p.logins.RedeemTicket(r.Context(), req)
	a, problem := resp.GetAttempt(), p.problemOf(resp, err)
	if resp.GetStartOver() {
		p.begin(r, a)
		return
	}
	target := r.unpark(a.GetReturnTo())
	switch {
	case problem != nil && resp.GetUser() != nil:
		r.showDenial(resp.GetUser(), problem.GetMessage(), "", target)
		return
	case problem != nil:
		r.fail(problem, tryAgain("", target))
		return
	}
	r.setCookie(logintoken.Cookie, resp.GetToken(), max(1, int(resp.GetUser().GetExpires().AsTime().Sub(p.cfg.Now()).Seconds())))
	r.clearCookie(unendedCookie)
	if r.cookie(loggedOutCookie) == promptNextTime {
		r.clearCookie(loggedOutCookie)
	}
	if resp.GetInsufficient() {
		target = finalDenial(a.GetDecision(), target)
	}
	r.redirect(target)
}
