// Package chain stores records on a server's local disk in a hash chain. Each record contains its own
// sequence number and the hash of the previous record, so modified, missing and reordered records are
// detected.
//
// This package manages the segment files. It verifies them when a chain is opened, starts a new segment when
// the current one is full, and removes old segments on request. The caller defines the content and encoding
// of records by providing a Format. Package internal/disk/journal uses one JSON object per line for the issuance
// journal and the log of rejected requests, and package store/audit uses framed messages for the audit log.
//
// Invariants:
//   - A segment is complete and durable before the next segment is created. A crash can therefore leave a
//     partial record only at the end of the newest segment, which Open truncates.
//   - The last removed record is identified in a separate file, so that intentional removal can be
//     distinguished from data loss.
//   - After a write or an fsync fails, no more records are appended, because the content of the disk is
//     unknown.
//
// All methods are safe for concurrent use.
package chain

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"github.com/ztmesh/ztmesh/internal/disk/files"
)

// Format defines how records are stored in files and how they link to each other.
type Format interface {
	// SegmentName returns the file name for a segment, given the numbers of its first and last records. The
	// last number is 0 if the segment is still being written.
	SegmentName(first, last uint64) string
	// ParseName is the inverse of SegmentName. If the name does not include the number of the first record,
	// ParseName returns 0 for that number.
	ParseName(name string) (first, last uint64, ok bool)
	// AppendRecord appends the on-disk encoding of a record to b.
	AppendRecord(b, record []byte) []byte
	// ReadRecord reads the next record and returns it along with its size on disk. It returns io.EOF at the
	// end of the input, and a Damage if the input is not a valid record.
	ReadRecord(r *bufio.Reader) (record []byte, size int64, err error)
	// Link returns a record's position in the chain, or an error that describes why the record is invalid.
	Link(record []byte) (Link, error)
	// Time returns a record's creation time.
	Time(record []byte) time.Time

	// RemovedName returns the name of the file that identifies the last removed record. SyncedName returns
	// the name of the file that identifies the newest durable record, or "" if the format does not track that
	// record.
	RemovedName() string
	SyncedName() string
	EncodeHead(Head) []byte
	DecodeHead([]byte) (h Head, ok bool)
}

// Link is a record's position in the chain.
type Link struct {
	Number   uint64 // starts at 1
	Previous string // the hash of the previous record; empty for the first record
	Hash     string
}

// Head identifies the record that the next record links to. The zero value is the start of a chain.
type Head struct {
	Number uint64
	Hash   string
}

// Damage is an error that describes why a record is invalid. Its text is meant to follow a prefix such as
// "record 7".
type Damage string

func (d Damage) Error() string { return string(d) }

// CutOff is the Damage for a truncated record.
const CutOff Damage = "is truncated"

// DamageError reports a record that is missing or was modified after it was written.
type DamageError struct {
	Record uint64 // the number of the first damaged record
	File   string // the file that should contain the record; may be empty
	Reason string
}

func (e *DamageError) Error() string {
	if e.File == "" {
		return fmt.Sprintf("record %d %s", e.Record, e.Reason)
	}
	return fmt.Sprintf("record %d (%s) %s", e.Record, e.File, e.Reason)
}

// Config configures a Chain.
type Config struct {
	Files        files.System
	Dir          string // must exist
	Format       Format
	SegmentBytes int64 // the size at which a new segment is started
	// Buffer is the number of bytes that may be held in memory before they are written to disk. A positive
	// value also lets the chain buffer records while the disk is full. If Buffer is 0, each record is either
	// written immediately or rejected.
	Buffer int
	// If the Gaps field is true, the chain may have missing records. See Chain.Gaps and Chain.Fill.
	Gaps bool
	// Check is an optional function that validates each record when the chain is opened. Its last parameter
	// is true if the record's segment is complete.
	Check func(record []byte, link Link, ended bool) error
}

