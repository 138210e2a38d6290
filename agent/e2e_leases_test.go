package agent_test

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/browser"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/stream"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	leaseUsers = "from: {gateways: [edge/public], users: {provider: corp}}"
	leaseRule  = "{to: [{service: wiki, port: http}], requestHeaders: {set: {x-mode: routed}}}"
	leaseRoute = "{gateways: [edge/public], hosts: [wiki.corp.example], rules: [%s{paths: [/a.B/*], to: [{service: wiki, port: h2}], " +
		"requestHeaders: {set: {x-mode: routed}}}, " + leaseRule + "]}"
	leasePorts = "{serves: [{name: http, port: 8080, protocol: http, target: $APP, upgrades: [websocket]}, " +
		"{name: h2, port: 8081, protocol: http2, target: $APP, continuous: %t}, {name: db, port: 5432, protocol: tcp, target: $ECHO}]}"
)

// leaseDocuments is a spec in which a gateway and the workload wiki/web call wiki/wiki. Both callers stay in the callee's
// gates throughout, so that only a lease can end a stream.
var leaseDocuments = map[string]string{
	"EdgeRoute wiki/wiki": fmt.Sprintf(leaseRoute, ""),
	"Workload wiki/wiki":  fmt.Sprintf(leasePorts, false),
	"Workload wiki/web":   "{}",
	"Workload wiki/bare":  "{serves: [{name: http, port: 8080, protocol: http, continuous: true}]}",

	"Grant wiki/staff":   "",
	"Grant wiki/users":   "{" + leaseUsers + ", to: {services: [wiki], ports: [http, h2]}, when: {headers: {x-mode: [routed]}}}",
	"Grant wiki/sockets": "{" + leaseUsers + ", to: {services: [wiki], ports: [http], upgrades: [websocket]}}",
	"Grant wiki/tunnels": "{" + leaseUsers + ", to: {services: [wiki], ports: [db]}}",
	"Grant wiki/open":    "{from: {gateways: [edge/public], anonymous: true}, to: {services: [wiki], ports: [http], paths: [/open/*]}}",
	"Grant wiki/web":     "{from: {workloads: [web], users: {provider: corp}}, to: {services: [wiki], ports: [h2]}}",
}

// leaseWorld is a mesh with two gateway instances and one callee, all with real agents and proxies.
type leaseWorld struct {
	*edgetest.World
	t        *testing.T
	tls      *tls.Config
	gateways [2]*running
	clients  [2]*http.Client // each has one HTTP/2 connection to a gateway instance
	app      *running
}

// TestLeases ends silent streams of each kind for each cause. Throughout, the streams of another user must survive on
// the same connections. The steps share one mesh, because starting it costs more than all of them.
func TestLeases(t *testing.T) {
	t.Parallel()
	w := newLeaseWorld(t, leaseDocuments)
	bystanders := w.openAll(w.token("ben", time.Hour))
	for _, step := range []func(){w.checkRewrites, w.checkStaleToken, w.checkBlock, w.checkLogout, w.checkGrantsAndRoutes, w.checkContinuous, w.checkClientAddress, w.checkOutage} {
		step()
		if stream.WantOpen(w.t, bystanders...); t.Failed() {
			return
		}
	}
	w.gateways[0].waitMetrics(t, "", `zt_agent_leases{kind="tunnel"} 1`, `zt_agent_leases_ended_total{cause="block"} 5`, "zt_agent_leases_unverified 0")
	if log := w.gateways[0].log.String(); !strings.Contains(log, `"reason":"denied by Block mesh/anna"`) || strings.Contains(log, "eyJ") {
		t.Error("the gateway's log must name the Block, and must not contain a token")
	}
}

