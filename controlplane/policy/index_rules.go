package policy

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Rule is the set of requests that one grant allows on one port. A request must match the rule's callers,
// methods, paths, and conditions.
type Rule struct {
	Grant   spec.Ref
	Callers Callers
	Methods []string // sorted; nil means any method except CONNECT and TRACE
	Paths   []Path   // sorted; nil means any path; the grant's userPaths have the kind OfUser
	// PathClaims lists the JWT claims that the rule's paths refer to (see OfUser), sorted by name. Each
	// element holds the claim as declared by the identity provider that the rule's Users field names.
	PathClaims []Claim
	Except     []Except // requests that the rule excludes; sorted
	// Upgrades restricts the rule to requests that upgrade to one of these protocols. If it is nil, the rule
	// matches only requests without an upgrade.
	Upgrades []string
	Conditions
	// OnRequest is true if the rule allows nothing until a request is approved. See RequestableRules.
	OnRequest bool

	approval *onRequest // set only if OnRequest is true

	shadow       bool // the grant is in shadow mode
	unrestricted bool // the grant has no methods, paths or conditions; set only for an external passthrough service
}

// Rules returns the enforced rules for a workload's port or an external service, sorted by grant. The rules
// include the requirements of the workload's Segment. If the Segment allows CORS preflights, a grant has a
// second rule, in which Preflight is set. The result is nil if the service or port does not exist or has no
// grants. The rules of an external service include those for the clients of gateways.
func (ix *Index) Rules(ref spec.Ref, port string) []Rule {
	if s, p := ix.port(ref, port); p != nil {
		return ix.rules(s, p, false)
	}
	if e, ok := ix.externalService(ref); ok && port == spec.ExternalPort {
		return ix.withGatewayRules(ix.externalRules(e, false), e, func(c *callee, p *Port) []Rule { return ix.rules(c, p, false) })
	}
	return nil
}

// The rules method returns the rules that grants produce for a port, sorted by grant. If the shadow parameter
// is true, grants in shadow mode are included.
func (ix *Index) rules(c *callee, p *Port, shadow bool) []Rule {
	return ix.rulesOf(c, p, func(g *grant) bool { return g.onRequest == nil && (shadow || !g.shadow) })
}

// rulesOf returns the rules that the selected grants produce for a port, sorted by grant.
func (ix *Index) rulesOf(c *callee, p *Port, selected func(*grant) bool) []Rule {
	type fitting struct {
		*grant
		requestMatch
	}
	var room [8]fitting
	found := room[:0] // collect the matches first so that the slice of large Rule values is allocated once
	ix.grantsTo(c, func(g *grant) bool {
		if selected(g) {
			if f, ok := ix.matchAt(g, c, p); ok {
				found = append(found, fitting{g, f})
			}
		}
		return true
	})
	if len(found) == 0 {
		return nil
	}
	out := make([]Rule, 0, len(found))
	for _, of := range found {
		if r, ok := ix.ruleAt(c, p, of.grant, of.requestMatch); ok {
			out = append(out, r)
			if c.allowsPreflights && r.Upgrades == nil && p.Protocol != TCP && !of.isApproval() && !r.OnRequest {
				out = append(out, r.forPreflights())
			}
		}
	}
	if len(out) == 0 {
		return nil
	}
	return out
}

// ruleAt returns the rule that grant g produces for callee c. The f parameter holds the methods and paths
// that the grant allows on the port. The Boolean result is false if the rule allows no callers.
func (ix *Index) ruleAt(c *callee, p *Port, g *grant, f requestMatch) (Rule, bool) {
	r := ix.rule(g, f)
	if c.admittedCallers != nil {
		r.Callers = r.Callers.intersect(*c.admittedCallers)
	}
	r.Callers.Workloads, r.Callers.Gateways = ix.withoutGateways(r.Callers.Workloads), ix.usableGateways(g, c, p)
	r.Users = ix.usersOf(c.users(g))
	r.PathClaims, _ = ix.pathClaims(r.Users, r.Paths)
	return r, !r.Callers.empty()
}

