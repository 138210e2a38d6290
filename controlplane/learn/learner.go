package learn

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
)

// Options controls what a Learner suggests. With the zero value, a Learner only narrows existing grants.
type Options struct {
	Namespace string // limits suggestions to this namespace; empty means all namespaces
	Passed    bool   // add grants for ungranted requests that succeeded when they were recorded
	Denied    bool   // like Passed, but also for requests that were denied
	Shadow    bool   // create the added grants in shadow mode
	// Destinations adds the Services and Grants for the calls that pass through to destinations outside the mesh. With
	// Passed or Denied, it also does so for the destinations that are refused today. It has no effect with Shadow.
	Destinations bool
}

// Learner collects the requests that each grant allows, in order to suggest narrower grants.
type Learner struct {
	judge   *Judge
	bare    *Judge // the spec without grant conditions and exceptions; created on first use
	options Options
	batch   batch
	seen    map[spec.Ref]map[route]*calls // keyed by grant; the zero Ref holds the requests that no grant allows
	counts  map[spec.Ref]uint64           // number of requests per grant
	pinned  map[spec.Ref]string           // grants that cannot be narrowed, with the reason

	names    map[grantedPort][]spec.Ref // the cache of grantedNames
	entering map[spec.Ref]bool          // the names of the grants that requests through gateways lack

	servers  map[server]map[use]bool // the calls that leave the mesh without a grant
	excluded map[netip.AddrPort]string

	reported  map[directCall]bool // the direct connections that the callers' own agents have reported
	plaintext map[route]*calls    // the calls without TLS, for newCalls
}

// route identifies a caller and the service port that it calls. Suggested grants are assembled from routes.
type route struct {
	caller   string // namespace/name, or a SPIFFE ID from another trust domain
	service  spec.Ref
	port     string
	protocol string
	upgrade  string
}

// The calls type holds the requests that were recorded for one caller and service port.
type calls struct {
	paths  map[origin]*pathSet
	notes  []string
	active activity
	whole  bool // the caller needs all methods and paths, because it has a direct connection

	// These fields describe a direct connection that the callee's agent has reported.
	direct     directCall
	directFrom netip.Addr
}

// origin pairs a request's method with the existing grant's path pattern that the request matched.
type origin struct {
	method string // empty for a method that a grant cannot express
	within policy.Path
}

// NewLearner returns a Learner that has not seen any requests.
func NewLearner(j *Judge, o Options) *Learner {
	l := &Learner{
		judge: j, options: o, seen: map[spec.Ref]map[route]*calls{}, counts: map[spec.Ref]uint64{}, pinned: map[spec.Ref]string{},
		servers: map[server]map[use]bool{}, entering: map[spec.Ref]bool{}, names: map[grantedPort][]spec.Ref{}, reported: map[directCall]bool{},
		plaintext: map[route]*calls{},
	}
	l.batch.evaluate = l.evaluate
	return l
}

// Add records a request for use in later suggestions. It ignores a request for a path that the application does not
// have, because anyone who can reach a front end can choose such paths.
func (l *Learner) Add(r traffic.Request) {
	if r.Plaintext {
		l.addPlaintext(r)
	}
	if !r.NotFound || r.IsDial() {
		l.batch.add(&r)
	}
}

// evaluate implements batch.evaluate.
func (l *Learner) evaluate(r *traffic.Request) (inOrder func()) {
	if r.Truncated {
		return func() { l.pin(*r) }
	}
	o := l.judge.evaluate(*r)
	if r.IsDial() {
		if len(o.ways) == 0 || o.reason == policy.ReasonPassed {
			return func() { l.addDestination(*r, o) }
		}
		if *r = l.judge.located(*r); lacksPath(*r) || r.Direct && len(o.matches) == 0 {
			return func() { l.pinService(*r) }
		}
	}
	if r.Direct && !r.IsDial() && !r.Plaintext {
		return func() { l.addDirect(*r, o) }
	}
	if l.needsGrant(*r, o) {
		return func() { l.addUngranted(*r) }
	}
	if o.failedConditions(*r) {
		return nil
	}
	facts := o.facts(*r)
	for _, m := range o.matches {
		if g := m.rule.Grant; l.seen[g] == nil && m.ways.given(facts).always() {
			l.seen[g] = map[route]*calls{} // stays empty if other grants cover all of this grant's requests
		}
	}
	var counted []spec.Ref
	for _, m := range l.essential(*r, o.matches) {
		inOrder = both(inOrder, l.prepareMatch(r, m))
		if g := m.rule.Grant; !slices.Contains(counted, g) {
			l.counts[g], counted = l.counts[g]+r.Count, append(counted, g)
		}
	}
	return inOrder
}

