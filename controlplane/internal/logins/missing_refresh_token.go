package logins

import (
	"context"
	"maps"
	"strings"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// This file handles the logins that bring no refresh token, and therefore cannot be rechecked.
//
// A user can edit every authorization request, so a missing token proves nothing about the provider. A token that
// arrives does: from then on, the client's logins need one. A server stops asking for consent only for the user whose
// token was missing, and only until the client receives its first token.

const (
	// maxUnanswered is how often a user is sent to the consent page without returning. Some providers show an error there
	// instead of sending the browser back, which must not lock the user out.
	maxUnanswered = 2
	// consentPause is how long a user is not asked again after consent has brought no refresh token.
	consentPause = 7 * 24 * time.Hour
	// maxConsentNotes limits the memory for users and addresses.
	maxConsentNotes = 100_000
)

const refusalMessage = "The identity provider did not issue a refresh token, which this site needs to notice when an account is disabled. " +
	"Log in again, and accept the provider's consent page. If this happens again, ask the operators of this site to run \"ztctl status\"."

// checkRefreshToken returns the problem that repeats or refuses a login without a refresh token, or nil if the login may
// proceed. If startOver is true, the browser must begin the changed attempt again.
func (m *Manager) checkRefreshToken(ctx context.Context, v *visit, a *edgev1.Attempt, t *Token, login *providerLogin) (problem *edgev1.Problem, startOver bool) {
	if login.RefreshToken != "" {
		m.noteRefreshClient(v.state, v.gateway)
		return nil, false
	}
	required, user := m.receivesRefreshTokens(v.gateway), v.binding+t.UserKey
	exempt := v.login.GetAllowUnchecked() || !required && m.consents.count(user, v.now) >= maxUnanswered
	id := sessionID(t.SessionKey, t.UserKey)
	login.shared = m.holdsRefreshToken(v, id) || !exempt && m.peerHoldsRefreshToken(ctx, v, id, t.UserKey)
	switch repeated := a.GetConsent() != edgev1.Consent_CONSENT_UNSPECIFIED; {
	case login.shared || exempt:
	case repeated && required:
		return m.refuse(v, t, refusalMessage), false
	case repeated:
		m.consents.add(user, maxUnanswered, v.now, consentPause)
	case !a.GetCli() || strings.HasSuffix(a.GetId(), logintoken.FirstSuffix):
		m.consents.add(user, 1, v.now, consentPause)
		a.Consent = edgev1.Consent_CONSENT_WANTED
		demand := &edgev1.Demand{Acr: a.GetDemand().GetAcr(), MaxAgeSeconds: a.GetDemand().GetMaxAgeSeconds()}
		return stepUpProblem(demand, "The identity provider needs your consent. Log in again."), !a.GetCli()
	case required: // an older ztctl cannot repeat a login, so the user has to
		m.consents.add(v.binding+v.address, 1, v.now, ticketLifetime)
		return m.refuse(v, t, "The identity provider did not issue a refresh token. Run the command again, and accept the provider's consent page. "+
			"If this happens again, upgrade ztctl."), false
	}
	return nil, false
}

func (m *Manager) refuse(v *visit, t *Token, message string) *edgev1.Problem {
	m.warn("a login without a refresh token was refused", "gateway", v.name, "subject", t.Subject, "user", t.Person().GetName())
	m.health.addRefusal(v.name, v.now)
	return m.fail(failedRefresh, logintoken.ProblemDenied, "%s", message)
}

// planConsent decides whether an attempt that is about to begin asks for consent.
func (m *Manager) planConsent(ctx context.Context, v *visit, a *edgev1.Attempt) {
	switch {
	case a.GetConsent() == edgev1.Consent_CONSENT_WANTED:
		if a.Consent = edgev1.Consent_CONSENT_ASKED; a.Demand != nil {
			a.Demand.Prompt = false // the user has just authenticated
		}
	case !a.GetCli() || strings.HasSuffix(a.GetId(), logintoken.FirstSuffix) || v.login.GetAllowUnchecked():
	case strings.HasSuffix(a.GetId(), logintoken.ConsentSuffix) || m.consents.count(v.binding+v.address, v.now) > 0:
		a.Consent = edgev1.Consent_CONSENT_ASKED
	default: // an older ztctl has only one try
		if metadata, err := m.client(v.gateway).Metadata(ctx); err == nil && metadata.RefreshNeedsConsent() {
			a.Consent = edgev1.Consent_CONSENT_ASKED
		}
	}
}

// holdsRefreshToken reports whether this server rechecks a session with a refresh token of an earlier login.
func (m *Manager) holdsRefreshToken(v *visit, id string) bool {
	m.sessions.load(v.state)
	e, ok := m.sessions.get(id)
	return ok && e.GetRefreshToken() != "" && e.GetBinding() == v.binding && v.now.Before(e.GetExpires().AsTime()) && !e.hasEnded(v.state)
}

// peerHoldsRefreshToken is like holdsRefreshToken, for the other servers.
func (m *Manager) peerHoldsRefreshToken(ctx context.Context, v *visit, id, userKey string) bool {
	holder, _, _ := m.newestHolder(ctx, v.state, entry{Session: &edgev1.Session{Gateway: v.name, Binding: v.binding}, id: id, userKey: userKey})
	return holder != nil
}

// clientID identifies a gateway's OAuth client in the log. Gateways that share a client share the ID.
func (g *gateway) clientID() string { return clientID(g.provider.Issuer, g.login.GetClient()) }

func clientID(issuer, client string) string { return digest(22, issuer, client) }

// receivesRefreshTokens reports whether a gateway's client has ever received a refresh token.
func (m *Manager) receivesRefreshTokens(g *gateway) bool {
	_, noted := m.clients.Load(g.clientID()) // a client leaves this set only after it has entered the state
	return noted || m.cfg.State().HasRefreshClient(g.clientID())
}

// noteRefreshClient records that a gateway's client has a refresh token. It does not wait for the log.
func (m *Manager) noteRefreshClient(st *state.State, g *gateway) {
	if id := g.clientID(); !st.HasRefreshClient(id) {
		if _, known := m.clients.LoadOrStore(id, true); !known {
			m.changed.Send()
		}
	}
}

// runRefreshClients writes the noted clients to the log, as soon as there is a leader and all servers can read them.
func (m *Manager) runRefreshClients(ctx context.Context) error {
	return m.every(ctx, healthInterval, func() {
		m.clients.Range(func(key, _ any) bool {
			switch id, st := key.(string), m.cfg.State(); {
			case st.HasRefreshClient(id):
				m.clients.Delete(id)
			case st.Readable(state.RefreshClients.Format(), nil) == nil:
				e := &logv1.Entry{Op: &logv1.Entry_AddRefreshClient{AddRefreshClient: &logv1.RefreshClient{Id: id}}}
				if err := m.cfg.Commit(ctx, "refresh tokens", e); err != nil && ctx.Err() == nil {
					m.warn("the other servers do not know yet that a client receives refresh tokens", "error", err)
				}
			}
			return true
		})
	})
}

// consentMemory holds counters that expire. Losing one costs a user at most another consent page.
type consentMemory struct {
	mu    sync.Mutex // guards notes
	notes map[string]consentNote
}

type consentNote struct {
	count int
	until time.Time
}

func (c *consentMemory) count(key string, now time.Time) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	if note := c.notes[key]; now.Before(note.until) {
		return note.count
	}
	return 0
}

func (c *consentMemory) add(key string, n int, now time.Time, keep time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.notes)%1024 == 1023 {
		maps.DeleteFunc(c.notes, func(_ string, note consentNote) bool { return !now.Before(note.until) })
	}
	if c.notes == nil || len(c.notes) >= maxConsentNotes {
		c.notes = map[string]consentNote{}
	}
	if old := c.notes[key]; now.Before(old.until) {
		n += old.count
	}
	c.notes[key] = consentNote{n, now.Add(keep)}
}
