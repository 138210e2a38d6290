package xds_test

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// echoSocket accepts every request as a WebSocket. It sends a line with the request's X-Key, and then echoes its input.
func echoSocket(w http.ResponseWriter, r *http.Request) {
	conn, rw, err := http.NewResponseController(w).Hijack()
	if err != nil {
		return
	}
	defer conn.Close()
	fmt.Fprintf(conn, "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\nkey=%s\n", r.Header.Get("X-Key"))
	_, _ = io.Copy(conn, rw)
}

// handshake asks for a WebSocket. It returns the server's first line, or else the status and the reason.
func handshake(conn net.Conn, host, path string) string {
	fmt.Fprintf(conn, "GET %s HTTP/1.1\r\nHost: %s\r\nX-Key: own\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n", path, host)
	r := bufio.NewReader(conn)
	resp, err := http.ReadResponse(r, nil)
	if err != nil {
		return err.Error()
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusSwitchingProtocols {
		return fmt.Sprint(resp.StatusCode, " ", resp.Header.Get(xds.ReasonHeader))
	}
	line, _ := r.ReadString('\n')
	return strings.TrimSpace(line)
}

// TestExternalWebSockets opens WebSockets on each path to the proxy, and checks that exactly those end that lose their grant.
func TestExternalWebSockets(t *testing.T) {
	t.Parallel()
	conf, servers := xdstest.WebConfig(), map[string]netip.AddrPort{}
	conf.Destinations, conf.TCPCalls, conf.ByAddress = nil, nil, true
	conf.Interception = xds.Interception{Mode: xds.InterceptAll, Virtual: "240.77.0.0/16"}
	rule := func(grant string, upgrades ...string) xds.Rule {
		return xds.Rule{Grant: "shop/" + grant, Callers: xds.Callers{IDs: []string{conf.ID}}, Paths: []xds.Path{{Value: "/" + grant, Kind: xds.Exact}}, Upgrades: upgrades}
	}
	for _, name := range []string{"api", "other"} {
		server := newExternalServer(t, name+".example", http.HandlerFunc(echoSocket))
		servers[xds.ExternalCluster("shop/"+name, name+".example")] = server.addr
		conf.Egress = append(conf.Egress, xds.Egress{
			Service: "shop/" + name, Hosts: []string{name + ".example"}, Port: 443, Protocol: xds.HTTP, CA: server.ca,
			Rules: []xds.Rule{rule("a", "websocket"), rule("b", "websocket"), rule("plain")},
		})
	}
	s := newClassifier(t, conf, false, servers)
	api := &s.conf.Egress[0]
	api.Credential, s.in.HoldsCredentials = &xds.Credential{Name: "shop/pay", Binding: "b", Type: xds.HeaderCredential, Header: "x-key"}, true
	s.c.set("i-shop-web", xds.CredentialSecret(paySecret, "1", []byte("secret")))
	s.update()

	direct := func() net.Conn { return s.connect(xds.EgressPort) }
	open := func(host, path, want string) (conns []net.Conn) {
		t.Helper()
		for _, dial := range []func() net.Conn{
			direct,
			func() net.Conn { return s.intercepted("203.0.113.1:80") },
			func() net.Conn { conn, _ := s.tunnel(host + ":80"); return conn },
		} {
			var conn net.Conn
			s.eventually("a WebSocket to "+host+path, want, func() string { conn = dial(); return handshake(conn, host, path) })
			conns = append(conns, conn)
		}
		return conns
	}
	wantOpen := func(when string, conns ...[]net.Conn) {
		t.Helper()
		for i, conn := range slices.Concat(conns...) {
			check(t, conn.SetDeadline(time.Now().Add(patience)))
			fmt.Fprintln(conn, "ping")
			if line, err := bufio.NewReader(conn).ReadString('\n'); line != "ping\n" {
				t.Errorf("%s, WebSocket %d returned %q, %v, want an echo", when, i, line, err)
			}
		}
	}
	wantEnded := func(when string, conns []net.Conn) {
		t.Helper()
		for i, conn := range conns {
			check(t, conn.SetDeadline(time.Now().Add(patience)))
			if _, err := io.ReadAll(conn); err != nil && !isClosed(err) {
				t.Errorf("%s, reading from the silent WebSocket %d: got %v, want its end", when, i, err)
			}
		}
	}
	// The update method removes no resources.
	change := func(edit func()) {
		before := s.build(s.conf)
		edit()
		s.update()
		after := s.build(s.conf)
		for _, r := range before.All() {
			if after.Get(r.Type, r.Name) == nil {
				s.c.remove("i-shop-web", r.Type, r.Name)
			}
		}
	}
	a, b, other := open("api.example", "/a", "key=secret"), open("api.example", "/b", "key=secret"), open("other.example", "/b", "key=own")
	s.eventually("a WebSocket under a grant without upgrades", "403 rbac_access_denied_matched_policy[default-deny]", func() string {
		return handshake(direct(), "api.example", "/plain")
	})
	wantAnswer(t, exchange(direct(), get("GET", "api.example", "/a")), 403, "default-deny")

	change(func() { api.Rules, api.MaxConnections = append(api.Rules, rule("c", "websocket")), 100 })
	c := open("api.example", "/c", "key=secret")
	wantOpen("after adding a grant", a, b, c, other)

	change(func() { api.Rules = api.Rules[1:] })
	wantEnded("after removing their grant", a)
	wantOpen("after removing another grant", b, c, other)

	change(func() { api.Blocks = []xds.Block{{Name: "shop/stop"}} })
	wantEnded("after a Block", slices.Concat(b, c))
	wantOpen("after a Block for another service", other)

	change(func() { api.Blocks = nil })
	wantOpen("after removing the Block", open("api.example", "/b", "key=secret"))
}