// rule returns the rule of a grant without the restrictions of any particular callee.
func (ix *Index) rule(g *grant, f requestMatch) Rule {
	return Rule{
		Grant: g.ref, Callers: ix.resolveCallers(g.callers), Methods: f.methods, Paths: f.paths, Except: g.except, Upgrades: g.upgrades,
		Conditions: g.conditions, OnRequest: g.onRequest != nil, approval: g.onRequest, shadow: g.shadow,
	}
}

// matchAt returns the methods and paths that a grant allows on a port, or false if it allows none. It does
// not check whether the callee's Segment admits the grant's callers.
func (ix *Index) matchAt(g *grant, c *callee, p *Port) (requestMatch, bool) {
	f := g.matchOn(p)
	if !f.ok || !g.includes(c, p) || g.isApproval() && !ix.backed(g) || c.external != nil && g.callers.Gateways == nil {
		return requestMatch{}, false
	}
	if u := c.users(g); u != nil && (p.Protocol == TCP && g.callers.Gateways == nil || !ix.declares(u)) {
		return requestMatch{}, false
	}
	if _, declared := ix.pathClaims(g.conditions.Users, f.paths); !declared {
		return requestMatch{}, false
	}
	return f, true
}

// letsConnect reports whether g is enforced and allows a caller to connect to a port. It is consistent with
// ruleAt. A grant with onRequest lets its gateways connect, so that an approval does not have to change the gate.
func (ix *Index) letsConnect(g *grant, c *callee, p *Port, caller principal) bool {
	if g.shadow {
		return false
	}
	_, ok := ix.matchAt(g, c, p)
	if caller.gateway {
		return ok && g.callers.contains(caller) && ix.opensTo(g, c, p, caller.workload)
	}
	return ok && ix.resolveCallers(g.callers).contains(caller) && (c.admittedCallers == nil || c.admittedCallers.contains(caller))
}

// users returns the users whose JWTs a grant requires at this callee, or nil if no JWT is required.
func (c *callee) users(g *grant) *Users {
	if g.conditions.Users == nil && c.requiredProvider != "" {
		return &Users{Provider: c.requiredProvider}
	}
	return g.conditions.Users
}

// declares reports whether the identity provider that u names exists and declares every claim that u uses.
func (ix *Index) declares(u *Users) bool {
	p, ok := ix.providers.Get([]byte(u.Provider))
	return ok && !slices.ContainsFunc(u.Claims, func(c UserClaim) bool {
		_, declared := p.Claims[c.Name]
		return c.undeclared() && !declared
	})
}

// usersOf returns u with each claim resolved to its provider's declaration. u may be nil.
func (ix *Index) usersOf(u *Users) *Users {
	if u == nil {
		return nil
	}
	p, _ := ix.providers.Get([]byte(u.Provider))
	return u.declaredBy(p)
}

// grantsTo calls f once for each grant that may apply to a callee, in order of grant name. It stops early if
// f returns false.
func (ix *Index) grantsTo(c *callee, f func(*grant) bool) {
	if len(c.portsByName) == 1 && (ix.wide.Len() == 0 || c.external != nil) {
		walk(ix.byService, key(c.portsByName[0].ref), f)
		return
	}
	var all []*grant
	for _, n := range c.portsByName {
		walk(ix.byService, key(n.ref), func(g *grant) bool {
			all = append(all, g)
			return true
		})
	}
	walk(ix.wide, nil, func(g *grant) bool {
		if g.all || slices.Contains(g.namespaces, c.ref.Namespace) {
			all = append(all, g)
		}
		return true
	})
	slices.SortFunc(all, func(a, b *grant) int { return a.ref.Compare(b.ref) })
	for _, g := range slices.Compact(all) {
		if !f(g) {
			return
		}
	}
}

