package policy

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Public locates a set of requests that clients send to a gateway. The route is the one in the spec that allows the requests.
type Public struct {
	Gateway, Route spec.Ref
	Hosts          []string // sorted; the set also has a FieldHost clause for them
	// ExceptHosts has the names that the wildcards in Hosts exclude, sorted. The most specific name in either list decides.
	ExceptHosts []string
	Plain       bool // the requests use plain HTTP, so their logins and JWTs do not count
	// Ports is set if a listener gains or loses these ports, and the set has only the URLs that name one of them.
	Ports []uint32
	// Backends lists the ports that receive the requests, as namespace/name:port. The first one is also the Change's Service
	// and Port. There are none if the gateway responds itself.
	Backends []string
	// Partial is true if only some of the backends' workloads allow the requests, while none does in the other spec. Visit
	// denies such a request in both specs.
	Partial bool
	// Unrouted is ReasonListener, ReasonRoute, ReasonRedirect or ReasonStatus if that is why the requests reach no backend in the other spec.
	Unrouted string
	Example  PublicRequest // the URL of the Change's Witness
	// RewriteBefore and RewriteAfter are the results of Rewrite.String for the rule that forwards the requests in each spec.
	RewriteBefore, RewriteAfter string

	listening []uint32 // the ports that a URL in the set can name
}

// hasPortOf reports whether the set includes URLs that use the given authority's port.
func (p *Public) hasPortOf(authority string) bool {
	_, port := hostAndPort(authority)
	port = PublicRequest{Port: port, Plain: p.Plain}.dialedPort()
	return port == 0 && p.Ports == nil || slices.Contains(p.listening, port)
}

// RouteError reports that the routes of a host were too large to compare.
type RouteError struct {
	Gateway spec.Ref
	Host    string
	Err     error
}

func (e *RouteError) Error() string {
	return fmt.Sprintf("the routes for %s on EdgeGateway %s: %v, so the change was not checked", e.Host, e.Gateway, e.Err)
}

func (e *RouteError) Unwrap() error { return e.Err }

// DiffWithRoutes is like Diff, but also returns the requests to public URLs that Index.Visit decides differently. Their
// Changes have the field Public. If a backend's own decision changes for such a request, the Change is in the Published
// field of the Change for that backend. The others follow the Changes of the ports. The public Changes replace those in
// which Diff reports that a port accepts other hosts from a gateway.
//
// The sets omit the gateway's own pages and ACME challenges, and its answers to preflights whose path has an encoded slash. They also silently
// omit a logged-in user's request if the spec that allows it treats it as cross-site. Such a request has the same verdict as
// one without a user.
//
// The last Changes have the field Moved. They hold the calls that DecideCall decides differently because a ServiceRoute sends
// them to other workloads.
//
// The work for the hosts of a route is limited like that for a port. If they need more, the error is a RouteError,
// unless the Changes of the backends already cover them (see Change.PublishedIncomplete).
func DiffWithRoutes(before, after *Index, changed []spec.Key, now time.Time, ended func() error) ([]Change, error) {
	d := newDiffer(before, after, changed, now.Truncate(time.Second), ended)
	d.followsRoutes = true
	return d.diffWithRoutes(changed)
}

func (d *differ) diffWithRoutes(changed []spec.Key) ([]Change, error) {
	changes, err := d.diff(changed)
	if err != nil {
		return nil, err
	}
	var public []Change
	for _, ref := range sortedRefs(slices.Concat(d.sides[0].gatewayNames(), d.sides[1].gatewayNames())) {
		for _, g := range d.gatewayDiffs(ref, changes) {
			if g.onlyGrants = onlyGrants(changed) && d.reachesSameServices(ref); g.onlyGrants && len(g.causes) == 0 {
				continue
			}
			more, err := g.diff()
			if err != nil {
				return nil, err
			}
			public = append(public, more...)
		}
	}
	moved, err := d.movedCalls(changes)
	if err != nil {
		return nil, err
	}
	return slices.Concat(changes, public, moved), nil
}

