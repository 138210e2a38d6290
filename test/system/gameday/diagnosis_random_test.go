//go:build system

package gameday

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	"github.com/ztmesh/ztmesh/xds"
)

// The ways in which traffic can fail.
const (
	dropped   = "dropped"
	rejected  = "rejected"
	stalled   = "stalled"
	truncated = "truncated"
)

// answer is larger than the packets of a handshake or a health check, so a firewall rule can select it by its size.
var answer = strings.Repeat("x", 12_000)

// A probedEdge is a port of shop/orders or an external service, with the results that its own client has seen.
type probedEdge struct {
	caller, service, port string
	number                int
	tcp, serverFirst      bool
	app                   string // the application's address
	call                  func() error
	fault                 atomic.Pointer[appFault]

	mu      sync.Mutex
	results []probeResult
}

type probeResult struct {
	at     time.Time
	failed bool
}

// An appFault affects a share of the calls between a proxy and its application.
type appFault struct {
	kind    string
	percent int
}

func (e *probedEdge) String() string { return e.caller + " > " + e.service + ":" + e.port }

// failures returns the share of the calls that have failed since a time.
func (e *probedEdge) failures(since time.Time) float64 {
	e.mu.Lock()
	defer e.mu.Unlock()
	var all, failed float64
	for _, r := range e.results {
		if r.at.After(since) {
			if all++; r.failed {
				failed++
			}
		}
	}
	return failed / max(all, 1)
}

// strikes returns the kind of fault that affects the next call, or "".
func (e *probedEdge) strikes() string {
	if f := e.fault.Load(); f != nil && rand.IntN(100) < f.percent {
		return f.kind
	}
	return ""
}

func (e *probedEdge) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	kind := e.strikes()
	if w.Header().Set("Content-Length", strconv.Itoa(len(answer))); kind == "" {
		io.WriteString(w, answer)
		return
	}
	if kind == stalled || kind == truncated {
		io.WriteString(w, answer[:len(answer)/2])
		http.NewResponseController(w).Flush()
	}
	if kind == stalled || kind == dropped {
		<-r.Context().Done()
	}
	panic(http.ErrAbortHandler)
}

func (e *probedEdge) serveTCP(ctx context.Context, conn net.Conn) {
	defer conn.Close()
	if !e.serverFirst {
		conn.Read(make([]byte, 10))
	}
	switch e.strikes() {
	case "":
		io.WriteString(conn, answer)
	case rejected:
		conn.(*net.TCPConn).SetLinger(0)
	case dropped:
		io.Copy(io.Discard, conn)
	case stalled: // does not even close when the client does
		<-ctx.Done()
	case truncated:
		if e.serverFirst { // a prompt close would look like a health check
			io.Copy(io.Discard, conn)
		}
	}
}

func serveTCP(handle func(net.Conn)) server {
	return func(l net.Listener) func() {
		go func() {
			for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
				go handle(conn)
			}
		}()
		return func() {}
	}
}

// ward is a mesh with many edges, so that each can have a fault of its own.
type ward struct {
	clinic
	edges []*probedEdge
}

// probeTimeout is long enough for a healthy call on a busy machine.
const probeTimeout = 3 * time.Second

func download(client *http.Client, url, host string) error {
	req, _ := http.NewRequest(http.MethodGet, url, nil) //nolint:noctx // the client has a timeout
	req.Host = host
	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if _, err = io.Copy(io.Discard, resp.Body); resp.StatusCode != http.StatusOK {
		return errors.New(resp.Status)
	}
	return err
}

// sendOnce sends a message on a new connection, and waits for one byte if it should.
func sendOnce(address, message string, waits bool) error {
	conn, err := net.DialTimeout("tcp", address, probeTimeout)
	if err != nil {
		return err
	}
	defer conn.Close()
	conn.SetDeadline(time.Now().Add(probeTimeout))
	if io.WriteString(conn, message); waits {
		_, err = conn.Read(make([]byte, len(answer)))
	}
	return err
}

