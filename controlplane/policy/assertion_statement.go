package policy

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"net/netip"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/internal/pathparam"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// statement is a "never" or "always" statement of an Assertion. It describes a set of requests by their
// callers, ports, methods, and paths. Statements are checked by comparing sets, not by trying individual
// requests.
//
// A "never" statement fails if any rule has a caller, a method, and a path in common with the statement.
// Conditions are assumed to be met, and a claim in a path acts as "*". If the statement lists no upgrades, it
// covers both upgrade and ordinary requests.
//
// An "always" statement passes if, for each caller and method, the unconditional rules cover the statement's
// paths. Conditions are assumed to be unmet, and a claim in a path matches nothing. If the statement lists no
// upgrades, it covers only ordinary requests.
//
// A grant with onRequest counts for a "never" statement, but neither the grant nor its approved copies count for an
// "always" statement. A statement about workloads covers no gateway, and a statement about gateways covers no workload.
//
// External authorizers are ignored because they run only after a grant has matched.
type statement struct {
	callers   Callers
	places    []evaluatedPort
	parts     []requestSet
	upgrade   bool // the statement covers only upgrade requests
	anonymous bool // the statement covers only the requests without a user
	effort    *effort
}

// evaluatedPort is a port where requests are evaluated, together with its rules.
type evaluatedPort struct {
	ref            spec.Ref // a workload or an external service
	port           *Port
	rules          []Rule
	asksAuthorizer bool // an external authorizer is called after a grant matches
}

// named adds the name of the port to an error from comparing its rules.
func (p evaluatedPort) named(err error) error {
	if err == nil || errors.Is(err, errEffort) {
		return err
	}
	return fmt.Errorf("%s:%s: %w; ask about fewer paths, or %s", p.ref, p.port.Name, err, overlapAdvice)
}

// requestSet is a set of requests that combines each listed method with each listed path.
type requestSet struct {
	methods []string // nil means any
	paths   []Path   // nil means any
	anyCase bool     // the paths are lowercase, and match in any case
}

// newStatement parses a statement of an Assertion in the given namespace. The statement must match at least
// one caller, one port, and one request. Otherwise, newStatement returns an error. See evaluatedPorts for withTargets.
func (ix *Index) newStatement(namespace string, st *ztv1.Statement, withTargets bool, e *effort) (*statement, error) {
	if !e.spend(1) {
		return nil, errEffort
	}
	s := &statement{effort: e, callers: ix.resolveCallers(newCallerSpec(ix.trustDomain, namespace, st.GetFrom())), upgrade: len(st.GetTo().GetUpgrades()) > 0}
	s.anonymous = st.GetFrom().GetAnonymous()
	if spec.SelectsEveryGateway(st.GetFrom()) { // the statement is useful before the first gateway exists
		ix.Gateways(func(g *Gateway) bool {
			s.callers.Gateways = append(s.callers.Gateways, g.Ref)
			return true
		})
		if !e.spend(len(s.callers.Gateways)) {
			return nil, errEffort
		}
	} else if s.callers.empty() {
		return nil, errors.New("the statement matches no callers")
	}
	s.parts = newParts(st.GetTo().GetMethods(), newPaths(st.GetTo().GetPaths()))
	var err error
	if s.places, err = ix.evaluatedPorts(namespace, st.GetTo(), withTargets); err != nil {
		return nil, err
	}
	narrow := s.upgrade || s.parts[0].methods != nil || s.parts[0].paths != nil
	s.places = slices.DeleteFunc(s.places, func(p evaluatedPort) bool {
		return narrow && p.port.Protocol == TCP
	})
	if len(s.places) == 0 {
		return nil, errors.New("the statement matches no ports")
	}
	work := len(s.places)
	for _, p := range s.places {
		work += len(p.rules)
	}
	if !e.spend(work) {
		return nil, errEffort
	}
	if s.upgrade {
		s.parts = slices.DeleteFunc(s.parts, func(p requestSet) bool { return p.methods != nil && !slices.Contains(p.methods, "GET") })
	}
	if len(s.parts) == 0 {
		return nil, errors.New("the statement matches no requests, because upgrades require the GET method")
	}
	return s, nil
}

// newParts splits methods and paths into request sets. The gRPC method pkg.Service/Method becomes a POST
// request to /pkg.Service/Method.
func newParts(methods []string, paths []Path) []requestSet {
	if len(methods) == 0 {
		return []requestSet{{paths: paths}}
	}
	var plain, called []string
	for _, m := range methods {
		if strings.Contains(m, "/") {
			called = append(called, "/"+m)
		} else {
			plain = append(plain, m)
		}
	}
	var out []requestSet
	if plain != nil {
		out = append(out, requestSet{methods: sortedSet(plain), paths: paths})
	}
	if called != nil {
		out = append(out, requestSet{methods: []string{"POST"}, paths: newPaths(called)})
	}
	return out
}

