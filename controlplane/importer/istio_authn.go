package importer

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/internal/manual"
)

// peerAuthentication is an Istio PeerAuthentication, which determines whether callers have an identity. An
// empty mode is inherited from a broader policy.
type peerAuthentication struct {
	*scope
	mode  string
	ports map[uint32]string
}

func (is *istio) readPeerAuthentication(d *document, s *node) {
	s.requireKnown("selector", "mtls", "portLevelMtls")
	p := &peerAuthentication{scope: is.readScope(d, s), mode: readMode(s.get("mtls")), ports: map[uint32]string{}}
	for _, f := range s.get("portLevelMtls").fields() {
		number, ok := parsePort(f.name)
		if !ok {
			f.mistake("use a number from 1 to 65535", "invalid port %q", f.name)
		}
		p.ports[number] = readMode(f)
	}
	is.peers = append(is.peers, p)
	is.peerIndex.add(p.reach(), p.selector, p)
}

func readMode(n *node) string {
	n.requireKnown("mode")
	mode := n.get("mode").text()
	if !slices.Contains([]string{"", "UNSET", "DISABLE", "PERMISSIVE", "STRICT"}, mode) {
		n.mistake("use STRICT, PERMISSIVE, DISABLE, or UNSET", "unknown mode %q", mode)
	}
	return strings.TrimPrefix(mode, "UNSET")
}

// mtlsModes returns the possible mTLS modes of a port. The most specific policy wins. Among equally specific
// policies, Istio uses the oldest. The input may not show which policy is oldest, so there can be several
// possible modes.
func (is *istio) mtlsModes(to *pod, at port) []string {
	var modes []string
	peers := is.peerIndex.lookup(to.labels, is.policyNamespaces(to)...)
	for _, level := range []func(*peerAuthentication) bool{
		func(p *peerAuthentication) bool { return len(p.selector) > 0 },
		func(p *peerAuthentication) bool { return len(p.selector) == 0 && p.namespace == to.namespace },
		func(p *peerAuthentication) bool { return len(p.selector) == 0 },
	} {
		decided, inherits := false, false
		for _, p := range filter(peers, level) {
			applies, mode := is.applies(p.scope, to, at), p.mode
			if len(p.selector) > 0 {
				mode = cmp.Or(p.ports[at.number], mode)
			}
			if len(p.selector) > 0 && p.namespace != to.namespace {
				applies = min(applies, maybe) // Istio's documentation and code disagree about selectors in the root namespace
			}
			if applies != no && mode != "" {
				modes = union(modes, []string{mode})
			}
			decided, inherits = decided || applies == yes, inherits || applies != no && mode == ""
		}
		if decided && !inherits {
			return modes
		}
	}
	return union(modes, []string{"PERMISSIVE"})
}

// notePlaintext adds a note that ztmesh denies callers without a sidecar. The note is added only if Istio
// accepts such callers, which it does unless the mTLS mode is STRICT.
func (is *istio) notePlaintext() {
	const what = "callers without a sidecar are denied"
	fix := "add sidecars or an Exception for those callers; see " + manual.URL("docs/reference/kinds/block.md#exception")
	for _, p := range is.peers {
		for _, mode := range append(slices.Collect(maps.Values(p.ports)), p.mode) {
			if mode == "PERMISSIVE" || mode == "DISABLE" {
				is.note(p.root.place(), Differs, what, "ztmesh has no equivalent of the mode "+mode, fix)
			}
		}
	}
	for _, to := range is.pods {
		for _, p := range to.workload.ports {
			if len(is.peers) == 0 || slices.Contains(is.mtlsModes(to, p), "PERMISSIVE") {
				is.note(is.policies[0].root.place(), Differs, what, "ztmesh has no equivalent of the mode PERMISSIVE", fix)
				return
			}
		}
	}
}

