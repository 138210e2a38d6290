// Package view decodes and indexes the documents in a state. A state stores documents as bytes, while package
// policy needs them decoded. Package apply and the reconcile loop both read documents through this package,
// so they always agree.
//
// A View is immutable. Each new View is derived from an earlier one, at a cost that depends on the size of
// the change.
//
// Porting from release 8df4afc: Cache.Keep is Cache.Add, and View.Apply replaces View.Check and View.Sound.
package view

import (
	"fmt"
	"iter"
	"slices"
	"sync/atomic"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/internal/quota"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	"github.com/ztmesh/ztmesh/internal/util/radix"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// View holds the documents of one revision and their index.
type View struct {
	Index   *policy.Index
	docs    *radix.Tree[*spec.Document]
	tallies *radix.Tree[quota.Tally] // by namespace
	// The mentions field indexes the references between the view's documents. It is nil until first use.
	mentions atomic.Pointer[mentions]
	consent  atomic.Pointer[consentWarnings] // the last result of ConsentWarnings
}

type consentWarnings struct {
	expired int // the number of documents that had expired
	list    []policy.Warning
}

// ConsentWarnings returns the result of LintConsent for all namespaces at the given time. The result is cached, because
// any editor can make it expensive. The caller must not change it.
func (v *View) ConsentWarnings(now time.Time) []policy.Warning {
	ix, expired := v.Index.WithoutExpired(now)
	known := v.consent.Load()
	if known == nil || known.expired != len(expired) {
		known = &consentWarnings{len(expired), ix.LintConsent("")}
		v.consent.Store(known)
	}
	return known.list
}

// New returns an empty View.
func New(trustDomain string) *View {
	return &View{Index: policy.New(trustDomain, nil), docs: radix.New[*spec.Document](), tallies: radix.New[quota.Tally]()}
}

// With returns the view after a change.
func (v *View) With(puts []*spec.Document, deletes []spec.Key) *View {
	txn, tallies := v.docs.Txn(), changedTallies{}
	for _, d := range puts {
		tally := tallies.of(v, d.Ref().Namespace)
		tally.Add(d)
		if old, replaced := txn.Insert(radixKey(d.Key()), d); replaced {
			tally.Remove(old)
		}
	}
	for _, k := range deletes {
		if old, deleted := txn.Delete(radixKey(k)); deleted {
			tallies.of(v, k.Namespace).Remove(old)
		}
	}
	next := &View{Index: v.Index.With(puts, deletes), docs: txn.Commit(), tallies: tallies.commit(v)}
	if known := v.mentions.Load(); known != nil {
		next.mentions.Store(v.mentionsAfter(known, next, puts, deletes))
	}
	return next
}

// Document looks up a document by key.
func (v *View) Document(k spec.Key) (*spec.Document, bool) { return v.docs.Get(radixKey(k)) }

// Documents returns all documents, sorted by key. The caller may change the slice.
func (v *View) Documents() []*spec.Document {
	out := make([]*spec.Document, 0, v.docs.Len())
	for d := range v.all() {
		out = append(out, d)
	}
	return out
}

// Mesh returns the Mesh document's spec, or nil if there is none.
func (v *View) Mesh() *ztv1.Mesh {
	for d := range v.OfKind(spec.KindMesh) {
		return d.GetMesh()
	}
	return nil
}

// Workload returns the Workload or the EdgeGateway that declares an identity. See spec.Document.AsWorkload and
// spec.NetworkGateways.
func (v *View) Workload(ref spec.Ref) (*spec.Document, bool) {
	if v.Index.NetworkOfGateway(ref) != nil {
		for _, d := range spec.NetworkGateways(v.Mesh()) {
			if d.Ref() == ref {
				return d, true
			}
		}
	}
	if d, ok := v.Document(spec.Key{Kind: spec.KindWorkload, Namespace: ref.Namespace, Name: ref.Name}); ok {
		return d, true
	}
	return v.Document(spec.Key{Kind: spec.KindEdgeGateway, Namespace: ref.Namespace, Name: ref.Name})
}

// WorkloadsAndGateways returns the documents that can have instances, sorted by name within each kind.
func (v *View) WorkloadsAndGateways() iter.Seq[*spec.Document] {
	return func(yield func(*spec.Document) bool) {
		for _, kind := range []string{spec.KindWorkload, spec.KindEdgeGateway} {
			for d := range v.OfKind(kind) {
				if !yield(d) {
					return
				}
			}
		}
		slices.Values(spec.NetworkGateways(v.Mesh()))(yield)
	}
}

// ServiceAccount returns the Kubernetes service account whose pods are the instances of a workload, or false
// if there is none.
func (v *View) ServiceAccount(workload spec.Ref) (spec.ServiceAccount, bool) {
	d, ok := v.Workload(workload)
	if !ok {
		return spec.ServiceAccount{}, false
	}
	a, ok := d.ServiceAccount()
	return a, ok && spec.MaySelect(v.Mesh(), workload, a)
}

// OfKind returns the documents of a kind, sorted by key.
func (v *View) OfKind(kind string) iter.Seq[*spec.Document] {
	return under(v.docs, []byte(kind+"\x00"))
}

// has reports whether the view contains a document of a kind.
func (v *View) has(kind string) bool {
	for range v.OfKind(kind) {
		return true
	}
	return false
}

// OfNamespace returns the documents of a namespace, sorted by name within each kind.
func (v *View) OfNamespace(namespace string) iter.Seq[*spec.Document] {
	return func(yield func(*spec.Document) bool) {
		for _, kind := range spec.Kinds() {
			for d := range v.of(kind, namespace) {
				if !yield(d) {
					return
				}
			}
		}
	}
}

// The of method returns the documents of one kind in a namespace.
func (v *View) of(kind, namespace string) iter.Seq[*spec.Document] {
	return under(v.docs, []byte(kind+"\x00"+namespace+"\x00"))
}

func (v *View) all() iter.Seq[*spec.Document] { return under(v.docs, nil) }

// under returns the values of keys that begin with prefix.
func under(t *radix.Tree[*spec.Document], prefix []byte) iter.Seq[*spec.Document] {
	return func(yield func(*spec.Document) bool) {
		it := t.Root().Iterator()
		it.SeekPrefix(prefix)
		for _, d, ok := it.Next(); ok; _, d, ok = it.Next() {
			if !yield(d) {
				return
			}
		}
	}
}

// Undo returns the view as it was before revision r. v must be the view immediately after r.
func (v *View) Undo(r *logv1.Revision) (*View, error) {
	var puts []*spec.Document
	var deletes []spec.Key
	for _, c := range r.GetChanges() {
		if len(c.GetBefore()) == 0 {
			deletes = append(deletes, KeyOf(c.GetKey()))
			continue
		}
		d, err := spec.Decode(c.GetBefore())
		if err != nil {
			return nil, fmt.Errorf("revision %d: %s: %w", r.GetRevision(), KeyOf(c.GetKey()), err)
		}
		puts = append(puts, d)
	}
	return v.With(puts, deletes), nil
}

// KeyOf converts a log key to a spec.Key.
func KeyOf(k *logv1.Key) spec.Key {
	return spec.Key{Kind: k.GetKind(), Namespace: k.GetNamespace(), Name: k.GetName()}
}

func radixKey(k spec.Key) []byte {
	return []byte(k.Kind + "\x00" + k.Namespace + "\x00" + k.Name)
}

// CompileError reports that a workload's documents do not compile to a valid proxy configuration. Either this
// program has a bug, or the spec was accepted by a different version of the program.
type CompileError struct {
	Workload spec.Ref
	Err      error
}

func (e *CompileError) Error() string { return fmt.Sprintf("compile %s: %v", e.Workload, e.Err) }

// Unwrap returns the cause.
func (e *CompileError) Unwrap() error { return e.Err }

// Problem converts the error to a spec.Problem so that an apply can report it.
func (e *CompileError) Problem() spec.Problem {
	return spec.Problem{
		Code: spec.CodeNoConfig, Path: "Workload " + e.Workload.String(), Message: e.Error(),
		Hint: "this spec does not compile to a valid proxy configuration; please report this as a bug",
	}
}

// Affected returns the workloads in the "touched" list whose proxy configuration differs between the old and
// next views, in their original order. It omits any workload for which the "ask" callback returns false.
// Regardless of the callback, Affected compiles every listed workload in the next view, and returns an error
// if any of them fails to compile.
func Affected(old, next *View, touched []spec.Ref, ask func(spec.Ref) bool) ([]spec.Ref, error) {
	return AffectedUnless(old, next, touched, ask, nil)
}

// AffectedUnless is like Affected, but returns early if it is stopped.
func AffectedUnless(old, next *View, touched []spec.Ref, ask func(spec.Ref) bool, stop policy.Stop) ([]spec.Ref, error) {
	return affected(old, next, touched, ask, stop, nil)
}

func affected(old, next *View, touched []spec.Ref, ask func(spec.Ref) bool, stop policy.Stop, compiled *Compiled) ([]spec.Ref, error) {
	const worthAProcessor = 16
	differ, errs := make([]bool, len(touched)), make([]error, len(touched))
	oldBatch, nextBatch := compile.NewBatch(old.Index, nil, nil, parallel.NewMemo()), compile.NewBatch(next.Index, nil, nil, parallel.NewMemo())
	parallel.Chunks(len(touched), worthAProcessor, func(from, to int) {
		for i := from; i < to && !stop.Stopped(); i++ {
			var after *xds.Config
			after, errs[i] = next.config(nextBatch, touched[i])
			if compiled.inspect(touched[i], after); errs[i] == nil && ask(touched[i]) {
				differ[i] = oldBatch.Differs(touched[i], after)
				compiled.keep(touched[i], after)
			}
		}
	})
	var out []spec.Ref
	for i, ref := range touched {
		if errs[i] != nil {
			return nil, errs[i]
		}
		if differ[i] {
			out = append(out, ref)
		}
	}
	return out, nil
}

// config returns the configuration of a workload, or nil if the workload does not exist.
func (v *View) config(batch *compile.Batch, ref spec.Ref) (*xds.Config, error) {
	if _, ok := v.Index.Workload(ref); !ok {
		return nil, nil
	}
	c, err := batch.Workload(ref)
	if err != nil {
		return nil, &CompileError{Workload: ref, Err: err}
	}
	return c, nil
}