// TestUserBlockWithoutUserGrants blocks a user where no grant names users. At a gateway and on a continuous port, the
// Block must end the streams that carry the user's JWT in any form, and must not affect other streams or requests.
func TestUserBlockWithoutUserGrants(t *testing.T) {
	t.Parallel()
	const anybody = "from: {gateways: [edge/public], anonymous: true}"
	w := newLeaseWorld(t, map[string]string{
		"EdgeRoute wiki/wiki": fmt.Sprintf(leaseRoute, ""),
		"Workload wiki/wiki":  fmt.Sprintf(leasePorts, true),
		"Workload wiki/web":   "{}",
		"Grant wiki/staff":    "",
		"Grant wiki/open":     "{" + anybody + ", to: {services: [wiki], ports: [http, h2]}}",
		"Grant wiki/sockets":  "{" + anybody + ", to: {services: [wiki], ports: [http], upgrades: [websocket]}}",
		"Grant wiki/web":      "{from: {workloads: [web]}, to: {services: [wiki], ports: [h2]}}",
	})
	web := w.workloadClient("8081")
	open := func(tokens ...string) (streams []*stream.Echo) {
		for _, token := range tokens {
			streams = append(streams, w.openWebAt(0, token)...)
			streams = append(streams, w.request(web, "https://h2.wiki.wiki.mesh/events", token), w.request(web, "https://h2.wiki.wiki.mesh/a.B/call", token))
		}
		return streams
	}
	anna, ben := w.token("anna", time.Hour), w.token("ben", time.Hour)
	foreign := []string{ben, w.token("ben", -time.Hour), "key-of-a-customer", "not.a.jwt", ben + ", Bearer " + ben}
	blocked, others := open(anna, w.token("anna", -time.Hour), anna+"==", ben+", Bearer "+anna), open(foreign...)
	stream.WantOpen(t, blocked...)
	w.change("Block mesh/anna", "{users: {provider: corp, subjects: [id-anna]}, reason: left}")
	stream.WantEnded(t, blocked...)
	stream.WantOpen(t, append(others, open(foreign...)...)...)

	for _, c := range []struct {
		client *http.Client
		url    string
		want   int
	}{
		{web, "https://h2.wiki.wiki.mesh/", http.StatusForbidden},
		{w.clients[0], "https://wiki.corp.example/", http.StatusUnauthorized}, // the gateway has verified no user
	} {
		req := must(http.NewRequestWithContext(t.Context(), http.MethodGet, c.url, nil))(t)
		req.Header["Authorization"] = []string{"Bearer " + ben, "Bearer " + anna, "Basic dTpw"}
		resp := must(c.client.Do(req))(t)
		if resp.Body.Close(); resp.StatusCode != c.want {
			t.Errorf("GET %s with the blocked user's JWT in a repeated header: got status %d, want %d", c.url, resp.StatusCode, c.want)
		}
	}
	w.change("Block mesh/anna", "")
	stream.WantOpen(t, append(others, open(anna)...)...)
}

func newLeaseWorld(t *testing.T, documents map[string]string) *leaseWorld {
	var users []demoidp.User
	for _, name := range []string{"ben", "carl", "dora", "emil", "fred"} {
		users = append(users, edgetest.User(name))
	}
	w := &leaseWorld{
		World: edgetest.New(t, edgetest.Config{Provider: demoidp.Config{Users: users}, Documents: documents, App: echoStream}),
		t:     t, tls: &tls.Config{ServerName: "wiki.corp.example", RootCAs: x509.NewCertPool()},
	}
	w.tls.RootCAs.AppendCertsFromPEM([]byte(w.CA.PEM()))
	// The test starts the agents itself, because it reads their metrics.
	withMetrics := func(workload string) agent.Config {
		cfg := withEnvoy(t, cluster{w.Mesh}.config(t, workload))
		cfg.MetricsListen = net.JoinHostPort(cfg.Address, "19464")
		return cfg
	}
	app := withMetrics(edgetest.Workload)
	app.Subset = "blue"
	w.app = start(t, app)
	w.Callee = &edgetest.Agent{Config: w.app.cfg}
	for i := range w.gateways {
		cfg := withMetrics(edgetest.Gateway)
		w.gateways[i], w.Gateways = start(t, cfg), append(w.Gateways, &edgetest.Agent{Config: cfg})
		w.clients[i] = w.http2Client(cfg.Address+":"+edgetest.Port, w.tls.Clone())
	}
	w.Use(w.Gateways[0])
	return w
}

