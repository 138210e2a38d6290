package xds_test

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestCountFilterDenials checks the requests that JWT verification, the authorizer, the list of hosts or a limit ends.
func TestCountFilterDenials(t *testing.T) {
	t.Parallel()
	p := newPKI(t)
	c := newControl(t, p)
	c.transparent = true
	n := c.countTraffic()
	keys := newSigner(t, "one").jwks()
	conf := xdstest.TokenConfig(newScriptedApp(t), xdstest.Provider("one", keys), xdstest.Provider("two", keys))
	authorizer, target := newAuthorizer(t)
	conf.ByAddress, conf.Authorizer = true, &xds.Authorizer{Target: target, Timeout: 10 * time.Second}
	port := &conf.Inbound[0]
	port.ListedHosts, port.MaxConnections = []string{"orders.example"}, 1
	slow := *port
	slow.Name, slow.Port, slow.Limits = "slow", 8081, xds.Limits{Timeout: 50 * time.Millisecond}
	conf.Inbound = append(conf.Inbound, slow)
	orders, web := newProxy(t, p, c, conf), p.svid(t, id("shop/web"))

	authorizer.set(denyResponse(), false)
	orders.raw(8080, web, ask("GET", "/"))
	n.add(1, "shop/web > http external 403 denied")
	authorizer.set(allowResponse(""), false)
	orders.raw(8080, web, ask("GET", "/", "Authorization: Bearer "+requestText))
	n.add(1, "shop/web > http token 401 denied")
	orders.raw(8080, web, get("GET", requestText+".example", "/"))
	n.add(1, "shop/web > http host 403 denied")
	orders.raw(8080, web, requestText+"\r\n\r\n")
	n.add(1, "shop/web > http 400 client_error")
	orders.raw(8081, web, ask("GET", "/", "Do: wait"))
	n.add(1, "shop/web > slow grant:shop/all 504 server_error")

	running, err := orders.dial(8080, web)
	check(t, err)
	defer running.Close()
	_, _ = io.WriteString(running, ask("GET", "/", "Do: stream"))
	_, err = running.Read(make([]byte, 1))
	check(t, err)
	orders.raw(8080, web, ask("GET", "/"))
	n.add(1, "shop/web > http grant:shop/all 503 server_error")
	n.await(t, orders)
}

// TestCountInterceptedCalls checks the calls that a proxy routes by their dialed address, and a port in per-connection
// mode, whose requests the callee's proxy also logs while they are running.
func TestCountInterceptedCalls(t *testing.T) {
	t.Parallel()
	p := newPKI(t)
	c := newControl(t, p)
	c.transparent = true
	n := c.countTraffic()
	served, conf := xdstest.OrdersConfig(newScriptedApp(t), xdstest.ClosedPort), xdstest.WebConfig()
	served.ByAddress, served.Inbound[0].PerConnection = true, true
	orders := startProxy(t, p, c, served, xds.FromAgent)
	orders.in.CutsSilent = true
	orders.apply(orders.build(served).All()...)
	conf.Destinations, conf.TCPCalls = conf.Destinations[:1], nil
	d := &conf.Destinations[0]
	conf.ByAddress, d.PerConnection, d.Forwarded = true, true, true
	c.set("i-shop-web", endpoints(conf, orders.in.Address)...)
	web := newProxy(t, p, c, conf)

	// The caller treats its own address as the service's virtual address.
	dialed := netip.MustParseAddrPort(web.address(dialedPort))
	web.in.Intercepts, d.PortNumber = true, dialedPort
	conf.Interception = xds.Interception{Mode: xds.InterceptAll, RefuseOthers: true, Virtual: "240.77.0.0/16"}
	m := &dialedMesh{web: web, conf: conf, dialed: dialed}
	// send repeats a request until the wanted response shows that an update has taken effect. It announces every
	// response that it gets.
	send := func(want string, descriptions map[string]string) {
		web.until(func() bool {
			conn, err := net.Dial("tcp", dialed.String())
			if err != nil {
				return false
			}
			defer conn.Close()
			check(t, conn.SetDeadline(time.Now().Add(patience)))
			got := fmt.Sprint(exchange(conn, withHost(requestText)).status)
			n.add(1, descriptions[got])
			return got == want
		})
		n.await(t, web)
	}
	const closed, denied = "> default tcp denied", "shop/web > http default 403 denied"
	m.apply()
	send("0", map[string]string{"0": closed})
	conf.Interception.Virtual, d.Number = rangeAround(dialed.Addr())
	m.apply()
	send("403", map[string]string{"0": closed, "403": denied})

	n.awaitUngranted(t, web, map[xds.Ungranted]uint64{{TCP: true, Dialed: dialed}: n.want[closed]})

	running := talk(t, dialed.String(), "GET /orders HTTP/1.1\r\nHost: a\r\nDo: sleep 3100\r\n\r\n", " 200 ") // longer than the log interval
	running.Close()
	n.add(1, "shop/web > http grant:shop/a-read 200 success")
	n.await(t, web)
}

