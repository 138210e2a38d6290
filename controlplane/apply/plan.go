package apply

import (
	"errors"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// plan is a validated change, ready to be proposed.
type plan struct {
	on        *state.State // the state that the plan builds on
	old, next *view.View   // the documents before and after the change
	at        time.Time    // the time at which the plan was built

	// The rebase function returns the equivalent plan for a newer state. It runs while Blocks are locked out, so
	// it must be quick. See submission.rebase for the states that it is called with.
	rebase func(*state.State) (*plan, error)

	puts    []*logv1.Put
	deletes []*logv1.Key
	// These fields list the deleted workloads. The instances of a suspended workload resume if the workload
	// is added back. The name of a retired workload cannot be reused until the workload's certificates
	// expire.
	suspended, retired []*logv1.Retired
	ends               []string            // namespaces whose shadow proposal the change ends
	proposal           *logv1.Propose      // if set, a shadow proposal that is submitted instead of the fields above
	files              *logv1.AppliedFiles // the files that the change came from; nil if there are none
	format             uint32              // the log format needed to read puts; 0 if every version can read them

	checks []*logv1.CredentialCheck // see credentialChecks
	access *logv1.AccessDecision    // the approval or revocation that the change carries out, if any

	changed []spec.Key // the keys of puts and deletes

	// These fields list workloads. They are empty if the plan changes only Blocks.
	touched      []spec.Ref // workloads whose configuration may differ
	compiled     []spec.Ref // workloads that the latest validation compiled
	reconfigured []spec.Ref // workloads that have instances and whose configuration differs; sorted

	targets []spec.Ref // the external services that the touched gateways serve differently

	configs *view.Compiled // the configurations that the latest validation compiled; may be nil

	// The remaining fields are returned to the caller.
	removed    []*ztv1.RemovedInstance // instances of the deleted workloads
	resumed    []*ztv1.InstanceRef     // instances of the workloads that are added back
	warnings   []*ztv1.Problem
	drains     func() []*ztv1.Problem // further warnings, which no other request should wait for; may be nil
	losses     []*ztv1.Loss
	leftBehind []*ztv1.LeftBehind
}

// empty reports whether there is nothing to propose.
func (p *plan) empty() bool { return len(p.changed)+len(p.ends) == 0 && p.proposal == nil }

// namespaces returns the namespaces whose documents the plan changes.
func (p *plan) namespaces() map[string]bool {
	out := map[string]bool{}
	for _, k := range p.changed {
		out[k.Namespace] = true
	}
	return out
}

// buildPlan returns the plan that transforms the old view into the next view by writing and deleting the
// given documents. It compiles every workload that the change touches, unless the change consists only of
// Blocks. A valid Block always compiles, and a single Block can touch every workload in the mesh.
func (a *Applier) buildPlan(v validation, st *state.State, old, next *view.View, puts []put, deletes []spec.Key) (*plan, error) {
	p := &plan{on: st, old: old, next: next, at: a.cfg.Now()}
	if err := a.setChanges(p, puts, deletes); err != nil {
		return nil, err
	}
	if onlyBlocks(p.changed) {
		return p, nil
	}
	p.configs = view.NewCompiled(next, p.at)
	p.configs.Inspect = v.inspect
	old, next = withoutExpired(old, p.at), withoutExpired(next, p.at)
	if others, ok := p.changedSince(v.prior); ok {
		// Any workload that the other changes do not touch has the configuration that was compiled before. A
		// gate only lists declared callers, so a difference in gates cannot make a workload fail to compile.
		p.compiled = next.Index.TouchedBeyondGates(withoutExpired(v.prior.next, p.at).Index, others, v.stop)
		p.touched, p.targets = v.prior.touched, v.prior.targets
		p.reconfigured = slices.DeleteFunc(slices.Clone(v.prior.reconfigured), func(ref spec.Ref) bool {
			_, again := slices.BinarySearchFunc(p.compiled, ref, spec.Ref.Compare)
			return again
		})
	} else {
		p.touched = next.Index.TouchedUnless(old.Index, p.changed, v.stop)
		p.compiled, p.targets = p.touched, next.Index.TouchedTargets(old.Index, p.touched, v.stop)
	}
	resumed, enrolled := p.resumedByWorkload(), hasInstances(st)
	refs, err := p.configs.Affected(old, next, p.compiled, func(ref spec.Ref) bool { return len(resumed[ref]) > 0 || enrolled(ref) }, v.stop)
	if p.configs.Inspect = nil; err != nil { // the configurations outlive the request
		return nil, notCompiled(err)
	}
	p.reconfigured = append(p.reconfigured, refs...)
	slices.SortFunc(p.reconfigured, spec.Ref.Compare)
	return p, nil
}

// setChanges sets the documents that a plan writes and deletes, and the resulting changes to instances.
func (a *Applier) setChanges(p *plan, puts []put, deletes []spec.Key) (err error) {
	if p.format, err = a.formatOf(p.next.Index, puts); err != nil {
		return err
	}
	p.changed = make([]spec.Key, 0, len(puts)+len(deletes))
	p.puts, p.deletes, p.suspended, p.retired, p.removed, p.resumed = nil, nil, nil, nil, nil, nil
	now := a.cfg.Now()
	for _, d := range puts {
		k := d.Key()
		p.changed = append(p.changed, k)
		p.puts = append(p.puts, &logv1.Put{Key: logKey(k), Document: d.canonical})
		if _, exists := p.old.Document(k); !exists && spec.HasInstances(k.Kind) {
			p.resume(p.on, d.Ref(), now)
		}
	}
	p.changed = append(p.changed, deletes...)
	var removed []spec.Ref
	for _, k := range deletes {
		p.deletes = append(p.deletes, logKey(k))
		if spec.HasInstances(k.Kind) {
			removed = append(removed, spec.Ref{Namespace: k.Namespace, Name: k.Name})
		}
	}
	for _, d := range gatewaysOnlyIn(p.next, p.old) {
		p.resume(p.on, d.Ref(), now)
	}
	for _, d := range gatewaysOnlyIn(p.old, p.next) {
		removed = append(removed, d.Ref())
	}
	if len(removed) > 0 {
		p.remove(p.on, withoutExpired(p.old, now).Index, removed, now, a.cfg.Readable(state.InstanceStates) == nil)
	}
	return nil
}

// changedSince returns the documents, apart from Blocks, that other requests have changed since an earlier plan
// for the same request. It returns false if there is no earlier plan or the two plans are not comparable.
func (p *plan) changedSince(prior *plan) (others []spec.Key, ok bool) {
	notBlocks := func(keys []spec.Key) []spec.Key { return slices.DeleteFunc(slices.Clone(keys), isBlock) }
	if prior == nil || !slices.Equal(notBlocks(prior.changed), notBlocks(p.changed)) {
		return nil, false
	}
	others = notBlocks(changedBetween(prior.on, p.on))
	own := p.namespaces()
	return others, !slices.ContainsFunc(others, func(k spec.Key) bool { return own[k.Namespace] })
}

// affectedInstances returns the instances whose configuration the plan changes. For a plan that changes only
// Blocks, the method does all of the work itself, so that the work can be done after the Blocks are committed.
func (p *plan) affectedInstances() (out []*ztv1.InstanceRef) {
	if onlyBlocks(p.changed) {
		old, next := withoutExpired(p.old, p.at), withoutExpired(p.next, p.at)
		return withInstanceBlocks(instancesOf(p.on, next.Index.TouchedByBlocks(old.Index, p.changed, hasInstances(p.on))), p.on, old.Index, next.Index)
	}
	resumed := p.resumedByWorkload()
	for _, ref := range p.reconfigured {
		out = append(append(out, instancesOf(p.on, []spec.Ref{ref})...), resumed[ref]...)
	}
	return out
}

func (p *plan) resumedByWorkload() map[spec.Ref][]*ztv1.InstanceRef {
	out := map[spec.Ref][]*ztv1.InstanceRef{}
	for _, i := range p.resumed {
		ref, _ := spec.ParseRef(i.Workload, "")
		out[ref] = append(out[ref], i)
	}
	return out
}

// lint returns lint warnings for the documents that the plan writes, and for the workloads and services that
// the plan affects. It reports only on the namespaces that appear in the files.
func (p *plan) lint(stop policy.Stop, v *view.View, f parsedFiles) spec.Problems {
	warnings := v.Index.LintUnless(append(p.affectedKeys(v, f.namespaces), f.loginKeys()...), stop)
	for namespace := range f.namespaces { // an upgrade or another namespace's change can cause these in unchanged documents
		warnings = append(warnings, v.Index.LintConsent(namespace)...)
	}
	return append(f.locate(v, warnings), v.Index.LintProtections(f.docs)...)
}

// locate returns warnings as problems, with the positions of the documents that are in the files.
func (f parsedFiles) locate(v *view.View, warnings []policy.Warning) (out spec.Problems) {
	if len(warnings) == 0 {
		return nil
	}
	written := f.byKey()
	for _, w := range warnings {
		d, ok := written[w.Key]
		if !ok {
			d, ok = v.Document(w.Key)
		}
		if ok {
			out = append(out, problemAt(d, w.Path, w.Code, w.Message, w.Hint))
		}
	}
	return out
}

// affectedKeys returns the sorted keys of the following, limited to the given namespaces:
//   - documents that the plan writes
//   - workloads whose configuration may change, and the routes that lead to them
//   - the routes and the grants for the external services that a gateway serves differently
//   - services that a changed grant targets
func (p *plan) affectedKeys(v *view.View, namespaces map[string]bool) []spec.Key {
	keys := slices.Concat(p.changed, v.Index.RoutesTo(slices.Concat(p.touched, p.targets)), v.Index.GatewayGrantsTo(p.targets), v.Index.ServiceRoutesTo(p.touched))
	for _, ref := range p.touched {
		keys = append(keys, spec.Key{Kind: spec.KindWorkload, Namespace: ref.Namespace, Name: ref.Name})
	}
	for _, k := range p.changed {
		if g, ok := v.Document(k); ok && k.Kind == spec.KindGrant {
			for _, m := range spec.Mentions(g) {
				if ref, err := spec.ParseRef(m.Name, ""); err == nil && m.What == spec.MentionName {
					keys = append(keys, spec.Key{Kind: spec.KindService, Namespace: ref.Namespace, Name: ref.Name})
				}
			}
		}
	}
	keys = slices.DeleteFunc(keys, func(k spec.Key) bool { return !namespaces[k.Namespace] })
	slices.SortFunc(keys, spec.Key.Compare)
	return slices.Compact(keys)
}

// withoutExpired returns a view without the Blocks and Exceptions that have expired by the given time.
// Package compile requires such a view.
func withoutExpired(v *view.View, now time.Time) *view.View {
	ix, ended := v.Index.WithoutExpired(now)
	if len(ended) == 0 {
		return v
	}
	next := v.With(nil, slices.DeleteFunc(ended, func(k spec.Key) bool { return k.Kind == spec.KindGrant }))
	next.Index = ix // expired grants stay, but in their changed form
	return next
}

// notCompiled converts a compiler error to a validation error that rejects the change.
func notCompiled(err error) error {
	var failed *view.CompileError
	if errors.As(err, &failed) {
		return apierr.Invalid(spec.Problems{failed.Problem()})
	}
	return err
}

func documentsOf(puts []put) []*spec.Document {
	out := make([]*spec.Document, len(puts))
	for i, p := range puts {
		out[i] = p.Document
	}
	return out
}

func logKey(k spec.Key) *logv1.Key {
	return &logv1.Key{Kind: k.Kind, Namespace: k.Namespace, Name: k.Name}
}

// hasInstances returns a function that reports whether a workload has enrolled instances in st.
func hasInstances(st *state.State) func(spec.Ref) bool {
	return func(ref spec.Ref) bool {
		for range st.InstancesOf(ref.String()) {
			return true
		}
		return false
	}
}

// instancesOf returns the enrolled instances of workloads, sorted.
func instancesOf(st *state.State, refs []spec.Ref) []*ztv1.InstanceRef {
	var out []*ztv1.InstanceRef
	for _, ref := range refs {
		for i := range st.InstancesOf(ref.String()) {
			out = append(out, &ztv1.InstanceRef{Instance: i.Id, Workload: i.Workload})
		}
	}
	return out
}