func newWard(t *testing.T) *ward {
	w := &ward{clinic: clinic{World: edgefleet.New(t, edgefleet.Config{Servers: 1, Gateways: 1, FastDrain: true})}}
	w.web, w.orders = w.NewInstance("web", "shop/web"), w.NewInstance("orders", "shop/orders")
	client, gateway := &http.Client{Timeout: probeTimeout}, *w.Network.Client()
	gateway.Timeout = probeTimeout
	var names, ports, tcpCalls, public []string
	local := func(e *probedEdge) string { return net.JoinHostPort(w.web.Egress, strconv.Itoa(e.number)) }
	url := "http://" + net.JoinHostPort(w.web.Egress, strconv.Itoa(xds.EgressPort))
	// declare adds a port whose application is served by s, or by the edge itself if s is nil.
	declare := func(name string, tcp, serverFirst bool, s server) *probedEdge {
		e := &probedEdge{caller: "shop/web", service: "shop/orders", port: name, number: 6000 + len(ports), tcp: tcp, serverFirst: serverFirst}
		e.app = net.JoinHostPort(w.orders.Egress, strconv.Itoa(e.number+1000))
		protocol, own := "http", serveHTTP(e.ServeHTTP)
		e.call = func() error { return download(client, url, fmt.Sprint("orders.shop.mesh:", e.number)) }
		if tcp {
			protocol, own = fmt.Sprint("tcp, serverFirst: ", serverFirst), serveTCP(func(c net.Conn) { e.serveTCP(t.Context(), c) })
			tcpCalls = append(tcpCalls, fmt.Sprintf(`{service: "orders:%s", localPort: %d}`, name, e.number))
			e.call = func() error { return sendOnce(local(e), map[bool]string{false: "query"}[serverFirst], true) }
		}
		if s == nil {
			s, w.edges = own, append(w.edges, e)
		}
		newFaultyApp(w.World, e.app).become(s)
		names = append(names, name)
		ports = append(ports, fmt.Sprintf("{name: %s, port: %d, protocol: %s, target: %q}", name, e.number, protocol, e.app))
		return e
	}
	for n := range 8 {
		declare(fmt.Sprint("http-", n), false, false, nil)
		declare(fmt.Sprint("tcp-", n), true, n%4 == 0, nil)
	}
	for n := range 4 {
		e := declare(fmt.Sprint("site-", n), false, false, nil)
		host := e.port + ".corp.example"
		e.caller, public = edgefleet.Gateway, append(public, e.port)
		e.call = func() error { return download(&gateway, "https://"+host, host) }
		w.Documents["EdgeRoute shop/"+e.port] = "{gateways: [edge/public], hosts: [" + host + "], rules: [{to: [{service: orders, port: " + e.port + "}]}]}"
	}
	pay := &probedEdge{caller: "shop/web", service: "shop/pay", port: "external", app: lowPort(t)}
	_, payPort, _ := net.SplitHostPort(pay.app)
	pay.call, w.edges = func() error { return download(client, url, "localhost:"+payPort) }, append(w.edges, pay)
	newFaultyApp(w.World, pay.app).become(serveHTTP(pay.ServeHTTP))

	// These calls get no complete answer, but nothing is wrong with them.
	syslog := declare("syslog", true, false, serveTCP(func(c net.Conn) { io.Copy(io.Discard, c); c.Close() }))
	checked := declare("checked", true, true, serveTCP(func(c net.Conn) { io.WriteString(c, greeting); c.Close() }))
	events := declare("events", false, false, serveHTTP(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/stream" {
			http.NewResponseController(w).Flush()
		}
		<-r.Context().Done()
	}))
	harmless := []func() error{
		func() error { return sendOnce(local(syslog), "a line\n", false) },
		func() error { return sendOnce(local(checked), "", true) },
		func() error { return sendOnce(local(checked), "", false) },
		func() error { return sendOnce(local(w.edges[3]), "", false) },
		func() error { return download(client, url+"/poll", fmt.Sprint("orders.shop.mesh:", events.number)) },
		func() error { return download(client, url+"/stream", fmt.Sprint("orders.shop.mesh:", events.number)) },
	}
	w.Documents = with(w.Documents, zttest.Documents{
		"Workload shop/web":        "{tcpCalls: [" + strings.Join(tcpCalls, ", ") + "]}",
		"Workload shop/orders":     "{serves: [" + strings.Join(ports, ", ") + "]}",
		"Grant shop/web":           grant("workloads: [web]", "services: [orders], ports: ["+strings.Join(names, ", ")+"]", ""),
		"Grant shop/pay":           grant("workloads: [web]", "services: [pay]", ""),
		"Grant shop/public":        grant(anonymous, "services: [orders], ports: ["+strings.Join(public, ", ")+"]", "methods: [GET]"),
		"Service shop/pay":         "{external: {hosts: [localhost], port: " + payPort + ", tls: {disabled: true}}}",
		"Exception shop/pay":       edgefleet.Loopback("pay"),
		"Exception shop/plaintext": "{finding: plaintext-egress, subject: pay, owner: tests, reason: test, until: 2040-01-01T00:00:00Z}",
	})
	w.Start(w.web, w.orders)
	for _, e := range w.edges {
		w.Await("a call on "+e.String(), e.call)
	}
	for _, e := range w.edges {
		repeat(t, func() {
			err := e.call()
			e.mu.Lock()
			defer e.mu.Unlock()
			e.results = append(e.results, probeResult{time.Now(), err != nil})
		})
	}
	for _, call := range harmless {
		repeat(t, func() { call() })
	}
	return w
}