// noteDisabledTLS adds a note for a DestinationRule that stops callers from presenting their mesh identity.
func (is *istio) noteDisabledTLS(d *document) {
	for _, s := range append(d.root.get("spec", "subsets").list(), d.root.get("spec")) {
		policy := s.get("trafficPolicy")
		for _, p := range append(policy.get("portLevelSettings").list(), policy) {
			if tls := p.get("tls"); tls != nil && tls.get("mode").text() != "ISTIO_MUTUAL" {
				is.note(tls.place(), Assumed, "no grant to "+d.root.get("spec", "host").text()+" applies to a caller that "+d.label+" affects",
					"the DestinationRule turns off Istio's mutual TLS, so those callers have no identity in Istio", "if the host is in the mesh, review the grants that allow calls to the host")
			}
		}
	}
}

// requestAuthentication is an Istio RequestAuthentication, which specifies the JWTs that a workload accepts.
// The workload rejects all other JWTs.
type requestAuthentication struct {
	*scope
	issuers []issuer
}

// issuer is one entry of a RequestAuthentication's jwtRules.
type issuer struct {
	*provider
	at        place
	audiences []string
	words     []string // claims whose values are space-delimited lists
	outputs   []string // lower-case names of the headers that the proxy sets from the JWT
	bearer    bool     // whether the rule reads the Authorization header
	elsewhere *cond    // the condition that the rule finds a JWT somewhere other than the Authorization header
	forged    *cond    // the condition that a request has a header that only the proxy may set
	doubt     *cond    // non-nil if ztmesh cannot accept exactly the same JWTs as the rule
}

func (is *istio) readRequestAuthentication(d *document, s *node) {
	s.requireKnown("selector", "targetRef", "targetRefs", "jwtRules")
	r := &requestAuthentication{scope: is.readScope(d, s)}
	for _, n := range s.get("jwtRules").list() {
		r.issuers = append(r.issuers, is.readIssuer(n))
	}
	is.tokenIndex.add(r.reach(), r.selector, r)
}

func (is *istio) readIssuer(n *node) issuer {
	name := n.get("issuer").text()
	i := issuer{at: n.place(), audiences: n.get("audiences").texts(), words: append(n.get("spaceDelimitedClaims").texts(), "scope", "permission")}
	var sameKeys bool
	uri := cmp.Or(n.get("jwksUri").text(), n.get("jwks_uri").text())
	i.provider, sameKeys = is.addProvider(i.at, strings.TrimPrefix(name, "https://"), name, uri, n.get("jwks").text(), i.audiences)
	i.forward = i.forward || n.get("forwardOriginalToken").boolean()
	i.doubt = n.unreadable("issuer", "audiences", "jwksUri", "jwks_uri", "jwks", "fromHeaders", "fromParams", "fromCookies", "timeout",
		"outputPayloadToHeader", "outputClaimToHeaders", "forwardOriginalToken", "spaceDelimitedClaims")
	if !sameKeys {
		i.doubt = otherKeys(i.at, i.provider)
	}
	i.bearer, i.elsewhere = is.readLocations(n)
	outputs := []*node{n.get("outputPayloadToHeader")}
	for _, o := range n.get("outputClaimToHeaders").list() {
		outputs = append(outputs, o.get("header"))
	}
	i.forged = anyOf(each(filter(outputs, func(o *node) bool { return o != nil }), func(o *node) *cond {
		i.outputs = append(i.outputs, strings.ToLower(o.text()))
		is.note(o.place(), Narrowed, fmt.Sprintf("the application does not receive the header %q, and requests that contain the header are denied", o.text()),
			"callers could otherwise forge the header", "add the header to forward.headers in the IdentityProvider, and remove it from the grants' `cel` conditions")
		return is.header(o.text(), match{kind: present}, o.place())
	})...)
	return i
}

