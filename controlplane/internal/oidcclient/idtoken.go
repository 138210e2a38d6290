package oidcclient

import (
	"cmp"
	"context"
	"crypto/subtle"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
)

// Identity is the content of a valid ID token. Only Subject and Claims are always set.
type Identity struct {
	Subject   string
	SessionID string
	ACR       string
	AMR       []string
	AuthTime  time.Time
	Claims    map[string]any // all claims, as encoding/json decodes them
}

// validateIDToken implements OpenID Connect Core 1.0, section 3.1.3.7. The nonce is empty for a refresh.
func (c Client) validateIDToken(ctx context.Context, token, nonce string) (*Identity, error) {
	s, problem := decode(token)
	if problem == nil {
		problem = cmp.Or(s.checkTypes(), s.require("sub", "exp", "iat"), c.checkParties(s), c.checkTimes(s), checkIDClaims(s, nonce))
	}
	if err := c.conclude(ctx, token, problem); err != nil {
		return nil, err
	}
	return &Identity{Subject: s.text("sub"), SessionID: s.text("sid"), ACR: s.text("acr"), AMR: s.list("amr"), AuthTime: s.date("auth_time"), Claims: s}, nil
}

func checkIDClaims(s claimSet, nonce string) error {
	switch {
	case s.announcesLogout():
		return errors.New("it is a logout token instead of an ID token")
	case len(s.list("aud")) > 1 && s.text("azp") == "":
		return errors.New("it has several audiences but no azp claim")
	case nonce != "" && subtle.ConstantTimeCompare([]byte(s.text("nonce")), []byte(nonce)) != 1:
		return errors.New("its nonce belongs to another login attempt")
	}
	return nil
}

const (
	maxIdentifier = 1024         // limits sub, sid and jti, which callers store
	maxSeconds    = 253402300799 // the end of the year 9999
)

// A claimSet is the payload of a JWT. It is a map, because encoding/json would match struct fields in any case.
type claimSet map[string]any

// decode returns the claims of a compact JWT without verifying it.
func decode(token string) (claimSet, error) {
	if len(token) > maxToken {
		return nil, fmt.Errorf("it is longer than %d bytes", maxToken)
	}
	if strings.Count(token, ".") != 2 {
		return nil, errors.New("it is not a signed JWT; encrypted tokens are not supported")
	}
	var claims claimSet
	payload, err := base64.RawURLEncoding.DecodeString(strings.Split(token, ".")[1])
	if err != nil || json.Unmarshal(payload, &claims) != nil || claims == nil {
		return nil, errors.New("its payload is not a JSON object")
	}
	return claims, nil
}

// UnverifiedClaims returns the claims of a JWT that was validated earlier, or nil if it is malformed.
func UnverifiedClaims(token string) map[string]any {
	claims, _ := decode(token)
	return claims
}

// Values returns the strings in a claim that is a string or a list.
func Values(claims map[string]any, name string) []string { return claimSet(claims).list(name) }

func (s claimSet) has(name string) bool {
	_, ok := s[name]
	return ok
}

// text returns a string claim, or "" if the claim is missing or has another type.
func (s claimSet) text(name string) string {
	v, _ := s[name].(string)
	return v
}

// list returns the strings in a claim that is a string or a list.
func (s claimSet) list(name string) (out []string) {
	items, ok := s[name].([]any)
	if !ok {
		items = []any{s[name]}
	}
	for _, item := range items {
		if v, ok := item.(string); ok {
			out = append(out, v)
		}
	}
	return out
}

// date returns a NumericDate claim, or the zero time if the claim is missing or invalid.
func (s claimSet) date(name string) time.Time {
	if seconds, ok := s[name].(float64); ok && seconds >= 0 && seconds <= maxSeconds {
		return time.Unix(int64(seconds), 0)
	}
	return time.Time{}
}

// require checks that the claims are present.
func (s claimSet) require(names ...string) error {
	for _, name := range names {
		if s[name] == nil || s[name] == "" {
			return fmt.Errorf("its %s claim is missing", name)
		}
	}
	return nil
}

// checkTypes checks the identifiers and times that are present, so that a malformed claim never counts as absent.
func (s claimSet) checkTypes() error {
	for _, name := range []string{"sub", "sid", "jti", "azp"} {
		if v, ok := s[name].(string); s[name] != nil && (!ok || len(v) > maxIdentifier) {
			return fmt.Errorf("its %s claim is not a string of at most %d bytes", name, maxIdentifier)
		}
	}
	for _, name := range []string{"exp", "iat", "nbf", "auth_time"} {
		if s[name] != nil && s.date(name).IsZero() {
			return fmt.Errorf("its %s claim is not a time in seconds", name)
		}
	}
	return nil
}

// checkParties checks that the provider issued a token to this client.
func (c Client) checkParties(s claimSet) error {
	switch {
	case !issuedBy(s.text("iss"), c.Issuer):
		return fmt.Errorf("its issuer is %q instead of %q", short(s.text("iss")), c.Issuer)
	case !slices.Contains(s.list("aud"), c.ID):
		return fmt.Errorf("its aud claim does not contain the client %q", c.ID)
	case s.text("azp") != "" && s.text("azp") != c.ID:
		return fmt.Errorf("it was issued to the client %q instead of %q", short(s.text("azp")), c.ID)
	}
	return nil
}

// checkTimes checks the times that are present.
func (c Client) checkTimes(s claimSet) error {
	const advice = "check the clocks of the server and the provider"
	now := c.Now()
	if expires := s.date("exp"); !expires.IsZero() && !now.Before(expires.Add(c.ClockSkew)) {
		return fmt.Errorf("it expired at %s; %s", expires.UTC().Format(time.RFC3339), advice)
	}
	for _, name := range []string{"iat", "nbf", "auth_time"} {
		if t := s.date(name); t.After(now.Add(c.ClockSkew)) {
			return fmt.Errorf("its %s claim, %s, is in the future; %s", name, t.UTC().Format(time.RFC3339), advice)
		}
	}
	return nil
}

// conclude returns the result of a token's validation, given the problem with its claims. It checks the signature
// last, so that only a plausible token can cause a fetch of the provider's keys.
func (c Client) conclude(ctx context.Context, token string, problem error) error {
	if problem == nil {
		problem = c.Verify(ctx, token)
	}
	switch {
	case problem == nil || errors.Is(problem, ErrUnavailable):
		return problem
	case errors.Is(problem, context.Canceled) || errors.Is(problem, context.DeadlineExceeded):
		return failure(ErrUnavailable, "the signature was not verified: %w", problem)
	}
	return failure(ErrInvalidToken, "%w", problem)
}
