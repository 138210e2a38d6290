package policy

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// This file finds the calls whose verdict changes because a ServiceRoute sends them to other workloads. If a call keeps its
// workloads, its verdict changes only together with that of a workload, which has its own Change.
// TestDiffWithServiceRoutes verifies that the sets agree with Index.DecideCall.

// Moved describes calls to a Service that reach other workloads after a change.
type Moved struct {
	Route             spec.Ref   // the route after the change, or else the route before it
	KubernetesService string     // set if the calls are those to this Kubernetes Service
	From, To          []spec.Ref // the workloads that can receive the calls before and after the change; sorted, and empty if a status takes them all
	// Partial is true if only some of the workloads allow the calls in one spec, while none does in the other. Can denies
	// such a call in both specs.
	Partial bool
}

// routedPort identifies the calls that one ServiceRoute can apply to.
type routedPort struct {
	servicePort
	kubernetesService string
}

// movedCalls returns the Changes that have the field Moved, sorted by service and port. The parameter has the Changes of
// the workloads.
func (d *differ) movedCalls(ofWorkloads []Change) (out []Change, err error) {
	var all []routedPort
	for _, s := range d.sides {
		walk(s.serviceRoutes, nil, func(r *ServiceRoute) bool {
			if _, isService := s.serviceOf(r.Service); isService || r.hasStatuses() { // only a status can take the calls to a workload
				for _, p := range s.portsBy(r.Service) {
					all = append(all, routedPort{servicePort{r.Service, p.Name}, r.KubernetesService})
					if r.KubernetesService == "" && slices.ContainsFunc(s.Resolve(r.Service), s.runsInPods) {
						all = append(all, routedPort{servicePort{r.Service, p.Name}, r.Service.Name})
					}
				}
			}
			return true
		})
	}
	slices.SortFunc(all, func(a, b routedPort) int {
		return cmp.Or(a.service.Compare(b.service), cmp.Compare(a.port, b.port), cmp.Compare(a.kubernetesService, b.kubernetesService))
	})
	changed := map[servicePort]bool{}
	for i := 0; i < len(ofWorkloads) && all != nil; i++ {
		changed[servicePort{ofWorkloads[i].Service, ofWorkloads[i].Port}] = true
	}
	for _, at := range slices.Compact(all) {
		changes, err := d.movedAt(at, changed)
		if isTooLarge(err) {
			return nil, fmt.Errorf("the routes for %s: %w, so the change was not checked; change fewer rules at a time", at.servicePort, err)
		} else if err != nil {
			return nil, err
		}
		out = append(out, changes...)
	}
	return out, nil
}

// callSide is a routed port either before or after a change.
type callSide struct {
	route     *ServiceRoute // may be nil
	workloads [][]spec.Ref  // for each rule, and finally for the requests that match no rule
	rules     *ruleList     // ends with a rule for those requests
	ports     map[spec.Ref]*portSide
}

func newCallSide(s side, at routedPort) *callSide {
	c := &callSide{route: s.RouteOfPort(at.service, at.port, at.kubernetesService), ports: map[spec.Ref]*portSide{}}
	if c.route != nil {
		for _, rule := range c.route.Rules {
			c.workloads = append(c.workloads, s.workloadsBehind(rule.Backends, at.port, false))
		}
	}
	c.workloads = append(c.workloads, s.servingPort(at.service, at.port))
	return c
}

// members returns all workloads that serve the port.
func (c *callSide) members() []spec.Ref { return c.workloads[len(c.workloads)-1] }

// moveDiff compares the calls to one routed port.
type moveDiff struct {
	*differ
	at    routedPort
	calls [2]*callSide
	found map[string]*Change // by a key that omits the callers
	// These fields select the callers: those that may call the Service, and the pods that may call only its workloads.
	ofService, ofWorkloads bool
}