// TestCountsSurviveOutage checks that no count is lost when a listener is replaced between flushes, or when the
// receiver rejects flushes for a while. The first flush has about 80 KB, so it also checks that Envoy retries large
// messages.
func TestCountsSurviveOutage(t *testing.T) {
	t.Parallel()
	p := newPKI(t)
	c := newControl(t, p)
	n := c.countTraffic()
	n.interval, n.onAdmin, n.unavailable = xds.FlushInterval, true, true
	conf := xdstest.RulesConfig(newScriptedApp(t), xds.Rule{Grant: "shop/all", Callers: xdstest.ByWeb()})
	orders := newProxy(t, p, c, conf)
	client := orders.client(p.svid(t, id("shop/web")), true)
	send := func(status int) {
		req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "https://"+orders.address(8080), nil)
		check(t, err)
		req.Host, req.Header = xdstest.OrdersHost, http.Header{"Do": {fmt.Sprint("status ", status)}}
		resp, err := client.Do(req)
		check(t, err)
		check(t, resp.Body.Close())
		n.add(1, fmt.Sprint("shop/web > http grant:shop/all ", status, map[int]string{4: " client_error", 5: " server_error"}[status/100]))
	}
	flush := func() {
		_, err := orders.Get(t.Context(), "/stats?filter=none")
		check(t, err)
	}
	for status := 400; status < 600; status++ {
		send(status)
	}
	for pending := range 4 { // by default, Envoy retries only three calls at a time
		orders.until(func() bool {
			flush()
			n.mu.Lock()
			defer n.mu.Unlock()
			return len(n.rejected) > pending
		})
		send(404)
	}
	conf.MaxConnectionAge *= 2
	orders.apply(orders.build(conf).All()...)
	orders.until(func() bool {
		dump, err := orders.Get(t.Context(), "/config_dump?resource=dynamic_listeners")
		return err == nil && strings.Contains(dump, `"3600s"`) && !strings.Contains(dump, "warming_state") && !strings.Contains(dump, "draining_state")
	})
	flush()
	n.mu.Lock()
	n.unavailable = false
	n.mu.Unlock()
	n.await(t, orders)
}

// TestCountLongConnection checks that a proxy with an agent reports the bytes of an open connection, and does not count
// them again when the connection ends.
func TestCountLongConnection(t *testing.T) {
	t.Parallel()
	p := newPKI(t)
	c := newControl(t, p)
	n := c.countTraffic()
	n.interval = time.Second
	conf := xdstest.OrdersConfig(xdstest.ClosedPort, newTCPApp(t).target)
	conf.Inbound = conf.Inbound[2:]
	orders := startProxy(t, p, c, conf, xds.FromAgent)
	const description = "shop/web > tcp grant:shop/t-tcp tcp success"
	open := func() net.Conn {
		conn, err := orders.dial(7000, p.svid(t, id("shop/web")))
		check(t, err)
		t.Cleanup(func() { conn.Close() })
		_, _ = io.WriteString(conn, "one")
		_, err = io.ReadFull(conn, make([]byte, len("hello\none")))
		check(t, err)
		n.add(1, description)
		n.add(3, description+" sent")
		n.add(9, description+" received")
		return conn
	}
	long := open()
	n.await(t, orders)

	check(t, long.SetDeadline(time.Now().Add(patience)))
	_, _ = io.WriteString(long, "more")
	_, err := io.ReadFull(long, make([]byte, 4))
	check(t, err)
	n.add(4, description+" sent")
	n.add(4, description+" received")
	long.Close()
	open().Close()
	n.await(t, orders)
}

