package logins

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/people"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

const defaultLimit = 1000

// Gateways returns the gateways that have a login, sorted.
func Gateways(v *view.View) (out []spec.Ref) {
	for d := range v.OfKind(spec.KindEdgeGateway) {
		if login, _ := loginOf(v, d.Ref()); login != nil {
			out = append(out, d.Ref())
		}
	}
	return out
}

// Find implements SessionPeerService.FindSessions.
func (m *Manager) Find(query *edgev1.FindSessionsRequest) *edgev1.FindSessionsResponse {
	st, now, user := m.cfg.State(), m.cfg.Now(), query.GetUser()
	resp := &edgev1.FindSessionsResponse{OldestRedemption: durationpb.New(m.redeeming.oldest(query.GetGateways()))}
	resp.Loading, resp.Copied = m.isLoading(st), m.copied()
	loosest := people.Username
	if query.GetExtended() {
		loosest = people.UnverifiedEmail
	}
	keys := map[string]bool{}
	for _, key := range query.GetKeys() {
		keys[key] = true
	}
	matches := func(e entry) bool {
		return slices.Contains(query.GetGateways(), e.GetGateway()) && (query.GetProvider() == "" || query.GetProvider() == e.GetProvider()) &&
			(user == "" || kindOf(user, e.Session) <= loosest) && (len(keys) == 0 || keys[e.GetSessionKey()] || keys[e.userKey])
	}
	var entries []entry
	if query.GetId() == "" {
		entries = m.sessions.where(matches)
	} else if e, ok := m.sessions.get(query.GetId()); ok && matches(e) {
		entries = []entry{e}
	}
	entries = slices.DeleteFunc(entries, func(e entry) bool {
		return !now.Before(e.GetExpires().AsTime()) || !query.GetDetails() && !query.GetExtended() && e.hasEnded(st)
	})
	slices.SortFunc(entries, func(a, b entry) int { return newestFirst(a.Session, b.Session) })
	for _, e := range entries[:min(len(entries), int(cmp.Or(query.GetLimit(), maxSessionsPerGateway)))] {
		s := proto.CloneOf(e.Session)
		if s.RefreshToken, s.Held = "", nil; !query.GetDetails() {
			s.IdToken, s.Claims = "", nil
		}
		resp.Sessions = append(resp.Sessions, s)
	}
	return resp
}

func kindOf(user string, s *edgev1.Session) people.Kind {
	return people.KindOf(user, &ztv1.Session{
		Subject: s.GetSubject(), Email: s.GetEmail(), Username: s.GetUsername(), ProviderSubject: s.GetProviderSubject(), UnverifiedEmail: s.GetUnverifiedEmail(),
	})
}

func hasEnded(st *state.State, s *edgev1.Session) bool {
	return entry{Session: s, userKey: userKeyOf(s)}.hasEnded(st)
}

func newestFirst(a, b *edgev1.Session) int {
	return cmp.Or(b.GetStarted().AsTime().Compare(a.GetStarted().AsTime()), strings.Compare(a.GetSessionKey(), b.GetSessionKey()))
}

// findAll returns the matching sessions of all servers, newest first. It merges the parts of a session that several
// servers keep.
func (m *Manager) findAll(ctx context.Context, gateways []spec.Ref, query *edgev1.FindSessionsRequest) (out []*edgev1.Session, covered coverage) {
	if len(gateways) == 0 {
		return nil, coverage{}
	}
	for _, g := range gateways {
		query.Gateways = append(query.Gateways, g.String())
	}
	found, covered := m.findAtPeers(ctx, query)
	st, byID := m.cfg.State(), map[string]*edgev1.Session{}
	for _, s := range distinct(append(found, m.Find(query).GetSessions()...)) {
		switch first := byID[idOf(s)]; {
		case hasEnded(st, s): // the other server may not have applied the end yet
			if query.GetExtended() {
				out = append(out, s)
			}
		case first == nil:
			byID[idOf(s)], out = s, append(out, s)
		default:
			merge(first, s)
		}
	}
	slices.SortFunc(out, newestFirst)
	return out, covered
}

func merge(to, from *edgev1.Session) {
	to.Hosts, to.Sequence = append(to.Hosts, from.GetHosts()...), max(to.GetSequence(), from.GetSequence())
	if from.GetStarted().AsTime().Before(to.GetStarted().AsTime()) {
		to.Started, to.Address = from.GetStarted(), from.GetAddress()
	}
	if from.GetExpires().AsTime().After(to.GetExpires().AsTime()) {
		to.Expires = from.GetExpires()
	}
	if from.GetChecked().AsTime().After(to.GetChecked().AsTime()) {
		to.Checked, to.Problem, to.Failure = from.GetChecked(), from.GetProblem(), from.GetFailure()
	}
}

