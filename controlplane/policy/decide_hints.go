package policy

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/internal/pathparam"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/typo"
)

// maxHints is the maximum number of hints for one denial.
const maxHints = 3

// miss describes why a grant does not allow a request.
type miss struct {
	grant  spec.Ref
	failed []string // one phrase for each mismatched field, such as "allows GET, not DELETE"
	change string   // the smallest fix; meaningful only if exactly one field is mismatched
	far    distance // the largest distance among the mismatched fields
}

// distance ranks how far a grant is from allowing a request. A mismatch in the conditions is the closest,
// followed by a mismatch in the port, method, or path, and then by a mismatch in the caller.
type distance uint8

const (
	inContext distance = iota // when, how, and for which user the request is sent
	inRequest                 // the port, method, or path
	inCaller                  // the calling workload
)

func (m *miss) fail(far distance, change, format string, args ...any) {
	m.failed, m.change, m.far = append(m.failed, fmt.Sprintf(format, args...)), change, max(m.far, far)
}

// compare orders misses by the number of mismatched fields, then by distance.
func (m miss) compare(o miss) int {
	return cmp.Or(cmp.Compare(len(m.failed), len(o.failed)), cmp.Compare(m.far, o.far))
}

// hints describes the grants that come closest to allowing the request, and why each one does not match. For
// example:
//
//	grant shop/web-reads-orders allows GET, not DELETE: add DELETE to the grant's methods
func (e *evaluation) hints() []string {
	if e.request.isOpen() {
		return nil // nobody reads the hints for an open stream, and one change may deny thousands of streams
	}
	if !e.index.declared(e.caller) {
		return []string{fmt.Sprintf("workload %s is not declared", e.caller)}
	}
	var misses []miss
	note := func(g *grant) bool {
		if m := e.miss(g); len(m.failed) > 0 && e.worthAHint(g) {
			misses = append(misses, m)
		}
		return true
	}
	if e.callee == nil {
		walk(e.index.byService, key(e.target.ref), note)
	} else {
		e.index.grantsTo(e.callee, note)
	}
	if len(misses) == 0 && e.caller.gateway {
		return []string{fmt.Sprintf("no grant allows requests through a gateway to %s: add a grant in namespace %s with \"gateways: [%s]\" and either users or \"anonymous: true\"",
			e.target.ref, e.target.ref.Namespace, e.caller)}
	}
	if len(misses) == 0 {
		return []string{fmt.Sprintf("no grant allows calls to %s: add a grant in namespace %s from %s to %s",
			e.target.ref, e.target.ref.Namespace, e.caller, e.target.ref.Name)}
	}
	slices.SortStableFunc(misses, func(a, b miss) int {
		return cmp.Or(a.compare(b), a.grant.Compare(b.grant))
	})
	var hints []string
	for _, m := range misses {
		if len(hints) == maxHints || m.compare(misses[0]) > 0 {
			break
		}
		hint := fmt.Sprintf("grant %s %s", m.grant, strings.Join(m.failed, " and "))
		if len(m.failed) == 1 {
			hint += ": " + m.change
		}
		hints = append(hints, hint)
	}
	return hints
}

// worthAHint reports whether changing g could be the way to allow the request. A grant for workloads cannot be extended
// to a gateway or the reverse, and an approval belongs to one user.
func (e *evaluation) worthAHint(g *grant) bool {
	if g.isApproval() && !slices.Contains(g.conditions.Users.subjects(), e.index.SubjectOf(e.request.Token)) {
		return false
	}
	return (g.callers.Gateways != nil) == e.caller.gateway
}

// missApproval notes that a grant needs an approval, or that an approval has ended.
func (e *evaluation) missApproval(g *grant, m *miss) {
	const request = "run \"ztctl access request %s\""
	switch {
	case g.onRequest != nil:
		m.fail(inContext, fmt.Sprintf(request, g.ref), "allows access only after a request has been approved")
	case g.isApproval() && !e.index.backed(g):
		m.fail(inContext, fmt.Sprintf(request, g.original), "was approved for an earlier version of grant %s", g.original)
	}
}

