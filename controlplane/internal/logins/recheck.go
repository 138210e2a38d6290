package logins

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/internal/oidcclient"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

const (
	scheduleTick = 500 * time.Millisecond
	// recheckWorkers limits the concurrent rechecks of each gateway, so a provider that hangs delays no other gateway. It
	// is multiplied by the result of capacity.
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

// pauseDelay returns the time until the next recheck, given the rest of the provider's pause. The rechecks resume soon
// after the pause, because maxUnchecked keeps counting, but not all at once. The delay is at most one interval (see isDue).
func pauseDelay(rest, interval time.Duration) time.Duration {
	return min(rest+wait.Jitter(min(longestRetry, interval)/3, 1), interval)
}

// runRechecks visits each session when it is due. It waits for the running rechecks before it returns, because
// abandoning one could lose a refresh token that the provider has already replaced.
func (m *Manager) runRechecks(ctx context.Context) error {
	var running sync.WaitGroup
	defer running.Wait()
	var busy sync.Map // the gateways whose sessions are being visited
	return m.every(ctx, scheduleTick, func() {
		st := m.cfg.State()
		m.sessions.load(st)
		now, due, intervals, rechecks := m.cfg.Now(), map[string][]entry{}, m.recheckIntervals(), m.mayRecheck(st)
		for _, e := range m.sessions.where(func(e entry) bool { return e.isDue(now, intervals) && (rechecks(e) || e.isObsolete(st, now)) }) {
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
	turns := make(chan struct{}, recheckWorkers*m.capacity(m.cfg.State()))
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
		m.recordLostKey(st, e, now)
		unchanged(func(e *entry) { e.Session = nil })
	case !e.hasEnded(st):
		m.recheckAlone(ctx, e)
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

// shutdownGrace is how long a stopping server waits for the provider's response to a refresh.
const shutdownGrace = 2 * time.Second

var (
	errNoRefreshToken = errors.New(pinnedtext.NoRefreshToken)
	errHolderDown     = errors.New(pinnedtext.HolderUnreachable)
	errLoginPending   = errors.New("a login in progress may have replaced the refresh token")
)

// setProblem records why the provider cannot confirm a session. A nil error clears the problem.
func (e *entry) setProblem(err error) {
	e.Problem, e.Failure = "", edgev1.RecheckFailure_RECHECK_FAILURE_UNSPECIFIED
	if err != nil {
		e.Problem = strings.ToValidUTF8(err.Error(), "?")
	}
	switch {
	case errors.Is(err, errNoRefreshToken):
		e.Failure = edgev1.RecheckFailure_RECHECK_FAILURE_NO_REFRESH_TOKEN
	case errors.Is(err, errHolderDown):
		e.Failure = edgev1.RecheckFailure_RECHECK_FAILURE_HOLDER_UNREACHABLE
	}
}

// A verdict is the result of a recheck. At most one of claims, end and failure is set.
type verdict struct {
	claims       map[string]any // the user's current claims
	checked      time.Time      // when the provider reported them
	end          string         // why the session must end
	note         endNote        // for the record of that end
	failure      error          // why there is no result
	refreshToken string         // the token for the next recheck; empty if it has not changed
	suspicion    suspicion
	rejected     bool      // the provider no longer accepts this server's refresh token
	waitingSince time.Time // see entry
	rejection    error     // see entry
	fromUserInfo bool      // some of the claims came from the userinfo endpoint
}

// waits reports whether the result depends on a server or a login that may have a newer refresh token.
func (v verdict) waits() bool {
	return errors.Is(v.failure, errHolderDown) || errors.Is(v.failure, errLoginPending)
}

// recheck asks the provider about a session, and ends the session unless the provider confirms it or is unavailable.
func (m *Manager) recheck(ctx context.Context, st *state.State, e entry) {
	var g *gateway
	ref, _ := spec.ParseRef(e.GetGateway(), "")
	documents, err := m.cfg.Views.At(st)
	if err == nil {
		g, err = m.gateways.get(documents, ref)
	}
	result, interval := verdict{failure: err}, longestRetry
	switch {
	case err != nil:
	case g == nil || g.binding != e.GetBinding():
		result.end = "the gateway's provider or client has changed"
	default:
		result, interval = m.ask(ctx, st, g, e), recheckOf(g.login)
	}
	if !m.record(st, g, e, result, interval) {
		return
	}
	if result.refreshToken != "" && result.refreshToken != e.GetRefreshToken() {
		defer m.push(ctx, e.id)
	}
	switch {
	case result.end != "":
		m.metrics.rechecks.WithLabelValues(recheckEnded).Inc()
		m.cfg.Logger.Info("a recheck ends a login", "gateway", e.GetGateway(), "subject", e.GetSubject(), "reason", result.end)
		_ = m.end(withNote(ctx, result.note), "recheck", logv1.EndCause_END_CAUSE_RECHECK, m.endOf(e.Session)) // it is retried
	case errors.Is(result.failure, errLoginPending): // the final result is counted
	case result.failure != nil:
		m.metrics.rechecks.WithLabelValues(recheckFailed).Inc()
	default:
		m.metrics.rechecks.WithLabelValues(recheckConfirmed).Inc()
	}
}

// record stores a verdict and schedules the next recheck. It returns false if a login or another server has replaced the
// refresh token in the meantime, because the provider may have rejected the old token for that reason.
func (m *Manager) record(st *state.State, g *gateway, asked entry, result verdict, interval time.Duration) (current bool) {
	m.sessions.update(st, asked.id, func(e *entry) (write bool) {
		if current = e.Session != nil && versionOf(e.Session).compare(versionOf(asked.Session)) == 0; !current {
			return false
		}
		if result.refreshToken != "" && result.refreshToken != e.RefreshToken {
			e.RefreshToken, e.Rotations, write = result.refreshToken, e.Rotations+1, true
		}
		if result.rejected {
			e.reject()
			write = true
		}
		e.due, e.suspicion = m.cfg.Now().Add(jitter(interval)), result.suspicion
		e.waitingSince, e.rejection = result.waitingSince, result.rejection
		problem := e.Problem
		switch {
		case result.end != "":
		case errors.Is(result.failure, errLoginPending):
			e.due = m.cfg.Now().Add(scheduleTick)
		case errors.Is(result.failure, errNoRefreshToken):
			e.setProblem(errNoRefreshToken)
		case result.failure != nil:
			e.failures++
			e.setProblem(result.failure)
			e.due = m.cfg.Now().Add(retryDelay(e.failures, interval))
			if pause, ok := errors.AsType[*oidcclient.PauseError](result.failure); ok {
				e.due = m.cfg.Now().Add(pauseDelay(pause.Until.Sub(m.cfg.Now()), interval))
			}
		default:
			claims := g.encodeClaims(result.claims)
			write = write || !bytes.Equal(claims, e.Claims) || result.fromUserInfo && !e.NeedsUserInfo
			e.NeedsUserInfo = e.NeedsUserInfo || result.fromUserInfo
			e.Claims, e.Checked, e.failures = claims, timestamppb.New(result.checked), 0
			e.setProblem(nil)
		}
		if e.Problem != problem {
			e.ProblemChanged = timestamppb.New(m.cfg.Now())
		}
		return write
	})
	return current
}

func (m *Manager) ask(ctx context.Context, st *state.State, g *gateway, e entry) verdict {
	result, since := m.refresh(ctx, st, g, e), cmp.Or(e.waitingSince, m.cfg.Now())
	waited, refreshErr := m.cfg.Now().Sub(since), result.failure
	mayWait := waited < holderWait(recheckOf(g.login))
	switch {
	case result.failure == nil:
		m.noteRefreshClient(st, g)
		m.evidence.confirm(sourceOf(e.Session), e.failures > 0, result.checked)
	case errors.Is(result.failure, oidcclient.ErrAmbiguous):
		if result.suspicion = m.evidence.weigh(sourceOf(e.Session), e.suspicion); result.suspicion.strikes >= maxStrikes {
			return verdict{end: "the provider keeps failing for this user while it confirms others"}
		}
	case errors.Is(result.failure, oidcclient.ErrRejected):
		result = m.askHolder(ctx, st, e, verdict{end: result.failure.Error()}, mayWait, waited)
		result.rejected = !result.waits()
	case errors.Is(result.failure, errNoRefreshToken):
		// If the holder is a copy of this session, its end is also the end of this one. Another session may have ended alone.
		result = m.askHolder(ctx, st, e, result, e.GetSharesRefreshToken() && (mayWait || !g.mayRelyOnOthers(e)), waited)
	}
	if result.waits() {
		result.waitingSince, result.rejection = since, refreshErr
	}
	if result.failure != nil || result.end != "" {
		return result
	}
	if claim := g.lostValue(e.Session, result.claims); claim != "" {
		result.end, result.note.reason = "the user has lost a value of the claim "+claim, ReasonLostValue
	}
	return result
}

// refresh uses the session's refresh token to get the user's current claims.
func (m *Manager) refresh(ctx context.Context, st *state.State, g *gateway, e entry) verdict {
	if e.GetRefreshToken() == "" {
		return verdict{failure: errNoRefreshToken}
	}
	if !e.waitingSince.IsZero() { // an outage of the provider must not extend the wait
		return verdict{failure: e.rejection}
	}
	if err := m.client(g).Paused(); err != nil {
		return verdict{failure: err}
	}
	client, err := m.authenticatedClient(ctx, st, g)
	if err != nil {
		return verdict{failure: err}
	}
	patient, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(shutdownGrace, cancel) })()
	sub := cmp.Or(e.GetProviderSubject(), e.GetSubject())
	login, err := client.Refresh(patient, e.GetRefreshToken(), sub)
	result := verdict{refreshToken: login.RefreshToken, checked: m.cfg.Now(), failure: err}
	if err != nil {
		return result
	}
	if login.Identity != nil {
		result.claims = login.Identity.Claims
		// The claim can be missing from a refreshed ID token, but another value would escape the user's Blocks.
		if now := text(result.claims, g.provider.SubjectClaim); g.provider.SubjectClaim != "" && now != "" && now != e.GetSubject() {
			return verdict{failure: fmt.Errorf("%w: the user's %s claim has changed", oidcclient.ErrRejected, g.provider.SubjectClaim)}
		}
	}
	if !lacksClaims(g.provider, result.claims) {
		return result
	}
	switch info, err := client.UserInfo(ctx, login.AccessToken, sub); {
	case err == nil:
		result.claims, result.fromUserInfo = g.addUserInfo(result.claims, info)
	case login.Identity == nil || e.GetNeedsUserInfo():
		result.claims, result.failure = nil, fmt.Errorf("the user's claims are unknown: %w", err)
	case !errors.Is(err, errors.ErrUnsupported):
		result.claims[partialClaim] = true
	}
	return result
}
