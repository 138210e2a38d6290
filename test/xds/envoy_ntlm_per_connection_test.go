package xds_test

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// windowsLogin returns a handler that logs in connections, as IIS does. "NTLM start" gets a challenge, and "NTLM
// finish" completes the login on the same connection. Any other credentials log in at once. The body of a response
// is the connection's state, followed by any mesh headers and the scheme.
func windowsLogin() http.Handler {
	var states sync.Map // by connection
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		state, _ := states.LoadOrStore(r.RemoteAddr, "anonymous")
		switch credentials := r.Header.Get("Authorization") + r.Header.Get("Proxy-Authorization"); {
		case credentials == "NTLM start":
			state = "challenged"
		case credentials == "NTLM finish" && state != "challenged":
			state = "anonymous"
		case credentials != "":
			state = "ada"
		}
		states.Store(r.RemoteAddr, state)
		if state != "ada" {
			w.WriteHeader(http.StatusUnauthorized)
		}
		fmt.Fprint(w, state)
		for name := range r.Header {
			if strings.HasPrefix(name, "X-Ztmesh") {
				fmt.Fprint(w, " ", name)
			}
		}
		if r.Header.Get("X-Forwarded-Proto") == "https" {
			fmt.Fprint(w, " https")
		}
	})
}

// newLoginApp starts an application that serves windowsLogin, and echoes on a WebSocket.
func newLoginApp(t *testing.T) (target string) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	login := windowsLogin()
	s := &http.Server{ReadHeaderTimeout: patience, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Upgrade") == "" {
			login.ServeHTTP(w, r)
		} else if conn, _, err := http.NewResponseController(w).Hijack(); err == nil {
			defer conn.Close()
			_, _ = io.WriteString(conn, "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n")
			_, _ = io.Copy(conn, conn)
		}
	})}
	go s.Serve(l)
	t.Cleanup(func() { s.Close() })
	return l.Addr().String()
}

// loginClient is a client that keeps one connection.
type loginClient struct {
	t *testing.T
	net.Conn
	host string
}

func newLoginClient(t *testing.T, address, host string) loginClient {
	t.Helper()
	conn, err := net.Dial("tcp", address)
	check(t, err)
	check(t, conn.SetDeadline(time.Now().Add(patience)))
	t.Cleanup(func() { conn.Close() })
	return loginClient{t, conn, host}
}

func (c loginClient) request(headers ...string) string {
	return strings.Join(append([]string{"GET / HTTP/1.1", "Host: " + c.host}, headers...), "\r\n") + "\r\n\r\n"
}

// expect sends a request and checks the body of the response.
func (c loginClient) expect(want string, headers ...string) answer {
	c.t.Helper()
	a := exchange(c, c.request(headers...))
	if a.body != want {
		c.t.Fatalf("%q to %s at %s: got %+v, want %q", headers, c.host, c.RemoteAddr(), a, want)
	}
	return a
}

// upgrade opens a WebSocket, and returns a function that checks that it still works.
func (c loginClient) upgrade() (works func()) {
	c.t.Helper()
	_, err := io.WriteString(c, c.request("Upgrade: websocket", "Connection: Upgrade"))
	check(c.t, err)
	resp, err := http.ReadResponse(bufio.NewReader(c), nil)
	check(c.t, err)
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusSwitchingProtocols {
		c.t.Fatalf("upgrade: got %s", resp.Status)
	}
	return func() { c.t.Helper(); check(c.t, expectEcho(c, "x")) }
}

// loginConfig returns a callee with one HTTP port, which allows shop/web and plaintext callers.
func loginConfig(target string) *xds.Config {
	conf := xdstest.RulesConfig(target, xds.Rule{Grant: "shop/get", Callers: xdstest.ByWeb(), Methods: []string{"GET"}},
		xds.Rule{Grant: "shop/ws", Callers: xdstest.ByWeb(), Upgrades: []string{"websocket"}})
	conf.Inbound[0].Upgrades = []string{"websocket"}
	conf.Inbound[0].Plaintext = []xds.Plaintext{{Exception: "shop/old", CIDRs: []string{"127.0.0.0/8"}, Until: time.Now().Add(time.Hour)}}
	return conf
}

