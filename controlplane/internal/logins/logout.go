package logins

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"regexp"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/internal/oidcclient"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// signOutWindow is how long a browser has to get from a logout to the provider. An ended session is kept for as long,
// because the provider may need its ID token.
const signOutWindow = time.Minute

func incompleteLogout() *edgev1.Problem {
	return &edgev1.Problem{
		Code:    logintoken.ProblemUnavailable,
		Message: "The logout is incomplete, because the servers cannot record it now. They will keep trying.",
	}
}

// Logout implements LoginService.EndLogin. It also reports whether the state includes the end of the visitor's login.
func (m *Manager) Logout(ctx context.Context, caller spec.Ref, req *edgev1.EndLoginRequest) (_ *edgev1.EndLoginResponse, ended bool) {
	v, problem := m.visit(caller, logoutCalls, req.GetVisit())
	if problem != nil {
		return &edgev1.EndLoginResponse{Problem: problem}, false
	}
	resp := &edgev1.EndLoginResponse{Origin: v.origins[v.login.GetHost()]}
	t, problem := m.verify(v, req.GetCli())
	if problem.GetCode() == logintoken.ProblemLogin { // there is nothing to end
		// An earlier attempt may have ended the login without getting a receipt.
		if t, ok := Parse(v.state, v.token); ok && req.GetWaitMillis() > 0 && v.isAudience(t, req.GetCli()) && t.Ended(v.state) {
			resp.Problem = m.charge(v, t.UserKey)
			return resp, resp.Problem == nil
		}
		return resp, false
	} else if problem != nil {
		return &edgev1.EndLoginResponse{Problem: problem}, false
	}
	end := m.newEnd(v.name, t.SessionKey, t.Person(), t.Sequence, t.Expires)
	if err := m.end(withVisit(ctx, v), "", logv1.EndCause_END_CAUSE_LOGOUT, end); err != nil {
		resp.Problem = incompleteLogout()
	}
	ticket, err := m.seal(v, &edgev1.LogoutTicket{
		SessionKey: t.SessionKey, UserKey: t.UserKey, Expires: timestamppb.New(m.cfg.Now().Add(signOutWindow)), Incomplete: resp.Problem != nil, Host: v.host,
	})
	if err == nil && !req.GetCli() {
		metadata, err := m.client(v.gateway).Metadata(ctx)
		resp.Ticket, resp.SignsOut = ticket, err == nil && metadata.EndSession != ""
	}
	return resp, resp.Problem == nil
}

// SignOut implements LoginService.SignOut.
func (m *Manager) SignOut(ctx context.Context, caller spec.Ref, req *edgev1.SignOutRequest) *edgev1.SignOutResponse {
	v, problem := m.loginVisit(caller, logoutCalls, req.GetVisit())
	if problem != nil {
		return &edgev1.SignOutResponse{Problem: problem}
	}
	ticket := &edgev1.LogoutTicket{}
	if !m.open(v, req.GetTicket(), ticket) || !v.now.Before(ticket.GetExpires().AsTime()) {
		return &edgev1.SignOutResponse{Problem: &edgev1.Problem{Code: logintoken.ProblemInvalid, Message: "This link to log out is no longer valid."}}
	}
	if problem := m.charge(v, ticket.GetUserKey()); problem != nil {
		return &edgev1.SignOutResponse{Problem: problem}
	}
	resp := &edgev1.SignOutResponse{
		LoggedOut: &edgev1.LoggedOut{SessionKey: ticket.GetSessionKey(), UnixSeconds: v.now.Unix()}, Incomplete: ticket.GetIncomplete(),
		Origin: v.originOf(ticket.GetHost()),
	}
	hint := logoutHint(v.provider, m.findSession(ctx, v.name, &Token{SessionKey: ticket.GetSessionKey(), UserKey: ticket.GetUserKey()}).GetIdToken())
	// There is no return address, because the provider would reject one that is not registered. If the provider cannot
	// sign the browser out, LoggedOut still prevents a silent login.
	resp.Url, _ = m.client(v.gateway).EndSessionURL(ctx, hint, "", "")
	return resp
}

// ReceiveLogout implements LoginService.ReceiveLogout.
func (m *Manager) ReceiveLogout(ctx context.Context, caller spec.Ref, req *edgev1.ReceiveLogoutRequest) *edgev1.ReceiveLogoutResponse {
	v, problem := m.loginVisit(caller, logoutCalls, req.GetVisit())
	if problem != nil {
		return &edgev1.ReceiveLogoutResponse{Problem: problem}
	}
	logout, err := m.client(v.gateway).ValidateLogoutToken(ctx, req.GetLogoutToken())
	switch {
	case errors.Is(err, oidcclient.ErrInvalidToken):
		m.warn("a back-channel logout was rejected", "gateway", v.name, "from", v.address, "error", err)
		return &edgev1.ReceiveLogoutResponse{Problem: m.fail(failedRequest, logintoken.ProblemInvalid, "The logout token is invalid.")}
	case err != nil:
		return &edgev1.ReceiveLogoutResponse{Problem: m.broken(v.name, err)}
	}
	// A refused token must not count as seen, because the provider may send it again.
	if problem := m.charge(v, digest(22, logout.Subject, logout.SessionID)); problem != nil || m.isReplay(v, logout) {
		return &edgev1.ReceiveLogoutResponse{Problem: problem}
	}
	var user *logv1.Person
	key := sessionKey(v.gateway, logout.SessionID, logout.Subject)
	if subject := m.subjectOf(ctx, v, logout.Subject); subject != "" {
		if user = person(v.provider.Name, subject, "", ""); logout.SessionID == "" {
			key = logintoken.UserKey(v.name, v.provider.Name, subject)
		}
	}
	if err := m.end(ctx, "", logv1.EndCause_END_CAUSE_PROVIDER, m.newEnd(v.name, key, user, 0, time.Time{})); err != nil {
		return &edgev1.ReceiveLogoutResponse{Problem: incompleteLogout()}
	}
	return &edgev1.ReceiveLogoutResponse{}
}

