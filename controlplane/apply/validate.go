package apply

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/internal/mergehint"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// validateFiles validates files against a state. It checks quotas, references, names, and Assertions, and
// compiles the affected workloads. A problem rejects the change only if it is in a namespace that the change
// targets or in the "mesh" namespace (see view.Change.Binds). Other problems become warnings.
//
// A shadow proposal is a change that proxies evaluate but do not enforce. It is validated like an enforced
// change, except that failing Assertions are only warnings, because the purpose of a shadow proposal is to
// find such failures.
func (a *Applier) validateFiles(v validation, st *state.State, f parsedFiles) (*plan, error) {
	old, err := a.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	now := a.cfg.Now()
	puts, deletes := f.diff(st, old, now)
	if problems := f.overQuota(st, old, puts, now); len(problems) > 0 && !f.derivation.withdrawal {
		return nil, apierr.Invalid(spec.Join(f.problems, problems))
	}
	c := view.Change{Puts: documentsOf(puts), Deletes: deletes, Written: f.docs, Namespaces: f.namespaces, Stop: v.stop, Exempt: f.exempt()}
	next, problems, warnings := old.Apply(c)
	if f.restored { // do not reject a rollback because of references to documents that others have since removed
		problems, warnings = nil, spec.Join(problems, warnings)
	} else if f.cluster == "" {
		problems = mergehint.Add(problems, f.docs, deletes)
	}
	opened, stillOpen := newOpenings(old, next, c, f)
	if problems = spec.Join(f.problems, problems, opened, f.derivationProblems(old), unavailableNames(st, old, f.docs, now), f.ofOtherOwners(old, next), f.takenAudiences(old, next)); len(problems) > 0 {
		return nil, apierr.Invalid(problems)
	}
	broken, stale, undecided := checkAssertions(old, next, c, f, now)
	binding := slices.DeleteFunc(slices.Clone(broken), func(p spec.Problem) bool { return !c.Binds(p.Document.Namespace) })
	if len(binding) > 0 && !f.shadow && !f.derivation.withdrawal {
		return nil, apierr.Invalid(binding)
	}
	p, nearQuota, err := a.buildPlanWithinQuota(v, st, f, old, next, puts, deletes)
	if err != nil {
		return nil, err
	}
	p.warnings = apierr.Problems(spec.Join(f.taken(old, next), withOwner(c, warnings), withOwner(c, broken), stillOpen, stale, undecided, withoutAddress(st, p, puts, now), blockedAddresses(next, puts), terminationWarnings(old, next, puts),
		p.lint(v.stop, withoutExpired(next, now), f), f.locate(next, next.Index.ExistingLoginWarnings(old.Index, p.changed)), a.newGaps(st, old, next, f, now),
		a.routeWarnings(st, old, next, f), nearQuota))
	if len(deletes) > 0 || f.restored { // the author of an edit sees its effect in the files, but a rollback has no files
		p.losses = a.losses(v.stop, st, p)
	}
	if f.source != nil && !f.merge {
		p.leftBehind = namingOf(st).leftBehindBy(f.source, next)
		if a.cfg.Readable(state.AppliedFiles) == nil {
			p.files = f.source
		}
	}
	if f.shadow {
		p.proposal = proposalOf(next, f.namespaces)
		return p, compilesInShadow(v.stop, withoutExpired(old, now), withoutExpired(next, now), p)
	}
	if f.cluster == "" { // the status of an object would keep the warnings
		p.drains = func() []*ztv1.Problem { return a.drainWarnings(v.stop, p) }
	}
	for _, ns := range slices.Sorted(maps.Keys(f.namespaces)) {
		// Applying a namespace normally ends its shadow proposal. However, every new leader automatically
		// reapplies the objects of each Kubernetes cluster, and a leader change should not end a proposal. An
		// apply from a Kubernetes cluster therefore ends the shadow proposal only if it actually changes the
		// namespace.
		if _, ok := st.Proposal(ns); ok && (f.cluster == "" || p.namespaces()[ns] && !f.onlyDerived()) {
			p.ends = append(p.ends, ns)
		}
	}
	return p, nil
}

