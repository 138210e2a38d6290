package store

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/store/audit"
	"github.com/ztmesh/ztmesh/store/state"
)

// openAudit opens the audit log. The audit log may contain records that are newer than the restored state.
// Those records are checked later, when the replay of the Raft log produces them again.
func openAudit(cfg Config, restored *state.State) (*audit.Log, error) {
	dir := filepath.Join(cfg.Dir, "audit")
	l, err := audit.Open(audit.Config{
		Dir: dir, Files: cfg.Files, MaxBytes: cfg.Audit.MaxBytes, MaxAge: cfg.Audit.MaxAge, Now: cfg.Now,
	}, auditHead(restored))
	if damage := (*audit.DamageError)(nil); errors.As(err, &damage) {
		return nil, fmt.Errorf("%w: %w (move %s elsewhere, keep it for investigation, and restart the "+
			"server; the server will fetch the records from the other servers)", ErrAuditDamaged, err, dir)
	}
	if err != nil {
		return nil, fmt.Errorf("audit log: %w", err)
	}
	for _, h := range l.Gaps() {
		cfg.Logger.Warn("audit records are missing here; the other servers are asked for them", "first", h.First, "last", h.Last)
	}
	return l, nil
}

// BeginAudit replaces the audit log of a closed store with a new log that starts partway through the audit
// chain, at the given record. The new log omits all earlier records.
//
// Deprecated: Use [BeginAuditWith].
func BeginAudit(storeDir string, a *state.Audit) error {
	return BeginAuditWith(storeDir, []*state.Audit{a})
}

// BeginAuditWith is like BeginAudit, but starts the log with one or more consecutive records.
func BeginAuditWith(storeDir string, records []*state.Audit) error {
	dir := filepath.Join(storeDir, "audit")
	if err := os.RemoveAll(dir); err != nil {
		return err
	}
	return audit.BeginWith(audit.Config{Dir: dir, Files: files.OS{}}, records)
}

// AuditHeads returns the head and the anchor of this server's audit log. The head is the newest record, and
// matches State.AuditHead. The anchor is the record just before the oldest retained record.
func (s *Store) AuditHeads() (head, anchor audit.Head) { return s.audit.Head() }

// AuditRange is a range of audit records.
type AuditRange = audit.Range

// AuditHoles returns the ranges of audit records that are missing from this server, oldest first.
func (s *Store) AuditHoles() []audit.Range { return s.audit.Gaps() }

// FillAudit fills a gap in this server's audit log with records that were fetched from another server. Each
// call to the callback must return the next record, or io.EOF after the last one. FillAudit accepts the
// records only if they form an unbroken hash chain with the local records.
//
// The other server may already have removed its oldest records. The anchor parameter is the sequence number
// of the last record that it removed.
func (s *Store) FillAudit(hole audit.Range, anchor uint64, next func() ([]byte, error)) error {
	return s.audit.Fill(hole, anchor, next)
}

// ReadAudit calls fn for each audit record on this server's disk, oldest first, starting at the given
// sequence number. It returns fn's error, or an *audit.DamageError if a record is damaged.
func (s *Store) ReadAudit(from uint64, fn func(*state.Audit) error) error {
	return s.audit.Read(from, fn)
}

// ReadAuditBack calls fn for each audit record that precedes the given sequence number, newest first, until
// fn returns false. If the number is 0, it starts at the newest record.
func (s *Store) ReadAuditBack(before uint64, fn func(*state.Audit) bool) error {
	return s.audit.ReadBack(before, fn)
}

// WatchAudit calls fn for each existing audit record, starting at the given sequence number, and then for
// each new record. It returns when ctx is done or fn returns an error.
func (s *Store) WatchAudit(ctx context.Context, from uint64, fn func(*state.Audit) error) error {
	for next := max(from, 1); ; {
		more := s.audit.Appended()
		err := s.audit.Read(next, func(a *state.Audit) error {
			next = a.Record.GetSequence() + 1
			return fn(a)
		})
		if err != nil {
			return err
		}
		select {
		case <-more:
		case <-ctx.Done():
			return ctx.Err()
		case <-s.end.ch:
			return s.end.err()
		}
	}
}
