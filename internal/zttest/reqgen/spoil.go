package reqgen

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/internal/zttest/script"
)

// mutate randomly changes parts of a request. It often leaves the request unchanged.
func (g *Generator) mutate(random Random, r *Request, at target) {
	if rarely(random, 16) {
		r.CallerID = g.otherCaller(random, r.CallerID)
	}
	if rarely(random, 16) {
		r.Plaintext, r.CallerID = true, ""
	}
	if rarely(random, 10) {
		r.Source = pick(random, g.addresses)
	}
	if rarely(random, 10) {
		r.Time = pick(random, g.moments)
	}
	r.Denied = rarely(random, 12)
	if r.TCP {
		r.Headers = nil
		if _, isTunnel := g.gatewayOf(r.CallerID); isTunnel {
			g.mutateToken(random, r)
		}
		return
	}
	if rarely(random, 8) {
		r.Method = pick(random, []string{"GET", "POST", "HEAD", "get", "PATCH", "TRACE", "OPTIONS", "M-SEARCH", "Get"})
	}
	if rarely(random, 4) {
		r.Path = g.somePath(random)
	}
	if rarely(random, 24) {
		r.Path = "/.well-known/ztmesh/health"
	}
	for twists := []int{0, 0, 0, 0, 1, 2, 3}[random(7)]; twists > 0; twists-- {
		r.Path = mutatePath(random, r.Path)
	}
	if rarely(random, 16) {
		r.Upgrade = pick(random, []string{"websocket", "WebSocket", "h2c", "websocket2"})
	}
	g.mutateHost(random, r, at)
	g.mutateHeaders(random, r)
	g.mutateToken(random, r)
	if g.preflights && rarely(random, 3) {
		toPreflight(random, r)
	}
}

// toPreflight replaces a request with the CORS preflight that a browser would send for it, or with a request
// that only resembles that preflight.
func toPreflight(random Random, r *Request) {
	r.Headers = append(r.Headers,
		policy.Header{Name: "origin", Value: pick(random, []string{"https://www.shop.test", "https://www.shop.test", "null", ""})},
		policy.Header{Name: "access-control-request-method", Value: pick(random, []string{r.Method, r.Method, "DELETE", ""})},
	)
	if !rarely(random, 8) {
		r.Method = "OPTIONS"
	}
	if !rarely(random, 8) {
		r.Token, r.Authorization = policy.Token{}, nil
	}
}

// otherCaller returns a different identity, or a different spelling of id.
func (g *Generator) otherCaller(random Random, id string) string {
	return pick(random, []string{
		pick(random, g.callers), "", id + "/", id + "x", strings.ToUpper(id), strings.Replace(id, "/sa/", "/gw/", 1),
		strings.Replace(id, "/ns/", "//ns/", 1), strings.Replace(id, g.trustDomain, "other.example", 1),
		strings.Replace(id, g.trustDomain, g.trustDomain+".evil", 1), "https://" + strings.TrimPrefix(id, "spiffe://"),
	})
}

func (g *Generator) somePath(random Random) string {
	if len(g.paths) > 0 && !rarely(random, 3) {
		return examplePath(random, pick(random, g.paths)) + pick(random, []string{"", "", "", "/", "/x", "x"})
	}
	return pick(random, []string{"/", "/a", "/b", "/a/b/c", "/s.S/Get", "/t.T/Get", "/a/x/b", "/x"})
}

// foreignHosts lists hosts that a port accepts only if it lists them, or if it accepts any host.
var foreignHosts = []string{"www.shop.test", "a.eu.shop.test", "eu.shop.test", "shop.test", ".shop.test", "10.0.0.7", "10.0.0.8", "[fd00::7]", "[::1]", "my_app"}

// mutateHost sets the authority, usually to one of the port's own hosts.
func (g *Generator) mutateHost(random Random, r *Request, at target) {
	if !rarely(random, 3) {
		return // use the port's primary hostname
	}
	host := pick(random, at.hosts)
	if rarely(random, 2) {
		host = pick(random, foreignHosts)
	}
	r.Authority = pick(random, []string{
		host, host, host, strings.ToUpper(host), host + ".", fmt.Sprintf("%s:%d", host, at.port.GetPort()), host + ".:1",
		host + ":", host + "..", "x" + host, host + ",x", "u@" + host, host + ":80,x", host + ":80@x", host + ":x", "a.b.mesh", at.service.Name, "*", "127.0.0.1", "[::1]:80",
	})
	// Put an absolute URL in the request line only if the host is well formed. Envoy's HTTP parser processes
	// such a URL before any filter runs. It strips user information and rejects invalid hosts, so a malformed
	// host would never reach the filters under test.
	if strings.HasPrefix(r.Path, "/") && !strings.ContainsAny(r.Authority, "@*,[_") && !strings.HasSuffix(r.Authority, ":") && !strings.HasSuffix(r.Authority, ":x") && rarely(random, 6) {
		r.Target = "http://" + r.Authority + r.Path
	}
}

