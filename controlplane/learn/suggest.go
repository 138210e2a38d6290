package learn

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Suggestion is a set of spec changes that is valid and does not break any Assertion.
type Suggestion struct {
	Changes []Change
	// Exceptions holds the replacements of temporary Exceptions. See OutsideCallers.
	Exceptions []ExceptionChange
	Skipped    []Skipped
	// NewCalls lists the calls that appeared so late or so rarely that others are probably missing, newest first.
	NewCalls []NewCall
	// After evaluates requests against the spec with the changes applied.
	After *Judge
}

// Change is either the replacement of one existing grant or the addition of new grants and the documents that they need.
type Change struct {
	Replaces spec.Ref // the replaced grant; zero for a new grant
	// Grants holds the new grants and may be empty. The first new grant normally reuses the name of the
	// replaced grant. The name is not reused if the replaced grant targets whole namespaces or all services, or if it
	// is temporary and will be deleted (see Rollout.InPlace).
	Grants   []*spec.Document
	Requests uint64 // number of requests that were recorded for the replaced grant
	// Expired is an expired copy of a temporary grant that must be closed in place. It is nil for all other changes.
	Expired *spec.Document
	// Idle holds the parts of a temporary grant that stay for Rollout.Idle. The first one then has the replaced grant's name.
	Idle []*spec.Document
	// RecordedIn is the result of Judge.RecordedIn for the replaced grant, which the suggestion may remove.
	RecordedIn string
	Notes      []string
	// Wildcards lists the patterns of the new grants that also match paths that no recorded request used.
	Wildcards []Wildcard
	// Documents holds the Service, the Exception or the changed Workload that calls to a Destination outside the mesh
	// need. The Notes then describe the first document, and Grants may be empty.
	Documents   []*spec.Document
	Destination string
	// Warnings names the calls to a Destination that may still fail, and the risks of allowing them. Several changes
	// may share a warning.
	Warnings []string
}

// Removes reports whether the replaced grant must be deleted. That is the case if no new grant reuses its
// name.
func (c Change) Removes() bool {
	return c.Replaces != (spec.Ref{}) && (len(c.Grants) == 0 || c.Grants[0].Ref() != c.Replaces) && (len(c.Idle) == 0 || c.Idle[0].Ref() != c.Replaces)
}

// Skipped identifies a grant that could not be changed or added, and explains why.
type Skipped struct {
	Grant spec.Ref
	Why   string
	// Destination is set instead of Grant for calls to a destination outside the mesh.
	Destination string
	// Exception is set instead of Grant for a temporary Exception that stays.
	Exception spec.Ref
}

// Suggest returns narrower replacements for the grants that recorded requests used. Depending on the options,
// it also returns new grants. A used grant is removed if other grants cover all of its requests. Unused
// grants are kept unless they are temporary. Suggest also checks its changes against the spec's Assertion
// tests, and evaluates any test that specifies no time at the time in the "now" parameter.
func (l *Learner) Suggest(now time.Time) *Suggestion { return l.SuggestFor(Rollout{}, now) }

// SuggestFor is like Suggest, but treats temporary grants as the rollout requires.
func (l *Learner) SuggestFor(rollout Rollout, now time.Time) *Suggestion {
	l.batch.finish()
	l.addTests(now)
	l.generalize()
	s, names := &Suggestion{NewCalls: l.newCalls()}, l.judge.namer()
	var changes []Change
	for _, ref := range slices.SortedFunc(maps.Keys(l.judge.grants), spec.Ref.Compare) {
		old := l.judge.grants[ref]
		switch {
		case cmp.Or(l.options.Namespace, ref.Namespace) != ref.Namespace:
		case l.pinned[ref] != "":
			s.Skipped = append(s.Skipped, Skipped{Grant: ref, Why: l.pinned[ref]})
		case rollout.postponed(l.judge.ix, old, now) != "":
			s.Skipped = append(s.Skipped, Skipped{Grant: ref, Why: rollout.postponed(l.judge.ix, old, now)})
		case l.seen[ref] != nil || isTemporary(old):
			waiting := rollout.waitingFor(old)
			c := l.replacement(old, names, rollout.inPlace(old) && waiting == nil)
			if len(c.Grants) == 1 && sameMeaning(c.Grants[0], old) && !isTemporary(old) {
				continue
			}
			if waiting != nil && !isTemporary(old) {
				s.Skipped = append(s.Skipped, Skipped{Grant: ref, Why: "the calls of " + callerNames(waiting) + " have not been recorded, and may need this grant"})
				continue
			}
			if c.Idle = l.judge.idleGrants(old, waiting, names); c.Grants == nil && isUnchanged(old, c.Idle...) {
				continue
			}
			for _, g := range c.Grants {
				l.judge.finishGrant(g)
			}
			if rollout.inPlace(old) && c.Removes() {
				if c.Expired = l.judge.ExpiredCopy(old, now); c.Expired == nil && c.Grants == nil {
					continue // an earlier suggestion or the passing of time has closed the grant
				}
			}
			changes = append(changes, c)
		}
	}
	for _, shape := range shapesOf(l.seen[spec.Ref{}]) {
		d := shape.grant(l.judge.ix, names.free(shape.namespace, shape.name()), nil)
		if l.options.Shadow {
			d.GetGrant().Mode = modeShadow
		}
		changes = append(changes, Change{Grants: []*spec.Document{d}, Notes: l.presumedCallers(shape)})
	}
	for _, ref := range slices.SortedFunc(maps.Keys(l.entering), spec.Ref.Compare) {
		s.Skipped = append(s.Skipped, Skipped{Grant: ref, Why: whyNoGatewayGrant})
	}
	recorded := l.callsByService()
	for i := range changes {
		explainPatterns(&changes[i], recorded)
	}
	more, skipped := l.destinationChanges(names, now)
	s.Skipped = append(s.Skipped, skipped...)
	s.accept(l.judge, append(changes, more...), now)
	return s
}

