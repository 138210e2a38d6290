package state

import (
	"encoding/binary"
	"iter"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// MaxRevisions and MaxRevisionBytes limit the revision history. The byte limit counts the old and new
// content of each changed document. The newest revision is always retained.
const (
	MaxRevisions     = 1000
	MaxRevisionBytes = 256 << 20
)

// Revisions returns the retained revisions that are older than the given revision, newest first. If the
// argument is 0, it returns all retained revisions.
func (s *State) Revisions(before uint64) iter.Seq[*logv1.Revision] {
	return func(yield func(*logv1.Revision) bool) {
		it := s.history.Root().ReverseIterator()
		if before > 0 {
			it.SeekReverseLowerBound(revisionKey(before - 1))
		}
		for _, r, ok := it.Previous(); ok; _, r, ok = it.Previous() {
			if !yield(r.value) {
				return
			}
		}
	}
}

// RevisionsAfter returns the revisions that are newer than the given revision, oldest first. It also reports
// whether the history still contains all such revisions. If some have been dropped, the caller cannot catch
// up from the history and must reread the current documents.
func (s *State) RevisionsAfter(after uint64) (changes iter.Seq[*logv1.Revision], complete bool) {
	seq := func(yield func(*logv1.Revision) bool) {
		it := s.history.Root().Iterator()
		it.SeekLowerBound(revisionKey(after + 1))
		for _, r, ok := it.Next(); ok; _, r, ok = it.Next() {
			if !yield(r.value) {
				return
			}
		}
	}
	// The history drops its oldest revisions first. If the oldest retained revision is no newer than the
	// caller's revision, then no revision that the caller needs has been dropped.
	_, oldest, ok := s.history.Root().Minimum()
	return seq, after >= s.revision || ok && oldest.value.GetRevision() <= after
}

func revisionKey(revision uint64) []byte { return binary.BigEndian.AppendUint64(nil, revision) }

// record adds a revision to the history, and drops the oldest revisions if the history exceeds its limits.
func (s *State) record(r *logv1.Revision) {
	history := s.history.Txn()
	history.Insert(revisionKey(r.GetRevision()), r)
	s.historyBytes += revisionSize(r)
	n := s.history.Len() + 1
	for n > MaxRevisions || s.historyBytes > MaxRevisionBytes && n > 1 {
		k, oldest, _ := history.Root().Minimum()
		history.Delete(k)
		s.historyBytes -= revisionSize(oldest.value)
		n--
	}
	s.history = history.Commit()
}

func revisionSize(r *logv1.Revision) int {
	n := 0
	for _, c := range r.GetChanges() {
		n += len(c.GetBefore()) + len(c.GetAfter())
	}
	for _, ns := range r.GetFiles().GetNamespaces() {
		n += len(ns)
	}
	return n
}
