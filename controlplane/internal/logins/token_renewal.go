package logins

import (
	"context"
	"slices"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// This file gives a user the claim values that a token lacks, without a new login. The user may have gained a value, or a
// Grant may have begun to name it. The values come from the session, which each recheck updates. A token with such values
// must be announced before it leaves the server, because a recheck watches only the values that it knows to be in a token.

// sessionOf returns the session of a token, or nil if no reachable server has it. A server that hangs delays the result only briefly
// if the caller is in a hurry, or if the token is probably sufficient.
func (m *Manager) sessionOf(ctx context.Context, v *visit, t *Token, hurry bool) *edgev1.Session {
	if hurry || !v.isOutdated(t) {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, shareTimeout)
		defer cancel()
	}
	return m.findSession(ctx, v.name, t)
}

// sessionClaims returns the claims from which a new login would get its token, or nil if no reachable server knows them.
func (m *Manager) sessionClaims(ctx context.Context, v *visit, t *Token) map[string]any {
	return v.claimsFor(t, m.sessionOf(ctx, v, t, false))
}

// claimsFor is like sessionClaims, given the result of sessionOf.
func (v *visit) claimsFor(t *Token, s *edgev1.Session) map[string]any {
	claims := claimsOf(s)
	if s.GetBinding() != v.binding || claims[declarationsClaim] != v.declarations() || v.lostValue(&edgev1.Session{Held: v.heldBy(t)}, claims) != "" {
		return nil
	}
	return withAuthenticationOf(t, claims)
}

// renewed returns a token with the claim values that a new login would have, or nil if no reachable server knows them.
// The tokens of the login host and of ztctl become outdated whenever any namespace changes certain Grants, so that alone
// must not cause a login. Do not sign the result.
func (m *Manager) renewed(ctx context.Context, v *visit, t *Token) *Token {
	claims := m.sessionClaims(ctx, v, t)
	if claims == nil {
		return nil
	}
	current := *t
	current.Claims = v.needsOf(t.Host).Select(t.Subject, claims)
	return &current
}

// adds reports whether a token has a value that an older token lacks, or newer information about a forwarded claim. It ignores the values
// that only access requests need, because those come from the session.
func (g *gateway) adds(t, old *Token) bool {
	if slices.ContainsFunc(t.met, func(need string) bool { return !slices.Contains(old.met, need) }) {
		return true
	}
	for key, complete := range t.lists {
		if was, known := old.lists[key]; !known || was != complete {
			return true
		}
	}
	held, all, services := g.valuesIn(old), g.needsOf(t.Host).Claims, g.serviceNeedsOf(t.Host).Claims
	for v := range g.valuesIn(t) {
		if !held[v] && (services.Has(v.claim, v.value) || !all.Has(v.claim, v.value)) {
			return true
		}
	}
	readable := valuesOf(g.provider, old.Claims) // grants do not see a packed list
	for v := range valuesOf(g.provider, t.Claims) {
		if !readable[v] && services.Has(v.claim, v.value) {
			return true
		}
	}
	return false
}

// renew signs a token that has the values which a verified token lacks, or returns "". The new token keeps the expiration and
// the sequence number, so it ends whenever the old one does. The claims are the result of sessionClaims.
func (m *Manager) renew(ctx context.Context, v *visit, old *Token, claims map[string]any) string {
	if claims == nil {
		return ""
	}
	t, signed, err := m.issue(v, *old, claims)
	if err != nil {
		m.broken(v.name, err)
		return ""
	}
	if !v.adds(t, old) || !m.announce(ctx, v, t, claims) {
		return ""
	}
	return signed
}

// needsMet returns the value of logintoken.MetClaim for a token that is issued from a user's claims. A gateway compares it with the
// needs of the host. The API hosts come from the base token, because only a login covers them.
func (g *gateway) needsMet(base *Token, claims map[string]any) (met []string) {
	for _, c := range g.provider.Claims {
		if key := logintoken.ListKey(c.Path); slices.Contains(g.forwarded[g.regionOf(base.Host)], key) && isKnown(c, claims) {
			met = append(met, logintoken.ClaimNeed(key))
		}
	}
	for _, host := range g.apiHosts[base.Host] {
		if need := g.hostNeed(host); slices.Contains(base.met, need) {
			met = append(met, need)
		}
	}
	return slices.Compact(slices.Sorted(slices.Values(met)))
}