// SuggestDestinations is like Suggest, but changes no existing grant. Use it if the only recorded calls are those to
// destinations outside the mesh.
func (l *Learner) SuggestDestinations(now time.Time) *Suggestion {
	l.batch.finish()
	changes, skipped := l.destinationChanges(l.judge.namer(), now)
	s := &Suggestion{Skipped: skipped}
	s.accept(l.judge, changes, now)
	return s
}

// replacement returns a Change that replaces the given grant. The new grants allow the requests that were
// recorded for the old grant. If inPlace is true, the first new grant takes the name even of a temporary grant.
func (l *Learner) replacement(old *spec.Document, names namer, inPlace bool) Change {
	c := Change{Replaces: old.Ref(), Requests: l.counts[old.Ref()], RecordedIn: l.judge.RecordedIn(old.Ref())}
	for i, shape := range shapesOf(l.seen[old.Ref()]) {
		name, model := old.Ref().Name, old
		switch {
		case inPlace && i == 0 && !isWide(old):
			model = lasting(old)
		case isTemporary(old):
			name, model = names.free(shape.namespace, shape.name()), lasting(old)
		case isWide(old):
			name = names.free(shape.namespace, shape.name())
		case i > 0:
			name = names.free(shape.namespace, name)
		}
		c.Grants = append(c.Grants, shape.grant(l.judge.ix, name, model))
	}
	for _, calls := range l.seen[old.Ref()] {
		c.Notes = append(c.Notes, calls.notes...)
		c.Notes = append(c.Notes, l.presumedCaller(calls)...)
	}
	c.Notes = sortedSet(c.Notes)
	c.Notes = c.Notes[:min(len(c.Notes), maxNotes)]
	return c
}

// addTests treats the requests of passing "allow" tests in Assertions as recorded traffic, so that the
// narrowed grants still pass those tests. It does so only for grants that are going to be replaced, which are
// the temporary grants and the grants that recorded requests used.
func (l *Learner) addTests(now time.Time) {
	for _, result := range policy.RunTests(l.judge.ix, l.judge.docs, now) {
		if result.Test == nil || result.Problem != nil || !result.Decision.Allowed {
			continue
		}
		if !spec.IsURLRequest(result.Test.GetRequest()) {
			l.addTest(l.requestOfTest(result.Assertion.Namespace, result.Test), result.Decision.Grants)
		}
		for _, b := range result.Backends {
			r := b.Request
			l.addTest(traffic.Request{Caller: r.CallerID, Service: r.Service, Port: r.Port, Method: r.Method, Path: r.Path, Upgrade: r.Upgrade}, result.Exercised)
		}
	}
}

// requestOfTest returns the request of a passing test that names a service.
func (l *Learner) requestOfTest(namespace string, t *ztv1.Test) traffic.Request {
	words, _ := spec.ParseRequest(t.GetRequest(), namespace) // cannot fail because the test passed
	r := traffic.Request{
		Caller: t.GetAs().GetSpiffeId(), Service: words.Service, Port: words.Port,
		TCP: words.TCP, Method: words.Method, Path: words.Path, Upgrade: words.Upgrade,
	}
	if caller, err := spec.ParseRef(cmp.Or(t.GetAs().GetWorkload(), t.GetAs().GetGateway()), namespace); err == nil {
		r.Caller = policy.ID(l.judge.ix.TrustDomain(), caller)
	}
	if r.Port == "" {
		r.Port = spec.ExternalPort
		if ports := l.judge.ix.Backends(r.Service); len(ports) > 0 {
			r.Port = ports[0].Port
		}
	}
	return r
}

