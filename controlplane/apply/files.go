package apply

import (
	"bytes"
	"maps"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/parallel"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// chunk is how many documents are worth a further processor.
const chunk = 64

// parsedFiles holds the documents in the files of a request.
type parsedFiles struct {
	docs       []*spec.Document
	canonical  [][]byte        // of docs
	problems   spec.Problems   // of reading the files
	namespaces map[string]bool // of docs
	merge      bool            // remove nothing
	shadow     bool            // propose
	restored   bool            // by a rollback: the documents were all valid once, as they are
	source     *logv1.AppliedFiles
	cluster    string // the Kubernetes cluster whose objects they are; empty: an admin sends them
}

// parse reads the files of a request.
func parse(req *ztv1.ApplyRequest) parsedFiles {
	files := make([]spec.File, 0, len(req.Files))
	for _, f := range req.Files {
		files = append(files, spec.File{Name: f.GetName(), Content: f.GetContent()})
	}
	f := parsedFiles{namespaces: map[string]bool{}, merge: req.Merge, shadow: req.Shadow}
	f.docs, f.problems = spec.ParseBy(files, parallel.Each)
	f.canonical = canonicalOf(f.docs)
	for _, d := range f.docs {
		f.namespaces[d.Key().Namespace] = true
	}
	if len(f.docs) > 0 {
		f.source = &logv1.AppliedFiles{Source: req.Source, Namespaces: slices.Sorted(maps.Keys(f.namespaces))}
	}
	return f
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

// byKey returns the documents, which know their places in the files.
func (f parsedFiles) byKey() map[spec.Key]*spec.Document {
	out := make(map[spec.Key]*spec.Document, len(f.docs))
	for _, d := range f.docs {
		out[d.Key()] = d
	}
	return out
}

// put is a document to write, and its canonical form.
type put struct {
	*spec.Document
	canonical []byte
}

// diff returns what the files change. They are all that there is of every namespace that they name,
// unless they are merged in.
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
				if k := d.Key(); !wanted[k] && !heldByOperator(d, now) {
					deletes = append(deletes, k)
				}
			}
		}
	}
	slices.SortFunc(puts, func(a, b put) int { return a.Key().Compare(b.Key()) })
	slices.SortFunc(deletes, spec.Key.Compare)
	return puts, deletes
}

// isStored reports whether a document is stored as it is now. Another version may have written the
// same document as other bytes.
func isStored(st *state.State, old *view.View, k spec.Key, canonical []byte) bool {
	stored, ok := st.Document(state.Key(k))
	if !ok || bytes.Equal(stored.Bytes, canonical) {
		return ok
	}
	before, ok := old.Document(k)
	return ok && bytes.Equal(spec.Canonical(before), canonical)
}

// heldByOperator reports whether a document is a Block that `ztctl block` wrote and that has not ended:
// no file changes it.
func heldByOperator(d *spec.Document, now time.Time) bool {
	until := d.GetBlock().GetUntil()
	return d.ByOperator() && (until == nil || until.AsTime().After(now))
}
