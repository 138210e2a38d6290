package policy

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/mdd"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestResult is the result of one test or statement in an Assertion.
type TestResult struct {
	Assertion spec.Key
	List      string     // "tests", "never" or "always"
	Index     int        // position in List
	Test      *ztv1.Test // set, along with Decision, when List is "tests"
	Decision  Decision
	Exercised []spec.Ref // grants that match the test's request at any of the target workloads; sorted
	// Backends holds the requests that the backends receive, if the test names a URL and has passed.
	Backends []BackendVisit
	// Notes holds the caveats of a test or statement that passed. For an "always" statement, a note may name
	// something that can still deny the requests. For a "never" statement, each note names peers that can still
	// send the requests without TLS or through a gateway, or a similar path that is allowed. Other notes say how a gateway's
	// routes give a client another result.
	Notes []string
	// Warnings holds the Notes with their codes, positions and hints.
	Warnings spec.Problems
	// Problem describes the failure and its position in the file. It is nil if the test or statement passed.
	Problem *spec.Problem
}

// RunTests runs the tests and statements of all Assertions in docs, in order. The given time is the default
// for tests that do not specify a time. A test or statement fails if it is invalid or cannot be decided.
func RunTests(ix *Index, docs []*spec.Document, now time.Time) []TestResult {
	return RunSomeTests(ix, docs, now, func(*spec.Document, []spec.Mention) bool { return true }, 0)
}

// QuickEffort is a work limit for RunSomeTests that corresponds to less than a tenth of a second.
const QuickEffort = 20_000

// RunSomeTests is like RunTests, but runs only the tests and statements that a filter function accepts. The
// filter receives the Assertion and the references that the test or statement contains.
//
// If the last parameter is positive, it limits the total work, and RunSomeTests returns the results so far
// when it reaches the limit. One unit of work is one rule examined for one caller or port. If the last
// parameter is 0, the same per-namespace limits apply as in RunTests.
func RunSomeTests(ix *Index, docs []*spec.Document, now time.Time, selected func(*spec.Document, []spec.Mention) bool, most int) []TestResult {
	run := &testRun{
		routeTester: &routeTester{Index: ix, now: now, withIdle: map[*route]*Index{}, reach: map[entry][]Reach{}},
		selected:    selected, limited: most > 0,
	}
	efforts := map[string]*[2]effort{} // by namespace
	for _, doc := range docs {
		namespace := doc.Ref().Namespace
		limits := [2]effort{*newEffort(namespace), {maxNoteEffort}}
		if run.limited {
			namespace, limits = "", [2]effort{{most}, {most}}
		}
		if efforts[namespace] == nil {
			efforts[namespace] = &limits
		}
		run.doc, run.left, run.leftForNotes = doc, &efforts[namespace][0], &efforts[namespace][1]
		if !run.tests() || !run.statements() {
			break
		}
	}
	return run.results
}

// testRun is the state of RunSomeTests. The methods for a list return false if the run has reached its total limit.
type testRun struct {
	*routeTester
	selected func(*spec.Document, []spec.Mention) bool
	limited  bool // all namespaces share one limit
	results  []TestResult

	doc                *spec.Document // the current Assertion
	left, leftForNotes *effort
}

func (run *testRun) tests() bool {
	namespace := run.doc.Ref().Namespace
	for i, t := range run.doc.GetAssertion().GetTests() {
		if !run.selected(run.doc, spec.MentionsOfTest(namespace, t)) {
			continue
		}
		if run.limited && !run.left.spend(effortOfTest) {
			return false
		}
		r := TestResult{List: "tests", Index: i, Test: t}
		var code, failure string
		var notes []note
		if spec.IsURLRequest(t.GetRequest()) {
			var work int
			if failure, notes, work = run.runURLTest(&r, namespace); run.limited {
				run.left.spend(work)
			}
		} else if failure = run.runTest(&r, namespace, run.now); failure == "" {
			notes = run.routeNotes(func() ([]note, error) { return run.testNotes(namespace, t, run.leftForNotes) })
		}
		if failure != "" {
			code = spec.CodeTestFailed
		}
		run.add(r, note{code, failure, strings.Join(r.Decision.Hints, "; ")}, notes)
	}
	return true
}

