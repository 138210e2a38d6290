package logins

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// sessionID returns the ID by which admins refer to a session. It is the same on all servers.
func sessionID(sessionKey, userKey string) string {
	sum := sha256.Sum256([]byte(sessionKey + userKey))
	return hex.EncodeToString(sum[:10])
}

func idOf(s *edgev1.Session) string { return sessionID(s.GetSessionKey(), userKeyOf(s)) }

func userKeyOf(s *edgev1.Session) string {
	return logintoken.UserKey(s.GetGateway(), s.GetProvider(), s.GetSubject())
}

func personOf(s *edgev1.Session) *logv1.Person {
	return person(s.GetProvider(), s.GetSubject(), s.GetEmail(), s.GetUsername())
}

func claimsOf(s *edgev1.Session) (claims map[string]any) {
	_ = json.Unmarshal(s.GetClaims(), &claims) // without claims, the next recheck ends the session
	return claims
}

func (g *gateway) encodeClaims(claims map[string]any) []byte {
	stored := declaredClaims(g.provider, claims)
	stored[declarationsClaim] = g.declarations()
	for _, name := range []string{"_claim_names", "hasgroups", partialClaim} { // these tell an unknown list from an empty one
		if claims[name] != nil {
			stored[name] = claims[name]
		}
	}
	raw, _ := json.Marshal(stored) // the values were decoded from JSON
	return raw
}

// declarationsClaim holds the result of declarations among a session's claims.
const declarationsClaim = "zt_declared"

// declarations identifies the claims that the provider declares, which are those that a session stores.
func (g *gateway) declarations() string { return digest(8, fmt.Sprintf("%q", g.provider.Claims)) }

// covers reports whether a server's copy of a session has seen the login of a token or a later one, and lasts as long as the token.
func covers(s *edgev1.Session, sequence uint64, expires time.Time) bool {
	return s.GetSequence() >= sequence && !s.GetExpires().AsTime().Before(expires)
}

// findSession looks up a copy of a session that covers a token, on this server and then on the other servers. It returns nil
// if there is none. Only the keys of the token are required.
func (m *Manager) findSession(ctx context.Context, gateway string, t *Token) *edgev1.Session {
	query := &edgev1.FindSessionsRequest{Gateways: []string{gateway}, Id: sessionID(t.SessionKey, t.UserKey), Details: true}
	isOlder := func(s *edgev1.Session) bool { return !covers(s, t.Sequence, t.Expires) }
	found := slices.DeleteFunc(m.Find(query).GetSessions(), isOlder)
	if len(found) == 0 {
		found, _ = m.findAtPeers(ctx, query)
		found = slices.DeleteFunc(found, isOlder)
	}
	if len(found) == 0 {
		return nil
	}
	return slices.MaxFunc(found, func(a, b *edgev1.Session) int { return a.GetChecked().AsTime().Compare(b.GetChecked().AsTime()) })
}

// hasEnded reports whether all tokens of a session have ended.
func (e entry) hasEnded(st *state.State) bool {
	return e.GetSequence() <= st.EndedSequence(e.GetGateway(), e.GetSessionKey(), e.userKey)
}

// lostValue returns a claim of which the session's tokens have a value that the user no longer has, or "".
func (g *gateway) lostValue(s *edgev1.Session, claims map[string]any) string {
	current := valuesOf(g.provider, claims)
	for _, v := range s.GetHeld() {
		c, declared := g.provider.Claims[v.GetClaim()]
		if declared && !slices.Contains(authenticationClaims, c.Path[0]) && !current[claimValue{v.GetClaim(), v.GetValue()}] {
			return v.GetClaim()
		}
	}
	if withdrawsEmail(claims, s.GetEmail()) {
		return "email"
	}
	return ""
}

// heldBy returns the claim values of a token.
func (g *gateway) heldBy(t *Token) (held []*edgev1.ClaimValue) {
	for v := range g.valuesIn(t) {
		held = append(held, &edgev1.ClaimValue{Claim: v.claim, Value: v.value})
	}
	return held
}

// hold adds to the values whose loss ends the session, and reports whether any of them is new.
func (e *entry) hold(values []*edgev1.ClaimValue) (added bool) {
	known := map[claimValue]bool{}
	for _, v := range e.Held {
		known[claimValue{v.GetClaim(), v.GetValue()}] = true
	}
	for _, v := range values {
		if !known[claimValue{v.GetClaim(), v.GetValue()}] {
			e.Held, added = append(e.Held, v), true
		}
	}
	return added
}

