package store

import (
	"context"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/store/disk"
)

// The configuration that proxies receive must never revert to an older version, even if a server restarts
// while the cluster has no leader. Raft does not persist its commit index, so such a server has its snapshot
// but cannot tell which later entries are committed. The store therefore writes the index of each state to
// disk before it publishes that state to watchers, and replays the log up to that index after a restart. This
// costs one fsync per published state, but proposers do not wait for it.
//
// Raft has an option that persists the commit index and replays the log (Config.RestoreCommittedLogs). The
// store does not use that option, because in v1.8.0 it loses the membership changes in the log, hangs if
// there are more than about 8,000 entries, and misses the last batch.

// replayPublished applies the local log at startup, up to the last index that was published to watchers.
// These entries are known to be committed, because this server applied them before it restarted. Raft is
// unaware of this replay, so it delivers the same entries again once the server hears from a leader. The fsm
// ignores the duplicates.
func (s *Store) replayPublished() error {
	last := uint64(0)
	for i := s.disk.Snapshots.LastIndex() + 1; i <= s.disk.Published(); i++ {
		e := &raft.Log{}
		if err := s.disk.Log.GetLog(i, e); err != nil {
			return disk.Unreadable(fmt.Errorf("log: %w", err))
		}
		if e.Type != raft.LogCommand {
			continue
		}
		if err, broken := s.fsm.Apply(e).(error); broken {
			return err
		}
		last = i
	}
	s.fsm.replayed, s.fsm.received = last, 0
	return nil
}

// Withheld reports whether the store is withholding its state from watchers. After a restart, the store may
// be unable to determine which state it last published. It then publishes nothing, because its current state
// could be older than a state that watchers have already received. Publishing resumes when the state reaches
// the returned log index.
func (s *Store) Withheld() (index uint64, is bool) {
	index = s.withheldUntil()
	return index, index > 0
}

func (s *Store) withheldUntil() uint64 {
	last := s.disk.PerhapsPublished()
	if last == 0 {
		return 0
	}
	need := s.lastApplicable(last)
	if applied, _ := s.fsm.progress(); applied < need {
		return need
	}
	s.disk.ForgetPerhapsPublished()
	return 0
}

// waitPublishable blocks until the state may be published to watchers.
func (s *Store) waitPublishable(ctx context.Context) error {
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	for s.withheldUntil() > 0 {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-s.end.ch:
			return s.end.err()
		case <-tick.C:
		}
	}
	return nil
}

// The publish method writes a log index to disk as the last published index. It must be called before any
// watcher receives the state at that index.
func (s *Store) publish(index uint64) error {
	if err := s.disk.Publish(index); err != nil {
		s.end.set(err)
		return s.end.err()
	}
	return nil
}

// lastApplicable returns the index of the last command or configuration entry at or before the given index.
// Other entries are skipped because Raft never passes them to the fsm. lastApplicable returns 0 if it finds
// no such entry in the log, for example because a snapshot has replaced the entry.
func (s *Store) lastApplicable(index uint64) uint64 {
	for ; index > 0; index-- {
		var e raft.Log
		if err := s.disk.Log.GetLog(index, &e); err != nil {
			return 0
		}
		switch e.Type {
		case raft.LogCommand, raft.LogConfiguration:
			return index
		case disk.EntryOfSnapshot:
			return 0
		}
	}
	return 0
}

// CaughtUp reports whether this server has applied the entries that it missed while it was down. It also
// returns the applied index and the target index. The target is the first commit index that this server
// received from a leader. The target is 0 until the server hears from a leader. Once CaughtUp has reported
// true, it always reports true.
func (s *Store) CaughtUp() (applied, to uint64, is bool) {
	applied, _ = s.fsm.progress()
	if s.caughtUp.Load() || s.IsLeader() {
		s.caughtUp.Store(true)
		return applied, applied, true
	}
	to = s.transport.committed.Load()
	if to == 0 || s.raft.AppliedIndex() < to || applied < s.lastApplicable(to) {
		return applied, to, false
	}
	s.caughtUp.Store(true)
	return applied, to, true
}