func (run *testRun) statements() bool {
	a, namespace := run.doc.GetAssertion(), run.doc.Ref().Namespace
	for i, st := range slices.Concat(a.GetNever(), a.GetAlways()) {
		if !run.selected(run.doc, spec.MentionsOfStatement(namespace, st)) {
			continue
		}
		r, caveatCode := TestResult{List: "never", Index: i}, spec.CodeExceptPlaintext
		var failure note
		var caveats []string
		if i < len(a.GetNever()) {
			st = withWideParameters(st)
			failure.code, failure.message, caveats = run.never(namespace, st, run.now, run.left)
		} else {
			r, caveatCode = TestResult{List: "always", Index: i - len(a.GetNever())}, spec.CodeUndecided
			failure.code, failure.message, caveats = run.always(namespace, st, run.left)
		}
		if run.limited && run.left.left < 0 {
			return false
		}
		var notes []note
		for _, text := range caveats {
			notes = append(notes, note{code: caveatCode, message: text})
		}
		if r.List == "never" {
			notes = append(notes, run.followRewrites(namespace, st, &failure)...)
		}
		if r.List == "never" && failure.code == "" {
			notes = slices.Concat(notes, run.similarPathNotes(namespace, st, run.leftForNotes), run.gatewayNotes(namespace, st, run.leftForNotes))
		}
		if r.List == "always" && failure.code == "" && len(st.GetFrom().GetGateways()) > 0 {
			notes = append(notes, run.routeNotes(func() ([]note, error) { return run.statementNotes(namespace, st, run.leftForNotes) })...)
		}
		run.add(r, failure, notes)
	}
	return true
}

// add records a result of the current Assertion. The failure has no code if the test or statement has passed.
func (run *testRun) add(r TestResult, failure note, notes []note) {
	r.Assertion = run.doc.Key()
	locate := func(n note) spec.Problem {
		p := spec.Problem{Code: n.code, Path: fmt.Sprintf("spec.%s[%d]", r.List, r.Index), Message: n.message, Hint: n.hint, Document: r.Assertion}
		p.File, p.Line, p.Column = run.doc.At(p.Path)
		return p
	}
	if failure.code != "" {
		r.Problem = new(locate(failure))
	}
	for _, n := range notes {
		r.Notes, r.Warnings = append(r.Notes, n.message), append(r.Warnings, locate(n))
	}
	run.results = append(run.results, r)
}

// TestWarnings returns the warnings of the results that have one of the given codes.
func TestWarnings(results []TestResult, codes ...string) (out spec.Problems) {
	for _, r := range results {
		for _, w := range r.Warnings {
			if slices.Contains(codes, w.Code) {
				out = append(out, w)
			}
		}
	}
	return out
}

// TestProblems returns the problems of the failed tests and statements.
func TestProblems(results []TestResult) spec.Problems {
	var out spec.Problems
	for _, r := range results {
		if r.Problem != nil {
			out = append(out, *r.Problem)
		}
	}
	return out
}

// runTest evaluates r.Test and returns the reason it failed, or "" if it passed.
func (ix *Index) runTest(r *TestResult, namespace string, now time.Time) (failure string) {
	t := r.Test
	decisions, err := ix.decideTest(namespace, t, now)
	if err != nil {
		return err.Error()
	}
	for _, at := range decisions {
		d := at.Decision
		r.Decision, r.Exercised = d, sortedRefs(append(r.Exercised, d.Grants...))
		where := ""
		if len(decisions) > 1 {
			where = " at " + at.ref.String()
		}
		if failure := testFailure(t, namespace, d, where); failure != "" {
			return failure
		}
	}
	return ""
}