// addTest records a test's request for the given grants, which allow it.
func (l *Learner) addTest(r traffic.Request, grants []spec.Ref) {
	covered := slices.ContainsFunc(grants, func(g spec.Ref) bool { return !l.needless(g) })
	for _, m := range l.judge.evaluate(r).matches {
		g := m.rule.Grant
		if covered && l.needless(g) {
			continue
		}
		if slices.Contains(grants, g) && (l.seen[g] != nil || isTemporary(l.judge.grants[g])) {
			l.addMatch(r, m)
		}
	}
}

// accept adds each change to s unless the objection function rejects it. Rejected changes are recorded as
// skipped.
func (s *Suggestion) accept(j *Judge, changes []Change, now time.Time) {
	s.After = j
	known := j.knownProblems(now)
	var try func(changes []Change)
	try = func(changes []Change) {
		after := s.After.with(changes)
		switch why := objection(s.After, after, changes, known, now); {
		case why == "":
			s.After, s.Changes = after, append(s.Changes, changes...)
		case len(changes) > 1:
			try(changes[:len(changes)/2])
			try(changes[len(changes)/2:])
		case changes[0].Replaces != spec.Ref{}:
			s.Skipped = append(s.Skipped, Skipped{Grant: changes[0].Replaces, Why: why})
		case changes[0].Destination != "":
			s.Skipped = append(s.Skipped, Skipped{Destination: changes[0].Destination, Why: why})
		default:
			s.Skipped = append(s.Skipped, Skipped{Grant: changes[0].Grants[0].Ref(), Why: why})
		}
	}
	if len(changes) > 0 {
		try(changes)
	}
}

func (j *Judge) with(changes []Change) *Judge {
	var puts []*spec.Document
	var deletes []spec.Key
	for _, c := range changes {
		puts = append(puts, slices.Concat(c.Documents, c.Grants, c.Idle)...)
		if c.Removes() {
			deletes = append(deletes, j.grants[c.Replaces].Key())
		}
	}
	return j.With(puts, deletes)
}

// problems returns the problems that would cause an apply of the spec to be rejected.
func (j *Judge) problems(now time.Time) spec.Problems {
	return slices.Concat(spec.Check(j.docs, ""), policy.TestProblems(policy.RunTests(j.ix, j.docs, now)))
}

// knownProblems returns the set of the spec's problems, in the form that the objection function expects.
func (j *Judge) knownProblems(now time.Time) map[string]bool {
	known := map[string]bool{}
	for _, p := range j.problems(now) {
		known[p.Document.String()+p.Path] = true
	}
	return known
}

// objection returns the reason why the suggested changes must not be applied, or "" if they are acceptable.
// The "before" and "after" parameters hold the spec without and with the changes. objection ignores the
// problems in the "known" map, which the spec already had before the changes.
func objection(before, after *Judge, changes []Change, known map[string]bool, now time.Time) string {
	var files []spec.File
	for _, c := range changes {
		for _, d := range slices.Concat(c.Documents, c.Grants, c.Idle) {
			files = append(files, spec.File{Name: d.Ref().String(), Content: []byte(spec.YAML(d))})
		}
	}
	if _, problems := spec.Parse(files); len(problems) > 0 {
		return fmt.Sprintf("the suggested grants would be invalid: %s %s", problems[0].Code, problems[0].Message)
	}
	for _, p := range after.problems(now) {
		if !known[p.Document.String()+p.Path] {
			return fmt.Sprintf("%s would be rejected: %s %s", p.Document, p.Code, p.Message)
		}
	}
	return lostProvider(before.ix, after.ix)
}

// lostProvider checks whether a change would stop a workload from verifying the JWTs of an identity provider.
// Such a change is unsafe because the workload would then either let invalid JWTs through or reject that
// provider's valid JWTs. The result is a message that names the workload and the provider, or "" if the
// change is safe. A workload that has no allowed callers after the change is ignored, because no requests
// reach it.
func lostProvider(before, after *policy.Index) (why string) {
	before.Workloads(func(w *policy.Workload) bool {
		for _, p := range before.Providers(w.Ref) {
			kept := slices.ContainsFunc(after.Providers(w.Ref), func(q policy.Provider) bool { return q.Enforced && q.Name == p.Name })
			called := slices.ContainsFunc(w.Ports, func(port policy.Port) bool {
				return after.Rules(w.Ref, port.Name) != nil || after.Plaintext(w.Ref, port.Name) != nil
			})
			if p.Enforced && !kept && called {
				why = fmt.Sprintf("%s would stop verifying tokens from %s", w.Ref, p.Name)
			}
		}
		return why == ""
	})
	return why
}