// Chain is an open hash chain. Create it with Open and release it with Close.
type Chain struct {
	cfg Config

	mu       sync.Mutex // guards the fields below; held during writes but not during fsync
	segments []*segment // sorted by first record; only the last segment can be empty
	active   files.File // the file of the last segment; nil if the next record starts a new segment
	written  int64      // the number of bytes written to the active file
	pending  []byte     // data that has not been written yet; may start in the middle of a record
	full     bool       // whether the pending data is waiting for disk space
	ended    []files.File
	head     Head  // the newest record of the chain, even if that record is missing locally
	removed  Head  // the last record that was removed
	err      error // the error that stopped further appends

	syncing sync.Mutex // held while syncing, removing segments or filling a gap
	synced  uint64     // the number of the last durable record; guarded by the syncing mutex
}

// segment is one file of the chain.
type segment struct {
	name     string // relative to Config.Dir
	first    uint64
	previous string // the hash of the record that precedes the segment
	last     Head
	newest   []byte // the last record
	size     int64
}

// maxPending is the maximum number of bytes that are buffered while the disk is full.
const maxPending = 64 << 20

// Open opens a chain and verifies every record. It returns a *DamageError if a record is damaged.
func Open(cfg Config) (*Chain, error) {
	c := &Chain{cfg: cfg}
	if err := c.load(); err != nil {
		return nil, errors.Join(err, c.closeActive())
	}
	return c, nil
}

// Append appends a record and returns the record's number. The callback receives the head of the chain and
// returns the record to append. If the callback returns a nil record, nothing is appended. If the callback
// returns an error, all later appends fail, as they do after a disk error. The record is not durable until
// Sync is called.
func (c *Chain) Append(next func(after Head) (record []byte, hash string, err error)) (number uint64, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err != nil {
		return 0, c.err
	}
	record, hash, err := next(c.head)
	if err == nil && record != nil {
		err = c.append(record, hash)
	}
	if err != nil {
		c.err = err
		return 0, err
	}
	return c.head.Number, nil
}

func (c *Chain) append(record []byte, hash string) error {
	if err := c.makeSegment(); err != nil {
		return err
	}
	waiting := len(c.pending)
	c.pending = c.cfg.Format.AppendRecord(c.pending, record)
	size := int64(len(c.pending) - waiting)
	if len(c.pending) >= c.cfg.Buffer || c.full {
		if err := c.flush(); err != nil {
			return err
		}
	}
	c.head = Head{c.head.Number + 1, hash}
	s := c.segments[len(c.segments)-1]
	s.last, s.newest = c.head, record
	s.size += size
	return nil
}

// makeSegment ensures that there is a segment to append to. It starts a new segment if the current one is
// full.
func (c *Chain) makeSegment() error {
	old := c.active
	if old != nil {
		s := c.segments[len(c.segments)-1]
		if s.size < c.cfg.SegmentBytes {
			return nil
		}
		if err := c.flush(); err != nil || len(c.pending) > 0 {
			return err // Stay in this segment while some of its data is waiting for disk space.
		}
		if err := old.Sync(); err != nil {
			return fmt.Errorf("sync %s: %w", s.name, err)
		}
		if name := c.cfg.Format.SegmentName(s.first, s.last.Number); name != s.name {
			if err := c.cfg.Files.Rename(c.path(s.name), c.path(name)); err != nil {
				return err
			}
			s.name = name
		}
	}
	s := &segment{name: c.cfg.Format.SegmentName(c.head.Number+1, 0), first: c.head.Number + 1, previous: c.head.Hash, last: c.head}
	f, err := c.cfg.Files.Create(c.path(s.name))
	if files.IsFull(err) && old != nil && c.cfg.Buffer > 0 {
		return nil // Keep appending to the old segment instead.
	}
	if err != nil {
		return err
	}
	if old != nil {
		c.ended = append(c.ended, old)
	}
	c.active, c.written, c.segments = f, 0, append(c.segments, s)
	return c.cfg.Files.SyncDir(c.cfg.Dir)
}

func (c *Chain) path(name string) string { return filepath.Join(c.cfg.Dir, name) }

// flush writes the buffered data to the active segment.
func (c *Chain) flush() error {
	if len(c.pending) == 0 {
		return nil
	}
	n, err := c.active.WriteAt(c.pending, c.written)
	c.written += int64(n)
	switch {
	case err == nil:
		c.pending, c.full = c.pending[:0], false
	case files.IsFull(err) && c.cfg.Buffer > 0 && len(c.pending) <= maxPending:
		c.pending, c.full = c.pending[n:], true
	default:
		return fmt.Errorf("write %s: %w", c.segments[len(c.segments)-1].name, err)
	}
	return nil
}

