package policy

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/internal/mdd"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// This file expresses the rules of a route as sets of requests. Grants apply to the request that the callee receives, so a
// rule handles its match minus the earlier matches, and allows those requests whose changed form a grant allows.
//
// The sets treat a header as one value. A route matches each line of a repeated header separately, but such a request
// reaches only a rule that the client also reaches by sending one of the lines.

// Reach is the set of requests that one rule of a route can send to a port. It does not consider grants.
type Reach struct {
	Route spec.Ref
	Rule  int      // the position of the rule in the route, starting at 0
	Hosts []string // sorted; a wildcard stands for the hosts that no more specific name has
	Plain bool     // the requests use plain HTTP, and so have no user
	// Requests describes the requests as clients send them. It can be empty if earlier rules match all of them.
	Requests
	Changes HeaderChanges
	Rewrite *Rewrite
}

// Reaching returns the requests that a gateway can send to a port of a workload, sorted by route and rule. A backend with
// the weight 0 counts, because its weight can change at any time. It returns an error if the routes are too large. On a shared
// host, a rule can have several sets, which are in the order in which the gateway tries them.
func (ix *Index) Reaching(gateway, workload spec.Ref, port string) ([]Reach, error) {
	g, ok := ix.Gateway(gateway)
	if !ok {
		return nil, nil
	}
	var out []Reach
	budget := new(mdd.Budget(maxPortSteps))
	ix.walkSchemes(g, func(g *Gateway, r *route, hosts []string) bool {
		if !slices.ContainsFunc(r.services, func(ref spec.Ref) bool { return ref.Namespace == workload.Namespace }) {
			return true
		}
		rules := newRuleList(r)
		for _, rule := range rules.all {
			if rule.index >= 0 && slices.Contains(ix.portsOfRule(r, rule.index), servicePort{workload, port}) {
				reach := r.reach(rules, rule, budget)
				reach.Hosts, reach.Plain = hosts, g.plain
				out = append(out, reach)
			}
		}
		return budget.Err() == nil
	})
	if err := budget.Err(); err != nil {
		return nil, fmt.Errorf("the routes to %s:%s: %w", workload, port, err)
	}
	return out, nil
}

// portsOfRule returns the ports of the workloads behind a rule's backends, whatever their weights.
func (ix *Index) portsOfRule(r *route, rule int) (out []servicePort) {
	for _, b := range r.listedBackends(rule) {
		out = append(out, ix.workloadsOf(b)...)
	}
	return out
}

// The reach method returns the Reach of one of a route's listed rules, without the hosts and the scheme.
func (r *route) reach(rules *ruleList, rule *listedRule, budget *mdd.Budget) Reach {
	written, position := r.origin(rule.index)
	out := Reach{Route: written.ref, Rule: position, Requests: Requests{Where: rule.match}, Changes: r.rules[rule.index].RequestHeaders, Rewrite: r.rules[rule.index].Rewrite}
	for _, earlier := range before(rules.overlapping(rule, budget), rule) {
		out.Except = append(out.Except, earlier.match)
	}
	return out
}

// listedRule is the match of one rule of a route.
type listedRule struct {
	match      Match
	key        string // of match
	paths      []Path
	conditions Match // match without the paths
	index      int   // the position in the route; -1 for the gateway's own answer to CORS preflights
}

// ruleList holds the rules of a route in the order in which a gateway tries them.
type ruleList struct {
	all    []*listedRule
	byKey  map[string]*listedRule // the first rule with each match
	byPath pathTree
	near   map[*listedRule][]*listedRule // the cache of overlapping
}

// newRuleList returns the rules of a route, which may be nil.
func newRuleList(r *route) *ruleList {
	l := &ruleList{byKey: map[string]*listedRule{}, near: map[*listedRule][]*listedRule{}}
	if r == nil {
		return l
	}
	if r.cors != nil {
		l.add(-1, nil, FieldPath, Match{stringClause(FieldMethod, "OPTIONS"), {Field: FieldPreflight}})
	}
	for i, rule := range r.rules {
		field := FieldPath
		if rule.matchesCleanPath() {
			field = FieldCleanPath
		}
		l.add(i, rule.Paths, field, rule.conditions())
	}
	return l
}

// conditions returns the clauses for the methods, headers and query of a rule.
func (rule *RouteRule) conditions() (m Match) {
	m = rule.Merged.clauses()
	if rule.Methods != nil {
		m = append(m, stringClause(FieldMethod, rule.Methods...))
	}
	for _, h := range rule.Headers {
		m = append(m, headerClause(FieldHeader, h.Name, h.Values))
	}
	for _, p := range rule.Query {
		m = append(m, headerClause(FieldQuery, p.Name, p.Values))
	}
	return m
}

