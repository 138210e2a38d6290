package credentials

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"golang.org/x/oauth2"
	"golang.org/x/oauth2/clientcredentials"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/net/retryafter"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// assumedLifetime applies to a token whose expiration is unknown.
	assumedLifetime = 10 * time.Minute
	// maxLifetime limits how long a token is used, so that the agent eventually replaces a revoked token.
	maxLifetime = 24 * time.Hour
	// maxMargin limits the time before its expiration at which a token is no longer sent. The margin covers the
	// request's way to the server.
	maxMargin = 30 * time.Second

	firstRetry = 250 * time.Millisecond
	maxRetry   = 15 * time.Second

	maxToken   = 32 << 10 // bytes
	maxProblem = 512      // bytes
)

// A source fetches the access tokens for one version of a credential. All bindings of the credential share it.
type source struct {
	version uint64
	client  *ztv1.OAuthClient
	stop    context.CancelFunc
	wake    chan struct{} // signals the first rejection of the token

	// Holder.mu guards these fields.
	token   value
	tried   bool   // the first request has finished
	problem string // why the last request failed

	pausedUntil time.Time // the end of the pause that the token endpoint has asked for
	rejections  rejections
}

// supplies reports whether an entry gets its tokens from s.
func (s *source) supplies(e *entry) bool { return e.latest.GetVersion() == s.version }

// syncSources starts and stops sources to match the entries. The caller must hold h.mu.
func (h *Holder) syncSources(ctx context.Context) {
	wanted := map[string]*ztv1.CredentialValue{}
	for _, e := range h.entries {
		if e.listed && e.latest.GetOauth() != nil {
			wanted[e.credential] = e.latest
		}
	}
	previous := maps.Clone(h.sources)
	for credential, s := range h.sources {
		if v := wanted[credential]; v.GetVersion() != s.version || !proto.Equal(v.GetOauth(), s.client) {
			s.stop()
			delete(h.sources, credential)
		}
	}
	for credential, v := range wanted {
		if h.sources[credential] == nil {
			ctx, stop := context.WithCancel(ctx)
			s := &source{version: v.GetVersion(), client: v.GetOauth(), stop: stop, wake: make(chan struct{}, 1)}
			if p := previous[credential]; p != nil && p.client.GetTokenUrl() == s.client.GetTokenUrl() && remaining(p.pausedUntil) > 0 {
				s.tried, s.problem, s.pausedUntil = true, p.problem, p.pausedUntil // a new secret does not end a pause
			}
			h.sources[credential] = s
			h.tasks.Go(func() { h.refresh(ctx, credential, s) })
		}
		h.distribute(credential)
	}
}

// distribute gives the current token of a credential's source to its entries. The caller must hold h.mu.
func (h *Holder) distribute(credential string) {
	s := h.sources[credential]
	for _, e := range h.entries {
		if e.credential == credential && s.supplies(e) && remaining(s.token.expires) > 0 {
			e.value = s.token
		}
	}
}

// refresh keeps a source's token valid until ctx is canceled.
func (h *Holder) refresh(ctx context.Context, credential string, s *source) {
	config := &clientcredentials.Config{
		ClientID: s.client.GetClientId(), ClientSecret: string(s.client.GetClientSecret()), TokenURL: s.client.GetTokenUrl(),
		Scopes: s.client.GetScopes(), EndpointParams: url.Values{},
	}
	for name, v := range s.client.GetParameters() {
		config.EndpointParams.Set(name, v)
	}
	backoff := wait.Backoff{First: firstRetry, Max: maxRetry}
	// The instances of a workload must not all refresh at the same time, so each delay has a random part.
	for h.sleepUntil(ctx, h.endOfPause(s), nil); ctx.Err() == nil; h.sleepUntil(ctx, h.endOfPause(s), nil) {
		token, err := h.fetch(ctx, config, s.client)
		h.update(func() {
			if ctx.Err() == nil {
				h.record(credential, s, token, err)
			}
		})
		if err != nil {
			h.sleepUntil(ctx, time.Now().Add(wait.Jitter(backoff.Next(), 0.25)), nil)
			continue
		}
		backoff.Reset()
		h.keepToken(ctx, credential, s, time.Now().Add(wait.Jitter(max(remaining(token.expires)*2/3, firstRetry), 0.25)))
	}
}

// endOfPause returns the earliest time for a source's next token request.
func (h *Holder) endOfPause(s *source) time.Time {
	h.mu.Lock()
	defer h.mu.Unlock()
	return s.pausedUntil
}

// sleepUntil waits until a deadline passes, wake delivers a value, or ctx is canceled. It sleeps in short steps, because
// timers do not advance while the host is suspended. Each step updates the status, whose problems can expire.
func (h *Holder) sleepUntil(ctx context.Context, deadline time.Time, wake <-chan struct{}) {
	for remaining(deadline) > 0 {
		select {
		case <-ctx.Done():
			return
		case <-wake:
			return
		case <-time.After(min(remaining(deadline), maxRetry)):
			h.changed.Send()
		}
	}
}

// record stores the result of a token request. The caller must hold h.mu.
func (h *Holder) record(credential string, s *source, token value, err error) {
	before := s.problem
	s.tried, s.problem = true, ""
	if overload, ok := errors.AsType[*overloadError](err); ok {
		s.pausedUntil = time.Now().Add(overload.pause + wait.Jitter(overload.pause/20, 1))
	}
	if err != nil {
		if s.problem = printable("the agent cannot get an access token: " + err.Error()); before == "" {
			h.cfg.Logger.Error("a token request has failed", "credential", credential, "error", s.problem)
		}
		return
	}
	if before != "" {
		h.cfg.Logger.Info("token requests succeed again", "credential", credential)
	}
	token.version = s.version
	s.token, s.rejections.first, s.rejections.repeated = h.newValue(token), time.Time{}, false
	h.distribute(credential)
}

