package agent_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/ztmesh/ztmesh/agent/internal/portal"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/browser"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// chosenServer sends each call to the server that the test has chosen, and waits for that server to be reachable.
type chosenServer struct {
	grpc.ClientConnInterface
	conn atomic.Pointer[grpc.ClientConn]
}

func (c *chosenServer) Invoke(ctx context.Context, method string, req, resp any, _ ...grpc.CallOption) error {
	return c.conn.Load().Invoke(ctx, method, req, resp, grpc.WaitForReady(true))
}

// portalWorld has the agent's pages in front of several servers, without proxies.
type portalWorld struct {
	loginWorld
	gateway *mesh.Instance
	chosen  *chosenServer
}

const homePath = logintoken.HomeLoginPath

// newPortalWorld starts a world whose provider has neither session IDs nor an end-session endpoint, like Google and Dex.
func newPortalWorld(t *testing.T, cfg edgetest.Config) portalWorld {
	cfg.Provider.NoSessionIDs, cfg.Provider.NoEndSession = true, true
	w := portalWorld{chosen: &chosenServer{}, loginWorld: loginWorld{edgetest.New(t, cfg), t}}
	w.gateway = w.EnrolAgent(edgetest.Gateway)
	server := httptest.NewUnstartedServer(portal.New(portal.Config{Servers: w.chosen, Logger: slog.New(slog.DiscardHandler), Now: time.Now}))
	server.TLS = &tls.Config{Certificates: []tls.Certificate{w.CA.Issue("*.corp.example")}}
	server.StartTLS()
	t.Cleanup(server.Close)
	w.Network.Route("*.corp.example", server.Listener.Addr().String())
	return w
}

// TestLoginAcrossServers checks the parts of the login that depend on which servers are running.
func TestLoginAcrossServers(t *testing.T) {
	t.Parallel()
	w := newPortalWorld(t, edgetest.Config{
		Mesh: mesh.Config{Servers: 3},
		Provider: demoidp.Config{Users: []demoidp.User{
			edgetest.User("carl", "staff"), edgetest.User("dora", "staff"), edgetest.User("emma", "staff"),
		}},
		Documents: map[string]string{
			"EdgeGateway edge/public": edgetest.GatewaySpec("client: edge, recheck: 1s"),
			"EdgeGateway edge/twin":   edgetest.GatewaySpec(""), // any namespace could declare the same hosts
			"EdgeRoute wiki/wiki":     "{gateways: [edge/public, edge/twin], hosts: [wiki.corp.example, docs.corp.example], rules: [{to: [{service: wiki}]}]}",
		},
	})
	for _, step := range []func(){w.checkOtherGateway, w.checkPrompt, w.checkSecretHosts, w.checkIssuerDown, w.checkNoLeader} {
		if step(); t.Failed() {
			return
		}
	}
}

// choose sends the portal's calls to a server, once that server can begin a login.
func (w portalWorld) choose(s *mesh.Server) {
	w.t.Helper()
	w.chosen.conn.Store(s.Dial(w.gateway.Address, w.gateway.Node))
	w.Until("the server begins logins", func() bool { return w.Get(wikiURL+homePath).Status == http.StatusSeeOther })
}

func (w portalWorld) logIn(b *browser.Browser, user, origin string) (cookie string) {
	w.t.Helper()
	w.shows(w.Visit(b, user, origin+homePath), http.StatusOK, "You are logged in", user+"@corp.example")
	return edgetest.Cookie(b, origin)
}

func (w portalWorld) awaitEnd(origin, cookie string) {
	w.t.Helper()
	w.Until("the login ends", func() bool {
		return w.Get(origin+"/.ztmesh/whoami", "Cookie", cookie).Status == http.StatusUnauthorized
	})
}

