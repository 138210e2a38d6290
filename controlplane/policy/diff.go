package policy

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/mdd"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Change is a set of requests whose decision changes.
type Change struct {
	Allowed  bool     // true if the requests become allowed, false if they become denied
	Callers  []string // SPIFFE IDs, sorted; nil for plaintext callers
	Gateway  bool     // the callers are EdgeGateways, which never share a Change with workloads
	Service  spec.Ref // a workload or an external service
	Port     string
	Protocol string
	Requests
	By []string // the reasons why the requests are or were allowed; sorted

	// May is true if the set of requests depends on something outside the spec: a CEL expression's result, an
	// external authorizer, a provider's keys, instance addresses, or an approval.
	May bool
	// Overlaps is true if the set may share requests with other sets of the same port and direction. Sets overlap
	// only if many overlapping grants change at once, because each set would otherwise repeat all the others.
	Overlaps bool
	// Witness is an example request from the set. It satisfies every condition that can be evaluated from the
	// spec alone. If the May field is true, the decision also depends on information outside the spec, so the
	// example's decision might not actually change.
	Witness       Request
	Before, After Decision // the decisions for Witness

	// Public is set if the set describes requests as clients send them to a gateway. Only DiffWithRoutes returns such sets.
	Public *Public
	// Moved is set if the set describes calls to a Service, which is then the Change's Service. Only DiffWithRoutes returns
	// such sets.
	Moved *Moved
	// Published lists the requests to public URLs whose verdict changes together with this set's. See DiffWithRoutes.
	Published []Change
	// PublishedIncomplete is true if Published omits the URLs of an unchanged route that was too large to compare.
	PublishedIncomplete bool

	from      time.Time
	external  bool
	malformed []Match // requests that are excluded from the set but not mentioned in its description
	rest      string  // the result of keyWithoutWhere
}

// Diff returns the requests that two specs decide differently, from the given time onward. Both specs must
// have the same trust domain. The changed parameter lists the keys of the documents that differ. Health
// checks are excluded because proxies respond to them directly.
//
// Every request whose decision differs is in a Change, and Changes contain no other requests. An empty result
// therefore proves that the two specs make the same decisions. A request is in only one Change, unless the Changes
// are marked with Overlaps. No two Changes differ only in their callers or in the values of one list. Unless a port
// has many overlapping grants, no exception, clause, or value can be dropped from a Change. Changes are sorted and do
// not depend on the order of the documents.
//
// The work for each port is limited to a fixed number of steps, which take a few seconds. If a port needs more, Diff
// returns no Changes and an error that names the port.
//
// A grant with onRequest counts as open, under a FieldApproval clause. Diff does not distinguish a login at a gateway
// from a bearer token of the same provider, so its guarantees exclude requests that have a login token. They also
// exclude Token.Unverified: a Change describes a blocked user's JWT, but not the other headers that could contain it.
// Finally, they exclude the ambiguous paths and encoded slashes that pass through a gateway only because nothing depends on the
// path. See Index.AnyPathChanges.
//
// To make Diff cancelable, pass a function such as a context's Err method as the last argument. Diff calls
// that function periodically and stops if it returns an error.
//
// Deprecated: Use [DiffWithRoutes], which also compares the routes of gateways.
func Diff(before, after *Index, changed []spec.Key, now time.Time, ended func() error) ([]Change, error) {
	d := newDiffer(before, after, changed, now.Truncate(time.Second), ended)
	return d.diff(changed)
}

func (d *differ) diff(changed []spec.Key) ([]Change, error) {
	var out []Change
	for _, ref := range d.services(changed) {
		changes, err := d.service(ref)
		if err != nil {
			return nil, err
		}
		out = append(out, changes...)
	}
	return out, nil
}

// The service method returns the changes for all ports of a workload or an external service.
func (d *differ) service(ref spec.Ref) (out []Change, err error) {
	was, is := d.sides[0].ports(ref, d.now), d.sides[1].ports(ref, d.now)
	keys := slices.AppendSeq(slices.Collect(maps.Keys(was)), maps.Keys(is))
	slices.SortFunc(keys, func(a, b portKey) int { return cmp.Or(strings.Compare(a.name, b.name), compareBool(a.tcp, b.tcp)) })
	for _, k := range slices.Compact(keys) {
		changes, err := d.port([2]*portSide{{side: d.sides[0], portPolicy: was[k]}, {side: d.sides[1], portPolicy: is[k]}})
		if err != nil {
			return nil, fmt.Errorf("%s:%s: %w", ref, k.name, err)
		}
		out = append(out, changes...)
	}
	return out, nil
}