// reachesSameServices reports whether reachesOnlyMembers is unchanged for the backends of a gateway's routes. A grant that
// switches between a Service and its members changes no workload's rules.
func (d *differ) reachesSameServices(gateway spec.Ref) bool {
	before, after, same := d.sides[0], d.sides[1], true
	walk(after.routesByGateway, key(gateway), func(r *route) bool {
		same = !slices.ContainsFunc(after.backendPorts(r), func(p servicePort) bool {
			return before.reachesOnlyMembers(gateway, p) != after.reachesOnlyMembers(gateway, p)
		})
		return same
	})
	return same
}

// gatewayDiff compares what the clients of one gateway can do.
type gatewayDiff struct {
	*differ
	gateways   [2]*gatewaySide
	causes     map[servicePort][]*Change // the changes to what the ports allow from the gateway
	onlyGrants bool                      // the routes are unchanged, so only those that lead to a cause matter
	found      map[*Change][]Change      // by cause; the key is nil for the changes that have none
	plain      bool                      // the comparison is about plain HTTP
	names      map[string]bool           // see splitRegions
}

func (d *differ) newGatewayDiff(ref spec.Ref, changes []Change) *gatewayDiff {
	g := &gatewayDiff{differ: d, causes: map[servicePort][]*Change{}, found: map[*Change][]Change{}}
	ids := map[string]int{}
	for i, s := range d.sides {
		gateway, _ := s.Gateway(ref)
		g.gateways[i] = &gatewaySide{
			side: s, differ: d, callers: d.known[i], ref: ref, gateway: gateway, login: s.loginProvider(ref),
			sites: map[*route]*routeSide{}, backends: map[servicePort]*backendAccess{}, ids: ids,
		}
	}
	id := ID(d.sides[0].trustDomain, ref)
	for i := range changes {
		if c := &changes[i]; c.Gateway && c.Protocol != TCP && slices.Contains(c.Callers, id) {
			at := servicePort{c.Service, c.Port}
			g.causes[at] = append(g.causes[at], c)
		}
	}
	return g
}

// diff fills the Published fields of the causes, and returns the other changes.
func (g *gatewayDiff) diff() ([]Change, error) {
	for _, allowing := range []int{1, 0} {
		for _, hosts := range g.hostGroups(allowing) {
			if err := hosts.compareWithinBudget(); isTooLarge(err) {
				return nil, &RouteError{hosts.a.ref, hosts.hosts[0], err}
			} else if err != nil {
				return nil, err
			}
		}
	}
	for cause, changes := range g.found {
		if cause != nil {
			cause.Published = append(cause.Published, g.joinPublic(changes)...)
		}
	}
	return g.joinPublic(g.found[nil]), g.ended()
}

// hostGroup finds the requests that one side of a change (a) allows and the other (b) denies, for some hosts that each side
// treats alike.
type hostGroup struct {
	*gatewayDiff
	a, b    *routeSide
	allowed bool // a is the spec after the change
	hosts   []string
	ports   []uint32 // see Public.listening; the listener's public port comes first
	byPort  bool     // b listens for the hosts, but not at these ports

	wildcards, except []string // see joinRegions
	unmatched         string   // the Public.Unrouted of the requests that match no rule of b
	challenges        bool     // see ownPaths

	stricter []Match // see routeSide.stricterThan
	pending  map[*Change][]Change
	refined  map[refinement]*outcome
}

// hostGroups returns the groups for the hosts that one side serves.
func (g *gatewayDiff) hostGroups(allowing int) (out []*hostGroup) {
	a, b := g.gateways[allowing], g.gateways[1-allowing]
	if a.gateway == nil {
		return nil
	}
	a.walkServing(a.gateway, func(r *route, hosts []string) bool {
		if g.onlyGrants && !g.leadsToCause(a, r) {
			return true
		}
		byKey := map[string]*hostGroup{}
		for _, host := range g.splitRegions(a, b, r, hosts) {
			for _, h := range g.groupsOf(host, a.site(r), b) {
				h.describeHost(host)
				key := fmt.Sprintf("%p %v %v %v %v", h.b, h.ports, h.byPort, h.unmatched, h.challenges)
				if own := func(origin string) bool { return isOriginOf(origin, host) }; slices.ContainsFunc(h.a.origins, own) || slices.ContainsFunc(h.b.origins, own) {
					key += host // a listed origin is cross-site for the other hosts, but not for this one
				}
				if byKey[key] == nil {
					h.allowed, byKey[key], out = allowing == 1, h, append(out, h)
				}
				byKey[key].hosts = append(byKey[key].hosts, host)
			}
		}
		g.joinRegions(byKey)
		return true
	})
	return out
}