// pin prevents the grant that allowed request r from being narrowed. It is called when r's record is
// truncated, because a narrower grant that is built from a truncated record might deny the real request. If
// the record does not name a grant of this spec, pin protects every grant that matches the truncated request.
func (l *Learner) pin(r traffic.Request) {
	const why = "the grant allowed a request whose decision record is truncated"
	if l.judge.grants[r.Grant] != nil {
		l.pinned[r.Grant] = why
	} else if r.Verdict != traffic.Denied {
		for _, m := range l.judge.evaluate(r).matches {
			l.pinned[m.rule.Grant] = why
		}
	}
}

// pinService prevents the caller's grants for a service from being narrowed, because any of them may allow request r,
// whose path was not recorded.
func (l *Learner) pinService(r traffic.Request) {
	caller, _ := l.judge.ix.WorkloadOf(r.Caller)
	for _, e := range l.judge.ix.Externals(caller) {
		for i := 0; e.Service == r.Service && i < len(e.Rules); i++ {
			l.pinned[e.Rules[i].Grant] = "the grant may allow requests that were passed through, whose paths are not recorded"
		}
	}
}

// needless reports whether a grant matched requests but other grants cover all of them.
func (l *Learner) needless(grant spec.Ref) bool {
	return l.seen[grant] != nil && len(l.seen[grant]) == 0
}

// essential removes redundant grants from the list of grants that match request r. A grant is redundant if a
// more specific grant in the list is certain to allow the request too. For that to be certain, the more
// specific grant must have no additional conditions, and it must target the service by the name that the
// caller used.
func (l *Learner) essential(r traffic.Request, matches []match) []match {
	if len(matches) < 2 {
		return matches
	}
	used := l.usedName(r)
	covers := func(k, m match) bool {
		names := l.namesOf(r, k)
		return k.at == m.at && (slices.Contains(names, used) || slices.Equal(names, l.namesOf(r, m))) &&
			waysOf(m.rule, &r, allUnknown).imply(waysOf(k.rule, &r, allUnknown))
	}
	slices.SortStableFunc(matches, func(a, b match) int { return l.breadth(b.rule) - l.breadth(a.rule) })
	for i := 0; i < len(matches); {
		if m := matches[i]; slices.ContainsFunc(matches, func(k match) bool { return k.rule != m.rule && covers(k, m) }) {
			matches = slices.Delete(matches, i, i+1)
		} else {
			i++
		}
	}
	return matches
}

// usedName returns the workload or Service that the caller addressed by host name in request r. It returns
// the zero Ref if the addressed name is unknown.
func (l *Learner) usedName(r traffic.Request) spec.Ref {
	caller, _ := l.judge.ix.WorkloadOf(r.Caller)
	used, _, _ := l.judge.ix.ServiceOfHost(r.Host, caller.Namespace)
	return used
}

// breadth scores how broad a rule's grant is. Less specific grants have higher scores.
func (l *Learner) breadth(rule *policy.Rule) int {
	d, n := l.judge.grants[rule.Grant], 0
	for _, broad := range []bool{isTemporary(d), isWide(d), rule.Callers.Any || rule.Callers.Namespaces != nil, rule.Paths == nil, rule.Methods == nil} {
		if n *= 2; broad {
			n++
		}
	}
	return n
}

func isWide(d *spec.Document) bool { return len(d.GetGrant().GetTo().GetServices()) == 0 }

// addMatch records that the grant in m allowed r.
func (l *Learner) addMatch(r traffic.Request, m match) {
	if record := l.prepareMatch(&r, m); record != nil {
		record()
	}
}

// prepareMatch does the part of addMatch that is independent of the order of the requests, and returns the rest or nil.
func (l *Learner) prepareMatch(r *traffic.Request, m match) (inOrder func()) {
	limits := m.rule.Paths
	if limits == nil {
		limits = []policy.Path{everything}
	}
	forms := pathForms(r)
	matched := matching(limits, forms)
	if matched == nil && !r.TCP {
		inOrder = func() { l.pinned[m.rule.Grant] = "no single path in the grant is enough to allow " + describe(*r) }
	}
	for _, service := range l.namesOf(*r, m) {
		at := l.route(*r, service, m.at)
		c := l.callsOf(m.rule.Grant, at)
		c.active.add(*r)
		for _, within := range matched {
			protocol, path, anyMethod := at.protocol, forms[0], m.rule.Methods == nil
			inOrder = both(inOrder, func() { c.add(*r, protocol, within, path, anyMethod) })
		}
	}
	return inOrder
}

// pathForms returns the canonical paths of a request, or nil if it has no path. An ambiguous path becomes a path
// that only "/**" matches.
func pathForms(r *traffic.Request) []string {
	if forms := policy.CanonicalPaths(r.Path); forms != nil || r.Path == "" {
		return forms
	}
	return []string{"//"}
}