// readLocations examines where an Istio JWT rule looks for tokens. The first result reports whether the rule
// reads the "Authorization: Bearer" header. The second result is a condition that matches requests with a
// token in any other location that the rule reads, such as a cookie.
func (is *istio) readLocations(n *node) (bearer bool, elsewhere *cond) {
	headers, params, cookies := n.get("fromHeaders").list(), n.get("fromParams").texts(), n.get("fromCookies").texts()
	if headers == nil && params == nil && cookies == nil {
		return true, compared("request.query", match{substring, "access_token"})
	}
	places := slices.Concat(
		each(params, func(name string) *cond { return compared("request.query", match{substring, name}) }),
		each(cookies, func(name string) *cond { return is.header("cookie", match{substring, name}, n.place()) }),
	)
	for _, h := range headers {
		if name := h.get("name").text(); strings.EqualFold(name, "authorization") && h.get("prefix").text() == "Bearer " {
			bearer = true
		} else {
			places = append(places, is.header(name, match{kind: present}, h.place()))
		}
	}
	if places != nil {
		is.note(n.place(), LeftOut, "requests that carry a token in these headers, parameters, or cookies",
			"ztmesh reads tokens only from the Authorization: Bearer header", "send the token in the Authorization header")
	}
	return bearer, anyOf(places...)
}

func (is *istio) issuersAt(h hop) []issuer {
	var out []issuer
	for _, r := range is.tokenIndex.lookup(h.to.labels, is.policyNamespaces(h.to)...) {
		if applies := is.appliesAt(r.scope, h); applies != never && !h.opaque {
			for _, i := range r.issuers {
				if applies != always {
					i.doubt = applies
				}
				out = append(out, i)
			}
		}
	}
	return out
}

// user returns the condition that a request has a JWT that i accepts.
func (i issuer) user(at place) *cond {
	switch {
	case i.doubt != nil:
		return i.doubt
	case !i.bearer:
		return overHTTP(unknown(i.at, "requests that depend on tokens from "+i.issuer,
			"ztmesh reads tokens only from the Authorization: Bearer header", "send the token in the Authorization header"))
	}
	return i.provider.user(i.audiences, at)
}

// tokenCheck returns a condition that is true if a request passes JWT verification at one Istio proxy. If
// that proxy verifies JWTs, the condition has one alternative for requests without a JWT and one alternative
// for each issuer. Each alternative becomes a separate copy of the grant, and each issuer's copy requires a
// user from that issuer. Without those copies, ztmesh might not verify JWTs at all, because it verifies them
// only at workloads where some grant requires a user.
func (is *istio) tokenCheck(h hop) *cond {
	if h.issuers == nil {
		return always
	}
	var users, forged, tokenless []*cond
	var verifiers []string
	for _, i := range h.issuers {
		forged, tokenless = append(forged, i.forged), append(tokenless, not(i.elsewhere))
		switch {
		case i.doubt != nil:
			tokenless = append(tokenless, i.doubt)
		case !i.bearer:
			continue
		case i.acceptsMoreThan(i.audiences):
			tokenless = append(tokenless, unknown(i.at, "requests without a token to "+h.to.workload.ref.String(),
				"a grant for these requests would also accept tokens meant for other workloads from the issuer "+i.issuer, "use the same audiences for all workloads"))
		}
		users, verifiers = append(users, i.user(i.at)), union(verifiers, []string{i.name})
	}
	tokenless = append(tokenless, overHTTP(leaf(only(term{verifiers: verifiers}), requests{})))
	return allOf(not(anyOf(forged...)), anyOf(append(users, allOf(tokenless...))...))
}

// setsHeader reports whether one of the pod's proxies may set a header from a JWT. Istio sets such headers
// before it authorizes the request.
func (is *istio) setsHeader(name string, h hop) bool {
	return slices.ContainsFunc(is.tokenIndex.lookup(h.to.labels, is.policyNamespaces(h.to)...), func(r *requestAuthentication) bool {
		return is.applies(r.scope, h.to, h.port) != no &&
			slices.ContainsFunc(r.issuers, func(i issuer) bool { return slices.Contains(i.outputs, strings.ToLower(name)) })
	})
}

var claimAttribute = regexp.MustCompile(`^request\.auth\.claims\[([^\[\]]+(?:\]\[[^\[\]]+)*)\]$`)

