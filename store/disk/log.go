package disk

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/internal/disk/files"
)

// Log stores Raft's log, term and vote on disk. It verifies the checksum of everything that it reads.
//
// After a write or an fsync fails, the content of the disk is unknown, so the log stops using the disk and
// the store stops. Running out of space while creating a segment is not fatal. Nothing has been written at
// that point, so the log rejects the entries and Raft may retry them.
//
// Raft never calls StoreLogs and DeleteRange concurrently, but it may call GetLog from any goroutine.
type Log struct {
	*terms
	system    files.System
	dir       string
	size      int64 // the minimum size of a segment
	fail      func(error)
	acked     *ackedFile
	published *publishedFile

	running    atomic.Bool // whether Raft is using the log; see halt
	newSegment atomic.Bool // whether the next entry starts a new segment
	// perhapsPublished is an upper bound on the log index of the last state that the server published to
	// watchers before it restarted. The bound is a fallback for when the exact index cannot be read from
	// disk. The field is 0 when the fallback is not needed.
	perhapsPublished atomic.Uint64

	writing sync.Mutex // held by StoreLogs and DeleteRange
	broken  error      // the error that made the disk unusable; guarded by the writing mutex
	buffer  []byte     // reused between writes; guarded by the writing mutex

	mu          sync.RWMutex // guards the fields below; held while reading entries
	segments    []*segment   // sorted by index; no segment is empty
	first, last uint64       // both are 0 if the log is empty
	// deletedTo lets GetLog recognize entries that were deleted along with the whole log. When the whole log
	// is deleted, the field is set to the last index that the log contained. Storing new entries resets the
	// field to 0.
	deletedTo uint64
}

var (
	_ raft.LogStore          = (*Log)(nil)
	_ raft.StableStore       = (*Log)(nil)
	_ raft.MonotonicLogStore = (*Log)(nil)
)

const (
	defaultSegmentBytes = 16 << 20
	// maxBuffer is the size of the largest write buffer that is retained for reuse.
	maxBuffer = 1 << 20
)

// Start must be called once Raft has started using the log.
func (l *Log) Start() {
	l.running.Store(true)
	l.acked.start()
}

// NewSegment starts a new segment at the next entry, so that all earlier segments can be removed once a
// snapshot covers them.
func (l *Log) NewSegment() { l.newSegment.Store(true) }

// FirstIndex implements raft.LogStore. The first index may be lower after a restart, because deleted entries
// can reappear. A segment file stays on disk until all of its entries have been deleted, and a restart loads
// every entry in the remaining files.
func (l *Log) FirstIndex() (uint64, error) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.first, nil
}

// LastIndex implements raft.LogStore.
func (l *Log) LastIndex() (uint64, error) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.last, nil
}

// IsMonotonic implements raft.MonotonicLogStore. It returns true because the log does not allow gaps between
// indexes.
func (l *Log) IsMonotonic() bool { return true }

// GetLog implements raft.LogStore. It stops the store if the entry is damaged.
//
// GetLog returns a placeholder with term 0 for entries that were deleted along with the whole log. A follower
// deletes its whole log when it installs a snapshot. The deleted log may have extended beyond the snapshot,
// with uncommitted entries from a previous leader. Raft assumes that those entries still exist, and requests
// one to compare it with the new leader's entry. If GetLog reported the entry as missing, Raft would reject
// the leader's entries, and the leader would resend the snapshot forever. Term 0 differs from every real
// term, so Raft overwrites the entry instead.
//
// Raft calls GetLog through the EncryptedLog wrapper, which passes a term 0 placeholder on only if the index
// is beyond the newest snapshot.
func (l *Log) GetLog(index uint64, to *raft.Log) error {
	err := l.read(index, to)
	if errors.Is(err, raft.ErrLogNotFound) && l.wasDeleted(index) {
		*to = raft.Log{Index: index, Type: EntryOfSnapshot}
		return nil
	}
	if err != nil && !errors.Is(err, raft.ErrLogNotFound) {
		l.halt(Unreadable(fmt.Errorf("log: %w", err)))
	}
	return err
}