// movedAt compares the calls to a port. The map has the ports of the workloads that have Changes.
func (d *differ) movedAt(at routedPort, changed map[servicePort]bool) ([]Change, error) {
	m := &moveDiff{differ: d, at: at, calls: [2]*callSide{newCallSide(d.sides[0], at), newCallSide(d.sides[1], at)}, found: map[string]*Change{}}
	was, is := m.calls[0], m.calls[1]
	own := func(c *callSide) bool { return c.route != nil && c.route.KubernetesService == at.kubernetesService }
	rerouted := was.route != is.route || !slices.Equal(was.members(), is.members())
	m.ofService = rerouted && (own(was) || own(is)) // otherwise, the sets for the names in the mesh cover these callers
	// A grant can move a pod's calls too, because its proxy skips the backends that it may not call.
	m.ofWorkloads = at.kubernetesService != "" && cmp.Or(was.route, is.route) != nil &&
		(rerouted || slices.ContainsFunc(is.members(), func(w spec.Ref) bool { return changed[servicePort{w, at.port}] }))
	if !m.ofService && !m.ofWorkloads || len(was.members()) == 0 || len(is.members()) == 0 {
		return nil, nil
	}
	for i, c := range m.calls {
		c.rules = c.route.ruleList()
		c.rules.insert(&listedRule{paths: anyPath(nil), index: len(c.workloads) - 1})
		for _, w := range c.members() {
			c.ports[w] = &portSide{side: d.sides[i], portPolicy: d.sides[i].ports(w, d.now)[portKey{at.port, false}]}
		}
	}
	d.budget, d.brief = new(d.limits.steps), false
	for _, class := range m.callerClasses() {
		*d.budget += stepsPerClass
		if err := cmp.Or(m.compare(class, 1), m.compare(class, 0)); err != nil {
			return nil, err
		}
	}
	var out []Change
	for _, key := range slices.Sorted(maps.Keys(m.found)) {
		c := *m.found[key]
		c.Callers, c.By = sortedSet(c.Callers), sortedSet(c.By)
		out = append(out, c)
	}
	slices.SortStableFunc(out, func(a, b Change) int { return slices.Compare(a.Callers, b.Callers) })
	return out, nil
}

// movedClass is a group of callers that each workload treats alike.
type movedClass struct {
	callers   []string
	access    [2]map[spec.Ref]*access
	workloads [2][][]spec.Ref // like callSide.workloads, but without the backends that the callers' proxies skip
}

// callerClasses groups the callers whose proxies receive the port's route in both specs. A caller that gains or loses the
// route is left to the Changes of the workloads.
func (m *moveDiff) callerClasses() (out []*movedClass) {
	var ids []string
	for i, c := range m.calls {
		for _, p := range c.ports {
			for _, r := range p.rules {
				ids = append(ids, m.known[i].identities(r.Callers)...)
			}
		}
	}
	byKey := map[string]*movedClass{}
	for _, id := range sortedSet(ids) {
		callable, compared := m.callableBy(id)
		if !compared {
			continue
		}
		key := fmt.Append(nil, callable)
		for i, c := range m.calls {
			for _, w := range c.members() {
				key = c.ports[w].treatment(id, m.known[i], m.sharesHost).appendKey(key)
			}
		}
		if byKey[string(key)] == nil {
			byKey[string(key)] = m.newClass(id, callable)
			out = append(out, byKey[string(key)])
		}
		byKey[string(key)].callers = append(byKey[string(key)].callers, id)
	}
	return out
}

// callableBy reports whether a caller's calls are compared. On a side where the caller may not call the Service, the first
// result has the value of Index.callableFromPod.
func (m *moveDiff) callableBy(id string) (callable [2][]spec.Ref, compared bool) {
	for i, s := range m.sides {
		caller := m.known[i].caller(id)
		if caller.declared && s.followsRoutes(caller.principal, m.at.service, m.at.port) {
			continue
		}
		if !caller.declared || !m.ofWorkloads {
			return callable, false
		}
		if callable[i] = s.callableFromPod(caller.principal, m.at.service, m.at.port); callable[i] == nil {
			return callable, false
		}
	}
	return callable, m.ofService || callable[0] != nil || callable[1] != nil
}

func (m *moveDiff) newClass(id string, callable [2][]spec.Ref) *movedClass {
	class := &movedClass{}
	for i, c := range m.calls {
		if class.workloads[i] = c.workloads; callable[i] != nil {
			class.workloads[i] = slices.Repeat([][]spec.Ref{callable[i]}, len(c.workloads))
			for rule := range len(c.workloads) - 1 {
				class.workloads[i][rule] = m.sides[i].workloadsFromPod(m.at.service, &c.route.Rules[rule], m.at.port, callable[i])
			}
		}
		class.access[i] = map[spec.Ref]*access{}
		for w, p := range c.ports {
			a := p.access(p.treatment(id, m.known[i], m.sharesHost))
			a.hosts, class.access[i][w] = nil, a // every member accepts the Service's names
		}
	}
	return class
}

// outcome returns what some workloads allow from the class on one side.
func (c *movedClass) outcome(side int, workloads []spec.Ref) *outcome {
	if len(workloads) == 0 {
		return nothing(ReasonStatus)
	}
	o := &outcome{}
	for _, w := range workloads {
		o.each = append(o.each, c.access[side][w])
	}
	return o
}

