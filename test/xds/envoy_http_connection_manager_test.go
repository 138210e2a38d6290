package xds_test

import (
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// detailsHandler never responds to /hang. For other paths, it streams the request's Host and the names of its
// trailers, and then sends a trailer of its own.
func detailsHandler(w http.ResponseWriter, r *http.Request) {
	_, _ = io.Copy(io.Discard, r.Body)
	if r.URL.Path == "/hang" {
		select {
		case <-r.Context().Done():
		case <-time.After(patience):
		}
		return
	}
	maps.DeleteFunc(r.Trailer, func(_ string, values []string) bool { return values == nil }) // announced, but not received
	w.Header().Set("Trailer", "X-Result")
	fmt.Fprint(w, r.Host, " ", slices.Sorted(maps.Keys(r.Trailer)))
	_ = http.NewResponseController(w).Flush()
	w.Header().Set("X-Result", "complete")
}

// stream sends a body of unknown length through the caller's proxy, followed by the given trailers. It returns
// the response and its trailers.
func (p *proxy) stream(host, method string, http2 bool, header, trailer http.Header) (answer, http.Header) {
	p.t.Helper()
	tr := &http.Transport{Protocols: &http.Protocols{}}
	tr.Protocols.SetHTTP1(!http2)
	tr.Protocols.SetUnencryptedHTTP2(http2)
	defer tr.CloseIdleConnections()
	req, err := http.NewRequestWithContext(p.t.Context(), method, "http://"+p.address(xds.EgressPort), io.MultiReader(strings.NewReader("body")))
	check(p.t, err)
	req.Host, req.Header, req.Trailer, req.ContentLength = host, header, trailer, -1
	resp, err := tr.RoundTrip(req)
	check(p.t, err)
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	check(p.t, err)
	return answer{resp.StatusCode, resp.Header.Get(xds.ReasonHeader), string(body), resp.Header}, resp.Trailer
}

// TestHTTPDetails checks Hosts, trailers, gRPC timeouts and preflight bodies in a mesh that routes by address.
func TestHTTPDetails(t *testing.T) {
	app := httptest.NewUnstartedServer(http.HandlerFunc(detailsHandler))
	app.Config.Protocols = &http.Protocols{}
	app.Config.Protocols.SetHTTP1(true)
	app.Config.Protocols.SetUnencryptedHTTP2(true)
	app.Start()
	t.Cleanup(app.Close)
	outside := newExternalServer(t, "api.example", http.HandlerFunc(detailsHandler))
	p := newPKI(t)
	c := newControl(t, p)

	const short = 100 * time.Millisecond
	protected := []string{"x-forwarded-client-cert", "x-user"}
	all := []xds.Rule{{Grant: "shop/all", Callers: xds.Callers{Any: true}}}
	callee, caller := xdstest.OrdersConfig("", ""), xdstest.WebConfig()
	gate := callee.Inbound[0].Gate
	callee.ByAddress, callee.Inbound, caller.ByAddress, caller.Destinations, caller.TCPCalls = true, nil, true, nil, nil
	port := func(name string, protocol xds.Protocol) (*xds.Inbound, *xds.Destination) {
		n, host := len(callee.Inbound), name+"."+xdstest.OrdersHost
		callee.Inbound = append(callee.Inbound, xds.Inbound{
			Name: name, Port: uint32(8080 + n), Target: app.Listener.Addr().String(), Protocol: protocol, Hosts: []string{host},
			Gate: gate, Rules: all, ProtectedHeaders: protected,
		})
		caller.Destinations = append(caller.Destinations, xds.Destination{Service: "shop/orders", Port: name, ID: callee.ID, Protocol: protocol, Host: host, PortNumber: uint32(8080 + n)})
		return &callee.Inbound[n], &caller.Destinations[n]
	}
	in, _ := port("http", xds.HTTP)
	in.Plaintext = []xds.Plaintext{{Exception: "shop/old", CIDRs: []string{"127.0.0.0/8"}, Until: time.Now().Add(time.Hour)}}
	in, _ = port("http2", xds.HTTP2)
	in.ListedHosts = []string{"*.shop.test"}
	in, _ = port("callee", xds.GRPC)
	in.Timeout = short
	_, to := port("caller", xds.GRPC)
	to.Timeout = short
	in, _ = port("idle", xds.GRPC)
	in.IdleTimeout = short
	in, _ = port("cors", xds.HTTP)
	in.Rules = []xds.Rule{{Grant: "shop/cors", Callers: xds.Callers{Any: true}, Conditions: xds.Conditions{Preflight: true}}}
	caller.Egress = []xds.Egress{
		{Service: "shop/api", Hosts: []string{"api.example"}, Port: 443, Protocol: xds.HTTP, CA: outside.ca, Rules: all, ProtectedHeaders: protected},
		{Service: "shop/slow", Hosts: []string{"slow.example"}, Port: 80, Protocol: xds.GRPC, Plaintext: true, Rules: all, Limits: xds.Limits{Timeout: short}},
	}
	orders := newProxy(t, p, c, callee)
	slow := externalServer{addr: app.Listener.Addr().(*net.TCPAddr).AddrPort()}
	c.set("i-shop-web", append(endpoints(caller, orders.in.Address),
		outside.endpoints(xds.ExternalCluster("shop/api", "api.example")), slow.endpoints(xds.ExternalCluster("shop/slow", "slow.example")))...)
	web := newProxy(t, p, c, caller)
	web.until(func() bool { return web.call("http."+xdstest.OrdersHost, "GET", "/", false).status == 200 })

	const noHost = "OPTIONS / HTTP/1.0\r\n\r\n"
	peer := p.svid(t, id("shop/web"))
	for what, tt := range map[string]struct {
		got  answer
		host string
	}{
		"an empty Host":              {orders.raw(8080, peer, get("GET", "", "/")), ""},
		"HTTP/1.0 without TLS":       {orders.requestPlaintext(8080, noHost), "http." + xdstest.OrdersHost},
		"HTTP/1.0 with listed hosts": {orders.raw(8081, peer, noHost), "http2." + xdstest.OrdersHost},
	} {
		if tt.got.status != 200 || tt.got.body != tt.host+" []" {
			t.Errorf("%s: got %+v, want the host %q", what, tt.got, tt.host)
		}
	}
	got := orders.raw(8081, peer, get("GET", "other.test", "/"))
	if got.status != 403 || got.reason != "rbac_access_denied_matched_policy[host]" || got.header.Get(xds.DecisionHeader) == "" {
		t.Errorf("a host that is not listed: %+v", got)
	}

	preflight := http.Header{"Origin": {"https://www.shop.test"}, "Access-Control-Request-Method": {"PUT"}}
	for _, http2 := range []bool{false, true} {
		for _, host := range []string{"http." + xdstest.OrdersHost, "http2." + xdstest.OrdersHost, "api.example"} {
			sent := http.Header{"X-Checksum": {"7"}, "X-User": {"root"}, "X_user": {"root"}, "X-Forwarded-Client-Cert": {"URI=forged"}}
			got, trailer := web.stream(host, "PUT", http2, http.Header{}, sent)
			if got.body != host+" [X-Checksum]" || trailer.Get("X-Result") != "complete" {
				t.Errorf("trailers of %s, HTTP/2 %v: %+v, %v", host, http2, got, trailer)
			}
		}
		if got, _ := web.stream("cors."+xdstest.OrdersHost, "OPTIONS", http2, preflight, nil); got.status != 403 {
			t.Errorf("a preflight with a body, HTTP/2 %v: %+v", http2, got)
		}
		if got := web.call("cors."+xdstest.OrdersHost, "OPTIONS", "/", http2, "Origin: null", "Access-Control-Request-Method: PUT"); got.status != 200 {
			t.Errorf("a preflight, HTTP/2 %v: %+v", http2, got)
		}
	}
	upgrade := "OPTIONS / HTTP/1.1\r\nHost: cors." + xdstest.OrdersHost + "\r\nOrigin: null\r\nAccess-Control-Request-Method: PUT\r\n" +
		"Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
	if got := orders.raw(in.Port, peer, upgrade); got.status != 403 {
		t.Errorf("an upgrade request with the headers of a preflight: %+v", got)
	}

	for _, host := range []string{"callee." + xdstest.OrdersHost, "caller." + xdstest.OrdersHost, "idle." + xdstest.OrdersHost, "slow.example"} {
		if got := web.call(host, "POST", "/hang", true, "Content-Type: application/grpc+proto"); got.header.Get("Grpc-Status") != "4" {
			t.Errorf("a gRPC timeout at %s: %+v", host, got)
		}
	}
	if got := web.call("callee."+xdstest.OrdersHost, "POST", "/hang", true); got.status != 504 || got.header.Get("Grpc-Status") != "" {
		t.Errorf("an HTTP timeout: %+v", got)
	}
}

// TestResponseHeaderNames checks that response headers have lower-case names over HTTP/1.
func TestResponseHeaderNames(t *testing.T) {
	app := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("X-Amz-Meta-Owner", "Ann")
	}))
	t.Cleanup(app.Close)
	p := newPKI(t)
	conf := xdstest.OrdersConfig(app.Listener.Addr().String(), "127.0.0.1:1")
	conf.Inbound = conf.Inbound[:1]
	conf.Inbound[0].Rules = []xds.Rule{{Grant: "shop/all", Callers: xds.Callers{Any: true}}}
	orders := newProxy(t, p, newControl(t, p), conf)
	conn, err := orders.dial(8080, p.svid(t, id("shop/web")), "http/1.1")
	check(t, err)
	defer conn.Close()
	_, err = io.WriteString(conn, "GET /x HTTP/1.1\r\nHost: "+xdstest.OrdersHost+"\r\nConnection: close\r\n\r\n")
	check(t, err)
	got, err := io.ReadAll(conn)
	if !strings.Contains(string(got), "\r\nx-amz-meta-owner: Ann\r\n") {
		t.Errorf("%v: %s", err, got)
	}
}

