package xds_test

import (
	"cmp"
	"crypto/tls"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

const retryHost = "retry.corp.example"

// retriedApp is a service whose instances treat each attempt of a request as the request's header Attempts says. That header
// lists statuses, "unsent", "reset", "hang", or "grpc-" with a status. The suffix "@NAME" waits for a gate. Further attempts succeed.
type retriedApp struct {
	*publicMesh
	mu        sync.Mutex
	attempts  map[string][]string // the instances that received each request, by its header Id
	gates     map[string]chan struct{}
	ids       atomic.Int64
	instances [2]xds.Endpoint
}

func (a *retriedApp) newInstance(t *testing.T, p *pki) xds.Endpoint {
	t.Helper()
	address := loopback(t)
	l, err := net.Listen("tcp", net.JoinHostPort(address, "8080"))
	check(t, err)
	s := &http.Server{
		ReadHeaderTimeout: patience,
		TLSConfig:         &tls.Config{Certificates: []tls.Certificate{*p.svid(t, id("shop/orders")).TLS()}, MinVersion: tls.VersionTLS13},
		Handler:           http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { a.serve(w, r, address) }),
	}
	go s.ServeTLS(l, "", "")
	t.Cleanup(func() { s.Close() })
	return xds.Endpoint{Address: address, Port: 8080, Proxyless: true}
}

// gate returns the channel whose closing lets the attempts that wait for it continue.
func (a *retriedApp) gate(name string) chan struct{} {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.gates[name] == nil {
		a.gates[name] = make(chan struct{})
	}
	return a.gates[name]
}

func (a *retriedApp) serve(w http.ResponseWriter, r *http.Request, instance string) {
	a.mu.Lock()
	n := len(a.attempts[r.Header.Get("Id")])
	a.attempts[r.Header.Get("Id")] = append(a.attempts[r.Header.Get("Id")], instance)
	a.mu.Unlock()
	for name := range r.Header {
		if strings.HasPrefix(name, "X-Envoy") {
			w.Header().Add("Leaked", name)
		}
	}
	plan := strings.Fields(r.Header.Get("Attempts"))
	if n >= len(plan) {
		return
	}
	step, gate, waits := strings.Cut(plan[n], "@")
	if waits {
		select {
		case <-a.gate(gate):
		case <-r.Context().Done():
		}
	}
	if status, ok := strings.CutPrefix(step, "grpc-"); ok {
		w.Header().Set("Content-Type", "application/grpc")
		w.Header().Set("Grpc-Status", status)
	} else if status, err := strconv.Atoi(step); err == nil {
		w.WriteHeader(status)
	} else if step == "unsent" { // as a callee's proxy reports that it cannot connect to the application
		w.Header().Set(xds.RetryHeader, "connection_failure")
		w.WriteHeader(http.StatusServiceUnavailable)
	} else if step == "reset" {
		panic(http.ErrAbortHandler)
	} else {
		<-r.Context().Done()
	}
}

// start returns a function that sends a request, and one that returns the instances that have received it.
func (a *retriedApp) start(method, path, attempts string, headers ...string) (send func() answer, received func() []string) {
	id := fmt.Sprint(a.ids.Add(1))
	headers = append(headers, "Id", id, "Attempts", attempts)
	send = func() answer {
		if method == "GRPC" {
			return a.sendHTTP2("POST", retryHost, path, nil, append(headers, "Content-Type", "application/grpc")...)
		}
		return a.send(method, retryHost, path, append(headers, "Content-Length", "0")...)
	}
	return send, func() []string {
		a.mu.Lock()
		defer a.mu.Unlock()
		return slices.Clone(a.attempts[id])
	}
}