// mutateHeaders drops, repeats and adds headers. Some of the added headers come from the spec, and others are
// headers that a framework or proxy could misinterpret.
func (g *Generator) mutateHeaders(random Random, r *Request) {
	if len(r.Headers) > 0 && rarely(random, 6) {
		r.Headers = r.Headers[1:]
	}
	if len(r.Headers) > 0 && rarely(random, 8) {
		r.Headers = append(r.Headers, pick(random, r.Headers))
	}
	if len(g.headers) > 0 && rarely(random, 4) {
		h := pick(random, g.headers)
		h.Value = pick(random, []string{h.Value, h.Value, h.Value + ",x", strings.ToUpper(h.Value), "", h.Value + "x"})
		r.Headers = append(r.Headers, h)
	}
	if len(g.headers) > 0 && rarely(random, 16) { // use a spelling that some applications treat as the same header
		h := pick(random, g.headers)
		h.Name = strings.ReplaceAll(h.Name, "-", pick(random, []string{"_", ".", "~", "-"}))
		r.Headers = append(r.Headers, h)
	}
	if rarely(random, 16) {
		r.Headers = append(r.Headers, pick(random, []policy.Header{
			{Name: "x-original-url", Value: "/admin"},
			{Name: "x-http-method-override", Value: "DELETE"},
			{Name: "x-envoy-original-path", Value: "/"},
			{Name: "x-forwarded-host", Value: "a.b.mesh"},
			{Name: "cookie", Value: "a=b"},
			{Name: "user_id", Value: "7"},
			{Name: "a.b", Value: ""},
			{Name: "x_forwarded_client_cert", Value: "URI=spiffe://x"},
			{Name: "x", Value: "y"},
		}))
	}
}

// requiredClaims returns the claims that every token of a provider has.
func (g *Generator) requiredClaims(provider string) map[string]any {
	p := g.providers[provider]
	claims := map[string]any{"iss": p.GetIssuer()}
	if at := p.GetAudienceClaim(); at != "" {
		claims[at] = p.GetAudiences()[0]
	}
	if p.GetSubjectClaim() != "" {
		claims["sub"] = "u1" // specs name this subject, but it must have no effect
	}
	return claims
}

// subjectClaim returns the name of the claim that identifies the users of a provider.
func (g *Generator) subjectClaim(provider string) string {
	return cmp.Or(g.providers[provider].GetSubjectClaim(), "sub")
}

// mutateToken changes the token and writes the Authorization header.
func (g *Generator) mutateToken(random Random, r *Request) {
	if r.Token.State == policy.TokenNone && len(g.names) > 0 && rarely(random, 4) {
		name := pick(random, g.names)
		claims := g.requiredClaims(name)
		claims[g.subjectClaim(name)] = pick(random, []string{"u1", "u2", "x"})
		r.Token = policy.Token{State: policy.TokenValid, Provider: name, Claims: claims}
	}
	if r.Token.State == policy.TokenValid {
		if rarely(random, 8) {
			r.Token = policy.Token{}
		} else if rarely(random, 5) {
			g.mutateClaims(random, r)
		}
	}
	if rarely(random, 16) {
		r.Token = policy.Token{State: policy.TokenInvalid}
	}
	switch r.Token.State {
	case policy.TokenNone:
		if rarely(random, 16) {
			r.Authorization = []string{pick(random, []string{"Basic dTpw", "Digest x", "Token " + BadToken, ""})}
		}
	case policy.TokenValid:
		r.Authorization = []string{pick(random, []string{"Bearer ", "Bearer ", "bearer ", "BEARER  ", "beaReR "}) + GoodToken}
		if rarely(random, 10) {
			r.Authorization, r.Token = pick(random, ambiguousAuthorization), policy.Token{State: policy.TokenInvalid}
		}
	case policy.TokenInvalid:
		r.Authorization = pick(random, [][]string{{"Bearer " + BadToken}, {"Bearer opaque"}, {"Bearer"}, {"Bearer "}, {"bearer " + BadToken}})
	}
	if len(g.names) > 0 && rarely(random, 10) {
		g.hideToken(random, r)
	}
}

