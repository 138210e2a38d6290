package logins

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/oidcclient"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// This file finds out whether a later login has replaced a session's refresh token.

// holderWait returns how long a session whose refresh token was rejected waits for a login in progress, or an unreachable
// server whose sessions are not replicated, which may have a newer token. The wait covers a restart.
// It is limited, because the provider may instead have removed the user.
func holderWait(interval time.Duration) time.Duration { return min(15*interval, 5*time.Minute) }

// askHolder returns the verdict of the server that has a session's newest refresh token. Some providers invalidate a
// refresh token when the user logs in to another host, or issue only one. If no other server has a newer token, the
// result is the given verdict, unless the session has relied on such a token. If mayWait is true, an unreachable server
// postpones the result. So does a login that was already in progress when the wait began.
func (m *Manager) askHolder(ctx context.Context, st *state.State, e entry, own verdict, mayWait bool, waited time.Duration) verdict {
	switch newer, unreachable, redeeming := m.newestHolder(ctx, st, e); {
	case pinnedtext.RecheckFailure(newer) == edgev1.RecheckFailure_RECHECK_FAILURE_HOLDER_UNREACHABLE: // both sessions wait at the same time
		return verdict{failure: errHolderDown}
	case newer.GetProblem() != "":
		return verdict{failure: errors.New(newer.GetProblem())}
	case newer != nil && newer.GetChecked().AsTime().Before(e.GetChecked().AsTime()): // a login has brought later claims
		return verdict{claims: claimsOf(e.Session), checked: e.GetChecked().AsTime()}
	case newer != nil:
		return verdict{claims: claimsOf(newer), checked: newer.GetChecked().AsTime()}
	case unreachable != nil && mayWait:
		return verdict{failure: errHolderDown}
	case redeeming > waited && mayWait:
		return verdict{failure: errLoginPending}
	case own.end != "" || !e.GetSharesRefreshToken():
		return own
	}
	return verdict{end: "no server has the session's refresh token anymore"}
}

// mayRelyOnOthers reports whether newestHolder can return another session than that of e.
func (g *gateway) mayRelyOnOthers(e entry) bool {
	sub := cmp.Or(e.GetProviderSubject(), e.GetSubject())
	return oidcclient.Connector(sub) != "" && e.GetSessionKey() != sessionKey(g, "", sub)
}

// newestHolder returns the session whose refresh token has replaced that of e, or nil if there is none. That is the same
// session on another server. Dex keeps one refresh token for each user and client, so there it can be any of the user's
// sessions. At other providers, a rejected token can mean that only its own session has ended.
// If a login fails after Dex has issued its tokens, no session has the newest one, so the user's older sessions end.
// The last result is the age of the gateway's oldest login in progress, on any server.
func (m *Manager) newestHolder(ctx context.Context, st *state.State, e entry) (newest *edgev1.Session, unreachable []string, redeeming time.Duration) {
	query := &edgev1.FindSessionsRequest{Gateways: []string{e.GetGateway()}, Id: e.id, Details: true}
	redeeming = m.redeeming.oldest(query.Gateways)
	var found []*edgev1.Session
	if oidcclient.Connector(cmp.Or(e.GetProviderSubject(), e.GetSubject())) != "" {
		query.Id, query.User = "", e.GetSubject()
		found = m.Find(query).GetSessions()
	}
	answers, covered := m.queryPeers(ctx, query)
	if !replicates(st) { // otherwise, the reachable servers have the newest tokens
		unreachable = covered.unreachable
	}
	for _, a := range answers {
		found, redeeming = append(found, a.GetSessions()...), max(redeeming, a.GetOldestRedemption().AsDuration())
	}
	last := lastVersion(e.Session)
	for _, s := range found {
		// Without replication, no pull would bring a later rotation, and its holder does not recheck it either.
		version := versionOf(s)
		isNewer := version.redeemed.After(last.redeemed) || replicates(st) && version.compare(last) > 0
		// The query also matches another person whose user name equals the subject.
		if userKeyOf(s) == e.userKey && s.GetBinding() == e.GetBinding() && isNewer && !hasEnded(st, s) {
			newest, last = s, version
		}
	}
	return newest, unreachable, redeeming
}

// redemptions tracks the logins whose codes this server is redeeming. The provider may have replaced a refresh token for
// each of them, although no session shows that yet. Their users are unknown until the provider responds.
type redemptions struct {
	gateways sync.Map // the gateway of each login, by a pointer to the login's start time
}

// begin adds a login. The caller calls done after it has stored the session or given up.
func (r *redemptions) begin(gateway string) (done func()) {
	start := new(time.Now())
	r.gateways.Store(start, gateway)
	return func() { r.gateways.Delete(start) }
}

// oldest returns the age of the oldest login at the gateways, or zero. Call it before reading the sessions, so that a
// login that completes in between appears in one of the results.
func (r *redemptions) oldest(gateways []string) (age time.Duration) {
	for start, gateway := range r.gateways.Range {
		if slices.Contains(gateways, gateway.(string)) {
			age = max(age, time.Since(*start.(*time.Time)))
		}
	}
	return age
}