// repeat starts a call every second, whether or not the previous one has ended, until the test ends.
func repeat(t *testing.T, call func()) {
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	wg.Go(func() {
		for tick := time.After(rand.N(time.Second)); ; tick = time.After(time.Second) {
			select {
			case <-tick:
				wg.Go(call)
			case <-t.Context().Done():
				return
			}
		}
	})
}

// inject gives an edge a random fault, and returns its description, and its firewall rule if it has one.
func (w *ward) inject(e *probedEdge, rng *rand.Rand) (description, rule string) {
	kind, percent := []string{dropped, rejected, stalled, truncated}[rng.IntN(4)], []int{25, 40, 70, 100}[rng.IntN(4)]
	if e.number == 0 || rng.IntN(2) == 0 {
		e.fault.Store(&appFault{kind, percent})
		return fmt.Sprintf("%d%% %s at the application", percent, kind), ""
	}
	// The firewall selects packets, so the share of the calls that fail is different. TCP repeats a dropped packet, unless the
	// choice depends on the connection.
	to, from := fmt.Sprintf("ip daddr %s tcp dport %d", w.orders.Address, e.number), fmt.Sprintf("ip saddr %s tcp sport %d", w.orders.Address, e.number)
	some := fmt.Sprintf("numgen random mod 100 <= %d", percent-1)
	return fmt.Sprintf("%d%% %s between the proxies", percent, kind), map[string]string{
		dropped:   fmt.Sprintf("%s jhash tcp sport mod 100 <= %d drop", to, percent-1),
		rejected:  fmt.Sprintf("%s tcp flags & psh == psh %s reject with tcp reset", to, some),
		stalled:   fmt.Sprintf("%s meta length > 8000 jhash tcp dport mod 100 <= %d drop", from, percent-1),
		truncated: fmt.Sprintf("%s meta length > 8000 %s reject with tcp reset", from, some),
	}[kind]
}