func (l *ruleList) add(index int, paths []Path, field Field, conditions Match) {
	rule := &listedRule{match: conditions, paths: anyPath(paths), conditions: conditions, index: index}
	if paths != nil {
		clause := pathClause(paths, nil)
		clause.Field = field
		rule.match = conditions.with(clause)
	}
	rule.key = rule.match.key()
	l.insert(rule)
}

func (l *ruleList) insert(rule *listedRule) {
	if l.byKey[rule.key] == nil {
		l.byKey[rule.key] = rule
	}
	for _, p := range rule.paths {
		l.byPath.add(p.segments(), len(l.all))
	}
	l.all = append(l.all, rule)
}

// covers reports whether a rule obviously matches every request that another one matches.
func (rule *listedRule) covers(other *listedRule) bool {
	lacks := func(c Clause) bool {
		return !slices.ContainsFunc(other.conditions, func(o Clause) bool { return o.Field == c.Field && o.key() == c.key() })
	}
	isClean := func(r *listedRule) bool {
		return len(r.match.of(FieldCleanPath)) > len(r.conditions.of(FieldCleanPath))
	}
	narrower := !isClean(rule) && isClean(other)
	outside := func(o Path) bool {
		return !slices.ContainsFunc(rule.paths, func(p Path) bool {
			return p == Path{"/", Rest} || !narrower && (p == o || p.Kind == Rest && strings.HasPrefix(o.Pattern, p.Pattern+"/"))
		})
	}
	return !slices.ContainsFunc(rule.conditions, lacks) && !slices.ContainsFunc(other.paths, outside)
}

// pruned returns the list without its redundant rules. A rule is redundant if a later rule matches all of its requests, and
// alike holds for that rule and for every rule in between that could match some of them.
func (l *ruleList) pruned(alike func(a, b *listedRule) bool) *ruleList {
	out, budget := newRuleList(nil), new(mdd.Budget(maxPortSteps))
	for _, rule := range l.all {
		near := l.overlapping(rule, budget)
		later := near[len(before(near, rule)):]
		i := slices.IndexFunc(later, func(o *listedRule) bool { return o != rule && (!alike(rule, o) || o.covers(rule)) })
		if i < 0 || !alike(rule, later[i]) || budget.Err() != nil {
			out.insert(rule)
		}
	}
	return out
}

// overlapping returns the rules of l that may share a request with the given rule, in order. The result must not be modified.
func (l *ruleList) overlapping(rule *listedRule, budget *mdd.Budget) []*listedRule {
	out, known := l.near[rule]
	if known {
		return out
	}
	found := make([]bool, len(l.all))
	for _, p := range rule.paths {
		l.byPath.mark(p.segments(), found, budget)
	}
	for i, other := range l.all {
		if found[i] && budget.Spend(1+len(rule.conditions)*len(other.conditions)) && rule.conditions.mayOverlap(other.conditions) {
			out = append(out, other)
		}
	}
	l.near[rule] = out
	return out
}

// before returns the rules of an ordered list that precede the given rule of the same route.
func before(rules []*listedRule, rule *listedRule) []*listedRule {
	n, _ := slices.BinarySearchFunc(rules, rule.index, func(r *listedRule, index int) int { return r.index - index })
	return rules[:n:n]
}

// pathTree finds the path patterns that may overlap with a pattern, without comparing every pair.
type pathTree struct {
	next       map[string]*pathTree // by segment
	ends, rest []int                // the items whose pattern ends here, without and with "**"
}

func (t *pathTree) add(segments []string, item int) {
	switch {
	case len(segments) == 0:
		t.ends = append(t.ends, item)
	case segments[0] == anyRest:
		t.rest = append(t.rest, item)
	default:
		if t.next == nil {
			t.next = map[string]*pathTree{}
		}
		if t.next[segments[0]] == nil {
			t.next[segments[0]] = &pathTree{}
		}
		t.next[segments[0]].add(segments[1:], item)
	}
}

// mark sets the elements of found whose items may overlap with a pattern. t may be nil.
func (t *pathTree) mark(segments []string, found []bool, budget *mdd.Budget) {
	if t == nil || !budget.Spend(1+(len(t.rest)+len(t.ends))/stepsOfClause) {
		return
	}
	for _, item := range t.rest {
		found[item] = true
	}
	if len(segments) == 0 || segments[0] == anyRest {
		for _, item := range t.ends {
			found[item] = true
		}
	}
	switch {
	case len(segments) == 0:
	case segments[0] == anyRest:
		for _, child := range t.next {
			child.mark(segments, found, budget)
		}
	case segments[0] == anySegment:
		for _, child := range t.next {
			child.mark(segments[1:], found, budget)
		}
	default:
		t.next[segments[0]].mark(segments[1:], found, budget)
		t.next[anySegment].mark(segments[1:], found, budget)
	}
}

func headerClause(f Field, name string, values []string) Clause {
	c := stringClause(f, values...)
	c.Name = name
	return c
}

