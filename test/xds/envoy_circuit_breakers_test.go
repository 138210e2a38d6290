package xds_test

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// newSlowApp starts an HTTP/1.1 application that responds once release is closed. peakRequests returns the
// highest number of concurrent requests so far.
func newSlowApp(t *testing.T, release <-chan struct{}) (target string, peakRequests func() int) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	var mu sync.Mutex
	now, peak := 0, 0
	count := func(n int) {
		mu.Lock()
		defer mu.Unlock()
		now += n
		peak = max(peak, now)
	}
	srv := &http.Server{ReadHeaderTimeout: patience, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		count(1)
		defer count(-1)
		select {
		case <-release:
		case <-r.Context().Done():
		}
	})}
	done := make(chan struct{})
	go func() { defer close(done); _ = srv.Serve(l) }()
	t.Cleanup(func() { _ = srv.Close(); <-done })
	return l.Addr().String(), func() int { mu.Lock(); defer mu.Unlock(); return peak }
}

// TestLimits checks that each limit of a port is enforced and does not affect other ports. When
// maxConnections is reached, the response must give that as the reason.
func TestLimits(t *testing.T) {
	p := newPKI(t)
	c := newControl(t, p)
	release := make(chan struct{})
	slow, peakRequests := newSlowApp(t, release)
	silent := newTCPApp(t)
	rules := []xds.Rule{{Grant: "shop/web", Callers: xdstest.ByWeb()}}
	conf := xdstest.RulesConfig(slow, rules...)
	gate := conf.Inbound[0].Gate
	port := func(name string, number uint32, l xds.Limits) xds.Inbound {
		return xds.Inbound{Name: name, Port: number, Target: slow, Protocol: xds.HTTP, Hosts: []string{name + ".mesh"}, Gate: gate, Rules: rules, Limits: l}
	}
	const few, many = 3, 12
	conf.Inbound = []xds.Inbound{
		port("free", 8080, xds.Limits{}),
		port("timeout", 8081, xds.Limits{Timeout: 200 * time.Millisecond}),
		port("idle", 8082, xds.Limits{IdleTimeout: 200 * time.Millisecond}),
		port("few", 8083, xds.Limits{MaxConnections: few}),
		// The greeting must arrive within this idle timeout, even on a busy machine.
		{Name: "tcp-idle", Port: 7000, Target: silent.target, Protocol: xds.TCP, Gate: gate, Rules: rules, Limits: xds.Limits{IdleTimeout: 3 * time.Second}},
		{Name: "tcp-few", Port: 7001, Target: silent.target, Protocol: xds.TCP, Gate: gate, Rules: rules, Limits: xds.Limits{MaxConnections: 1}},
	}
	orders := newProxy(t, p, c, conf)
	as := p.svid(t, id("shop/web"))

	free := make(chan answer, 1)
	go func() { free <- orders.raw(8080, as, get("GET", "free.mesh", "/")) }()
	if got := orders.raw(8081, as, get("GET", "timeout.mesh", "/")); got.status != http.StatusGatewayTimeout {
		t.Errorf("timeout: %+v", got)
	}
	if got := orders.raw(8082, as, get("GET", "idle.mesh", "/")); got.status != http.StatusGatewayTimeout {
		t.Errorf("idleTimeout: %+v", got)
	}

	answers := make(chan answer, many)
	for range many {
		go func() { answers <- orders.raw(8083, as, get("GET", "few.mesh", "/")) }()
	}
	for range many - few {
		if got := <-answers; got.status != http.StatusServiceUnavailable || got.reason != xds.ReasonMaxConnections {
			t.Errorf("request beyond maxConnections: %+v", got)
		}
	}
	close(release)
	for range few {
		if got := <-answers; got.status != http.StatusOK {
			t.Errorf("request within maxConnections: %+v", got)
		}
	}
	if got := <-free; got.status != http.StatusOK {
		t.Errorf("without limits: %+v", got)
	}
	if got := peakRequests(); got > few+3 { // allow for the requests to the other three ports
		t.Errorf("the application got %d requests at the same time", got)
	}

	open := func(port uint32) (net.Conn, error) {
		conn, err := orders.dial(port, as)
		check(t, err)
		t.Cleanup(func() { conn.Close() })
		_, err = io.WriteString(conn, "x\n")
		check(t, err)
		in := bufio.NewReader(conn)
		if _, err = in.ReadString('\n'); err == nil { // the greeting
			_, err = in.ReadString('\n')
		}
		return conn, err
	}
	idle, err := open(7000)
	check(t, err)
	if _, err := idle.Read(make([]byte, 1)); !isClosed(err) {
		t.Errorf("tcp, idleTimeout: %v", err)
	}
	_, err = open(7001)
	check(t, err)
	if _, err := open(7001); !isClosed(err) {
		t.Errorf("tcp, connection beyond maxConnections: %v", err)
	}
}

