package store

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/internal/failpoint"
)

// leadership tracks whether this server is the leader, as last observed by runLeadership.
type leadership struct {
	mu      sync.Mutex    // guards the fields below
	now     reign         // zero if this server is not the leader
	changed chan struct{} // closed and replaced whenever Raft reports a change
}

// A reign is a Raft term in which this server is the leader. The reign begins only after this server has
// committed and applied an entry in the term. Before that point, the server's state may lack acknowledged
// entries.
type reign struct {
	term  uint64
	index uint64 // the entry that began the reign; all earlier entries are applied
}

func (l *leadership) get() (reign, <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.now, l.changed
}

func (l *leadership) set(r reign) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.now = r
	close(l.changed)
	l.changed = make(chan struct{})
}

// runLeadership tracks Raft's leadership notifications until the store stops. It then shuts down Raft and its
// transport, and waits for both to finish.
func (s *Store) runLeadership() {
	for {
		select {
		case leads := <-s.notify:
			var r reign
			if leads {
				r = s.begin()
			} else {
				failpoint.Hit("store.leader.ended")
			}
			s.lead.set(r)
		case <-s.removed:
			if !s.isMember() { // The server may have been added again in the meantime.
				s.end.set(ErrRemoved)
			}
		case <-s.end.ch:
			s.shutdown = s.raft.Shutdown().Error() // A failed server must not remain the leader.
			s.lead.set(reign{})
			return
		}
	}
}

// The begin method starts a reign, which is this server's term as leader. It commits an entry in the new term
// and waits until the entry is applied. It returns the zero value if this server loses leadership first.
func (s *Store) begin() reign {
	failpoint.Hit("store.leader.begin")
	term := s.raft.CurrentTerm()
	f := s.raft.Barrier(0)
	if s.run(context.Background(), f.Error) != nil || s.raft.CurrentTerm() != term {
		return reign{}
	}
	failpoint.Hit("store.leader.begun")
	return reign{term: term, index: f.(raft.IndexFuture).Index()}
}

// currentReign returns this server's current term as leader, or the zero value if it is not the leader. It
// also returns a channel that is closed when leadership changes.
//
// Raft steps down before it sends its notification, so s.lead can be stale. The method therefore checks
// s.lead against Raft's state and term.
func (s *Store) currentReign() (reign, <-chan struct{}) {
	r, changed := s.lead.get()
	if s.raft.State() != raft.Leader || r.term != s.raft.CurrentTerm() {
		return reign{}, changed
	}
	return r, changed
}

// The leading method returns this server's current term as leader (its reign), or ErrNotLeader if this server
// is not the leader. If this server has just been elected, the method waits until the server has applied an
// entry in the new term.
func (s *Store) leading(ctx context.Context) (reign, error) {
	for {
		r, changed := s.currentReign()
		select {
		case <-s.end.ch:
			return reign{}, s.end.err()
		default:
		}
		if s.raft.State() != raft.Leader {
			return reign{}, ErrNotLeader
		}
		if r.term != 0 {
			return r, nil
		}
		select {
		case <-changed:
		case <-s.end.ch:
		case <-ctx.Done():
			return reign{}, context.Cause(ctx)
		}
	}
}

// Barrier waits until State includes every entry that any server acknowledged before the call, so that a
// subsequent read is linearizable. It costs one round trip to a quorum and no fsync. It returns ErrNotLeader
// if this server is not the leader.
func (s *Store) Barrier(ctx context.Context) error {
	r, err := s.leading(ctx)
	if err != nil {
		return err
	}
	// Read the commit index first, and then ask a quorum to confirm that this server is still the leader. A
	// leader's commit index covers every acknowledged entry, once the leader has committed an entry in its
	// term. However, a server may have lost leadership without noticing. The confirmation proves that this
	// server was still the leader when it read the index.
	commit := s.raft.CommitIndex()
	if err := s.confirm(ctx, r.term); err != nil {
		return err
	}
	failpoint.Hit("store.barrier.confirmed")
	// Wait until the fsm has applied the entry at the commit index. Raft withholds some entry types from the
	// fsm, so this wait could be endless for an arbitrary index. However, the loop runs only if the commit
	// index is past the entry that started this server's leadership, and Raft delivers all such entries to
	// the fsm.
	for commit > r.index {
		applied, advanced := s.fsm.progress()
		if applied >= commit {
			break
		}
		select {
		case <-advanced:
		case <-s.end.ch:
			return s.end.err()
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return nil
}

// The confirm method waits until a quorum has confirmed that this server is the leader in the given term.
// Only responses to Raft requests sent after the call count, because another leader may have been elected
// since a follower answered an earlier request.
func (s *Store) confirm(ctx context.Context, term uint64) error {
	after := s.transport.sent.Load()
	if err := s.run(ctx, s.raft.VerifyLeader().Error); err != nil { // VerifyLeader triggers an immediate heartbeat.
		return readError(err)
	}
	for {
		var others []raft.ServerID
		voters := 0
		for _, m := range s.Members() {
			if m.Voter {
				voters++
				if m.ID != s.cfg.ID {
					others = append(others, raft.ServerID(m.ID))
				}
			}
		}
		_, led := s.lead.get()
		n, more := s.transport.confirmations(others, term, after)
		if r, err := s.leading(ctx); err != nil {
			return err
		} else if r.term != term {
			return ErrNotLeader
		}
		if voters-len(others)+n > voters/2 {
			return nil
		}
		select {
		case <-more:
		case <-led:
		case <-s.end.ch:
			return s.end.err()
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// readError converts a Raft error into the store's error for an operation that does not write to the log.
func readError(err error) error {
	switch {
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrLeadershipLost):
		return ErrNotLeader
	case errors.Is(err, raft.ErrRaftShutdown):
		return ErrClosed
	default:
		return err
	}
}

// IsLeader reports whether this server is the leader and has committed an entry in its term.
func (s *Store) IsLeader() bool { return s.LeadsSince() != 0 }

// LeadsSince returns the term in which this server is the leader, or 0 if IsLeader is false.
func (s *Store) LeadsSince() uint64 {
	r, _ := s.currentReign()
	return r.term
}

// WatchLeader calls fn immediately and after each leadership change. The first argument of fn is true if this
// server is the leader (see IsLeader). The second argument is this server's term as leader, or 0 if it is not
// the leader. If two consecutive calls report different nonzero terms, the server lost leadership in between.
//
// Changes that occur while fn runs may be skipped, but the latest change is always delivered. WatchLeader
// returns fn's error, ctx's error or ErrClosed.
func (s *Store) WatchLeader(ctx context.Context, fn func(leads bool, term uint64) error) error {
	var last reign
	for first := true; ; first = false {
		r, changed := s.currentReign()
		if first || r != last {
			last = r
			if err := fn(r.term != 0, r.term); err != nil {
				return err
			}
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		case <-s.end.ch:
			if r.term != 0 {
				if err := fn(false, 0); err != nil {
					return err
				}
			}
			return s.end.err()
		}
	}
}

// Leader returns the ID and address of the last known leader. Both are empty if no leader is known.
func (s *Store) Leader() (id, address string) {
	a, i := s.raft.LeaderWithID()
	return string(i), string(a)
}

// LastContact returns when this server last heard from a leader. It returns the current time if this server
// is the leader, and the zero time if it has never heard from a leader.
func (s *Store) LastContact() time.Time {
	if s.IsLeader() {
		return s.cfg.Now()
	}
	return s.raft.LastContact()
}