// fetch requests one access token. The config remembers whether the endpoint accepts Basic authentication.
func (h *Holder) fetch(ctx context.Context, config *clientcredentials.Config, c *ztv1.OAuthClient) (value, error) {
	client, err := h.cfg.TokenClient(c)
	if err != nil {
		return value{}, err
	}
	client.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	guard := &overloadGuard{next: client.Transport}
	client.Transport = guard
	started := time.Now()
	token, err := config.Token(context.WithValue(ctx, oauth2.HTTPClient, client))
	if guard.err != nil {
		return value{}, guard.err
	}
	if err != nil {
		return value{}, explain(err)
	}
	lifetime := min(lifetimeOf(token), maxLifetime)
	expires := started.Add(lifetime - min(lifetime/10, maxMargin))
	otherType := slices.IndexFunc(otherTokenTypes, func(name string) bool { return strings.EqualFold(name, token.TokenType) })
	switch {
	case otherType >= 0:
		return value{}, fmt.Errorf("the token endpoint returned a token of the type %s, which is not a bearer token; "+
			"configure the client at the provider to receive bearer tokens", otherTokenTypes[otherType])
	case len(token.AccessToken) > maxToken || strings.ContainsFunc(token.AccessToken, unprintable):
		return value{}, errors.New("the token endpoint returned a token that cannot be sent in a header")
	case remaining(expires) <= 0:
		return value{}, errors.New("the token endpoint returned a token that has already expired; check the clocks of both hosts")
	}
	return value{header: []byte("Bearer " + token.AccessToken), expires: expires}, nil
}

// otherTokenTypes lists the types that are known not to be bearer tokens. Any other type is accepted, because vendors have
// their own names for bearer tokens, such as Apigee's BearerToken.
var otherTokenTypes = []string{"DPoP", "MAC", "PoP", "N_A"}

// An overloadError describes a response with status 429 or 503.
type overloadError struct {
	status int
	pause  time.Duration
}

func (e *overloadError) Error() string {
	text := fmt.Sprintf("the token endpoint responded with status %d", e.status)
	if e.pause > 0 {
		text += fmt.Sprintf(", so the agent waits for %s as requested", e.pause.Round(time.Second))
	}
	return text
}

// An overloadGuard sends no further request once the token endpoint is overloaded. Package oauth2 would repeat the request
// at once with another authentication method.
type overloadGuard struct {
	next http.RoundTripper
	err  *overloadError
}

// RoundTrip implements http.RoundTripper.
func (g *overloadGuard) RoundTrip(req *http.Request) (*http.Response, error) {
	if g.err != nil {
		return nil, errors.Join(g.err, req.Body.Close())
	}
	resp, err := g.next.RoundTrip(req)
	if err == nil && retryafter.Overloaded(resp) {
		g.err = &overloadError{resp.StatusCode, retryafter.Pause(resp, time.Now())}
	}
	return resp, err
}

// lifetimeOf returns how long a new token is valid. If the response has no expires_in, it uses a JWT's exp claim.
func lifetimeOf(token *oauth2.Token) time.Duration {
	if !token.Expiry.IsZero() {
		return time.Until(token.Expiry)
	}
	var claims struct{ Exp float64 }
	if parts := strings.Split(token.AccessToken, "."); len(parts) == 3 {
		if raw, err := base64.RawURLEncoding.DecodeString(parts[1]); err == nil && json.Unmarshal(raw, &claims) == nil && claims.Exp > 0 {
			return time.Until(time.Unix(int64(claims.Exp), 0))
		}
	}
	return assumedLifetime
}

// errorCodes lists the error codes of RFC 6749 and RFC 8707.
var errorCodes = []string{
	"access_denied", "invalid_client", "invalid_grant", "invalid_request", "invalid_scope", "invalid_target", "server_error",
	"temporarily_unavailable", "unauthorized_client", "unsupported_grant_type",
}

// explain returns an error that quotes nothing from the token endpoint's response, which could repeat the secret.
func explain(err error) error {
	if rejected, ok := errors.AsType[*oauth2.RetrieveError](err); ok {
		text := fmt.Sprintf("the token endpoint responded with status %d", rejected.Response.StatusCode)
		if slices.Contains(errorCodes, rejected.ErrorCode) {
			text += " and the error " + rejected.ErrorCode
		}
		switch rejected.Response.StatusCode / 100 {
		case 3:
			text += "; redirects are not followed, so set tokenURL to the final address"
		case 4:
			text += "; check the Credential's value and its oauth settings"
		}
		return errors.New(text)
	}
	// Package net/http quotes malformed responses in its errors.
	if failed, ok := errors.AsType[*url.Error](err); ok && !strings.Contains(failed.Err.Error(), "malformed") {
		return fmt.Errorf("the token endpoint cannot be reached: %w", failed.Err)
	}
	return errors.New("the token endpoint's response contains no access token; check the Credential's tokenURL")
}

func unprintable(r rune) bool { return r < ' ' || r > '~' }

// printable returns text as a single line of limited length.
func printable(text string) string {
	text = strings.Join(strings.FieldsFunc(text, unprintable), " ")
	return text[:min(len(text), maxProblem)]
}
