package logins

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ztmesh/ztmesh/store/state"
)

// This file decides which server rechecks the sessions. Two servers must not use one refresh token, because a provider that
// replaces tokens treats that as theft and ends the login.
//
// Once the sessions are replicated, the Raft leader rechecks all of them. Raft already allows only one leader, so a
// partition, a returning server and a removed server need no rules of their own. Without a leader, the rechecks pause.
// They could not end a login then anyway.
//
// A server of an earlier release stops the replication, but the copies remain. They stay with the leader, and each server
// rechecks only the refresh tokens that it has obtained since.

const (
	// lastPush is how long a server that is stopping, and therefore responds to no pull, can still push a refresh token.
	lastPush = shutdownGrace + shareTimeout
	// longestHandover limits how long a new leader waits for the other servers' refresh tokens while no pull makes progress.
	longestHandover = 10 * time.Second
)

// rechecker tracks this server's turn to recheck the replicated sessions.
type rechecker struct {
	running atomic.Int64 // the rechecks in progress

	mu         sync.Mutex // guards the fields below
	term       uint64     // the term as leader; 0 if the turn is another server's
	replicates bool       // the last result of the function with that name
	since      time.Time  // when this server noticed a change of either field
	ready      bool       // the handover is complete
}

// needsLeader reports whether only the leader may recheck a session. The second argument is the result of replicates.
func (e entry) needsLeader(replicating bool) bool { return replicating || e.GetReplicated() }

// mayRecheck returns a function that reports whether it is this server's turn to recheck a session.
func (m *Manager) mayRecheck(st *state.State) func(entry) bool {
	leads, replicating := m.leadsRechecks(st), replicates(st)
	return func(e entry) bool { return leads || !e.needsLeader(replicating) }
}

// leadsRechecks reports whether this server is the leader and has completed the handover.
func (m *Manager) leadsRechecks(st *state.State) bool {
	r, term, replicating := &m.rechecker, m.cfg.Term(), replicates(st)
	r.mu.Lock()
	defer r.mu.Unlock()
	if term != r.term || replicating != r.replicates {
		r.term, r.replicates, r.since, r.ready = term, replicating, time.Now(), false
	}
	r.ready = r.ready || term != 0 && (m.hasPulledSince(st, r.since) || time.Since(later(r.since, m.sources.progressed())) > longestHandover)
	return term != 0 && r.ready
}

// hasPulledSince reports whether this server has the sessions as of a time from a majority, and from every server that is running.
func (m *Manager) hasPulledSince(st *state.State, since time.Time) bool {
	known := m.sources.all()
	pulled := func(id string) bool { return !known[id].current.Before(since) }
	for id := range m.cfg.Peers.Addresses() {
		if !pulled(id) && (known[id].failed.IsZero() || time.Since(since) < lastPush) {
			return false
		}
	}
	return m.isMajority(st, pulled)
}

// recheckAlone rechecks a session if no other server may do so.
func (m *Manager) recheckAlone(ctx context.Context, e entry) {
	m.rechecker.running.Add(1) // before the checks, so that the next leader waits for the result
	defer m.rechecker.running.Add(-1)
	if e.needsLeader(replicates(m.cfg.State())) {
		// A leader that was paused or cut off takes a moment to notice that it has been replaced.
		limited, cancel := context.WithTimeout(ctx, peerTimeout)
		defer cancel()
		if m.cfg.Barrier(limited) != nil {
			return
		}
	}
	if st := m.cfg.State(); m.mayRecheck(st)(e) && !e.hasEnded(st) {
		m.recheck(ctx, st, e)
	}
}

// isResponsible reports whether this server reports on the sessions that it has. Otherwise, the leader does.
func (m *Manager) isResponsible(st *state.State) bool { return !replicates(st) || m.cfg.Term() != 0 }

// capacity returns the factor for the limits of one server, so that replication does not lower those of the cluster.
func (m *Manager) capacity(st *state.State) int {
	if replicates(st) {
		return len(m.cfg.Peers.Addresses()) + 1
	}
	return 1
}