func describe(sessions []*edgev1.Session) (out []*ztv1.Session) {
	for _, s := range sessions {
		hosts := slices.Compact(slices.Sorted(slices.Values(s.GetHosts())))
		if len(hosts) > 0 && hosts[0] == cliHost {
			hosts[0] = "(ztctl)"
		}
		out = append(out, &ztv1.Session{
			Id: idOf(s), Gateway: s.GetGateway(), Provider: s.GetProvider(), Subject: s.GetSubject(), Email: s.GetEmail(), Username: s.GetUsername(),
			Hosts: hosts, Started: s.GetStarted(), Expires: s.GetExpires(), Checked: s.GetChecked(), Problem: s.GetProblem(), Address: s.GetAddress(),
			UnverifiedEmail: s.GetUnverifiedEmail(), ProviderSubject: s.GetProviderSubject(),
		})
	}
	return out
}

// List implements AdminService.ListSessions for the gateways that the caller may see.
func (m *Manager) List(ctx context.Context, gateways []spec.Ref, req *ztv1.ListSessionsRequest) *ztv1.ListSessionsResponse {
	limit := int(cmp.Or(req.GetLimit(), defaultLimit))
	found, covered := m.findAll(ctx, gateways, &edgev1.FindSessionsRequest{
		Provider: req.GetProvider(), User: req.GetUser(), Limit: uint32(limit + 1), Extended: req.GetExtended(),
	})
	resp := &ztv1.ListSessionsResponse{
		Sessions: describe(found[:min(limit, len(found))]), Truncated: len(found) > limit, Unreachable: covered.unreachable, Replicated: covered.replicated && covered.unreachable != nil,
	}
	for i, s := range resp.Sessions {
		s.Ended = req.GetExtended() && hasEnded(m.cfg.State(), found[i])
	}
	return resp
}

// ProviderOf returns the name of the IdentityProvider of a gateway that has a login.
func ProviderOf(v *view.View, gateway spec.Ref) string {
	login, _ := loginOf(v, gateway)
	return login.GetProvider()
}

// withoutNamesakes keeps the sessions that the user of a request matches in the most trustworthy way.
func withoutNamesakes(found []*edgev1.Session, req *ztv1.EndSessionsRequest) []*edgev1.Session {
	best := people.None
	if req.GetExact() && req.GetUser() != "" {
		best = people.Subject
	}
	for _, s := range found {
		best = min(best, kindOf(req.GetUser(), s))
	}
	return slices.DeleteFunc(found, func(s *edgev1.Session) bool { return kindOf(req.GetUser(), s) != best })
}

// End implements AdminService.EndSessions for the gateways that the caller may edit.
func (m *Manager) End(ctx context.Context, v *view.View, gateways []spec.Ref, req *ztv1.EndSessionsRequest) (*ztv1.EndSessionsResponse, error) {
	found, covered := m.findAll(ctx, gateways, &edgev1.FindSessionsRequest{Provider: req.GetProvider(), User: req.GetUser(), Id: req.GetId()})
	found = withoutNamesakes(found, req)
	var ends []*logv1.LoginEnd
	ended := map[string]bool{}
	for _, s := range found {
		end := m.endOf(s)
		if req.GetId() == "" {
			end.Login.Key, ended[userKeyOf(s)] = userKeyOf(s), true
		}
		ends = append(ends, end)
	}
	// A subject needs no session, so its logins also end if no reachable server knows them.
	byName := slices.ContainsFunc(found, func(s *edgev1.Session) bool { return s.GetSubject() != req.GetUser() })
	for _, g := range gateways {
		_, p := loginOf(v, g)
		key := logintoken.UserKey(g.String(), p.Name, req.GetUser())
		if req.GetUser() != "" && (!byName || covered.unreachable != nil) && !ended[key] && (req.GetProvider() == "" || req.GetProvider() == p.Name) {
			ends = append(ends, m.newEnd(g.String(), key, person(p.Name, req.GetUser(), "", ""), 0, time.Time{}))
		}
	}
	resp := &ztv1.EndSessionsResponse{Sessions: describe(found), Unreachable: covered.unreachable, Replicated: covered.replicated && covered.unreachable != nil}
	if len(ends) > 0 && !req.GetDryRun() {
		if err := m.commitEnds(ctx, "", logv1.EndCause_END_CAUSE_ADMIN, ends...); err != nil {
			return nil, err
		}
		resp.Change = &ztv1.LogChange{Index: m.cfg.State().Index()}
		for _, end := range ends {
			if g := end.GetLogin().GetGateway(); !slices.Contains(resp.Change.Gateways, g) {
				resp.Change.Gateways = append(resp.Change.Gateways, g)
			}
		}
	}
	return resp, nil
}
