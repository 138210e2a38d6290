package spec

import (
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// grantKind implements kindRules for Grant documents.
type grantKind struct{}

func (grantKind) validate(r *documentChecker, d *Document) { r.checkGrant(d.GetGrant()) }

func (grantKind) index(c *setChecker, d *Document) { c.grants[d.Ref()] = true }

// The check method skips the grant that an approval created, because nobody could fix that grant by editing a file.
// It allows nothing unless its original is unchanged.
func (grantKind) check(c *setChecker, d *Document) {
	if !d.IsApproval() {
		c.checkGrant(d, d.GetGrant())
	}
}

func (grantKind) mentions(m *mentions, d *Document) {
	m.caller(d.GetGrant().GetFrom())
	m.target(d.GetGrant().GetTo())
}

func (grantKind) dependents(k Key, before, after *Document) ([]Mention, []Key) {
	// Editing a grant cannot invalidate another document. Only the tests in Assertions refer to grants, and
	// such a reference is valid as long as the grant exists.
	if before != nil && after != nil {
		return nil, nil
	}
	return []Mention{{MentionGrant, Ref{k.Namespace, k.Name}.String()}}, nil
}

func (grantKind) canonicalize(d *ztv1.Document) {
	if w := d.GetGrant().GetWhen(); w != nil {
		w.Windows = messageSet(w.Windows)
	}
	if to := d.GetGrant().GetTo(); to != nil {
		to.Except = messageSet(to.Except)
	}
}

func (grantKind) trustChanges(before, after *Document) []string {
	return changedFields(before.GetGrant(), after.GetGrant(), "onRequest")
}

func (r *documentChecker) checkGrant(g *ztv1.Grant) {
	if g.GetFrom() != nil {
		r.checkCaller("spec.from", g.GetFrom(), false)
	}
	r.checkGatewayGrant(g)
	if to := g.GetTo(); to != nil {
		wide := isWide(to)
		switch {
		case !r.checkTarget("spec.to", to):
		case wide && r.namespace != MeshNamespace:
			r.report(codeWide, "spec.to", "", "a grant in namespace %s cannot target namespaces or allServices", quote(r.namespace))
		case !wide && r.namespace == MeshNamespace && len(to.GetServices()) > 0:
			r.report(codeWide, "spec.to", "", "a grant in namespace \"mesh\" cannot target individual services")
		case wide && len(to.GetPorts()) == 0:
			r.report(codeWidePorts, "spec.to", "", "a grant that targets namespaces or allServices must specify ports")
		}
		for i, s := range to.GetServices() {
			if ref, err := ParseRef(s, r.namespace); err == nil && ref.Namespace != r.namespace && r.namespace != MeshNamespace {
				r.report(codeOtherCallee, itemPath("spec.to.services", i), "", "service %s must be in the same namespace as the grant", ref)
			}
		}
		r.checkUserPaths(g)
		r.checkExcept(to)
	}
	if g.GetWhen() != nil {
		r.checkWhen(g.GetWhen())
	}
	if g.GetLearn() && g.GetUntil() == nil {
		r.report(codeLearn, "spec.learn", "", "learn requires until")
	}
}

func (r *documentChecker) checkWhen(w *ztv1.When) {
	const path = "spec.when"
	if proto.Size(w) == 0 {
		r.report(codeEmptyList, path, "", "the mapping is empty")
	}
	r.checkHeaderMatches(path+".headers", w.GetHeaders())
	for i, win := range w.GetWindows() {
		r.checkWindow(itemPath(path+".windows", i), win)
	}
	r.checkCIDRs(path+".sourceCIDRs", w.GetSourceCidrs())
	if w.GetCel() != "" {
		if _, err := ParseCEL(w.GetCel()); err != nil {
			r.report(codeCEL, path+".cel", "", "%v", err)
		}
	}
}

// checkHeaderMatches validates the headers that a grant or a route compares with a request.
func (r *documentChecker) checkHeaderMatches(path string, headers map[string]*ztv1.Strings) {
	for _, name := range sortedKeys(headers) {
		at, values := keyPath(path, name), headers[name]
		if why := headerProblem(name, false); why != "" {
			r.report(codeHeader, at, "", "%s %s", quote(name), why)
		}
		for i, v := range values.GetValues() {
			if !isHeaderValue(v) {
				r.report(codeHeaderValue, itemPath(at, i), "", "%s is not a valid header value", quote(v))
			}
		}
	}
}

func (r *documentChecker) checkWindow(path string, w *ztv1.Window) {
	if !ZoneKnown(w.GetZone()) {
		hint := ""
		if w.GetZone() != strings.ToUpper(w.GetZone()) { // similar abbreviations, such as PST and EST, are different zones
			hint = didYouMean(w.GetZone(), zones)
		}
		r.report(codeZone, path+".zone", hint, "unknown time zone %s", quote(w.GetZone()))
	}
	for i, d := range w.GetDays() {
		if !slices.Contains(Days(), d) {
			r.report(codeBadValue, itemPath(path+".days", i), useOneOf(Days()...), "invalid day %s; valid days are %s", quote(d), strings.Join(Days(), ", "))
		}
	}
	start, err := ParseClock(w.GetStart())
	if err != nil || start == 24*60 {
		r.report(codeClock, path+".start", "", "%s is not a time of day (HH:MM) between 00:00 and 23:59", quote(w.GetStart()))
		start = -1
	}
	switch end, err := ParseClock(w.GetEnd()); {
	case err != nil:
		r.report(codeClock, path+".end", "", "%v", err)
	case end == start:
		r.report(codeClock, path+".end", "To cover a whole day, set start to 00:00 and end to 24:00.", "the time window has the same start and end")
	}
}

func (c *setChecker) checkGrant(d *Document, g *ztv1.Grant) {
	c.checkCaller(d, "spec.from", g.GetFrom())
	c.checkGatewayGrant(d, g)
	if u := g.GetFrom().GetUsers(); u != nil {
		if p := c.checkUsers(d, "spec.from.users", u); p != nil {
			c.checkPathClaims(d, p, g.GetTo().GetUserPaths())
		}
	}
	for _, name := range sortedKeys(g.GetWhen().GetHeaders()) {
		if p := c.forwarded[name]; p != nil {
			c.report(d, codeForwardedHeader, keyPath("spec.when.headers", name), "Match the claim in from.users instead.", "header %s is reserved for a verified claim that %s forwards", quote(name), p.Key())
		}
	}
	if text := g.GetWhen().GetCel(); text != "" && len(c.forwarded) > 0 {
		if e, err := ParseCEL(text); err == nil { // Parse has already reported an invalid expression
			for _, name := range sortedKeys(c.forwarded) {
				if p := c.forwarded[name]; e.Reads(celHeaders + "." + name) {
					c.report(d, codeForwardedHeader, "spec.when.cel", "Match the claim in from.users instead.", "header %s is reserved for a verified claim that %s forwards", quote(name), p.Key())
				}
			}
		}
	}
	callers, known := []string(nil), false
	ports, complete := c.resolveTarget(d, "spec.to", g.GetTo(), func(path string, ports []portTraits) {
		if !known {
			callers, known = c.callerSegments(g.GetFrom(), d.Ref().Namespace), true
		}
		c.checkAdmitted(d, path, callers, ports)
	})
	for _, p := range ports {
		c.checkConditions(d, g, p)
	}
	if complete {
		c.checkProtocols(d, "spec.to", g.GetTo(), ports)
	}
}

// checkConditions reports each grant condition that a proxy cannot enforce on a port with traits p.
func (c *setChecker) checkConditions(d *Document, g *ztv1.Grant, p portTraits) {
	w := g.GetWhen()
	reject := func(code, why string, fields ...field) {
		for _, f := range fields {
			if f.set {
				c.report(d, code, f.name, "", "%s", why)
			}
		}
	}
	if p.oauth2Proxy && p.class != "tcp" {
		reject(codeOAuth2ProxyHeader, "the condition reads an X-Auth-Request header, but a target workload sets oauth2ProxyHeaders", field{"spec.when", ReadsOAuth2ProxyHeader(w)})
	}
	if len(g.GetFrom().GetGateways()) > 0 { // a tunnel starts with a request, so every TCP port can check its user and time
		if p.external && g.GetLearn() {
			c.report(d, codeLearn, "spec.learn", "Remove learn. The gateway records the requests of people anyway.", "learn has no effect on an external service")
		}
		if p.class == "tcp" {
			reject(codeConditionOnTCP, "this condition is not supported on a TCP port", field{"spec.when.headers", len(w.GetHeaders()) > 0}, field{"spec.when.cel", w.GetCel() != ""})
		}
		return
	}
	if p.class == "tcp" {
		reject(
			codeConditionOnTCP, "this condition is not supported on a TCP port",
			field{"spec.from.users", g.GetFrom().GetUsers() != nil}, field{"spec.when.headers", len(w.GetHeaders()) > 0}, field{"spec.when.cel", w.GetCel() != ""},
		)
	}
	if p.serverFirst {
		reject(codeServerFirst, "this condition is not supported on a serverFirst port", field{"spec.when", w != nil}, field{"spec.until", g.GetUntil() != nil && !g.GetLearn()})
	}
	if p.external {
		if g.GetLearn() {
			c.report(d, codeLearn, "spec.learn", "Remove learn, and list the callers' namespaces in decisions.learn in the Mesh.",
				"learn has no effect on an external service, because the callers' proxies report those calls")
		}
		if text := w.GetCel(); text != "" {
			if e, err := ParseCEL(text); err == nil && e.Reads(celCaller) {
				c.report(d, codeExternalCondition, "spec.when.cel", "", "the variable %s is not available for an external service", celCaller)
			}
		}
		reject(
			codeExternalCondition, "this condition is not supported for an external service",
			field{"spec.from.users", g.GetFrom().GetUsers() != nil}, field{"spec.when.sourceCIDRs", len(w.GetSourceCidrs()) > 0},
			field{userPathsPath, len(g.GetTo().GetUserPaths()) > 0},
		)
	}
	if p.external && p.class == "tcp" {
		reject(codeExternalCondition, "this condition is not supported for an external TCP service", field{"spec.when", w != nil}, field{"spec.until", g.GetUntil() != nil})
	}
	if provider := c.segments.requiredUser(p.segment); p.class == "tcp" && provider != "" && g.GetFrom().GetUsers() == nil {
		reject(codeUserOnTCP, "segment "+p.segment+" requires a user from provider "+provider+", but TCP connections do not identify a user", field{"spec.to", true})
	}
}

// checkCaller validates the callers of a grant or a statement. Only a "never" statement may select every gateway.
func (r *documentChecker) checkCaller(path string, c *ztv1.Caller, never bool) {
	everyGateway := never && SelectsEveryGateway(c)
	fields := []field{
		{"workloads", len(c.GetWorkloads()) > 0},
		{"namespaces", len(c.GetNamespaces()) > 0},
		{"segments", len(c.GetSegments()) > 0},
		{"spiffeIDs", len(c.GetSpiffeIds()) > 0},
		{"anyWorkload", c.GetAnyWorkload()},
		{"gateways", len(c.GetGateways()) > 0 || everyGateway},
	}
	switch {
	case c.GetAnonymous() && len(c.GetGateways()) == 0 && !never:
		r.report(codeGatewayUsers, path+".anonymous", "List the gateways in the gateways field, or remove anonymous.", "anonymous requires gateways, because workloads always have an identity")
	case c.GetUsers() != nil && !slices.ContainsFunc(fields, func(f field) bool { return f.set }):
		r.report(codeUsersAlone, path, "", "the users field is set, but no calling workload is selected")
	default:
		r.requireOne(codeCaller, path, false, fields...)
	}
	if !everyGateway {
		r.checkGatewayRefs(path+".gateways", c.GetGateways())
	} else if len(c.GetGateways()) > 1 {
		r.report(codeReference, path+".gateways", "Remove either \"*\" or the other entries.", "\"*\" cannot be combined with the names of gateways")
	}
	r.rejectFalse(path+".anyWorkload", c.GetAnyWorkload())
	r.checkRefs(path+".workloads", c.GetWorkloads())
	r.checkLabels(path+".namespaces", c.GetNamespaces())
	r.checkLabels(path+".segments", c.GetSegments())
	r.checkIDs(path+".spiffeIDs", c.GetSpiffeIds())
	if u := c.GetUsers(); u != nil {
		r.checkUsers(path+".users", u)
	}
}

func (r *documentChecker) checkUsers(path string, u *ztv1.Users) {
	r.checkLabel(path+".provider", u.GetProvider())
	r.rejectEmpty(path+".subjects", u.GetSubjects())
	r.rejectEmpty(path+".acr", u.GetAcr())
	r.rejectEmpty(path+".amr", u.GetAmr())
	for _, name := range sortedKeys(u.GetClaims()) {
		r.rejectEmpty(keyPath(path+".claims", name), u.GetClaims()[name].GetValues())
	}
}

// checkCaller reports callers that do not exist.
func (c *setChecker) checkCaller(d *Document, path string, from *ztv1.Caller) {
	for i, s := range from.GetWorkloads() {
		c.checkWorkloadRef(d, itemPath(path+".workloads", i), s)
	}
	c.checkNamespaces(d, path+".namespaces", from.GetNamespaces())
	for i, s := range from.GetSegments() {
		c.checkSegmentRef(d, itemPath(path+".segments", i), s)
	}
	for i, id := range from.GetSpiffeIds() {
		at := itemPath(path+".spiffeIDs", i)
		if ref, ok := c.checkID(d, at, id); ok && c.workloads[ref] == nil {
			c.report(d, codeNoWorkload, at, c.similarName(ref, c.workloads), "workload %s does not exist", ref)
		}
	}
}

// checkUsers reports an unknown provider, undeclared claims and invalid claim values. It returns the
// provider, or nil if the provider does not exist or its claims could not be parsed.
func (c *setChecker) checkUsers(d *Document, path string, u *ztv1.Users) *Document {
	p := c.findProvider(d, path+".provider", u.GetProvider())
	if p == nil || p.hasProblemNear("spec.claims") {
		return nil
	}
	for _, name := range sortedKeys(u.GetClaims()) {
		at := keyPath(path+".claims", name)
		if claim := c.findClaim(d, at, p, name); claim != nil {
			c.checkClaimValues(d, at, claim, u.GetClaims()[name].GetValues())
		}
	}
	return p
}

// findClaim returns the named claim of provider p. If p does not declare the claim, findClaim reports a
// problem and returns nil.
func (c *setChecker) findClaim(d *Document, path string, p *Document, name string) *ztv1.Claim {
	declared := p.GetIdentityProvider().GetClaims()
	if i := slices.IndexFunc(declared, func(cl *ztv1.Claim) bool { return cl.GetName() == name }); i >= 0 {
		return declared[i]
	}
	hint := ""
	switch name {
	case "sub":
		hint = "Use the \"subjects\" field instead (\"subject\" in a test)."
	case "acr", "amr":
		hint = "Use the \"" + name + "\" field instead, at the same level as \"claims\"."
	default:
		names := make([]string, len(declared))
		for i, cl := range declared {
			names[i] = cl.GetName()
		}
		hint = didYouMean(name, names)
	}
	c.report(d, codeClaim, path, hint, "provider %s does not declare the claim %s", p.Ref().Name, quote(name))
	return nil
}

// checkClaimValues reports values that are invalid for the claim's kind.
func (c *setChecker) checkClaimValues(d *Document, path string, claim *ztv1.Claim, values []string) {
	for i, v := range values {
		if want := valueProblem(ClaimKind(claim), v); want != "" {
			c.report(d, codeClaimValue, itemPath(path, i), "", "claim %s must be %s, not %s", quote(claim.GetName()), want, quote(v))
		}
	}
}

// DefaultAccessDuration is the default value of Grant.onRequest.maxDuration.
const DefaultAccessDuration = time.Hour

// everyGateway is the entry of a "never" statement's from.gateways that selects all gateways.
const everyGateway = "*"

// SelectsEveryGateway reports whether the callers of a "never" statement are all gateways, including future ones.
func SelectsEveryGateway(from *ztv1.Caller) bool {
	return slices.Contains(from.GetGateways(), everyGateway) || from.GetAnonymous() && len(from.GetGateways()) == 0
}

// ClientAddressHeader is the header in which a gateway reports its client's address to a service's proxy.
const ClientAddressHeader = "x-real-ip"

// LimitsClients reports whether a grant restricts the addresses of its gateways' clients.
func LimitsClients(g *ztv1.Grant) bool {
	return len(g.GetFrom().GetGateways()) > 0 && len(g.GetWhen().GetSourceCidrs()) > 0
}

// ReadsOAuth2ProxyHeader reports whether a condition reads a header that the proxies of a workload with oauth2ProxyHeaders
// replace. No condition can read the headers that start with x-forwarded-.
func ReadsOAuth2ProxyHeader(w *ztv1.When) bool {
	read := sortedKeys(w.GetHeaders())
	if text := w.GetCel(); strings.Contains(text, "headers") { // spares most expressions the parser
		if e, err := ParseCEL(text); err == nil {
			read = append(read, e.Headers()...)
		}
	}
	return slices.ContainsFunc(read, func(name string) bool {
		return strings.HasPrefix(strings.ReplaceAll(name, ".", "-"), "x-auth-request-")
	})
}

// isGatewayWildcard reports whether an entry of a grant's from.gateways selects all gateways of a namespace.
func isGatewayWildcard(entry string) bool {
	namespace, ok := strings.CutSuffix(entry, "/"+everyGateway)
	return ok && isLabel(namespace)
}

// checkGatewayRefs validates a list of gateways. Only a grant can have wildcards.
func (r *documentChecker) checkGatewayRefs(at string, list []string) {
	for i, s := range list {
		switch {
		case s == everyGateway:
			r.report(codeReference, itemPath(at, i), "List each gateway by name, because any namespace can declare a gateway.", "only a \"never\" statement can select every gateway")
		case !isGatewayWildcard(s):
			r.checkRef(itemPath(at, i), s)
		case r.document.GetGrant() == nil:
			r.report(codeReference, itemPath(at, i), "List each gateway by name.", "only a Grant can select all gateways of a namespace")
		case r.document.GetGrant().GetOnRequest() != nil:
			r.report(codeOnRequest, itemPath(at, i), "List each gateway by name.", "a grant with onRequest cannot select %s, because each of its gateways can approve requests", s)
		}
	}
}

// checkGatewayGrant validates the fields that only a grant for gateways has, and those that it cannot have.
func (r *documentChecker) checkGatewayGrant(g *ztv1.Grant) {
	from := g.GetFrom()
	hasGateways := len(from.GetGateways()) > 0
	if hasGateways && !r.document.hasProblemNear("spec.from") {
		r.requireOne(codeGatewayUsers, "spec.from", false, field{"users", from.GetUsers() != nil}, field{"anonymous", from.GetAnonymous()})
	}
	if g.GetApproval() != nil {
		r.report(codeApproval, "spec.approval", "", "only the servers can create a grant with an approval")
	}
	onRequest := g.GetOnRequest()
	if onRequest == nil {
		return
	}
	switch {
	case !hasGateways || from.GetUsers() == nil:
		r.report(codeOnRequest, "spec.onRequest", "", "onRequest requires from.gateways and from.users")
	case g.GetMode() == "shadow":
		r.report(codeOnRequest, "spec.onRequest", "Remove \"mode: shadow\". The grant allows nothing until a request is approved.", "a grant with onRequest cannot be in shadow mode")
	}
	if u := onRequest.GetApprovers(); u != nil {
		r.checkUsers("spec.onRequest.approvers", u)
	}
}

// checkGatewayGrant reports the gateways that a grant cannot use, and invalid approvers.
func (c *setChecker) checkGatewayGrant(d *Document, g *ztv1.Grant) {
	if p := c.forwarded[ClientAddressHeader]; p != nil && LimitsClients(g) {
		c.report(d, codeForwardedHeader, "spec.when.sourceCIDRs", "Ask an administrator to forward the claim in another header.",
			"gateways report the client's address in the header %s, which %s replaces with a claim", ClientAddressHeader, p.Key())
	}
	for i, s := range g.GetFrom().GetGateways() {
		path := itemPath("spec.from.gateways", i)
		if isGatewayWildcard(s) {
			c.checkGatewayWildcard(d, path, s)
			continue
		}
		if ref, err := ParseRef(s, d.Ref().Namespace); err == nil && c.gateways[ref] != nil && c.gateways[ref].IsDerived() {
			c.checkGrantDestinations(d, ref) // the listeners of a derived gateway restrict only routes
			continue
		}
		gateway, listeners, ok := c.findIngress(d, path, s)
		namespaces := g.GetTo().GetNamespaces()
		if !isWide(g.GetTo()) {
			namespaces = []string{d.Ref().Namespace}
		}
		for _, ns := range namespaces {
			if ok && !listeners.Admit(ns) {
				c.report(d, codeGatewayClosed, path, "Ask the gateway's owners to add "+ns+" to the namespaces of a listener.", "EdgeGateway %s does not admit namespace %s", gateway, ns)
			}
		}
		if ok && listeners.Admit(d.Ref().Namespace) {
			c.checkGrantDestinations(d, gateway)
		}
	}
	if u := g.GetOnRequest().GetApprovers(); u != nil {
		c.checkUsers(d, "spec.onRequest.approvers", u)
	}
}

// checkGatewayWildcard reports the external services of a grant with a wildcard. It ignores the gateways that the wildcard
// selects, so that adding or removing a gateway never invalidates the grant.
func (c *setChecker) checkGatewayWildcard(d *Document, path, wildcard string) {
	for _, name := range d.GetGrant().GetTo().GetServices() {
		ref, _ := ParseRef(name, d.Ref().Namespace) // an invalid name matches no service
		if s, known := c.resolveService(ref); known && s.external {
			c.report(d, codeGatewayGrant, path, "List each gateway by name.",
				"a grant for the external service %s cannot select %s, because the gateway itself enforces such a grant", ref, wildcard)
		}
	}
}

// findGateway returns the EdgeGateway that d refers to at path. It reports a problem if the gateway does not exist.
func (c *setChecker) findGateway(d *Document, path, s string) *Document {
	ref, err := ParseRef(s, d.Ref().Namespace)
	if err != nil {
		return nil
	}
	g := c.gateways[ref]
	if g == nil {
		c.report(d, codeNoGateway, path, c.similarName(ref, c.gateways), "EdgeGateway %s does not exist", ref)
	}
	return g
}

// findIngress is like findGateway, but also requires the gateway to have valid listeners.
func (c *setChecker) findIngress(d *Document, path, s string) (gateway Ref, listeners Listeners, ok bool) {
	g := c.findGateway(d, path, s)
	if g == nil || g.hasProblemNear(listenersPath) {
		return Ref{}, Listeners{}, false
	}
	gateway, listeners = g.Ref(), c.listeners[g.Ref()]
	if listeners.Empty() {
		c.report(d, codeNoListener, path, "Use a gateway that has listeners. To send calls out through a gateway, set via in the external Service.",
			"EdgeGateway %s has no listeners, so no request enters the mesh through it", gateway)
	}
	return gateway, listeners, !listeners.Empty()
}