// evaluatedPorts returns the ports that a target selects, in any namespace. A target that lists no ports
// selects every port of its services. As in grants, the allServices and namespaces fields do not select
// external services. If withTargets is true, they do select those that a grant opens to a gateway.
func (ix *Index) evaluatedPorts(namespace string, to *ztv1.Target, withTargets bool) ([]evaluatedPort, error) {
	var out []evaluatedPort
	named := map[string]bool{}
	add := func(ref spec.Ref, ports []Port, asks bool) {
		for i := range ports {
			p := &ports[i]
			if len(to.GetPorts()) == 0 || slices.Contains(to.GetPorts(), p.Name) {
				named[p.Name] = true
				out = append(out, evaluatedPort{ref, p, ix.Rules(ref, p.Name), asks && p.Protocol != TCP})
			}
		}
	}
	for _, text := range to.GetServices() {
		name, err := spec.ParseRef(text, namespace)
		if err != nil {
			return nil, err
		}
		before := len(out)
		for _, ref := range ix.Resolve(name) {
			if e, external := ix.externalService(ref); external {
				add(ref, []Port{*externalPort(e.external)}, false)
			} else if s, ok := ix.callee(ref); ok {
				for _, n := range s.portsByName {
					if n.ref == name {
						add(ref, n.ports, s.workload.Authorizer != nil)
					}
				}
			}
		}
		if len(out) == before {
			return nil, fmt.Errorf("the statement matches no ports of %s", name)
		}
	}
	ix.Workloads(func(w *Workload) bool {
		if to.GetAllServices() || slices.Contains(to.GetNamespaces(), w.Ref.Namespace) {
			add(w.Ref, w.Ports, w.Authorizer != nil)
		}
		return true
	})
	ix.Gateways(func(g *Gateway) bool {
		for _, ref := range ix.Targets(g.Ref) {
			if e, _ := ix.externalService(ref); withTargets && (to.GetAllServices() || slices.Contains(to.GetNamespaces(), ref.Namespace)) {
				add(ref, []Port{*externalPort(e.external)}, false)
			}
		}
		return withTargets
	})
	for _, p := range to.GetPorts() {
		if !named[p] {
			return nil, fmt.Errorf("the statement matches no port named %s", p)
		}
	}
	slices.SortStableFunc(out, func(a, b evaluatedPort) int {
		return cmp.Or(a.ref.Compare(b.ref), cmp.Compare(a.port.Number, b.port.Number))
	})
	return slices.CompactFunc(out, func(a, b evaluatedPort) bool { return a.ref == b.ref && a.port.Name == b.port.Name }), nil
}

// example is a request that contradicts a statement.
type example struct {
	caller       string
	at           evaluatedPort
	method, path string
	upgrade      bool
	grant        spec.Ref // the grant that allows the request
	conditional  bool     // the grant allows the request only if its conditions are met
	onRequest    bool     // the grant allows the request only after an approval
}

// request formats the example in the syntax that spec.ParseRequest accepts.
func (e example) request() string {
	r := Request{Service: e.at.ref, Port: e.at.port.Name, TCP: e.at.port.Protocol == TCP, Method: e.method, Path: e.path}
	if e.upgrade {
		r.Upgrade = webSocket
	} else if e.at.port.Protocol == GRPC && e.method == "POST" {
		call := "GRPC " + e.at.ref.String() + ":" + r.Port + " " + e.path[1:]
		if _, err := spec.ParseRequest(call, ""); err == nil {
			return call
		}
	}
	return r.Text()
}

// allowedExamples returns one example for each grant that allows a request in s.
func (ix *Index) allowedExamples(s *statement) ([]example, error) {
	var out []example
	seen := map[spec.Ref]bool{}
	for _, at := range s.places {
		for _, r := range ix.possibleRules(s, at) {
			if seen[r.Grant] {
				continue
			}
			e, ok, err := s.commonRequest(at, r)
			if err != nil {
				return nil, at.named(err)
			}
			if !ok {
				continue
			}
			callers := ix.expand(s.callers.intersect(r.Callers))
			if !s.effort.spend(len(callers)) {
				return nil, errEffort
			}
			if len(callers) > 0 {
				e.caller, e.grant, e.conditional = callers[0].String(), r.Grant, !r.empty()
				e.onRequest = r.OnRequest
				out, seen[r.Grant] = append(out, e), true
			}
		}
	}
	return out, nil
}

