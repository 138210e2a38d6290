package logins

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

const (
	scheduleTick = 500 * time.Millisecond
	// recheckWorkers limits the concurrent rechecks of each gateway, so a provider that hangs delays no other gateway.
	recheckWorkers = 16
	firstRetry     = 2 * time.Second
	longestRetry   = 30 * time.Second
)

// jitter returns a random time between 75% and 95% of an interval, so that sessions that began together spread out.
func jitter(interval time.Duration) time.Duration {
	return interval*3/4 + wait.Jitter(interval/5, 1)
}

// retryDelay returns the time between a number of consecutive failures and the next recheck.
func retryDelay(failures int, interval time.Duration) time.Duration {
	return jitter(wait.Backoff{First: firstRetry, Max: min(longestRetry, interval)}.Delay(failures))
}

// runRechecks visits each session when it is due. It waits for the running rechecks before it returns, because
// abandoning one could lose a refresh token that the provider has already replaced.
func (m *Manager) runRechecks(ctx context.Context) error {
	var running sync.WaitGroup
	defer running.Wait()
	var busy sync.Map // the gateways whose sessions are being visited
	return m.every(ctx, scheduleTick, func() {
		m.sessions.load(m.cfg.State())
		now, due, intervals := m.cfg.Now(), map[string][]entry{}, m.recheckIntervals()
		for _, e := range m.sessions.where(func(e entry) bool { return e.isDue(now, intervals) }) {
			due[e.GetGateway()] = append(due[e.GetGateway()], e)
		}
		for gateway, entries := range due {
			if _, taken := busy.LoadOrStore(gateway, true); !taken {
				running.Go(func() {
					defer busy.Delete(gateway)
					m.visitAll(ctx, entries)
				})
			}
		}
	})
}

// isDue reports whether to visit a session. A session is also due if its gateway's interval has become shorter than the
// remaining wait.
func (e entry) isDue(now time.Time, intervals map[string]time.Duration) bool {
	interval, known := intervals[e.GetGateway()]
	return !now.Before(e.due) || known && e.endedAt.IsZero() && e.due.Sub(now) > interval+scheduleTick
}

// recheckIntervals returns the interval of each gateway that has a login.
func (m *Manager) recheckIntervals() map[string]time.Duration {
	m.mu.Lock()
	v, gateways := m.seen, m.bindings
	m.mu.Unlock()
	out := map[string]time.Duration{}
	for name := range gateways {
		ref, _ := spec.ParseRef(name, "")
		login, _ := loginOf(v, ref)
		out[name] = recheckOf(login)
	}
	return out
}

// visitAll maintains the sessions of one gateway, the most overdue first.
func (m *Manager) visitAll(ctx context.Context, entries []entry) {
	slices.SortFunc(entries, func(a, b entry) int { return a.due.Compare(b.due) })
	var running sync.WaitGroup
	defer running.Wait()
	turns := make(chan struct{}, recheckWorkers)
	for _, e := range entries {
		if turns <- struct{}{}; ctx.Err() != nil {
			return
		}
		running.Go(func() {
			defer func() { <-turns }()
			m.maintain(ctx, e.id, e.due)
		})
	}
}

// maintain rechecks a session, or removes it if its tokens are no longer valid. It does nothing if a new login
// has changed the time at which the session was due.
func (m *Manager) maintain(ctx context.Context, id string, due time.Time) {
	st, now := m.cfg.State(), m.cfg.Now()
	e, ok := m.sessions.get(id)
	if !ok || !e.due.Equal(due) {
		return
	}
	// unchanged applies a change unless a new login has joined the session in the meantime.
	unchanged := func(change func(*entry)) {
		m.sessions.update(st, id, func(current *entry) bool {
			if proto.Equal(current.Session, e.Session) {
				change(current)
			}
			return false
		})
	}
	switch {
	case !now.Before(e.GetExpires().AsTime()) || publishedKey(st, e.GetKeyId()) == nil: // a restore removes the keys
		unchanged(func(e *entry) { e.Session = nil })
	case !e.hasEnded(st):
		m.recheck(ctx, st, e)
	case m.extendEnd(ctx, st, e) != nil:
		unchanged(func(e *entry) { e.due = now.Add(firstRetry) })
	case e.endedAt.IsZero():
		unchanged(func(e *entry) { e.endedAt, e.due = now, now.Add(signOutWindow) })
	default:
		unchanged(func(e *entry) { e.Session = nil })
	}
}

// extendEnd keeps an ended session on the gateway's list until its tokens have expired. The record can expire sooner if
// the login's lifetime was shortened after the tokens were signed.
func (m *Manager) extendEnd(ctx context.Context, st *state.State, e entry) error {
	for _, key := range []string{e.GetSessionKey(), e.userKey, state.AllLogins} {
		if l := st.EndedLogin(e.GetGateway(), key); l.GetSequence() >= e.GetSequence() && !l.GetUntil().AsTime().Before(e.GetExpires().AsTime()) {
			return nil
		}
	}
	return m.commitEnds(ctx, "recheck", logv1.EndCause_END_CAUSE_RECHECK, exactEnd(e.Session))
}
