package portal

import (
	"net/http"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// maxGrant is the maximum length of a Grant's namespace and name.
const maxGrant = 127

// The JSON endpoints take only CLI tokens and ignore cookies, so other sites cannot make a browser call them.

func (p *Portal) cliRequestAccess(r *request) {
	var body logintoken.NewAccessRequest
	if r.decode(&body) {
		r.respondWithAccess(p.requestAccess(r, r.Header.Get(logintoken.Header), true, body))
	}
}

func (p *Portal) cliDecideAccess(r *request) {
	var body logintoken.AccessDecision
	if r.decode(&body) {
		r.respondWithAccess(p.decideAccess(r, r.Header.Get(logintoken.Header), true, body))
	}
}

func (p *Portal) cliListAccess(r *request) {
	var body logintoken.AccessQuery
	if !r.decode(&body) {
		return
	}
	if body.ID != printable(body.ID, maxDecision) || body.Namespace != printable(body.Namespace, maxGrant) {
		r.fail(invalid("The ID or the namespace is malformed."))
		return
	}
	resp, err := p.access.ListAccess(r.Context(), &edgev1.ListAccessRequest{
		Visit: r.visit(r.Header.Get(logintoken.Header)), Cli: true, Id: body.ID, Namespace: body.Namespace,
	})
	if problem := p.accessProblem(resp, err); problem != nil {
		r.fail(problem)
		return
	}
	list := logintoken.AccessList{Requests: []logintoken.AccessRequest{}, Truncated: resp.GetTruncated()}
	for _, a := range resp.GetRequests() {
		list.Requests = append(list.Requests, accessOf(a))
	}
	for _, g := range resp.GetGrants() {
		list.Grants = append(list.Grants, logintoken.RequestableGrant{Grant: g.GetGrant(), Services: g.GetServices(), MaxSeconds: g.GetMaxSeconds()})
	}
	r.respond(http.StatusOK, list)
}

// requestAccess passes a new request to a server, which limits the length of the reason.
func (p *Portal) requestAccess(r *request, token string, cli bool, body logintoken.NewAccessRequest) (*edgev1.Access, *edgev1.Problem) {
	resp, err := p.access.RequestAccess(r.Context(), &edgev1.RequestAccessRequest{
		Visit: r.visit(token), Cli: cli, Grant: printable(body.Grant, maxGrant), Reason: body.Reason, Seconds: body.Seconds, DryRun: body.DryRun,
	})
	return resp.GetAccess(), p.accessProblem(resp, err)
}

func (p *Portal) decideAccess(r *request, token string, cli bool, body logintoken.AccessDecision) (*edgev1.Access, *edgev1.Problem) {
	resp, err := p.access.DecideAccess(r.Context(), &edgev1.DecideAccessRequest{
		Visit: r.visit(token), Cli: cli, Id: printable(body.ID, maxDecision), Action: printable(body.Action, maxDecision),
		Comment: body.Comment, Seconds: body.Seconds, DryRun: body.DryRun, WaitMillis: body.WaitMillis,
	})
	return resp.GetAccess(), p.accessProblem(resp, err)
}

// accessProblem is like problemOf, with a message for calls that need the leader.
func (p *Portal) accessProblem(resp interface{ GetProblem() *edgev1.Problem }, err error) *edgev1.Problem {
	problem := p.problemOf(resp, err)
	if err != nil {
		problem.Message = "Access requests are not available, because the mesh's servers did not respond or have no leader. It is safe to try again."
	}
	return problem
}

func (r *request) respondWithAccess(a *edgev1.Access, problem *edgev1.Problem) {
	if problem != nil {
		r.fail(problem)
		return
	}
	r.respond(http.StatusOK, accessOf(a))
}

func accessOf(a *edgev1.Access) logintoken.AccessRequest {
	out := logintoken.AccessRequest{
		ID: a.GetId(), Grant: a.GetGrant(), Services: a.GetServices(), Gateway: a.GetGateway(),
		Provider: a.GetProvider(), Subject: a.GetSubject(), Name: a.GetName(), Reason: a.GetReason(), Seconds: a.GetSeconds(), State: a.GetState(),
		Requested: a.GetRequested().AsTime(), Until: a.GetUntil().AsTime(), DecidedBy: a.GetDecidedBy(), Comment: a.GetComment(),
		NameVerified: a.GetNameVerified(), Own: a.GetOwn(), Unconfirmed: a.GetUnconfirmed(), UnconfirmedProxies: a.GetUnconfirmedProxies(),
	}
	if a.GetDecided() != nil {
		out.Decided = a.GetDecided().AsTime()
	}
	return out
}