// Full reports whether records are waiting for disk space.
func (c *Chain) Full() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err == nil && c.full {
		c.err = c.flush() // Retry, because space may have been freed.
	}
	return c.full
}

// Sync blocks until the record with the given number is durable. Concurrent calls share one fsync.
func (c *Chain) Sync(number uint64) error {
	c.syncing.Lock()
	defer c.syncing.Unlock()
	if c.synced >= number {
		return nil
	}
	_, err := c.sync()
	return err
}

// SyncAll makes all records durable, and returns the newest record that is stored locally.
func (c *Chain) SyncAll() (Head, error) {
	c.syncing.Lock()
	defer c.syncing.Unlock()
	return c.sync()
}

// sync implements SyncAll. The caller must hold c.syncing.
func (c *Chain) sync() (Head, error) {
	c.mu.Lock()
	if c.err == nil {
		c.err = c.flush()
	}
	f, newest, err, ended := c.active, c.newest(), c.err, c.ended
	if err == nil && len(c.pending) > 0 {
		err = fmt.Errorf("write %s: %w", c.segments[len(c.segments)-1].name, syscall.ENOSPC)
	}
	c.ended = nil
	c.mu.Unlock()
	for _, f := range ended {
		err = errors.Join(err, f.Close())
	}
	if err != nil || newest.Number == c.synced {
		return newest, err
	}
	if f != nil {
		err = f.Sync()
	}
	if name := c.cfg.Format.SyncedName(); err == nil && name != "" {
		err = c.writeHead(name, newest)
	}
	if err != nil {
		return Head{}, c.fail(fmt.Errorf("sync records: %w", err))
	}
	c.synced = newest.Number
	return newest, nil
}

// The newest method returns the Head of the newest record that is stored locally. That record is usually the
// head of the whole chain, but it is older if Jump has advanced the chain past records that are still
// missing.
func (c *Chain) newest() Head {
	if n := len(c.segments); n > 0 {
		return c.segments[n-1].last
	}
	return c.removed
}

// The fail method causes all later appends to fail with err. If the chain has already failed, the earlier
// error takes precedence. The method returns the error that appends will report.
func (c *Chain) fail(err error) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err == nil {
		c.err = err
	}
	return c.err
}

// Recover reloads the chain from disk after an error, so that appends can continue. Use it only if losing
// records is acceptable.
func (c *Chain) Recover() error {
	c.syncing.Lock()
	defer c.syncing.Unlock()
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err == nil || errors.Is(c.err, errClosed) {
		return c.err
	}
	err := c.closeActive()
	if loaded := c.load(); loaded != nil {
		return errors.Join(err, loaded)
	}
	c.err, c.synced = nil, 0
	return nil
}

// closeActive closes the newest segment, if it is open.
func (c *Chain) closeActive() error {
	if c.active == nil {
		return nil
	}
	f := c.active
	c.active = nil
	return f.Close()
}

// Head returns the newest record of the chain, which may not be durable yet.
func (c *Chain) Head() Head {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.head
}

// Removed returns the last record that was removed.
func (c *Chain) Removed() Head {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.removed
}

var errClosed = errors.New("the log file is closed")

// Close makes all records durable and closes the chain. Later calls to Append fail.
func (c *Chain) Close() error {
	c.syncing.Lock()
	defer c.syncing.Unlock()
	_, err := c.sync()
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err == nil {
		c.err = errClosed
	}
	return errors.Join(err, c.closeActive())
}

// scan calls fn for each record in f.
func (c *Chain) scan(f files.File, fn func(record []byte, size int64) error) error {
	whole, err := files.Reader(f)
	if err != nil {
		return err
	}
	for r := bufio.NewReaderSize(whole, 64<<10); ; {
		record, size, err := c.cfg.Format.ReadRecord(r)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err == nil {
			err = fn(record, size)
		}
		if err != nil {
			return err
		}
	}
}
