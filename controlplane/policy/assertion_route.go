package policy

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// This file follows the requests of Assertions through routes. A test of a URL passes or fails by the result. The other
// tests and the statements are about the request that the callee receives, so a route only adds notes to them. A "never"
// statement already holds for all headers, so only rewrites add to it (see assertion_route_rewrite.go).

const (
	// maxNoteEffort limits the work on one namespace's notes. It is separate from maxEffort, so that the notes cannot make
	// a statement undecided.
	maxNoteEffort = maxEffort / 4
	maxRouteNotes = 3 // for one test or statement

	hintTestURL = "To test what a client gets, write the request as a URL, such as \"GET https://HOST/PATH\"."
)

// A note is a caveat of a test or statement that has passed.
type note struct{ code, message, hint string }

// routeTester evaluates the requests of one run of Assertions. Its maps are caches.
type routeTester struct {
	*Index
	now      time.Time
	withIdle map[*route]*Index
	reach    map[entry][]Reach
	rewrites *bool
}

// An entry is a port of a workload, as one gateway reaches it.
type entry struct {
	gateway spec.Ref
	servicePort
}

// A delivery is the decision of one workload that can receive a client's request.
type delivery struct {
	Decision
	at   servicePort
	idle bool // the backend has the weight 0
}

// A trip is the way of a client's request through a gateway.
type trip struct {
	Visit
	changes    HeaderChanges
	deliveries []delivery // nil if the gateway responds itself
}

// follow evaluates a client's request at every workload that can receive it. A backend with the weight 0 counts, so that a
// change of weights never changes the result.
func (t *routeTester) follow(gateway spec.Ref, public PublicRequest, r Request) trip {
	g, _ := t.Gateway(gateway)
	served := t.routeOf(g.WithScheme(public.Plain), public.Host)
	if t.withIdle[served] == nil {
		t.withIdle[served] = t.withIdleBackends(served)
	}
	ix := t.withIdle[served]
	out := trip{Visit: ix.VisitWith(gateway, public, r)}
	for _, b := range out.Backends {
		written, _ := ix.routes.Get(key(out.Route))
		out.changes = written.rules[out.Rule].RequestHeaders
		workloads := ix.workloadsOf(b.RouteBackend)
		if named := (servicePort{b.Service, b.Port}); workloads == nil || ix.reachesOnlyMembers(gateway, named) {
			workloads = []servicePort{named}
		}
		for _, at := range workloads {
			if b.Request.Service = at.service; len(workloads) > 1 {
				b.Decision = ix.Decide(b.Request)
			}
			out.deliveries = append(out.deliveries, delivery{b.Decision, at, b.Weight == 0})
		}
	}
	return out
}

// withIdleBackends returns an index in which a route also leads to its backends with the weight 0. r may be nil.
func (ix *Index) withIdleBackends(r *route) *Index {
	if r == nil || len(slices.Concat(r.idle...)) == 0 {
		return ix
	}
	c := ix.change()
	for _, written := range r.written() {
		all := *written
		all.rules = slices.Clone(written.rules)
		for i := range all.rules {
			all.rules[i].Backends = written.listedBackends(i)
		}
		c.insertRoute(&all)
	}
	next := c.commit()
	next.merged = ix.merged.updated(next, map[string]bool{r.ref.Namespace: true})
	return next
}

// forwarding describes how a request gets to a workload.
func (p trip) forwarding(d delivery) string {
	text := fmt.Sprintf("rule %d of EdgeRoute %s ", p.Rule+1, p.Route)
	if p.Rewritten != "" {
		text += "rewrites the path to " + p.Rewritten + ", and "
	}
	if !p.changes.empty() {
		text += p.changes.describe() + ", and "
	}
	return text + "sends the request to " + d.at.String()
}

// answer describes the gateway's own response to a request that has no deliveries.
func (p trip) answer() string {
	switch {
	case p.Location != "" && p.Route != (spec.Ref{}):
		return fmt.Sprintf("rule %d of EdgeRoute %s redirects the request to %s", p.Rule+1, p.Route, p.Location)
	case p.Location != "":
		return "the gateway redirects the request to " + p.Location
	case len(p.Hints) == 0:
		return "the gateway responds to the request itself"
	}
	return p.Hints[0]
}