// possibleRules returns the rules that could allow a request of a "never" statement on a port.
func (ix *Index) possibleRules(s *statement, at evaluatedPort) []Rule {
	if s.callers.Gateways == nil {
		return at.rules
	}
	// The grants with onRequest come first, because a failure should name them instead of their approved copies.
	return slices.DeleteFunc(append(ix.RequestableRules(at.ref, at.port.Name), at.rules...), func(r Rule) bool { return s.anonymous && r.Users != nil })
}

// commonRequest returns a request in s that r allows.
func (s *statement) commonRequest(at evaluatedPort, r Rule) (example, bool, error) {
	e := example{at: at, upgrade: r.Upgrades != nil}
	if at.port.Protocol == TCP {
		return e, true, nil
	}
	if s.upgrade && !e.upgrade {
		return e, false, nil
	}
	methods := r.Methods
	if e.upgrade {
		if !r.method("GET") {
			return e, false, nil
		}
		methods = []string{"GET"}
	}
	for _, p := range s.parts {
		method, ok := commonMethod(p.methods, methods)
		if !ok {
			continue
		}
		if r.Except != nil {
			anyUser := r.forAnyUser()
			allowed := anyUser.requests()
			allowed.Where = append(allowed.Where, p.match()...)
			if found, err := e.find(allowed, nil, s.effort); found || err != nil {
				return e, found, err
			}
			continue
		}
		for _, a := range anyPath(p.paths) {
			for _, b := range anyPath(r.Paths) {
				if path, ok := commonPath(p.spelledLike(a, b), b); ok {
					e.method, e.path = method, path
					return e, true, nil
				}
			}
		}
	}
	return e, false, nil
}

// spelledLike returns one of p's paths in the letter case of another path, if p ignores case.
func (p requestSet) spelledLike(own, other Path) Path {
	if !p.anyCase {
		return own
	}
	segments := own.segments()
	for i, s := range other.segments() {
		if i < len(segments) && strings.EqualFold(segments[i], s) {
			segments[i] = s
		}
	}
	return newPath("/" + strings.Join(segments, "/"))
}

// match returns the methods and paths of p as clauses.
func (p requestSet) match() Match {
	var m Match
	if p.methods != nil {
		m = append(m, stringClause(FieldMethod, p.methods...))
	}
	if p.anyCase {
		m = append(m, newClause(FieldPathAnyCase, p.paths, Path.String))
	} else if p.paths != nil {
		m = append(m, pathClause(p.paths, nil))
	}
	return m
}

// find searches for a request that is in set r but in none of the other sets, and stores that request's
// method and path in e. This general search is slow, so it is used only for rules with except entries. Other
// rules are checked by comparing their path patterns directly.
func (e *example) find(r Requests, others []Requests, left *effort) (found bool, err error) {
	request, found, err := left.outside(r, others)
	if found {
		e.method, e.path = request.Method, request.Path
	}
	return found, err
}

// commonMethod returns a method that is in both lists. A nil list matches any method.
func commonMethod(a, b []string) (string, bool) {
	switch {
	case a == nil && b == nil:
		return "GET", true
	case a == nil:
		return b[0], true
	case b == nil:
		return a[0], true
	}
	if both := intersection(a, b); both != nil {
		return both[0], true
	}
	return "", false
}

// anyPath returns paths unchanged, or a pattern that matches every path if paths is nil.
func anyPath(paths []Path) []Path {
	if paths == nil {
		return []Path{{"/", Rest}}
	}
	return paths
}

// deniedExample returns a request in s that no unconditional rule allows.
func (ix *Index) deniedExample(s *statement) (e example, found bool, err error) {
	callers := ix.expand(s.callers)
	for _, at := range s.places {
		rules := slices.DeleteFunc(slices.Clone(at.rules), func(r Rule) bool {
			return !r.empty() || (r.Upgrades != nil) != s.upgrade || s.upgrade && !r.method("GET")
		})
		forAll := slices.DeleteFunc(slices.Clone(rules), func(r Rule) bool { return !equal(r.Callers.intersect(s.callers), s.callers) })
		if _, found, err := s.gap(at, forAll); !found && err == nil && len(forAll) > 0 {
			continue
		}
		// The result for a caller depends only on which rules match the caller, so examine each distinct set
		// of rules once.
		examined := map[string]bool{}
		for _, caller := range callers {
			if !s.effort.spend(1 + len(rules)) {
				return example{}, false, errEffort
			}
			var which []byte
			var own []Rule
			for i, r := range rules {
				if r.Callers.contains(caller) {
					own, which = append(own, r), fmt.Appendf(which, "%d,", i)
				}
			}
			if examined[string(which)] {
				continue
			}
			examined[string(which)] = true
			if e, found, err := s.gap(at, own); found || err != nil {
				e.caller = caller.String()
				return e, found, err
			}
		}
	}
	return example{}, false, nil
}