// RemovesAccess reports whether a proxy of a workload or an egress gateway, which enforces the old index, may allow a call from
// another proxy that ix denies from the given time onward. The result is also true if the comparison is too large, or if the
// canceled function returns an error.
func (ix *Index) RemovesAccess(old *Index, callee spec.Ref, now time.Time, canceled func() error) bool {
	var removed []spec.Key
	old.Workloads(func(w *Workload) bool {
		if _, remains := ix.caller(w.Ref); !remains {
			removed = append(removed, spec.Key{Kind: spec.KindWorkload, Namespace: w.Ref.Namespace, Name: w.Ref.Name})
		}
		return true
	})
	services := []spec.Ref{callee}
	for _, f := range old.GatewayServices(callee) {
		services = append(services, f.Service)
	}
	d := newDiffer(old, ix, removed, now.Truncate(time.Second), canceled)
	return slices.ContainsFunc(services, func(ref spec.Ref) bool {
		changes, err := d.service(ref)
		return err != nil || slices.ContainsFunc(changes, func(c Change) bool { return !c.Allowed && c.Callers != nil })
	})
}

func compareBool(a, b bool) int {
	switch {
	case a == b:
		return 0
	case b:
		return -1
	}
	return 1
}

// differ compares two specs. In its two-element arrays, index 0 is the spec before the change and index 1 is
// the spec after it.
type differ struct {
	sides        [2]side
	known        [2]*callerCache
	now          time.Time
	ended        func() error
	oneSided     []string      // identities that can connect in only one of the specs
	intercepting [2][]spec.Ref // for each spec, the workloads that have interception enabled there but not in the other spec
	// sharedHosts holds the external hosts that may be routed to another service for some callers.
	sharedHosts map[string]bool
	acceptance  bool // an acceptExternal list differs

	followsRoutes bool // see DiffWithRoutes

	limits diffLimits
	budget *mdd.Budget // for the current port
	brief  bool        // minimal descriptions of the current port are too expensive
}

func newDiffer(before, after *Index, changed []spec.Key, now time.Time, ended func() error) *differ {
	d := &differ{sides: [2]side{{before, "before", after}, {after, "after", before}}, now: now, ended: ended, limits: defaultDiffLimits, sharedHosts: map[string]bool{}}
	for i, s := range d.sides {
		d.known[i] = &callerCache{side: s, byID: map[string]*knownCaller{}}
		var workloads []spec.Ref
		for _, k := range changed {
			if ref := (spec.Ref{Namespace: k.Namespace, Name: k.Name}); k.Kind == spec.KindWorkload {
				workloads = append(workloads, ref)
				if instance := (Instance{Workload: ref, Intercepts: true}); s.intercepts(instance) && !s.other.intercepts(instance) {
					d.intercepting[i] = append(d.intercepting[i], ref)
				}
			}
		}
		d.intercepting[i] = sortedRefs(d.intercepting[i])
		candidates := Callers{Workloads: workloads}
		if !sameTrust(before, after) {
			candidates.Any, candidates.Gateways = true, s.gatewayNames()
		}
		for _, id := range s.identities(candidates) {
			here, _ := s.principal(id)
			if p, known := s.other.principal(id); !known || !s.other.declared(p) || p.gateway != here.gateway {
				d.oneSided = append(d.oneSided, id)
			}
		}
		s.addSharedHosts(d.sharedHosts)
		d.acceptance = d.acceptance || !slices.Equal(s.mesh.naming.accepted, s.other.mesh.naming.accepted) || slices.ContainsFunc(workloads, func(ref spec.Ref) bool {
			here, ok := s.Workload(ref)
			there, declared := s.other.Workload(ref)
			return ok && declared && !slices.Equal(here.accepted, there.accepted)
		})
	}
	return d
}

