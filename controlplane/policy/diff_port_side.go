package policy

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// portSide holds everything that determines the decisions on one port, either before or after a change.
type portSide struct {
	portPolicy
	side       side
	allowances []*allowance // parallel to rules; built on demand
}

// portPolicy is the part of a portSide that Diff compares between the specs before and after a change. If the
// port does not exist in one of the specs, the port field of that spec's portPolicy is nil.
type portPolicy struct {
	guardedPort
	providers      []Provider // providers whose JWTs are verified; on a TCP port, only in tunnels from gateways
	authorizer     *Authorizer
	sameAuthorizer bool      // true if the other spec has the same authorizer or has no authorizer
	until          time.Time // when the Exceptions for a plaintext external service expire
}

// portKey identifies a port in the specs before and after a change. A port whose protocol changes to or from
// TCP counts as a different port, because it carries different requests.
type portKey struct {
	name string
	tcp  bool
}

// ports returns the ports of a workload or an external service.
func (s side) ports(ref spec.Ref, now time.Time) map[portKey]portPolicy {
	out := map[portKey]portPolicy{}
	add := func(p portPolicy) { out[portKey{p.port.Name, p.port.Protocol == TCP}] = p }
	if e, ok := s.externalService(ref); ok {
		if guarded, why := s.guardedExternal(e, now); why == "" {
			p := portPolicy{guardedPort: guarded}
			p.rules = s.withNarrowerApprovals(p.rules)
			if c, _ := s.entered(ref); s.gateways.Len() > 0 {
				p.providers = slices.DeleteFunc(s.providersOf(c), func(p Provider) bool { return !p.Enforced })
			}
			for _, x := range s.exceptions(spec.FindingPlaintextEgress, ref, "", now) {
				if e.external.Plaintext && x.until.After(p.until) {
					p.until = x.until
				}
			}
			add(p)
			if p.guardedPort, ok = guarded.forConnections(); ok {
				add(p)
			}
		}
		return out
	}
	c, ok := s.callee(ref)
	if !ok {
		return nil
	}
	ignored := func(p Provider) bool { return !p.Enforced }
	providers := slices.DeleteFunc(s.Providers(ref), ignored)
	there, declared := s.other.Workload(ref)
	for i := range c.workload.Ports {
		p := portPolicy{guardedPort: s.guardedPortOf(c, &c.workload.Ports[i], now)}
		p.rules = s.withNarrowerApprovals(p.rules)
		if p.port.Protocol == TCP {
			p.providers = slices.DeleteFunc(s.verifiers(s.tunnelProviders(s.gatewayRules(c, p.port))), ignored)
		} else {
			p.hosts, p.providers, p.authorizer = s.hostPatterns(c, p.port.Name), providers, c.workload.Authorizer
			p.sameAuthorizer = !declared || there.Authorizer == nil || equal(there.Authorizer, p.authorizer)
		}
		add(p)
	}
	return out
}

// identities returns the SPIFFE IDs of the declared callers in c.
func (s side) identities(c Callers) []string {
	var out []string
	for _, p := range s.expand(c) {
		out = append(out, s.ids(p)...)
	}
	return out
}

// callerCache caches the callers of a spec, because a wide grant requires all of them at every port.
type callerCache struct {
	side
	byID      map[string]*knownCaller
	workloads []string // the result of identities for all workloads, sorted
}

// The caller method returns the principal of an ID, and whether the spec accepts and declares it.
func (c *callerCache) caller(id string) *knownCaller {
	k := c.byID[id]
	if k == nil {
		p, known := c.principal(id)
		k = &knownCaller{p, known && c.declared(p)}
		c.byID[id] = k
	}
	return k
}

// identities is like side.identities, but the result must not be modified.
func (c *callerCache) identities(callers Callers) []string {
	others := callers
	if others.Any = false; !callers.Any || !others.empty() {
		return c.side.identities(callers)
	}
	if c.workloads == nil {
		c.workloads = sortedSet(c.side.identities(callers))
	}
	return c.workloads
}