// The undo method returns the requests that are in the given set once the changes are made. It returns false if there are
// obviously none.
func (c HeaderChanges) undo(received Requests) (sent Requests, ok bool) {
	return undoClauses(received, func(clause Clause) (Clause, bool, bool) { return c.only(clause.headersRead()).undoClause(clause) })
}

// undoClauses translates each clause of a set with a function such as HeaderChanges.undoClause.
func undoClauses(received Requests, undo func(Clause) (sent Clause, fixed, matches bool)) (sent Requests, ok bool) {
	if sent.Where, ok = undoMatch(received.Where, undo); !ok {
		return sent, false
	}
	for _, x := range received.Except {
		if m, possible := undoMatch(x, undo); possible {
			sent.Except = append(sent.Except, m)
		}
	}
	return sent, true
}

func undoMatch(received Match, undo func(Clause) (sent Clause, fixed, matches bool)) (sent Match, possible bool) {
	for _, clause := range received {
		undone, fixed, matches := undo(clause)
		if !fixed {
			undone.Not = clause.Not
			sent = append(sent, undone)
		} else if matches == clause.Not {
			return nil, false
		}
	}
	return sent.with(), true
}

// undoClause returns the clause that a request matches if it matches the given one after the changes, ignoring Clause.Not.
// If the changes alone decide that, it returns the result instead. The clause must read every changed header.
func (c HeaderChanges) undoClause(received Clause) (sent Clause, fixed, matches bool) {
	changed := &probe{Request: Request{Headers: c.apply(nil)}}
	switch added, adds := c.Add[received.Name]; {
	case c.empty():
		return received, false, false
	case received.Field == FieldHeader && !adds:
		return sent, true, received.matches(changed)
	case received.Field == FieldHeader:
		var values []string
		for _, v := range received.Values {
			if first, ok := strings.CutSuffix(v, ","+added); ok {
				values = append(values, first)
			}
		}
		if received.matches(changed) {
			return headerClause(FieldHeaderIfSent, received.Name, values), false, false
		}
		return headerClause(FieldHeader, received.Name, values), values == nil, false
	case received.Field == FieldCEL && len(c.Set)+len(c.Remove) == len(received.headersRead()):
		if matches, fixed = decideBy(received.parsed[0].(*spec.Expr), celHeaders, changed.variables()[celHeaders]); fixed {
			return sent, true, matches
		}
	}
	received.AfterRoute, received.changes = c.describe(), &c
	return received, false, false
}

// celHeaders is the CEL variable for a request's headers.
const celHeaders = "request.headers"

// decideBy evaluates an expression with only one variable. An expression fails if its result depends on a missing
// variable, so a result holds for every request with this value.
func decideBy(e *spec.Expr, variable string, value any) (holds, decided bool) {
	holds, err := e.Eval(map[string]any{variable: value})
	readsMore := slices.ContainsFunc(spec.CELVariables(), func(name string) bool {
		return name != variable && (e.Reads(name) || name == celHeaders && e.Headers() != nil)
	})
	return holds && err == nil, err == nil || !readsMore
}

// headersRead returns the headers that a grant's clause tests and that a route can change.
func (c Clause) headersRead() []string {
	switch c.Field {
	case FieldHeader:
		return []string{c.Name}
	case FieldPreflight:
		return []string{requestMethodHeader}
	case FieldCEL:
		return c.parsed[0].(*spec.Expr).Headers()
	}
	return nil
}

// The only method returns the changes to the named headers, which must be sorted.
func (c HeaderChanges) only(names []string) (out HeaderChanges) {
	if len(names) == 0 {
		return out
	}
	other := func(name, _ string) bool { return !slices.Contains(names, name) }
	out = HeaderChanges{maps.Clone(c.Set), maps.Clone(c.Add), intersection(c.Remove, names)}
	maps.DeleteFunc(out.Set, other)
	maps.DeleteFunc(out.Add, other)
	return out
}

func (c HeaderChanges) equal(o HeaderChanges) bool {
	return maps.Equal(c.Set, o.Set) && maps.Equal(c.Add, o.Add) && slices.Equal(c.Remove, o.Remove)
}

func (c HeaderChanges) empty() bool { return len(c.Set)+len(c.Add)+len(c.Remove) == 0 }

// describe returns a phrase such as `sets header x-tier to "gold"`. Different changes have different phrases.
func (c HeaderChanges) describe() string {
	var parts []string
	for _, name := range slices.Sorted(maps.Keys(c.Set)) {
		parts = append(parts, fmt.Sprintf("sets header %s to %q", name, c.Set[name]))
	}
	for _, name := range slices.Sorted(maps.Keys(c.Add)) {
		parts = append(parts, fmt.Sprintf("adds %q to header %s", c.Add[name], name))
	}
	for _, name := range c.Remove {
		parts = append(parts, "removes header "+name)
	}
	return strings.Join(parts, " and ")
}
