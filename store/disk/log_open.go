package disk

import (
	"errors"
	"fmt"
	"path/filepath"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/internal/disk/files"
)

// OpenLog opens or creates the log in dir. It reads the whole log, typically a few thousand entries, so that
// damage is detected before this server votes.
//
// The snapshot parameter is the last index that the newest snapshot covers, or 0 if there is no snapshot. The
// segmentBytes parameter is the segment size, where 0 means 16 MiB. The fail callback is called when the log
// becomes unusable.
func OpenLog(system files.System, dir string, segmentBytes int64, snapshot uint64, fail func(error)) (_ *Log, err error) {
	if segmentBytes == 0 {
		segmentBytes = defaultSegmentBytes
	}
	l := &Log{system: system, dir: filepath.Join(dir, "log"), size: segmentBytes, fail: fail}
	if err := l.create(dir, snapshot); err != nil {
		return nil, err
	}
	if l.terms, err = openTerms(system, filepath.Join(dir, termsName)); err != nil {
		return nil, err
	}
	l.terms.halt = l.halt
	if l.acked, err = openAcked(system, filepath.Join(dir, ackedName), fail); err != nil {
		return nil, err
	}
	if l.published, err = openPublished(system, dir); err != nil {
		return nil, errors.Join(err, l.acked.close(false))
	}
	if err := l.open(snapshot); err != nil {
		return nil, errors.Join(err, l.closeSegments(), l.acked.close(false), l.published.close())
	}
	return l, nil
}

// The create method creates the files named "terms", "served" and "acked" for a new server, in that order. If
// "terms" or "acked" is missing from a directory that has been used before, data has been lost. The method
// then returns ErrDamaged instead of creating the missing file.
func (l *Log) create(dir string, snapshot uint64) error {
	if err := l.system.MakeDir(l.dir); err != nil {
		return err
	}
	names, err := l.system.List(l.dir)
	if err != nil {
		return err
	}
	terms, acked := filepath.Join(dir, termsName), filepath.Join(dir, ackedName)
	hasTerms, err := files.Exists(l.system, dir, termsName)
	if err != nil {
		return err
	}
	hasAcked, err := files.Exists(l.system, dir, ackedName)
	if err != nil {
		return err
	}
	used := len(names) > 0 || snapshot > 0
	if !hasTerms {
		if used || hasAcked {
			return fmt.Errorf("%s: %w: the file is missing", terms, ErrDamaged)
		}
		if err := createTerms(l.system, terms); err != nil {
			return err
		}
	}
	if !hasAcked {
		had, err := openTerms(l.system, terms)
		if err != nil {
			return err
		}
		if used || len(had.values) > 0 {
			return fmt.Errorf("%s: %w: the file is missing", acked, ErrDamaged)
		}
		if err := createPublished(l.system, filepath.Join(dir, publishedName)); err != nil {
			return err
		}
		if err := createAcked(l.system, acked); err != nil {
			return err
		}
	}
	return l.system.SyncDir(dir)
}

// The open method reads the log's segments and verifies that they contain all acknowledged entries. It writes
// to the disk only after that verification succeeds, so a damaged log is left unchanged.
func (l *Log) open(snapshot uint64) error {
	bad, err := l.openSegments()
	if err != nil {
		return err
	}
	// The last segment has no records if a crash interrupted the first write to it.
	n := len(l.segments)
	empty := n > 0 && len(l.segments[n-1].records) == 0
	if empty {
		n--
	}
	if n > 0 {
		l.first, l.last = l.segments[0].first, l.segments[n-1].last()
	}
	if err := l.check(bad, snapshot); err != nil {
		return err
	}
	if empty {
		if err := l.remove(n); err != nil {
			return err
		}
	}
	return l.repair(snapshot)
}

// openSegments opens all segments. If the last segment has invalid data after its last valid record, the
// string result describes the problem.
func (l *Log) openSegments() (bad string, err error) {
	names, err := l.system.List(l.dir)
	if err != nil {
		return "", err
	}
	for i, name := range names {
		first, ok := parseSegmentName(name)
		if !ok {
			return "", fmt.Errorf("%s: %w: unexpected file in the log directory", filepath.Join(l.dir, name), ErrDamaged)
		}
		s, why, err := openSegment(l.system, l.dir, name, first)
		if err != nil {
			return "", err
		}
		l.segments = append(l.segments, s)
		if why != "" {
			bad = s.name + ": " + why
		}
		if i == 0 {
			continue
		}
		if previous := l.segments[i-1]; previous.last()+1 != s.first || (len(s.records) > 0 && previous.nextSeed() != s.seed) {
			if bad == "" {
				bad = fmt.Sprintf("segment %s does not continue from segment %s", s.name, previous.name)
			}
			return "", fmt.Errorf("%w: %s", ErrDamaged, bad)
		}
	}
	return bad, nil
}

// check verifies that the log is consistent with the newest snapshot and with the last entry that this server
// acknowledged.
func (l *Log) check(bad string, snapshot uint64) error {
	acked, reach := l.acked.get(), max(l.last, snapshot)
	if bad != "" {
		bad = " (" + bad + ")"
	}
	if need := max(acked.index, acked.snapshot, l.published.index.Load()); reach < need {
		return fmt.Errorf("%s: %w: the log and snapshots end at entry %d, but this server acknowledged entries up to %d%s",
			l.dir, ErrDamaged, reach, need, bad)
	}
	if l.last > 0 && l.first > snapshot+1 {
		return fmt.Errorf("%s: %w: entries are missing: the log starts at entry %d, but the newest snapshot ends at entry %d", l.dir, ErrDamaged, l.first, snapshot)
	}
	if acked.index >= l.first && acked.index <= l.last && l.last > 0 {
		var e raft.Log
		if err := l.read(acked.index, &e); err != nil {
			return err
		}
		if e.Term != acked.term {
			return fmt.Errorf("%s: %w: entry %d has term %d, but this server acknowledged it with term %d", l.dir, ErrDamaged, acked.index, e.Term, acked.term)
		}
	}
	return nil
}

// The repair method cleans up a verified log after a crash and makes the log durable. It rewrites every entry
// after the last acknowledged entry. Those entries may not be on disk, because their fsync may have failed or
// the previous process may have exited during it.
func (l *Log) repair(snapshot uint64) error {
	if err := errors.Join(l.system.SyncDir(l.dir), l.acked.rewrite(), l.acked.raiseSnapshot(snapshot), l.published.rewrite()); err != nil {
		return err
	}
	if !l.published.known {
		l.perhapsPublished.Store(l.last)
	}
	if l.last == 0 {
		return nil
	}
	if l.last < snapshot { // The server crashed between installing a leader's snapshot and deleting the log.
		return l.deleteAll()
	}
	tail, ackedIndex := l.segments[len(l.segments)-1], l.acked.get().index
	if err := tail.clear(); err != nil {
		return err
	}
	for _, s := range l.segments {
		if s.last() > ackedIndex || s == tail {
			if err := s.rewrite(ackedIndex + 1); err != nil {
				return err
			}
		}
	}
	if l.last == ackedIndex {
		return nil
	}
	var e raft.Log
	if err := l.read(l.last, &e); err != nil {
		return err
	}
	l.acked.raise(e.Index, e.Term)
	return nil
}