// TestMethods checks that a grant without methods also allows uncommon methods, over both HTTP/1 and HTTP/2.
// Envoy rejects a QUERY request that has no content type.
func TestMethods(t *testing.T) {
	web := newCaller(t, newApp(t))
	for _, http2 := range []bool{false, true} {
		for _, method := range []string{"LIST", "BAN", "PURGE", "PROPFIND", "M-SEARCH", "X.y", "get", "QUERY"} {
			if got := web.call(xdstest.OrdersHost, method, "/x", http2, "Content-Type: text/plain"); got.status != 200 {
				t.Errorf("%s, HTTP/2 %v: %+v", method, http2, got)
			}
		}
		if got := web.call(xdstest.OrdersHost, "QUERY", "/x", http2); got.status != 400 {
			t.Errorf("QUERY without a content type, HTTP/2 %v: %+v", http2, got)
		}
	}
}

// TestChunkedLength checks that a chunked response may also have a Content-Length, which is
// ignored.
func TestChunkedLength(t *testing.T) {
	app := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		conn, _, err := http.NewResponseController(w).Hijack()
		if err != nil {
			return
		}
		defer conn.Close()
		_, _ = io.WriteString(conn, "HTTP/1.1 200 OK\r\nContent-Length: 9\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n")
	}))
	t.Cleanup(app.Close)
	web := newCaller(t, app.Listener.Addr().String())
	for _, http2 := range []bool{false, true} {
		if got := web.call(xdstest.OrdersHost, "GET", "/x", http2); got.status != 200 || got.body != "hello" {
			t.Errorf("HTTP/2 %v: %+v", http2, got)
		}
	}
}