// The gap method returns an example request that matches the statement but that none of the given rules
// allows on the port. It does not check callers, so the rules must already be limited to those that apply to
// the calling workload.
func (s *statement) gap(at evaluatedPort, rules []Rule) (e example, found bool, err error) {
	e = example{at: at, upgrade: s.upgrade}
	if at.port.Protocol == TCP {
		return e, len(rules) == 0, nil
	}
	for _, p := range s.parts {
		if s.upgrade {
			p.methods = []string{"GET"}
		}
		if slices.ContainsFunc(rules, func(r Rule) bool { return r.Except != nil }) {
			allowed := make([]Requests, len(rules))
			for i := range rules {
				allowed[i] = rules[i].requests()
			}
			asked := Requests{Where: append(p.match(), Clause{Field: FieldUpgrade, Not: !s.upgrade})}
			if found, err = e.find(asked, allowed, s.effort); found || err != nil {
				return e, found, err
			}
			continue
		}
		methods := p.methods
		if methods == nil {
			methods = representativeMethods(rules)
		}
		for _, method := range methods {
			var paths []Path
			for _, r := range rules {
				if r.method(method) {
					paths = append(paths, anyPath(r.Paths)...)
				}
			}
			for _, target := range anyPath(p.paths) {
				e.method = method
				if e.path, found, err = uncovered(target, paths); found || err != nil {
					return e, found, err
				}
			}
		}
	}
	return e, false, nil
}

// representativeMethods returns every method that the rules list, plus one unlisted method that represents
// all other methods.
func representativeMethods(rules []Rule) []string {
	var names []string
	for _, r := range rules {
		names = append(names, r.Methods...)
	}
	names = sortedSet(names)
	for _, m := range []string{"GET", "POST", "PUT", "DELETE"} {
		if !slices.Contains(names, m) {
			return append(names, m)
		}
	}
	return append(names, strings.ToUpper(unnamed(lower(names))))
}

func lower(list []string) []string { return stringsOf(list, strings.ToLower) }

// The never method checks a "never" statement, which passes only if the policy denies all of the statement's
// requests. It returns a problem code and a description of the failure, or an empty code if the statement
// passes. The returned notes name the peers that can still send the requests without TLS under an unexpired
// Exception.
func (ix *Index) never(namespace string, st *ztv1.Statement, now time.Time, e *effort) (code, failure string, notes []string) {
	s, err := ix.newStatement(namespace, st, isAboutGateways(st), e)
	if err != nil {
		return spec.CodeUndecided, err.Error(), nil
	}
	found, err := ix.allowedExamples(s)
	if err != nil {
		return spec.CodeUndecided, err.Error(), nil
	}
	if len(found) == 0 {
		return "", "", ix.exceptPlaintext(s, now)
	}
	first := found[0]
	failure = fmt.Sprintf("%s from %s is allowed by grant %s", first.request(), first.caller, first.grant)
	if first.onRequest {
		failure += " when a request for access is approved"
	} else if first.conditional {
		failure += " when the grant's conditions are met"
	}
	if others := found[1:]; len(others) > 0 {
		failure += "; other matching requests are allowed by " + shortList(stringsOf(others, func(e example) string { return e.grant.String() }))
	}
	return spec.CodeNever, failure, nil
}

func isAboutGateways(st *ztv1.Statement) bool {
	return len(st.GetFrom().GetGateways()) > 0 || st.GetFrom().GetAnonymous()
}

// withWideParameters returns a copy of a "never" statement in which a segment such as ":id" matches any segment.
func withWideParameters(st *ztv1.Statement) *ztv1.Statement {
	if st = proto.CloneOf(st); st.GetTo() != nil {
		st.To.Paths = pathparam.Widen(st.To.Paths)
	}
	return st
}