// grantsFrom calls f once for each grant that may allow calls from p.
func (ix *Index) grantsFrom(p principal, f func(*grant)) {
	terms := ix.termsOf(p)
	if len(terms) == 4 { // with only one caller term of each kind, the lookups cannot return a grant twice
		for _, term := range terms {
			walk(ix.byCaller, []byte(term), func(g *grant) bool {
				f(g)
				return true
			})
		}
		return
	}
	seen := map[*grant]bool{}
	for _, term := range terms {
		walk(ix.byCaller, []byte(term), func(g *grant) bool {
			if !seen[g] {
				seen[g] = true
				f(g)
			}
			return true
		})
	}
}

// externalRules returns the rules for calls to an external service. The caller's own proxy enforces these
// rules, so a grant is omitted if that proxy cannot evaluate its conditions. Conditions on users or source
// addresses are never supported. If the external service uses TCP, no conditions are supported.
func (ix *Index) externalRules(s *service, shadow bool) []Rule {
	return ix.onlyHolders(s.external, ix.grantedExternalRules(s, shadow))
}

// grantedExternalRules is like externalRules, but includes the callers that cannot use the forward proxy.
func (ix *Index) grantedExternalRules(s *service, shadow bool) []Rule {
	var out []Rule
	p := externalPort(s.external)
	walk(ix.byService, key(s.ref), func(g *grant) bool {
		r := ix.rule(g, g.matchOn(p))
		r.unrestricted = s.external.Passthrough && g.unrestricted
		r.Callers.IDs, r.Callers.Gateways = nil, nil // only workloads in the mesh have a proxy that authorizes their outbound calls
		if g.appliesToExternal(p) && !r.Callers.empty() && (shadow || !g.shadow) {
			out = append(out, r)
		}
		return true
	})
	return out
}

// appliesToExternal reports whether g applies to the port of an external service that it lists.
func (g *grant) appliesToExternal(p *Port) bool {
	return g.matchOn(p).ok && g.includesPort([]Port{*p}, p.Name) && g.conditions.fitExternal()
}

// externalPort returns the only port of an external service. If the service uses TCP, the port is marked as
// server-first regardless of how its protocol behaves. External TCP services cannot support grant conditions,
// and the mark enforces this limit because grant.matchOn already rejects conditions on server-first ports.
func externalPort(e *External) *Port {
	return &Port{
		Name: spec.ExternalPort, Number: e.Port, Protocol: e.Protocol, ServerFirst: e.Protocol == TCP, WebSocket: e.Protocol == HTTP, EncodedSlashes: e.EncodedSlashes,
		RefusesSlashes: e.Protocol != TCP && !e.EncodedSlashes,
	}
}

// target is a request's destination, which is either a workload or an external service. It includes all names
// that resolve to that destination.
type target struct {
	ref   spec.Ref
	names []spec.Ref
}

func (t target) hasName(ref spec.Ref) bool { return slices.Contains(t.names, ref) }

// callee is a workload that receives calls, together with its names and the requirements of its Segment.
type callee struct {
	target
	workload         *Workload
	portsByName      []namedPorts // sorted
	admittedCallers  *Callers     // nil means all callers, because the workload is not in a Segment
	requiredProvider string       // requests must carry a JWT from this provider
	allowsPreflights bool         // CORS preflights need no JWT

	external    *service          // set only by Index.entered
	onlyGateway spec.Ref          // if set, the rules of an external service omit all other gateways
	connects    map[spec.Ref]bool // the results of connectsTo, by gateway

	nameRoom [1]namedPorts // inline storage for portsByName and names, which rarely have more than one element
	refRoom  [1]spec.Ref
}

// namedPorts holds one name that grants can use for a callee, and the ports under that name. The name is
// either the workload's own name or the name of a Service that includes the workload.
type namedPorts struct {
	ref     spec.Ref
	ports   []Port // ports reachable by this name, across all members
	aliases []string
}

// callee returns a workload as a callee, or false if the workload is not declared.
func (ix *Index) callee(ref spec.Ref) (*callee, bool) {
	c := &callee{}
	if !ix.fillCallee(c, ref) {
		return nil, false
	}
	return c, true
}