// echoStream returns the request's body line by line. A request to a path that ends in /mute gets no response headers
// before its first line. The request's headers whose names start with "Respond-" become headers of the response.
// A path that ends in /whole gets a short response in one write.
func echoStream(rw http.ResponseWriter, r *http.Request) {
	control := http.NewResponseController(rw)
	if r.Header.Get("Upgrade") != "" {
		if conn, buffered, err := control.Hijack(); err == nil {
			fmt.Fprint(conn, "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
			_, _ = io.Copy(conn, buffered)
			conn.Close()
		}
		return
	}
	_ = control.EnableFullDuplex() // HTTP/2 needs no such call
	for name, values := range r.Header {
		if name, ok := strings.CutPrefix(name, "Respond-"); ok {
			rw.Header()[name] = values
		}
	}
	if strings.HasSuffix(r.URL.Path, "/whole") {
		fmt.Fprint(rw, "whole")
		return
	}
	if !strings.HasSuffix(r.URL.Path, "/mute") {
		_ = control.Flush() // the test notices a failure
	}
	for lines := bufio.NewScanner(r.Body); lines.Scan(); _ = control.Flush() {
		fmt.Fprintln(rw, lines.Text())
	}
}

func (w *leaseWorld) http2Client(address string, config *tls.Config) *http.Client {
	transport := &http.Transport{TLSClientConfig: config, ForceAttemptHTTP2: true, DialContext: func(ctx context.Context, network, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, network, address)
	}}
	w.t.Cleanup(transport.CloseIdleConnections)
	return &http.Client{Transport: transport}
}

// change replaces a document, and waits until the proxies enforce the result.
func (w *leaseWorld) change(key, body string) {
	w.t.Helper()
	w.Change(map[string]string{key: body})
}

// token returns a bearer token.
func (w *leaseWorld) token(user string, lifetime time.Duration) string {
	return w.Provider.BearerToken(user, "api", map[string]any{"exp": time.Now().Add(lifetime).Unix()})
}

// tokenHeader returns the header that carries a bearer token or a login cookie.
func tokenHeader(token string) (name, value string) {
	if strings.HasPrefix(token, logintoken.Cookie+"=") {
		return "Cookie", token
	}
	return "Authorization", "Bearer " + token
}

// request opens an event stream or a gRPC call over HTTP/2, depending on the path. The headers are pairs of a name and
// a value, and can ask for another type of response.
func (w *leaseWorld) request(client *http.Client, url, token string, headers ...string) (s *stream.Echo) {
	w.t.Helper()
	w.Until(url+" opens", func() bool {
		body, out := io.Pipe()
		w.t.Cleanup(func() { out.Close() })
		s = stream.New(fmt.Sprintf("%s %.30s", url, headers), out)
		req := must(http.NewRequestWithContext(w.t.Context(), http.MethodPost, url, body))(w.t)
		req.Header = http.Header{"Respond-Content-Type": {"Text/Event-Stream; charset=utf-8"}, "X-Binary": {"\xff%"}}
		if strings.Contains(url, "/a.B/") {
			req.Header = http.Header{"Respond-Content-Type": {"application/grpc"}, "Content-Type": {"application/grpc"}}
		}
		if token != "" {
			req.Header.Set(tokenHeader(token))
		}
		for pair := range slices.Chunk(headers, 2) {
			req.Header.Set(pair[0], pair[1])
		}
		opened := make(chan bool, 1)
		go func(s *stream.Echo) {
			resp, err := client.Do(req)
			opened <- err == nil && resp.StatusCode == http.StatusOK && resp.Header.Get("Grpc-Status") == ""
			if err != nil {
				s.Receive(http.NoBody)
				return
			}
			defer resp.Body.Close()
			s.Receive(resp.Body)
		}(s)
		return strings.HasSuffix(url, "/mute") || <-opened
	})
	return s
}

