package logins

import (
	"context"
	"crypto/rand"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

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
	if !m.open(v, req.GetState(), a) || v.origins[a.GetHost()] == "" {
		return &edgev1.RelayCodeResponse{Problem: m.fail(failedRequest, logintoken.ProblemInvalid,
			"This login did not start here, or is no longer valid. Open the address of the site that you want to visit.")}
	}
	resp := &edgev1.RelayCodeResponse{Attempt: a, Origin: v.origins[a.GetHost()]}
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
