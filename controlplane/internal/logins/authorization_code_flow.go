package logins

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base64"
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/internal/oidcclient"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

const (
	// ticketLifetime leaves time to paste a ticket into ztctl. Most providers' codes expire sooner.
	ticketLifetime = 10 * time.Minute
	maxAttempt     = 4 << 10
	maxCode        = 6 << 10
)

// Begin implements LoginService.BeginLogin for an instance of the given workload. So do the other methods with such a
// parameter for their calls.
func (m *Manager) Begin(ctx context.Context, caller spec.Ref, req *edgev1.BeginLoginRequest) *edgev1.BeginLoginResponse {
	resp, a := &edgev1.BeginLoginResponse{}, req.GetAttempt()
	v, problem := m.visit(caller, startCalls, req.GetVisit())
	switch {
	case problem != nil:
		resp.Problem = problem
	case a.GetCli() && !v.atLoginHost():
		resp.Problem = v.wrongHost()
	case a.GetId() == "" || a.GetChallenge() == "" || len(encode(a)) > maxAttempt:
		resp.Problem = m.fail(failedRequest, logintoken.ProblemInvalid, "The request to log in is malformed.")
	default:
		a.Host = v.host
		m.planConsent(ctx, v, a)
		resp.Url, resp.Problem = m.authorizationURL(ctx, v, a)
	}
	return resp
}

// authorizationURL gives an attempt a new nonce, and returns the address at which the provider handles it.
//
// The nonce ties the provider's code to the sealed attempt, and thereby to one gateway, one host and one browser.
// Whoever combines a code with the state of another attempt gets an ID token with the wrong nonce.
func (m *Manager) authorizationURL(ctx context.Context, v *visit, a *edgev1.Attempt) (string, *edgev1.Problem) {
	if v.state.LoginKeys() == nil {
		return "", m.broken(v.name, errNoKey)
	}
	a.Nonce = noncePrefix + rand.Text()
	sealed, err := m.seal(v, a)
	if err != nil {
		return "", m.broken(v.name, err)
	}
	r := oidcclient.Request{State: sealed, Nonce: a.Nonce, Challenge: a.GetChallenge(), ACRValues: a.GetDemand().GetAcr(), Online: a.GetOnline()}
	r.Consent = a.GetConsent() == edgev1.Consent_CONSENT_ASKED
	if seconds := a.GetDemand().GetMaxAgeSeconds(); seconds > 0 {
		r.MaxAge = new(time.Duration(seconds) * time.Second)
	}
	if a.GetDemand().GetPrompt() {
		r.Prompt = oidcclient.PromptLogin
	}
	client, err := m.authenticatedClient(ctx, v.state, v.gateway) // fail before the user enters a password
	if err != nil {
		return "", m.broken(v.name, err)
	}
	address, err := client.AuthorizationURL(ctx, r)
	if err != nil {
		return "", m.broken(v.name, err)
	}
	return address, nil
}

// Relay implements LoginService.RelayCode.
func (m *Manager) Relay(ctx context.Context, caller spec.Ref, req *edgev1.RelayCodeRequest) *edgev1.RelayCodeResponse {
	v, problem := m.loginVisit(caller, startCalls, req.GetVisit())
	if problem != nil {
		return &edgev1.RelayCodeResponse{Problem: problem}
	}
	a := &edgev1.Attempt{}
	if !m.open(v, req.GetState(), a) || v.originOf(a.GetHost()) == "" {
		return &edgev1.RelayCodeResponse{Problem: m.fail(failedRequest, logintoken.ProblemInvalid,
			"This login did not start here, or is no longer valid. Open the address of the site that you want to visit.")}
	}
	resp := &edgev1.RelayCodeResponse{Attempt: a, Origin: v.originOf(a.GetHost())}
	switch failure := req.GetError(); {
	case failure == "invalid_scope" && !a.GetOnline():
		a.Online = true
		resp.RetryUrl, resp.Problem = m.authorizationURL(ctx, v, a)
	case failure == "temporarily_unavailable" && !a.GetRepeated(): // Keycloak's response if another tab has completed the login
		a.Repeated = true
		resp.RetryUrl, resp.Problem = m.authorizationURL(ctx, v, a)
	case failure != "" && a.GetConsent() == edgev1.Consent_CONSENT_ASKED: // the first code is used up, so the login needs another one
		a.Consent = edgev1.Consent_CONSENT_DECLINED
		resp.RetryUrl, resp.Problem = m.authorizationURL(ctx, v, a)
	case failure != "":
		m.metrics.failures.WithLabelValues(failedRequest).Inc()
	case req.GetCode() == "" || len(req.GetCode()) > maxCode:
		resp.Problem = m.fail(failedRequest, logintoken.ProblemInvalid, "The identity provider did not send a usable code.")
	default:
		ticket := &edgev1.Ticket{Attempt: a, Code: req.GetCode(), LoggedOut: req.GetLoggedOut(), Expires: timestamppb.New(v.now.Add(ticketLifetime))}
		var err error
		if resp.Ticket, err = m.seal(v, ticket); err != nil {
			resp.Ticket, resp.Problem = "", m.broken(v.name, err)
		}
	}
	return resp
}