// newCaller returns the proxy of shop/web. Its calls reach target through the proxy of
// shop/orders.
func newCaller(t *testing.T, target string) *proxy {
	t.Helper()
	p := newPKI(t)
	c := newControl(t, p)
	conf := xdstest.OrdersConfig(target, "127.0.0.1:1")
	conf.Inbound = conf.Inbound[:1]
	conf.Inbound[0].Rules = []xds.Rule{{Grant: "shop/all", Callers: xds.Callers{Any: true}}}
	orders := newProxy(t, p, c, conf)
	calls := xdstest.WebConfig()
	calls.Destinations, calls.TCPCalls = calls.Destinations[:1], nil
	c.set("i-shop-web", endpoints(calls, orders.in.Address)...)
	web := newProxy(t, p, c, calls)
	web.until(func() bool { return web.call(xdstest.OrdersHost, "GET", "/x", false).status == 200 })
	return web
}

// TestUpgradeRules checks that a WebSocket requires an upgrade rule, and that an upgrade rule allows no other
// requests. It covers HTTP/1.1 upgrades and HTTP/2 extended CONNECT.
func TestUpgradeRules(t *testing.T) {
	rule := func(name, path string, upgrades ...string) xds.Rule {
		return xds.Rule{Grant: "shop/" + name, Callers: xdstest.ByWeb(), Methods: []string{"GET"}, Upgrades: upgrades, Paths: []xds.Path{{Value: path, Kind: xds.Exact}}}
	}
	app := newUpgradeApp(t)
	conf := xdstest.RulesConfig(app, rule("plain", "/plain"), rule("ws", "/ws", "websocket"), rule("both", "/both"), rule("both-ws", "/both", "websocket"))
	conf.Inbound[0].Upgrades = []string{"websocket"}
	var cases []requestCase
	add := func(want, method, path string, headers ...string) {
		cases = append(cases, requestCase{name: fmt.Sprint(method, path, headers), request: ask(method, path, headers...), want: want})
	}
	for _, spelled := range []string{"websocket", "WebSocket", "WEBSOCKET"} {
		add("101", "GET", "/ws", "Upgrade: "+spelled, "Connection: Upgrade")
		add("101", "GET", "/both", "Connection: keep-alive, upgrade", "Upgrade: "+spelled)
		add("default-deny", "GET", "/plain", "Upgrade: "+spelled, "Connection: Upgrade")
		add("default-deny", "POST", "/ws", "Upgrade: "+spelled, "Connection: Upgrade")
	}
	add("200", "GET", "/plain")
	add("200", "GET", "/both")
	add("default-deny", "GET", "/ws")
	// Without a Connection header, the request is not an upgrade, and the proxy does not forward it as one.
	add("200", "GET", "/plain", "Upgrade: websocket")
	add("default-deny", "GET", "/ws", "Upgrade: websocket")
	// An upgrade that the server does not support is ignored (RFC 9110, section 7.8).
	for _, offer := range []string{"h2c", "H2C", "TLS/1.2", "tls/1.0, HTTP/1.1", "HTTP/2.0, h2c", "spdy/3.1", "tcp", "websocketx"} {
		add("200", "GET", "/plain", "Upgrade: "+offer, "Connection: Upgrade")
		add("default-deny", "GET", "/ws", "Upgrade: "+offer, "Connection: Upgrade")
	}
	for _, both := range []string{"websocket, h2c", "TLS/1.0, websocket", "websocket, tcp"} {
		add("101", "GET", "/ws", "Upgrade: "+both, "Connection: Upgrade")
		add("default-deny", "GET", "/plain", "Upgrade: "+both, "Connection: Upgrade")
	}
	add("form", "GET", "/w%2573", "Upgrade: websocket", "Connection: Upgrade")
	orders := testRules(t, conf, cases)

	web := orders.p.svid(t, id("shop/web"))
	for _, tt := range []struct{ path, protocol, want string }{
		{"/ws", "websocket", "200"},
		{"/both", "websocket", "200"},
		{"/ws", "WebSocket", "200"},
		{"/plain", "websocket", "403"},
		{"/plain", "connect-udp", "404"}, // no route matches
		{"/ws", "connect-udp", "404"},
		{"/plain", "", "403"},
		{"/ws", "", "403"},
	} {
		if got := orders.extendedConnect(web, tt.path, tt.protocol); got != tt.want {
			t.Errorf("extended CONNECT %s to %s: got %s, want %s", tt.protocol, tt.path, got, tt.want)
		}
	}
}

