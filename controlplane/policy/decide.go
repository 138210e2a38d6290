package policy

import (
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/jwtscan"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// Decision is the result of evaluating one Request.
type Decision struct {
	Allowed bool
	// Reason is one of the Reason constants, or a reference to the deciding document, such as
	// "grant:namespace/name". If several Grants or several Blocks match the request, Reason names the first
	// in sorted order, but a proxy may report any of them.
	Reason string
	Grants []spec.Ref // if allowed, every matching grant; sorted
	Blocks []spec.Ref // if blocked, every matching Block; sorted
	Asks   spec.Ref   // the workload whose external authorizer was called; zero if none was called
	Hints  []string   // if denied, up to three minimal changes that would allow the request
	// Undecided is true if a grant may allow the denied request, because it depends on unknown claims; see KnownClaims.
	Undecided bool
}

// Values of Decision.Reason that do not refer to a document.
const (
	ReasonTransport = reason.Transport // denied: the mesh cannot verify the caller's identity
	ReasonForm      = reason.Form      // denied: the request is malformed or does not fit this port
	ReasonToken     = reason.Token     // denied: the workload verifies JWTs, and the request's JWT is invalid
	ReasonHealth    = reason.Health    // allowed: the callee's proxy responds to the health check itself
	ReasonDefault   = reason.Default   // denied: no grant matches

	// ReasonHost is the reason for denying a request whose Host header is not among the port's hosts. If the
	// mesh routes by name, the reason is ReasonForm instead.
	ReasonHost = reason.Host

	// ReasonIntercepts is the reason for denying a plaintext call from a host that has interception enabled.
	// Interception redirects the host's outbound calls through a proxy, which uses mTLS. A plaintext call
	// from that host therefore comes from a process that is bypassing the mesh.
	ReasonIntercepts = reason.Intercepts
)

// Decide evaluates one request. It runs the same checks as a proxy, in the same order, and the first check
// that reaches a decision wins. A request is allowed only if a Grant matches it, except for health checks and
// for plaintext calls that an Exception allows.
func (ix *Index) Decide(r Request) Decision {
	if service, ok := ix.externalService(r.Service); ok {
		if _, isGateway := ix.GatewayCaller(r.CallerID); !isGateway || r.Plaintext {
			return ix.decideExternal(r, service)
		}
		if service.external.Plaintext && !ix.excepted(spec.FindingPlaintextEgress, service.ref, r.Time) {
			return *deny(ReasonDefault, noTLS(service))
		}
	}
	e := &evaluation{index: ix, request: r}
	if !r.Plaintext {
		var known bool
		if e.caller, known = ix.principal(r.CallerID); !known {
			return *deny(ReasonTransport, ix.transportHint(r.CallerID))
		}
	}
	s, declared := ix.entered(r.Service)
	if !declared {
		return *deny(ReasonDefault, ix.whyNotEvaluated(r.Service))
	}
	port, hint := choosePort(s.workload, r.Port)
	if port == nil {
		return *deny(ReasonDefault, hint)
	}
	e.callee, e.target, e.port, e.acceptedHosts = s, s.target, port, ix.hostPatterns(s, port.Name)
	return e.atWorkload()
}

// atWorkload runs the checks of the callee's proxy.
func (e *evaluation) atWorkload() Decision {
	if e.request.Plaintext {
		return e.first(
			e.checkExceptions,
			e.checkWellFormed,
			e.checkBlocks,
			e.checkMethod,
			e.checkInterception,
			e.answerHealthWithoutTLS,
			e.checkToken,
			e.checkUserBlocks,
			e.checkHost,
			e.askAuthorizer,
		)
	}
	return e.first(
		e.checkWellFormed,
		e.checkBlocks,
		e.answerHealth,
		e.checkMethod,
		e.checkToken,
		e.checkUserBlocks,
		e.checkGrants,
		e.checkHost,
		e.askAuthorizer,
	)
}

// evaluation holds the state of a Request as it passes through the checks. Each check returns a decision, or
// nil to continue with the next check.
type evaluation struct {
	index         *Index
	request       Request
	caller        principal // zero for plaintext calls
	target        target
	port          *Port
	acceptedHosts []string // see hostPatterns

	callee   *callee  // nil if a workload calls an external service
	external *service // set only if callee is nil

	prepared       *preparedPort // set only by a Decider
	callerDeclared bool          // set only by a Decider

	path, decoded string    // set by checkWellFormed; see matchedPath
	bearer        Token     // set by checkToken; the Authorization header of an HTTP request, even if the workload ignores it
	ownToken      *Decision // set by checkToken if it ignores an invalid bearer token; the denial if no grant matches
	anyPath       bool      // set by checkWellFormed; see passesAnyPath
	verdict       Decision  // the tentative decision from checkGrants or checkExceptions; a later check may still deny the request
}

// The first method runs the checks in order until one of them returns a decision. The last check must always
// return a decision.
func (e *evaluation) first(checks ...func() *Decision) Decision {
	for _, check := range checks {
		if d := check(); d != nil {
			return *d
		}
	}
	return e.verdict
}

func deny(reason string, hints ...string) *Decision { return &Decision{Reason: reason, Hints: hints} }

// checkWellFormed denies a request if the port does not support it, or if its path is ambiguous and an
// external authorizer or a proxy outside the mesh may depend on it.
func (e *evaluation) checkWellFormed() *Decision {
	if e.request.TCP != (e.port.Protocol == TCP) {
		return deny(ReasonForm, fmt.Sprintf("port %s of %s uses the %s protocol", e.port.Name, e.target.ref, e.port.Protocol))
	}
	if e.request.TCP {
		return nil
	}
	if e.request.Method == "CONNECT" && e.request.Path == "" { // the method explains the missing path
		return e.checkMethod()
	}
	var ok bool
	if e.path, e.decoded, ok = matchedPath(e.request.sentPath()); !ok || wasAmbiguous(e.path) && e.request.Plaintext {
		return deny(ReasonForm, ambiguousHint(e.request.Path))
	}
	if wasAmbiguous(e.path) && e.callee != nil && e.callee.workload.Authorizer != nil {
		return deny(ReasonForm, ambiguousHint(e.request.Path), fmt.Sprintf("the external authorizer of %s may depend on the path", e.callee.ref))
	}
	if e.anyPath = e.passesAnyPath(); e.port.refusesSlash(e.path, e.decoded) && !e.anyPath {
		return deny(ReasonForm, e.slashHint())
	}
	if u := e.request.Upgrade; u != "" && !(e.port.WebSocket && strings.EqualFold(u, webSocket)) {
		return deny(ReasonForm, fmt.Sprintf("port %s of %s does not accept upgrades to %s", e.port.Name, e.target.ref, u))
	}
	if e.request.Authority == "" {
		e.request.Authority = e.defaultAuthority()
	}
	return nil
}

func (e *evaluation) slashHint() string {
	return fmt.Sprintf("the path %q contains an encoded slash; to accept it, set \"encodedSlashes: allow\" on port %s of %s", e.request.Path, e.port.Name, e.target.ref)
}

// checkMethod denies a request if the mesh forbids its method, or if its authority is not a single host.
func (e *evaluation) checkMethod() *Decision {
	switch method := e.request.Method; {
	case e.request.TCP:
		return nil
	case !isToken(method):
		return deny(ReasonForm, fmt.Sprintf("%q is not a valid HTTP method", method))
	case isRejectedMethod(method):
		return deny(ReasonForm, method+" requests are always rejected")
	case !isAuthority(e.request.Authority):
		return deny(ReasonForm, fmt.Sprintf("the authority %q must be a single host with an optional port", e.request.Authority))
	}
	return nil
}

func isRejectedMethod(m string) bool {
	return strings.EqualFold(m, "CONNECT") || strings.EqualFold(m, "TRACE")
}

// checkBlocks denies the request if a Block applies to its caller or to everyone. A plaintext caller has no
// identity, so its request is denied if any workload with an instance at the request's source address is
// blocked.
func (e *evaluation) checkBlocks() *Decision {
	listsCaller := func(b Block) bool { return b.denies(e.caller) }
	if e.request.Plaintext {
		instances := e.request.instancesAtSource()
		listsCaller = func(b Block) bool {
			return slices.ContainsFunc(instances, func(i Instance) bool { return e.index.deniedByBlock(i, e.callee.ref, b) })
		}
	}
	return e.denyBlocked(func(b Block) bool { return b.Users == nil && (b.Callers == nil || listsCaller(b)) })
}

// checkUserBlocks denies the request if a Block lists its user, or the user whom any JWT in its Authorization header
// names. The workload does not have to verify that JWT.
func (e *evaluation) checkUserBlocks() *Decision {
	user, bearer := e.request.Token, e.bearer
	if e.index.blocks.Len() == 0 || user.State != TokenValid && bearer.State != TokenValid && bearer.Unverified == "" {
		return nil
	}
	var unverified []map[string]any
	for _, claims := range jwtscan.Payloads(bearer.Unverified) {
		unverified = append(unverified, claims)
	}
	return e.denyBlocked(func(b Block) bool {
		return b.Users != nil && (b.Users.has(user) || b.Users.has(bearer) || slices.ContainsFunc(unverified, b.Users.namedBy))
	})
}

func (e *evaluation) denyBlocked(names func(Block) bool) *Decision {
	if e.index.blocks.Len() == 0 {
		return nil
	}
	var blocks []Block
	if e.prepared != nil {
		blocks = e.prepared.blocks
	} else {
		blocks = e.index.blocksAt(e.target)
	}
	d := &Decision{}
	for _, b := range blocks {
		if b.activeAt(e.request.Time) && names(b) {
			d.Blocks = append(d.Blocks, b.Name)
			if len(d.Hints) < maxHints {
				d.Hints = append(d.Hints, b.hint())
			}
		}
	}
	if d.Blocks == nil {
		return nil
	}
	d.Blocks = slices.Compact(d.Blocks)
	d.Reason = reason.ByBlock(d.Blocks[0].String())
	return d
}

// answerHealth allows health checks from every caller that may connect. The callee's proxy responds to health
// checks itself.
func (e *evaluation) answerHealth() *Decision {
	if e.request.TCP || e.request.Path != HealthPath || e.request.Upgrade != "" || !e.index.gateAdmits(e.callee, e.port, e.caller) {
		return nil
	}
	return &Decision{Allowed: true, Reason: ReasonHealth}
}

// checkToken denies a request that has an invalid JWT, provided that the workload verifies JWTs. A workload
// verifies JWTs only if one of its enforced grants refers to users. At any other workload, checkToken
// discards the JWT, and grants evaluate the request as if it had none. The same happens to an invalid JWT
// that may be the application's own (see passesOwnToken).
func (e *evaluation) checkToken() *Decision {
	e.bearer = e.request.bearer()
	var providers []Provider
	switch t := e.request.Token; {
	case t.State == TokenNone:
	case t.Login != nil:
		return e.checkLogin()
	default:
		providers = e.bearerProviders()
	}
	if !slices.ContainsFunc(providers, func(p Provider) bool { return p.Enforced }) {
		e.request.Token = Token{}
		return nil
	}
	d := e.checkBearer(providers)
	if d != nil && e.passesOwnToken(providers) {
		e.request.Token, e.ownToken = Token{}, d
		return nil
	}
	return d
}

// checkBearer denies a request unless one of the enforced providers accepts its bearer token.
func (e *evaluation) checkBearer(providers []Provider) *Decision {
	if e.request.Token.State != TokenValid {
		return deny(ReasonToken, "the JWT is invalid; send a valid JWT, or send no JWT if a grant allows the request without a user")
	}
	if name, malformed := malformedClaim(e.request.Token.Claims); malformed {
		return deny(ReasonToken, fmt.Sprintf("the JWT is invalid because its %s claim is not a string", name))
	}
	i := slices.IndexFunc(providers, func(p Provider) bool {
		return p.Enforced && p.Name == e.request.Token.Provider && p.InlineKeys != noKeys
	})
	if i < 0 {
		return deny(ReasonToken, fmt.Sprintf("JWTs from provider %s are not accepted by %s", e.request.Token.Provider, e.callee.ref))
	}
	if p := &providers[i]; !p.AcceptsClient(e.request.Token.Claims) {
		return deny(ReasonToken, fmt.Sprintf("the JWT's %s claim must be one of %s", p.ClientClaim, bracketed(p.Audiences)))
	}
	if err := providers[i].CheckSubject(e.request.Token.Claims); err != nil {
		return deny(ReasonToken, err.Error())
	}
	return nil
}

// malformedClaim returns the name of a claim that must be a string (RFC 7519, section 4.1) but has another
// type.
func malformedClaim(claims map[string]any) (name string, found bool) {
	for _, name := range []string{"sub", "jti"} {
		if v, has := claims[name]; has {
			if _, is := v.(string); !is {
				return name, true
			}
		}
	}
	return "", false
}

// checkGrants denies a request that no enforced grant matches.
func (e *evaluation) checkGrants() *Decision {
	var rules []Rule
	switch {
	case e.prepared != nil:
		if e.callerDeclared {
			rules = e.prepared.rules
		}
	case !e.index.declared(e.caller):
	case e.external != nil:
		if rules = e.index.externalRules(e.external, false); e.request.TCP {
			rules = connectionRules(e.external.external, rules)
		}
	default:
		rules = e.index.rules(e.callee, e.port, false)
	}
	var grants []spec.Ref
	first := len(rules)
	for i := range rules {
		if e.matches(&rules[i]) {
			grants, first = append(grants, rules[i].Grant), min(first, i)
		}
	}
	switch {
	case grants == nil:
		return e.denyUnmatched(rules)
	case e.prepared != nil:
		e.verdict = Decision{Allowed: true, Reason: e.prepared.reasons[first], Grants: slices.Compact(grants)}
	default:
		e.verdict = Decision{Allowed: true, Reason: reason.ByGrant(grants[0].String()), Grants: slices.Compact(grants)}
	}
	return nil
}

// denyUnmatched returns the denial of a request that none of the rules allows.
func (e *evaluation) denyUnmatched(rules []Rule) *Decision {
	switch {
	case e.anyPath && !slices.ContainsFunc(rules, e.missesOnlyByPath): // another path would be denied too
	case e.anyPath && !wasAmbiguous(e.path):
		return deny(ReasonForm, e.slashHint())
	case wasAmbiguous(e.path) && e.caller.gateway:
		return deny(ReasonForm, ambiguousHint(e.request.Path), anyPathHint)
	case wasAmbiguous(e.path):
		return deny(ReasonForm, ambiguousHint(e.request.Path),
			"change the client if you can; only a grant that opens every path to the caller and has no CEL condition allows such a path")
	}
	switch {
	case e.ownToken != nil:
		return e.ownToken
	case e.lostLogin():
		return deny(ReasonCrossSite, crossSiteHint)
	case e.prepared != nil:
		return deny(ReasonDefault)
	}
	return &Decision{Reason: ReasonDefault, Hints: e.hints(), Undecided: e.undecided(rules)}
}

// matches reports whether the request matches the rule's callers, methods, paths, and conditions.
func (e *evaluation) matches(rule *Rule) bool {
	if e.anyPath && !rule.ignoresPath() || !e.anyPath && e.caller.gateway && wasAmbiguous(e.path) {
		return false
	}
	return rule.Callers.contains(e.caller) &&
		(e.request.TCP || rule.allows(&e.request, e.path, e.decoded)) &&
		rule.unmet(&e.request) == nil
}

// allows reports whether the request's method and path match the rule. A path with encoded slashes must match
// in both its encoded and decoded forms, because an application may use either form. An ambiguous path
// matches no rule with a CEL expression.
func (rule *Rule) allows(r *Request, path, decoded string) bool {
	if wasAmbiguous(path) && rule.CEL != nil {
		return false
	}
	return rule.upgrade(r) && rule.method(r.Method) && !rule.excepts(r.Method, path) &&
		rule.path(path, r.Token) && (decoded == path || rule.path(decoded, r.Token))
}

// upgrade reports whether the request matches the protocol upgrades that the rule lists. A request without an
// upgrade matches only a rule that lists none. Rules treat every upgrade request as a GET, even if it arrives
// as an HTTP/2 extended CONNECT.
func (rule *Rule) upgrade(r *Request) bool {
	if r.Upgrade == "" {
		return rule.Upgrades == nil
	}
	return r.Method == "GET" && slices.Contains(rule.Upgrades, strings.ToLower(r.Upgrade))
}

func (rule *Rule) method(m string) bool {
	return rule.Methods == nil || slices.Contains(rule.Methods, m)
}

func (rule *Rule) path(path string, t Token) bool {
	return rule.Paths == nil || slices.ContainsFunc(rule.Paths, func(p Path) bool { return p.matchesFor(path, rule.PathClaims, t) })
}

// askAuthorizer is the last check. It defers to the workload's external authorizer, if there is one.
func (e *evaluation) askAuthorizer() *Decision {
	if e.request.TCP || e.callee == nil || e.callee.workload.Authorizer == nil {
		return &e.verdict
	}
	asked := e.callee.ref
	d := &e.verdict
	if e.request.Denied {
		d = deny(reason.ByAuthorizer(asked.String()), fmt.Sprintf("the external authorizer of %s denied the request or did not respond", asked))
	}
	d.Asks = asked
	return d
}

// checkExceptions denies a plaintext caller unless an Exception allows it. Grants never match plaintext
// callers, because those callers have no identity.
func (e *evaluation) checkExceptions() *Decision {
	source := e.request.source()
	for _, p := range e.index.Plaintext(e.callee.ref, e.port.Name) {
		if p.admits(source, e.request.Time) {
			e.verdict = Decision{Allowed: true, Reason: reason.ByException(p.Exception.String())}
			return nil
		}
	}
	return deny(ReasonTransport, fmt.Sprintf("the caller at %s has no mesh identity, and no plaintext Exception for %s:%s covers that address", source, e.callee.ref, e.port.Name))
}

// checkInterception denies plaintext calls from an instance whose outbound calls are intercepted.
func (e *evaluation) checkInterception() *Decision {
	ix, callee, dialed := e.index, e.callee.ref, e.request.ToFurther
	for _, i := range e.request.instancesAtSource() {
		passed := dialed.IsValid() && (!ix.AddressApplies(i.Workload, callee, dialed) || ix.OpenToAll(callee, e.port.Name, dialed))
		tolerated := (passed || ix.toleratedFrom(i, e.callee.workload, e.port.Name)) && ix.mayCallAnything(e.port, ix.Rules(callee, e.port.Name), i)
		if !tolerated && ix.deniedByInterception(i, callee) {
			return deny(ReasonIntercepts, interceptionHint(e.request.source().String(), i.Workload))
		}
	}
	return nil
}

// answerHealthWithoutTLS allows health checks from every plaintext caller that an Exception allows. Unlike
// answerHealth, it does not check whether the caller's identity may connect to the port, because a plaintext
// caller has no identity.
func (e *evaluation) answerHealthWithoutTLS() *Decision {
	if e.request.TCP || e.request.Path != HealthPath || e.request.Upgrade != "" {
		return nil
	}
	return &Decision{Allowed: true, Reason: ReasonHealth}
}

// Decider evaluates many requests against one Index. It runs the same checks as Index.Decide, but looks up each caller
// and each port only once, and does not search for hints. It is not safe for concurrent use.
type Decider struct {
	index   *Index
	callers map[string]*knownCaller
	ports   map[calledPort]*preparedPort
	scratch evaluation
}

// maxKnownCallers limits the memory of a Decider, because the spec does not limit the number of federated identities.
const maxKnownCallers = 1 << 16

type knownCaller struct {
	principal
	declared bool
}

type calledPort struct {
	service spec.Ref
	port    string
}

// preparedPort holds the part of an evaluation that is the same for all requests to a workload's port.
type preparedPort struct {
	callee  *callee
	port    *Port
	hosts   []string
	rules   []Rule
	reasons []string // the reason for a request that the corresponding rule allows

	blocks    []Block
	providers []Provider
}

// NewDecider returns a Decider for ix.
func (ix *Index) NewDecider() *Decider {
	return &Decider{index: ix, callers: map[string]*knownCaller{}, ports: map[calledPort]*preparedPort{}}
}

// Decide returns the same Decision as Index.Decide, except that Hints is nil.
func (d *Decider) Decide(r *Request) (decision Decision) {
	if p, caller := d.port(r), d.caller(r); p == nil || caller == nil {
		decision = d.index.Decide(*r)
	} else {
		e := &d.scratch
		*e = evaluation{index: d.index, caller: caller.principal, callee: p.callee, target: p.callee.target, port: p.port, acceptedHosts: p.hosts}
		e.request, e.prepared, e.callerDeclared = *r, p, caller.declared
		decision = e.atWorkload()
	}
	decision.Hints = nil
	return decision
}

// caller returns the sender of r, or nil if the mesh does not accept its identity.
func (d *Decider) caller(r *Request) *knownCaller {
	if r.Plaintext {
		return &knownCaller{}
	}
	c := d.callers[r.CallerID]
	if c == nil {
		id := strings.Clone(r.CallerID)
		p, known := d.index.principal(id)
		if !known {
			return nil
		}
		if len(d.callers) == maxKnownCallers {
			clear(d.callers)
		}
		c = &knownCaller{p, d.index.declared(p)}
		d.callers[id] = c
	}
	return c
}

// port returns the destination of r, or nil if that is not a port of a workload.
func (d *Decider) port(r *Request) *preparedPort {
	if p := d.ports[calledPort{r.Service, r.Port}]; p != nil {
		return p
	}
	ix := d.index
	if _, external := ix.externalService(r.Service); external {
		return nil
	}
	c, declared := ix.callee(r.Service)
	if !declared {
		return nil
	}
	port, _ := choosePort(c.workload, r.Port)
	if port == nil {
		return nil
	}
	p := &preparedPort{callee: c, port: port, hosts: ix.hostPatterns(c, port.Name), rules: ix.rules(c, port, false)}
	p.blocks, p.providers = ix.blocksAt(c.target), ix.Providers(c.ref)
	for i := range p.rules {
		p.reasons = append(p.reasons, reason.ByGrant(p.rules[i].Grant.String()))
	}
	d.ports[calledPort{r.Service, r.Port}] = p
	return p
}
