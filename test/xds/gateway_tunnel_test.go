package xds_test

import (
	"bufio"
	"bytes"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/net/tunnelconn"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

func usersNamed(subjects ...string) *xds.Users {
	return &xds.Users{Provider: "one", Claims: []xds.Claim{{Path: []string{"sub"}, Kind: xds.StringClaim, Values: subjects}}}
}

const tunneledHost = "db.shop.mesh"

// commandApp is a TCP server that sends a greeting, and then follows the command in the client's first line:
//
//	echo   copy the input until the client closes its side
//	N      send the first N MiB of the payload and close
//	store  read until the client closes its side, and respond with everything that was read
type commandApp struct {
	target   string
	payload  []byte
	accepted atomic.Int64
}

func newCommandApp(t *testing.T, payloadSize int) *commandApp {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	t.Cleanup(func() { _ = l.Close() })
	a := &commandApp{target: l.Addr().String(), payload: make([]byte, payloadSize)}
	_, _ = rand.Read(a.payload)
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			a.accepted.Add(1)
			go a.serve(c)
		}
	}()
	return a
}

func (a *commandApp) serve(c net.Conn) {
	defer c.Close()
	_, _ = io.WriteString(c, "hello\n")
	r := bufio.NewReader(c)
	switch command, _ := r.ReadString('\n'); command {
	case "echo\n":
		_, _ = io.Copy(c, r)
	case "store\n":
		all, _ := io.ReadAll(r)
		_, _ = c.Write(all)
	default:
		n, _ := strconv.Atoi(strings.TrimSpace(command))
		_, _ = c.Write(a.payload[:n<<20])
	}
}

// tunneled is a real gateway in front of the real proxy of a workload with TCP ports.
type tunneled struct {
	t            *testing.T
	c            *control
	app          *commandApp
	db, gateway  *proxy
	idp, servers signer
	counts       *counts
}

// newTunneled starts a callee whose ports "pg" and "greeter" allow any workload, and a gateway. No grant names the
// gateway yet.
func newTunneled(t *testing.T, current bool) *tunneled {
	t.Helper()
	p := newPKI(t)
	m := &tunneled{t: t, c: newControl(t, p), app: newCommandApp(t, 18<<20), idp: newSigner(t, "one"), servers: newSigner(t, "login")}
	m.c.transparent = current
	if current {
		m.counts = m.c.countTraffic()
	}
	db := &xds.Config{
		TrustDomain: td, Workload: "shop/db", ID: id("shop/db"), MaxConnectionAge: time.Hour,
		Providers: []xds.Provider{xdstest.Provider("one", m.idp.jwks())}, LoginKeys: m.servers.jwks(),
	}
	gateway := *db
	gateway.Workload, gateway.ID = xdstest.PublicGateway, id(xdstest.PublicGateway)
	const login = "login.corp.example"
	ingress := &xds.GatewayIngress{
		Ports:        []xds.PublicPort{{Port: 8443}},
		Certificates: []xds.PublicCertificate{{Name: "acme/" + login, Port: 8443, Hosts: []string{login}, Ready: true}},
		Login:        &xds.GatewayLogin{Provider: "one", PublicHost: xds.PublicHost{Host: login, Port: 8443, PublicPort: 8443}},
	}
	gateway.Gateway = &xds.Gateway{Ingress: ingress}
	for _, in := range []xds.Inbound{{Name: "pg", Port: 5432}, {Name: "greeter", Port: 7000, ServerFirst: true}} {
		in.Protocol, in.Target = xds.TCP, m.app.target
		in.Gate, in.Rules = []xds.GateEntry{{ID: id("shop/web"), Key: "zt.web"}}, []xds.Rule{{Grant: "shop/any", Callers: xds.Callers{Any: true}}}
		db.Inbound = append(db.Inbound, in)
		gateway.Destinations = append(gateway.Destinations, xds.Destination{
			Service: "shop/db", Port: in.Name, ID: db.ID, Protocol: xds.TCP, Host: tunneledHost, PortNumber: in.Port, ServerFirst: in.ServerFirst,
		})
		ingress.Tunnels = append(ingress.Tunnels, xds.Tunnel{Service: "shop/db", Port: in.Name})
	}
	gateway.Destinations = append(gateway.Destinations, xds.Destination{Service: "shop/idle", Port: "ssh", ID: id("shop/idle"), Protocol: xds.TCP, Host: "idle.shop.mesh", PortNumber: 22})
	ingress.Tunnels = append(ingress.Tunnels, xds.Tunnel{Service: "shop/idle", Port: "ssh", Anonymous: true})

	m.c.set("i-shop-db", xds.Peers(db, "greeter", p.bundle()))
	m.db = newProxy(t, p, m.c, db)
	m.c.set("i-edge-public", endpoints(&gateway, m.db.in.Address)...)
	m.c.set("i-edge-public", xds.Endpoints(xds.ClusterName("shop/idle", "ssh"), nil), publicSecret(t, "acme/"+login, 1))
	m.gateway = newProxy(t, p, m.c, &gateway)
	m.gateway.apply(xds.EndedLogins(xdstest.PublicGateway, nil))
	return m
}