func (g *gatewayDiff) leadsToCause(s *gatewaySide, r *route) bool {
	for at := range g.causes {
		if slices.ContainsFunc(r.services, func(ref spec.Ref) bool {
			return ref.Namespace == at.service.Namespace && slices.Contains(s.Resolve(ref), at.service)
		}) {
			return true
		}
	}
	return false
}

// groupsOf returns a group without hosts for the ports at which both sides listen for a host, and one for the other ports of a.
func (g *gatewayDiff) groupsOf(host string, a *routeSide, b *gatewaySide) []*hostGroup {
	ports := func(s *gatewaySide) []uint32 {
		h := s.gateway.publicHost(host)
		return slices.Compact([]uint32{h.PublicPort, h.Port})
	}
	if !b.listensFor(host) {
		return []*hostGroup{{gatewayDiff: g, a: a, b: b.site(nil), ports: ports(a.gatewaySide)}}
	}
	shared, own := &hostGroup{gatewayDiff: g, a: a, b: b.site(b.routeOf(b.gateway, host))}, &hostGroup{gatewayDiff: g, a: a, b: b.site(nil), byPort: true}
	for _, port := range ports(a.gatewaySide) {
		if slices.Contains(ports(b), port) {
			shared.ports = append(shared.ports, port)
		} else {
			own.ports = append(own.ports, port)
		}
	}
	if own.ports == nil {
		return []*hostGroup{shared}
	}
	if shared.ports == nil && g.plain { // only an https URL can leave the port open
		return []*hostGroup{own}
	}
	return []*hostGroup{shared, own}
}

// compareWithinBudget adds the group's changes to gatewayDiff.found. Like differ.port, it makes a second attempt that
// settles for redundant exceptions.
func (h *hostGroup) compareWithinBudget() error {
	if h.stricter = h.b.stricterThan(h.a, h.hosts[0]); h.unchanged() {
		return nil
	}
	limits := h.limits
	defer func() { h.limits = limits }()
	h.budget = new(limits.minimalSteps)
	err := h.compare()
	if isTooLarge(err) {
		h.a.list, h.b.list = nil, nil // their caches are incomplete
		h.budget, h.limits.manyGrants = new(limits.steps), 0
		h.budget.Spend(-stepsPerClass * len(h.a.route.rules))
		err = h.compare()
	}
	if isTooLarge(err) && h.onlyBackendsChange() {
		h.markIncomplete()
		return nil
	}
	for cause, changes := range h.pending {
		h.found[cause] = append(h.found[cause], changes...)
	}
	return err
}

// onlyBackendsChange reports whether both sides forward the same requests to the same workloads. The verdict for a URL then
// changes only if that of a workload does.
func (h *hostGroup) onlyBackendsChange() bool {
	sameWorkloads := func(a, b *outcome) bool { return slices.Equal(a.workloads, b.workloads) }
	return h.a.route == h.b.route && h.a.login == h.b.login && maps.EqualFunc(h.a.outcomes, h.b.outcomes, sameWorkloads)
}

// markIncomplete marks the causes whose public requests may belong to the group.
func (h *hostGroup) markIncomplete() {
	for _, o := range h.a.outcomes {
		for _, at := range o.workloads {
			for _, cause := range h.causes[at] {
				cause.PublishedIncomplete = cause.PublishedIncomplete || cause.Allowed == h.allowed
			}
		}
	}
}

// unchanged reports whether both sides obviously allow the same requests.
func (h *hostGroup) unchanged() bool {
	for i, o := range h.a.outcomes {
		if h.a.route != h.b.route || h.b.outcomes[i].key != o.key {
			return false
		}
	}
	return h.stricter == nil
}