// newOpenings returns the problems of a change that lets a gateway into a Segment without the consent of "mesh". They
// also reject a rollback. They are only warnings if an admin changes a Segment, or if the grant is in a namespace that
// the change does not target, because a grant must not block the owner of a Segment or a gateway. A derived route can
// lead to any namespace, so it is rejected wherever the grant is.
func newOpenings(old, next *view.View, c view.Change, f parsedFiles) (rejected, warned spec.Problems) {
	changesSegment := slices.ContainsFunc(c.Puts, func(d *spec.Document) bool { return d.GetSegment() != nil })
	for _, p := range f.locate(next, next.Index.NewOpenings(old.Index)) {
		if changesSegment || f.derivation.withdrawal || !c.Binds(p.Document.Namespace) && !f.derivation.allowed {
			p.Code, p.Message = spec.WarnSegmentGateway, p.Message+"; the access stays in effect"
			warned = append(warned, p)
		} else {
			rejected = append(rejected, p)
		}
	}
	return rejected, warned
}

// withOwner returns a copy of the problems in which each non-blocking problem has a hint about who must fix
// it.
func withOwner(c view.Change, problems spec.Problems) spec.Problems {
	out := slices.Clone(problems)
	for i := range out {
		if ns := out[i].Document.Namespace; !c.Binds(ns) {
			out[i].Hint = fmt.Sprintf("Your change causes this problem, but you can still apply the change. The "+
				"owners of namespace %s must fix the affected document.", ns)
		}
	}
	return out
}

// unavailableNames returns a problem for each document whose name is currently reserved.
func unavailableNames(st *state.State, old *view.View, docs []*spec.Document, now time.Time) spec.Problems {
	var out spec.Problems
	for _, d := range docs {
		before, exists := old.Document(d.Key())
		if exists && before.IsApproval() {
			out = append(out, problemAt(d, "metadata.name", spec.CodeOperatorBlock,
				fmt.Sprintf("%s was created by the approval of an access request", d.Key()), "choose another name"))
		} else if exists && heldByOperator(before, now) {
			out = append(out, problemAt(d, "metadata.name", spec.CodeOperatorBlock,
				fmt.Sprintf("%s was created with \"ztctl block\" and is still active", d.Key()), "run \"ztctl unblock\" to remove the Block, or choose another name"))
		}
		out = append(out, tombstonedGateways(st, old, d, now)...)
		if !exists && spec.HasInstances(d.GetKind()) {
			if other, taken := old.Workload(d.Ref()); taken && other.GetKind() != d.GetKind() && hasInstances(st)(d.Ref()) {
				out = append(out, problemAt(d, "metadata.name", spec.CodeNameReserved,
					fmt.Sprintf("the instances of %s have certificates for the same identity", other.Key()), "choose another name"))
			} else if p, closed := tombstonedName(st, old, d, now); closed {
				out = append(out, p)
			}
		}
	}
	return out
}

// problemAt returns a problem located at a field path in a document.
func problemAt(d *spec.Document, path, code, message, hint string) spec.Problem {
	p := spec.Problem{Code: code, Path: path, Message: message, Hint: hint, Document: d.Key()}
	p.File, p.Line, p.Column = d.At(path)
	return p
}

// checkAssertions runs the tests and statements that a change may affect. It returns three lists:
//   - broken: new failures, plus any failure in an Assertion that the change adds or modifies
//   - stale: existing failures, which do not block the change
//   - undecided: the caveats of tests and statements that pass. Those about routes and similar paths are listed only if they are new,
//     because most changes behind a shared gateway rerun the tests of all its namespaces.
//
// Like "ztctl test", it ignores Blocks created by "ztctl block", so that an operator's emergency Block does
// not cause a change to be rejected.
func checkAssertions(old, next *view.View, c view.Change, f parsedFiles, now time.Time) (broken, stale, undecided spec.Problems) {
	old, next = withoutOperator(old), withoutOperator(next)
	touch, written := old.Impact(next, c), f.byKey()
	binding, others := touch.Assertions()
	for i, a := range binding {
		if w, ok := written[a.Key()]; ok {
			binding[i] = w
		}
		written[a.Key()] = binding[i]
	}
	results := policy.RunSomeTests(next.Index, binding, now, touch.Alters, 0)
	effort := policy.QuickEffort
	if c.Namespaces[spec.MeshNamespace] {
		effort *= 50 // changes to the mesh namespace are rare and affect everyone
	}
	theirs := policy.RunSomeTests(next.Index, others, now, touch.Alters, effort)
	compare := func(assertions []*spec.Document, results []policy.TestResult, effort int) (fresh, known spec.Problems) {
		found := failuresAndRouteNotes(results)
		assertions = slices.DeleteFunc(assertions, func(a *spec.Document) bool {
			return touch.Writes(a) || !slices.ContainsFunc(found, func(p spec.Problem) bool { return p.Document == a.Key() })
		})
		return newFailures(failuresAndRouteNotes(policy.RunSomeTests(old.Index, assertions, now, touch.Alters, effort)), found)
	}
	undecided = append(policy.TestWarnings(results, spec.CodeUndecided), policy.TestWarnings(slices.Concat(results, theirs), spec.CodeExceptPlaintext, spec.CodeExceptGateway)...)
	fresh, stale := compare(binding, results, 0)
	warned, _ := compare(others, theirs, effort)
	var notes spec.Problems
	for _, p := range append(fresh, warned...) {
		if !isRouteNote(p) {
			broken = append(broken, p)
		} else if len(notes) < maxRouteNotes {
			notes = append(notes, p)
		}
	}
	return broken, slices.DeleteFunc(stale, isRouteNote), append(undecided, notes...)
}