// The matching function returns the path patterns of a grant that allow one request. The forms parameter
// holds the request's canonical paths, of which there are two if the path has encoded slashes. The first of
// these cases that applies determines the result:
//   - If a pattern without JWT claim placeholders matches all forms, the result is the first such pattern.
//   - If some pattern matches one form but not the other, the result is nil.
//   - Otherwise, the result lists the patterns with claim placeholders that could match all forms for some
//     user.
func matching(limits []policy.Path, forms []string) []policy.Path {
	var own []policy.Path
	apart := false
	for _, p := range limits {
		switch n := len(slices.DeleteFunc(slices.Clone(forms), p.ForAnyUser().Matches)); {
		case n == len(forms):
		case n > 0:
			apart = true
		case p.Kind != policy.OfUser:
			return []policy.Path{p}
		default:
			own = append(own, p)
		}
	}
	if apart {
		return nil
	}
	return own
}

// namesOf returns the service names that a narrowed grant must target so that it still allows request r. A
// caller can reach a workload by the workload's own name or by the name of a Service that includes it. If the
// record shows which name the caller used, namesOf returns only that name. Otherwise, it returns every name
// that the existing grant covers.
func (l *Learner) namesOf(r traffic.Request, m match) []spec.Ref {
	names := l.grantedNames(grantedPort{m.rule.Grant, m.at, r.Port})
	if len(names) == 1 {
		return names
	}
	if used := l.usedName(r); slices.Contains(names, used) {
		return []spec.Ref{used}
	}
	return names
}

// grantedPort is a port of a workload or an external service, together with a grant that applies to the port.
type grantedPort struct {
	grant, at spec.Ref
	port      string
}

// grantedNames returns the service names under which a grant covers a port. The caller must not modify them.
func (l *Learner) grantedNames(p grantedPort) []spec.Ref {
	if names, known := l.names[p]; known {
		return names
	}
	ix, d := l.judge.ix, l.judge.grants[p.grant]
	l.names[p] = slices.DeleteFunc(append(ix.ServicesOf(p.at), p.at), func(name spec.Ref) bool {
		_, external := ix.External(name)
		hasPort := external || slices.ContainsFunc(ix.Backends(name), func(b policy.Backend) bool { return b.Port == p.port })
		services := d.GetGrant().GetTo().GetServices()
		return !hasPort || !isWide(d) && !slices.Contains(services, name.Name) && !slices.Contains(services, name.String())
	})
	return l.names[p]
}

func (l *Learner) route(r traffic.Request, service, at spec.Ref) route {
	protocol := l.judge.protocol(at, r.Port)
	if _, external := l.judge.ix.External(at); external && r.TCP {
		protocol = policy.TCP // a passthrough service needs a grant without methods and paths
	}
	return route{l.judge.callerName(r), service, r.Port, protocol, strings.ToLower(r.Upgrade)}
}

func (l *Learner) callsOf(grant spec.Ref, at route) *calls {
	if c := l.seen[grant][at]; c != nil {
		return c
	}
	if l.seen[grant] == nil {
		l.seen[grant] = map[route]*calls{}
	}
	l.seen[grant][at] = &calls{paths: map[origin]*pathSet{}}
	return l.seen[grant][at]
}

// maxOrigins limits the number of distinct methods that are tracked per route, because callers can invent any
// number of methods.
const maxOrigins = 1024

// add records one canonical path of request r. The given pattern is the existing grant's pattern that matches
// the path. anyMethod is true if the existing grant does not restrict methods.
func (c *calls) add(r traffic.Request, protocol string, within policy.Path, path string, anyMethod bool) {
	from, pattern, forced := generalize(r, protocol, within, path)
	if anyMethod && len(c.paths) >= maxOrigins && c.paths[from] == nil {
		from.method, forced = "", true
	}
	if set := c.setOf(from); !set.add(pattern, tallyOf(r, path)) {
		set.patterns = map[string]tally{within.String()[1:]: {}}
		c.note(fmt.Sprintf("the pattern %s was kept because it matched too many different paths to list", within))
	} else if forced {
		c.note("a wildcard was kept because no exact path in a grant can match the request " + describe(r))
	}
}

func (c *calls) setOf(from origin) *pathSet {
	if c.paths[from] == nil {
		from.method = strings.Clone(from.method)
		c.paths[from] = &pathSet{within: strings.Split(from.within.String()[1:], "/"), patterns: map[string]tally{}}
	}
	return c.paths[from]
}

func tallyOf(r traffic.Request, path string) tally {
	return tally{requests: r.Count, first: r.First, file: isFile(path[strings.LastIndexByte(path, '/')+1:])}
}