func (h *hostGroup) compare() error {
	h.pending, h.refined = map[*Change][]Change{}, map[refinement]*outcome{}
	for _, rule := range h.a.rules().all {
		if err := h.ended(); err != nil {
			return err
		}
		if err := h.compareRule(rule); err != nil {
			return err
		}
	}
	return h.budget.Err()
}

// compareRule splits the requests that a rule of a handles by the rule of b that handles them. Comparing such pairs keeps
// each set operation small, and most pairs need none.
func (h *hostGroup) compareRule(rule *listedRule) error {
	own := h.a.outcomes[rule.index]
	if !slices.ContainsFunc(own.each, func(a *access) bool { return a.allowances != nil }) {
		return nil
	}
	earlier, others := before(h.a.rules().overlapping(rule, h.budget), rule), h.b.rules().overlapping(rule, h.budget)
	for i, other := range others {
		twin, theirs := h.a.rules().byKey[other.key], h.b.outcomes[other.index]
		h.stricter = h.b.of(theirs).stricterThan(h.a.of(own), h.hosts[0])
		if taken := twin != nil && twin.index < rule.index; !taken && (own.key != theirs.key || h.stricter != nil) {
			first := slices.Concat(common(earlier, h.a.rules().overlapping(other, h.budget)), common(others[:i], h.b.rules().overlapping(other, h.budget)))
			if err := h.compareOutcomes(own, theirs, rule.match.and(other.match), first); err != nil {
				return err
			}
		}
		if other.key == rule.key || len(other.match) == 0 {
			return h.budget.Err() // no request is left for the later rules
		}
	}
	return h.compareOutcomes(own, nothing(h.unmatched), rule.match, slices.Concat(earlier, others))
}

// common returns the rules that are in both ordered lists.
func common(a, b []*listedRule) []*listedRule {
	if len(b) < len(a) {
		a, b = b, a
	}
	return slices.DeleteFunc(slices.Clone(a), func(rule *listedRule) bool {
		n := len(before(b, rule))
		return n == len(b) || b[n] != rule
	})
}

// region is the set of requests that have one outcome on side a, and one on side b.
type region struct {
	*outcome // on side a
	match    Match
	earlier  []*listedRule // the rules that take some of the matching requests
	unrouted string        // see Public.Unrouted
	partial  bool          // see Public.Partial
	other    *Rewrite      // the rewrite on side b
}

func (h *hostGroup) compareOutcomes(own, theirs *outcome, match Match, earlier []*listedRule) error {
	slashes := slices.ContainsFunc(own.each, func(a *access) bool { return a.slashes })
	own, theirs = h.refine(refinement{own, h.a, slashes, nil}, nil), h.refine(refinement{theirs, h.b, slashes, own.route}, h.stricter)
	in, every := region{outcome: own, match: match, earlier: earlier, unrouted: theirs.unrouted, other: theirs.rewrite}, own.all(h.budget)
	if own.backends == nil {
		every = &access{allowances: every.allowances} // a preflight with an encoded slash is not worth a set of its own
	}
	if err := h.subtract(in, every, theirs.all(h.budget), nil); err != nil || len(own.each) == 1 {
		return err
	}
	in.partial = true
	for i, a := range own.each {
		var others []*allowance
		for _, o := range append([]*access{every}, own.each[:i]...) {
			others = append(others, o.beyond(a)...)
		}
		for _, o := range theirs.each {
			others = append(others, o.beyond(a)...)
		}
		if err := h.subtract(in, a, &access{}, others); err != nil {
			return err
		}
	}
	return nil
}

// The beyond method returns the allowances of a as sets that are exact among the requests that the other access set allows.
func (a *access) beyond(other *access) (out []*allowance) {
	denied := a.deniesBeyond(other, a.stricterThan(other, nil))
	for _, al := range a.allowances {
		out = append(out, &allowance{Requests: al.and(Requests{Except: denied})})
	}
	return out
}