// treatment records which of a port's rules and Blocks apply to a caller.
type treatment struct {
	rules, blocks []int
	hosts         []string
	ceded         []Match // the requests that match hosts but go to another external service
	plaintext     bool
	gateway       bool
	ownTokens     bool // see passesOwnToken
	anyPath       bool // see access
}

// The treatment method returns the rules and Blocks that apply to the caller with the given SPIFFE ID. Pass
// an empty ID for plaintext callers. The last parameter is a function that reports whether an external
// host may be routed to another service.
func (p *portSide) treatment(id string, callers *callerCache, sharedHost func(string) bool) treatment {
	t := treatment{hosts: p.hosts, plaintext: id == ""}
	known := callers.caller(id)
	if p.port == nil || !t.plaintext && !known.declared {
		return t
	}
	caller := known.principal
	t.gateway = caller.gateway
	switch {
	case p.external == nil || t.plaintext:
	case t.gateway:
		t.hosts = []string{plainHost(p.ref), anyHost}
	case p.needsAcceptance() && !p.side.accepts(caller.workload, p.ref):
		return t
	case slices.ContainsFunc(p.hosts, sharedHost):
		if t.hosts = p.side.hostsAt(caller, &p.guardedPort); t.hosts == nil {
			return t
		}
		if p.port.Protocol != TCP {
			for _, c := range p.side.cededHosts(caller, p.external, t.hosts) {
				t.ceded = append(t.ceded, c.match())
			}
		}
	}
	for i := range p.rules {
		if !t.plaintext && p.rules[i].Callers.contains(caller) {
			t.rules = append(t.rules, i)
		}
	}
	if t.gateway && p.port.Protocol != TCP {
		t.ownTokens = admitsAnonymous(p.rules, caller.workload) && !forwardsTokens(p.providers)
		c, _ := p.side.entered(p.ref)
		t.anyPath = !p.port.RefusesSlashes && p.side.hostsForPath(caller.workload, c, p.port, "/") != nil && p.authorizer == nil
	}
	readsTokens := (p.external == nil || t.gateway) && (p.port.Protocol != TCP || t.gateway && len(p.providers) > 0)
	for i, b := range p.blocks {
		if b.Users != nil && readsTokens || b.Users == nil && (t.plaintext || b.denies(caller)) {
			t.blocks = append(t.blocks, i)
		}
	}
	return t
}

// needsAcceptance reports whether only intercepted and tunneled calls can reach the port of an external service.
func (p *portPolicy) needsAcceptance() bool {
	return p.external != nil && p.port.Protocol == TCP && !p.external.external.local
}

func (t treatment) appendKey(key []byte) []byte {
	key = append(key, Requests{Except: t.ceded}.key()...)
	for _, list := range [][]int{t.rules, t.blocks} {
		for _, i := range list {
			key = append(strconv.AppendInt(key, int64(i), 10), ',')
		}
		key = append(key, ';')
	}
	key = strconv.AppendBool(strconv.AppendBool(key, t.gateway), t.anyPath)
	for _, h := range t.hosts {
		key = append(append(key, h...), ',')
	}
	return strconv.AppendBool(key, t.plaintext)
}

// access is the set of requests that a port allows from one caller. A request is in the set if it matches an
// element of the allowances field and no element of the denials or badToken field.
type access struct {
	allowances []*allowance // broadest first
	denials    []Match      // from Blocks, more specific external services, the external authorizer, and the expiration of an Exception
	badToken   []Match      // at most one element, plus the paths that a rewrite would turn into reserved ones
	slashes    bool         // paths may contain encoded slashes
	anyPath    bool         // even without slashes, the allowances that ignore the path allow encoded slashes; see withSlashes
	hosts      []string     // see hostPatterns; nil for TCP ports
	plaintext  bool
	index      *Index
}