// addSharedHosts adds the external hosts and address ranges that may not lead to their service for some callers.
func (ix *Index) addSharedHosts(shared map[string]bool) {
	walk(ix.services, nil, func(s *service) bool {
		if s.external != nil {
			for _, h := range s.external.Destinations() {
				shared[h] = shared[h] || s.external.Hosts == nil || ix.mayBeReserved(h) || len(ix.externalsMatching(h)) > 1 ||
					ix.AllowedAddresses(s.ref) != nil // see withheld
			}
		}
		return true
	})
}

// services returns a sorted list of the workloads and external services whose decisions a change may alter.
// If only Grants and Assertions changed, the list holds the targets of the changed grants, plus every
// external service that shares a host with another. Otherwise, it holds all workloads and external services.
func (d *differ) services(changed []spec.Key) []spec.Ref {
	onlyGrants := onlyGrants(changed)
	var out []spec.Ref
	if !onlyGrants {
		out = d.sides[0].AllWorkloads(d.sides[1].Index)
	}
	for _, s := range d.sides {
		walk(s.services, nil, func(e *service) bool {
			if e.external != nil && (!onlyGrants || slices.ContainsFunc(e.external.Destinations(), d.sharesHost)) {
				out = append(out, e.ref)
			}
			return true
		})
		for _, k := range changed {
			if g, is := s.grants.Get(key(spec.Ref{Namespace: k.Namespace, Name: k.Name})); is && onlyGrants {
				out = append(out, s.namesOf(g)...)
			}
		}
	}
	return sortedRefs(out)
}

// onlyGrants reports whether only Grants changed, apart from the documents that no workload's decisions depend on.
func onlyGrants(changed []spec.Key) bool {
	return !slices.ContainsFunc(changed, func(k spec.Key) bool {
		return k.Kind != spec.KindGrant && k.Kind != spec.KindAssertion && k.Kind != spec.KindServiceRoute
	})
}

func (d *differ) sharesHost(host string) bool { return d.sharedHosts[host] }

// The callers method returns a sorted list of the caller identities for which a change to the spec may alter
// a port's decisions. In that list, the empty string represents plaintext callers.
func (d *differ) callers(ports [2]*portSide) []string {
	rest := [2]portPolicy{ports[0].portPolicy, ports[1].portPolicy}
	rest[0].rules, rest[1].rules = nil, nil
	sameRest := equal(rest[0], rest[1]) && !slices.ContainsFunc(rest[0].hosts, d.sharesHost) && !(d.acceptance && rest[0].needsAcceptance())
	var out []string
	for i, p := range ports {
		if p.plaintext != nil {
			out = append(out, "")
		}
		others := ports[1-i].rules
		for _, r := range p.rules {
			j, found := slices.BinarySearchFunc(others, r.Grant, func(o Rule, ref spec.Ref) int { return o.Grant.Compare(ref) })
			if !sameRest || !found || !equal(r, others[j]) {
				out = append(out, d.known[i].identities(r.Callers)...)
				continue
			}
			for _, id := range d.oneSided {
				if caller, known := p.side.principal(id); known && r.Callers.contains(caller) {
					out = append(out, id)
				}
			}
		}
	}
	return sortedSet(out)
}

// class is a group of callers that a port treats identically, both before and after the change.
type class struct {
	callers    []string
	treatments [2]treatment
}

func (d *differ) classes(ports [2]*portSide) []*class {
	var out []*class
	byKey := map[string]*class{}
	var key []byte
	for _, id := range d.callers(ports) {
		t := [2]treatment{ports[0].treatment(id, d.known[0], d.sharesHost), ports[1].treatment(id, d.known[1], d.sharesHost)}
		key = t[1].appendKey(t[0].appendKey(key[:0]))
		c := byKey[string(key)]
		if c == nil {
			c = &class{treatments: t}
			byKey[string(key)], out = c, append(out, c)
		}
		if id != "" {
			c.callers = append(c.callers, id)
		}
	}
	return out
}