// minVerifier is the length of the shortest PKCE verifier (RFC 7636, section 4.1).
const minVerifier = 43

// maxSubject limits the length of a subject, which sessions and tokens store.
const maxSubject = 1024

// Redeem implements LoginService.RedeemTicket.
func (m *Manager) Redeem(ctx context.Context, caller spec.Ref, req *edgev1.RedeemTicketRequest) *edgev1.RedeemTicketResponse {
	v, problem := m.visit(caller, redeemCalls, req.GetVisit())
	if problem != nil {
		return &edgev1.RedeemTicketResponse{Problem: problem}
	}
	if req.GetPageOrigin() != "" {
		return m.redeemAPITicket(v, req)
	}
	ticket := &edgev1.Ticket{}
	if !m.open(v, req.GetTicket(), ticket) || ticket.GetAttempt().GetHost() != v.host || ticket.GetAttempt().GetCli() != req.GetCli() {
		return &edgev1.RedeemTicketResponse{Problem: m.fail(failedRequest, logintoken.ProblemLogin, "This login code is not valid here. Log in again.")}
	}
	a := ticket.GetAttempt()
	resp := &edgev1.RedeemTicketResponse{Attempt: a}
	switch {
	case req.GetId() != a.GetId() || len(req.GetVerifier()) < minVerifier ||
		subtle.ConstantTimeCompare([]byte(oidcclient.Challenge(req.GetVerifier())), []byte(a.GetChallenge())) != 1:
		m.startOver(resp, "The login was started in another browser or program, or this browser blocks the site's cookies. Log in again.")
	case !v.now.Before(ticket.GetExpires().AsTime()):
		m.startOver(resp, "The login took too long. Log in again.")
	default:
		m.redeem(ctx, v, ticket, req, resp)
	}
	return resp
}

// startOver asks the browser to repeat an attempt, unless the attempt already is a repetition.
func (m *Manager) startOver(resp *edgev1.RedeemTicketResponse, message string) {
	resp.Problem = m.fail(failedRequest, logintoken.ProblemLogin, "%s", message)
	resp.StartOver, resp.Attempt.Repeated = !resp.Attempt.GetRepeated(), true
}