// subtract records the requests of a region that a allows, that b denies, and that none of the listed allowances contains.
func (h *hostGroup) subtract(in region, a, b *access, listed []*allowance) error {
	forwarded := *a
	forwarded.badToken = slices.Concat(a.badToken, h.a.of(in.outcome).unforwarded(), h.ownPaths())
	s, changed := h.newSubtraction(&forwarded, b, b.deniesBeyond(a, b.stricterThan(a, nil)))
	s.many, s.host = true, h.hosts[0]
	h.budget.Spend(stepsOfJoin + len(a.allowances) + len(b.allowances) + len(in.earlier))
	changed = slices.DeleteFunc(changed, func(al *allowance) bool { return !mayOverlap(al.Where, in.match, h.budget) })
	if len(changed) > h.limits.manyGrants {
		changed = s.joined(changed)
	}
	seen := map[string]bool{}
	for _, rule := range in.earlier {
		if !seen[rule.key] {
			seen[rule.key], listed = true, append(listed, &allowance{Requests: Requests{Where: s.routeMatch(rule.match)}})
		}
	}
	overlaps := h.crowded(changed)
	for _, al := range changed {
		handled := &allowance{al.and(Requests{Where: s.routeMatch(in.match)}), al.reason, al.id}
		found, err := h.splitByCause(s, in, handled, listed, overlaps)
		if err != nil {
			return err
		}
		if found && !overlaps {
			listed = append(listed, al)
		}
	}
	return h.budget.Err()
}

// The joined method merges the allowances that b lacks and that differ only in one list, so that many similar grants take one
// set operation for each rule. The reason of a merged allowance lists the original reasons, separated by spaces.
func (s *subtraction) joined(list []*allowance) []*allowance {
	s.budget.Spend(stepsOfJoin * len(list))
	copies := make([]*allowance, len(list))
	for i, al := range list {
		copies[i] = &allowance{al.Requests, al.reason, al.id}
	}
	parts := func(al **allowance) (*Match, string) {
		if s.inB[(*al).id] {
			return &Match{}, ""
		}
		return &(*al).Where, Requests{Except: (*al).Except}.key()
	}
	return joinAll(copies, s.a.slashes, parts, func(into **allowance, other *allowance) { (*into).reason += " " + other.reason })
}

// routeMatch returns the match of a rule in the form that suits the subtraction's paths.
func (s *subtraction) routeMatch(m Match) Match {
	if !s.a.slashes {
		return m
	}
	m = slices.Clone(m)
	for i := range m {
		if m[i].Field == FieldPath {
			m[i].Field = FieldRoutePath
		}
	}
	return m
}

// splitByCause records the remainder of an allowance, and reports whether there is any.
func (h *hostGroup) splitByCause(s *subtraction, in region, al *allowance, listed []*allowance, overlaps bool) (some bool, err error) {
	record := func(cause *Change, al *allowance, listed []*allowance) error {
		found, err := s.remainder(al, listed)
		for _, f := range found {
			c := h.newChange(s, in, f, strings.Fields(al.reason))
			c.Overlaps, some = overlaps, true
			h.pending[cause] = append(h.pending[cause], c)
		}
		return err
	}
	rest := slices.Clone(listed)
	for _, at := range in.workloads {
		for _, cause := range h.causes[at] {
			if cause.Allowed != h.allowed || !h.budget.Spend(stepsOfClause) || cause.Overlaps && intersection(cause.By, sortedSet(strings.Fields(al.reason))) == nil {
				continue
			}
			sent, ok := undoChanges(in.changes, in.rewrite, cause.Requests)
			if ok && h.plain {
				sent, ok = sent.withoutUser()
			}
			if !ok || !mayOverlap(al.Where, sent.Where, h.budget) {
				continue
			}
			if err := record(cause, &allowance{al.and(sent), al.reason, al.id}, listed); err != nil {
				return false, err
			}
			rest = append(rest, &allowance{Requests: sent})
		}
	}
	err = record(nil, al, rest)
	return some, err
}