// TestConnectionLogin checks that no client is served under another client's login, whether it calls through the
// mesh, calls in plaintext, or calls an external service. It also checks that WebSockets outlive the maximum
// connection age.
func TestConnectionLogin(t *testing.T) {
	t.Parallel()
	p := newPKI(t)
	c := newControl(t, p)
	callee := loginConfig(newLoginApp(t))
	callee.MaxConnectionAge = shortAge
	orders := newProxy(t, p, c, callee)
	const externalHost = "intranet.example"
	external := newExternalServer(t, externalHost, windowsLogin())
	conf := xdstest.WebConfig()
	conf.Destinations = conf.Destinations[:1]
	conf.Destinations[0].Upgrades = []string{"websocket"}
	conf.Egress = []xds.Egress{{
		Service: "shop/intranet", Hosts: []string{externalHost}, Port: 443, Protocol: xds.HTTP, CA: external.ca,
		Rules: []xds.Rule{{Grant: "shop/intranet", Callers: xdstest.ByWeb()}},
	}}
	c.set("i-shop-web", append(endpoints(conf, orders.in.Address), external.endpoints(xds.ExternalCluster("shop/intranet", externalHost)))...)
	web := newProxy(t, p, c, conf)
	web.until(func() bool { return web.call(xdstest.OrdersHost, "GET", "/", false).body == "anonymous" })
	explicit := web.address(xds.EgressPort)
	webSocketWorks := newLoginClient(t, explicit, xdstest.OrdersHost).upgrade()

	separates := func(address, host string) {
		for _, credentials := range [][]string{
			{"Authorization: NTLM ada"},
			{"Authorization: negotiate ada"},
			{"Proxy-Authorization: nTLM\tada"},
			{"Authorization: Basic \xff", "Authorization: Negotiate ada\xff"},
		} {
			newLoginClient(t, address, host).expect("ada", credentials...) // a single leg, as with Kerberos
			newLoginClient(t, address, host).expect("anonymous")
		}
	}
	separates(explicit, xdstest.OrdersHost)
	separates(orders.address(8080), xdstest.OrdersHost)
	separates(explicit, externalHost)

	client := newLoginClient(t, explicit, xdstest.OrdersHost)
	if a := client.expect("challenged", "Authorization: NTLM start"); !strings.Contains(a.header.Get(xds.HintHeader), "perConnection") {
		t.Errorf("a rejected login has no hint: %+v", a)
	}
	if a := client.expect("ada", "Authorization: Negotiate ada"); a.header.Values(xds.HintHeader) != nil {
		t.Errorf("a successful login has a hint: %+v", a)
	}
	client = newLoginClient(t, explicit, externalHost)
	client.expect("challenged", "Authorization: NTLM start")
	newLoginClient(t, explicit, externalHost).expect("anonymous", "Authorization: NTLM finish")

	time.Sleep(shortAge + 6*time.Second) // includes the 5 s for which the callee drains a connection
	webSocketWorks()

	// The caller has not learned about the mode yet, so its clients still share a connection.
	callee.MaxConnectionAge, callee.Inbound[0].PerConnection = time.Hour, true
	orders.apply(orders.build(callee).All()...)
	web.until(func() bool { return web.call(xdstest.OrdersHost, "GET", "/", false).body == "anonymous" })
	separates(explicit, xdstest.OrdersHost)
}