// newScriptedApp starts an application whose responses depend on the request's "Do" header.
func newScriptedApp(t *testing.T) (target string) {
	t.Helper()
	s := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set(xds.UncountedHeader, "forged")
		w.Header().Set("Content-Type", r.Header.Get("Content-Type"))
		do, value, _ := strings.Cut(r.Header.Get("Do"), " ")
		n, _ := strconv.Atoi(value)
		switch do {
		case "status":
			w.WriteHeader(n)
		case "grpc":
			w.Header().Set("Grpc-Status", value)
		case "trailer":
			w.(http.Flusher).Flush()
			w.Header().Set(http.TrailerPrefix+"Grpc-Status", value)
		case "sleep":
			time.Sleep(time.Duration(n) * time.Millisecond)
		case "stream":
			w.(http.Flusher).Flush()
			<-r.Context().Done()
		case "hang":
			w.WriteHeader(http.StatusContinue) // tells the client that the request has arrived
			<-r.Context().Done()
		case "wait":
			<-r.Context().Done()
		case "crash":
			panic(http.ErrAbortHandler)
		}
	}))
	s.Config.Protocols = &http.Protocols{}
	s.Config.Protocols.SetHTTP1(true)
	s.Config.Protocols.SetUnencryptedHTTP2(true)
	s.Start()
	t.Cleanup(s.Close)
	return s.Listener.Addr().String()
}

// calls sends the same request several times through the caller's proxy and checks the status.
func (p *proxy) calls(count, status int, host, method, path string, headers ...string) {
	p.t.Helper()
	for range count {
		if got := p.call(host, method, path, slices.Contains(headers, xdstest.GRPCContentType), headers...); got.status != status {
			p.t.Fatalf("%s %s%s %q: got %+v, want status %d", method, host, path, headers, got, status)
		}
	}
}

// talk sends a text, reads until it has received the wanted text, and returns the open connection.
func talk(t *testing.T, address, send, want string) net.Conn {
	t.Helper()
	conn, err := net.Dial("tcp", address)
	check(t, err)
	t.Cleanup(func() { conn.Close() })
	check(t, conn.SetDeadline(time.Now().Add(patience)))
	_, _ = io.WriteString(conn, send) // fails if the proxy has already closed the connection
	var got []byte
	for r := bufio.NewReader(conn); want == "" || !strings.Contains(string(got), want); {
		b, err := r.ReadByte()
		if err != nil && want == "" {
			break
		}
		if err != nil {
			t.Fatalf("sent %q, and got %q instead of %q: %v", send, got, want, err)
		}
		got = append(got, b)
	}
	return conn
}