// The miss method describes how the request fails to match grant g. The grant must apply to the request's
// target.
func (e *evaluation) miss(g *grant) miss {
	m := miss{grant: g.ref}
	if g.shadow {
		m.fail(inContext, "set the grant's mode to \"enforce\"", "is in shadow mode")
	}
	e.missApproval(g, &m)
	e.missCaller(g, &m)
	f := g.matchOn(e.port)
	switch {
	case !e.reaches(g) && g.ports == nil:
		m.fail(inRequest, fmt.Sprintf("add ports: [%s]", e.port.Name), "does not specify a port, but the service has several")
		return m
	case !e.reaches(g):
		change := fmt.Sprintf("add %s to the grant's ports", e.port.Name)
		if !f.ok { // the port does not support the grant's methods, paths, or conditions
			change = "add a separate grant for port " + e.port.Name
		}
		m.fail(inRequest, change, "applies to ports [%s], not to port %s", shortList(g.ports), e.port.Name)
		return m
	case e.request.TCP && e.external != nil && e.external.external.Protocol != TCP && !g.unrestricted:
		m.fail(inRequest, unrestrictOrCallPlain, restrictsRequests)
		return m
	case !f.ok:
		m.fail(inRequest, "correct those fields", "uses methods, paths, or conditions that %s ports do not support", e.port.Protocol)
		return m
	}
	if !e.request.TCP {
		r := e.index.rule(g, f)
		var declared bool
		if r.PathClaims, declared = e.index.pathClaims(r.Users, r.Paths); !declared {
			m.fail(inRequest, "declare the claim as a string in the IdentityProvider", "uses a claim in userPaths, but the identity provider does not declare that claim as a string")
		}
		e.missRequest(r, &m)
	}
	e.missConditions(g.conditions, &m)
	switch {
	case g.isApproval():
		m.change = fmt.Sprintf("run \"ztctl access request %s\"", g.original)
	case e.caller.gateway && e.request.Token.State != TokenValid && m.change == userRemedy:
		m.change = "log in or send a bearer token, or add a grant with \"anonymous: true\" to allow everyone"
	}
	return m
}

func (e *evaluation) reaches(g *grant) bool {
	if e.callee == nil {
		return g.includesPort([]Port{*e.port}, e.port.Name)
	}
	return g.includes(e.callee, e.port)
}

func (e *evaluation) missCaller(g *grant, m *miss) {
	closed, reopen := "", ""
	if e.caller.gateway {
		if closed, reopen = e.index.whyNotThrough(e.caller.workload, e.target.ref.Namespace); closed == "" {
			closed, reopen = e.index.TargetProblem(e.caller.workload, e.target.ref)
		}
		if closed == "" && e.callee != nil {
			closed, reopen = e.index.whyExcluded(g, e.callee, e.port, e.caller.workload)
		}
	}
	switch c := e.index.resolveCallers(g.callers); {
	case !c.contains(e.caller):
		change := fmt.Sprintf("add %s to the grant's callers", e.caller)
		if e.caller.isWorkload() && !e.caller.gateway && len(g.callers.Workloads) == 0 { // a grant selects its callers with only one field
			change = fmt.Sprintf("add a separate grant from %s", e.caller)
		}
		m.fail(inCaller, change, "allows calls from %s, not from %s", g.callers, e.caller)
	case closed != "":
		m.fail(inCaller, reopen, "has no effect, because %s", closed)
	case e.callee != nil && e.callee.admittedCallers != nil && !e.callee.admittedCallers.contains(e.caller.asMember()):
		own, _ := e.index.segmentName(e.callee.ref)
		other, in := e.index.segmentName(e.caller.workload)
		if !in {
			m.fail(inCaller, "add the caller to a segment that is listed in the target segment's \"admits\" field", "targets segment %s, which admits only callers that belong to a segment", own)
			return
		}
		m.fail(inCaller, fmt.Sprintf("add %s to the \"admits\" field of segment %s", other, own), "targets segment %s, which does not admit segment %s", own, other)
	}
}

