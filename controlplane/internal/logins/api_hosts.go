package logins

import (
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// This file extends a browser's login to the API hosts of a page, which package policy chooses. Only a login at the provider
// yields tickets, so a stolen cookie remains limited to its host. The page's own service worker can still read a ticket, so a
// ticket works only from the browser's address.

const (
	apiTicketLifetime = time.Minute
	// maxEarlierExpiration is how long before a page's login the token of an API host may expire, if it stays for its own API hosts.
	maxEarlierExpiration = 10 * time.Minute
)

// apiLogins adds a token for each API host to the session of a login that has just completed. The tokens differ from
// base only in the host and its claim values. A failure omits the host, because the page may not need it.
func (m *Manager) apiLogins(v *visit, base Token, claims map[string]any, stepUp bool) (out []*edgev1.APILogin) {
	for _, host := range v.apiHosts[v.host] {
		ticket, err := m.apiTicket(v, base, host, claims, stepUp)
		if err != nil {
			m.broken(v.name, err)
			continue
		}
		out = append(out, &edgev1.APILogin{Origin: v.originOf(host), Ticket: ticket})
	}
	return out
}

func (m *Manager) apiTicket(v *visit, base Token, host string, claims map[string]any, stepUp bool) (string, error) {
	base.Host = host
	t, signed, err := m.issue(v, base, claims)
	if err != nil {
		return "", err
	}
	m.sessions.update(m.cfg.State(), sessionID(t.SessionKey, t.UserKey), func(e *entry) (write bool) {
		if e.Session == nil { // it has just expired
			return false
		}
		write = v.addHost(e, host)
		return e.hold(v.heldBy(t)) || write
	})
	m.reportOmitted(t)
	m.recordLogin(v, t, claims, stepUp, "")
	return m.seal(v, &edgev1.APITicket{
		Token: signed, PageOrigin: v.originOf(v.host), Client: v.client, Expires: timestamppb.New(m.cfg.Now().Add(apiTicketLifetime)),
	})
}

// redeemAPITicket returns the token in a ticket, or the visitor's own token if that is better. The origin keeps another site
// from logging its visitors in as somebody else.
func (m *Manager) redeemAPITicket(v *visit, req *edgev1.RedeemTicketRequest) *edgev1.RedeemTicketResponse {
	ticket := &edgev1.APITicket{}
	valid := m.open(v, req.GetTicket(), ticket) && ticket.GetPageOrigin() == req.GetPageOrigin() && v.now.Before(ticket.GetExpires().AsTime())
	if valid && ticket.GetClient() != v.client {
		m.warn("a page's login does not cover an API host, because the two hosts see different client addresses",
			"gateway", v.name, "host", v.host, "address", v.address, "expected", ticket.GetClient())
		valid = false
	}
	if !valid {
		return &edgev1.RedeemTicketResponse{Problem: m.fail(failedRequest, logintoken.ProblemLogin, "This login code is not valid here. Log in again.")}
	}
	own := v.token
	v.token = ticket.GetToken()
	t, problem := m.verify(v, false)
	if problem != nil {
		return &edgev1.RedeemTicketResponse{Problem: problem}
	}
	if old, err := Verify(v.state, own, v.now); err == nil && v.isBetter(old, t) {
		return &edgev1.RedeemTicketResponse{Token: own, User: old.user()}
	}
	return &edgev1.RedeemTicketResponse{Token: v.token, User: t.user()}
}

// isBetter reports whether an older token of the same session and host should stay instead of a new one.
//
// It stays if it meets more requirements for the authentication, because nothing would start another step-up for the calls of
// a page. It also stays if it is recent and covers API hosts of its own that the new one does not. Otherwise, two pages that call each
// other would take turns in repeating their logins. A later authentication still replaces it if the host has a maxAge.
// A stronger token that stays can expire before the page's. The page's calls then get 401 until a login on the API host.
func (v *visit) isBetter(old, t *Token) bool {
	strong, needs := *t, v.needsOf(t.Host)
	strong.Claims = withAuthenticationOf(old, t.Claims)
	if old.Host != t.Host || !v.accepts(old) || old.SessionKey != t.SessionKey || old.UserKey != t.UserKey || needs.AcceptsOnly(t.Policy(), strong.Policy(), v.now) {
		return false
	}
	coversMore := slices.ContainsFunc(v.apiHosts[t.Host], func(host string) bool {
		return slices.Contains(old.met, v.hostNeed(host)) && !slices.Contains(t.met, v.hostNeed(host))
	})
	return needs.AcceptsOnly(strong.Policy(), t.Policy(), v.now) || coversMore && t.Expires.Sub(old.Expires) <= maxEarlierExpiration && !v.outlasts(t, old)
}

// outlasts reports whether a token will meet a maxAge of its host for longer than an older token.
func (v *visit) outlasts(t, old *Token) bool {
	at, _ := t.Claims["auth_time"].(float64)
	oldAt, _ := old.Claims["auth_time"].(float64)
	ageless := *t
	ageless.Claims = maps.Clone(t.Claims)
	delete(ageless.Claims, "auth_time")
	return at > oldAt && v.needsOf(t.Host).AcceptsOnly(t.Policy(), ageless.Policy(), v.now)
}