// TestCountRequests checks that every request between two proxies is counted exactly once.
func TestCountRequests(t *testing.T) {
	t.Parallel()
	p := newPKI(t)
	c := newControl(t, p)
	n := c.countTraffic()
	served, conf := xdstest.OrdersConfig(newScriptedApp(t), xdstest.ClosedPort), xdstest.WebConfig()
	addPort := func(name, target string, upgrades ...string) string {
		host, port := name+".orders.shop.mesh", uint32(8100+len(served.Inbound))
		served.Inbound = append(served.Inbound, xds.Inbound{
			Name: name, Port: port, Target: target, Protocol: xds.HTTP, Hosts: []string{host}, Gate: served.Inbound[0].Gate,
			Rules: []xds.Rule{{Grant: "shop/" + name, Callers: xdstest.ByWeb(), Upgrades: upgrades}}, Upgrades: upgrades,
		})
		conf.Destinations = append(conf.Destinations, xds.Destination{
			Service: "shop/orders", Port: name, ID: served.ID, Protocol: xds.HTTP, Host: host, PortNumber: port, Upgrades: upgrades,
		})
		return host
	}
	down, socket := addPort("down", xdstest.ClosedPort), addPort("socket", newUpgradeApp(t), "websocket")
	served.Inbound[0].Blocks = []xds.Block{{Name: "shop/stolen", Callers: &xds.Callers{IDs: []string{id("shop/cart")}}}}
	orders := newProxy(t, p, c, served)
	c.set("i-shop-web", endpoints(conf, orders.in.Address)...)
	for name, eps := range map[string][]xds.Endpoint{"empty": nil, "gone": {{Address: "127.0.0.1", Port: 1}}} {
		d := xds.Destination{Service: "shop/" + name, Port: "api", ID: id("shop/" + name), Protocol: xds.HTTP, Host: name + ".shop.mesh", PortNumber: 80}
		conf.Destinations = append(conf.Destinations, d)
		c.set("i-shop-web", xds.Endpoints(d.Cluster(), eps))
	}
	web := startProxy(t, p, c, conf, xds.FromAgent)
	const read, rpc, path = "shop/web > http grant:shop/a-read ", "shop/web > grpc grant:shop/h-grpc ", "/orders/" + requestText

	// Responses from the application.
	web.calls(5, 200, xdstest.OrdersHost, "GET", path)
	n.add(5, read+"200 success")
	for status, outcome := range map[int]string{403: "client_error", 404: "client_error", 500: "server_error", 503: "server_error"} {
		web.calls(2, status, xdstest.OrdersHost, "GET", path, fmt.Sprint("Do: status ", status))
		n.add(2, fmt.Sprint(read, status, " ", outcome))
	}
	for do, want := range map[string]string{
		"trailer 0": "200/0 success", "trailer 5": "200/5 client_error", "grpc 7": "200/7 client_error", "grpc 14": "200/14 server_error", "trailer 99": "200/2 server_error",
	} {
		web.calls(2, 200, xdstest.GRPCHost, "POST", "/pkg.S/M", xdstest.GRPCContentType, "Do: "+do)
		n.add(2, rpc+want)
	}
	talk(t, web.address(xds.EgressPort), "GET / HTTP/1.1\r\nHost: "+socket+"\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n", " 101 ").Close()
	n.add(1, "shop/web > socket grant:shop/socket 101 success")
	web.calls(2, 200, xdstest.OrdersHost, "GET", xds.HealthPath)
	n.await(t, web)

	// Denials.
	web.calls(3, 403, xdstest.OrdersHost, "DELETE", "/"+requestText)
	n.add(3, "shop/web > http default 403 denied")
	web.calls(1, 403, xdstest.OrdersHost, "GET", "/a%2fb")
	n.add(1, "shop/web > http form 403 denied")
	web.calls(2, 200, xdstest.GRPCHost, "POST", "/other.S/M", xdstest.GRPCContentType)
	n.add(2, "shop/web > grpc default 200/7 denied")
	web.calls(4, 403, requestText+".shop.mesh", "GET", "/")
	web.calls(1, 403, "tcp.orders.shop.mesh", "GET", "/")
	n.add(5, "> default 403 denied")
	web.calls(1, 200, "other.shop.mesh", "POST", "/pkg.S/M", xdstest.GRPCContentType)
	n.add(1, "> default 200/7 denied")
	talk(t, web.address(xds.EgressPort), "CONNECT db.shop.mesh:5432 HTTP/1.1\r\nHost: db.shop.mesh:5432\r\n\r\n", " 403 ")
	n.add(1, "> default 403 denied")
	n.awaitUngranted(t, web, map[xds.Ungranted]uint64{
		{Host: requestText + ".shop.mesh"}: 4, {Host: "tcp.orders.shop.mesh"}: 1,
		{Host: "other.shop.mesh", GRPC: true}: 1, {Host: "db.shop.mesh:5432", Tunnel: true}: 1,
	})
	orders.raw(8080, p.svid(t, id("shop/cart")), get("GET", xdstest.OrdersHost, "/public"))
	orders.raw(8080, p.svid(t, id("shop/cart")), get("GET", xdstest.OrdersHost, xds.HealthPath)) // a health check is not counted
	orders.raw(8080, p.svid(t, id("shop/cart")), get("GET", xdstest.OrdersHost, xds.HealthPath+"?x"))
	n.add(2, "shop/cart > http block:shop/stolen 403 denied")
	orders.raw(8080, p.svid(t, id("shop/nobody")), get("GET", xdstest.OrdersHost, "/public"))
	n.add(1, "shop/nobody > http default tcp denied")
	orders.raw(8080, newPKI(t).svid(t, id("shop/"+requestText)), get("GET", xdstest.OrdersHost, "/public"))
	n.add(1, "unknown > http transport tcp denied")
	orders.raw(8080, nil, get("GET", xdstest.OrdersHost, "/public"))
	orders.requestPlaintext(8080, get("GET", xdstest.OrdersHost, "/public"))
	n.add(2, "> http transport tcp denied")
	n.await(t, orders)

	// Failures. The caller's proxy sends each of these requests twice, except for the POST that the application drops.
	web.calls(3, 503, down, "POST", "/")
	n.add(3, "> shop/orders down 503 server_error")
	web.calls(2, 503, xdstest.OrdersHost, "GET", path, "Do: crash")
	n.add(2, "> shop/orders http 503 server_error")
	web.calls(1, 503, xdstest.OrdersHost, "PATCH", path, "Do: crash")
	n.add(1, "shop/web > http grant:shop/f-patch 503 server_error")
	orders.raw(served.Inbound[3].Port, p.svid(t, id("shop/web")), get("GET", down, "/"))
	n.add(1, "shop/web > down grant:shop/down 503 server_error")
	for _, name := range []string{"empty", "gone"} {
		web.calls(2, 503, name+".shop.mesh", "GET", "/")
		n.add(2, "> shop/"+name+" api 503 server_error")
		web.calls(1, 200, name+".shop.mesh", "POST", "/pkg.S/M", xdstest.GRPCContentType)
		n.add(1, "> shop/"+name+" api 200/14 server_error")
	}
	n.await(t, web)

	// Callers that give up.
	hanging := talk(t, web.address(xds.EgressPort), "PATCH / HTTP/1.1\r\nHost: "+xdstest.OrdersHost+"\r\nDo: hang\r\nExpect: 100-continue\r\nContent-Length: 0\r\n\r\n", " 100 ")
	time.Sleep(150 * time.Millisecond) // the caller's patience
	hanging.Close()
	n.add(1, "shop/web > http grant:shop/f-patch 0 server_error")
	talk(t, web.address(xds.EgressPort), "GET /orders HTTP/1.1\r\nHost: "+xdstest.OrdersHost+"\r\nDo: stream\r\n\r\n", " 200 ").Close()
	n.add(1, read+"200 success")
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "https://"+orders.address(9090)+"/pkg.S/M", nil)
	check(t, err)
	req.Host, req.Header = xdstest.GRPCHost, http.Header{"Content-Type": {"application/grpc"}, "Do": {"stream"}}
	resp, err := orders.client(p.svid(t, id("shop/web")), true).Do(req)
	check(t, err)
	check(t, resp.Body.Close())
	n.add(1, rpc+"200/1 client_error")
	n.await(t, orders)

	web.calls(5, 200, xdstest.OrdersHost, "GET", "/public", "Do: sleep 11")
	n.add(5, "shop/web > http grant:shop/d-public 200 success")
	web.calls(1, 403, "other.shop.mesh", "GET", "/") // a surplus count of either proxy would arrive with these counts
	n.add(1, "> default 403 denied")
	n.await(t, web)
	checkLatencies(t, n)
}

