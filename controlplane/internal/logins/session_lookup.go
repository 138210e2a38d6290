package logins

import (
	"context"
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/people"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// This file reads sessions for the queries about a person. Its callers decide what an admin may see.

// maxLookedUp limits the sessions that one server returns for a name.
const maxLookedUp = 100

// SessionClaims is one server's copy of a session, with the claims as the provider last reported them.
type SessionClaims struct {
	*ztv1.Session
	Claims []*ztv1.LoginClaim
	// Unknown lists the declared claims for which the session does not show whether the user has any values.
	Unknown []string
	// Overage lists those of them that the provider left out because the user has too many values.
	Overage []string
}

// Lookup returns the sessions of all servers that match a name, including the ended ones that have not expired. The
// provider may be empty.
func (m *Manager) Lookup(ctx context.Context, v *view.View, provider, name string) (out []SessionClaims, unreachable []string) {
	query := &edgev1.FindSessionsRequest{Provider: provider, User: name, Limit: maxLookedUp, Details: true, Extended: true}
	for _, g := range Gateways(v) {
		query.Gateways = append(query.Gateways, g.String())
	}
	if query.Gateways == nil {
		return nil, nil
	}
	found, covered := m.findAtPeers(ctx, query)
	found = distinct(append(found, m.Find(query).GetSessions()...))
	for i, described := range describe(found) {
		p, declared := v.Index.Provider(described.Provider)
		if !declared {
			continue
		}
		described.Ended = hasEnded(m.cfg.State(), found[i])
		s, claims := SessionClaims{Session: described}, claimsOf(found[i])
		partial := claims[partialClaim] != nil || claims[declarationsClaim] != (&gateway{provider: p}).declarations()
		for _, claim := range slices.Sorted(maps.Keys(p.Claims)) {
			if values := p.Claims[claim].ValuesIn(claims); values != nil {
				s.Claims = append(s.Claims, &ztv1.LoginClaim{Name: claim, Values: slices.Compact(slices.Sorted(slices.Values(values)))})
			} else if p.Claims[claim].IsOverage(claims) {
				s.Unknown, s.Overage = append(s.Unknown, claim), append(s.Overage, claim)
			} else if partial {
				s.Unknown = append(s.Unknown, claim)
			}
		}
		out = append(out, s)
	}
	return out, covered.missing()
}

// AddNames sets the email addresses and the user names of those people, listed by gateway, who have a session there.
func (m *Manager) AddNames(ctx context.Context, byGateway map[spec.Ref][]*ztv1.PersonName) {
	byKey := map[string][]*ztv1.PersonName{}
	for gateway, names := range byGateway {
		for _, n := range names {
			id := people.IDOf(n)
			key := logintoken.UserKey(gateway.String(), id.Provider, id.Subject)
			byKey[key] = append(byKey[key], n)
		}
	}
	if len(byKey) == 0 {
		return
	}
	found, _ := m.findAll(ctx, slices.Collect(maps.Keys(byGateway)), &edgev1.FindSessionsRequest{Keys: slices.Collect(maps.Keys(byKey)), Extended: true})
	for _, s := range slices.Backward(found) {
		for _, n := range byKey[userKeyOf(s)] {
			n.Email, n.Username = s.GetEmail(), s.GetUsername()
		}
	}
}
