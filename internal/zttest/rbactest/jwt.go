package rbactest

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	jwtv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/jwt_authn/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
)

// jwtFilter is the dynamic metadata namespace that holds JWT payloads.
const jwtFilter = "envoy.filters.http.jwt_authn"

// tokenStatus is the result of verifying the tokens of a request.
type tokenStatus int

const (
	tokenOK tokenStatus = iota
	tokenMissing
	tokenBad
)

// authenticate interprets the jwt_authn filter. The first rule that matches the path applies. If no rule
// matches, the request passes.
func (s *stream) authenticate(c *jwtv3.JwtAuthentication) (ok bool, err error) {
	for _, rule := range c.GetRules() {
		matched, err := s.routeMatches(rule.GetMatch())
		if err != nil {
			return false, err
		}
		if !matched {
			continue
		}
		if rule.GetRequirementType() == nil {
			return true, nil
		}
		status, err := s.requirement(c, rule.GetRequires(), nil)
		return status == tokenOK, err
	}
	return true, nil
}

func (s *stream) routeMatches(m *routev3.RouteMatch) (bool, error) {
	if ok, err := allOf(m.GetHeaders(), s.matchHeader); !ok || err != nil {
		return false, err
	}
	if ok, err := allOf(m.GetFilterState(), s.matchState); !ok || err != nil {
		return false, err
	}
	path, _ := s.header(":path")
	switch t := m.GetPathSpecifier().(type) {
	case *routev3.RouteMatch_Prefix:
		return strings.HasPrefix(path, t.Prefix), nil
	case *routev3.RouteMatch_Path:
		path, _, _ = strings.Cut(path, "?")
		return path == t.Path, nil
	case *routev3.RouteMatch_SafeRegex:
		path, _, _ = strings.Cut(path, "?")
		return s.proxy.fullMatch(t.SafeRegex.GetRegex(), path)
	default:
		return false, fmt.Errorf("unsupported route match %T", t)
	}
}

func (s *stream) matchState(m *typematcherv3.FilterStateMatcher) (bool, error) {
	value, ok := s.state[m.GetKey()]
	if !ok {
		return false, nil
	}
	return s.proxy.matchEnvoyString(m.GetStringMatch(), value)
}

// The requirement method evaluates one requirement of Envoy's JWT filter. The allow_missing and
// allow_missing_or_failed requirements do not name a provider, so they use the providers of the enclosing
// requires_any requirement. The last parameter lists those providers. If it is nil, all providers are used.
func (s *stream) requirement(c *jwtv3.JwtAuthentication, r *jwtv3.JwtRequirement, among []string) (tokenStatus, error) {
	switch t := r.GetRequiresType().(type) {
	case nil:
		return tokenOK, nil
	case *jwtv3.JwtRequirement_ProviderName:
		p := c.GetProviders()[t.ProviderName]
		if p == nil {
			return tokenBad, fmt.Errorf("the provider %s is not configured", t.ProviderName)
		}
		return s.verify(c, []string{t.ProviderName}, false)
	case *jwtv3.JwtRequirement_RequiresAny:
		return s.requiresAny(c, t.RequiresAny.GetRequirements())
	case *jwtv3.JwtRequirement_AllowMissing:
		status, err := s.verify(c, orAll(c, among), true)
		if status == tokenMissing {
			status = tokenOK
		}
		return status, err
	case *jwtv3.JwtRequirement_AllowMissingOrFailed:
		_, err := s.verify(c, orAll(c, among), true)
		return tokenOK, err
	default:
		return tokenBad, fmt.Errorf("unsupported JWT requirement %T", t)
	}
}

// requiresAny checks a list of alternative requirements. It checks allow_missing and allow_missing_or_failed
// last.
func (s *stream) requiresAny(c *jwtv3.JwtAuthentication, list []*jwtv3.JwtRequirement) (tokenStatus, error) {
	var providers []string
	var bypass *jwtv3.JwtRequirement
	status := tokenBad
	for _, r := range list {
		switch t := r.GetRequiresType().(type) {
		case *jwtv3.JwtRequirement_AllowMissing, *jwtv3.JwtRequirement_AllowMissingOrFailed:
			if bypass != nil {
				return tokenBad, fmt.Errorf("requires_any contains more than one allow_missing or allow_missing_or_failed requirement")
			}
			bypass = r
			continue
		case *jwtv3.JwtRequirement_ProviderName:
			providers = append(providers, t.ProviderName)
		}
		var err error
		if status, err = s.requirement(c, r, nil); status == tokenOK || err != nil {
			return status, err
		}
	}
	if bypass == nil {
		return status, nil
	}
	return s.requirement(c, bypass, providers)
}