// remember adds a token to its session. The newest refresh token replaces the previous one, because some providers
// accept only that one.
func (m *Manager) remember(v *visit, t *Token, keyID string, login *providerLogin) {
	id, now, st := sessionID(t.SessionKey, t.UserKey), timestamppb.New(v.now), m.cfg.State()
	m.sessions.update(st, id, func(e *entry) bool {
		if e.Session == nil || e.GetBinding() != v.binding {
			e.Session = &edgev1.Session{Gateway: t.Gateway, Provider: t.Provider, Subject: t.Subject, SessionKey: t.SessionKey, Binding: v.binding, Started: now}
		} else if e.hasEnded(st) {
			e.Hosts, e.Held, e.Started = nil, nil, now
		}
		e.EndedSequence = max(e.EndedSequence, min(st.EndedSequence(t.Gateway, t.SessionKey, t.UserKey), t.Sequence-1))
		if v.provider.SubjectClaim != "" {
			e.ProviderSubject = login.Identity.Subject
		}
		e.Email, e.Username, e.Address, e.KeyId, e.Checked = t.Email, t.Username, v.address, keyID, now
		if e.UnverifiedEmail = ""; t.Email == "" {
			e.UnverifiedEmail = displayName(login.claims, "email")
		}
		e.Sequence, e.Claims, e.NeedsUserInfo = max(e.GetSequence(), t.Sequence), v.encodeClaims(login.claims), login.needsUserInfo || login.misses(e.Session)
		if t.Expires.After(e.GetExpires().AsTime()) {
			e.Expires = timestamppb.New(t.Expires)
		}
		v.addHost(e, t.Host)
		e.hold(v.heldBy(t))
		if e.IdToken = ""; len(login.IDToken) <= maxHint {
			e.IdToken = login.IDToken
		}
		stored := e.GetRedeemed().AsTime() // in the future if the clock was set back
		switch e.SharesRefreshToken = login.shared; {
		case stored.After(login.Redeemed) && !stored.After(m.cfg.Now()): // a later login has completed first
		case login.RefreshToken != "":
			redeemed := later(login.Redeemed, lastVersion(e.Session).redeemed.Add(time.Nanosecond)) // the other copies must yield to this one
			e.RefreshToken, e.Redeemed, e.Rotations, e.waitingSince = login.RefreshToken, timestamppb.New(redeemed), 0, time.Time{}
			e.Replicated = replicates(st)
			e.setProblem(nil)
		case login.shared:
			e.setProblem(nil)
		case e.RefreshToken == "":
			e.setProblem(errNoRefreshToken)
		}
		e.due, e.endedAt, e.suspicion = v.now.Add(jitter(recheckOf(v.login))), time.Time{}, suspicion{}
		m.evidence.confirm(sourceOf(e.Session), false, v.now)
		return true
	})
}

const (
	peerTimeout     = 3 * time.Second
	maxPeerResponse = 64 << 20
)

// askPeers calls all other servers concurrently. It returns their responses and the sorted IDs of the servers that did
// not respond. A server that is too old for the call has no sessions.
func askPeers[T any](ctx context.Context, peers Peers, ask func(context.Context, edgev1.SessionPeerServiceClient) (T, error)) (answers []T, unreachable []string) {
	ctx, cancel := context.WithTimeout(ctx, peerTimeout)
	defer cancel()
	var running sync.WaitGroup
	var mu sync.Mutex // guards the results
	for id, address := range peers.Addresses() {
		running.Go(func() {
			var answer T
			conn, err := peers.Conn(address)
			if err == nil {
				answer, err = ask(ctx, edgev1.NewSessionPeerServiceClient(conn))
			}
			mu.Lock()
			defer mu.Unlock()
			if err == nil {
				answers = append(answers, answer)
			} else if status.Code(err) != codes.Unimplemented {
				unreachable = append(unreachable, id)
			}
		})
	}
	running.Wait()
	slices.Sort(unreachable)
	return answers, unreachable
}

func (m *Manager) queryPeers(ctx context.Context, query *edgev1.FindSessionsRequest) ([]*edgev1.FindSessionsResponse, coverage) {
	answers, unreachable := askPeers(ctx, m.peers(), func(ctx context.Context, c edgev1.SessionPeerServiceClient) (*edgev1.FindSessionsResponse, error) {
		resp, err := c.FindSessions(ctx, query, grpc.MaxCallRecvMsgSize(maxPeerResponse))
		if resp.GetLoading() {
			return nil, errNotReplicating
		}
		return resp, err
	})
	return answers, m.coverageOf(answers, unreachable)
}

func (m *Manager) findAtPeers(ctx context.Context, query *edgev1.FindSessionsRequest) (found []*edgev1.Session, covered coverage) {
	answers, covered := m.queryPeers(ctx, query)
	for _, a := range answers {
		found = append(found, a.GetSessions()...)
	}
	return found, covered
}