func (m *Manager) redeem(ctx context.Context, v *visit, ticket *edgev1.Ticket, req *edgev1.RedeemTicketRequest, resp *edgev1.RedeemTicketResponse) {
	if !v.awaitProvider(ctx) {
		resp.Problem = m.busy()
		return
	}
	defer m.redeeming.begin(v.name)()
	a := ticket.GetAttempt()
	login, err := m.askProvider(ctx, v, ticket, req.GetVerifier())
	v.leaveProvider()
	switch {
	case errors.Is(err, oidcclient.ErrRejected):
		m.startOver(resp, "The identity provider rejected the login. Log in again.")
		return
	case errors.Is(err, oidcclient.ErrInvalidToken): // a visitor can cause this with the code of another attempt
		m.warn("the provider's ID token was rejected", "gateway", v.name, "error", err)
		m.startOver(resp, "The identity provider's response is invalid. If this happens again, ask the operators of this site to read the servers' log.")
		return
	case err != nil:
		resp.Problem = m.broken(v.name, err)
		return
	}
	base := v.newToken(login, a)
	if resp.Problem = m.checkBlocks(v, &base); resp.Problem != nil {
		resp.User = base.user()
		m.recordLogin(v, &base, login.claims, a.GetStepUp(), failedBlocked)
		return
	}
	if !a.GetDemand().GetPrompt() && login.continues(ticket.GetLoggedOut(), base.SessionKey) {
		a.Demand = proto.CloneOf(cmp.Or(a.GetDemand(), &edgev1.Demand{}))
		a.Demand.Prompt = true
		resp.Problem, resp.StartOver = &edgev1.Problem{Code: logintoken.ProblemLogin, Message: "You have logged out. Log in again."}, true
		return
	}
	if resp.Problem, resp.StartOver = m.checkRefreshToken(ctx, v, a, &base, login); resp.Problem != nil {
		return
	}
	coversAPIs := req.GetWantsApiLogins() && !a.GetCli()
	if coversAPIs {
		base.met = []string{v.hostNeed(v.host)} // the page may in turn be an API host of its API hosts
		for _, host := range v.apiHosts[v.host] {
			base.met = append(base.met, v.hostNeed(host))
		}
	}
	t, signed, problem := m.complete(ctx, v, base, login)
	if resp.Problem = problem; problem != nil {
		return
	}
	m.metrics.logins.Inc()
	m.recordLogin(v, t, login.claims, a.GetStepUp(), "")
	m.health.clearFailure(v.name)
	resp.Token, resp.User = signed, t.user()
	resp.Insufficient = a.GetStepUp() && v.stepUpForPage(t, a.GetReturnTo()) != nil
	if coversAPIs {
		base.Sequence, base.Expires = t.Sequence, t.Expires
		resp.ApiLogins = m.apiLogins(v, base, login.claims, a.GetStepUp())
	}
	m.push(ctx, sessionID(t.SessionKey, t.UserKey))
}

// complete signs the token for a login and stores its session.
func (m *Manager) complete(ctx context.Context, v *visit, base Token, login *providerLogin) (*Token, string, *edgev1.Problem) {
	if problem := m.makeRoom(ctx, v, &base, login); problem != nil {
		return nil, "", problem
	}
	s, err := m.signer(v)
	if err != nil {
		return nil, "", m.broken(v.name, err)
	}
	m.limitUnchecked(ctx, v, &base, s.keyID, login)
	t, signed, err := s.issue(v.gateway, base, login.claims)
	if err != nil {
		return nil, "", m.notIssued(v, err)
	}
	m.reportOmitted(t)
	m.remember(v, t, s.keyID, login)
	return t, signed, nil
}

// A providerLogin is the provider's response to a code.
type providerLogin struct {
	oidcclient.Login
	subject       string         // the value of sub, or of the provider's subjectClaim
	claims        map[string]any // from the ID token and the userinfo endpoint
	needsUserInfo bool
	shared        bool // the login has no refresh token, but its session has one
}

func (m *Manager) askProvider(ctx context.Context, v *visit, ticket *edgev1.Ticket, verifier string) (*providerLogin, error) {
	client, err := m.authenticatedClient(ctx, v.state, v.gateway)
	if err != nil {
		return nil, err
	}
	l := &providerLogin{}
	if l.Login, err = client.Redeem(ctx, ticket.GetCode(), verifier, ticket.GetAttempt().GetNonce()); err != nil {
		return nil, err
	}
	if err := v.provider.CheckSubject(l.Identity.Claims); err != nil {
		return nil, fmt.Errorf("%w; request the scope that adds the claim to ID tokens", err)
	}
	l.Identity.ChooseACR(ticket.GetAttempt().GetDemand().GetAcr())
	at := cmp.Or(v.provider.SubjectClaim, "sub")
	if l.subject = text(l.Identity.Claims, at); !fitsHeader(l.subject) || len(l.subject) > maxSubject {
		return nil, fmt.Errorf("the provider sent a %s claim that is too long or has control characters or surrounding spaces", at)
	}
	if l.claims = l.Identity.Claims; lacksClaims(v.provider, l.claims) || lacksEmail(l.claims) {
		// Without these claims, the user has less access and possibly no email address, which is better than no login.
		if info, err := client.UserInfo(ctx, l.AccessToken, l.Identity.Subject); err == nil {
			l.claims, l.needsUserInfo = v.addUserInfo(l.claims, info)
		} else if !errors.Is(err, errors.ErrUnsupported) {
			l.claims[partialClaim] = true
			m.warn("a login may lack claims or a verified email address, because the userinfo request failed", "gateway", v.name, "subject", l.subject, "error", err)
		}
	}
	if overage := v.provider.Overage(l.claims); overage != "" {
		m.warn("a login lacks a claim, so grants that use the claim do not apply", "gateway", v.name, "subject", l.subject, "reason", overage)
	}
	return l, nil
}