func orAll(c *jwtv3.JwtAuthentication, among []string) []string {
	if among != nil {
		return among
	}
	return slices.Sorted(maps.Keys(c.GetProviders()))
}

// The verify method finds JWTs in the request headers that the given providers read, and checks the JWTs from
// last to first. If lenient is false, the first invalid JWT fails the whole check, as in Envoy for a
// requirement that names one provider. If lenient is true, the method continues past invalid JWTs, and only
// the last JWT that it checks determines the result.
func (s *stream) verify(c *jwtv3.JwtAuthentication, providers []string, lenient bool) (tokenStatus, error) {
	locations := map[Header][]string{} // header name and prefix → issuers that read this location
	for _, name := range providers {
		p := c.GetProviders()[name]
		if len(p.GetFromHeaders()) == 0 {
			return tokenBad, fmt.Errorf("provider %s has no from_headers, and the default token locations are not supported", name)
		}
		for _, h := range p.GetClaimToHeaders() {
			s.removeHeader(h.GetHeaderName())
		}
		for _, h := range p.GetFromHeaders() {
			at := Header{strings.ToLower(h.GetName()), h.GetValuePrefix()}
			locations[at] = append(locations[at], p.GetIssuer())
		}
	}
	type found struct {
		header, compact string
		issuers         []string
	}
	var tokens []found
	for _, at := range slices.SortedFunc(maps.Keys(locations), func(a, b Header) int { return strings.Compare(a.Name+a.Value, b.Name+b.Value) }) {
		for _, h := range s.headers {
			if h.Name != at.Name {
				continue
			}
			if compact, ok := extract(h.Value, at.Value); ok {
				tokens = append(tokens, found{at.Name, compact, locations[at]})
			}
		}
	}
	status := tokenMissing
	for _, t := range slices.Backward(tokens) {
		status = tokenBad
		token, ok := Token{}, false
		if s.req.Tokens != nil {
			token, ok = s.req.Tokens(t.compact)
		}
		for _, name := range []string{"sub", "jti"} { // Envoy requires these claims to be strings (RFC 7519, section 4.1)
			if v, has := token.Claims[name]; has {
				_, is := v.(string)
				ok = ok && is
			}
		}
		if ok && slices.Contains(t.issuers, token.Issuer) {
			for _, name := range providers {
				if p := c.GetProviders()[name]; p.GetIssuer() == token.Issuer && acceptsAudience(p, token) {
					s.verified(p, t.header, token)
					status = tokenOK
					break
				}
			}
		}
		if status != tokenOK && !lenient {
			return status, nil
		}
	}
	return status, nil
}

// acceptsAudience reports whether a provider accepts a token's audience. A provider without audiences accepts all.
func acceptsAudience(p *jwtv3.JwtProvider, t Token) bool {
	return t.Audience == "" || len(p.GetAudiences()) == 0 || slices.Contains(p.GetAudiences(), t.Audience)
}

// base64url lists the characters that a compact JWT may contain.
const base64url = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_."

// extract finds the JWT that follows a prefix, such as "Bearer ", in a header value. The prefix may appear
// anywhere in the value. The JWT starts at the first valid JWT character after the prefix and extends to the
// end of the value.
func extract(value, prefix string) (string, bool) {
	if prefix == "" {
		return value, true
	}
	i := strings.Index(value, prefix)
	if i < 0 {
		return "", false
	}
	rest := value[i+len(prefix):]
	if j := strings.IndexAny(rest, base64url); j >= 0 {
		return rest[j:], true
	}
	return value, true
}

// The verified method passes the claims of a valid token to the following filters and to the application.
func (s *stream) verified(p *jwtv3.JwtProvider, header string, t Token) {
	for _, h := range p.GetClaimToHeaders() {
		path := strings.Split(h.GetClaimName(), ".")
		if segments := h.GetClaimPath(); len(segments) > 0 {
			path = nil
			for _, seg := range segments {
				path = append(path, seg.GetKey())
			}
		}
		switch v := lookup(t.Claims, path).(type) {
		case string:
			if v != "" {
				s.addHeader(h.GetHeaderName(), v)
			}
		case bool:
			s.addHeader(h.GetHeaderName(), strconv.FormatBool(v))
		}
	}
	if !p.GetForward() {
		s.removeHeader(header)
	}
	if key := p.GetPayloadInMetadata(); key != "" {
		if s.metadata[jwtFilter] == nil {
			s.metadata[jwtFilter] = map[string]any{}
		}
		s.metadata[jwtFilter][key] = t.Claims
	}
}