func (p *portSide) access(t treatment) *access {
	a := &access{plaintext: t.plaintext, index: p.side.Index}
	if p.allowances == nil {
		p.allowances = make([]*allowance, len(p.rules))
	}
	for _, i := range t.rules {
		if p.allowances[i] == nil {
			p.allowances[i] = p.side.ruleAllowance(p.port, &p.rules[i])
		}
		a.allowances = append(a.allowances, p.allowances[i])
	}
	for _, e := range p.plaintext {
		if t.plaintext {
			a.allowances = append(a.allowances, p.side.exceptionAllowance(p.port, e))
		}
	}
	if a.allowances == nil {
		return a
	}
	breadth := map[*allowance]float64{}
	for _, al := range a.allowances {
		breadth[al] = al.Where.breadth() / float64(1+len(al.Except))
	}
	slices.SortStableFunc(a.allowances, func(x, y *allowance) int {
		return cmp.Or(cmp.Compare(breadth[y], breadth[x]), strings.Compare(x.id, y.id))
	})
	a.denials = p.denials(t)
	if p.port.Protocol != TCP {
		a.slashes, a.anyPath, a.hosts = p.port.EncodedSlashes, t.anyPath, t.hosts
	}
	if len(p.providers) > 0 && (p.port.Protocol != TCP && p.external == nil || t.gateway) && !t.ownTokens {
		a.badToken = []Match{{p.side.tokenClause(FieldBadToken, stringsOf(p.providers, func(p Provider) string { return p.Name })...)}}
	}
	return a
}

// requiresValidToken reports whether m holds only for requests with a JWT that the port accepts.
func (p *portSide) requiresValidToken(m Match) bool {
	foreign := func(v verifier) bool {
		return v.side != "" && v.side != p.side.name || !slices.ContainsFunc(p.providers, func(own Provider) bool { return own.Name == v.Name })
	}
	return slices.ContainsFunc(m.of(FieldUser), func(c Clause) bool { return !c.Not && !some(c, foreign) })
}

func (p *portSide) denials(t treatment) []Match {
	out, verified := slices.Clone(t.ceded), p.providers
	if t.ownTokens {
		verified = nil
	}
	for _, i := range t.blocks {
		b := p.blocks[i]
		m := p.side.blockMatch(b, verified)
		if t.plaintext && b.Callers != nil {
			names := strings.Join(append(b.Callers.items(), b.Callers.Domains...), ", ")
			m = m.with(instanceClause(FieldInstance, names, func(i Instance) bool { return b.Callers.contains(p.side.identityOf(i)) }))
		}
		out = append(out, m)
	}
	if p.authorizer != nil {
		out = append(out, Match{{Field: FieldAuthorizer, Side: p.side.label(p.sameAuthorizer)}})
	}
	if !p.until.IsZero() {
		out = append(out, Match{beforeClause(p.until).negated()})
	}
	return out
}

// The malformed method returns the requests that the port denies regardless of any grant:
//   - requests for an unknown host
//   - requests with an encoded slash, unless the port allows encoded slashes
//   - plaintext calls from an instance that has interception enabled
//
// A Change excludes these requests, as well as requests with an invalid JWT. To stay short, its description
// does not mention either exclusion.
func (a *access) malformed() []Match {
	var out []Match
	if a.hosts != nil {
		out = append(out, Match{stringClause(FieldHost, a.hosts...).negated()})
	}
	if !a.slashes {
		out = append(out, Match{{Field: FieldEncodedSlash}})
	}
	if a.plaintext {
		out = append(out, Match{instanceClause(FieldIntercepting, "any workload", a.index.intercepts)})
	}
	return out
}

// stricterThan returns the requests that access set a denies regardless of grants (see the malformed method)
// but that access set b does not. The two sets come from different versions of the spec. The intercepting
// parameter lists the workloads that have interception enabled only in a's version.
func (a *access) stricterThan(b *access, intercepting []spec.Ref) []Match {
	var out []Match
	if hosts := hostsOnlyIn(b.hosts, a.hosts); hosts != nil {
		out = append(out, hosts)
	}
	if b.slashes && !a.slashes {
		out = append(out, Match{{Field: FieldEncodedSlash}})
	}
	if a.plaintext && intercepting != nil {
		names := strings.Join(stringsOf(intercepting, spec.Ref.String), ", ")
		out = append(out, Match{instanceClause(FieldIntercepting, names, func(i Instance) bool { return slices.Contains(intercepting, i.Workload) })})
	}
	return out
}