func (e *evaluation) missRequest(r Rule, m *miss) {
	switch {
	case r.Upgrades == nil && e.request.Upgrade != "":
		m.fail(inContext, "add a separate grant with upgrades: [websocket]", "does not allow upgrade requests")
	case r.Upgrades != nil && e.request.Upgrade == "":
		m.fail(inContext, "add a separate grant that omits the upgrades field", "allows only %s upgrade requests", shortList(r.Upgrades))
	case r.Upgrades != nil && e.request.Method != "GET":
		m.fail(inContext, "send the upgrade as a GET request", "allows only upgrade requests, which must use GET, not %s", e.request.Method)
	}
	if e.anyPath && !r.ignoresPath() {
		m.fail(inRequest, "add another grant that opens every path and has no CEL condition", "depends on the path, so it never allows %q", e.request.Path)
		return
	}
	if x, is := r.exceptOf(e.request.Method, e.path); is {
		m.fail(inRequest, "narrow the grant's except list, or add another grant", "excludes %s", x)
	} else if r.excepts(e.request.Method, e.path) {
		m.fail(inRequest, "add another grant without an except list", "excludes some paths with \"except\", so it never allows a path that contains %s", oddParts)
	}
	if e.port.Protocol == GRPC {
		if called := strings.TrimPrefix(e.path, "/"); !r.method(e.request.Method) || !r.path(e.path, e.request.Token) {
			m.fail(inRequest, fmt.Sprintf("add %s to the grant's methods", called), "allows %s, not %s", grpcMethods(r.Paths), called)
		}
		return
	}
	if !r.method(e.request.Method) {
		change := fmt.Sprintf("add %s to the grant's methods", e.request.Method)
		if i := slices.IndexFunc(r.Methods, func(method string) bool { return typo.IsSlip(method, e.request.Method) }); i >= 0 {
			change = fmt.Sprintf("check the spelling of %s and %s", r.Methods[i], e.request.Method)
		}
		m.fail(inRequest, change, "allows %s, not %s", shortList(r.Methods), e.request.Method)
	}
	asked := r.forPath(e.path, e.path)
	if anyUser := asked.forAnyUser(); !r.path(e.path, e.request.Token) && anyUser.path(e.path, Token{}) {
		own := slices.DeleteFunc(slices.Clone(asked.Paths), func(p Path) bool { return p.Kind != OfUser })
		m.fail(inContext, "send the JWT of the user that the path refers to", "allows %s only when the path matches the user's own claims", pathList(own))
	} else if !anyUser.path(e.path, Token{}) {
		m.fail(inRequest, pathChange(r.Paths, e.path), "allows %s, not %s", pathList(r.Paths), e.path)
	}
}

// pathChange returns the change that lets a grant with the given paths allow path. Adding the path itself fixes only
// one request if the grant has a pattern that matches less than its author probably expects.
func pathChange(paths []Path, path string) string {
	if isOdd(path) || strings.Contains(path, "*") { // the path cannot be written literally in a grant
		return "widen its paths"
	}
	add := fmt.Sprintf("add %s to the grant's paths", path)
	for _, p := range paths {
		if p.Kind == OfUser {
			continue
		}
		if deep := p.Pattern + "*"; strings.HasSuffix(deep, "/**") && strings.Count(path, "/") >= strings.Count(deep, "/") && newPath(deep).Matches(path) {
			return fmt.Sprintf("\"*\" matches exactly one segment, so replace %s with %s to match all subpaths, or %s", p, deep, add)
		}
		if wide := pathparam.Widen([]string{p.String()})[0]; wide != p.String() && newPath(wide).Matches(path) {
			return fmt.Sprintf("a segment such as :id matches only its own text, so replace %s with %s", p, wide)
		}
	}
	return add
}

func (e *evaluation) missConditions(c Conditions, m *miss) {
	if c.Users == nil && e.callee != nil && e.callee.requiredProvider != "" {
		c.Users = &Users{Provider: e.callee.requiredProvider}
	}
	c.Users = e.index.usersOf(c.Users)
	for _, u := range c.unmet(&e.request) {
		m.fail(inContext, u.remedy, "%s", u.reason)
	}
}

// String describes n using the terms of a grant.
func (n callerSpec) String() string {
	if len(n.segments) > 0 {
		return "segments " + shortList(n.segments)
	}
	return n.Callers.String()
}