// The port method returns the changes for one port, sorted. If minimal descriptions take too many steps, it settles for
// descriptions that are exact but may have redundant exceptions.
func (d *differ) port(ports [2]*portSide) ([]Change, error) {
	if err := d.ended(); err != nil {
		return nil, err
	}
	classes := d.classes(ports)
	d.budget, d.brief = new(d.limits.minimalSteps), false
	changes, err := d.changesOf(ports, classes)
	if isTooLarge(err) {
		d.budget, d.brief = new(d.limits.steps), true
		changes, err = d.changesOf(ports, classes)
	}
	if isTooLarge(err) {
		return nil, fmt.Errorf("%w, so the change was not checked; %s", err, budgetAdvice)
	}
	return changes, err
}

func (d *differ) changesOf(ports [2]*portSide, classes []*class) ([]Change, error) {
	byKey := map[string]*Change{} // the key does not include the callers
	for _, class := range classes {
		*d.budget += stepsPerClass
		access := [2]*access{ports[0].access(class.treatments[0]), ports[1].access(class.treatments[1])}
		for i, p := range ports {
			if access[i].allowances == nil {
				continue
			}
			empty := Change{
				Allowed: i == 1, Callers: class.callers, Gateway: class.treatments[i].gateway, Service: p.ref, Port: p.port.Name, Protocol: p.port.Protocol,
				from: d.now, external: p.external != nil && !class.treatments[i].gateway, malformed: slices.Concat(access[i].malformed(), access[i].badToken),
			}
			changes, err := d.onlyBy(access[i], access[1-i], d.intercepting[1-i], empty)
			if err != nil {
				return nil, err
			}
			for _, c := range changes {
				// Gateways differ in whether they may pass an invalid JWT, which is irrelevant if the set requires a valid one.
				if c.Gateway && p.requiresValidToken(c.Where) {
					c.malformed = access[i].malformed()
					c.rest = c.keyWithoutWhere()
				}
				key := c.Where.key() + c.rest
				if same := byKey[key]; same != nil {
					same.Callers, same.By = append(slices.Clip(same.Callers), c.Callers...), append(same.By, c.By...)
					same.Overlaps = same.Overlaps || c.Overlaps
				} else {
					byKey[key] = &c
				}
			}
		}
	}
	var out []Change
	for _, key := range slices.Sorted(maps.Keys(byKey)) {
		c := *byKey[key]
		c.Callers, c.By = sortedSet(c.Callers), sortedSet(c.By)
		out = append(out, c)
	}
	slices.SortStableFunc(out, func(a, b Change) int {
		return cmp.Or(compareBool(b.Allowed, a.Allowed), slices.Compare(a.Callers, b.Callers))
	})
	return out, nil
}

// keyWithoutWhere returns a key that is equal for the changes on one port that are candidates for merging.
// The key omits the Where field, because merging combines the differing values of that field. It also omits
// the names of the callers.
func (c *Change) keyWithoutWhere() string {
	return fmt.Sprint(c.Allowed, c.May, c.Callers == nil, c.Gateway, Requests{Except: c.Except}.key(), Requests{Except: c.malformed}.key())
}

// confirm sets r as the witness of c and evaluates r against both specs.
func (d *differ) confirm(c *Change, a *access, r Request) {
	r.Service, r.Port, r.Plaintext = c.Service, c.Port, a.plaintext
	if !a.plaintext {
		own := func(id string) bool { return strings.HasPrefix(id, "spiffe://"+a.index.trustDomain+"/") }
		r.CallerID = c.Callers[max(0, slices.IndexFunc(c.Callers, own))]
	}
	if r.TCP = c.Protocol == TCP; r.TCP {
		r.Method, r.Path = "", ""
	} else {
		r.Authority = cmp.Or(r.Authority, a.hosts[0])
	}
	if r.Path == HealthPath {
		r.Path += "?"
	}
	c.Witness, c.Before, c.After = r, d.sides[0].Decide(r), d.sides[1].Decide(r)
	c.checkWitness()
}

// checkWitness sets the fields of c that depend on the decisions for its witness.
func (c *Change) checkWitness() {
	// The evaluator knows that the witness has no approval.
	unknown := func(c Clause) bool { return c.isOpaque() && c.Field != FieldApproval }
	c.May = c.After.Allowed != c.Allowed || c.Before.Allowed == c.Allowed || !c.Contains(c.Witness) ||
		slices.ContainsFunc(c.matches(), func(m Match) bool { return slices.ContainsFunc(m, unknown) })
	c.rest = c.keyWithoutWhere()
}

