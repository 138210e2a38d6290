package demoidp

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"
)

const (
	logoutEvent     = "http://schemas.openid.net/event/backchannel-logout"
	deliveryTimeout = time.Minute
)

// A notice is a logout token and the address that must receive it.
type notice struct{ address, token string }

// SignOut ends all sessions of a user, as an administrator would. It returns after the clients have responded to their
// logout tokens. The sessions end even if a delivery fails.
func (p *Provider) SignOut(ctx context.Context, user string) error {
	return p.deliver(ctx, p.endAll(user))
}

func (p *Provider) endAll(user string) (notices []notice) {
	p.mu.Lock()
	defer p.mu.Unlock()
	name := p.existing(user).Name
	for _, s := range p.sessions {
		if s.user == name {
			notices = append(notices, p.end(s)...)
		}
	}
	return notices
}

// Sessions returns the sorted IDs of a user's sessions.
func (p *Provider) Sessions(user string) (ids []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, s := range p.sessions {
		if s.user == user {
			ids = append(ids, s.id)
		}
	}
	slices.Sort(ids)
	return ids
}

// LogoutToken returns a logout token without ending a session. The subject or the session ID may be empty.
func (p *Provider) LogoutToken(client, subject, sid string) string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.logoutToken(client, subject, sid)
}

func (p *Provider) logoutToken(client, subject, sid string) string {
	claims := p.stamp(map[string]any{"events": map[string]any{logoutEvent: struct{}{}}}, client)
	if subject != "" {
		claims["sub"] = subject
	}
	if sid != "" && !p.cfg.NoSessionIDs {
		claims["sid"] = sid
	}
	return p.sign(logoutType, claims)
}

// sessionByID returns a session, or nil. The caller must hold p.mu.
func (p *Provider) sessionByID(id string) *session {
	for _, s := range p.sessions {
		if s.id == id {
			return s
		}
	}
	return nil
}

// end removes a session and its grants, and returns the notices for its clients. The caller must hold p.mu.
func (p *Provider) end(s *session) (notices []notice) {
	delete(p.sessions, s.cookie)
	for _, grants := range []map[string]*grant{p.codes, p.refreshes} {
		maps.DeleteFunc(grants, func(_ string, g *grant) bool { return g.session == s })
	}
	for id := range s.clients {
		if address := p.clients[id].BackChannelURL; address != "" {
			notices = append(notices, notice{address, p.logoutToken(id, p.users[s.user].Subject, s.id)})
		}
	}
	return notices
}

// deliver posts logout tokens. The caller must not hold p.mu, because a client may fetch the keys before it responds.
func (p *Provider) deliver(ctx context.Context, notices []notice) (err error) {
	ctx, cancel := context.WithTimeout(ctx, deliveryTimeout)
	defer cancel()
	for _, n := range notices {
		err = errors.Join(err, p.post(ctx, n))
	}
	return err
}

func (p *Provider) post(ctx context.Context, n notice) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, n.address, strings.NewReader(url.Values{"logout_token": {n.token}}.Encode()))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	resp, err := p.cfg.HTTP.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK && resp.StatusCode != http.StatusNoContent {
		return fmt.Errorf("%s responded to a logout token with status %d", n.address, resp.StatusCode)
	}
	return nil
}

// serveEndSession implements OpenID Connect RP-Initiated Logout 1.0.
func (p *Provider) serveEndSession(w http.ResponseWriter, r *http.Request) {
	if r.PostForm.Has("confirm") && !fromOwnPage(w, r) {
		return
	}
	notices, done := p.endBrowserSession(w, r)
	if !done {
		return
	}
	result := page{Title: "Signed out", Text: "You have signed out."}
	if err := p.deliver(context.WithoutCancel(r.Context()), notices); err != nil {
		result.Problem = "An application could not be notified: " + err.Error()
	}
	if address := r.Form.Get("post_logout_redirect_uri"); address != "" {
		redirect(w, r, address, r.Form.Get("state"), url.Values{})
		return
	}
	show(w, http.StatusOK, result)
}

// endBrowserSession ends the browser's session, if it has one. If the request is invalid or the user must confirm it
// first, the method sends a page and returns false.
func (p *Provider) endBrowserSession(w http.ResponseWriter, r *http.Request) (notices []notice, done bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	client, hint := r.Form.Get("client_id"), map[string]any{}
	if token := r.Form.Get("id_token_hint"); token != "" {
		claims, typ, err := p.verify(token) // an expired token is a valid hint
		audience, _ := claims["aud"].(string)
		if err != nil || typ != idType || client != "" && client != audience {
			show(w, http.StatusBadRequest, page{Title: "Invalid request", Problem: "The ID token is not valid for the client."})
			return nil, false
		}
		client, hint = audience, claims
	}
	if address := r.Form.Get("post_logout_redirect_uri"); address != "" && !slices.Contains(p.clients[client].PostLogoutURLs, address) {
		show(w, http.StatusBadRequest, page{Title: "Invalid request", Problem: "The client's post-logout address is not registered."})
		return nil, false
	}
	s := p.sessionOf(r)
	if s == nil {
		return nil, true
	}
	hinted := hint["sub"] == p.users[s.user].Subject && (p.cfg.NoSessionIDs || hint["sid"] == s.id)
	if !hinted && !r.PostForm.Has("confirm") {
		show(w, http.StatusOK, page{Title: "Sign out", Text: "Do you want to sign out of all applications?", Form: "logout"})
		return nil, false
	}
	http.SetCookie(w, &http.Cookie{Name: sessionCookie, Path: p.prefix + "/", Secure: p.secure, MaxAge: -1})
	return p.end(s), true
}