// grant lets alice and mallory open tunnels to both ports, but blocks mallory.
func (m *tunneled) grant() {
	for i := range m.db.conf.Inbound {
		in := &m.db.conf.Inbound[i]
		xdstest.AddGatewayAccess(in, xdstest.PublicGateway, tunneledHost)
		in.TunnelRules = []xds.Rule{{Grant: "shop/dba", Callers: xdstest.CallersNamed(xdstest.PublicGateway), Conditions: xds.Conditions{
			Users: usersNamed("alice", "mallory"), Until: time.Now().Add(time.Hour),
		}}}
		in.TunnelBlocks = []xds.Block{{Name: "shop/mallory", Users: usersNamed("mallory")}}
		in.Shadow = &xds.Shadow{Rules: []xds.Rule{{Grant: "shop/new", Callers: xdstest.CallersNamed(xdstest.PublicGateway), Conditions: xds.Conditions{Users: usersNamed("bob")}}}}
	}
	m.update()
	for _, authority := range []string{tunneledHost + ":5432", tunneledHost + ":7000"} {
		m.db.until(func() bool {
			conn, err := m.open(authority, m.as("alice")...)
			return err == nil && conn.Close() == nil
		})
	}
}

func (m *tunneled) update() {
	m.db.apply(append(m.db.build(m.db.conf).All(), xds.Peers(m.db.conf, "greeter", m.db.p.bundle()))...)
}

// as returns the header that logs a user in.
func (m *tunneled) as(user string) []string {
	return []string{logintoken.Header, m.servers.loginFor(m.t, xdstest.PublicGateway, tunneledHost, "sub", user)}
}

func (m *tunneled) dialGateway(protocol string) (net.Conn, error) {
	conf := &tls.Config{InsecureSkipVerify: true, ServerName: "login.corp.example", NextProtos: []string{protocol}, MinVersion: tls.VersionTLS13}
	conn, err := (&tls.Dialer{Config: conf}).DialContext(m.t.Context(), "tcp", m.gateway.address(8443))
	if err != nil {
		return nil, err
	}
	m.t.Cleanup(func() { _ = conn.Close() })
	return conn, conn.SetDeadline(time.Now().Add(patience))
}

// open opens a tunnel through the gateway. The headers are pairs of names and values.
func (m *tunneled) open(authority string, headers ...string) (*tunnelconn.Conn, error) {
	conn, err := m.dialGateway("h2")
	if err != nil {
		return nil, err
	}
	header := http.Header{}
	for i := 0; i < len(headers); i += 2 {
		header.Add(headers[i], headers[i+1])
	}
	return tunnelconn.Open(m.t.Context(), conn, authority, header)
}

// start opens a tunnel for alice, reads the greeting and sends a command.
func (m *tunneled) start(command string) *tunnelconn.Conn {
	m.t.Helper()
	conn, err := m.open(tunneledHost+":5432", m.as("alice")...)
	check(m.t, err)
	check(m.t, expectText(conn, "", "hello\n"))
	check(m.t, expectText(conn, command+"\n", ""))
	return conn
}

// expectText sends a text and reads the expected response.
func expectText(conn io.ReadWriter, send, want string) error {
	if _, err := io.WriteString(conn, send); err != nil {
		return err
	}
	got := make([]byte, len(want))
	if _, err := io.ReadFull(conn, got); err != nil {
		return err
	}
	if string(got) != want {
		return errors.New("received " + string(got))
	}
	return nil
}

