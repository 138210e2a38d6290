package agent_test

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/stream"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	responseRoute = "{gateways: [edge/public], hosts: [wiki.corp.example], rules: [{paths: [/h2/*], to: [{service: wiki, port: h2}]}, " +
		"{to: [{service: wiki, port: http, weight: %d}, {service: wiki, port: h2, weight: %d}]}]}"
	responsePorts = "{serves: [{name: http, port: 8080, protocol: http, target: $APP}, {name: h2, port: 8081, protocol: http2, target: $APP}, " +
		"{name: verified, port: 8082, protocol: http, target: $APP, continuous: %t}]}"
	visitorsGrant = "{" + leaseUsers + ", to: {services: [wiki], ports: [http, h2], paths: [%s]}}"
	webGrant      = "{from: {workloads: [web], users: {provider: corp}}, to: {services: [wiki], ports: [verified], paths: [%s]}}"
	publicURL     = "https://wiki.corp.example"
	verifiedURL   = "https://verified.wiki.wiki.mesh"
)

// responseWorld has an HTTP/1.1 application and an HTTP/2 application behind a gateway, and a continuous port.
type responseWorld struct {
	*leaseWorld
	web *http.Client // calls the continuous port
}

func newResponseWorld(t *testing.T) responseWorld {
	w := newLeaseWorld(t, map[string]string{
		"EdgeRoute wiki/wiki": fmt.Sprintf(responseRoute, 1, 0),
		"Workload wiki/wiki":  fmt.Sprintf(responsePorts, true),
		"Workload wiki/web":   "{}",
		"Grant wiki/staff":    fmt.Sprintf(visitorsGrant, "'/**'"),
		"Grant wiki/web":      fmt.Sprintf(webGrant, "'/**'"),
	})
	return responseWorld{w, w.workloadClient("8082")}
}

// openEach opens a response with the given headers from each application.
func (w responseWorld) openEach(path, token string, headers ...string) []*stream.Echo {
	w.t.Helper()
	headers = append([]string{"Respond-Content-Type", "application/x-ndjson"}, headers...)
	return []*stream.Echo{
		w.request(w.clients[0], publicURL+path, token, headers...),
		w.request(w.clients[0], publicURL+"/h2"+path, token, headers...),
		w.request(w.web, verifiedURL+path, token, headers...),
	}
}

// openEveryForm opens responses whose headers could make them look short, or could keep the proxy from describing them.
func (w responseWorld) openEveryForm(path, token string) (streams []*stream.Echo) {
	w.t.Helper()
	for range 3 { // the bytes of earlier responses on the same connection must not count
		w.awaitWhole(token)
	}
	for _, headers := range [][]string{
		{"Respond-Content-Length", "30"},
		nil,
		{"Respond-Content-Type", ""},
		{"Respond-Content-Length", "100000000000"},
		{"Respond-Content-Length", "100", "Respond-X-Ztmesh-Progress", "0 204 0 0 0"},
		{"Respond-Transfer-Encoding", "identity"}, // ends when the connection closes
		{"X-Ztmesh-User", ""},
		{"X-Large", strings.Repeat("\xff", 50_000)},
	} {
		streams = append(streams, w.openEach(path, token, headers...)...)
	}
	return append(streams, w.request(w.clients[0], publicURL+"/h2"+path+"?name=José", token)) // HTTP/1.1 would reject the query
}

// targets returns the clients for the HTTP/1.1 application, by URL.
func (w responseWorld) targets() map[string]*http.Client {
	return map[string]*http.Client{publicURL: w.clients[0], verifiedURL: w.web}
}

// awaitWhole waits until each target sends a short response.
func (w responseWorld) awaitWhole(token string) {
	w.t.Helper()
	for url, client := range w.targets() {
		w.Until(url+" responds", func() bool { return w.fetch(client, url+"/whole", token, nil).StatusCode == http.StatusOK })
	}
}

// awaitLeases waits until the servers have evaluated a number of leases of the first gateway.
func (w responseWorld) awaitLeases(kind string, n int) {
	w.t.Helper()
	w.gateways[0].waitMetrics(w.t, "", fmt.Sprintf("zt_agent_leases{kind=%q} %d", kind, n), "zt_agent_leases_unverified 0")
}

// TestLongResponsesEnd checks that a Block and a lost grant end responses of every form, and only those of their user.
func TestLongResponsesEnd(t *testing.T) {
	t.Parallel()
	w := newResponseWorld(t)
	bystanders := w.openEveryForm("/kept", w.token("ben", time.Hour))
	blocked, narrowed := w.openEveryForm("/kept", w.token("anna", time.Hour)), w.openEveryForm("/lost", w.token("ben", time.Hour))
	w.awaitLeases("download", 18)
	stream.WantOpen(t, append(blocked, narrowed...)...)
	w.change("Block mesh/anna", "{users: {provider: corp, subjects: [id-anna]}, reason: left}")
	stream.WantEnded(t, blocked...)
	w.Change(map[string]string{
		"Grant wiki/staff": fmt.Sprintf(visitorsGrant, "/kept, /h2/kept"),
		"Grant wiki/web":   fmt.Sprintf(webGrant, "/kept"),
	})
	stream.WantEnded(t, narrowed...)
	stream.WantOpen(t, bystanders...)
}

// TestPlaintextOnContinuousPort checks that the streams of an Exception's peer last, although no grant allows them.
func TestPlaintextOnContinuousPort(t *testing.T) {
	t.Parallel()
	w := newResponseWorld(t)
	w.change("Exception wiki/old", fmt.Sprintf("{finding: plaintext, subject: 'wiki:verified', peers: [127.0.0.1/32], owner: wiki, reason: old client, until: %s}",
		time.Now().Add(time.Hour).UTC().Format(time.RFC3339)))
	const url = "http://verified.wiki.wiki.mesh"
	plain := w.http2Client(w.app.cfg.Address+":8082", nil)
	streams := []*stream.Echo{w.request(plain, url+"/lines", ""), w.request(plain, url+"/a.B/call", "")}
	later := w.request(w.web, verifiedURL+"/lines", w.token("anna", time.Hour))
	w.app.waitMetrics(t, "", `zt_agent_leases{kind="events"} 1`, "zt_agent_leases_unverified 0")
	w.change("Block mesh/anna", "{users: {provider: corp, subjects: [id-anna]}, reason: left}")
	stream.WantEnded(t, later) // by now, the earlier streams would have their verdicts too
	stream.WantOpen(t, streams...)
}

// TestOwnCredentialsOnContinuousPort checks responses to requests with an Authorization header that only the application
// understands. They last until their grant is lost.
func TestOwnCredentialsOnContinuousPort(t *testing.T) {
	t.Parallel()
	const grant = "{from: {workloads: [web]}, to: {services: [wiki], ports: [verified], paths: [%s]}}"
	w := newResponseWorld(t)
	w.change("Grant wiki/web", fmt.Sprintf(grant, "/lines"))
	var streams []*stream.Echo
	for _, credentials := range []string{"Digest username=\"Jos\xe9\"", "Negotiate " + strings.Repeat("a", 48_000)} {
		streams = append(streams, w.request(w.web, verifiedURL+"/lines", "", "Authorization", credentials))
	}
	w.app.waitMetrics(t, "", `zt_agent_leases{kind="events"} 2`, "zt_agent_leases_unverified 0")
	stream.WantOpen(t, streams...)
	w.change("Grant wiki/web", fmt.Sprintf(grant, "/other"))
	stream.WantEnded(t, streams...)
}

// TestSlowResponseIsChecked blocks a user whose long polls are waiting. Their short responses must not be delivered.
func TestSlowResponseIsChecked(t *testing.T) {
	t.Parallel()
	w := newResponseWorld(t)
	poll := func(user string) (finish []func() int) {
		token := w.token(user, time.Hour)
		for url, client := range w.targets() {
			w.request(client, url+"/events", token) // makes the agent connect to the server
			body, out := io.Pipe()
			status := make(chan int)
			go func() { status <- w.fetch(client, url+"/mute", token, body).StatusCode }()
			finish = append(finish, func() int { out.Close(); return <-status })
		}
		return finish
	}
	polls := map[int][]func() int{http.StatusForbidden: poll("anna"), http.StatusOK: poll("ben")}
	w.awaitLeases("events", 2)
	time.Sleep(1500 * time.Millisecond) // makes the responses slow
	w.change("Block mesh/anna", "{users: {provider: corp, subjects: [id-anna]}, reason: left}")
	for want, waiting := range polls {
		for _, finish := range waiting {
			if got := finish(); got != want {
				t.Errorf("a long poll after anna's Block: got status %d, want %d", got, want)
			}
		}
	}
}

// TestPolicyChangesBeforeResponse replaces a port's policy while requests wait for their responses. Their leases then
// start from a configuration that Envoy has discarded.
func TestPolicyChangesBeforeResponse(t *testing.T) {
	t.Parallel()
	w := newResponseWorld(t)
	token := w.token("ben", time.Hour)
	bystanders := w.openEach("/lines", token)
	for round := range 4 {
		body, out := io.Pipe()
		status := make(chan int)
		go func() { status <- w.fetch(w.web, verifiedURL+"/mute", token, body).StatusCode }()
		w.awaitWhole(token) // gives the waiting request a head start
		for change := range 2 {
			w.change("Grant wiki/web", fmt.Sprintf(webGrant, fmt.Sprintf("/lines, /mute, /whole, /%d/%d", round, change)))
		}
		fmt.Fprintln(out, "line")
		out.Close()
		if got := <-status; got != http.StatusOK {
			t.Fatalf("a long poll across an unrelated change: got status %d, want 200", got)
		}
	}
	stream.WantOpen(t, bystanders...)
}

// TestPolicyChangesBeforeKeys replaces a port's policy while requests wait for a provider's keys.
func TestPolicyChangesBeforeKeys(t *testing.T) {
	t.Parallel()
	const jwksTimeout = 5 * time.Second // after this long, Envoy stops waiting for the keys and responds with 401
	w := newResponseWorld(t)
	token := w.token("ben", time.Hour)
	for _, tt := range []struct {
		keysArrive, continuous bool
		want                   int
	}{{false, true, http.StatusUnauthorized}, {true, true, http.StatusOK}, {true, false, http.StatusOK}} {
		w.Provider.Heal()
		w.awaitWhole(token)
		released := make(chan struct{})
		w.Provider.Fail(demoidp.JWKS, func(rw http.ResponseWriter, r *http.Request) {
			select {
			case <-released:
			case <-r.Context().Done():
			}
			if !tt.keysArrive {
				rw.WriteHeader(http.StatusServiceUnavailable)
				return
			}
			io.WriteString(rw, w.Provider.Keys())
		})
		for _, continuous := range []bool{tt.continuous, !tt.continuous, tt.continuous} { // makes the port forget the keys
			w.change("Workload wiki/wiki", fmt.Sprintf(responsePorts, continuous))
		}
		paths, status, sent := []string{"/whole", "/%77hole"}, make(chan int), time.Now()
		for _, path := range paths {
			go func() { status <- w.fetch(w.web, verifiedURL+path, token, nil).StatusCode }()
		}
		for change := range 4 {
			w.change("Grant wiki/web", fmt.Sprintf(webGrant, fmt.Sprint("/whole, /", change)))
			if time.Since(sent) > jwksTimeout/2 { // a busy machine has time for fewer changes
				break
			}
		}
		close(released)
		for range paths {
			got := <-status
			if timedOut := got == http.StatusUnauthorized && time.Since(sent) >= jwksTimeout; got != tt.want && !timedOut {
				t.Errorf("a waiting request with %+v: got status %d after %v", tt, got, time.Since(sent))
			}
		}
	}
}

// fetch sends a request and reads the response. The status is 0 after an error.
func (w responseWorld) fetch(client *http.Client, url, token string, body io.Reader) *http.Response {
	req := must(http.NewRequestWithContext(w.t.Context(), http.MethodPost, url, body))(w.t)
	req.Header.Set(tokenHeader(token))
	resp, err := client.Do(req)
	if err != nil {
		return &http.Response{}
	}
	defer resp.Body.Close()
	if _, err := io.Copy(io.Discard, resp.Body); err != nil {
		resp.StatusCode = 0
	}
	return resp
}

// TestDownloadOutlastsTokenAndWeight also restarts the server, which then sees the expired token for the first time.
func TestDownloadOutlastsTokenAndWeight(t *testing.T) {
	t.Parallel()
	w := newResponseWorld(t)
	lasting := w.token("ben", time.Hour)
	lines, events := w.openEach("/lines", lasting), w.request(w.clients[0], publicURL+"/events", lasting)
	var downloads, expiring []*stream.Echo
	for lifetime := 2 * time.Second; downloads == nil; lifetime *= 2 { // a stream that starts too late would get the clock skew
		deadline, token := time.Now().Add(lifetime-time.Second), w.token("anna", lifetime)
		if d, e := w.openEach("/file", token, "Respond-Content-Length", "1000"), w.openEach("/lines", token); time.Now().Before(deadline) {
			downloads, expiring = d, e
		}
	}
	w.change("EdgeRoute wiki/wiki", fmt.Sprintf(responseRoute, 0, 1))
	stream.WantEnded(t, expiring...)
	w.Servers[0].Stop()
	w.Servers[0].Start()
	w.awaitLeases("response", 2)
	stream.WantOpen(t, append(downloads, lines...)...)
	stream.WantOpen(t, events)

	w.change("Block mesh/anna", "{users: {provider: corp, subjects: [id-anna]}, reason: left}")
	stream.WantEnded(t, downloads...)
	w.change("EdgeRoute wiki/wiki", "")
	stream.WantEnded(t, lines[:2]...)
}

// TestWeightEndsNoCall moves all requests to another workload. The calls to the previous one last until it loses its Grant or
// its place in the rule. The gateway verifies them, and on the port h2, the callee does too.
func TestWeightEndsNoCall(t *testing.T) {
	t.Parallel()
	const grant = "{" + leaseUsers + ", to: {services: [wiki, next], ports: [http, h2], paths: [%s]}}"
	route := func(to string) string {
		return fmt.Sprintf("{gateways: [edge/public], hosts: [wiki.corp.example], rules: [{paths: [/a.B/*], to: [%s]}, {to: [%s]}]}",
			strings.ReplaceAll(to, "PORT", "h2"), strings.ReplaceAll(to, "PORT", "http"))
	}
	const weights = "{service: wiki, port: PORT, weight: %d}, {service: next, port: PORT, weight: %d}"
	w := responseWorld{leaseWorld: newLeaseWorld(t, map[string]string{
		"EdgeRoute wiki/wiki": route(fmt.Sprintf(weights, 1, 0)),
		"Workload wiki/wiki":  fmt.Sprintf(leasePorts, true),
		"Workload wiki/next":  fmt.Sprintf(leasePorts, true),
		"Grant wiki/staff":    fmt.Sprintf(grant, "'/**'"),
		"Grant wiki/sockets":  "{" + leaseUsers + ", to: {services: [wiki, next], ports: [http], upgrades: [websocket]}}",
	})}
	next := w.Run("wiki/next")
	b := w.Network.Browser()
	w.Until("ben is logged in", func() bool {
		_, err := b.Login(edgetest.WikiURL, edgetest.Account("ben"))
		return err == nil && b.Cookies(edgetest.WikiURL)[logintoken.Cookie] != ""
	})
	var kept, lost []*stream.Echo
	cookie := edgetest.Cookie(b, edgetest.WikiURL)
	for _, token := range []string{w.token("ben", time.Hour), cookie} {
		kept = append(kept, w.openWebAt(0, token)...)
		kept = append(kept, w.request(w.clients[0], publicURL+"/a.B/mute", token)) // a unary call that waits for its response
		lost = append(lost, w.request(w.clients[0], publicURL+"/a.B/lost", token),
			w.request(w.clients[0], publicURL+"/lost", token, "Respond-Content-Type", "application/x-ndjson"))
	}
	blocked := w.request(w.clients[0], publicURL+"/a.B/call", w.token("anna", time.Hour))
	w.awaitLeases("grpc", 7)
	listeners := func() int {
		return proxyCounters{t, w.gateways[0].cfg.DataDir}.listenerChanges() + proxyCounters{t, w.app.cfg.DataDir}.listenerChanges()
	}
	w.Settle(next.Config.Address) // a starting instance gets no share
	before := listeners()

	// The gateway and the backends receive each change at different times, but a login must work throughout.
	t.Run("under load", func(t *testing.T) {
		load := steadyLoad(t, func() error { return fetchOK(w.clients[0], publicURL+"/whole", "Cookie", cookie) })
		for step := range 7 {
			w.change("EdgeRoute wiki/wiki", route(fmt.Sprintf(weights, step%2, 1-step%2)))
			load(10)
		}
	})
	if n := listeners() - before; n != 0 {
		t.Errorf("the weights have changed %d listeners, whose connections then drain", n)
	}
	w.change("Block mesh/anna", "{users: {provider: corp, subjects: [id-anna]}, reason: left}")
	stream.WantEnded(t, blocked) // by now, the other streams have their verdicts about the weights
	stream.WantOpen(t, slices.Concat(kept, lost)...)

	w.Change(map[string]string{
		"Grant wiki/staff": fmt.Sprintf(grant, "/events, /a.B/call, /a.B/mute"),
		"Grant wiki/next":  "{" + leaseUsers + ", to: {services: [next], ports: [http, h2]}}",
	})
	stream.WantEnded(t, lost...)
	stream.WantOpen(t, kept...)
	w.change("EdgeRoute wiki/wiki", route("{service: next, port: PORT}"))
	stream.WantEnded(t, kept...)
}

// TestShortResponsesNeedNoAgent replaces the agents' sockets: first with nothing, and then with one that never responds.
func TestShortResponsesNeedNoAgent(t *testing.T) {
	t.Parallel()
	w := newResponseWorld(t)
	token, agents := w.token("ben", time.Hour), []*running{w.gateways[0], w.app}
	w.awaitWhole(token)
	calls := func() uint64 {
		admin := envoy.NewAdmin(filepath.Join(w.gateways[0].cfg.DataDir, "envoy-admin.sock"))
		return must(admin.Stat(t.Context(), "cluster."+xds.DelayedLeaseCluster+".upstream_rq_pending_total"))(t)
	}
	before := calls()
	for url, client := range w.targets() {
		for range 20 {
			if resp := w.fetch(client, url+"/whole", token, nil); resp.StatusCode != http.StatusOK || resp.Header.Get("X-Ztmesh-Progress") != "" {
				t.Fatalf("POST %s/whole: got status %d and the headers %v, want 200 without the proxies' header", url, resp.StatusCode, resp.Header)
			}
		}
	}
	if n := calls() - before; n > 2 { // a busy machine can make a response slow
		t.Errorf("20 complete responses started %d lease calls at the gateway, want none", n)
	}

	for _, replace := range []func(socket string){
		func(socket string) { check(t, os.Rename(socket, socket+".moved")) },
		func(socket string) {
			l := must(net.Listen("unix", socket))(t)
			t.Cleanup(func() { l.Close() })
		},
	} {
		for _, a := range agents {
			replace(filepath.Join(a.cfg.DataDir, "sds.sock"))
		}
		w.wantShortResponses(token)
	}
}

// TestLongResponsesNeedAgent checks that responses which no agent can verify end.
func TestLongResponsesNeedAgent(t *testing.T) {
	t.Parallel()
	w := newResponseWorld(t)
	token := w.token("anna", time.Hour)
	w.awaitWhole(token)
	for _, a := range []*running{w.gateways[0], w.app} {
		check(t, os.Remove(filepath.Join(a.cfg.DataDir, "sds.sock")))
	}
	stream.WantEnded(t, w.openEach("/lines", token)...)
}

// wantShortResponses checks chunked responses that take longer than the delay of a lease, and responses that start late.
func (w responseWorld) wantShortResponses(token string) {
	results := make(chan string)
	for url, client := range w.targets() {
		for _, path := range []string{"/chunked", "/mute"} {
			body, out := io.Pipe()
			time.AfterFunc(1500*time.Millisecond, func() { out.Close() })
			go func() { results <- fmt.Sprint(url, path, " ", w.fetch(client, url+path, token, body).StatusCode) }()
		}
	}
	for range 2 * len(w.targets()) {
		if result := <-results; !strings.HasSuffix(result, " 200") {
			w.t.Errorf("without an agent: got %s, want status 200", result)
		}
	}
}
