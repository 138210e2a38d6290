package xds_test

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/net/http2"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// countingApp is an application that counts requests.
type countingApp struct {
	target string
	l      net.Listener

	mu      sync.Mutex // guards the fields below
	arrived map[string]int
}

// newCountingApp starts an application that runs serve for each connection. serve must call seen for each
// request.
func newCountingApp(t *testing.T, serve func(c net.Conn, seen func(request string))) *countingApp {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	a := &countingApp{target: l.Addr().String(), l: l, arrived: map[string]int{}}
	var conns sync.WaitGroup
	conns.Go(func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			conns.Go(func() {
				defer c.Close()
				serve(c, func(request string) {
					a.mu.Lock()
					defer a.mu.Unlock()
					a.arrived[request]++
				})
			})
		}
	})
	t.Cleanup(func() { l.Close(); conns.Wait() })
	return a
}

func (a *countingApp) count(request string) int {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.arrived[request]
}

// respondAll responds to every request.
func respondAll(c net.Conn, seen func(string)) {
	for r := bufio.NewReader(c); ; {
		req, err := http.ReadRequest(r)
		if err != nil {
			return
		}
		_, _ = io.Copy(io.Discard, req.Body)
		seen(req.Method + " " + req.URL.Path)
		fmt.Fprint(c, "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
	}
}

// hangUp reads a request and closes the connection.
func hangUp(c net.Conn, seen func(string)) {
	if req, err := http.ReadRequest(bufio.NewReader(c)); err == nil {
		_, _ = io.Copy(io.Discard, req.Body)
		seen(req.Method + " " + req.URL.Path)
	}
}

// refuseStreams is an HTTP/2 server that refuses every stream, like a server that is shutting down.
func refuseStreams(c net.Conn, _ func(string)) {
	if _, err := io.ReadFull(c, make([]byte, len(http2.ClientPreface))); err != nil {
		return
	}
	f := http2.NewFramer(c, c)
	err := f.WriteSettings()
	for err == nil {
		var frame http2.Frame
		frame, err = f.ReadFrame()
		switch frame := frame.(type) {
		case *http2.SettingsFrame:
			if !frame.IsAck() {
				err = errors.Join(err, f.WriteSettingsAck())
			}
		case *http2.HeadersFrame:
			err = f.WriteRSTStream(frame.StreamID, http2.ErrCodeRefusedStream)
		}
	}
}

// TestRetry fails the nearest instance of a service in each of the ways that are common during a restart.
// Requests that the instance cannot have received must be retried on the other instance. Requests that it may
// have received must be retried only if their method is idempotent. No request may be sent three times.
func TestRetry(t *testing.T) {
	idempotent, others := []string{"GET", "HEAD", "OPTIONS", "PUT", "DELETE"}, []string{"POST", "PATCH", "PROPFIND"}
	for name, tt := range map[string]struct {
		protocol xds.Protocol
		near     func(net.Conn, func(string))
		down     bool // the application is down
		killed   bool // the application's proxy is down
		once     bool // non-idempotent requests are not retried
	}{
		"application down":                {protocol: xds.HTTP, near: respondAll, down: true},
		"proxy down":                      {protocol: xds.HTTP, near: respondAll, killed: true},
		"application hangs up":            {protocol: xds.HTTP, near: hangUp, once: true},
		"application refuses the streams": {protocol: xds.HTTP2, near: refuseStreams},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := newPKI(t)
			c := newControl(t, p)
			near, far := newCountingApp(t, tt.near), newApp(t)
			served := func(ref, target string) *proxy {
				return newProxy(t, p, c, &xds.Config{
					TrustDomain: td, Workload: ref, ID: id(ref), MaxConnectionAge: time.Hour,
					Inbound: []xds.Inbound{{
						Name: "http", Port: 8080, Target: target, Protocol: tt.protocol, Hosts: []string{xdstest.OrdersHost},
						Gate:  []xds.GateEntry{{ID: id("shop/web"), Key: "zt.web"}},
						Rules: []xds.Rule{{Grant: "shop/web", Callers: xds.Callers{IDs: []string{id("shop/web")}}}},
					}},
				})
			}
			first, second := served("shop/one", near.target), served("shop/two", far)
			to := xds.Destination{
				Service: "shop/orders", Port: "http", IDs: []string{id("shop/one"), id("shop/two")}, Protocol: tt.protocol, Host: xdstest.OrdersHost, PortNumber: 8080,
			}
			c.set("i-shop-web", xds.NewAssignment(to.Cluster(), []xds.Endpoint{
				{Address: first.in.Address, Port: 8080, Zone: "near"}, {Address: second.in.Address, Port: 8080, Zone: "far"},
			}).ForZone("near"))
			web := newProxy(t, p, c, &xds.Config{
				TrustDomain: td, Workload: "shop/web", ID: id("shop/web"), MaxConnectionAge: time.Hour, Destinations: []xds.Destination{to},
			})
			// Never eject the near instance.
			web.apply(xds.Gates([]string{"outlier_detection.enforcing_consecutive_gateway_failure", "outlier_detection.enforcing_consecutive_local_origin_failure"}))
			stat := func(name string) uint64 {
				n, err := web.Stat(t.Context(), "cluster.svc/shop/orders/http."+name)
				check(t, err)
				return n
			}
			web.until(func() bool { return stat("membership_healthy") == 2 })
			if tt.down {
				near.l.Close()
			}
			if tt.killed {
				check(t, first.Stop(patience))
			}
			sent := uint64(0)
			for _, method := range append(idempotent, others...) {
				again := !tt.once || strings.Contains(strings.Join(idempotent, " "), method)
				want := 200
				if !again {
					want = 503
				}
				got := web.call(xdstest.OrdersHost, method, "/"+method, false)
				if got.status != want || got.header.Get(xds.RetryHeader) != "" {
					t.Errorf("%s: %+v, want status %d", method, got, want)
				}
				if n := near.count(method + " /" + method); tt.once && n != 1 || !tt.once && n != 0 {
					t.Errorf("%s arrived %d times", method, n)
				}
				if again {
					sent++
				}
			}
			if n := stat("upstream_rq_retry"); n != sent {
				t.Errorf("%d requests were retried, want %d", n, sent)
			}
		})
	}
}

// TestIdleConnection checks that the proxy closes an unused connection before the application
// does. Otherwise a request could be lost.
func TestIdleConnection(t *testing.T) {
	p := newPKI(t)
	c := newControl(t, p)
	closed := make(chan struct{}, 1)
	app := newCountingApp(t, func(c net.Conn, seen func(string)) {
		respondAll(c, seen) // until the proxy closes the connection
		closed <- struct{}{}
	})
	orders := newProxy(t, p, c, xdstest.OrdersConfig(app.target, newTCPApp(t).target))
	if got := orders.raw(8080, p.svid(t, id("shop/web")), get("GET", xdstest.OrdersHost, "/orders")); got.status != 200 {
		t.Fatalf("got %+v", got)
	}
	select {
	case <-closed:
	case <-time.After(patience):
		t.Error("the proxy has not closed the connection")
	}
}