// TestNoUpgrades checks that a port that does not enable upgrades denies all of them, regardless of its
// rules.
func TestNoUpgrades(t *testing.T) {
	conf := xdstest.RulesConfig(newUpgradeApp(t), xds.Rule{Grant: "shop/all", Callers: xdstest.ByWeb()})
	orders := testRules(t, conf, []requestCase{
		{name: "websocket", request: ask("GET", "/x", "Upgrade: websocket", "Connection: Upgrade"), want: "form"},
		{name: "h2c", request: ask("GET", "/x", "Upgrade: h2c", "Connection: Upgrade"), want: "200"},
		{name: "none", request: ask("GET", "/x"), want: "200"},
	})
	if got := orders.extendedConnect(orders.p.svid(t, id("shop/web")), "/x", "websocket"); got == "200" {
		t.Errorf("extended CONNECT: got %s", got)
	}
}

// extendedConnect sends a CONNECT with a :protocol (RFC 8441), or a plain CONNECT if protocol
// is empty. It returns the status, or "refused" if the stream or the connection was closed.
func (p *proxy) extendedConnect(pair *identity.KeyPair, path, protocol string) string {
	p.t.Helper()
	c, err := p.dial(8080, pair, "h2")
	check(p.t, err)
	defer c.Close()
	_, err = io.WriteString(c, http2.ClientPreface)
	check(p.t, err)
	f := http2.NewFramer(c, c)
	check(p.t, f.WriteSettings())
	var block strings.Builder
	enc := hpack.NewEncoder(&block)
	fields := []hpack.HeaderField{{Name: ":method", Value: "CONNECT"}, {Name: ":authority", Value: xdstest.OrdersHost}}
	if protocol != "" {
		fields = append(fields, hpack.HeaderField{Name: ":protocol", Value: protocol}, hpack.HeaderField{Name: ":scheme", Value: "https"}, hpack.HeaderField{Name: ":path", Value: path})
	}
	for _, h := range fields {
		check(p.t, enc.WriteField(h))
	}
	check(p.t, f.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: []byte(block.String()), EndHeaders: true}))
	f.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	for {
		frame, err := f.ReadFrame()
		if err != nil {
			if !isClosed(err) {
				p.t.Fatal(err)
			}
			return "refused"
		}
		switch frame := frame.(type) {
		case *http2.MetaHeadersFrame:
			return frame.PseudoValue("status")
		case *http2.RSTStreamFrame, *http2.GoAwayFrame:
			return "refused"
		}
	}
}