// upgrade opens a WebSocket or a tunnel over HTTP/1.1.
func (w *leaseWorld) upgrade(gateway *running, head, token string) (s *stream.Echo) {
	w.t.Helper()
	name, value := tokenHeader(token)
	w.Until(head+" opens", func() bool {
		conn, err := tls.Dial("tcp", gateway.cfg.Address+":"+edgetest.Port, w.tls)
		if err != nil {
			return false
		}
		w.t.Cleanup(func() { conn.Close() })
		fmt.Fprintf(conn, "%s\r\n%s: %s\r\n\r\n", head, name, value)
		r := bufio.NewReader(conn)
		status, _ := r.ReadString('\n')
		if !strings.HasPrefix(status, "HTTP/1.1 101") && !strings.HasPrefix(status, "HTTP/1.1 200") {
			return false
		}
		for line := status; strings.TrimSpace(line) != ""; {
			line, _ = r.ReadString('\n')
		}
		s = stream.New(head, conn)
		go s.Receive(r)
		return true
	})
	return s
}

// openWebAt opens an event stream, a gRPC call and a WebSocket at a gateway instance.
func (w *leaseWorld) openWebAt(i int, token string) []*stream.Echo {
	w.t.Helper()
	return []*stream.Echo{
		w.request(w.clients[i], "https://wiki.corp.example/events", token),
		w.request(w.clients[i], "https://wiki.corp.example/a.B/call", token),
		w.upgrade(w.gateways[i], "GET /socket HTTP/1.1\r\nHost: wiki.corp.example\r\nConnection: upgrade\r\nUpgrade: websocket\r\n"+
			"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13", token),
	}
}

// openAt also opens a tunnel.
func (w *leaseWorld) openAt(i int, token string) []*stream.Echo {
	w.t.Helper()
	return append(w.openWebAt(i, token), w.upgrade(w.gateways[i], "CONNECT wiki.wiki.mesh:5432 HTTP/1.1\r\nHost: wiki.wiki.mesh:5432", token))
}

func (w *leaseWorld) openAll(token string) []*stream.Echo {
	w.t.Helper()
	return append(w.openAt(0, token), w.openAt(1, token)...)
}

// checkStaleToken opens a stream on an anonymous path with an expired JWT, and waits for the server's verdict.
func (w *leaseWorld) checkStaleToken() {
	s := w.request(w.clients[0], "https://wiki.corp.example/open/stale", w.token("fred", -time.Hour))
	w.gateways[0].waitMetrics(w.t, "", `zt_agent_leases{kind="events"} 2`, "zt_agent_leases_unverified 0")
	stream.WantOpen(w.t, s)
}

// checkBlock blocks a user while the servers are busy with another update.
func (w *leaseWorld) checkBlock() {
	token := w.token("anna", time.Hour)
	streams := w.openAll(token)
	mute := w.request(w.clients[0], "https://wiki.corp.example/a.B/mute", token)
	w.gateways[0].waitMetrics(w.t, "", `zt_agent_leases{kind="grpc"} 3`, "zt_agent_leases_unverified 0")
	stream.WantOpen(w.t, streams...)
	release := w.HoldUpdates(w.causeUpdate)
	block := must(w.Admin().Block(w.t.Context(), &ztv1.BlockRequest{Namespace: "mesh", Name: "anna", Block: &ztv1.Block{
		Users: &ztv1.BlockedUsers{Provider: "corp", Subjects: []string{"id-anna"}}, Reason: "left",
	}}))(w.t)
	stream.WantEnded(w.t, append(streams, mute)...)
	w.WaitDenying(block.Revision)
	w.wantStatus(token, http.StatusForbidden)
	release()
	w.WaitApplied(block.Revision)
}

// causeUpdate causes an update that affects no stream.
func (w *leaseWorld) causeUpdate() { w.Token(edgetest.Workload) }