// maxNotes is the maximum number of notes per change.
const maxNotes = 3

func (c *calls) note(text string) {
	if len(c.notes) < maxNotes && !slices.Contains(c.notes, text) {
		c.notes = append(c.notes, text)
	}
}

// generalize returns the method and path pattern that a grant needs in order to allow r. The Boolean result
// is true if a wildcard was needed because a grant cannot express the path literally.
func generalize(r traffic.Request, protocol string, within policy.Path, path string) (from origin, pattern []string, forced bool) {
	from = origin{r.Method, within}
	if protocol == policy.GRPC {
		if _, err := spec.ParseRequest("GRPC a/b "+path[1:], ""); err == nil && r.Method == "POST" {
			return from, strings.Split(path[1:], "/"), false
		}
		return origin{"POST", within}, strings.Split(within.String()[1:], "/"), true
	}
	pattern, forced = narrow(within, path)
	if !isGrantMethod(r.Method) {
		from.method, forced = "", true
	}
	return from, pattern, forced
}

// isGrantMethod reports whether a grant can list an HTTP method.
func isGrantMethod(method string) bool {
	switch method {
	case "GET", "POST", "PUT", "DELETE", "TCP", "GRPC": // the last two have another meaning for ParseRequest
		return true
	}
	_, err := spec.ParseRequest(method+" a/b /", "")
	return err == nil
}

// needsGrant reports whether a new grant should be suggested for request r. It returns false if an existing
// grant covers r's caller, method, and path but denies r through a condition or an except entry. A new grant
// is not suggested in that case, because it would bypass that restriction. The same is true if such a grant covers the
// path with other methods.
func (l *Learner) needsGrant(r traffic.Request, o outcome) bool {
	asked := l.options.Denied || l.options.Passed && r.Verdict != traffic.Denied
	if !asked || r.Plaintext || len(o.ways) > 0 || o.reason != policy.ReasonDefault || cmp.Or(l.options.Namespace, r.Service.Namespace) != r.Service.Namespace {
		return false
	}
	if caller, isWorkload := l.judge.ix.WorkloadOf(r.Caller); isWorkload {
		if _, declared := l.judge.ix.Workload(caller); !declared {
			return false
		}
	}
	return l.judge.ix.Resolve(r.Service) != nil && !l.coveredButForConditions(r) && !l.skipGateway(r) &&
		l.judge.ix.BypassedGrant(policy.Request{CallerID: r.Caller, Service: r.Service, Port: r.Port, TCP: r.TCP, Method: r.Method, Path: r.Path, Upgrade: r.Upgrade}) == ""
}

// coveredButForConditions reports whether any rule matches the caller, method, and path of r. It ignores
// conditions and except entries.
func (l *Learner) coveredButForConditions(r traffic.Request) bool {
	if l.bare == nil {
		var puts []*spec.Document
		for _, d := range l.judge.docs {
			if d.GetGrant() != nil && !isTemporary(d) {
				bare := proto.CloneOf(d.Document)
				g := bare.GetGrant()
				g.When, g.Until, g.To.Except = nil, nil, nil
				puts = append(puts, &spec.Document{Document: bare})
			}
		}
		l.bare = l.judge.With(puts, nil)
	}
	r.Provider, r.Subject = "", ""
	return len(l.bare.evaluate(r).ways) > 0
}

// addUngranted records a request that needs a new grant. A narrowed grant can never allow more than the grant
// that it replaces, but a new grant has no such limit. To keep the new grant narrow, a wildcard may replace
// only a single path segment that holds a value, and never the first segment. A request that would need any other
// wildcard is skipped, and Proof reports it.
func (l *Learner) addUngranted(r traffic.Request) {
	at := l.route(r, cmp.Or(l.usedName(r), r.Service), l.judge.ix.Resolve(r.Service)[0])
	if r.TCP {
		l.callsOf(spec.Ref{}, at).active.add(r)
		return
	}
	paths := pathForms(&r)
	if paths == nil { // a request without a path, such as CONNECT
		return
	}
	from, pattern, forced := generalize(r, at.protocol, everything, paths[0])
	if forced {
		return
	}
	if pattern[0] == anySegment {
		if pattern[0], _, _ = strings.Cut(paths[0][1:], "/"); strings.ContainsAny(pattern[0], "%;*") {
			return
		}
	}
	if c := l.callsOf(spec.Ref{}, at); len(c.paths) < maxOrigins {
		c.active.add(r)
		set := c.setOf(from)
		set.isNew = true
		set.add(pattern, tallyOf(r, paths[0])) // if the set is full, the request is dropped here and counted by Proof
	}
}