// TestEdgeTunnels checks who can open a tunnel, and that tunnels and ordinary connections leave each other alone.
func TestEdgeTunnels(t *testing.T) {
	t.Parallel()
	m := newTunneled(t, true)
	var ordinary net.Conn
	m.db.until(func() bool {
		conn, err := m.db.dial(5432, m.db.p.svid(t, id("shop/web")))
		ordinary = conn
		return err == nil && expectText(conn, "echo\n", "hello\n") == nil
	})
	defer ordinary.Close()
	listeners := (*m.db.build(m.db.conf))[xds.ListenerType]
	m.grant()
	for name, l := range (*m.db.build(m.db.conf))[xds.ListenerType] {
		if l.Version != listeners[name].Version {
			t.Errorf("the first grant for a gateway drains the listener %s", name)
		}
	}

	accepted := func() int64 { // the application accepts connections in order
		check(t, m.start("echo").Close())
		return m.app.accepted.Load()
	}
	before := accepted()
	alice, pg := m.as("alice"), tunneledHost+":5432"
	var decision string
	for _, tt := range []struct {
		name, authority string
		headers         []string
		status          int
		problem         string
	}{
		{"no token", pg, nil, 401, ""},
		{"token for another service", pg, []string{logintoken.Header, m.servers.loginFor(t, xdstest.PublicGateway, "idle.shop.mesh")}, 401, ""},
		{"blocked", pg, m.as("mallory"), 403, ""},
		{"only a shadow rule", tunneledHost + ":7000", m.as("bob"), 403, ""},
		{"unknown service", "other.shop.mesh:5432", alice, 404, xds.TunnelUnknownService},
		{"unknown port", tunneledHost + ":1", alice, 404, xds.TunnelUnknownPort + "greeter=7000,pg=5432"},
		{"unknown port name", "idle.shop.mesh:0", []string{xds.TunnelPortHeader, "pg"}, 404, xds.TunnelUnknownPort + "ssh=22"},
		{"several ports", tunneledHost + ":0", alice, 404, xds.TunnelSeveralPorts + "greeter=7000,pg=5432"},
		{"no instance", "idle.shop.mesh:0", nil, 503, ""},
		{"unknown instance", pg, append(m.as("alice"), xds.TunnelInstanceHeader, strings.Repeat("0", 32)), 503, ""},
		{"name of an instance", pg, append(m.as("alice"), xds.TunnelInstanceHeader, "db-1"), 404, xds.TunnelUnknownInstance},
		{"empty selection", pg, append(m.as("alice"), xds.TunnelInstanceHeader, ""), 404, xds.TunnelUnknownInstance},
		{"instance without a token", pg, []string{xds.TunnelInstanceHeader, strings.Repeat("0", 32)}, 401, ""},
	} {
		_, err := m.open(tt.authority, tt.headers...)
		var got *tunnelconn.RejectedError
		if !errors.As(err, &got) || got.Status != tt.status || got.Header.Get(xds.TunnelErrorHeader)+got.Header.Get(xds.TunnelPortsHeader) != tt.problem {
			t.Errorf("%s: got %v %+v, want %d %s", tt.name, err, got, tt.status, tt.problem)
		} else if tt.status == 403 {
			decision = got.Header.Get(xds.DecisionHeader)
		}
	}
	// Neither chain admits the callers of the other, and the callee verifies a gateway's tokens itself.
	post := func(token string) string {
		return "POST /.well-known/ztmesh/tunnel HTTP/1.1\r\nHost: " + pg + "\r\nTransfer-Encoding: chunked\r\n" + logintoken.Header + ": " + token + "\r\n\r\n"
	}
	for _, port := range []uint32{5432, 7000} {
		for _, tt := range []struct {
			caller, protocol, token string
			status                  int
		}{
			{xdstest.PublicGateway, "http/1.1", alice[1], 0},
			{"shop/web", "ztmesh-tunnel", alice[1], 0},
			{xdstest.PublicGateway, "ztmesh-tunnel", m.idp.loginFor(t, xdstest.PublicGateway, tunneledHost), 401},
			{xdstest.PublicGateway, "ztmesh-tunnel", m.servers.loginFor(t, xdstest.OtherGateway, tunneledHost), 403},
		} {
			if conn, err := m.db.dial(port, m.db.p.svid(t, id(tt.caller)), tt.protocol); err == nil {
				if got := exchange(conn, post(tt.token)); got.status != tt.status {
					t.Errorf("%s with %s on port %d: got %+v, want %d", tt.caller, tt.protocol, port, got, tt.status)
				}
				_ = conn.Close()
			}
		}
	}
	if got := accepted() - before - 1; got != 0 {
		t.Errorf("the application accepted %d connections that were denied", got)
	}

	for authority, headers := range map[string][]string{
		tunneledHost + ":0": append(m.as("alice"), xds.TunnelPortHeader, "greeter", "content-length", "0"),
		pg:                  {"authorization", "Bearer " + m.idp.token(t, claims(), nil)},
	} {
		conn, err := m.open(authority, headers...)
		check(t, err)
		check(t, expectText(conn, "echo\nx", "hello\nx"))
		check(t, conn.Close())
	}

	http1, err := m.dialGateway("http/1.1") // as curl and nc do
	check(t, err)
	check(t, expectText(http1, "CONNECT "+pg+" HTTP/1.1\r\nHost: "+pg+"\r\n"+strings.Join(alice, ": ")+"\r\n\r\n", "HTTP/1.1 200 OK\r\n"))
	for r, line := bufio.NewReader(http1), ""; line != "hello\n"; {
		line, err = r.ReadString('\n')
		check(t, err)
	}
	check(t, expectText(http1, "echo\nx", "x"))

	m.awaitDecision(xds.Logged{ID: decision, Always: true, Tunnel: true, Provider: "one", Subject: "bob", Stated: "rbac_access_denied_matched_policy[default-deny]"}, "default-deny", "grant:shop/new")
	m.awaitDecision(xds.Logged{Always: true, Tunnel: true, Provider: "one", Subject: "alice"}, "grant:shop/dba", "default-deny")
	m.db.until(func() bool {
		totals := m.counts.totals()
		const greeter = "edge/public > greeter grant:shop/dba tcp success"
		return totals[greeter] >= 2 && totals[greeter+" sent"] == 6 && totals["edge/public > pg block:shop/mallory tcp denied"] == 1
	})

	m.gateway.until(func() bool {
		healthy, err := m.gateway.Stat(t.Context(), "cluster.svc/shop/db/pg.membership_healthy")
		return err == nil && healthy == 1
	})

	// Closing the gateway's gate ends its tunnels and nothing else.
	open := m.start("echo")
	m.db.apply(xds.Gates([]string{"zt." + xdstest.PublicGateway}))
	m.db.until(func() bool { return expectText(open, "x", "x") != nil })
	check(t, expectText(ordinary, "x", "x"))
}