// maxRouteNotes limits the warnings about routes in a response, because removing one route can affect thousands of tests.
const maxRouteNotes = 20

func failuresAndRouteNotes(results []policy.TestResult) spec.Problems {
	return append(policy.TestProblems(results), policy.TestWarnings(results, spec.CodeRouteDiffers, spec.CodeExceptSimilar)...)
}

func isRouteNote(p spec.Problem) bool {
	return p.Code == spec.CodeRouteDiffers || p.Code == spec.CodeExceptSimilar
}

// newFailures separates new failures from those that already occurred with the same message.
func newFailures(before, now spec.Problems) (fresh, known spec.Problems) {
	type failure struct {
		document      spec.Key
		path, message string
	}
	had := map[failure]bool{}
	for _, p := range before {
		had[failure{p.Document, p.Path, p.Message}] = true
	}
	for _, p := range now {
		if had[failure{p.Document, p.Path, p.Message}] {
			known = append(known, p)
		} else {
			fresh = append(fresh, p)
		}
	}
	return fresh, known
}

// withoutOperator returns a view without the Blocks created by "ztctl block".
func withoutOperator(v *view.View) *view.View {
	var blocks []spec.Key
	for b := range v.OfKind(spec.KindBlock) {
		if b.ByOperator() {
			blocks = append(blocks, b.Key())
		}
	}
	if len(blocks) == 0 {
		return v
	}
	return v.With(nil, blocks)
}

// proposalOf returns a shadow proposal with the documents of the given namespaces. It omits Blocks created by
// "ztctl block" and derived documents, which apply independently of proposals.
func proposalOf(v *view.View, namespaces map[string]bool) *logv1.Propose {
	p := &logv1.Propose{Namespaces: slices.Sorted(maps.Keys(namespaces))}
	for _, ns := range p.Namespaces {
		for d := range v.OfNamespace(ns) {
			if !d.ByOperator() && !d.IsDerived() {
				p.Puts = append(p.Puts, &logv1.Put{Key: logKey(d.Key()), Document: spec.Canonical(d)})
			}
		}
	}
	slices.SortFunc(p.Puts, func(a, b *logv1.Put) int { return view.KeyOf(a.Key).Compare(view.KeyOf(b.Key)) })
	return p
}

// compilesInShadow returns an error if a shadow proposal would produce an invalid or too large proxy configuration for any
// workload that it affects.
func compilesInShadow(stop policy.Stop, enforced, proposed *view.View, p *plan) error {
	batch := compile.NewBatch(enforced.Index, proposed.Index, nil, parallel.NewMemo())
	for _, ref := range p.compiled {
		if stop.Stopped() {
			break
		}
		if _, ok := enforced.Index.Workload(ref); !ok {
			continue // the workload has no proxies yet
		}
		c, err := batch.Workload(ref)
		if err != nil {
			return notCompiled(&view.CompileError{Workload: ref, Err: err})
		}
		if err := checkShadow(c, enforced.Mesh(), p.proposal.Namespaces); err != nil {
			return err
		}
	}
	return nil
}