func (w portalWorld) checkOtherGateway() {
	t, b := w.t, w.Network.Browser()
	w.choose(w.Servers[0])
	token := strings.TrimPrefix(w.logIn(b, "anna", wikiURL), logintoken.Cookie+"=")
	code := w.CLICode(b, "anna", "")
	instance := w.EnrolAgent("edge/twin")
	twin := edgev1.NewLoginServiceClient(w.Leader().Dial(instance.Address, instance.Node))
	described := must(twin.DescribeLogin(t.Context(), &edgev1.DescribeLoginRequest{Visit: &edgev1.Visit{Host: "wiki.corp.example", Token: token}}))(t)
	redeemed := must(twin.RedeemTicket(t.Context(), &edgev1.RedeemTicketRequest{
		Visit: &edgev1.Visit{Host: "login.corp.example"}, Cli: true, Ticket: code.Code, Id: code.State, Verifier: code.Verifier,
	}))(t)
	if described.GetProblem().GetCode() != logintoken.ProblemLogin || redeemed.GetProblem().GetCode() != logintoken.ProblemLogin {
		t.Errorf("another gateway got %v for a token and %v for a ticket", described, redeemed)
	}
	if got := must(twin.BeginLogin(t.Context(), &edgev1.BeginLoginRequest{Visit: &edgev1.Visit{Host: "other.corp.example"}}))(t); got.GetProblem().GetCode() != logintoken.ProblemNotFound {
		t.Errorf("a host without a route got %v", got)
	}
	w.choose(w.Servers[1]) // any server redeems a ticket
	if _, problem := w.Call(logintoken.CLITokenPath, "", code); problem != nil {
		t.Error(problem)
	}
	list := must(w.Servers[2].Admin().ListSessions(t.Context(), &ztv1.ListSessionsRequest{User: "anna"}))(t)
	if len(list.Unreachable) == 0 && (len(list.Sessions) != 1 || len(list.Sessions[0].Hosts) != 2) {
		t.Errorf("the parts of one session are listed as %v", list)
	}
}

// checkPrompt checks that a logout is not followed by a silent login, although the provider's session continues.
func (w portalWorld) checkPrompt() {
	t, b := w.t, w.Network.Browser()
	cookie := w.logIn(b, "carl", wikiURL)
	must(b.Submit(must(b.Open(wikiURL+logintoken.LogoutPath))(t), nil))(t)
	w.awaitEnd(wikiURL, cookie)
	for _, origin := range []string{wikiURL, docsURL, loginURL} {
		if page := must(b.Open(origin + homePath))(t); !page.Asks("password") {
			t.Errorf("after the logout, the browser arrived at %s", page)
		}
	}
	w.logIn(b, "carl", wikiURL)
	w.logIn(b, "carl", docsURL)
	if n := w.Provider.PasswordEntries("carl"); n != 2 {
		t.Errorf("two logins needed %d passwords", n)
	}
}

func (w portalWorld) checkSecretHosts() {
	w.Change(map[string]string{"Credential edge/client": "{hosts: [idp.corp.example], loginClient: {}}"})
	w.SetCredential("edge/client", edgetest.Secret)
	w.Until("the status explains why logins fail", func() bool {
		resp := w.Get(wikiURL + homePath)
		status, _ := w.Servers[1].Admin().GetStatus(w.t.Context(), &ztv1.GetStatusRequest{Stale: true})
		return resp.Status == http.StatusServiceUnavailable && !strings.Contains(resp.Body, "127.0.0.1") && strings.Contains(status.String(), "does not list in its hosts")
	})
	w.Change(map[string]string{"Credential edge/client": "{hosts: [127.0.0.1], loginClient: {}}"})
	w.SetCredential("edge/client", edgetest.Secret)
}

// checkIssuerDown stops the server that has issued some logins and rechecks them.
func (w portalWorld) checkIssuerDown() {
	issuer := w.Leader()
	w.choose(issuer)
	ended, disabled := w.logIn(w.Network.Browser(), "dora", wikiURL), w.logIn(w.Network.Browser(), "emma", wikiURL)
	home := w.logIn(w.Network.Browser(), "emma", loginURL)
	issuer.Stop()
	leader := w.Leader()
	w.choose(leader)
	if resp := w.Get(loginURL+logintoken.Prefix, "Cookie", home); resp.Status != http.StatusOK || strings.Contains(resp.Body, "may be incomplete") {
		w.t.Errorf("the home page got %+v, want the complete page", resp)
	}
	resp := mesh.Retry(w.Mesh, "the end", func() (*ztv1.EndSessionsResponse, error) {
		return leader.Admin().EndSessions(w.t.Context(), &ztv1.EndSessionsRequest{User: "dora@corp.example"})
	})
	if len(resp.Sessions) != 1 || len(resp.Unreachable) == 0 || !resp.Replicated {
		w.t.Errorf("got %v, want one replicated session and the stopped server", resp)
	}
	w.awaitEnd(wikiURL, ended)
	w.awaitRechecks("emma", 2)
	w.isValid(wikiURL, disabled)
	w.Provider.Disable("emma")
	w.awaitEnd(wikiURL, disabled)
	issuer.Start()
}