// runURLTest is like runTest, for a test whose request is a URL. It also returns the notes of a test that passes, and
// the work that it took.
func (t *routeTester) runURLTest(r *TestResult, namespace string) (failure string, notes []note, work int) {
	public, gateway, sent, err := t.urlRequest(namespace, r.Test)
	if err != nil {
		return err.Error(), nil, 0
	}
	p := t.follow(gateway, public, sent)
	work = effortOfTest * len(p.deliveries)
	for _, d := range p.deliveries {
		r.Decision, r.Exercised = d.Decision, sortedRefs(append(r.Exercised, d.Grants...))
		if failure := testFailure(r.Test, namespace, d.Decision, ""); failure != "" {
			if d.idle { // only a hint, so that a failing test fails in the same way after a change of weights
				r.Decision.Hints = append([]string{"a backend with the weight 0 counts too"}, d.Hints...)
			}
			return failure + "; " + p.forwarding(d), nil, work
		}
	}
	if p.deliveries != nil {
		r.Backends = p.Backends
		return "", nil, work
	}
	if r.Decision = p.Decision; len(p.Hints) > 0 {
		r.Decision.Hints = p.Hints[1:] // the first one is the answer
	}
	if failure := testFailure(r.Test, namespace, p.Decision, ""); failure != "" {
		return failure + "; " + p.answer(), nil, work
	}
	if p.Reason == ReasonListener || p.Reason == ReasonRedirect && p.Route == (spec.Ref{}) {
		notes = []note{{spec.CodeRouteDiffers, "the test passes without reaching a route, because " + p.answer(), "Check the URL's scheme, host and port."}}
	}
	return "", notes, work
}

// urlRequest converts a test whose request is a URL.
func (t *routeTester) urlRequest(namespace string, test *ztv1.Test) (public PublicRequest, gateway spec.Ref, r Request, err error) {
	if public, err = ParsePublicRequest(test.GetRequest()); err != nil {
		return public, gateway, r, fmt.Errorf("request: %w", err)
	}
	if gateway, err = spec.ParseRef(test.GetAs().GetGateway(), namespace); err != nil {
		return public, gateway, r, fmt.Errorf("caller: a test of a URL needs a gateway: %w", err)
	}
	r, err = t.testRequest(namespace, &ztv1.Test{
		As: test.GetAs(), Request: public.To("any/any"), At: test.GetAt(), Source: test.GetSource(), Headers: test.GetHeaders(),
	}, t.now)
	return public, gateway, r, err
}

// reaching is like Index.Reaching, but charges its work.
func (t *routeTester) reaching(e entry, left *effort) ([]Reach, error) {
	all, known := t.reach[e]
	if !known && left.left >= 0 {
		var err error
		if all, err = t.Reaching(e.gateway, e.service, e.port); err != nil {
			left.left = -1
		} else {
			t.reach[e] = all
		}
		left.spend(t.routes.Len())
	}
	for _, r := range all {
		left.spend(1 + len(r.Except))
	}
	if !left.spend(1) {
		return nil, errEffort
	}
	return all, nil
}

// testNotes compares a passing test of a service with the result for a client that sends the same request to the test's
// gateway. It returns nothing for other callers and for tunnels, which need no route.
func (t *routeTester) testNotes(namespace string, test *ztv1.Test, left *effort) (notes []note, err error) {
	if test.GetAs().GetGateway() == "" {
		return nil, nil
	}
	sent, _ := t.testRequest(namespace, test, t.now) // the test has passed
	gateway, _ := t.GatewayCaller(sent.CallerID)
	targets := t.workloadsOf(RouteBackend{Service: sent.Service, Port: sent.Port})
	if sent.TCP || targets == nil {
		return nil, nil
	}
	var hosts []PublicRequest
	var reaches []Reach
	for _, at := range targets {
		all, err := t.reaching(entry{gateway, at}, left)
		if err != nil {
			return nil, err
		}
		reaches = append(reaches, all...)
		for i, r := range all {
			if (i == 0 || r.Hosts[0] != all[i-1].Hosts[0] || r.Plain != all[i-1].Plain) && (!r.Plain || sent.Token.State == TokenNone) {
				g, _ := t.Gateway(gateway)
				for _, host := range r.Hosts {
					hosts = append(hosts, t.exampleURL(g.WithScheme(r.Plain), host))
				}
			}
		}
	}
	forwarded, instead, noted := false, "", map[spec.Ref]bool{}
	for public := range clientURLs(strings.Fields(test.GetRequest())[0], hosts, clientPaths(reaches, sent.Path)) {
		r := sent
		r.Path = public.Path
		p := t.follow(gateway, public, r)
		if !left.spend(effortOfTest * (1 + len(p.deliveries))) {
			return notes, errEffort
		}
		instead = cmp.Or(instead, fmt.Sprintf("; for %s, %s", public, p.outcome()))
		for _, d := range p.deliveries {
			// A request that arrives with another path matters only if it has the path that the test wants to be denied.
			if other := cmp.Or(p.Rewritten, public.Path) != sent.Path; !slices.Contains(targets, d.at) || other && (test.GetWant() == "allow" || public.Path != sent.Path) {
				continue
			}
			if forwarded = true; !noted[p.Route] && testFailure(test, namespace, d.Decision, "") != "" {
				noted[p.Route] = true
				notes = append(notes, note{
					spec.CodeRouteDiffers,
					fmt.Sprintf("a client that sends %s gets %s (%s); %s", public, verdict(d.Decision), d.Reason, p.forwarding(d)), hintTestURL,
				})
			}
		}
	}
	if !forwarded && test.GetWant() == "allow" {
		notes = []note{{
			spec.CodeRouteDiffers, fmt.Sprintf("no route of %s forwards this request to %s%s", gateway, sent.Service, instead),
			"Add a rule to an EdgeRoute if clients need the request. " + hintTestURL,
		}}
	}
	return notes, nil
}

