package logins

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// A CLI token has only the claim values for tunnels and access requests, because the loss of any value in a token ends the
// session. The token for a route's host takes its values from the session, and so does the token for a tunnel that the CLI
// token cannot open.

// maxHost limits the length of a requested host in messages and records.
const maxHost = 253

// An exchange is a request for the token of a tunnel or of a route's host.
type exchange struct {
	cli      *Token
	token    Token // like cli, but for the requested host and with the best known claims
	isTunnel bool
	tunnels  []xds.Destination // those that match the request
	denied   string            // see ExchangeTokenRequest
	session  map[string]any    // the session's claims, if the token uses them
}

func (v *visit) newExchange(cli *Token, host string) *exchange {
	x := &exchange{cli: cli, token: *cli, isTunnel: strings.HasSuffix(host, spec.HostSuffix)}
	x.token.Host = host
	v.setNamespace(&x.token)
	return x
}

// Exchange implements LoginService.ExchangeToken.
func (m *Manager) Exchange(ctx context.Context, caller spec.Ref, req *edgev1.ExchangeTokenRequest) *edgev1.ExchangeTokenResponse {
	v, problem := m.loginVisit(caller, tokenCalls, req.GetVisit())
	if problem != nil {
		return &edgev1.ExchangeTokenResponse{Problem: problem}
	}
	cli, problem := m.verify(v, true)
	if problem != nil {
		return &edgev1.ExchangeTokenResponse{Problem: problem}
	}
	v.splits = true // the token travels in a header
	if req.GetAllTunnels() {
		return m.exchangeAll(v, cli)
	}
	host := strings.TrimSuffix(strings.ToLower(req.GetHost()), ".")
	x := v.newExchange(cli, host)
	x.denied = req.GetDenied()
	for _, d := range v.tunnels {
		if d.Host == host && selects(req, d) {
			x.tunnels = append(x.tunnels, d)
		}
	}
	resp := &edgev1.ExchangeTokenResponse{}
	switch problem = m.checkBlocks(v, cli); {
	case problem != nil:
	case !x.isTunnel:
		resp.Port = v.sitePorts[v.regionOf(host)]
		resp.Denied, problem = m.checkSite(ctx, v, x)
	case x.tunnels == nil:
		problem = cmp.Or(v.referToSites(host, req), v.mayNotConnect(host))
	default:
		resp.Port, problem = m.chooseTunnel(ctx, v, x)
		if req.GetListInstances() && problem.GetCode() == logintoken.ProblemInvalid { // a list can cover several ports
			problem = nil
		}
		if problem == nil && (req.GetListInstances() || req.GetInstance() != "") {
			problem = m.findInstances(ctx, v, x, req, resp)
		}
	}
	if problem == nil {
		resp.Token, problem = m.signExchanged(ctx, v, x)
	}
	if problem != nil {
		m.recordRefusal(v, x, problem)
		return &edgev1.ExchangeTokenResponse{Problem: problem}
	}
	resp.User = cli.user()
	return resp
}

// selects reports whether a request asks for a port.
func selects(req *edgev1.ExchangeTokenRequest, d xds.Destination) bool {
	return (req.GetPort() == 0 || d.PortNumber == req.GetPort()) && (req.GetPortName() == "" || d.Port == req.GetPortName())
}

// useSession gives an exchange the claims of its session, and reports whether a reachable server knows them.
func (m *Manager) useSession(ctx context.Context, v *visit, x *exchange) bool {
	if x.session = m.sessionClaims(ctx, v, x.cli); x.session != nil {
		x.token.Claims = v.needsOf(x.token.Host).Select(x.token.Subject, x.session)
	}
	return x.session != nil
}

func (m *Manager) signExchanged(ctx context.Context, v *visit, x *exchange) (string, *edgev1.Problem) {
	claims := x.session
	if claims == nil {
		claims = x.cli.Claims
	}
	t, signed, err := m.issue(v, x.token, claims)
	if err != nil {
		return "", m.notIssued(v, err)
	}
	if x.session != nil && !m.announce(ctx, v, t, claims) {
		return "", x.withoutSession()
	}
	return signed, nil
}