func (l *Log) read(index uint64, to *raft.Log) error {
	l.mu.RLock()
	defer l.mu.RUnlock()
	if index < l.first || index > l.last || l.last == 0 {
		return raft.ErrLogNotFound
	}
	n := len(l.segments) - 1
	for n > 0 && l.segments[n].first > index {
		n--
	}
	s := l.segments[n]
	return s.read(int(index-s.first), to)
}

func (l *Log) wasDeleted(index uint64) bool {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return index > 0 && index <= l.deletedTo
}

// The halt method reports a fatal error to the store. If Raft is running, the method also terminates the
// calling goroutine, which belongs to Raft. The error is not returned to Raft, because Raft would panic
// before the store could report the cause. Raft's other goroutines exit when the store shuts Raft down.
func (l *Log) halt(err error) {
	l.fail(err)
	if l.running.Load() {
		runtime.Goexit()
	}
}

// StoreLog implements raft.LogStore.
func (l *Log) StoreLog(e *raft.Log) error { return l.StoreLogs([]*raft.Log{e}) }

// StoreLogs implements raft.LogStore. If it returns nil, all entries are synced. If it returns an error, none
// of them is stored.
func (l *Log) StoreLogs(entries []*raft.Log) error {
	l.writing.Lock()
	defer l.writing.Unlock()
	old := l.last
	for len(entries) > 0 {
		n, size := 0, int64(0)
		for n < len(entries) && (n == 0 || size < l.size/2) {
			size += recordHead + bodyHead + int64(len(entries[n].Data)+len(entries[n].Extensions))
			n++
		}
		if err := l.store(entries[:n], size); err != nil {
			return errors.Join(err, l.undo(old))
		}
		entries = entries[n:]
	}
	return nil
}

// undo deletes a partially stored batch of entries when the disk fills up in the middle of the batch. The
// deletion is needed because Raft treats the whole batch as failed and reuses its indexes.
func (l *Log) undo(last uint64) error {
	var err error
	switch {
	case l.broken != nil || l.last == last:
		return nil
	case last == 0:
		err = l.deleteAll()
	default:
		err = l.deleteLast(last)
	}
	if err != nil {
		return l.giveUp(err)
	}
	return nil
}

// store writes entries to a single segment.
func (l *Log) store(entries []*raft.Log, size int64) error {
	if l.broken != nil {
		return l.broken
	}
	if l.last != 0 && entries[0].Index != l.last+1 {
		return l.giveUp(fmt.Errorf("entry %d does not follow entry %d", entries[0].Index, l.last))
	}
	s, isNew, err := l.segmentFor(entries[0].Index, size)
	if err != nil {
		return err
	}
	b := slices.Grow(l.buffer[:0], headerSize+int(size))
	if cap(b) <= maxBuffer {
		l.buffer = b
	}
	offset := s.end()
	if isNew {
		b, offset = append(b, s.header()...), 0
	}
	seed, records := s.nextSeed(), make([]record, len(entries))
	for i, e := range entries {
		at := offset + int64(len(b))
		b, records[i] = appendRecord(b, seed, e)
		records[i].offset, seed = at, records[i].sum
	}
	_, err = s.file.WriteAt(b, offset)
	if err == nil {
		err = s.file.Sync()
	}
	if err == nil && isNew {
		err = l.system.SyncDir(l.dir)
	}
	if err != nil {
		if isNew {
			err = errors.Join(err, s.file.Close())
		}
		return l.giveUp(err)
	}
	newest := entries[len(entries)-1]
	l.mu.Lock()
	s.records = append(s.records, records...)
	if isNew {
		l.segments = append(l.segments, s)
	}
	if l.first == 0 {
		l.first = entries[0].Index
	}
	l.last, l.deletedTo = newest.Index, 0
	l.mu.Unlock()
	l.acked.raise(newest.Index, newest.Term)
	return nil
}

// giveUp records that the disk has failed and must not be used again.
func (l *Log) giveUp(err error) error {
	l.broken = fmt.Errorf("write log: %w", err)
	l.fail(l.broken)
	return l.broken
}