func newRetriedApp(t *testing.T) *retriedApp {
	p, conf := newPKI(t), xdstest.PublicConfig()
	c, a := newControl(t, p), &retriedApp{attempts: map[string][]string{}, gates: map[string]chan struct{}{}}
	first, second := a.newInstance(t, p), a.newInstance(t, p)
	a.instances = [2]xds.Endpoint{first, second}
	for _, d := range []xds.Destination{{Port: "http", Protocol: xds.HTTP}, {Port: "grpc", Protocol: xds.GRPC}, {Port: "plain", Protocol: xds.HTTP}, {Port: "half", Protocol: xds.HTTP}} {
		d.Service, d.ID, d.Host, d.PortNumber = "shop/orders", id("shop/orders"), d.Port+".mesh", 8080
		conf.Destinations = append(conf.Destinations, d)
	}
	rule := func(path, port string, timeout time.Duration, retry *xds.Retry) xds.SiteRule {
		to := xds.Backend{Service: "shop/orders", Port: port, Weight: 1, Anonymous: true}
		if port == "wiki" {
			to.Service, to.Port = "wiki/wiki", "http"
		}
		if retry != nil && retry.Attempts > 0 { // status 500 ejects no instance
			retry.Statuses, retry.GRPCStatuses, retry.Backoff, retry.BudgetPercent = []uint32{429, 500}, []string{"internal"}, time.Millisecond, 20
		}
		return xds.SiteRule{Paths: xdstest.Patterns(path), Backends: []xds.Backend{to}, Timeout: timeout, Retry: retry}
	}
	const short = 200 * time.Millisecond
	limited := rule("/limited", "http", 0, &xds.Retry{Attempts: 2})
	limited.RequestsPerMinute = 1
	in := conf.Gateway.Ingress
	in.Sites = append(in.Sites, xds.Site{Route: "shop/retry", Hosts: xdstest.PublicHosts(xdstest.HTTPSPort, retryHost), Rules: []xds.SiteRule{
		rule("/later", "half", 0, nil), limited,
		rule("/default", "http", 0, nil), rule("/retry", "http", 0, &xds.Retry{Attempts: 2}), rule("/any", "http", 0, &xds.Retry{Attempts: 2, NonIdempotent: true}),
		rule("/never", "http", 0, &xds.Retry{}), rule("/plain/never", "plain", 0, &xds.Retry{}), rule("/timeout", "plain", short, nil),
		rule("/attempt", "http", 0, &xds.Retry{Attempts: 1, AttemptTimeout: short}), rule("/total", "http", short, &xds.Retry{Attempts: 2}),
		rule("/grpc", "grpc", 0, &xds.Retry{Attempts: 2}), rule("/grpc/any", "grpc", 0, &xds.Retry{Attempts: 2, NonIdempotent: true}),
		rule("/grpc/timeout", "grpc", short, nil), rule("/grpc/attempt", "grpc", 0, &xds.Retry{Attempts: 1, AttemptTimeout: short}),
	}})
	in.Sites[1].Rules = []xds.SiteRule{ // the host of the blog
		rule("/socket", "wiki", short, &xds.Retry{Attempts: 2, AttemptTimeout: short / 2, NonIdempotent: true}), rule("/**", "wiki", 0, &xds.Retry{Attempts: 2}),
	}
	a.publicMesh = newPublicMesh(t, p, c, conf)
	for _, d := range conf.Destinations[2:] {
		c.set("i-edge-public", xds.Endpoints(d.Cluster(), []xds.Endpoint{first, second}))
	}
	for _, port := range []string{"http", "grpc", "plain", "half"} {
		a.until(func() bool {
			n, _ := a.Stat(t.Context(), "cluster.svc/shop/orders/"+port+".membership_healthy")
			return n == 2
		})
	}
	return a
}