// wantStatus waits until a new request with a token gets a status at the first gateway.
func (w *leaseWorld) wantStatus(token string, want int) {
	w.t.Helper()
	w.Until(fmt.Sprint("a new request gets the status ", want), func() bool {
		req := must(http.NewRequestWithContext(w.t.Context(), http.MethodGet, "https://wiki.corp.example/whole", nil))(w.t)
		req.Header.Set(tokenHeader(token))
		resp := must(w.clients[0].Do(req))(w.t)
		resp.Body.Close()
		return resp.StatusCode == want
	})
}

// checkLogout ends one of a user's two sessions while the servers are busy with another update.
func (w *leaseWorld) checkLogout() {
	open := func(b *browser.Browser) []*stream.Echo {
		w.Until("ben is logged in", func() bool {
			_, err := b.Login(edgetest.WikiURL, edgetest.Account("ben"))
			return err == nil && b.Cookies(edgetest.WikiURL)[logintoken.Cookie] != ""
		})
		cookie := edgetest.Cookie(b, edgetest.WikiURL)
		return append(w.openWebAt(0, cookie), w.openWebAt(1, cookie)...)
	}
	b := w.Network.Browser()
	streams, others := open(b), open(w.Network.Browser())
	stream.WantOpen(w.t, streams...)
	cookie := edgetest.Cookie(b, edgetest.WikiURL)
	defer w.HoldUpdates(w.causeUpdate)()
	must(b.Submit(must(b.Open(edgetest.WikiURL+logintoken.LogoutPath))(w.t), nil))(w.t)
	stream.WantEnded(w.t, streams...)
	w.wantStatus(cookie, http.StatusUnauthorized)
	stream.WantOpen(w.t, others...)
	w.gateways[1].waitMetrics(w.t, "", `zt_agent_leases_ended_total{cause="logout"} 3`)
}

func (w *leaseWorld) checkGrantsAndRoutes() {
	open := func(name string) *stream.Echo {
		return w.request(w.clients[1], "https://wiki.corp.example/open/"+name, "")
	}
	narrowed, rerouted, expiring := open("narrowed"), open("rerouted"), open("expiring")
	const grant = "{from: {gateways: [edge/public], anonymous: true}, to: {services: [wiki], ports: [http], paths: [/open/rerouted, /open/expiring]}%s}"
	w.change("Grant wiki/open", fmt.Sprintf(grant, ""))
	stream.WantEnded(w.t, narrowed)
	stream.WantOpen(w.t, rerouted, expiring)
	w.change("EdgeRoute wiki/wiki", fmt.Sprintf(leaseRoute, "{paths: [/open/rerouted], redirect: {path: /}}, "))
	stream.WantEnded(w.t, rerouted)
	stream.WantOpen(w.t, expiring)
	w.change("Grant wiki/open", fmt.Sprintf(grant, ", until: "+time.Now().Add(2*time.Second).UTC().Format(time.RFC3339)))
	stream.WantEnded(w.t, expiring)
}

// workloadClient returns a client that calls a port of the callee as the workload wiki/web.
func (w *leaseWorld) workloadClient(port string) *http.Client {
	return w.http2Client(w.app.cfg.Address+":"+port, &tls.Config{
		Certificates:       []tls.Certificate{*w.Certificate("spiffe://shop.example/ns/wiki/sa/web")},
		InsecureSkipVerify: true, // this test checks the callee's decisions, not its identity
	})
}

func (w *leaseWorld) checkContinuous() {
	client := w.workloadClient("8081")
	open := func(user string) []*stream.Echo {
		token := w.token(user, time.Hour)
		return []*stream.Echo{w.request(client, "https://h2.wiki.wiki.mesh/events", token), w.request(client, "https://h2.wiki.wiki.mesh/a.B/call", token)}
	}
	earlier := open("carl")
	w.change("Workload wiki/wiki", fmt.Sprintf(leasePorts, true))
	blocked, others := open("carl"), append(open("dora"), w.request(w.clients[0], "https://wiki.corp.example/a.B/call", w.token("dora", time.Hour)))
	w.change("Block mesh/carl", "{users: {provider: corp, subjects: [id-carl]}, reason: left}")
	stream.WantEnded(w.t, blocked...)
	stream.WantOpen(w.t, append(earlier, others...)...)

	w.Mesh.Run("wiki/bare") // without an agent
	w.Until("the status warns about the instance without an agent", func() bool {
		status, _ := w.Admin().GetStatus(w.t.Context(), &ztv1.GetStatusRequest{})
		warnings := slices.DeleteFunc(status.GetWarnings(), func(w *ztv1.Warning) bool { return w.Code != "streams-unverified" })
		return len(warnings) == 1 && warnings[0].Subject == "wiki/bare"
	})
	w.change("Workload wiki/wiki", leaseDocuments["Workload wiki/wiki"])
	stream.WantOpen(w.t, others...)
}