// awaitDecision waits until the callee has logged a tunnel with the given details and results.
func (m *tunneled) awaitDecision(want xds.Logged, enforced, shadow string) {
	m.t.Helper()
	m.db.until(func() bool {
		m.c.mu.Lock()
		defer m.c.mu.Unlock()
		for _, e := range m.c.logs {
			if xds.ReadLogged(e) == want && xds.LoggedMethod(e) == "CONNECT" && e.GetRequest().GetPath() == "" &&
				result(e, "zt_enforced_effective_policy_id") == enforced && result(e, "zt_shadow_effective_policy_id") == shadow {
				return true
			}
		}
		return false
	})
}

// TestEdgeTunnelData checks that a tunnel passes a half-close, loses no data and outlives the maximum connection age.
// The callee has the features of a released agent.
func TestEdgeTunnelData(t *testing.T) {
	t.Parallel()
	m := newTunneled(t, false)
	m.db.in.CutsSilent, m.db.conf.MaxConnectionAge = true, time.Second
	m.grant()

	// The application closes first. Depending on the size, the end of the data waits in a different buffer on the path.
	stalled := map[int]io.Reader{}
	for _, size := range []int{3, 5, 7, 8, 9, 18} {
		stalled[size] = m.start(strconv.Itoa(size))
	}
	idle := m.start("echo")
	time.Sleep(2500 * time.Millisecond) // longer than Envoy's default delayed_close_timeout
	for size, r := range stalled {
		if got, err := io.ReadAll(r); err != nil || !bytes.Equal(got, m.app.payload[:size<<20]) {
			t.Errorf("a slow reader received %d of %d bytes: %v", len(got), size<<20, err)
		}
	}
	check(t, expectText(idle, "x", "x"))

	// The client closes first.
	conn, upload := m.start("store"), m.app.payload[:5<<20]
	_, err := conn.Write(upload)
	check(t, errors.Join(err, conn.CloseWrite()))
	if got, err := io.ReadAll(conn); err != nil || !bytes.Equal(got, upload) {
		t.Errorf("after a half-close, the client received %d of %d bytes: %v", len(got), len(upload), err)
	}

	// An interruption must not look like the end of the data.
	check(t, m.db.Stop(patience))
	if _, err := io.ReadAll(idle); !errors.Is(err, tunnelconn.ErrReset) {
		t.Errorf("after the callee stopped, reading returned %v", err)
	}
	if log := m.gateway.Log() + m.db.Log(); strings.Contains(log, "eyJ") {
		t.Errorf("a log contains a token:\n%s", log)
	}
}