// checkLatencies checks that every request except a denied one is in a bucket, and that slow requests are not in the
// buckets of fast ones.
func checkLatencies(t *testing.T, n *counts) {
	t.Helper()
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, s := range n.set.Samples() {
		var timed, fast uint64
		for i, count := range s.LatencyBuckets {
			if timed += count; i < len(trafficstats.LatencyBounds) && trafficstats.LatencyBounds[i] <= 0.01 {
				fast += count
			}
		}
		if s.Denied && timed != 0 || !s.Denied && timed != s.Count {
			t.Errorf("%s: %d of %d requests have a latency", describeSample(s), timed, s.Count)
		}
		if s.Reason == "grant:shop/d-public" && (fast > 0 || s.LatencySumSeconds < 0.011*float64(s.Count) || s.LatencySumSeconds > patience.Seconds()) {
			t.Errorf("requests that took at least 11 ms have the buckets %v and the sum %g s", s.LatencyBuckets, s.LatencySumSeconds)
		}
	}
}

// TestCountConnections checks the counts of TCP ports, of plaintext callers and of external services.
func TestCountConnections(t *testing.T) {
	t.Parallel()
	p := newPKI(t)
	c := newControl(t, p)
	c.transparent = true
	n := c.countTraffic()
	app := newTCPApp(t)
	served := xdstest.OrdersConfig(newScriptedApp(t), app.target)
	tcp := &served.Inbound[2]
	tcp.Gate = served.Inbound[0].Gate
	exception := []xds.Plaintext{{Exception: "shop/old", CIDRs: []string{"127.0.0.1/32"}, Until: time.Now().Add(time.Hour).UTC()}}
	served.Inbound[0].Plaintext = exception
	down := xds.Inbound{Name: "down", Port: 7001, Target: xdstest.ClosedPort, Protocol: xds.TCP, Gate: tcp.Gate, Rules: slices.Clone(tcp.Rules)}
	down.Rules[0].Until = time.Now().Add(time.Hour).UTC() // selects the other form of the policy
	served.Inbound = append(served.Inbound, down, xds.Inbound{Name: "old", Port: 7002, Target: app.target, Protocol: xds.TCP, Plaintext: exception})
	orders := newProxy(t, p, c, served)

	stripe := newExternalServer(t, "api.stripe.example", externalHandler())
	conf := egressConfig(stripe, stripe)
	conf.Egress[1].Blocks = []xds.Block{{Name: "shop/no-partner"}}
	conf.Egress[2].CA, conf.Egress[2].Plaintext = "", true
	c.set("i-shop-web", endpoints(conf, orders.in.Address)...)
	empty := xds.Destination{Service: "shop/other", Port: "tcp", ID: id("shop/other"), Protocol: xds.TCP, Host: "other.shop.mesh", PortNumber: 7000}
	conf.Destinations = append(conf.Destinations, empty)
	ledger := netip.MustParseAddrPort(app.target)
	c.set("i-shop-web",
		xds.Endpoints(empty.Cluster(), nil),
		stripe.endpoints(xds.ExternalCluster("shop/stripe", "api.stripe.example")),
		stripe.endpoints(xds.ExternalCluster("shop/stripe", "files.stripe.example")),
		xds.Endpoints(xds.ExternalCluster("shop/partner", "partner.example"), nil),
		xds.Endpoints(xds.ExternalCluster("shop/ledger", "ledger.example"), []xds.Endpoint{{Address: ledger.Addr().String(), Port: uint32(ledger.Port())}}),
	)
	web := newProxy(t, p, c, conf)

	// A connection counts while it is still open.
	const granted = "shop/web > tcp grant:shop/t-tcp tcp success"
	for address, description := range map[string]string{
		web.address(15432): granted, web.address(15440): "> shop/ledger external tcp success", orders.address(7002): "> old tcp success",
	} {
		conn := talk(t, address, "a request\n", "hello\na request\n")
		n.add(1, description)
		n.await(t, web)
		conn.Close()
		n.add(10, description+" sent")
		n.add(16, description+" received")
	}
	connect := func(host string) string { return "CONNECT " + host + " HTTP/1.1\r\nHost: " + host + "\r\n\r\n" }
	tunnel := talk(t, web.address(xds.EgressPort), connect("tcp.orders.shop.mesh:7000"), "\r\n\r\n")
	_, _ = io.WriteString(tunnel, "x")
	_, err := io.ReadFull(tunnel, make([]byte, len("hello\nx")))
	check(t, err)
	tunnel.Close()
	n.add(1, granted)
	n.add(1, granted+" sent")
	n.add(7, granted+" received")
	n.await(t, web)

	// Connections that do not reach the application.
	direct := func(port uint32, caller, text, description string) {
		conn, err := orders.dial(port, p.svid(t, id(caller)))
		check(t, err)
		defer conn.Close()
		if _, _ = io.WriteString(conn, text); text == "" {
			check(t, conn.CloseWrite())
		}
		_, _ = io.Copy(io.Discard, conn)
		n.add(1, caller+" > "+description)
	}
	direct(7000, "shop/nobody", "x", "tcp default tcp denied")
	direct(7000, "shop/cart", "x", "tcp default tcp denied")
	direct(7000, "shop/web", "", "tcp grant:shop/t-tcp tcp success")
	direct(7001, "shop/web", "x", "down grant:shop/t-tcp tcp server_error")
	talk(t, orders.address(7001), "not a handshake\n", "")
	n.add(1, "> down transport tcp denied")
	talk(t, web.address(15433), "x", "")
	talk(t, web.address(xds.EgressPort), connect("other.shop.mesh:7000"), " 503 ")
	n.add(2, "> shop/other tcp tcp server_error")
	n.await(t, orders)

	// Requests that only one proxy sees.
	orders.requestPlaintext(8080, get("GET", xdstest.OrdersHost, "/"+requestText))
	orders.requestPlaintext(8080, get("GET", xdstest.OrdersHost, xds.HealthPath))
	n.add(1, "> http exception:shop/old 200 success")
	web.calls(3, 200, "api.stripe.example", "POST", "/v1/charges/"+requestText)
	n.add(3, "> shop/stripe external grant:shop/charge 200 success")
	web.calls(2, 403, "api.stripe.example", "GET", "/v1/charges")
	n.add(2, "> shop/stripe external default 403 denied")
	web.calls(1, 503, "files.stripe.example", "POST", "/v1/charges")
	n.add(1, "> shop/stripe external grant:shop/charge 503 server_error")
	web.calls(1, 403, "partner.example", "GET", "/")
	n.add(1, "> shop/partner external block:shop/no-partner 403 denied")
	n.await(t, web)
}

