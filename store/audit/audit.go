// Package audit stores one server's copy of the audit chain on disk, next to the Raft log and the snapshots.
//
// Every server derives the same audit records from the Raft log (see package state). A lost record can
// therefore be regenerated from the log or fetched from another server.
//
// Two other designs were rejected. The leader does not produce the records alone, because the other servers
// would then have to trust its records even if they were wrong. The records are not stored in the replicated
// state, because snapshots would then grow without bound.
//
// This package does not interpret the records. It uses package chain to manage the files.
//
// Invariants:
//   - Replaying the Raft log may produce a record that is already on disk. The new record is then compared
//     with the stored one instead of being written again.
//   - Up to 64 KiB of records are buffered in memory, because writing each record separately would slow down
//     every fsync of the Raft log.
//   - Records that are lost in a crash are regenerated from the Raft log, so Sync must be called before the
//     Raft log is truncated.
//   - While the disk is full, records remain buffered and Full reports true. Any other error is permanent.
//   - Missing records are tracked. A server that received its state as a snapshot has a gap until Fill closes
//     it.
//
// Append, Sync and Fill may be called concurrently, but a single goroutine must append all records, in order.
//
// Porting from release 8df4afc: File and Files moved to package store, whose File also needs Truncate. These
// names were replaced:
//
//	DamageError.Sequence, Segment  Record, File
//	Log.Holes                      Gaps
package audit

import (
	"cmp"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/internal/disk/chain"
	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/store/state"
)

// Config configures a Log. Zero values select the defaults.
type Config struct {
	Dir   string       // required; created with mode 0700 if it does not exist
	Files files.System // required; the file system that contains Dir
	// SegmentBytes is the size at which a new segment is started. The default is 4 MiB.
	SegmentBytes int64
	// MaxBytes limits the total size of the log. When the log exceeds the limit, its oldest segments are
	// removed. The default is 1 GiB.
	MaxBytes int64
	// MaxAge is how long a segment is retained after its last record. By default, there is no age limit.
	MaxAge time.Duration
	// Now returns the current time, which is used to enforce MaxAge. The default is time.Now.
	Now func() time.Time
}

type (
	// DamageError reports a record that is missing or was modified after it was written.
	DamageError = chain.DamageError
	// Range is a range of consecutive records.
	Range = chain.Range
)

// ErrNotFilled is returned by Fill when the supplied records do not fill the gap. Fill then discards all of
// them.
var ErrNotFilled = chain.ErrNotFilled

// Head identifies a record by its sequence number and hash. The zero value is the start of the chain.
type Head struct {
	Sequence uint64
	Hash     []byte
}

func headOf(h chain.Head) Head { return Head{h.Number, []byte(h.Hash)} }

func (h Head) link() chain.Head { return chain.Head{Number: h.Sequence, Hash: string(h.Hash)} }

// Log is one server's audit log. Create it with Open and release it with Close.
type Log struct {
	cfg   Config
	chain *chain.Chain
	// The replayed map holds the hashes of the records on disk that are newer than the state that was loaded
	// at startup, keyed by sequence number. Replaying the Raft log produces these records again, and Append
	// compares them with the stored hashes. Only the appending goroutine uses the map.
	replayed map[uint64]string

	mu       sync.Mutex    // guards the fields below
	appended chan struct{} // if awaited is set, Append closes and replaces this channel
	awaited  bool
}

// Open opens or creates an audit log and verifies all of its records. It returns a *DamageError if a record
// is damaged.
//
// The head parameter identifies the newest audit record in the state that the caller loaded from a snapshot.
// The audit log may already contain newer records. The caller appends those records a second time when it
// replays the Raft log, and Append then compares them with the stored copies.
func Open(cfg Config, head Head) (*Log, error) {
	cfg.SegmentBytes, cfg.MaxBytes = cmp.Or(cfg.SegmentBytes, 4<<20), cmp.Or(cfg.MaxBytes, 1<<30)
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	if err := cfg.Files.MakeDir(cfg.Dir); err != nil {
		return nil, err
	}
	l := &Log{cfg: cfg, replayed: make(map[uint64]string), appended: make(chan struct{})}
	var err error
	l.chain, err = chain.Open(chain.Config{
		Files: cfg.Files, Dir: cfg.Dir, Format: frames{}, SegmentBytes: cfg.SegmentBytes, Buffer: 64 << 10, Gaps: true,
		Check: func(_ []byte, link chain.Link, _ bool) error {
			if link.Number == head.Sequence && link.Hash != string(head.Hash) {
				return errors.New("does not match the record that the cluster agreed on: this record or an earlier one was forged")
			}
			if link.Number > head.Sequence {
				l.replayed[link.Number] = link.Hash
			}
			return nil
		},
	})
	if err == nil && head.Sequence > l.chain.Head().Number {
		err = l.chain.Jump(head.link()) // The state came from a leader's snapshot.
	}
	if err != nil {
		return nil, err
	}
	return l, nil
}