// testFailure returns the reason why a decision fails a test, or "". The last parameter is inserted after the decision.
func testFailure(t *ztv1.Test, namespace string, d Decision, where string) (failure string) {
	who := cmp.Or(t.GetAs().GetWorkload(), t.GetAs().GetGateway(), t.GetAs().GetSpiffeId())
	if u := t.GetAs().GetUser(); u != nil {
		who += " with a user from " + u.GetProvider()
	}
	if got := verdict(d); got != t.GetWant() {
		return fmt.Sprintf("%s from %s: got %s (%s)%s, want %s", t.GetRequest(), who, got, d.Reason, where, t.GetWant())
	}
	if by := t.GetBy(); by != "" {
		want, err := spec.ParseRef(by, namespace)
		if err != nil {
			return err.Error()
		}
		if !slices.Contains(d.Grants, want) {
			return fmt.Sprintf("%s from %s is allowed by %s%s, not by %s", t.GetRequest(), who, reasons(d), where, want)
		}
	}
	return ""
}

func verdict(d Decision) string {
	if d.Allowed {
		return "allow"
	}
	return "deny"
}

func reasons(d Decision) string {
	if len(d.Grants) == 0 {
		return d.Reason
	}
	return shortList(stringsOf(d.Grants, spec.Ref.String))
}

// UntestedGrants returns a sorted list of the enforced grants in docs that no passing test exercises. The
// "never" and "always" statements do not count as coverage, because they apply to sets of grants and do not
// name any grant. The result omits grants with onRequest, which allow no request that a test could send, and their copies.
func UntestedGrants(results []TestResult, docs []*spec.Document) []spec.Key {
	tested := map[spec.Ref]bool{}
	for _, r := range results {
		if r.Problem == nil {
			for _, g := range r.Exercised {
				tested[g] = true
			}
		}
	}
	var out []spec.Key
	for _, d := range docs {
		if g := d.GetGrant(); g != nil && g.GetMode() != "shadow" && g.GetOnRequest() == nil && g.GetApproval() == nil && !tested[d.Ref()] {
			out = append(out, d.Key())
		}
	}
	slices.SortFunc(out, spec.Key.Compare)
	return out
}

// effort limits the work spent on checking the Assertion statements of one namespace. Without a limit, one
// namespace's expensive statements could occupy the leader's CPUs and delay everyone else's changes.
type effort struct{ left int }

// These constants are measured in units of effort. One unit is one rule examined for one caller or port. A
// server performs about a million units in one to two seconds.
const (
	maxEffort    = 1_000_000
	effortOfTest = 8
)

// A search among rules with except entries is measured in steps. The unit for examining a rule includes a small search.
const (
	stepsPerEffort = 32
	includedSteps  = 1 << 15
)

var errEffort = errors.New("the assertion statements in this namespace cover too many callers and ports to " +
	"check; narrow the statements, or move them to the \"mesh\" namespace")

// newEffort returns the work limit for a namespace. The "mesh" namespace has no limit, because only
// administrators can write to it.
func newEffort(namespace string) *effort {
	if namespace == spec.MeshNamespace {
		return &effort{math.MaxInt}
	}
	return &effort{maxEffort}
}

// budget returns the steps that one search may take.
func (e *effort) budget() mdd.Budget {
	return mdd.Budget(min(e.left, maxPortSteps/stepsPerEffort)*stepsPerEffort + includedSteps + stepsPerEffort)
}

// outside returns a request that is in r but in none of the others, and spends the steps of the search.
func (e *effort) outside(r Requests, others []Requests) (request Request, found bool, err error) {
	budget := e.budget()
	granted := budget
	request, found, err = search{budget: &budget, atOnce: defaultDiffLimits.manyGrants}.outside(r, others)
	if !e.spendSteps(granted - budget) {
		return Request{}, false, errEffort
	}
	return request, found, err
}

// spendSteps is like spend, for the steps that a search took.
func (e *effort) spendSteps(steps mdd.Budget) bool {
	return e.spend(max(int(steps)-includedSteps, 0) / stepsPerEffort)
}

// spend consumes n units of effort and reports whether the work is still within the limit.
func (e *effort) spend(n int) bool {
	e.left = max(e.left-n, -1)
	return e.left >= 0
}
