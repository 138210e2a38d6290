package logins

import (
	"context"
	"fmt"
	"slices"
	"time"

	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

const (
	// maxSessionsPerGateway is multiplied by the result of capacity.
	maxSessionsPerGateway = 50_000
	maxSessionsPerUser    = 50
	// maxHint is the length of the longest ID token that web servers commonly accept in a URL.
	maxHint = 6 << 10
)

// makeRoom prepares the storage of a new token's session. If the login shows that the session's other tokens have
// a value that the user has lost, makeRoom ends them and raises the new token's sequence number.
func (m *Manager) makeRoom(ctx context.Context, v *visit, t *Token, login *providerLogin) *edgev1.Problem {
	m.sessions.load(v.state)
	old, known := m.sessions.get(sessionID(t.SessionKey, t.UserKey))
	if known && !old.hasEnded(v.state) && !login.misses(old.Session) && v.lostValue(old.Session, login.claims) != "" {
		end := m.endOf(old.Session)
		// The new login has the same session ID, so its record must follow that of the logout.
		note := endNote{reason: ReasonLostValue, at: v.now.Add(-time.Microsecond)}
		_ = m.end(withNote(ctx, note), "recheck", logv1.EndCause_END_CAUSE_RECHECK, end) // it is retried
		t.Sequence = max(t.Sequence, end.GetLogin().GetSequence()+1)
	}
	if known {
		return nil
	}
	total, own := m.sessions.usage(v.name, t.UserKey)
	if limit := maxSessionsPerGateway * m.capacity(v.state); total >= limit {
		return m.broken(v.name, fmt.Errorf("a server keeps the maximum of %d sessions; shorten the login's lifetime, or add servers", limit))
	}
	if own = slices.DeleteFunc(own, func(e entry) bool { return e.hasEnded(v.state) }); len(own) >= maxSessionsPerUser {
		oldest := slices.MinFunc(own, func(a, b entry) int { return a.GetStarted().AsTime().Compare(b.GetStarted().AsTime()) })
		end := m.endOf(oldest.Session)
		if m.end(ctx, "session limit", logv1.EndCause_END_CAUSE_RECHECK, end) != nil {
			return m.busy()
		}
		t.Sequence = max(t.Sequence, end.GetLogin().GetSequence()+1) // the end may cover the whole user
	}
	return nil
}