// watch runs "ztctl check" repeatedly, and passes its problems to a function until that returns true.
func (w *ward) watch(done func(began time.Time, problems []problem) bool) {
	for tick := time.Tick(3 * time.Second); ; <-tick {
		began := time.Now()
		problems, err := w.check()
		if w.Check(err); done(began, problems) {
			return
		}
	}
}

// TestRandomFaults gives most edges a fault that it does not describe to the mesh. Whenever a fifth of an edge's calls have
// failed for a minute, "ztctl check" must name the edge. It must report nothing before the faults, and two minutes after them.
func TestRandomFaults(t *testing.T) {
	if !enterNetwork(t) {
		return
	}
	seeds, w := trial.Seeds(t, 1, 3), newWard(t)
	awaitSilence := func(limit time.Duration) {
		start, last := time.Now(), []problem(nil)
		w.watch(func(began time.Time, problems []problem) bool {
			if len(problems) > 0 {
				last = problems
			}
			if len(problems) > 0 && began.Sub(start) > limit {
				t.Fatalf("after %s without a fault, ztctl check reports %+v", limit, problems)
			}
			return len(problems) == 0
		})
		t.Logf("ztctl check reported nothing after %s, and before that %+v", time.Since(start).Round(time.Second), last)
	}
	awaitSilence(2 * time.Minute)
	start := time.Now()
	w.watch(func(began time.Time, problems []problem) bool {
		if len(problems) > 0 {
			t.Fatalf("in a healthy mesh, ztctl check reports %+v", problems)
		}
		return began.Sub(start) > 45*time.Second // every kind of count has arrived by then
	})
	for _, seed := range seeds {
		rng, faults, rules := rand.New(rand.NewPCG(seed, 0)), map[*probedEdge]string{}, ""
		for _, e := range w.edges {
			if rng.IntN(8) > 0 {
				description, rule := w.inject(e, rng)
				faults[e], rules = description, rules+rule+"\n"
			}
		}
		_, err := w.Command(w.Context(), "nft", "table ip fault { chain input { type filter hook input priority 0\n"+rules+"}\n}")
		w.Check(err)
		start, required, named := time.Now(), map[*probedEdge]bool{}, map[*probedEdge]problem{}
		w.watch(func(began time.Time, problems []problem) bool {
			for _, p := range problems {
				if p.Severity != "unknown" && (strings.Contains(p.Message, "syslog") || strings.Contains(p.Message, "events") || p.Port == "checked") {
					t.Errorf("ztctl check blames harmless calls: %+v", p)
				}
			}
			for _, e := range w.edges {
				i := slices.IndexFunc(problems, func(p problem) bool {
					return strings.HasPrefix(p.Code, "calls-fail") && p.Caller == e.caller && p.Service == e.service && p.Port == e.port
				})
				share := e.failures(began.Add(-time.Minute))
				if i >= 0 && e.failures(start.Add(-2*time.Minute)) == 0 {
					t.Errorf("no call on %s has failed, but ztctl check reports %+v", e, problems[i])
				}
				if i >= 0 && named[e].Code == "" {
					named[e] = problems[i]
					t.Logf("%s, %s: named after %s: %s: %s; %s", e, faults[e], time.Since(start).Round(time.Second), problems[i].Severity, problems[i].Message, problems[i].Hint)
				}
				if began.Sub(start) >= time.Minute && share >= 0.2 {
					if required[e] = true; i < 0 {
						t.Errorf("%s, %s: %.0f%% of the calls fail, but ztctl check does not name the edge", e, faults[e], 100*share)
					}
				}
			}
			return began.Sub(start) > 90*time.Second
		})
		if len(required) < len(w.edges)/3 {
			t.Errorf("the faults have broken only %d of %d edges", len(required), len(w.edges))
		}
		_, err = w.Command(w.Context(), "nft", "delete table ip fault")
		w.Check(err)
		for _, e := range w.edges {
			e.fault.Store(nil)
		}
		awaitSilence(2 * time.Minute)
	}
}