func (w portalWorld) checkNoLeader() {
	t, b, last := w.t, w.Network.Browser(), w.Others(w.Leader())[0]
	w.choose(last)
	stopped := w.Others(last)
	for _, s := range stopped {
		s.Stop()
	}
	cookie := w.logIn(b, "bob", wikiURL)
	w.shows(must(b.Submit(must(b.Open(wikiURL+logintoken.LogoutPath))(t), nil))(t), http.StatusServiceUnavailable, "incomplete")
	if b.Cookies(wikiURL)[logintoken.Cookie] != "" {
		t.Error("the browser has kept its cookie")
	}
	stopped[0].Start()
	w.awaitEnd(wikiURL, cookie)
}

// TestLoginsSurviveServers follows logins from a cluster that cannot replicate them through restarts and changes of the leader.
// The provider accepts each refresh token once, so a login ends if two servers recheck it, or if one uses an outdated token.
func TestLoginsSurviveServers(t *testing.T) {
	t.Parallel()
	var format atomic.Uint32
	format.Store(6)
	w := newPortalWorld(t, edgetest.Config{
		Mesh:      mesh.Config{Servers: 3, Format: 6, Tune: func(cfg *controlplane.Config) { cfg.Format = format.Load() }},
		Documents: map[string]string{"EdgeGateway edge/public": edgetest.GatewaySpec("client: edge, recheck: 1s")},
	})
	cookies := map[string]string{}
	logIn := func(s *mesh.Server, name string) {
		w.choose(s)
		cookies[name] = w.logIn(w.Network.Browser(), w.addUser(name), wikiURL)
	}
	allContinue := func() {
		t.Helper()
		w.choose(w.Leader())
		for name := range cookies {
			w.awaitRechecks(name, 1)
		}
		w.awaitRechecks("old0", 2)
		for _, cookie := range cookies {
			w.isValid(wikiURL, cookie)
		}
	}
	for i, s := range w.Servers {
		logIn(s, fmt.Sprint("old", i))
	}
	format.Store(0)
	for _, s := range w.Servers {
		s.Stop()
		s.Start()
		w.WaitJoined()
	}
	allContinue()

	// The leader changes while the provider is slow to respond to a recheck.
	duringRecheck := func(change func(leader *mesh.Server)) {
		var slow sync.Once
		leader, asked := w.Leader(), make(chan struct{})
		w.Provider.FailIf(demoidp.Token, func(*http.Request) bool {
			slow.Do(func() {
				close(asked)
				time.Sleep(time.Second)
			})
			return false
		}, nil)
		<-asked
		change(leader)
		allContinue()
		leader.Start()
		w.WaitJoined()
	}
	duringRecheck((*mesh.Server).Stop)
	duringRecheck(func(leader *mesh.Server) {
		w.Until("the leader changes", func() bool {
			leader.Admin().TransferLeadership(t.Context(), &ztv1.TransferLeadershipRequest{Id: w.Others(leader)[0].ID()})
			return w.Leader() != leader
		})
	})

	// A login from a time without a leader reaches the other servers later.
	last := w.Others(w.Leader())[0]
	stopped := w.Others(last)
	for _, s := range stopped {
		s.Stop()
	}
	logIn(last, "alone")
	for _, s := range stopped {
		s.Start()
	}
	w.WaitJoined()
	allContinue()
	w.Until("every server has every session", func() bool {
		return !slices.ContainsFunc(w.Servers, func(s *mesh.Server) bool {
			files, _ := filepath.Glob(filepath.Join(s.Dir, "sessions", strings.Repeat("?", 20)))
			return len(files) != len(cookies)
		})
	})
	last.Stop()
	allContinue()

	records := func() int {
		log := mesh.Retry(w.Mesh, "the audit log", func() (*ztv1.ListAuditResponse, error) {
			return w.Admin().ListAudit(t.Context(), &ztv1.ListAuditRequest{PageSize: 1000})
		})
		return len(slices.DeleteFunc(log.Records, func(r *logv1.AuditRecord) bool { return r.GetMethod() != "recheck" }))
	}
	if n := records(); n != 0 {
		t.Errorf("the rechecks have written %d entries, want none", n)
	}
	w.Provider.Disable("alone")
	w.awaitEnd(wikiURL, cookies["alone"])
	if records() == 0 {
		t.Error("the end of the login is not in the audit log")
	}
}