// TestRuleRetries checks the timeouts and retries of a gateway's rules by the attempts that the instances receive.
func TestRuleRetries(t *testing.T) {
	t.Parallel()
	a := newRetriedApp(t)
	var socket func(text string)
	a.until(func() bool { // the rule's timeouts apply to the handshake
		socket = a.trySocket(t, xdstest.BlogHost, "/socket")
		return socket != nil
	})
	steering := []string{
		"X-Envoy-Retry-On", "5xx,reset", "X-Envoy-Retry-Grpc-On", "internal", "X-Envoy-Max-Retries", "9", "X-Envoy-Retriable-Status-Codes", "501",
		"X-Envoy-Upstream-Rq-Timeout-Ms", "1", "X-Envoy-Upstream-Rq-Per-Try-Timeout-Ms", "1", "X-Envoy-Hedge-On-Per-Try-Timeout", "true",
	}
	for _, tt := range []struct {
		request, attempts string
		want              string // the HTTP or gRPC status
		received          int
	}{
		{"GET /retry", "500 429", "200", 3},
		{"PUT /retry", "reset 500", "200", 3},
		{"GET /retry", "500 500 500", "500", 3},
		{"GET /retry", "501", "501", 1},
		{"GET /retry", "403", "403", 1},
		{"POST /retry", "500", "500", 1},
		{"PATCH /retry", "reset", "503", 1},
		{"POST /retry", "unsent unsent", "200", 3},
		{"POST /default", "unsent unsent", "503", 2},
		{"POST /never", "unsent", "503", 1},
		{"POST /any", "500 reset", "200", 3},
		{"GET /default", "reset", "200", 2},
		{"GET /default", "500", "500", 1},
		{"POST /default", "reset", "503", 1},
		{"GET /never", "reset", "503", 1},
		{"GET /plain/never", "reset", "503", 1},
		{"GET /timeout", "hang", "504", 1},
		{"GET /attempt", "hang hang", "504", 2},
		{"POST /attempt", "hang", "504", 1},
		{"GET /total", "hang", "504", 1},
		{"GRPC /grpc", "grpc-13", "13", 1},
		{"GRPC /grpc", "reset", "14", 1},
		{"GRPC /grpc/any", "grpc-13 reset grpc-0", "0", 3},
		{"GRPC /grpc/any", "grpc-7", "7", 1},
		{"GRPC /grpc/timeout", "hang", "4", 1},
		{"GRPC /grpc/attempt", "hang", "4", 1},
	} {
		t.Run(tt.request+" "+tt.attempts, func(t *testing.T) {
			method, path, _ := strings.Cut(tt.request, " ")
			var got answer
			var instances []string
			a.until(func() bool { // on a busy machine, a timeout can expire before an attempt arrives
				send, received := a.start(method, path, tt.attempts, steering...)
				got, instances = send(), received()
				return !strings.Contains(tt.attempts, "hang") || len(instances) >= tt.received
			})
			if status := cmp.Or(got.header.Get("Grpc-Status"), fmt.Sprint(got.status)); status != tt.want || len(instances) != tt.received || got.header["Leaked"] != nil {
				t.Errorf("got the status %s after %d attempts, want %s after %d; the application received %v", status, len(instances), tt.want, tt.received, got.header["Leaked"])
			}
			if len(instances) > 1 && instances[0] == instances[1] && strings.HasPrefix(tt.attempts, "500") {
				t.Errorf("the attempts went to %v, want the retry at the other instance", instances)
			}
		})
	}
	sent := func(t *testing.T) uint64 {
		n, err := a.Stat(t.Context(), "cluster.svc/wiki/wiki/http.upstream_rq_total")
		check(t, err)
		return n
	}
	t.Run("denials", func(t *testing.T) {
		before := sent(t)
		a.send("GET", xdstest.BlogHost, "/secret").expect(t, 401)
		if n := sent(t) - before; n != 1 {
			t.Errorf("the callee denied %d attempts, want 1", n)
		}
		a.until(func() bool {
			send, received := a.start("GET", "/limited", "")
			return send().status == 429 && len(received()) == 0
		})
	})
	t.Run("budget", a.testBudget)
	t.Run("changes", a.testChanges)
	t.Run("authorizer", a.testAuthorizer)
	t.Run("sessions", a.testSessions)
	socket("the WebSocket has outlived its rule's timeouts")
}