// TestCountPodsWithoutSidecar checks that the caller's proxy counts the calls to pods that have no proxy.
func TestCountPodsWithoutSidecar(t *testing.T) {
	t.Parallel()
	p, conf := newPKI(t), xdstest.WebConfig()
	c := newControl(t, p)
	n := c.countTraffic()
	conf.ByAddress = true
	var held xds.EndpointFilter
	for i, target := range []string{newScriptedApp(t), xdstest.ClosedPort, newTCPApp(t).target} {
		d, a := conf.Destinations[i], netip.MustParseAddrPort(target)
		name := xds.PermitName(d.Service, d.PortNumber)
		conf.Permits, held.Permits = append(conf.Permits, xds.Permit{Name: name, ID: d.ID, Port: d.Port}), append(held.Permits, name)
		pod := xds.Endpoint{Address: a.Addr().String(), Port: uint32(a.Port()), Permit: name, Protocol: d.Protocol}
		c.set("i-shop-web", xds.NewAssignment(d.Cluster(), []xds.Endpoint{pod}).Filtered(xds.EndpointFilter{Permits: []string{name}}).ForZone(""))
	}
	web := newProxy(t, p, c, conf)
	web.apply(xds.WithPermits(xds.Gates(nil), held.Permits))

	web.calls(3, 200, xdstest.OrdersHost, "GET", "/")
	n.add(3, "> shop/orders http 200 success")
	web.calls(2, 503, xdstest.OrdersHost, "GET", "/", "Do: status 503")
	n.add(2, "> shop/orders http 503 server_error")
	web.calls(2, 200, xdstest.GRPCHost, "POST", "/pkg.S/M", xdstest.GRPCContentType)
	n.add(2, "> shop/orders grpc 200/14 server_error")
	talk(t, web.address(15432), "x", "hello\nx").Close()
	n.add(1, "> shop/orders tcp tcp success")
	n.add(1, "> shop/orders tcp tcp success sent")
	n.add(7, "> shop/orders tcp tcp success received")
	n.await(t, web)
}