// fillCallee initializes c as the callee for ref. Reusing c avoids allocations when iterating over many
// workloads.
func (ix *Index) fillCallee(c *callee, ref spec.Ref) bool {
	w, ok := ix.Workload(ref)
	if !ok {
		return false
	}
	*c = callee{workload: w}
	c.ref, c.portsByName, c.names = ref, c.nameRoom[:0], c.refRoom[:0]
	own := true
	if ix.services.Len() > 0 {
		k := key(ref)
		if _, taken := ix.services.Get(k); taken {
			own = false
		}
		walk(ix.memberships, k, func(of *service) bool {
			if ports := ix.portsOf(of); len(ports) > 0 {
				c.portsByName = append(c.portsByName, namedPorts{of.ref, ports, of.aliases})
			}
			return true
		})
	}
	if own {
		c.portsByName = append(c.portsByName, namedPorts{ref, w.Ports, w.Aliases})
	}
	if len(c.portsByName) > 1 {
		slices.SortFunc(c.portsByName, func(a, b namedPorts) int { return a.ref.Compare(b.ref) })
	}
	for _, n := range c.portsByName {
		c.names = append(c.names, n.ref)
	}
	ix.applySegments(c, ix.segments.segmentsOf(ref))
	return true
}

// applySegments gives a callee the requirements of the Segments that contain it.
func (ix *Index) applySegments(c *callee, in []*segment) {
	switch len(in) {
	case 0:
	case 1:
		c.admittedCallers, c.requiredProvider = ix.segments.admitted[in[0]], in[0].settings.RequireUser
		c.allowsPreflights = in[0].allowPreflight
	default:
		c.admittedCallers = &Callers{} // a workload in two Segments, which spec.Check rejects, admits no callers
	}
}

func (c *callee) hasHTTP() bool {
	return slices.ContainsFunc(c.workload.Ports, func(p Port) bool { return p.Protocol != TCP })
}

// hosts returns the .mesh host names of a port, sorted.
func (c *callee) hosts(port string) []string {
	out := c.workload.Hosts(port)
	if out == nil {
		return nil
	}
	out = slices.Clip(out)
	for _, n := range c.portsByName {
		if n.ref != c.ref {
			out = append(out, hosts(n.ref, n.ports, port)...)
		}
	}
	return sortedSet(out)
}

// acceptedHosts returns every host name that a port accepts. The .mesh names come first, followed by the
// short names and aliases, which only some callers can use.
func (c *callee) acceptedHosts(port string) []string {
	out := c.hosts(port)
	var others []string
	for _, n := range c.portsByName {
		if short := shortNames(n.ref, hosts(n.ref, n.ports, port)); short != nil {
			others = append(append(others, short...), n.aliases...)
		}
	}
	return append(slices.Clip(out), sortedSet(others)...)
}

// The port method looks up a workload's port by name. The returned port is nil if the workload has no such
// port.
func (ix *Index) port(ref spec.Ref, name string) (*callee, *Port) {
	c, ok := ix.callee(ref)
	if !ok {
		return nil, nil
	}
	return c, c.workload.port(name)
}

// AllHeaders is the value that HeadersRead returns to indicate that decisions may depend on any header.
const AllHeaders = "*"

// DependsOnTime reports whether any grant to a workload's port may depend on the time of the request.
func (ix *Index) DependsOnTime(ref spec.Ref, port string) bool {
	return slices.ContainsFunc(ix.Rules(ref, port), func(r Rule) bool { return r.Windows != nil || !r.Until.IsZero() || r.CEL != nil })
}

// HeadersRead returns the sorted names of the headers that can affect decisions on a workload's port.
func (ix *Index) HeadersRead(ref spec.Ref, port string) []string {
	var names []string
	for _, r := range ix.Rules(ref, port) {
		if r.CEL != nil {
			return []string{AllHeaders}
		}
		if r.Preflight {
			names = append(names, preflightHeaders...)
		}
		for _, h := range r.Headers {
			names = append(names, h.Name)
		}
	}
	if names != nil {
		names = append(names, "connection") // Connection can cause other headers to be removed; see Request.header
	}
	for _, p := range ix.Providers(ref) {
		if p.Enforced {
			names = append(names, "authorization")
		}
	}
	return sortedSet(names)
}
