package demoidp

import (
	"crypto/rand"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
)

const (
	sessionCookie = "demoidp_session"
	codeLifetime  = 10 * time.Minute
)

// A session is one browser's single sign-on.
type session struct {
	id, cookie, user string
	authentication
	awaiting map[string]bool // the queries of the requests that are waiting for the second step
	clients  map[string]bool // the IDs of the clients that received a code
}

// An authentication records when and how a user logged in.
type authentication struct {
	at  time.Time
	mfa bool
}

// A grant is the meaning of an authorization code or a refresh token.
type grant struct {
	session *session
	authentication
	query   url.Values // the authorization request
	expires time.Time  // applies only to the code
}

// serveAuthorize handles an authorization request. Its forms post to the same URL, so the provider stores nothing for
// a login that is abandoned.
func (p *Provider) serveAuthorize(w http.ResponseWriter, r *http.Request) {
	if !fromOwnPage(w, r) {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	query := r.URL.Query()
	client, ok := p.clients[query.Get("client_id")]
	if !ok || !slices.Contains(client.RedirectURLs, query.Get("redirect_uri")) {
		show(w, http.StatusBadRequest, page{Title: "Invalid request", Problem: "The client or its redirect address is not registered."})
		return
	}
	if problem := problemOf(query, client); problem != "" {
		p.sendBack(w, r, "error", problem)
		return
	}
	s, next := p.advance(w, r)
	switch {
	case next == nil:
		p.sendBack(w, r, "code", p.newCode(s, query))
	case has(query, "prompt", "none"):
		p.sendBack(w, r, "error", "login_required")
	default:
		next.Hint = p.cfg.Hint
		show(w, http.StatusOK, *next)
	}
}

// problemOf returns the error code for an invalid authorization request, or "".
func problemOf(query url.Values, client Client) string {
	_, badAge := strconv.ParseUint(query.Get("max_age"), 10, 32)
	challenged := query.Get("code_challenge") != ""
	switch {
	case query.Get("response_type") != "code":
		return "unsupported_response_type"
	case !has(query, "scope", "openid"):
		return "invalid_scope"
	case challenged && query.Get("code_challenge_method") != "S256",
		!challenged && client.Secret == "",
		query.Has("max_age") && badAge != nil,
		has(query, "prompt", "none") && query.Get("prompt") != "none":
		return "invalid_request"
	}
	return ""
}

// advance processes a submitted form, if there is one. It returns either the session that satisfies the request or
// the next form. The caller must hold p.mu.
func (p *Provider) advance(w http.ResponseWriter, r *http.Request) (*session, *page) {
	query, s := r.URL.Query(), p.sessionOf(r)
	switch {
	case r.PostForm.Has("password"):
		name := r.PostForm.Get("username")
		u, ok := p.users[name]
		if ok {
			p.passwords[name]++
		}
		if !ok || u.Disabled || u.Password == "" || u.Password != r.PostForm.Get("password") {
			return nil, passwordPage(name, "The user name or the password is incorrect, or the account is disabled.")
		}
		if s == nil || s.user != name {
			s = p.newSession(w, name)
		}
		s.authentication = authentication{at: p.cfg.Now()}
	case s == nil || p.users[s.user].Disabled:
		return nil, passwordPage(query.Get("login_hint"), "")
	case r.PostForm.Has("otp") && s.awaiting[r.URL.RawQuery]:
		if r.PostForm.Get("otp") != p.users[s.user].Code {
			return nil, codePage("The code is incorrect.")
		}
		delete(s.awaiting, r.URL.RawQuery)
		s.authentication = authentication{at: p.cfg.Now(), mfa: true}
	case has(query, "prompt", "login") || p.tooOld(s, query):
		return nil, passwordPage(s.user, "")
	}
	// acr_values is only a preference, so a user without a code receives a token with the lower level.
	if wantsMFA(query) && !s.mfa && p.users[s.user].Code != "" {
		s.awaiting[r.URL.RawQuery] = true
		return nil, codePage("")
	}
	return s, nil
}

// wantsMFA reports whether MFAACR is the first level in acr_values that the provider supports.
func wantsMFA(query url.Values) bool {
	for _, acr := range strings.Fields(query.Get("acr_values")) {
		if acr == PasswordACR || acr == MFAACR {
			return acr == MFAACR
		}
	}
	return false
}

func (p *Provider) tooOld(s *session, query url.Values) bool {
	seconds, err := strconv.ParseUint(query.Get("max_age"), 10, 32)
	return err == nil && p.cfg.Now().Sub(s.at) >= time.Duration(seconds)*time.Second
}

// has reports whether a space-separated parameter contains a word.
func has(query url.Values, parameter, word string) bool {
	return slices.Contains(strings.Fields(query.Get(parameter)), word)
}

// sessionOf returns the browser's session, or nil. The caller must hold p.mu.
func (p *Provider) sessionOf(r *http.Request) *session {
	cookie, err := r.Cookie(sessionCookie)
	if err != nil {
		return nil
	}
	return p.sessions[cookie.Value]
}

// newSession starts a session and sets its cookie. The caller must hold p.mu.
func (p *Provider) newSession(w http.ResponseWriter, user string) *session {
	s := &session{id: rand.Text(), cookie: rand.Text(), user: user, awaiting: map[string]bool{}, clients: map[string]bool{}}
	p.sessions[s.cookie] = s
	http.SetCookie(w, &http.Cookie{Name: sessionCookie, Value: s.cookie, Path: p.prefix + "/", Secure: p.secure, HttpOnly: true, SameSite: http.SameSiteLaxMode})
	return s
}

// newCode returns an authorization code, and forgets the expired codes. The caller must hold p.mu.
func (p *Provider) newCode(s *session, query url.Values) string {
	now, code := p.cfg.Now(), rand.Text()
	maps.DeleteFunc(p.codes, func(_ string, g *grant) bool { return now.After(g.expires) })
	p.codes[code] = &grant{session: s, authentication: s.authentication, query: query, expires: now.Add(codeLifetime)}
	s.clients[query.Get("client_id")] = true
	return code
}

// sendBack redirects the browser to the client with the result of an authorization request.
func (p *Provider) sendBack(w http.ResponseWriter, r *http.Request, name, value string) {
	query := r.URL.Query()
	redirect(w, r, query.Get("redirect_uri"), query.Get("state"), url.Values{name: {value}, "iss": {p.cfg.Issuer}})
}

// redirect sends the browser to a registered address, with the client's state and further parameters.
func redirect(w http.ResponseWriter, r *http.Request, address, state string, parameters url.Values) {
	if state != "" {
		parameters.Set("state", state)
	}
	switch {
	case len(parameters) == 0:
	case strings.Contains(address, "?"):
		address += "&" + parameters.Encode()
	default:
		address += "?" + parameters.Encode()
	}
	http.Redirect(w, r, address, http.StatusSeeOther)
}