// checkClientAddress narrows the ranges from which one user's streams may come, first to the client's address and then to
// the gateways' addresses. One port is continuous, so that the callee verifies some of the streams too.
func (w *leaseWorld) checkClientAddress() {
	changes := map[string]string{"Workload wiki/wiki": fmt.Sprintf(leasePorts, true)}
	limit := func(ranges string) {
		for _, name := range []string{"Grant wiki/users", "Grant wiki/sockets", "Grant wiki/tunnels"} {
			who := func(subject string) string {
				return strings.Replace(leaseDocuments[name], "provider: corp", "provider: corp, subjects: ["+subject+"]", 1)
			}
			unconditional, _, _ := strings.Cut(strings.TrimSuffix(who("id-emil"), "}"), ", when:")
			changes[name], changes[name+"-office"] = who("id-ben"), unconditional+", when: {sourceCIDRs: ["+ranges+"]}}"
		}
		w.Change(changes)
	}
	limit("127.0.0.0/8")
	streams := w.openAt(0, w.token("emil", time.Hour))
	limit("127.0.0.1/32")
	w.Until("the record of the tunnel has the client's address", func() bool {
		records := must(w.Admin().ListDecisions(w.t.Context(), &ztv1.ListDecisionsRequest{Service: edgetest.Workload}))(w.t)
		found := false
		for page, err := records.Recv(); err == nil; page, err = records.Recv() {
			for _, r := range page.Records {
				if strings.HasSuffix(r.Caller, "/edge/sa/public") && r.Allowed && r.Source != "127.0.0.1" {
					w.t.Fatalf("got the record %v, want the source 127.0.0.1", r)
				}
				found = found || r.Reason == "grant:wiki/tunnels-office"
			}
		}
		return found
	})
	w.gateways[0].waitMetrics(w.t, "", `zt_agent_leases{kind="tunnel"} 2`, "zt_agent_leases_unverified 0")
	stream.WantOpen(w.t, streams...)
	limit(w.gateways[0].cfg.Address + "/32")
	stream.WantEnded(w.t, streams...)
	for name := range changes {
		changes[name] = leaseDocuments[name]
	}
	w.Change(changes)
}

// checkOutage opens streams while the only server is stopped.
func (w *leaseWorld) checkOutage() {
	w.Servers[0].Stop()
	later := w.openAt(0, w.token("emil", time.Hour))
	var expiring *stream.Echo
	for lifetime := 2 * time.Second; expiring == nil; lifetime *= 2 { // a stream that starts too late would get the clock skew
		deadline := time.Now().Add(lifetime - time.Second)
		if s := w.request(w.clients[1], "https://wiki.corp.example/events", w.token("fred", lifetime)); time.Now().Before(deadline) {
			expiring = s
		}
	}
	stream.WantEnded(w.t, expiring)
	stream.WantOpen(w.t, later...)
	w.Servers[0].Start()
	narrowed := map[string]string{"Grant wiki/open": leaseDocuments["Grant wiki/open"]}
	for _, name := range []string{"users", "sockets", "tunnels"} {
		narrowed["Grant wiki/"+name] = strings.Replace(leaseDocuments["Grant wiki/"+name], "provider: corp", "provider: corp, subjects: [id-ben]", 1)
	}
	w.Change(narrowed)
	stream.WantEnded(w.t, later...)
}
