package logins

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

const (
	// clockMargin makes an end cover the tokens that a server with a faster clock has just signed. Later tokens are not
	// affected, because their sequence numbers are raised above the end.
	clockMargin = time.Second
	// commitTimeout limits how long a visitor waits for the leader.
	commitTimeout = 5 * time.Second
	// maxPendingEnds limits the ends of each gateway that wait for a leader.
	maxPendingEnds = 10_000
	// maxEndsPerUser limits the sessions of one user that a server ends separately in endsPeriod. After that, it ends
	// all of the user's logins with one record, so that one user cannot fill the gateway's list.
	maxEndsPerUser = 20
	endsPeriod     = 24 * time.Hour
)

// newEnd returns the record that ends the tokens with a key that have been signed so far. The sequence number and the
// expiration of a known token can raise the record's own.
func (m *Manager) newEnd(gateway, key string, user *logv1.Person, sequence uint64, expires time.Time) *logv1.LoginEnd {
	st, now, lifetime := m.cfg.State(), m.cfg.Now(), longestLogin
	if v, err := m.cfg.Views.At(st); err == nil && key != state.AllLogins {
		ref, _ := spec.ParseRef(gateway, "")
		if login, _ := loginOf(v, ref); login != nil {
			lifetime = lifetimeOf(login) // if it was longer, the servers that keep the sessions extend the record
		}
	}
	if until := now.Add(lifetime + clockMargin); until.After(expires) {
		expires = until
	}
	keys := []string{key}
	if user != nil {
		keys = append(keys, logintoken.UserKey(gateway, user.GetProvider(), user.GetSubject()))
	}
	return &logv1.LoginEnd{User: user, Login: &logv1.EndedLogin{
		Gateway: gateway, Key: key, Until: timestamppb.New(expires),
		Sequence: max(sequence, uint64(now.Add(clockMargin).UnixMilli()), st.EndedSequence(gateway, keys...)+1),
	}}
}

// endOf returns the record that ends a session.
func (m *Manager) endOf(s *edgev1.Session) *logv1.LoginEnd {
	return m.newEnd(s.GetGateway(), s.GetSessionKey(), personOf(s), s.GetSequence(), s.GetExpires().AsTime())
}

// exactEnd is like endOf, but covers only the tokens that the session lists. Committing it again has no effect.
func exactEnd(s *edgev1.Session) *logv1.LoginEnd {
	return &logv1.LoginEnd{
		User:  personOf(s),
		Login: &logv1.EndedLogin{Gateway: s.GetGateway(), Key: s.GetSessionKey(), Sequence: s.GetSequence(), Until: s.GetExpires()},
	}
}

// commitEnds commits ends without their users, because the editors of every namespace can read the audit log. The
// server's own log connects the keys to the users.
func (m *Manager) commitEnds(ctx context.Context, component string, cause logv1.EndCause, ends ...*logv1.LoginEnd) error {
	op, before := &logv1.EndLogins{Cause: cause}, m.cfg.State()
	for _, end := range ends {
		op.Ends = append(op.Ends, &logv1.LoginEnd{Login: end.GetLogin()})
	}
	if err := m.cfg.Commit(ctx, component, &logv1.Entry{Op: &logv1.Entry_EndLogins{EndLogins: op}}); err != nil {
		return err
	}
	m.recordEnds(ctx, before, component, cause, ends)
	for _, end := range ends {
		m.metrics.ended.WithLabelValues(causeLabels[cause]).Inc()
		m.cfg.Logger.Info("login ended", "gateway", end.GetLogin().GetGateway(), "key", end.GetLogin().GetKey(), "cause", causeLabels[cause],
			"subject", end.GetUser().GetSubject(), "user", end.GetUser().GetName())
	}
	return nil
}