// Contains reports whether c includes a request. The request must specify its port. If c.Public is set, the request is
// the one that the client sends, and its service and port are ignored.
func (c *Change) Contains(r Request) bool {
	_, listed := slices.BinarySearch(c.Callers, r.CallerID)
	if r.Plaintext {
		listed = c.Callers == nil
	}
	if c.Public != nil {
		sent, ok := c.Public.asSent(r)
		r, listed = sent, listed && ok
		r.Service, r.Port = c.Service, c.Port
	}
	if !listed || r.Service != c.Service || r.Port != c.Port || r.TCP != (c.Protocol == TCP) || r.Time.Before(c.from) {
		return false
	}
	p := &probe{Request: r}
	if !r.TCP {
		var ok bool
		p.path, p.decoded, ok = matchedPath(r.Path)
		ok = ok && !(wasAmbiguous(p.path) && (r.Plaintext || c.Gateway || c.Public != nil))
		p.Authority = cmp.Or(r.Authority, c.Witness.Authority)
		health := r.Path == HealthPath && r.Upgrade == "" && !c.external
		if !ok || health || !isToken(r.Method) || isRejectedMethod(r.Method) || !isAuthority(p.Authority) || r.Upgrade != "" && !strings.EqualFold(r.Upgrade, webSocket) {
			return false
		}
	}
	return c.holds(p) && Requests{Except: c.malformed}.holds(p)
}

// HasCallers reports whether at least one caller may call a port. The caller must have an unexpired grant or
// Exception and must not be blocked.
func (ix *Index) HasCallers(ref spec.Ref, port string, now time.Time) bool {
	for _, p := range (side{ix, "", ix}).ports(ref, now) {
		if p.port.Name != port || p.external != nil && p.port.Protocol != p.external.external.Protocol { // connections add no callers
			continue
		}
		if _, blocked := p.blockOf(nil); !blocked && p.plaintext != nil {
			return true
		}
		return slices.ContainsFunc(p.rules, func(r Rule) bool {
			return !r.expired(now) && slices.ContainsFunc(ix.expand(r.Callers), func(caller principal) bool {
				_, blocked := p.blockOf(&caller)
				return !blocked
			})
		})
	}
	return false
}

// The work of comparing sets of requests is counted in steps, so that the outcome does not depend on the machine. A step
// takes roughly 50 ns.
const (
	maxPortSteps  = 75_000_000
	stepsPerClass = 50_000 // added to a port's budget for each class of callers, so that many simple classes always fit

	stepsOfSpace  = 1000 // creating a space
	stepsOfClause = 16   // computing the key of a clause
	stepsOfJoin   = 200  // passing one item through joinAll
	stepsOfSample = 3    // applying one sample to a probe
)

// diffLimits determines when Diff trades shorter descriptions for less work, and when it gives up.
type diffLimits struct {
	minimalSteps mdd.Budget // for the attempt to describe a port's changes minimally
	steps        mdd.Budget // for the final attempt
	// manyGrants is the largest number of allowances that are always compared in one space and described by disjoint sets.
	manyGrants int
	// overlapsPerGrant is the average number of earlier sets that a set may repeat as exceptions, if many grants change.
	overlapsPerGrant int
}

var defaultDiffLimits = diffLimits{minimalSteps: maxPortSteps / 15, steps: maxPortSteps, manyGrants: 16, overlapsPerGrant: 2}

const (
	overlapAdvice = `give this port fewer grants whose conditions or "*" paths overlap`
	budgetAdvice  = "change fewer grants at a time, or " + overlapAdvice
)

func isTooLarge(err error) bool {
	return errors.Is(err, mdd.ErrTooLarge) || errors.Is(err, errTooLarge)
}

// mayOverlap is like Match.mayOverlap, but spends steps. Its result is meaningless once the budget is exhausted.
func mayOverlap(a, b Match, budget *mdd.Budget) bool {
	values := func(m Match) (n int) {
		for i := range m {
			n = max(n, len(m[i].Values))
		}
		return n
	}
	if !budget.Spend(2+2*values(a)*values(b)) || !a.mayOverlap(b) {
		return false
	}
	return budget.Spend(stepsOfClause)
}