// segmentFor returns the segment to which the next entries should be written, and creates a new segment if
// necessary. It preallocates the space for a new segment, so a full disk is detected before any entry is
// written.
func (l *Log) segmentFor(first uint64, size int64) (s *segment, isNew bool, err error) {
	seed := uint32(0)
	if n := len(l.segments); n > 0 {
		tail := l.segments[n-1]
		if tail.end()+size <= tail.size && !l.newSegment.Load() {
			return tail, false, nil
		}
		seed = tail.nextSeed()
	}
	s = &segment{
		name: filepath.Join(l.dir, segmentName(first)), first: first, seed: seed,
		size: max(l.size, int64(headerSize)+size),
	}
	if s.file, err = l.system.Create(s.name); err == nil {
		if err = s.file.Allocate(s.size); err != nil {
			err = errors.Join(err, s.file.Close(), l.system.Remove(s.name))
		}
	}
	switch {
	case err == nil:
		l.newSegment.Store(false)
		return s, true, nil
	case files.IsFull(err):
		return nil, false, fmt.Errorf("write log: %w", err)
	default:
		return nil, false, l.giveUp(err)
	}
}

// DeleteRange implements raft.LogStore. It can delete a prefix of the log, a suffix or the whole log. When it
// deletes a prefix, each segment file stays on disk until all of the file's entries have been deleted.
func (l *Log) DeleteRange(from, to uint64) error {
	l.writing.Lock()
	defer l.writing.Unlock()
	if l.broken != nil {
		return l.broken
	}
	var err error
	switch {
	case l.last == 0 || from > to || to < l.first || from > l.last:
		return nil
	case from <= l.first && to >= l.last:
		last := l.last
		err = l.deleteAll()
		l.mu.Lock()
		l.deletedTo = last
		l.mu.Unlock()
	case from <= l.first:
		err = l.deleteFirst(to + 1)
	case to >= l.last:
		err = l.deleteLast(from - 1)
	default:
		return fmt.Errorf("cannot delete entries %d to %d from the middle of the log, which contains entries %d to %d", from, to, l.first, l.last)
	}
	if err != nil {
		return l.giveUp(err)
	}
	return nil
}

func (l *Log) deleteAll() error {
	if err := l.acked.lower(0, 0); err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for len(l.segments) > 0 {
		if err := l.remove(0); err != nil {
			return err
		}
	}
	l.first, l.last = 0, 0
	l.perhapsPublished.Store(0)
	return nil
}

// deleteFirst deletes the entries that precede the given index.
func (l *Log) deleteFirst(first uint64) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	for l.segments[0].last() < first {
		if err := l.remove(0); err != nil {
			return err
		}
	}
	l.first = first
	return nil
}

// deleteLast deletes the entries that follow the given index.
func (l *Log) deleteLast(last uint64) error {
	var e raft.Log
	if err := l.read(last, &e); err != nil {
		return err
	}
	if err := l.acked.lower(last, e.Term); err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for n := len(l.segments) - 1; l.segments[n].first > last; n-- {
		if err := l.remove(n); err != nil {
			return err
		}
	}
	tail := l.segments[len(l.segments)-1]
	tail.records = tail.records[:last-tail.first+1]
	l.last = last
	l.perhapsPublished.Store(min(l.perhapsPublished.Load(), last))
	return tail.clear()
}

// The remove method durably removes a segment. The segment must be the first or the last one, so that the
// remaining segments are contiguous even after a power failure.
func (l *Log) remove(n int) error {
	s := l.segments[n]
	l.segments = append(l.segments[:n:n], l.segments[n+1:]...)
	err := errors.Join(s.file.Close(), l.system.Remove(s.name))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return l.system.SyncDir(l.dir)
}

// The oldest method returns the raw payload of the first entry on disk. Raft may already have deleted that
// entry, because a segment remains on disk until all of its entries are deleted.
func (l *Log) oldest() (data []byte, ok bool, err error) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	if len(l.segments) == 0 {
		return nil, false, nil
	}
	var e raft.Log
	if err := l.segments[0].read(0, &e); err != nil {
		return nil, false, err
	}
	return e.Data, true, nil
}

func (l *Log) closeSegments() error {
	var errs []error
	for _, s := range l.segments {
		errs = append(errs, s.file.Close())
	}
	return errors.Join(errs...)
}

// Close closes the files. It must be called only after Raft has stopped using them.
func (l *Log) Close() error {
	l.writing.Lock()
	defer l.writing.Unlock()
	orderly := l.broken == nil && !l.terms.failed()
	l.broken = errors.Join(l.broken, fs.ErrClosed)
	return errors.Join(l.acked.close(orderly), l.published.close(), l.closeSegments())
}