// hint describes whom b denies, until when, and why.
func (b Block) hint() string {
	what := "everybody"
	if b.Callers != nil {
		what = b.Callers.String()
	}
	if b.Users != nil {
		what = fmt.Sprintf("users %s of provider %s", shortList(b.Users.Subjects), b.Users.Provider)
	}
	end := ""
	if !b.Until.IsZero() {
		end = " until " + formatTime(b.Until)
	}
	return fmt.Sprintf("block %s denies %s%s: %s", b.Name, what, end, b.Reason)
}

func pathList(paths []Path) string { return shortList(stringsOf(paths, Path.String)) }

func grpcMethods(paths []Path) string {
	return shortList(stringsOf(paths, func(p Path) string { return strings.TrimPrefix(p.String(), "/") }))
}

func (w *Workload) portList() string {
	return "the ports " + shortList(stringsOf(w.Ports, func(p Port) string { return p.Name }))
}

func (ix *Index) transportHint(id string) string {
	if id == "" {
		return "the caller has no identity"
	}
	return fmt.Sprintf("%q is not a workload in trust domain %s", id, ix.trustDomain)
}

// whyNotEvaluated explains why no proxy evaluates requests for ref itself.
func (ix *Index) whyNotEvaluated(ref spec.Ref) string {
	if members := ix.Resolve(ref); members != nil {
		return fmt.Sprintf("%s is a Service, so each of its member workloads authorizes requests separately: %s", ref, shortList(stringsOf(members, spec.Ref.String)))
	}
	return fmt.Sprintf("workload %s is not declared", ref)
}

func noTLS(s *service) string {
	return fmt.Sprintf("TLS is disabled for %s, but the service has no active plaintext-egress Exception", s.ref)
}

// NearGrant is a grant that fails to allow a request. It lists the grant's mismatched fields.
type NearGrant struct {
	Grant  string        `json:"grant"`
	Failed []FailedField `json:"failed"`
}

// FailedField is a field of a grant that a request does not match.
type FailedField struct {
	Field  string `json:"field"`            // such as "to.methods"
	Reason string `json:"reason"`           // such as "allows GET, not DELETE"
	Change string `json:"change,omitempty"` // such as "add DELETE to the grant's methods"
	// Unknown is true if the field depends on data that is missing from decision records. The request may
	// therefore have matched this field.
	Unknown bool `json:"unknown,omitempty"`
}

// Nearest returns the grants that come closest to allowing a request that a proxy recorded, closest first. It
// considers only grants to the request's service. The request is expected to be incomplete, because proxies
// record no headers, and only the provider and subject of a JWT.
func (ix *Index) Nearest(r Request) []NearGrant {
	e, ok := ix.evaluationOf(r)
	if !ok {
		return nil
	}
	type candidate struct {
		miss
		grant *grant
	}
	var found []candidate
	note := func(g *grant) bool {
		m := e.miss(g)
		if !e.reaches(g) || !g.matchOn(e.port).ok { // the grant applies to other requests, so its remaining fields were not compared
			m.fail(inCaller, "", "applies to a different port")
		}
		if len(m.failed) > 0 && e.worthAHint(g) {
			found = append(found, candidate{m, g})
		}
		return true
	}
	if e.callee == nil {
		walk(ix.byService, key(e.target.ref), note)
	} else {
		ix.grantsTo(e.callee, note)
	}
	slices.SortFunc(found, func(a, b candidate) int { return cmp.Or(a.compare(b.miss), a.grant.ref.Compare(b.grant.ref)) })
	var out []NearGrant
	for _, c := range found[:min(len(found), maxHints)] {
		out = append(out, NearGrant{Grant: c.grant.ref.String(), Failed: e.failedFields(c.grant)})
	}
	return out
}

// evaluationOf prepares the evaluation of a request up to the point where checkGrants runs. ok is false if
// the request would be denied before that point.
func (ix *Index) evaluationOf(r Request) (e *evaluation, ok bool) {
	e = &evaluation{index: ix, request: r}
	if e.caller, ok = ix.principal(r.CallerID); !ok {
		return nil, false
	}
	if s, external := ix.externalService(r.Service); external && !e.caller.gateway {
		e.target, e.external, e.port, e.acceptedHosts = s.target(), s, externalPort(s.external), s.external.Destinations()
		if r.TCP && s.external.Passthrough {
			e.port = connectionPort(s.external)
		}
	} else if c, port := ix.enteredPort(r.Service, r.Port); port != nil {
		e.target, e.callee, e.port, e.acceptedHosts = c.target, c, port, ix.hostPatterns(c, port.Name)
	}
	return e, e.port != nil && e.checkWellFormed() == nil
}