// subjectOf returns the subject of the user with a sub claim. If the provider has a subjectClaim, only the user's sessions
// connect the two values, and the result is "" if no reachable server has such a session.
func (m *Manager) subjectOf(ctx context.Context, v *visit, sub string) string {
	if v.provider.SubjectClaim == "" || sub == "" {
		return sub
	}
	found, _ := m.findAll(ctx, []spec.Ref{v.ref}, &edgev1.FindSessionsRequest{Provider: v.provider.Name, User: sub})
	for _, s := range found {
		if s.GetProviderSubject() == sub {
			return s.GetSubject()
		}
	}
	return ""
}

// isReplay reports whether this server has seen a logout token before. A replay would end the user's newer logins.
func (m *Manager) isReplay(v *visit, logout oidcclient.Logout) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if len(m.logouts)%256 == 255 {
		maps.DeleteFunc(m.logouts, func(_ string, expires time.Time) bool { return v.now.After(expires) })
	}
	id := digest(22, v.name, logout.ID)
	_, seen := m.logouts[id]
	m.logouts[id] = logout.Expires
	return seen
}

// The provider's ID tokens for a gateway must not be usable as anything else, because whoever has one host's cookie can
// obtain such a token by logging out.

// noncePrefix marks the nonces of gateway logins. It starts like the nonces that bind an admin's token to a key, and no key
// has such a nonce, so servers of every version refuse these tokens for admin logins.
const noncePrefix = "ztmesh-gateway."

// unmarkedNonce matches the nonces of older servers.
var unmarkedNonce = regexp.MustCompile(`^[A-Z2-7]{26}$`)

// changeDelay is how long after a change to a gateway a server may still receive tokens for the former client.
const changeDelay = time.Minute

// logoutHint returns an ID token for the address of a logout, or "" if proxies would accept it as a bearer token. The
// token's own claims decide, because a provider can add audiences to the client's.
func logoutHint(p *policy.Provider, idToken string) string {
	claims := oidcclient.UnverifiedClaims(idToken)
	if claims == nil || slices.ContainsFunc(oidcclient.Values(claims, cmp.Or(p.ClientClaim, "aud")), func(a string) bool { return slices.Contains(p.Audiences, a) }) {
		return ""
	}
	return idToken
}

// clientOf returns the client for which a JWT can be an ID token, or "" if there is none.
func clientOf(claims map[string]any) string {
	audiences := oidcclient.Values(claims, "aud")
	client := cmp.Or(text(claims, "azp"), text(claims, "client_id"), text(claims, "cid"), text(claims, "appid"))
	if client == "" && len(audiences) == 1 {
		return audiences[0]
	}
	if !slices.Contains(audiences, client) {
		return ""
	}
	return client
}

// GatewayOf checks whether a verified JWT could be a gateway's ID token. It returns a description of that gateway, or ""
// if there is none. It does not rely on the nonce, because older servers did not mark it, and refreshed tokens may lack it.
func GatewayOf(st *state.State, v *view.View, t policy.Token) string {
	client := clientOf(t.Claims)
	p, ok := v.Index.Provider(t.Provider)
	if client == "" || !ok {
		return ""
	}
	usesClient := func(d *spec.Document) bool {
		login := d.GetEdgeGateway().GetLogin()
		_, exists := v.Index.Provider(login.GetProvider()) // otherwise, the provider may have been renamed
		return login.GetClient() == client && (login.GetProvider() == p.Name || !exists)
	}
	for d := range v.OfKind(spec.KindEdgeGateway) {
		if usesClient(d) {
			return "gateway " + d.Ref().String()
		}
	}
	issued, _ := t.Claims["iat"].(float64)
	former, complete := formerGateways(st, p.Name, time.Unix(int64(issued), 0).Add(-p.ClockSkew-changeDelay))
	if i := slices.IndexFunc(former, usesClient); i >= 0 {
		return "gateway " + former[i].Ref().String() + " before it was changed or deleted"
	}
	if !complete && (unmarkedNonce.MatchString(text(t.Claims, "nonce")) || st.HasRefreshClient(clientID(p.Issuer, client))) {
		return "a former gateway"
	}
	return ""
}

// formerGateways returns the versions of EdgeGateways that have been replaced or deleted since a time. It also reports
// whether the history reaches back that far, or to the creation of a provider.
func formerGateways(st *state.State, provider string, since time.Time) (out []*spec.Document, complete bool) {
	for r := range st.Revisions(0) {
		if r.GetWhen().AsTime().Before(since) {
			return out, true
		}
		for _, c := range r.GetChanges() {
			k, created := c.GetKey(), len(c.GetBefore()) == 0
			if k.GetKind() == spec.KindIdentityProvider && k.GetName() == provider {
				complete = created
			}
			if k.GetKind() != spec.KindEdgeGateway || created {
				continue
			}
			d, err := spec.Decode(c.GetBefore())
			if err != nil {
				return out, false
			}
			out = append(out, d)
		}
	}
	return out, complete
}
