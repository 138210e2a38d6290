package logins

import (
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// This file enforces a login's maxUnchecked.
//
// The limit must hold when the server that keeps a session is gone, so every server stores a *check* for each session at a
// gateway with a limit. A check identifies the session's tokens and has the time of its last confirmation, but no secret.
// Checks only advance, so servers can merge them in any order. Any server ends a session whose check is overdue.

const (
	// shareTimeout limits how long a server that hangs delays a login.
	shareTimeout = time.Second
	// checksPerCall keeps a call and a log entry small.
	checksPerCall = 1000
	// longestReprieve limits the time that the rechecks get to catch up after they have paused for lack of a leader. It
	// covers a provider that responds to the burst with its longest pause.
	longestReprieve = 6 * time.Minute
)

// checkOf returns the fields of a session that form its check.
func checkOf(s *edgev1.Session) *edgev1.Session {
	return &edgev1.Session{
		Gateway: s.GetGateway(), Provider: s.GetProvider(), Subject: s.GetSubject(), SessionKey: s.GetSessionKey(),
		Expires: s.GetExpires(), Sequence: s.GetSequence(), KeyId: s.GetKeyId(), Checked: s.GetChecked(),
	}
}

// advances reports whether a session has a later confirmation or a later token than a check, which may be nil.
func advances(s, check *edgev1.Session) bool {
	return s.GetSequence() > check.GetSequence() || s.GetChecked().AsTime().After(check.GetChecked().AsTime())
}

// MergeChecks implements SessionPeerService.ShareChecks.
func (m *Manager) MergeChecks(checks []*edgev1.Session) (newer []*edgev1.Session) {
	st := m.cfg.State()
	m.checks.load(st)
	for _, c := range checks {
		m.checks.update(st, idOf(c), func(e *entry) (write bool) {
			if write = advances(c, e.Session); e.Session == nil {
				e.Session = checkOf(c)
			} else if c.GetSequence() > e.GetSequence() {
				e.KeyId = c.GetKeyId()
			}
			if merge(e.Session, checkOf(c)); advances(e.Session, c) {
				newer = append(newer, e.Session)
			}
			return write
		})
	}
	return newer
}

// shareChecks exchanges checks with all servers, including this one. It reports whether this server is cut off from all others.
func (m *Manager) shareChecks(ctx context.Context, timeout time.Duration, checks []*edgev1.Session) (isolated bool) {
	m.MergeChecks(checks)
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	answers, unreachable := askPeers(ctx, m.peers(), func(ctx context.Context, c edgev1.SessionPeerServiceClient) (*edgev1.ShareChecksResponse, error) {
		return c.ShareChecks(ctx, &edgev1.ShareChecksRequest{Sessions: checks})
	})
	for _, a := range answers {
		m.MergeChecks(a.GetSessions())
	}
	return answers == nil && unreachable != nil
}

// limitUnchecked makes sure that a new token cannot outlive the gateway's limit unnoticed. The token simply expires in time
// if it cannot be rechecked, or if no other server could end it.
func (m *Manager) limitUnchecked(ctx context.Context, v *visit, t *Token, keyID string, login *providerLogin) {
	limit := v.login.GetMaxUnchecked().AsDuration()
	if limit == 0 {
		return
	}
	check := &edgev1.Session{
		Gateway: t.Gateway, Provider: t.Provider, Subject: t.Subject, SessionKey: t.SessionKey,
		Expires: timestamppb.New(t.Expires), Sequence: t.Sequence, KeyId: keyID, Checked: timestamppb.New(v.now),
	}
	watched := (login.RefreshToken != "" || login.shared) && !m.shareChecks(ctx, shareTimeout, []*edgev1.Session{check})
	if end := v.now.Add(limit).Truncate(time.Second); !watched && end.Before(t.Expires) {
		t.Expires = end
	}
}

// An uncheckedLimit is the maxUnchecked of one gateway.
type uncheckedLimit struct {
	duration time.Duration
	// since is when the running server saw the value change. Sessions get the whole duration from then on, because
	// the same change may have shortened the recheck interval.
	since    time.Time
	lifetime time.Duration // of the gateway's logins
	reprieve time.Time     // no session is overdue earlier, unless its token expires
}

// uncheckedLimits holds the limits of the gateways that have one.
type uncheckedLimits map[string]uncheckedLimit

func (l uncheckedLimits) deadline(check *edgev1.Session) time.Time {
	limit := l[check.GetGateway()]
	deadline := later(later(check.GetChecked().AsTime(), limit.since).Add(limit.duration), limit.reprieve)
	if expires := check.GetExpires().AsTime(); l.isShortened(check) && expires.Before(deadline) {
		return expires
	}
	return deadline
}

// isShortened reports whether limitUnchecked has made a token expire early, and no recheck has followed its login. The limit
// may have changed since then.
func (l uncheckedLimits) isShortened(check *edgev1.Session) bool {
	checked := check.GetChecked().AsTime()
	return uint64(checked.UnixMilli()) <= check.GetSequence() &&
		check.GetExpires().AsTime().Before(checked.Add(l[check.GetGateway()].lifetime).Truncate(time.Second))
}

func (l uncheckedLimits) overdue(check *edgev1.Session, now time.Time) bool {
	return l[check.GetGateway()].duration > 0 && !now.Before(l.deadline(check))
}

// runDeadlines shares the checks of this server's sessions, and ends the overdue sessions of all servers. It does not depend
// on the rechecks, which a provider can delay.
func (m *Manager) runDeadlines(ctx context.Context) error {
	var limits uncheckedLimits
	var led, resumed time.Time // when there last was a leader, and when there last was none
	var paused time.Duration
	return m.every(ctx, scheduleTick, func() {
		st := m.cfg.State()
		documents, err := m.cfg.Views.At(st)
		if err != nil {
			return // the reconciler reports the error
		}
		// A server that has just started cannot know how long the rechecks have paused, so it assumes a long time.
		now := m.cfg.Now()
		leader, _ := m.cfg.Leader()
		if (leader == "" || led.IsZero()) && m.capacity(st) > 1 {
			if pause := min(now.Sub(led), longestReprieve); now.Add(pause).After(resumed.Add(paused)) {
				resumed, paused = now, pause
			}
		}
		if leader != "" {
			led = now
		}
		old := limits
		limits = uncheckedLimits{}
		for _, ref := range Gateways(documents) {
			login, _ := loginOf(documents, ref)
			limit, duration := old[ref.String()], login.GetMaxUnchecked().AsDuration()
			if old != nil && limit.duration != duration {
				limit.since = m.cfg.Now()
			}
			if duration > 0 {
				limits[ref.String()] = uncheckedLimit{duration, limit.since, lifetimeOf(login), resumed.Add(min(paused, duration))}
			}
		}
		m.sessions.load(st)
		m.checks.load(st)
		m.shareOwnChecks(ctx, st, limits)
		for overdue := range slices.Chunk(m.overdueChecks(st, limits), checksPerCall) {
			m.endOverdue(ctx, limits, overdue)
		}
	})
}

// isObsolete reports whether none of a session's tokens is valid anymore.
func (e entry) isObsolete(st *state.State, now time.Time) bool {
	return !now.Before(e.GetExpires().AsTime()) || publishedKey(st, e.GetKeyId()) == nil || e.hasEnded(st)
}

// shareOwnChecks sends the checks that have advanced. A server that misses one receives the next.
func (m *Manager) shareOwnChecks(ctx context.Context, st *state.State, limits uncheckedLimits) {
	if len(limits) == 0 {
		return
	}
	var checks []*edgev1.Session
	for _, e := range m.sessions.where(func(e entry) bool { return limits[e.GetGateway()].duration > 0 }) {
		if known, _ := m.checks.get(e.id); advances(e.Session, known.Session) && !e.isObsolete(st, m.cfg.Now()) {
			checks = append(checks, checkOf(e.Session))
		}
	}
	for some := range slices.Chunk(checks, checksPerCall) {
		if replicates(st) { // each server derives the checks from its own copies
			m.MergeChecks(some)
		} else {
			m.shareChecks(ctx, shareTimeout, some)
		}
	}
}

// overdueChecks returns the checks whose sessions must end, and removes those that are no longer needed.
func (m *Manager) overdueChecks(st *state.State, limits uncheckedLimits) (overdue []*edgev1.Session) {
	now := m.cfg.Now()
	for _, e := range m.checks.where(func(e entry) bool { return limits[e.GetGateway()].duration == 0 || limits.overdue(e.Session, now) }) {
		// A token that has just expired because of the limit also needs an end, because a download outlasts its token.
		validAt := now.Add(-time.Minute)
		if !limits.isShortened(e.Session) {
			validAt = later(validAt, e.GetChecked().AsTime().Add(limits[e.GetGateway()].duration-time.Second))
		}
		if limits.overdue(e.Session, now) && !e.isObsolete(st, validAt) {
			overdue = append(overdue, e.Session)
			continue
		}
		m.checks.update(st, e.id, func(current *entry) bool {
			if proto.Equal(current.Session, e.Session) {
				current.Session = nil
			}
			return false
		})
	}
	return overdue
}

// endOverdue ends the sessions for which no server knows a later check. A follower that is cut off waits, because it may
// only have missed the checks. After a failure, the checks stay overdue, so the next round tries again.
func (m *Manager) endOverdue(ctx context.Context, limits uncheckedLimits, checks []*edgev1.Session) {
	if m.shareChecks(ctx, peerTimeout, checks) && m.cfg.Term() == 0 {
		return
	}
	var ends []*logv1.LoginEnd
	for _, c := range checks {
		if e, ok := m.checks.get(idOf(c)); ok && limits.overdue(e.Session, m.cfg.Now()) && !e.hasEnded(m.cfg.State()) {
			ends = append(ends, exactEnd(e.Session))
		}
	}
	if ends == nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, commitTimeout)
	defer cancel()
	if err := m.commitEnds(ctx, "maxUnchecked", logv1.EndCause_END_CAUSE_RECHECK, ends...); err != nil {
		m.warn("logins that exceed maxUnchecked have not ended yet; the server will try again", "error", err)
	}
}
