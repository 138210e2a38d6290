// Package marks records when all servers began to name the instance in workload certificates (see package instanceblock).
// Servers of earlier releases omit that mark, so a Block on one instance cannot deny the certificates that they issue.
//
// The time is not in the Raft log, because writing it would move a cluster to a new log format during the upgrade itself.
// Each server instead notes when it first sees that no older server is left, and servers exchange their times when they
// announce themselves. They keep the earliest time, and discard it if a server is rolled back or an older one joins.
package marks

import (
	"encoding/json"
	"log/slog"
	"os"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/store/state"
)

// Since holds the time. A nil Since knows no time.
type Since struct {
	path string
	now  func() time.Time
	log  *slog.Logger

	mu    sync.Mutex
	time  time.Time // zero if unknown
	older time.Time // when the cluster was last seen to have a server of an earlier release
}

// Always records that a new cluster has never had a certificate without a mark.
func Always(path string) error { return datadir.WriteJSON(path, time.Unix(0, 0).UTC()) }

// Open returns the time that is stored in a file. A missing or damaged file only makes the time later than necessary.
func Open(path string, now func() time.Time, log *slog.Logger) *Since {
	s := &Since{path: path, now: now, log: log}
	if b, err := os.ReadFile(path); err != nil || json.Unmarshal(b, &s.time) != nil {
		s.time = time.Time{}
	}
	return s
}

// OnState records when the last server was upgraded, and clears that time if a server of an earlier release returns.
// Log entries from before the upgrade do not clear it when they are replayed. OnState always returns nil.
func (s *Since) OnState(st *state.State, _ state.Changes) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch format, server := st.Lowest(nil); {
	case server == nil:
	case format < state.Format7Fields.Format():
		if s.older = st.When(); !s.time.IsZero() && s.time.Before(s.older) {
			s.set(time.Time{})
		}
	case s.time.IsZero():
		s.set(s.now())
	}
	return nil
}

// Time returns the time, or nil if older servers may still issue certificates.
func (s *Since) Time() *timestamppb.Timestamp {
	if s == nil {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.time.IsZero() {
		return nil
	}
	return timestamppb.New(s.time)
}

// Learn replaces the recorded time with an earlier one that another server reports. It ignores the report if a server of an
// earlier release has been a member since the reported time.
func (s *Since) Learn(t *timestamppb.Timestamp) {
	if s == nil || !t.IsValid() {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if at := t.AsTime(); !at.Before(s.older) && (s.time.IsZero() || at.Before(s.time)) {
		s.set(at)
	}
}

// set stores the time. s.mu must be held.
func (s *Since) set(t time.Time) {
	s.time = t
	if err := datadir.WriteJSON(s.path, s.time); err != nil {
		s.log.Warn("after a restart, the receipts of Blocks on instances may be wrong, because a file cannot be written", "error", err)
	}
}