// newChange describes a finding. The changes that remain after merging still need the confirm method.
func (h *hostGroup) newChange(s *subtraction, in region, f finding, by []string) Change {
	h.budget.Spend(stepsOfJoin * (1 + len(f.Where) + len(f.Except)))
	p := &Public{
		Gateway: h.a.ref, Route: h.a.of(in.outcome).route.ref, Backends: stringsOf(in.backends, servicePort.String), Partial: in.partial, Unrouted: in.unrouted,
		Example: h.example(h.hosts[0]), listening: h.ports, ExceptHosts: h.except, Plain: h.plain,
	}
	if p.RewriteBefore, p.RewriteAfter = in.rewrite.String(), in.other.String(); h.allowed {
		p.RewriteBefore, p.RewriteAfter = p.RewriteAfter, p.RewriteBefore
	}
	if h.byPort {
		p.Ports = slices.Sorted(slices.Values(h.ports))
	}
	c := Change{
		Allowed: h.allowed, Callers: []string{ID(h.a.trustDomain, p.Gateway)}, Gateway: true, Protocol: HTTP, By: by, Public: p, Witness: f.example,
		Requests: Requests{f.Where.with(stringClause(FieldHost, h.listedHosts()...)), f.Except}, from: h.now, malformed: slices.Concat(s.a.malformed(), s.a.badToken),
	}
	if in.backends != nil {
		c.Service, c.Port = in.backends[0].service, in.backends[0].port
		if port := portOf(h.a.portsBy(c.Service), c.Port); port != nil {
			c.Protocol = port.Protocol
		}
	}
	c.rest = c.keyWithoutWhere() + fmt.Sprint(p.Route, p.Ports, p.listening, p.Backends, p.Partial, p.Unrouted, h.wildcards, h.except)
	c.rest += "\x00" + p.RewriteBefore + "\x00" + p.RewriteAfter
	return c
}

// joinPublic merges the public changes that differ only in the values of one list, such as their hosts, and confirms them.
func (g *gatewayDiff) joinPublic(changes []Change) (out []Change) {
	for _, slashes := range []bool{false, true} {
		some := slices.DeleteFunc(slices.Clone(changes), func(c Change) bool {
			return slashes == slices.ContainsFunc(c.malformed, func(m Match) bool { return m.of(FieldEncodedSlash) != nil })
		})
		out = append(out, joinAll(some, slashes, func(c *Change) (*Match, string) { return &c.Where, c.rest }, func(into *Change, other Change) {
			into.By, into.Overlaps = append(into.By, other.By...), into.Overlaps || other.Overlaps
		})...)
	}
	for i := 0; i < len(out) && g.ended() == nil; i++ {
		g.confirm(&out[i])
	}
	return out
}

// withoutRepeats simplifies a set. It drops duplicate clauses, and exceptions that a negated clause makes redundant.
func (r Requests) withoutRepeats() Requests {
	same := func(a, b Clause) bool { return a.Field == b.Field && a.key() == b.key() }
	where := r.Where.and(nil)
	return Requests{where, slices.DeleteFunc(slices.Clone(r.Except), func(x Match) bool {
		return slices.ContainsFunc(x, func(c Clause) bool {
			return slices.ContainsFunc(where, func(w Clause) bool { return same(w, c.negated()) })
		})
	})}
}

// confirm completes the example of a public change, and evaluates it against both specs.
func (g *gatewayDiff) confirm(c *Change) {
	p, r := c.Public, c.Witness
	c.By, p.Hosts, c.Requests = sortedSet(c.By), valuesOf(c.Where.of(FieldHost)), c.withoutRepeats()
	if r.CallerID, r.Service, r.Port = c.Callers[0], c.Service, c.Port; r.Path == HealthPath {
		r.Path += "?"
	}
	if r.PlainHTTP = p.Plain; p.Example.Port != 0 {
		r.Authority = fmt.Sprint(r.Authority, ":", p.Example.Port)
	}
	r = c.meetingExpressions(r)
	if p.Example.Method, p.Example.Path = r.Method, r.Path; r.Upgrade != "" {
		p.Example.Method = "WS"
	}
	c.Witness, c.Before, c.After = r, g.sides[0].VisitWith(p.Gateway, p.Example, r).Decision, g.sides[1].VisitWith(p.Gateway, p.Example, r).Decision
	c.checkWitness()
}
