package demoidp

import (
	"io"
	"maps"
	"net/http"
	"net/url"
)

// Fail replaces an endpoint with the given handler until Heal is called.
func (p *Provider) Fail(e Endpoint, fault http.HandlerFunc) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.faults[e] = fault
}

// FailIf is like Fail, but only for the requests that a function selects. Their forms are parsed.
func (p *Provider) FailIf(e Endpoint, selected func(*http.Request) bool, fault http.HandlerFunc) {
	p.Fail(e, func(w http.ResponseWriter, r *http.Request) {
		if selected(r) {
			fault(w, r)
		} else {
			p.handlerOf(e)(w, r)
		}
	})
}

// FailRefreshes is like Fail, but only for the refreshes of some users. Each user has a separate fault.
func (p *Provider) FailRefreshes(byUser map[string]http.HandlerFunc) {
	byUser = maps.Clone(byUser)
	p.Fail(Token, func(w http.ResponseWriter, r *http.Request) {
		handler := p.handlerOf(Token)
		p.mu.Lock()
		if g := p.refreshes[r.PostForm.Get("refresh_token")]; g != nil && byUser[g.session.user] != nil {
			handler = byUser[g.session.user]
		}
		p.mu.Unlock()
		handler(w, r)
	})
}

// Heal restores all endpoints.
func (p *Provider) Heal() {
	p.mu.Lock()
	defer p.mu.Unlock()
	clear(p.faults)
}

// EditIDTokens sets a function that changes the claims of each ID token before it is signed. The function must not
// call the provider. A nil function restores the default.
func (p *Provider) EditIDTokens(edit func(claims map[string]any)) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.edit = edit
}

// LimitRefreshTokens sets a function that decides whether an authorization request leads to a refresh token. The function
// must not call the provider. A nil function restores the default.
func (p *Provider) LimitRefreshTokens(allowed func(request url.Values) bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.offline = allowed
}

// Requests returns the number of requests that an endpoint has received, including the requests during a fault.
func (p *Provider) Requests(e Endpoint) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.requests[e]
}

// count counts a request, and returns the endpoint's fault if it has one.
func (p *Provider) count(e Endpoint) http.Handler {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.requests[e]++
	return p.faults[e]
}

// Outage is a fault that responds with status 503.
func Outage(w http.ResponseWriter, _ *http.Request) {
	http.Error(w, "The provider is down for maintenance.", http.StatusServiceUnavailable)
}

// Garbage is a fault that responds with status 200 and a body that is not JSON.
func Garbage(w http.ResponseWriter, _ *http.Request) {
	io.WriteString(w, "<html>Welcome to the guest network.</html>")
}

// Hang is a fault that does not respond until the client gives up.
func Hang(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }

// Reject returns a fault that responds with an OAuth error, such as invalid_grant.
func Reject(status int, code string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) { reject(w, status, code, "The error was injected.") }
}