// tokenValue returns the condition that an attribute of the request's JWT matches a value.
func (is *istio) tokenValue(attribute string, v *node, h hop) *cond {
	path := map[string][]string{"request.auth.audiences": {"aud"}, "request.auth.presenter": {"azp"}}[attribute]
	if m := claimAttribute.FindStringSubmatch(attribute); m != nil {
		path = strings.Split(m[1], "][")
	}
	switch {
	case path == nil && attribute != attrUser:
		return unknown(v.place(), fmt.Sprintf("requests that depend on %q", attribute), "grants do not support this condition", "check the spelling")
	case h.issuers == nil:
		return overHTTP(unknown(v.place(), "requests to "+h.to.workload.ref.String()+" that depend on a token",
			"the input contains no RequestAuthentication for that workload", "add the workload's RequestAuthentication to the input files"))
	}
	return anyOf(each(h.issuers, func(i issuer) *cond {
		if path == nil {
			return allOf(i.user(v.place()), is.hasPrincipal(i, v))
		}
		return allOf(i.user(v.place()), i.hasClaim(path, v))
	})...)
}

func (i issuer) hasClaim(path []string, v *node) *cond {
	split := slices.Contains(i.words, strings.Join(path, "."))
	switch m := istioMatch(v.text()); {
	case slices.Equal(path, []string{"iss"}):
		return constant(m.matches(i.issuer))
	case m.kind != exact:
		return wildClaim(v)
	case split && strings.Contains(m.text, " "):
		return claim(path, []string{m.text}, v.place(), listClaim) // Istio splits string claims at spaces, so a value with a space can match only a list claim
	case split && len(path) == 1: // Envoy does not split nested claims
		return claim(path, []string{m.text}, v.place(), wordsClaim)
	default:
		return claim(path, []string{m.text}, v.place(), stringClaim, listClaim)
	}
}

// hasPrincipal returns the condition that the request principal, "ISSUER/SUBJECT", matches a value. Istio
// splits the value at its last slash.
func (is *istio) hasPrincipal(i issuer, v *node) *cond {
	m := istioMatch(v.text())
	slash := strings.LastIndex(m.text, "/")
	switch {
	case m.kind == present, m.kind == prefix && (m.text == i.issuer+"/" || slash < 0 && m.matches(i.issuer)):
		return is.hasSubject(i, v)
	case m.kind == prefix && m.matches(i.issuer+"/"), m.kind == prefix && strings.HasPrefix(m.text, i.issuer+"/"), m.kind == suffix && slash < 0:
		return wildClaim(v)
	case slash >= 0 && m.kind != prefix && (match{m.kind, m.text[:slash]}).matches(i.issuer):
		return claim([]string{"sub"}, []string{m.text[slash+1:]}, v.place())
	case m.kind == suffix || strings.HasPrefix(m.text, i.issuer+"/"):
		return unknown(v.place(), fmt.Sprintf("requests that depend on a user matching %q", v.text()),
			"Istio's documentation and its proxies disagree about subjects that contain a slash",
			"match on request.auth.claims[sub] instead")
	}
	return never
}

// hasSubject returns the condition that a JWT has a `sub` claim, which Istio requires for matching a request
// principal. A grant cannot test whether a claim is present. The result is therefore unknown, unless the user
// passed --tokens-have-sub to assert that every JWT has the claim.
func (is *istio) hasSubject(i issuer, v *node) *cond {
	if is.HaveSubjects {
		return always
	}
	return unknown(v.place(), fmt.Sprintf("requests that depend on a user of %s matching %q", i.issuer, v.text()),
		"Istio requires the token to have a subject, but a grant for all users also accepts tokens without a subject",
		"if every token from this issuer has `sub`, import with --tokens-have-sub")
}

func wildClaim(v *node) *cond {
	return unknown(v.place(), fmt.Sprintf("requests that depend on a user or claim matching %q", v.text()),
		"grants do not support wildcards in claims", "list the exact values")
}