// end commits one end. If that fails, the server keeps trying in the background, and end returns the error.
func (m *Manager) end(ctx context.Context, component string, cause logv1.EndCause, end *logv1.LoginEnd) error {
	if u := end.GetUser(); u != nil {
		if userKey := logintoken.UserKey(end.Login.GetGateway(), u.GetProvider(), u.GetSubject()); m.pending.count(userKey, m.cfg.Now()) > maxEndsPerUser {
			end.Login.Key = userKey
		}
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), commitTimeout)
	defer cancel()
	err := m.commitEnds(ctx, component, cause, end)
	if err != nil {
		m.warn("a login has not ended yet; the server will try again", "gateway", end.Login.GetGateway(), "error", err)
		m.pending.add(pendingEnd{component, cause, end, noteOf(ctx)})
	}
	return err
}

type pendingEnd struct {
	component string
	cause     logv1.EndCause
	end       *logv1.LoginEnd
	note      endNote
}

// pendingEnds holds the ends that wait for a leader, and counts the recent ends of each user.
// They are kept only in memory, so a restart before there is a leader leaves those logins valid.
type pendingEnds struct {
	mu        sync.Mutex                       // guards the fields below
	byGateway map[string]map[string]pendingEnd // and by key
	counts    map[string]int                   // by user key
	since     time.Time
}

func (p *pendingEnds) count(userKey string, now time.Time) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.counts == nil || now.Sub(p.since) > endsPeriod {
		p.counts, p.since = map[string]int{}, now
	}
	p.counts[userKey]++
	return p.counts[userKey]
}

func (p *pendingEnds) add(e pendingEnd) {
	p.mu.Lock()
	defer p.mu.Unlock()
	l := e.end.GetLogin()
	if p.byGateway == nil {
		p.byGateway = map[string]map[string]pendingEnd{}
	}
	if p.byGateway[l.GetGateway()] == nil {
		p.byGateway[l.GetGateway()] = map[string]pendingEnd{}
	}
	ends := p.byGateway[l.GetGateway()]
	if old, had := ends[l.GetKey()]; old.end.GetLogin().GetSequence() <= l.GetSequence() && (had || len(ends) < maxPendingEnds || l.GetKey() == state.AllLogins) {
		ends[l.GetKey()] = e
	}
}

func (p *pendingEnds) take() (out []pendingEnd) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, ends := range p.byGateway {
		out = slices.AppendSeq(out, maps.Values(ends))
	}
	p.byGateway = nil
	return out
}

func (m *Manager) runPendingEnds(ctx context.Context) error {
	return m.every(ctx, time.Second, func() {
		var err error
		for _, e := range m.pending.take() {
			if err == nil {
				err = m.commitEnds(withNote(ctx, e.note), e.component, e.cause, e.end)
			}
			if err != nil {
				m.pending.add(e)
			}
		}
	})
}

// OnState ends all logins at a gateway whose provider or client has changed, or whose login is gone. It is called by the
// store, and always returns nil.
//
// Only the leader acts, because a server that is catching up sees changes long after they happened. If the leader fails
// at that moment, the next recheck ends the sessions.
func (m *Manager) OnState(st *state.State, changed state.Changes) error {
	v, err := m.cfg.Views.At(st)
	if err != nil {
		return nil // the reconciler reports the error
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if v == m.seen && !changed.LoginKeys {
		return nil
	}
	old := m.bindings
	m.seen, m.bindings = v, bindings(v)
	for gateway, binding := range old {
		if m.bindings[gateway] != binding && m.isReady() && m.cfg.Term() != 0 {
			m.pending.add(pendingEnd{"login settings", logv1.EndCause_END_CAUSE_ADMIN, m.newEnd(gateway, state.AllLogins, nil, 0, time.Time{}), endNote{}})
		}
	}
	if !maps.Equal(old, m.bindings) || changed.LoginKeys {
		m.changed.Send()
	}
	return nil
}

func (m *Manager) isReady() bool {
	select {
	case <-m.cfg.Ready:
		return true
	default:
		return false
	}
}

// hasLogins reports whether any gateway has a login.
func (m *Manager) hasLogins() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return len(m.bindings) > 0
}
