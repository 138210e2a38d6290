package portal

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// cliSeconds is how long ztctl waits for a login.
const cliSeconds = 600

// cliLogin sends the browser to the provider on behalf of ztctl.
func (p *Portal) cliLogin(r *request) {
	a := parseCLILogin(r.URL.Query())
	if a == nil {
		r.fail(invalid("This address is incomplete. Copy the whole address that ztctl has printed."))
		return
	}
	a.Demand.Prompt = a.Demand.Prompt || r.cookie(loggedOutCookie) != ""
	resp, err := p.logins.BeginLogin(r.Context(), &edgev1.BeginLoginRequest{Visit: r.visit(""), Attempt: a})
	if problem := p.problemOf(resp, err); problem != nil {
		r.fail(problem)
		return
	}
	if site := r.Header.Get("Sec-Fetch-Site"); site == "" || site == "none" { // no web page has started the navigation
		r.setCookie(cliCookie, cliMark(a), cliSeconds)
	}
	r.redirect(resp.GetUrl())
}

func cliMark(a *edgev1.Attempt) string { return fmt.Sprintf("%s.%d", a.GetChallenge(), a.GetPort()) }

// returnToCLI sends the browser to ztctl, but asks first unless the user has opened the login in this browser. Any site
// could otherwise begin a login with its own verifier, and have the ticket sent to a local port whose traffic it can
// read, such as a tunnel to its service.
func (r *request) returnToCLI(a *edgev1.Attempt, ticket, failure string) {
	address := loopbackAddress(a, ticket, failure)
	if r.cookie(cliCookie) == cliMark(a) {
		r.clearCookie(cliCookie)
		r.redirect(address)
		return
	}
	r.show(http.StatusOK, page{Title: "Did you start this login in ztctl?", Links: []link{{Text: "Continue to ztctl", URL: address}}, Text: []string{
		fmt.Sprintf("Warning: the program that listens on port %d of this computer gets your access if you continue.", a.GetPort()),
		"Continue only if you have just run a ztctl command yourself. Otherwise, close this page.",
	}})
}

// loopbackAddress returns the address at which ztctl receives a ticket or the provider's error.
func loopbackAddress(a *edgev1.Attempt, ticket, failure string) string {
	query := url.Values{"state": {a.GetId()}, "code": {ticket}}
	if failure != "" {
		query = url.Values{"state": {a.GetId()}, "error": {failure}}
	}
	return fmt.Sprintf("http://127.0.0.1:%d/callback?%s", a.GetPort(), query.Encode())
}

func (r *request) showCode(ticket string) {
	r.show(http.StatusOK, page{Title: "Paste this code into ztctl", Code: ticket, Text: []string{
		"Warning: whoever started this login gets your access with this code.",
		"Paste it only into a ztctl command that you have just run yourself. If somebody sent you the link or asks you for the code, close this page.",
	}})
}

func (p *Portal) cliToken(r *request) {
	var body logintoken.TokenRequest
	if !r.decode(&body) {
		return
	}
	resp, err := p.logins.RedeemTicket(r.Context(), &edgev1.RedeemTicketRequest{
		Visit: r.visit(""), Cli: true, Ticket: printable(body.Code, maxOpaque), Id: printable(body.State, 128), Verifier: printable(body.Verifier, 128),
	})
	r.respondWithToken(p.problemOf(resp, err), resp.GetUser(), logintoken.TokenResponse{Token: resp.GetToken()})
}

func (p *Portal) cliExchange(r *request) {
	var body logintoken.ExchangeRequest
	if !r.decode(&body) {
		return
	}
	resp, err := p.logins.ExchangeToken(r.Context(), &edgev1.ExchangeTokenRequest{
		Visit: r.visit(r.Header.Get(logintoken.Header)), Host: printable(body.Host, maxHost), Port: body.Port, PortName: printable(body.PortName, maxHost),
		Denied: printable(body.Denied, maxOpaque), Instance: printable(body.Instance, maxHost), ListInstances: body.ListInstances,
	})
	r.respondWithToken(p.problemOf(resp, err), resp.GetUser(), logintoken.TokenResponse{
		Token: resp.GetToken(), Port: resp.GetPort(), Denied: resp.GetDenied(), Instances: instancesOf(resp.GetInstances()),
	})
}

func (p *Portal) cliTunnels(r *request) {
	resp, err := p.logins.ExchangeToken(r.Context(), &edgev1.ExchangeTokenRequest{Visit: r.visit(r.Header.Get(logintoken.Header)), AllTunnels: true})
	problem := p.problemOf(resp, err)
	if resp.GetTunnels() == nil { // a released server reads the request as one for a host without a name
		if code := problem.GetCode(); code != logintoken.ProblemUnavailable && code != logintoken.ProblemBusy && code != logintoken.ProblemLogin {
			problem = &edgev1.Problem{Code: logintoken.ProblemNotFound, Message: "The servers issue no tokens in advance."}
		}
		r.fail(problem)
		return
	}
	all := logintoken.TunnelTokens{Omitted: resp.GetTunnels().GetOmitted()}
	for _, s := range resp.GetTunnels().GetServices() {
		token := logintoken.TunnelToken{Host: s.GetHost(), Token: s.GetToken(), Instances: instancesOf(s.GetInstances())}
		for _, port := range s.GetPorts() {
			token.Ports = append(token.Ports, logintoken.TunnelPort{Name: port.GetName(), Number: port.GetNumber()})
		}
		all.Services = append(all.Services, token)
	}
	r.respond(http.StatusOK, all)
}

func (p *Portal) cliExtend(r *request) {
	var body logintoken.ExtendRequest
	if !r.decode(&body) {
		return
	}
	body.Token = printable(body.Token, maxToken)
	resp, err := p.cfg.Leases.Extend(r.Context(), edgev1.NewLeaseServiceClient(p.cfg.Servers), body)
	if problem, ok := errors.AsType[*logintoken.Problem](err); ok {
		r.fail(&edgev1.Problem{Code: problem.Code, Message: problem.Message})
	} else if err != nil {
		r.fail(p.problemOf(nil, err))
	} else {
		r.respond(http.StatusOK, resp)
	}
}

// instancesOf returns nil only if the list is nil.
func instancesOf(list *edgev1.InstanceList) []logintoken.Instance {
	if list == nil {
		return nil
	}
	out := []logintoken.Instance{}
	for _, i := range list.Instances {
		out = append(out, logintoken.Instance{ID: i.Id, Name: i.Name, Workload: i.Workload, Address: i.Address, Zone: i.Zone, State: i.State})
	}
	return out
}

func (r *request) respondWithToken(problem *edgev1.Problem, user *edgev1.User, token logintoken.TokenResponse) {
	if problem != nil {
		r.fail(problem)
		return
	}
	token.Expires, token.User = user.GetExpires().AsTime(), userOf(user)
	r.respond(http.StatusOK, token)
}

func (p *Portal) cliLogout(r *request) {
	var body logintoken.Logout
	_ = json.NewDecoder(r.Body).Decode(&body) // the body is optional, and nothing in it may prevent a logout
	resp, err := p.logins.EndLogin(r.Context(), &edgev1.EndLoginRequest{Visit: r.visit(r.Header.Get(logintoken.Header)), Cli: true, WaitMillis: body.WaitMillis})
	if problem := p.problemOf(resp, err); problem != nil {
		r.fail(problem)
		return
	}
	r.respond(http.StatusOK, logintoken.LoggedOut{UnconfirmedProxies: resp.GetUnconfirmedProxies()})
}