// TestPerConnection checks that a login with several legs works and persists on every path to a port in
// per-connection mode, and that the callee still authorizes each request.
func TestPerConnection(t *testing.T) {
	t.Parallel()
	p := newPKI(t)
	c := newControl(t, p)
	callee := loginConfig(newLoginApp(t))
	callee.Inbound[0].PerConnection = true
	orders := newProxy(t, p, c, callee)
	conf := xdstest.WebConfig()
	conf.Destinations = conf.Destinations[:1]
	d := &conf.Destinations[0]
	d.PerConnection, d.Forwarded, d.Upgrades, d.PortNumber = true, true, []string{"websocket"}, dialedPort
	c.set("i-shop-web", xds.Endpoints(d.Cluster(), []xds.Endpoint{{Address: orders.in.Address, Port: 8080}}))
	web := newProxy(t, p, c, conf)
	m := interceptOwnAddress(web, conf)
	m.expect(withHost(xdstest.OrdersHost), "401")
	web.until(func() bool { // the health checks use HTTP/2
		n, err := web.Stat(t.Context(), "cluster."+d.Cluster()+".membership_healthy")
		return err == nil && n == 1
	})

	var clients []loginClient
	for _, address := range []string{m.dialed.String(), web.address(xds.EgressPort), orders.address(8080)} {
		client := newLoginClient(t, address, xdstest.OrdersHost)
		client.expect("challenged", "Authorization: NTLM start")
		other := newLoginClient(t, address, xdstest.OrdersHost)
		other.expect("anonymous")
		client.expect("ada", "Authorization: NTLM finish")
		other.expect("anonymous")
		clients = append(clients, client)
	}
	time.Sleep(1500 * time.Millisecond) // longer than the default mode keeps an idle application connection
	for _, client := range clients {
		client.expect("ada")
	}
	for _, client := range clients[:2] {
		if a := exchange(client, get("DELETE", xdstest.OrdersHost, "/")); a.status != http.StatusForbidden {
			t.Errorf("a request without a grant: got %+v", a)
		}
		newLoginClient(t, client.RemoteAddr().String(), xdstest.OrdersHost).upgrade()()
	}
	if n, err := web.Stat(t.Context(), "cluster."+d.Cluster()+".upstream_cx_http1_total"); err != nil || n != 3 {
		t.Errorf("the caller parsed the requests of %d connections (%v), want only the three on the explicit port", n, err)
	}

	callee.Inbound[0].Target = "127.0.0.1:1"
	orders.apply(orders.build(callee).All()...)
	var a answer
	web.until(func() bool {
		a = exchange(newLoginClient(t, m.dialed.String(), xdstest.OrdersHost), withHost(xdstest.OrdersHost))
		return a.status == http.StatusServiceUnavailable
	})
	if a.header.Get(xds.RetryHeader) != "" {
		t.Errorf("a header for proxies reached the client: %+v", a)
	}
}

// interceptOwnAddress makes a caller treat its own address as the virtual address of its first destination.
func interceptOwnAddress(web *proxy, conf *xds.Config) *dialedMesh {
	m := &dialedMesh{web: web, conf: conf, dialed: netip.MustParseAddrPort(web.address(dialedPort))}
	web.in.Features = xds.Features{InternalListeners: true, Intercepts: true, Transparent: true}
	conf.ByAddress, conf.Interception = true, xds.Interception{Mode: xds.InterceptAll, RefuseOthers: true}
	conf.Interception.Virtual, conf.Destinations[0].Number = rangeAround(m.dialed.Addr())
	m.apply()
	return m
}

// TestLoginWithoutSidecar checks that clients do not share a login at a pod that has no sidecar, and that a login with
// several legs works there in per-connection mode.
func TestLoginWithoutSidecar(t *testing.T) {
	t.Parallel()
	p := newPKI(t)
	c := newControl(t, p)
	pod := netip.MustParseAddrPort(newLoginApp(t))
	conf := xdstest.WebConfig()
	conf.Destinations = conf.Destinations[:1]
	d := &conf.Destinations[0]
	permits := []string{xds.PermitName(d.Service, d.PortNumber)}
	conf.Permits = []xds.Permit{{Name: permits[0], ID: d.ID, Port: d.Port}}
	c.set("i-shop-web", xds.NewAssignment(d.Cluster(), []xds.Endpoint{
		{Address: pod.Addr().String(), Port: uint32(pod.Port()), Permit: permits[0], Protocol: xds.HTTP},
	}).Filtered(xds.EndpointFilter{Permits: permits}).ForZone(""))
	web := newProxy(t, p, c, conf)
	web.apply(xds.WithPermits(xds.Gates(nil), permits))
	web.until(func() bool { return web.call(xdstest.OrdersHost, "GET", "/", false).body == "anonymous" })
	explicit := web.address(xds.EgressPort)
	for range 5 {
		newLoginClient(t, explicit, xdstest.OrdersHost).expect("ada", "Authorization: NTLM ada")
		newLoginClient(t, explicit, xdstest.OrdersHost).expect("anonymous")
	}

	d.PerConnection = true
	web.apply(web.build(conf).All()...)
	web.until(func() bool {
		client := newLoginClient(t, explicit, xdstest.OrdersHost)
		exchange(client, client.request("Authorization: NTLM start"))
		return exchange(client, client.request("Authorization: NTLM finish")).body == "ada"
	})
}
