package apply

import (
	"bytes"
	"context"
	"maps"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// chunk is the minimum number of documents that justifies using an additional CPU.
const chunk = 64

// parsedFiles holds the documents parsed from a request's files.
type parsedFiles struct {
	docs       []*spec.Document
	canonical  [][]byte        // derived from docs
	problems   spec.Problems   // problems found while parsing
	namespaces map[string]bool // derived from docs
	merge      bool            // do not remove any documents
	shadow     bool            // store the documents as a proposal instead of enforcing them
	restored   bool            // the documents come from a rollback, so they were valid at one time
	source     *logv1.AppliedFiles
	cluster    string // the Kubernetes cluster that the documents come from; empty if an admin sent them
	derivation derivation
}

// parse parses the files of a request. It returns an error only if ctx is done.
func parse(ctx context.Context, by Author, req *ztv1.ApplyRequest) (parsedFiles, error) {
	files := make([]spec.File, 0, len(req.Files))
	for _, f := range req.Files {
		files = append(files, spec.File{Name: f.GetName(), Content: f.GetContent()})
	}
	f := parsedFiles{namespaces: map[string]bool{}, merge: req.Merge, shadow: req.Shadow}
	f.docs, f.problems = spec.ParseBy(files, func(n int, do func(i int)) {
		parallel.Each(n, func(i int) {
			if ctx.Err() == nil {
				do(i)
			}
		})
	})
	if err := ctx.Err(); err != nil {
		return f, err
	}
	// An exported document still names the cluster that wrote it. That cluster would treat the document as its own, and
	// delete it for lack of a matching object.
	if _, fromCluster := by.(ClusterAuthor); !fromCluster && !req.Shadow {
		for _, d := range f.docs {
			delete(d.GetMetadata().GetAnnotations(), spec.OriginAnnotation)
		}
	}
	f.canonical = canonicalOf(f.docs)
	for _, d := range f.docs {
		f.namespaces[d.Key().Namespace] = true
	}
	if len(f.docs) > 0 {
		f.source = &logv1.AppliedFiles{Source: req.Source, Namespaces: slices.Sorted(maps.Keys(f.namespaces))}
	}
	return f, nil
}

func canonicalOf(docs []*spec.Document) [][]byte {
	out := make([][]byte, len(docs))
	parallel.Chunks(len(docs), chunk, func(from, to int) {
		for i := from; i < to; i++ {
			out[i] = spec.Canonical(docs[i])
		}
	})
	return out
}

// byKey returns the documents by key. The documents include their file positions.
func (f parsedFiles) byKey() map[spec.Key]*spec.Document {
	out := make(map[spec.Key]*spec.Document, len(f.docs))
	for _, d := range f.docs {
		out[d.Key()] = d
	}
	return out
}

// A put holds a document to be written, together with the document's canonical form.
type put struct {
	*spec.Document
	canonical []byte
}

// diff returns the documents that the files add, change, or remove. Unless the merge option is set, each
// namespace that appears in the files is replaced entirely.
func (f parsedFiles) diff(st *state.State, old *view.View, now time.Time) (puts []put, deletes []spec.Key) {
	wanted := make(map[spec.Key]bool, len(f.docs))
	for i, d := range f.docs {
		k := d.Key()
		wanted[k] = true
		if !isStored(st, old, k, f.canonical[i]) {
			puts = append(puts, put{d, f.canonical[i]})
		}
	}
	if !f.merge {
		for ns := range f.namespaces {
			for d := range old.OfNamespace(ns) {
				if k := d.Key(); !wanted[k] && !heldByOperator(d, now) && !f.keepsDerived(d) {
					deletes = append(deletes, k)
				}
			}
		}
	}
	deletes = append(deletes, f.derivedDeletes(old)...)
	deletes = append(deletes, orphanedCopies(old, f.namespaces, puts, deletes)...)
	slices.SortFunc(puts, func(a, b put) int { return a.Key().Compare(b.Key()) })
	slices.SortFunc(deletes, spec.Key.Compare)
	return puts, deletes
}

// isStored reports whether an identical document is already stored. If the stored bytes differ from the given
// encoding, isStored re-encodes the stored document and compares again, because another ztmesh version may
// have encoded the same document differently.
func isStored(st *state.State, old *view.View, k spec.Key, canonical []byte) bool {
	stored, ok := st.Document(state.Key(k))
	if !ok || bytes.Equal(stored.Bytes, canonical) {
		return ok
	}
	before, ok := old.Document(k)
	return ok && bytes.Equal(spec.Canonical(before), canonical)
}

// heldByOperator reports whether a document is an unexpired Block created by "ztctl block", or a
// grant created by an approval, which the leader deletes when it expires. Applying files never changes such a document.
func heldByOperator(d *spec.Document, now time.Time) bool {
	return d.IsApproval() || d.HeldAt(now)
}