// similarPathNotes evaluates a "never" statement that has passed again, with paths that match as widely as those of an
// except entry. It describes the grants that make the statement fail then.
func (ix *Index) similarPathNotes(namespace string, st *ztv1.Statement, e *effort) (out []note) {
	if len(st.GetTo().GetPaths()) == 0 {
		return nil
	}
	s, err := ix.newStatement(namespace, st, isAboutGateways(st), &effort{math.MaxInt}) // see gatewayNotes
	if err != nil {
		return nil
	}
	s.effort = e
	for i, p := range s.parts {
		s.parts[i].paths, s.parts[i].anyCase = subtrees(stringsOf(p.paths, Path.String)), true
	}
	found, err := ix.allowedExamples(s)
	if err != nil {
		return []note{{code: spec.CodeExceptSimilar, message: "the subpaths and other spellings of the statement's paths were not checked: " + err.Error()}}
	}
	for _, x := range found[:min(len(found), maxRouteNotes)] {
		out = append(out, note{
			spec.CodeExceptSimilar,
			fmt.Sprintf("the statement does not cover %s from %s, which grant %s allows", x.request(), x.caller, x.grant),
			fmt.Sprintf("Unlike in except, a path here omits subpaths, a final slash and other letter cases. To forbid the request, add %s to the statement's paths.", s.coveringPath(x.path)),
		})
	}
	return out
}

// coveringPath returns the subtree among the widened paths of s that contains a path, in the letter case of that path.
func (s *statement) coveringPath(path string) string {
	for _, part := range s.parts {
		for _, p := range part.paths {
			if p.Matches(strings.ToLower(path)) {
				return part.spelledLike(p, Path{Pattern: path}).String()
			}
		}
	}
	return path
}

// exceptPlaintext describes the Exceptions that allow plaintext callers to send the requests of statement s.
func (ix *Index) exceptPlaintext(s *statement, now time.Time) []string {
	var out []string
	for _, at := range s.places {
		if s.upgrade && !at.port.WebSocket {
			continue
		}
		for _, p := range ix.Plaintext(at.ref, at.port.Name) {
			if now.Before(p.Until) {
				out = append(out, fmt.Sprintf("plaintext calls from %s to %s:%s are still allowed until %s (exception %s)",
					joinOr(stringsOf(p.CIDRs, netip.Prefix.String)), at.ref, at.port.Name, formatTime(p.Until), p.Exception))
			}
		}
	}
	return out
}

// gatewayNotes describes the grants that allow the requests of a "never" statement about workloads through a gateway.
// If the effort does not suffice to compare a grant with the statement, the grant counts as allowing them.
func (ix *Index) gatewayNotes(namespace string, st *ztv1.Statement, e *effort) (out []note) {
	if isAboutGateways(st) || !isListed(ix.byCaller, gatewayTermPrefix) {
		return nil
	}
	s, err := ix.newStatement(namespace, st, true, &effort{math.MaxInt}) // the statement's own limit has already bounded this work
	if err != nil {
		return nil
	}
	s.effort = e
	seen := map[spec.Ref]bool{}
	for _, at := range s.places {
		for _, r := range append(ix.RequestableRules(at.ref, at.port.Name), at.rules...) {
			if len(r.Callers.Gateways) == 0 || seen[r.Grant] || len(out) == maxRouteNotes {
				continue
			}
			if g, _ := ix.grants.Get(key(r.Grant)); g.isApproval() {
				continue // the original has a note
			}
			if _, ok, err := s.commonRequest(at, r); ok || err != nil {
				seen[r.Grant] = true
				out = append(out, note{code: spec.CodeExceptGateway, message: fmt.Sprintf("requests from outside the mesh to %s:%s are still allowed through %s (grant %s)",
					at.ref, at.port.Name, joinOr(stringsOf(r.Callers.Gateways, spec.Ref.String)), r.Grant)})
			}
		}
	}
	return out
}

// The always method checks an "always" statement, which passes only if the policy allows all of the
// statement's requests. It returns a problem code and a description of the failure, or an empty code if the
// statement passes. The returned notes name the external authorizers that may still deny the requests.
func (ix *Index) always(namespace string, st *ztv1.Statement, left *effort) (code, failure string, notes []string) {
	s, err := ix.newStatement(namespace, st, false, left)
	if err != nil {
		return spec.CodeUndecided, err.Error(), nil
	}
	e, found, err := ix.deniedExample(s)
	switch {
	case err != nil:
		return spec.CodeUndecided, e.at.named(err).Error(), nil
	case found:
		return spec.CodeAlways, fmt.Sprintf("%s from %s is not allowed by any unconditional grant", e.request(), e.caller), nil
	}
	for _, at := range s.places {
		if at.asksAuthorizer {
			notes = append(notes, fmt.Sprintf("the external authorizer of %s may still deny these requests", at.ref))
		}
	}
	return "", "", sortedSet(notes)
}