// outcome describes where a request goes.
func (p trip) outcome() string {
	if p.deliveries == nil {
		return p.answer()
	}
	return p.forwarding(p.deliveries[0])
}

// statementNotes names the ports to which the routes of a passing "always" statement's gateways forward only some of its
// requests, or none. The statement holds for all headers, so header changes do not matter.
func (t *routeTester) statementNotes(namespace string, st *ztv1.Statement, left *effort) (notes []note, err error) {
	s, err := t.newStatement(namespace, st, false, left)
	if err != nil {
		return nil, err
	}
	for _, gateway := range s.callers.Gateways {
		for _, at := range s.places {
			if at.port.Protocol == TCP {
				continue
			}
			e := entry{gateway, servicePort{at.ref, at.port.Name}}
			text, err := t.unforwarded(s, e, at, left)
			if text != "" {
				notes = append(notes, note{spec.CodeRouteDiffers, text, "Add a rule to an EdgeRoute if clients need these requests, or narrow the statement."})
			}
			if err != nil || len(notes) == maxRouteNotes {
				return notes, err
			}
		}
	}
	return notes, nil
}

// unforwarded describes the requests of a statement that no route of a gateway forwards to a port, or returns "".
func (t *routeTester) unforwarded(s *statement, e entry, at evaluatedPort, left *effort) (string, error) {
	all, err := t.reaching(e, left)
	if err != nil {
		return "", err
	}
	var routed []Requests
	for _, r := range all {
		if !r.Plain || s.anonymous {
			routed = append(routed, r.received()...)
		}
	}
	var missing *Request
	some := false
	for _, p := range s.parts {
		// A gateway answers the preflights for the requests that it forwards.
		asked := Requests{Where: p.match().with(Clause{Field: FieldUpgrade, Not: !s.upgrade}), Except: []Match{{stringClause(FieldMethod, "OPTIONS"), {Field: FieldPreflight}}}}
		if s.upgrade {
			asked.Where = asked.Where.with(stringClause(FieldMethod, "GET"))
		}
		r, found, err := left.outside(asked, routed)
		if found && missing == nil {
			missing = &r
		}
		for i := 0; i < len(routed) && !some && err == nil && left.spend(effortOfTest); i++ {
			_, some, err = left.outside(asked.and(routed[i]), nil)
		}
		if err != nil || !left.spend(effortOfTest) {
			return "", errEffort
		}
	}
	switch {
	case missing == nil:
		return "", nil
	case !some:
		return fmt.Sprintf("no route of %s forwards any of these requests to %s", e.gateway, e.servicePort), nil
	}
	text := example{at: at, method: missing.Method, path: missing.Path, upgrade: s.upgrade}.request()
	for _, h := range missing.Headers {
		text += fmt.Sprintf(" with header %s set to %q", h.Name, h.Value)
	}
	return fmt.Sprintf("the routes of %s forward only some of these requests; none forwards %s", e.gateway, text), nil
}

// routeNotes runs a search for notes. If the search is the first to exceed a namespace's limit, it adds a note that says so.
func (run *testRun) routeNotes(search func() ([]note, error)) []note {
	if run.leftForNotes.left < 0 {
		return nil
	}
	notes, err := search()
	if notes = notes[:min(len(notes), maxRouteNotes)]; err == nil {
		return notes
	}
	if run.leftForNotes.left = -1; !run.limited {
		notes = append(notes, note{spec.CodeRouteDiffers, "the routes are too large to compare with this and the namespace's later tests and statements", hintTestURL})
	}
	return notes
}