// testBudget fails concurrent requests at once, and counts the retries while the instances hold them.
func (a *retriedApp) testBudget(t *testing.T) {
	for _, tt := range []struct{ requests, least, most int }{{2, 2, 2}, {10, 3, 3}, {100, 3, 20}} {
		failing, ending := fmt.Sprint("fail", tt.requests), fmt.Sprint("end", tt.requests)
		var all []func() []string
		var failed atomic.Int64
		var clients sync.WaitGroup
		for range tt.requests {
			send, received := a.start("GET", "/retry", "500@"+failing+" 200@"+ending)
			all = append(all, received)
			clients.Go(func() {
				if send().status == 500 {
					failed.Add(1)
				}
			})
		}
		attempts := func() (n int) {
			for _, received := range all {
				n += len(received())
			}
			return n
		}
		a.until(func() bool { return attempts() == tt.requests })
		close(a.gate(failing))
		a.until(func() bool { return attempts()+int(failed.Load()) == 2*tt.requests })
		retries := attempts() - tt.requests
		if t.Logf("%d concurrent failures caused %d retries", tt.requests, retries); retries < tt.least || retries > tt.most {
			t.Errorf("%d concurrent failures caused %d retries, want %d to %d", tt.requests, retries, tt.least, tt.most)
		}
		if send, received := a.start("GET", "/default", "reset"); send().status != 200 {
			t.Errorf("with the budget in use, a rule without retry failed after %d attempts, want the default retry", len(received()))
		}
		close(a.gate(ending))
		clients.Wait()
	}
}

// testChanges gives a rule its backend's first retry, changes it, and removes it, while requests are open.
func (a *retriedApp) testChanges(t *testing.T) {
	sites := a.conf.Gateway.Ingress.Sites
	rule := &sites[len(sites)-1].Rules[0]
	var clients sync.WaitGroup
	for _, retry := range []*xds.Retry{{Attempts: 1, BudgetPercent: 20}, {Attempts: 2, BudgetPercent: 50}, nil} {
		send, received := a.start("POST", "/later", "200@changed")
		clients.Go(func() { send().expect(t, 200) })
		a.until(func() bool { return len(received()) == 1 })
		want := 1
		if rule.Retry, rule.Timeout = retry, rule.Timeout+time.Hour; retry != nil {
			retry.Statuses, retry.Backoff, want = []uint32{500}, time.Millisecond, 1+int(retry.Attempts)
		}
		a.update()
		a.until(func() bool {
			send, received := a.start("GET", "/later", "500 500 500")
			return send().expect(t, 500).status == 500 && len(received()) == want
		})
	}
	close(a.gate("changed"))
	clients.Wait()
}

// testAuthorizer checks that an authorizer's denial is final, even if the rule retries its status.
func (a *retriedApp) testAuthorizer(t *testing.T) {
	authorizer, target := newAuthorizer(t)
	denial := denyResponse()
	authorizer.set(denial, false)
	a.wiki.conf.Authorizer = &xds.Authorizer{Target: target, Timeout: 10 * time.Second}
	a.wiki.apply(a.wiki.build(a.wiki.conf).All()...)
	a.until(func() bool {
		return a.send("GET", xdstest.BlogHost, "/").status != 200 && len(authorizer.requests()) > 0
	})
	for status, marked := range map[int]bool{403: false, 429: true, 500: true} {
		denial = denyResponse()
		denial.GetDeniedResponse().Status.Code = typev3.StatusCode(status)
		authorizer.set(denial, false)
		got := a.send("GET", xdstest.BlogHost, "/")
		if n := len(authorizer.requests()); n != 1 || (got.header["X-Envoy-Ratelimited"] != nil) != marked || marked && got.status != status {
			t.Errorf("a denial with the status %d was evaluated %d times, want once; got %+v", status, n, got)
		}
	}
	authorizer.set(allowResponse(""), false)
	a.send("GET", xdstest.BlogHost, "/?status=500").expect(t, 500)
	if n := len(authorizer.requests()); n != 3 {
		t.Errorf("the application's failure got %d attempts, want 3", n)
	}
}