// failedFields is like miss, but reports each field separately.
func (e *evaluation) failedFields(g *grant) []FailedField {
	var out []FailedField
	check := func(field string, compare func(*miss)) {
		var m miss
		if compare(&m); len(m.failed) > 0 {
			out = append(out, FailedField{Field: field, Reason: strings.Join(m.failed, " and "), Change: m.change})
		}
	}
	check("mode", func(m *miss) {
		if g.shadow {
			m.fail(inContext, "set the grant's mode to \"enforce\"", "is in shadow mode")
		}
	})
	check("onRequest", func(m *miss) { e.missApproval(g, m) })
	check("from", func(m *miss) { e.missCaller(g, m) })
	f := g.matchOn(e.port)
	if !f.ok || !e.reaches(g) {
		m, field := e.miss(g), "to"
		if !e.reaches(g) {
			field = "to.ports"
		}
		return append(out, FailedField{Field: field, Reason: m.failed[len(m.failed)-1], Change: m.change})
	}
	r := e.index.rule(g, f)
	r.PathClaims, _ = e.index.pathClaims(r.Users, r.Paths)
	if !e.request.TCP {
		plain := *e
		plain.request.Upgrade = ""
		check("to.upgrades", func(m *miss) { e.missRequest(Rule{Upgrades: r.Upgrades}, m) })
		check("to.except", func(m *miss) { plain.missRequest(Rule{Except: r.Except}, m) })
		if e.port.Protocol == GRPC {
			check("to.methods", func(m *miss) { plain.missRequest(Rule{Methods: r.Methods, Paths: r.Paths}, m) })
		} else {
			check("to.methods", func(m *miss) { plain.missRequest(Rule{Methods: r.Methods}, m) })
			check(pathsField(r), func(m *miss) { plain.missRequest(Rule{Paths: r.Paths, PathClaims: r.PathClaims}, m) })
		}
	}
	return append(out, e.failedConditions(g)...)
}

// failedConditions returns the grant conditions that a recorded request fails or might fail.
func (e *evaluation) failedConditions(g *grant) []FailedField {
	c := g.conditions
	if e.callee != nil {
		c.Users = e.index.usersOf(e.callee.users(g))
	}
	token := e.request.Token
	otherClaims := c.Users != nil && token.Provider == c.Users.Provider && !slices.ContainsFunc(c.Users.Claims, func(claim UserClaim) bool {
		return claim.Name == subjectClaim.Name && !slices.Contains(claim.Values, e.index.SubjectOf(token))
	})
	if token.Known != nil && c.Users != nil {
		otherClaims = c.Users.mayMatch(&e.request)
	}
	var out []FailedField
	for _, part := range []struct {
		field string
		Conditions
		unknown bool
	}{
		{"from.users", Conditions{Users: c.Users}, otherClaims},
		{"when.headers", Conditions{Headers: c.Headers}, true},
		{"when.windows", Conditions{Windows: c.Windows}, false},
		{"when.sourceCIDRs", Conditions{Sources: c.Sources}, !e.request.knowsSource()},
		{"when.cel", Conditions{CEL: c.CEL, CELText: c.CELText}, true},
		{"until", Conditions{Until: c.Until}, false},
	} {
		for _, u := range part.unmet(&e.request) {
			if part.unknown && (part.Users == nil || token.Known == nil) {
				u.reason = "has a condition that cannot be checked from decision records: " + strings.Join(part.texts(), ", ")
			}
			out = append(out, FailedField{Field: part.field, Reason: u.reason, Change: u.remedy, Unknown: part.unknown})
		}
	}
	return out
}

// pathsField returns the name of the Grant field that holds the rule's paths.
func pathsField(r Rule) string {
	if len(r.PathClaims) > 0 {
		return "to.userPaths"
	}
	return "to.paths"
}