// addUserInfo is like withUserInfo, but also reports whether the userinfo endpoint has added a declared claim.
func (g *gateway) addUserInfo(claims, info map[string]any) (all map[string]any, needed bool) {
	all = withUserInfo(claims, info)
	return all, len(valuesOf(g.provider, all)) > len(valuesOf(g.provider, claims))
}

// misses reports whether the login lacks the response of the userinfo endpoint, from which a session has got claims.
func (l *providerLogin) misses(s *edgev1.Session) bool {
	return l.claims[partialClaim] != nil && s.GetNeedsUserInfo()
}

// continues reports whether the provider may have logged the user in from the session that existed at a logout.
func (l *providerLogin) continues(logout *edgev1.LoggedOut, sessionKey string) bool {
	newSession := l.Identity.SessionID != "" && sessionKey != logout.GetSessionKey()
	return logout != nil && !newSession && l.Identity.AuthTime.Unix() <= logout.GetUnixSeconds()
}

// newToken returns the token for a login, without the provider's claims.
func (v *visit) newToken(l *providerLogin, a *edgev1.Attempt) Token {
	t := Token{
		Gateway: v.name, Host: v.host, Provider: v.provider.Name, Subject: l.subject,
		Email: verifiedEmail(l.claims), Username: displayName(l.claims, "preferred_username"),
		SessionKey: sessionKey(v.gateway, l.Identity.SessionID, l.Identity.Subject),
		UserKey:    logintoken.UserKey(v.name, v.provider.Name, l.subject),
		Expires:    v.now.Add(lifetimeOf(v.login)).Truncate(time.Second),
	}
	if a.GetCli() {
		t.Host = cliHost
	}
	// The time and the state are from before the provider's response, so a logout since then also ends this token.
	t.Sequence = max(uint64(v.now.UnixMilli()), v.state.EndedSequence(v.name, t.SessionKey, t.UserKey)+1)
	t.Claims = v.needsOf(t.Host).Select(t.Subject, nil)
	return t
}

// sessionKey identifies a session. If the provider has no session IDs, all logins of a user form one session.
func sessionKey(g *gateway, sid, subject string) string {
	return logintoken.SessionKey(g.name, g.provider.Name, cmp.Or(sid, "\x00"+subject))
}

// maxSealed limits the length of a sealed message that a visitor presents.
const maxSealed = 16 << 10

// purpose binds a sealed message to its type and to the gateway's login.
func (v *visit) purpose(message proto.Message) credentials.Purpose {
	return credentials.NewPurpose("login-step", string(proto.MessageName(message)), v.name, v.binding)
}

// seal encrypts a message for a URL. Neither the gateway nor the browser can read or change the result.
func (m *Manager) seal(v *visit, message proto.Message) (string, error) {
	raw, err := proto.Marshal(message)
	if err != nil {
		return "", err
	}
	sealed, err := m.cfg.Keyring.SealSecret(v.state, v.purpose(message), raw)
	return base64.RawURLEncoding.EncodeToString(sealed), err
}

// open reverses seal, and reports whether the text is genuine.
func (m *Manager) open(v *visit, text string, message proto.Message) bool {
	if len(text) > maxSealed {
		return false
	}
	sealed, err := base64.RawURLEncoding.DecodeString(text)
	if err != nil {
		return false
	}
	raw, err := m.cfg.Keyring.OpenSecret(v.state, v.purpose(message), sealed)
	return err == nil && proto.Unmarshal(raw, message) == nil
}

// digest returns the first characters of a hash of the parts, in base64url.
func digest(length int, parts ...string) string {
	sum := sha256.Sum256(fmt.Appendf(nil, "%q", parts))
	return base64.RawURLEncoding.EncodeToString(sum[:])[:length]
}