// TestBurst checks that many simultaneous requests all get a response, even if the application
// accepts few streams per HTTP/2 connection, or if the client uses a single connection like
// gRPC does.
func TestBurst(t *testing.T) {
	const requests = 1500
	for _, protocol := range []xds.Protocol{xds.HTTP, xds.HTTP2} {
		t.Run(string(protocol), func(t *testing.T) {
			// The application responds only after all requests have arrived or one of them has failed.
			release := make(chan struct{})
			answerAll := sync.OnceFunc(func() { close(release) })
			var arrived atomic.Int64
			// All requests end up open at the same time, but only a few hundred are in transit at once. On a busy
			// machine, a longer backlog would delay the proxies' pings and connections beyond their timeouts.
			inTransit := make(chan struct{}, 300)
			l, err := net.Listen("tcp", "127.0.0.1:0")
			check(t, err)
			protocols := &http.Protocols{}
			protocols.SetHTTP1(protocol == xds.HTTP)
			protocols.SetUnencryptedHTTP2(protocol == xds.HTTP2)
			srv := &http.Server{
				Protocols: protocols, HTTP2: &http.HTTP2Config{MaxConcurrentStreams: 100}, ReadHeaderTimeout: patience,
				Handler: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
					if arrived.Add(1) == requests {
						answerAll()
					}
					select {
					case <-inTransit:
					default: // The caller stopped waiting for a slot after a failure.
					}
					select {
					case <-release:
					case <-r.Context().Done():
					}
				}),
			}
			done := make(chan struct{})
			go func() { defer close(done); _ = srv.Serve(l) }()
			t.Cleanup(func() { _ = srv.Close(); <-done })

			p := newPKI(t)
			c := newControl(t, p)
			callee := xdstest.RulesConfig(l.Addr().String(), xds.Rule{Grant: "shop/web", Callers: xdstest.ByWeb()})
			callee.Inbound[0].Protocol = protocol
			orders := newProxy(t, p, c, callee)
			conf := xdstest.WebConfig()
			conf.Destinations, conf.TCPCalls = conf.Destinations[:1], nil
			c.set("i-shop-web", endpoints(conf, orders.in.Address)...)
			web := newProxy(t, p, c, conf)
			web.until(func() bool { return web.call(xdstest.OrdersHost, "GET", xds.HealthPath, false).status == 200 })

			call := func() int { return web.call(xdstest.OrdersHost, "GET", "/", false).status }
			if protocol == xds.HTTP2 {
				call = oneConnection(t, "http://"+web.address(xds.EgressPort)+"/", xdstest.OrdersHost)
			}
			answers := make(chan int, requests)
			for range requests {
				go func() {
					select {
					case inTransit <- struct{}{}:
					case <-release:
					}
					answers <- call()
				}()
			}
			failed := 0
			for range requests {
				if got := <-answers; got != http.StatusOK {
					if failed++; failed == 1 {
						t.Errorf("first failed request: status %d", got)
						answerAll()
					}
				}
			}
			if failed > 0 {
				t.Errorf("%d of %d requests failed", failed, requests)
			}
		})
	}
}

// oneConnection returns a function that sends a request and returns its status, or 0 on error. All requests
// share a single connection, and they wait when the connection reaches its stream limit.
func oneConnection(t *testing.T, url, host string) func() int {
	tr := &http.Transport{Protocols: &http.Protocols{}, HTTP2: &http.HTTP2Config{StrictMaxConcurrentRequests: true}}
	tr.Protocols.SetUnencryptedHTTP2(true)
	t.Cleanup(tr.CloseIdleConnections)
	return func() int {
		ctx, cancel := context.WithTimeout(t.Context(), patience)
		defer cancel()
		req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
		if err != nil {
			return 0
		}
		req.Host = host
		resp, err := tr.RoundTrip(req)
		if err != nil {
			return 0
		}
		resp.Body.Close()
		return resp.StatusCode
	}
}

// shortAge is the maximum connection age in these tests. The first exchange on a connection must finish
// within this time, even on a busy machine.
const shortAge = 3 * time.Second

// newEndlessApp starts an application whose responses do not end until the client disconnects.
func newEndlessApp(t *testing.T) (target string) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	srv := &http.Server{ReadHeaderTimeout: patience, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		tick := time.NewTicker(20 * time.Millisecond)
		defer tick.Stop()
		for r.Context().Err() == nil {
			_, err := io.WriteString(w, ".")
			if errors.Join(err, http.NewResponseController(w).Flush()) != nil {
				return
			}
			<-tick.C
		}
	})}
	done := make(chan struct{})
	go func() { defer close(done); _ = srv.Serve(l) }()
	t.Cleanup(func() { _ = srv.Close(); <-done })
	return l.Addr().String()
}

// client returns an HTTP client with at most one connection, which uses the given certificate.
func (p *proxy) client(pair *identity.KeyPair, http2 bool) *http.Client {
	protocols := &http.Protocols{}
	protocols.SetHTTP1(!http2)
	protocols.SetHTTP2(http2)
	tr := &http.Transport{Protocols: protocols, MaxConnsPerHost: 1, TLSClientConfig: &tls.Config{
		InsecureSkipVerify: true, Certificates: []tls.Certificate{*pair.TLS()}, // other tests verify the server
	}}
	p.t.Cleanup(tr.CloseIdleConnections)
	return &http.Client{Transport: tr}
}

// openFeed sends a request and returns the body of its endless response.
func (p *proxy) openFeed(c *http.Client) (io.Reader, error) {
	req, err := http.NewRequestWithContext(p.t.Context(), http.MethodGet, "https://"+p.address(8080)+"/feed", nil)
	check(p.t, err)
	req.Host = xdstest.OrdersHost
	resp, err := c.Do(req)
	if err != nil {
		return nil, err
	}
	p.t.Cleanup(func() { resp.Body.Close() })
	if resp.StatusCode != http.StatusOK {
		return nil, errors.New(resp.Status)
	}
	return resp.Body, nil
}

// expectEcho sends "x" and checks that the response is want.
func expectEcho(conn net.Conn, want string) error {
	if _, err := io.WriteString(conn, "x"); err != nil {
		return err
	}
	got := make([]byte, len(want))
	if _, err := io.ReadFull(conn, got); err != nil || string(got) != want {
		return fmt.Errorf("%q, %w", got, err)
	}
	return nil
}