// hideToken replaces the request's token with an unverifiable JWT that only a Block can act on, usually next to other text.
func (g *Generator) hideToken(random Random, r *Request) {
	name := pick(random, g.names)
	claims := g.requiredClaims(name)
	subject := pick(random, []string{"u1", "u2", "x"})
	claims[g.subjectClaim(name)] = pick(random, []any{subject, subject, subject, []any{subject}, `"sub":"` + subject + `"`})
	claims["act"] = map[string]any{"iss": claims["iss"], g.subjectClaim(name): pick(random, []string{"u1", "u2"})}
	if rarely(random, 8) {
		claims["iss"] = "https://nobody.invalid"
	}
	r.Authorization = nil
	for _, line := range pick(random, slices.Concat(hidingAuthorization, ambiguousAuthorization)) {
		r.Authorization = append(r.Authorization, strings.ReplaceAll(line, GoodToken, script.Unsigned(claims)))
	}
	r.Token = policy.Token{Unverified: strings.Join(r.Authorization, ",")}
	if strings.Contains(strings.ToLower(r.Token.Unverified), "bearer") {
		r.Token.State = policy.TokenInvalid
	}
}

// hidingAuthorization lists more Authorization headers from which an application could read a JWT.
var hidingAuthorization = [][]string{
	{GoodToken},
	{"Token " + GoodToken},
	{"Bearer " + GoodToken},
	{"Bearer " + GoodToken + "=="},
	{`Bearer "` + GoodToken + `"`},
	{"Bearer " + BadToken + ", Bearer " + GoodToken},
	{"Basic dTpw", "Bearer opaque", "bearer \t" + GoodToken},
}

// ambiguousAuthorization lists Authorization headers that combine a valid JWT with other content. Proxies
// must reject these headers, because an application could read a different user from them, or no user at all.
var ambiguousAuthorization = [][]string{
	{"Bearer\t" + GoodToken},
	{"bearer " + GoodToken + ";"},
	{"Bearer " + GoodToken + ","},
	{"Bearer " + GoodToken + ", Bearer " + GoodToken},
	{"Basic dTpw, Bearer " + GoodToken},
	{"Bearer " + GoodToken, "Bearer " + GoodToken},
	{"Bearer " + GoodToken, "Basic dTpw"},
	{"Bearer " + GoodToken, "Bearer " + BadToken},
	{"xBearer " + GoodToken},
}

// mutateClaims changes the type or the value of one claim, for example to text that looks like another type.
func (g *Generator) mutateClaims(random Random, r *Request) {
	claims := maps.Clone(r.Token.Claims)
	names := sortedKeys(claims)
	name := pick(random, names)
	if name == "iss" {
		return
	}
	was, _ := claims[name].(string)
	switch claims[name] = pick(random, []any{was + "x", []any{was}, `["` + was + `"]`, "-", "", true, "true", float64(5), "5", nil, map[string]any{"x": was}}); {
	case rarely(random, 6):
		delete(claims, name)
	case name == g.subjectClaim(r.Token.Provider) && rarely(random, 2):
		claims[name] = "u1"
	}
	if name == "auth_time" {
		claims[name] = pick(random, []any{"0", "x", float64(-1), float64(1 << 33), true, nil, 1.5})
	}
	r.Token.Claims = claims
}

// mutatePath returns a random variant of a path. The variant is either a different path, or another spelling
// that some servers treat as the same path.
func mutatePath(random Random, path string) string {
	at := random(len(path) + 1)
	before, after := path[:at], path[at:]
	switch random(6) {
	case 0: // percent-encode one character, in lowercase, in uppercase or twice
		if after != "" {
			return before + pick(random, []string{fmt.Sprintf("%%%02x", after[0]), fmt.Sprintf("%%%02X", after[0]), fmt.Sprintf("%%25%02x", after[0])}) + after[1:]
		}
		return path + "%"
	case 1:
		return before + pick(random, []string{"/", "//", "/./", "/../", "/x/../", "/..", "/.", "/%2e%2e/", "/.%2E/", "/..;/", "/..;x=1/", "/.;/", "/...", "/%2e"}) + after
	case 2:
		return before + pick(random, []string{"%2f", "%5C", "\\", ";", ";x=1", "%00", "%", "%zz", "%c0%af", "%e3%80%82", "%e4", "~", "!", "+", "*", "'", ":", "@", "|", "^", "{", "\"", "<", "[", "="}) + after
	case 3:
		return path + pick(random, []string{"?", "?/a", "?x=/../", "?%2f", "#", "#/a", "?x#y", ";", "/", "//", "\\", "."})
	case 4:
		return strings.ToUpper(before) + after
	default:
		return strings.Replace(path, "/", pick(random, []string{"//", "\\", "/./", "%2F", "/x/..//"}), 1)
	}
}