// withoutSession returns the problem for an exchange that needs its session. A new login helps, because a reachable server
// then keeps the session. Before its first request, ztctl can instead use a saved token or wait for a restart.
func (x *exchange) withoutSession() *edgev1.Problem {
	problem := stepUpProblem(nil, "No reachable server has the groups and other claims of your login, which "+x.token.Host+" needs. Log in again.")
	if !x.isTunnel && x.denied == "" {
		problem.Code = logintoken.ProblemUnavailable
	}
	return problem
}

// chooseTunnel returns the port of the tunnel that a user asks for. If the user may not open it, the problem says what would
// help. If nothing would, it returns the port anyway, so that the service's proxy denies the tunnel and records a decision.
func (m *Manager) chooseTunnel(ctx context.Context, v *visit, x *exchange) (uint32, *edgev1.Problem) {
	allowed := v.allowedPorts(x)
	if allowed == nil && m.useSession(ctx, v, x) {
		allowed = v.allowedPorts(x)
	}
	switch len(allowed) {
	case 0:
		return x.tunnels[0].PortNumber, v.explainTunnel(x)
	case 1:
		return allowed[0], nil
	}
	var ports []string
	for _, port := range allowed {
		ports = append(ports, strconv.Itoa(int(port)))
	}
	return 0, &edgev1.Problem{
		Code: logintoken.ProblemInvalid, Message: fmt.Sprintf("%s has the ports %s. Choose one, as in %[1]s:%[3]s.", x.token.Host, strings.Join(ports, ", "), ports[0]),
	}
}

// allowedPorts returns the ports of the tunnels that the token of an exchange can open.
func (v *visit) allowedPorts(x *exchange) (ports []uint32) {
	for _, d := range x.tunnels {
		if v.allowsTunnel(&x.token, d) {
			ports = append(ports, d.PortNumber)
		}
	}
	return ports
}

// allowsTunnel reports whether a token can open a tunnel to at least one workload of a service.
func (v *visit) allowsTunnel(t *Token, d xds.Destination) bool {
	return slices.ContainsFunc(v.tunnelRequests(t, d), func(r policy.Request) bool { return v.view.Index.Decide(r).Allowed })
}

// tunnelRequests returns a request for each workload at which some tunnels can end.
func (v *visit) tunnelRequests(t *Token, tunnels ...xds.Destination) (requests []policy.Request) {
	for _, d := range tunnels {
		service, _ := spec.ParseRef(d.Service, "") // the compiler wrote the name
		for _, w := range v.view.Index.Resolve(service) {
			r := v.request(t)
			r.TCP, r.Service, r.Port = true, w, d.Port
			requests = append(requests, r)
		}
	}
	return requests
}

// explainTunnel returns the problem for tunnels that the token of an exchange cannot open, or nil if nothing would help.
func (v *visit) explainTunnel(x *exchange) *edgev1.Problem {
	var grants []string
	for _, r := range v.tunnelRequests(&x.token, x.tunnels...) {
		if s, ok := v.view.Index.StepUp(r); ok {
			return stepUpProblem(demandOf(s.Demand), x.token.Host+" requires a stronger or more recent login.")
		}
		for _, g := range v.view.Index.GrantsToRequest(r) {
			grants = append(grants, g.String())
		}
	}
	switch {
	case x.session == nil && v.isOutdated(x.cli):
		return stepUpProblem(nil, "The grants have changed since you logged in. Log in again.")
	case grants != nil:
		return approvalProblem(x.token.Host, slices.Compact(slices.Sorted(slices.Values(grants))))
	}
	return nil
}

func (g *gateway) mayNotConnect(host string) *edgev1.Problem {
	return &edgev1.Problem{Code: logintoken.ProblemDenied, Message: fmt.Sprintf(
		"You may not connect to %q through gateway %s. Check the name and the port, or ask the service's owners for a grant.", phrase.Truncate(host, maxHost, "..."), g.name)}
}

func approvalProblem(host string, grants []string) *edgev1.Problem {
	return &edgev1.Problem{
		Code: logintoken.ProblemApproval, Grants: grants,
		Message: fmt.Sprintf("Access to %s needs an approval. Request the grant %s.", host, strings.Join(grants, " or ")),
	}
}