// withNeedsMet returns a copy of a token of an earlier release that lists the forwarded claims which it has always had. It returns nil
// for any other token. Such a token's session supplies no claims before its next recheck, which may never come, so the
// gateway would keep asking for a renewal.
func (g *gateway) withNeedsMet(t *Token, s *edgev1.Session) *Token {
	earlier := s.GetBinding() == g.binding && claimsOf(s)[declarationsClaim] == nil
	// The fingerprint of the login host does not change when it gains a route, and earlier tokens do not mark complete lists.
	if !earlier || g.isOutdated(t) || t.Host == g.login.GetHost() || len(g.needsOf(t.Host).Lists) > 0 {
		return nil
	}
	marked := *t
	if marked.met = g.needsMet(t, t.Claims); slices.Equal(marked.met, t.met) {
		return nil
	}
	return &marked
}

// markNeedsMet signs the result of withNeedsMet, or returns "".
func (m *Manager) markNeedsMet(v *visit, old *Token, session *edgev1.Session) (signed string) {
	t := v.withNeedsMet(old, session)
	if t == nil {
		return ""
	}
	s, err := m.signer(v)
	if err == nil {
		signed, err = s.sign(t)
	}
	if err != nil {
		m.broken(v.name, err)
	}
	if len(signed) > s.limit(t.Host) {
		return ""
	}
	return signed
}

// needsLogin reports whether a new login would meet a need that no renewal can. The last arguments are the results of sessionOf and
// claimsFor. The result is false if the session's server or the provider is failing, because the user's login still works.
func (v *visit) needsLogin(t *Token, s *edgev1.Session, claims map[string]any) bool {
	lacks := func(names []string, need func(string) string) bool {
		return slices.ContainsFunc(names, func(name string) bool { return !slices.Contains(t.met, need(name)) })
	}
	lacksClaim := claims == nil && lacks(v.forwarded[v.regionOf(t.Host)], logintoken.ClaimNeed) && v.isOutdated(t)
	failing := s == nil || s.Problem != "" && pinnedtext.RecheckFailure(s) != edgev1.RecheckFailure_RECHECK_FAILURE_NO_REFRESH_TOKEN
	return (lacksClaim || lacks(v.apiHosts[t.Host], v.hostNeed)) && !failing
}

// announce sends the values of a token to all servers, and reports whether one of them will recheck these values. The token
// was issued from the given claims of its session.
func (m *Manager) announce(ctx context.Context, v *visit, t *Token, claims map[string]any) (held bool) {
	req := &edgev1.HoldValuesRequest{Id: sessionID(t.SessionKey, t.UserKey), Values: v.heldBy(t), Expires: timestamppb.New(t.Expires), Sequence: t.Sequence}
	ctx, cancel := context.WithTimeout(ctx, shareTimeout)
	defer cancel()
	answers, _ := askPeers(ctx, m.peers(), func(ctx context.Context, c edgev1.SessionPeerServiceClient) (*edgev1.HoldValuesResponse, error) {
		return c.HoldValues(ctx, req)
	})
	if answers = append(answers, m.HoldValues(req)); !slices.ContainsFunc(answers, (*edgev1.HoldValuesResponse).GetHeld) {
		return false
	}
	if slices.ContainsFunc(answers, (*edgev1.HoldValuesResponse).GetAdded) {
		m.recordLogin(v, t, claims, false, reasonRenewal)
	}
	m.reportOmitted(t)
	return true
}

// HoldValues implements SessionPeerService.HoldValues.
func (m *Manager) HoldValues(req *edgev1.HoldValuesRequest) *edgev1.HoldValuesResponse {
	st, resp := m.cfg.State(), &edgev1.HoldValuesResponse{}
	m.sessions.load(st)
	if _, known := m.sessions.get(req.GetId()); !known {
		return resp
	}
	m.sessions.update(st, req.GetId(), func(e *entry) (write bool) {
		if e.Session != nil && !e.hasEnded(st) {
			resp.Held, resp.Added = covers(e.Session, req.GetSequence(), req.GetExpires().AsTime()), e.hold(req.GetValues())
		}
		return resp.Added
	})
	return resp
}
