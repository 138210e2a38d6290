package portal

import (
	"net/http"
	"strings"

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
	// lostCookie has one character for each recent login that began with only one half of a token.
	lostCookie = logintoken.Cookie + "-lost"
)

// A client that keeps dropping one of two cookies would log in forever, so it gets tokens that fit in one cookie for a while.
const (
	maxLosses     = 3
	lossSeconds   = 30
	singleSeconds = 3600
)

func (r *request) cookie(name string) string {
	c, err := r.Cookie(name)
	if err != nil {
		return ""
	}
	return c.Value
}

// setCookie sets a cookie for this host. The maximum age has the meaning of http.Cookie.MaxAge.
func (r *request) setCookie(name, value string, maxAge int) {
	http.SetCookie(r.w, &http.Cookie{Name: name, Value: value, Path: "/", MaxAge: maxAge, Secure: true, HttpOnly: true, SameSite: http.SameSiteLaxMode})
}

// loginToken returns the token in the login cookies, or "".
// An agent that reads only the first cookie cannot end a login that has two, so all agents of a gateway must support both.
func (r *request) loginToken() string {
	return logintoken.Join(r.cookie(logintoken.Cookie), r.cookie(logintoken.RestCookie))
}

// setLogin stores a login token until it expires.
func (p *Portal) setLogin(r *request, token string, user *edgev1.User) {
	first, rest := logintoken.Split(token)
	seconds := max(1, int(user.GetExpires().AsTime().Sub(p.cfg.Now()).Seconds()))
	switch r.setCookie(logintoken.Cookie, first, seconds); {
	case rest != "":
		r.setCookie(logintoken.RestCookie, rest, seconds)
	case r.cookie(logintoken.RestCookie) != "" || len(r.loginToken()) > logintoken.MaxCookie: // the proxy's own calls have the joined token
		r.setCookie(logintoken.RestCookie, "", -1)
	}
}

// countLoss updates lostCookie at the start of a login.
func (r *request) countLoss() {
	first, rest := r.cookie(logintoken.Cookie), r.cookie(logintoken.RestCookie)
	if (first == "") == (rest == "") || logintoken.IsWhole(first) || !r.keepsTwoCookies() {
		return
	}
	losses, seconds := len(r.cookie(lostCookie))+1, lossSeconds
	if losses == maxLosses {
		seconds = singleSeconds
	}
	r.setCookie(lostCookie, strings.Repeat("x", losses), seconds)
}

func (r *request) keepsTwoCookies() bool { return len(r.cookie(lostCookie)) < maxLosses }

func (r *request) clearCookie(name string) {
	if _, err := r.Cookie(name); err == nil {
		r.setCookie(name, "", -1)
	}
}