// compare records the moved calls that one side allows and the other denies. It compares each pair of rules that can
// handle the same request on the two sides.
func (m *moveDiff) compare(class *movedClass, allowing int) error {
	a, b := m.calls[allowing], m.calls[1-allowing]
	for _, rule := range a.rules.all {
		if err := m.ended(); err != nil {
			return err
		}
		if len(class.workloads[allowing][rule.index]) == 0 {
			continue
		}
		earlier, others := before(a.rules.overlapping(rule, m.budget), rule), b.rules.overlapping(rule, m.budget)
		for i, other := range others {
			twin := a.rules.byKey[other.key]
			if here, there := class.workloads[allowing][rule.index], class.workloads[1-allowing][other.index]; twin != nil && twin.index < rule.index || slices.Equal(here, there) {
				// No request has both rules, or the requests stay where they are.
			} else if err := m.compareOutcomes(m.newChange(class, allowing, here, there), class.outcome(allowing, here), class.outcome(1-allowing, there),
				rule.match.and(other.match), slices.Concat(earlier, others[:i])); err != nil {
				return err
			}
			if other.key == rule.key {
				break // no request is left for the later rules
			}
		}
	}
	return m.budget.Err()
}

// newChange returns a Change without requests, for calls that reach some workloads on the allowing side, and others on the
// other side.
func (m *moveDiff) newChange(class *movedClass, allowing int, here, there []spec.Ref) Change {
	moved := &Moved{Route: cmp.Or(m.calls[1].route, m.calls[0].route).Ref, KubernetesService: m.at.kubernetesService, From: there, To: here}
	if allowing == 0 {
		moved.From, moved.To = here, there
	}
	return Change{
		Allowed: allowing == 1, Callers: class.callers, Service: m.at.service, Port: m.at.port, Protocol: m.calls[allowing].ports[here[0]].port.Protocol,
		Moved: moved, from: m.now,
	}
}

func (m *moveDiff) compareOutcomes(c Change, own, theirs *outcome, match Match, earlier []*listedRule) error {
	every := own.all(m.budget)
	if err := m.subtract(c, every, theirs.all(m.budget), nil, match, earlier); err != nil || len(own.each) == 1 {
		return err
	}
	c.Moved = new(*c.Moved)
	c.Moved.Partial = true
	for i, a := range own.each {
		var others []*allowance
		for _, o := range slices.Concat([]*access{every}, own.each[:i], theirs.each) {
			others = append(others, o.beyond(a)...)
		}
		if err := m.subtract(c, a, &access{}, others, match, earlier); err != nil {
			return err
		}
	}
	return nil
}

// subtract records the requests of a match that no earlier rule takes, that a allows, that b denies, and that none of the
// listed allowances contains.
func (m *moveDiff) subtract(empty Change, a, b *access, listed []*allowance, match Match, earlier []*listedRule) error {
	s, changed := m.newSubtraction(a, b, b.deniesBeyond(a, b.stricterThan(a, nil)))
	s.many = true
	for _, rule := range earlier {
		listed = append(listed, &allowance{Requests: Requests{Where: s.routeMatch(rule.match)}})
	}
	m.budget.Spend(stepsOfJoin + len(a.allowances) + len(b.allowances) + len(listed))
	for _, al := range changed {
		if !mayOverlap(al.Where, match, m.budget) {
			continue
		}
		found, err := s.remainder(&allowance{al.and(Requests{Where: s.routeMatch(match)}), al.reason, al.id}, listed)
		if err != nil {
			return err
		}
		for _, f := range found {
			c := empty
			c.Requests, c.By, c.malformed = f.withoutRepeats(), strings.Fields(al.reason), slices.Concat(a.malformed(), a.badToken)
			m.record(c, f.example)
		}
		if found != nil {
			listed = append(listed, al)
		}
	}
	return m.budget.Err()
}

// record evaluates an example of c against both specs, and adds c to the results.
func (m *moveDiff) record(c Change, r Request) {
	m.budget.Spend(stepsOfJoin * (1 + len(c.Where) + len(c.Except)))
	own := func(id string) bool { return strings.HasPrefix(id, "spiffe://"+m.sides[1].trustDomain+"/") }
	r.CallerID, r.Service, r.Port = c.Callers[max(0, slices.IndexFunc(c.Callers, own))], c.Service, c.Port
	if r.Authority = hosts(c.Service, m.sides[1].portsBy(c.Service), c.Port)[0]; r.Path == HealthPath {
		r.Path += "?"
	}
	c.Witness, c.Before, c.After = r, m.sides[0].decideAt(c.Moved.From, r, m.at.kubernetesService), m.sides[1].decideAt(c.Moved.To, r, m.at.kubernetesService)
	c.checkWitness()
	c.May = c.May || c.Moved.KubernetesService != "" // the spec does not show which pods the Kubernetes Service selects
	key := c.Where.key() + c.rest + fmt.Sprint(*c.Moved)
	if same := m.found[key]; same != nil {
		same.Callers, same.By = append(slices.Clip(same.Callers), c.Callers...), append(same.By, c.By...)
	} else {
		m.found[key] = &c
	}
}