// Begin creates an audit log that starts partway through the audit chain, at the given record. The new log
// omits all earlier records. The directory in cfg must not contain any records yet.
//
// Deprecated: Use [BeginWith].
func Begin(cfg Config, a *state.Audit) error { return BeginWith(cfg, []*state.Audit{a}) }

// BeginWith is like Begin, but starts the log with one or more consecutive records.
func BeginWith(cfg Config, records []*state.Audit) error {
	l, err := Open(cfg, Head{})
	if err != nil {
		return err
	}
	first := records[0].Record
	err = l.chain.StartAt(Head{first.GetSequence() - 1, first.GetPrevious()}.link())
	for _, a := range records {
		if err == nil {
			err = l.Append(a)
		}
	}
	return errors.Join(err, l.Close())
}

// Append adds a record to the log. If a record with the same sequence number is already on disk, the new
// record must be identical to it.
func (l *Log) Append(a *state.Audit) error {
	_, err := l.chain.Append(func(after chain.Head) (record []byte, hash string, err error) {
		sequence := a.Record.GetSequence()
		switch {
		case sequence <= after.Number:
			return nil, "", l.compare(a)
		case sequence > after.Number+1:
			return nil, "", fmt.Errorf("audit record %d is out of sequence: the last record is %d", sequence, after.Number)
		case string(a.Record.GetPrevious()) != after.Hash:
			return nil, "", &DamageError{Record: sequence, Reason: "does not link to the previous record: the disk contains a different audit chain"}
		}
		// Skip verification of the record's encoding and hash, because package state has just created the
		// record.
		return a.Bytes, string(a.Hash), nil
	})
	if err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.awaited {
		close(l.appended)
		l.appended, l.awaited = make(chan struct{}), false
	}
	return nil
}

// The compare method checks a record that was regenerated from the Raft log against the copy on disk. The
// audit log may have a gap where the copy should be. The method then skips the check, because Fill verifies
// the missing records when it later fetches them from another server.
func (l *Log) compare(a *state.Audit) error {
	sequence := a.Record.GetSequence()
	onDisk, ok := l.replayed[sequence]
	delete(l.replayed, sequence)
	if ok && onDisk != string(a.Hash) {
		return &DamageError{Record: sequence, Reason: "does not match the Raft log"}
	}
	return nil
}

// Full reports whether records are waiting for disk space. While it returns true, callers should not propose
// entries that need an audit record.
func (l *Log) Full() bool { return l.chain.Full() }

// Sync makes all records durable, and then removes the records that exceed the retention limits.
func (l *Log) Sync() error {
	if _, err := l.chain.SyncAll(); err != nil {
		return err
	}
	return l.chain.Remove(l.chain.Removable(l.cfg.MaxBytes, l.cfg.MaxAge, l.cfg.Now()))
}

// Jump advances the audit log to the given record. Call it after the server has installed a leader's
// snapshot. The skipped records become a gap in the log.
func (l *Log) Jump(head Head) error {
	if head.Sequence > l.chain.Head().Number {
		clear(l.replayed)
	}
	return l.chain.Jump(head.link())
}

// Head returns the newest record of the chain and the last record that was removed.
func (l *Log) Head() (head, removed Head) {
	return headOf(l.chain.Head()), headOf(l.chain.Removed())
}

// Appended returns a channel that is closed when the next record is appended.
func (l *Log) Appended() <-chan struct{} {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.awaited = true
	return l.appended
}

// Gaps returns the ranges of missing records, oldest first.
func (l *Log) Gaps() []Range { return l.chain.Gaps() }

// Fill fills a gap with records from another server. See [chain.Chain.Fill].
func (l *Log) Fill(gap Range, removed uint64, next func() ([]byte, error)) error {
	return l.chain.Fill(gap, removed, next)
}

// Read calls fn for each record, starting at the given sequence number and ending at the newest record at the
// time of the call. It returns fn's error, or a *DamageError for the first damaged record.
func (l *Log) Read(from uint64, fn func(*state.Audit) error) error {
	return l.chain.Read(from, nil, func(_ uint64, record []byte) error {
		a, err := state.ReadAudit(record)
		if err != nil {
			return chain.Damage(err.Error())
		}
		return fn(a)
	})
}

// ReadBack calls fn for each record that precedes the given sequence number, newest first, until fn returns
// false. If the number is 0, it starts at the newest record.
func (l *Log) ReadBack(before uint64, fn func(*state.Audit) bool) error {
	var damage error
	err := l.chain.ReadBack(before, func(number uint64, record []byte) bool {
		a, err := state.ReadAudit(record)
		if err != nil {
			damage = &DamageError{Record: number, Reason: err.Error()}
			return false
		}
		return fn(a)
	})
	return errors.Join(err, damage)
}

// Close makes all records durable and closes the log.
func (l *Log) Close() error { return errors.Join(l.Sync(), l.chain.Close()) }
