// Package marks tracks since when every new workload certificate names its instance (see package instanceblock). Servers of
// earlier releases issue certificates without that mark, which a Block on one instance cannot deny.
//
// The time is not in the Raft log, because writing it would move a cluster to a new log format during the upgrade itself.
// Each server instead notes when it first sees that no older server is left, and servers exchange their times when they
// announce themselves. Any of these times is safe, because an older server cannot join again. The earliest one is kept.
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

	mu   sync.Mutex
	time time.Time // zero if unknown
}

// Open returns the time that is stored in a file. A missing or damaged file only makes the time later than necessary.
func Open(path string, now func() time.Time, log *slog.Logger) *Since {
	s := &Since{path: path, now: now, log: log}
	if b, err := os.ReadFile(path); err != nil || json.Unmarshal(b, &s.time) != nil {
		s.time = time.Time{}
	}
	return s
}

// OnState notes the current time if all servers of a state mark their certificates. It always returns nil.
func (s *Since) OnState(st *state.State, _ state.Changes) error {
	if s.Time() != nil {
		return nil
	}
	if format, server := st.Lowest(nil); server != nil && format >= state.Format7Fields.Format() {
		s.Learn(timestamppb.New(s.now()))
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

// Learn adopts another server's result of Time if it is earlier.
func (s *Since) Learn(t *timestamppb.Timestamp) {
	if s == nil || !t.IsValid() {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.time.IsZero() && !t.AsTime().Before(s.time) {
		return
	}
	s.time = t.AsTime()
	if err := datadir.WriteJSON(s.path, s.time); err != nil {
		s.log.Warn("after a restart, Blocks on instances may be reported as incomplete, because a file cannot be written", "error", err)
	}
}
