package xds_test

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	nobodyAddress = "240.77.0.1"
	sslRequest    = "\x00\x00\x00\x08\x04\xd2\x16\x2f" // the start of a PostgreSQL connection
)

// classifiedServices returns a configuration with every kind of external service, and the servers behind its clusters. The
// connections of a service reach a server that responds with the service's name.
func classifiedServices(t *testing.T) (*xds.Config, map[string]netip.AddrPort) {
	t.Helper()
	conf := xdstest.WebConfig()
	conf.Destinations, conf.TCPCalls, conf.ByAddress = nil, nil, true
	conf.Interception = xds.Interception{Mode: xds.InterceptAll, RefuseOthers: true, Virtual: "240.77.0.0/16"}
	callers := xds.Callers{IDs: []string{conf.ID}}
	read := []xds.Rule{{Grant: "shop/read", Callers: callers, Methods: []string{"GET"}}}
	pay, files, foreign := newExternalServer(t, "pay.example", echo()), newExternalServer(t, "files.example", echo()), newExternalServer(t, "foreign.example", echo())
	tcp := func(name string, port uint32) xds.Egress {
		return xds.Egress{Service: "shop/" + name, Hosts: []string{name + ".example"}, Port: port, Protocol: xds.TCP, Passthrough: true, ConnectionGrant: "shop/all"}
	}
	mysql, blocked := tcp("mysql", 3306), tcp("blocked", 443)
	mysql.ServerFirst, blocked.Blocks = true, []xds.Block{{Name: "shop/stop"}}
	conf.Egress = []xds.Egress{
		tcp("db", 5432), mysql, blocked,
		{Service: "shop/pay", Hosts: []string{"pay.example"}, Port: 443, Protocol: xds.HTTP, CA: pay.ca, Rules: read},
		{Service: "shop/files", Hosts: []string{"files.example"}, Port: 443, Protocol: xds.HTTP, CA: files.ca, Rules: read, Passthrough: true, ConnectionGrant: "shop/all"},
		{Service: "other/x", Hosts: []string{"foreign.example"}, Port: 443, Protocol: xds.HTTP, CA: foreign.ca, Rules: read, Passthrough: true, ConnectionGrant: "other/all", ExplicitOnly: true},
	}
	conf.UngrantedEgress = []xds.Egress{
		{Service: "shop/secret", Hosts: []string{"*.secret.example"}, Port: 443},
		{Service: "shop/vault", Addresses: []string{"198.51.100.0/24"}, Port: 8200, Protocol: xds.TCP},
	}
	named := func(name string) netip.AddrPort { return newNamedServer(t, name, "127.0.0.1:0", name == "mysql") }
	return conf, map[string]netip.AddrPort{
		"ext/shop/db/db.example": named("db"), "ext/shop/mysql/mysql.example": named("mysql"), "ext/shop/blocked/blocked.example": named("blocked"),
		"ext/shop/pay/pay.example": pay.addr, "ext/shop/files/files.example": files.addr, "ext/shop/files/files.example+raw": named("files"),
		"ext/other/x/foreign.example": foreign.addr, "ext/other/x/foreign.example+raw": named("foreign"),
	}
}

// TestSortRefusing checks intercepted calls and tunnels of a workload that refuses other destinations.
func TestSortRefusing(t *testing.T) {
	t.Parallel()
	conf, servers := classifiedServices(t)
	addRequestServices(t, conf, servers)
	s := newClassifier(t, conf, false, servers)
	s.resolve("192.0.2.5:5432", "db.example", "[2001:db8::5]:5432", "db.example", "192.0.2.6:3306", "mysql.example",
		"192.0.2.7:443", "files.example", "192.0.2.8:80", "pay.example")
	s.eventually("the dialed names", "mysql", func() string { return reached(s.intercepted("192.0.2.6:3306")) })
	hello := func(sni string) []byte { return clientHello(t, sni) }

	// The inspection of this connection must outlast that of a connection that sends nothing.
	delayed, delayedWrong := s.intercepted("192.0.2.99:443"), s.intercepted("192.0.2.5:5432")
	if got := reached(s.intercepted("192.0.2.99:22")); got != "closed" {
		t.Errorf("a silent connection to another destination: %s", got)
	}
	if got := reached(delayed, slices.Collect(slices.Chunk(hello("files.example"), 100))...); got != "files" {
		t.Errorf("a delayed ClientHello in pieces: %s", got)
	}
	if got := reached(delayedWrong, hello("evil.example")); got != "closed" {
		t.Errorf("a delayed ClientHello with another SNI: %s", got)
	}

	for _, tt := range []struct {
		dialed     string
		data       []byte
		want, logs string
	}{
		{"192.0.2.99:443", hello("files.example"), "files", "grant shop/files files.example:443 tls"},
		{"[2001:db8::99]:443", hello("FILES.example."), "files", ""},
		{"192.0.2.99:8443", hello("files.example"), "closed", "refused  files.example:8443 tls"},
		{"192.0.2.99:443", hello("files.example.."), "closed", ""},
		{"192.0.2.99:443", hello("pay.example"), "closed", "not-inspectable shop/pay pay.example:443 tls"},
		{"192.0.2.99:443", hello("blocked.example"), "closed", "block shop/blocked blocked.example:443 tls"},
		{"192.0.2.99:443", hello("foreign.example"), "closed", "not-accepted other/x foreign.example:443 tls"},
		{"192.0.2.99:443", hello("a.b.secret.example"), "closed", "no-grant shop/secret a.b.secret.example:443 tls"},
		{"192.0.2.7:443", hello("cdn.example"), "closed", "refused  cdn.example:443 tls"},
		{"192.0.2.7:443", hello(""), "closed", "not-inspectable shop/files files.example:443 tls"},
		{"192.0.2.7:443", []byte(sslRequest), "closed", ""},
		{"192.0.2.5:5432", []byte(sslRequest), "db", "grant shop/db db.example:5432 tcp"},
		{"[2001:db8::5]:5432", hello("db.example"), "db", ""},
		{"192.0.2.5:5432", hello(""), "db", ""},
		{"192.0.2.5:5432", hello("db.example/\xff"), "closed", ""},
		{"192.0.2.99:5432", []byte(sslRequest), "closed", "refused  192.0.2.99:5432 tcp"},
		{"198.51.100.3:8200", []byte(sslRequest), "closed", "no-grant shop/vault 198.51.100.3:8200 tcp"},
		{nobodyAddress + ":443", hello("files.example"), "files", ""},
		{nobodyAddress + ":443", hello("other.example"), "closed", ""},
		{nobodyAddress + ":5432", []byte(sslRequest), "db", ""},
		{nobodyAddress + ":3306", nil, "mysql", ""},
	} {
		if got := reached(s.intercepted(tt.dialed), tt.data); got != tt.want {
			t.Errorf("%s, %d bytes (%s): reached %s, want %s", tt.dialed, len(tt.data), tt.logs, got, tt.want)
		}
		if tt.logs != "" {
			s.awaitRecord(tt.logs)
		}
	}

	const deniedByRules = "403 rbac_access_denied_matched_policy[default-deny]"
	// Each row dials when its turn comes, because the proxy closes a connection that is silent for a second on some ports.
	dial := func(address string) func() net.Conn { return func() net.Conn { return s.intercepted(address) } }
	kept := sync.OnceValue(dial("192.0.2.8:80"))
	for _, tt := range []struct {
		conn          func() net.Conn
		request, want string
	}{
		{kept, get("GET", "pay.example", "/a"), "GET /a host=pay.example"},
		{kept, get("POST", "pay.example", "/a"), deniedByRules},
		{kept, get("GET", "other.example", "/a"), "403 no-grant"},
		{kept, get("GET", "x.secret.example", "/a"), "403 no-grant"},
		{kept, get("GET", "foreign.example", "/a"), "403 rbac_access_denied_matched_policy[not-accepted]"},
		{kept, get("GET", "Files.example.:80", "/a"), "GET /a host=files.example"},
		{kept, "GET /a HTTP/1.1\r\nHost: pay.example\r\nConnection: Upgrade\r\nUpgrade: TLS/1.2\r\n\r\n", "GET /a host=pay.example"},
		{kept, get("GET", "pay.example", "/b"), "GET /b host=pay.example"},
		{dial("192.0.2.8:80"), withoutHost, "GET / host=pay.example"},
		{dial("192.0.2.99:443"), get("GET", "pay.example:443", "/"), "GET / host=pay.example"},
		{dial("192.0.2.99:8080"), get("GET", "pay.example:8080", "/"), "403 no-grant"},
		{dial(nobodyAddress + ":80"), get("GET", "pay.example", "/"), "GET / host=pay.example"},
		{dial(nobodyAddress + ":443"), get("GET", "pay.example:443", "/"), "GET / host=pay.example"},
		{func() net.Conn { return s.connect(xds.EgressPort) }, get("GET", "pay.example", "https://pay.example/a"), "GET /a host=pay.example"},
	} {
		if got := exchange(tt.conn(), tt.request).outcome(); got != tt.want {
			t.Errorf("%q: got %q, want %q", tt.request, got, tt.want)
		}
	}
	s.awaitRecord("refused  other.example:80 http")
	s.awaitRecord("no-grant shop/secret x.secret.example:80 http")

	h2c := &http.Transport{Protocols: &http.Protocols{}, DialContext: func(context.Context, string, string) (net.Conn, error) { return s.intercepted("192.0.2.99:80"), nil }}
	h2c.Protocols.SetUnencryptedHTTP2(true)
	resp, err := (&http.Client{Transport: h2c}).Get("http://pay.example/")
	check(t, err)
	if resp.Body.Close(); resp.StatusCode != http.StatusOK {
		t.Errorf("HTTP/2 without TLS: %s", resp.Status)
	}

	checkGRPC(t, s, "192.0.2.99:80", "rpc.example")
	checkGRPC(t, s, "192.0.2.99:443", "rpc.example:443")
	checkSharedHost(t, s)
	checkTunnels(t, s)
	checkDownloads(t, s)
	checkClassifierUpdates(t, s)
}

// addRequestServices adds a gRPC service, and three HTTP services that share a host. The latter respond with their port.
func addRequestServices(t *testing.T, conf *xds.Config, servers map[string]netip.AddrPort) {
	t.Helper()
	rules := []xds.Rule{{Grant: "shop/all", Callers: xds.Callers{IDs: []string{conf.ID}}}}
	rpc := newExternalServer(t, "rpc.example", healthServer())
	conf.Egress = append(conf.Egress, xds.Egress{Service: "shop/rpc", Hosts: []string{"rpc.example"}, Port: 443, Protocol: xds.GRPC, CA: rpc.ca, Rules: rules})
	servers["ext/shop/rpc/rpc.example"] = rpc.addr
	for _, port := range []uint32{80, 443, 8444} {
		e := xds.Egress{Service: fmt.Sprint("shop/www", port), Hosts: []string{"www.example"}, Port: port, Protocol: xds.HTTP, Plaintext: true, Rules: rules}
		conf.Egress = append(conf.Egress, e)
		servers["ext/"+e.Service+"/www.example"] = newPlainServer(t, "127.0.0.1:0", http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, port) }))
	}
}

// checkSharedHost checks that a listed port selects its own service, whatever port the Host has.
func checkSharedHost(t *testing.T, s *classifier) {
	t.Helper()
	for _, address := range []string{"192.0.2.99", nobodyAddress} {
		for _, port := range []string{"80", "443", "8444"} {
			for _, host := range []string{"www.example", "WWW.example.:80", "www.example:443", "www.example:9"} {
				if got := exchange(s.intercepted(address+":"+port), get("GET", host, "/")).outcome(); got != port {
					t.Errorf("%s at %s:%s reached %s", host, address, port, got)
				}
			}
		}
	}
	for _, tt := range []struct{ host, target, want string }{
		{"www.example", "/", "80"},
		{"www.example", "http://www.example/", "80"},
		{"www.example", "https://www.example/", "443"},
		{"www.example:443", "/", "443"},
		{"www.example:8444", "/", "8444"},
		{"www.example:15001", "/", "443"},
	} {
		if got := exchange(s.connect(xds.EgressPort), get("GET", tt.host, tt.target)).outcome(); got != tt.want {
			t.Errorf("%s with the Host %s reached %s, want %s", tt.target, tt.host, got, tt.want)
		}
	}
}

// checkGRPC checks that intercepted gRPC calls receive their messages and their status, which is in the trailers.
func checkGRPC(t *testing.T, s *classifier, dialed, authority string) {
	t.Helper()
	conns := make(chan net.Conn, 1)
	conns <- s.intercepted(dialed)
	close(conns)
	conn, err := grpc.NewClient("passthrough:///"+authority, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
			if c, ok := <-conns; ok {
				return c, nil
			}
			return nil, net.ErrClosed
		}))
	check(t, err)
	defer conn.Close()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	client := healthv1.NewHealthClient(conn)
	if reply, err := client.Check(ctx, &healthv1.HealthCheckRequest{}); reply.GetStatus() != healthv1.HealthCheckResponse_SERVING {
		t.Errorf("a gRPC call to %s: %v, %v", authority, reply, err)
	}
	if _, err := client.Check(ctx, &healthv1.HealthCheckRequest{Service: "missing"}); status.Code(err) != codes.NotFound {
		t.Errorf("a failing gRPC call to %s: %v", authority, err)
	}
	stream, err := client.Watch(ctx, &healthv1.HealthCheckRequest{})
	check(t, err)
	if _, err := stream.Recv(); err != nil {
		t.Errorf("a gRPC stream from %s: %v", authority, err)
	}
}

func checkTunnels(t *testing.T, s *classifier) {
	t.Helper()
	for _, tt := range []struct {
		authority string
		data      []byte
		want      string
	}{
		{"files.example:443", clientHello(t, "files.example"), "files"},
		{"FILES.example.:443", clientHello(t, "files.example"), "files"},
		{"files.example:443", clientHello(t, "foreign.example"), "closed"},
		{"files.example:443", clientHello(t, ""), "closed"},
		{"foreign.example:443", nil, "403 rbac_access_denied_matched_policy[not-accepted]: the service other/x accepts no tunnels"},
		{"db.example:5432", []byte(sslRequest), "db"},
		{"db.example:5432", clientHello(t, "files.example"), "closed"},
		{"mysql.example:3306", nil, "mysql"},
		{"pay.example:80", []byte(get("GET", "pay.example", "/")), "HTTP/1.1 200 OK"},
		{"pay.example:80", []byte(get("PUT", "pay.example", "/")), "HTTP/1.1 403 Forbidden"},
		{"pay.example:80", clientHello(t, "pay.example"), "closed"},
		{"pay.example:80", []byte(get("GET", "foreign.example", "/")), "HTTP/1.1 403 Forbidden"},
		{"pay.example:443", nil, "403 not-inspectable: the proxy cannot inspect a tunnel to pay.example:443, and the service shop/pay"},
		{"blocked.example:443", nil, "403 rbac_access_denied_matched_policy[block:shop/stop]: a Block denies the calls to shop/blocked"},
		{"db.example:5433", nil, "403 no-grant: no grant lets shop/web call this"},
		{"a.secret.example:443", nil, "403 no-grant: no grant"},
		{"198.51.100.3:8200", nil, "403 no-grant: no grant"},
		{"other.example:443", nil, "403 no-grant: no grant"},
	} {
		conn, denial := s.tunnel(tt.authority)
		got := denial.outcome() + ": " + denial.body
		if conn != nil {
			got = reached(conn, tt.data)
		}
		if !strings.HasPrefix(got, tt.want) {
			t.Errorf("a tunnel to %s with %d bytes: got %q, want %q", tt.authority, len(tt.data), got, tt.want)
		}
	}
	s.awaitRecord("sni-mismatch shop/db db.example:5432 tls")
	s.awaitRecord("not-inspectable shop/pay pay.example:443 http")
	for _, want := range []string{
		"> shop/db external grant:shop/all tcp success", "> shop/db external sni-mismatch tcp denied",
		"> shop/blocked external block:shop/stop tcp denied", "> shop/pay external not-inspectable 403 denied",
	} {
		s.eventually("the counts", want, func() string {
			totals := s.counts.totals()
			if totals[want] > 0 {
				return want
			}
			return fmt.Sprint(totals)
		})
	}
}

// checkDownloads checks that a client receives all data although the server closes its connection long before.
func checkDownloads(t *testing.T, s *classifier) {
	t.Helper()
	const size = 6 << 20 // more than the buffers of one hop
	server := newRawServer(t, "127.0.0.1:0", func(conn net.Conn) { _, _ = conn.Write(append([]byte("file\n"), make([]byte, size)...)) })
	s.apply(xds.Endpoints("ext/shop/mysql/mysql.example", []xds.Endpoint{{Address: server.Addr().String(), Port: uint32(server.Port())}}))
	s.eventually("the new server", "file", func() string {
		conn := s.intercepted("192.0.2.6:3306")
		defer conn.Close()
		return reached(conn)
	})
	tunneled, _ := s.tunnel("mysql.example:3306")
	for _, conn := range []net.Conn{s.intercepted("192.0.2.6:3306"), tunneled} {
		if data, err := io.ReadAll(conn); err != nil || len(data) != len("file\n")+size {
			t.Errorf("received %d bytes: %v", len(data), err)
		}
	}
}

// checkClassifierUpdates checks that an update keeps open connections, and that the agent learns which ones to terminate.
func checkClassifierUpdates(t *testing.T, s *classifier) {
	t.Helper()
	intercepted := s.intercepted("192.0.2.5:5432")
	tunneled, _ := s.tunnel("db.example:5432")
	for _, conn := range []net.Conn{intercepted, tunneled} {
		fmt.Fprint(conn, sslRequest)
		_, err := io.ReadFull(conn, make([]byte, len("db\n"+sslRequest)))
		check(t, err)
		s.awaitOpenCall(conn, "shop/db")
	}

	before := (*s.build(s.conf))[xds.ListenerType]
	s.conf.Egress[1].IdleTimeout, s.conf.Egress[4].ConnectionGrant, s.conf.UngrantedEgress, s.conf.ByAddress = time.Millisecond, "", nil, false
	s.update()
	s.eventually("a grant with methods", "closed", func() string { return reached(s.intercepted("192.0.2.7:443"), clientHello(t, "files.example")) })
	if _, err := io.ReadAll(s.intercepted("192.0.2.6:3306")); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Error("the idle timeout did not close a connection")
	}
	built := s.build(s.conf)
	for name, l := range (*built)[xds.ListenerType] {
		if before[name] == nil || before[name].Version != l.Version {
			t.Errorf("the update changed the listener %s", name)
		}
	}
	for _, conn := range []net.Conn{intercepted, tunneled} {
		if got := reached(conn, []byte("open\n")); got != "open" {
			t.Errorf("an open connection after the update: %s", got)
		}
	}
	open, ok := xds.ReadOpenServices(built.Get(xds.RouteType, xds.OutboundHTTP).Any())
	if want := []string{"other/x", "shop/db", "shop/mysql"}; !ok || !slices.Equal(open, want) {
		t.Errorf("connections may stay open to %v, want %v", open, want)
	}
}

// TestSortPassing checks a pod that passes other destinations.
func TestSortPassing(t *testing.T) {
	t.Parallel()
	conf, servers := classifiedServices(t)
	conf.Interception.RefuseOthers = false
	other := loopback(t)
	// The services use the ports of these servers, which cannot have privileged ports.
	raw := newNamedServer(t, "other", other+":0", false)
	greeting := newNamedServer(t, "greeting", other+":0", true)
	web := newRawServer(t, other+":0", echoRequests)
	port := uint32(raw.Port())
	conf.Egress[0].Port = uint32(greeting.Port())
	for _, e := range []*xds.Egress{&conf.Egress[2], &conf.Egress[3], &conf.Egress[4], &conf.Egress[5], &conf.UngrantedEgress[0]} {
		e.Port = port
	}
	rpc := newPlainServer(t, other+":0", healthServer())
	joined := newPlainServer(t, other+":0", http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/closed":
			panic(http.ErrAbortHandler)
		case "/denied":
			w.Header().Set(xds.ReasonHeader, "intercepts")
		}
		w.WriteHeader(http.StatusForbidden)
	}))
	conf.Egress[3].Ports = []uint32{port, uint32(web.Port()), uint32(rpc.Port()), uint32(joined.Port())}
	servers[fmt.Sprint("ext/shop/pay/pay.example:", web.Port())] = servers["ext/shop/pay/pay.example"]
	s := newClassifier(t, conf, true, servers)

	for sni, want := range map[string]string{
		"files.example": "files", "other.example": "other", "foreign.example": "other", "": "other", "secret.example": "other",
		"pay.example": "closed", "blocked.example": "closed", "a.secret.example": "closed",
	} {
		// A connection whose inspection times out on a busy machine is passed.
		s.eventually("SNI "+sni, want, func() string { return reached(s.intercepted(raw.String()), clientHello(t, sni)) })
	}
	s.awaitRecord(fmt.Sprintf("passed  other.example:%d tls", port), func() { reached(s.intercepted(raw.String()), clientHello(t, "other.example")) })
	if got := reached(s.intercepted(greeting.String())); got != "greeting" {
		t.Errorf("a server that speaks first on an inspected port: %s", got)
	}
	halfClosed := s.intercepted(newNamedServer(t, "plain", other+":0", true).String())
	r := bufio.NewReader(halfClosed)
	_, err := r.ReadString('\n')
	check(t, err)
	fmt.Fprint(halfClosed, "x")
	check(t, halfClosed.(*net.TCPConn).CloseWrite())
	if rest, _ := io.ReadAll(r); string(rest) != "x" {
		t.Errorf("a half-closed connection received %q", rest)
	}

	var conn net.Conn
	payHost := fmt.Sprint("pay.example:", web.Port())
	s.eventually("a request for a service", "GET / host="+payHost, func() string {
		conn = s.intercepted(web.String())
		return exchange(conn, get("GET", payHost, "/")).outcome()
	})
	for _, request := range []string{
		"GET //a/../%2e%2F;b?c HTTP/1.1\r\nHost: Other.example\r\nx-ODD_name: a\r\nX-Forwarded-For: 10.0.0.1\r\n\r\n",
		"GET http://other.example:81/a?b HTTP/1.1\r\nHost: other.example:81\r\n\r\n", // to a forward proxy
		"PURGE / HTTP/1.1\r\nHost: foreign.example\r\nX-Forwarded-Proto: https\r\nContent-Length: 0\r\n\r\n",
		"GET / HTTP/1.1\r\nHost: other.example\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n",
	} {
		sent, received := strings.Split(request, "\r\n"), strings.Split(exchange(conn, request).body, "\r\n")
		slices.Sort(sent)
		if slices.Sort(received); !slices.Equal(sent, received) {
			t.Errorf("sent %q, but the server received %q", sent, received)
		}
	}
	s.awaitRecord(fmt.Sprintf("passed  other.example:%d http", web.Port()))

	checkGRPC(t, s, rpc.String(), "rpc.other.example")

	// Two clients never share a connection to the server, which may have authenticated that connection.
	first := exchange(s.intercepted(web.String()), withHost("a")).header.Get("Connection-From")
	if second := exchange(s.intercepted(web.String()), withHost("a")).header.Get("Connection-From"); first == second {
		t.Errorf("two clients used the connection from %q", first)
	}

	// After a destination has joined the mesh, only a new connection can take the mesh's route.
	for path, want := range map[string]string{"/forbidden": "403 close=false", "/denied": "403 close=true", "/closed": "503 close=true"} {
		s.eventually(path, want, func() string {
			conn := s.intercepted(joined.String())
			fmt.Fprint(conn, get("GET", "other.example", path))
			resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
			if err != nil {
				return err.Error()
			}
			return fmt.Sprintf("%d close=%v%s", resp.StatusCode, resp.Close, resp.Header.Get("x-ztmesh-flags"))
		})
	}
}

// TestSortAddresses checks intercepted calls to address ranges and to wildcards. Envoy resolves the names below .localhost
// to loopback addresses without a DNS server.
func TestSortAddresses(t *testing.T) {
	t.Parallel()
	allowed := newNamedServer(t, "range", loopback(t)+":0", true)
	port := uint32(allowed.Port())
	wild := newNamedServer(t, "wildcard", "127.0.0.1:0", false)
	for wild.Port() == allowed.Port() {
		wild = newNamedServer(t, "wildcard", "127.0.0.1:0", false)
	}
	conf := xdstest.EgressConfig(
		xds.Egress{
			Service: "shop/all", Addresses: []string{"0.0.0.0/0", "::/0"}, Port: port, Protocol: xds.TCP, Passthrough: true,
			AllowedAddresses: []string{allowed.Addr().String() + "/32"},
		},
		xds.Egress{
			Service: "shop/wild", Hosts: []string{"*.db.localhost"}, Port: uint32(wild.Port()), Protocol: xds.TCP, Passthrough: true,
			AllowedAddresses: []string{"127.0.0.1/32"},
		},
	)
	conf.UngrantedEgress = []xds.Egress{{Service: "shop/admin", Hosts: []string{"admin.db.localhost"}, Port: uint32(wild.Port()), Protocol: xds.TCP}}
	conf.Interception = xds.Interception{Mode: xds.InterceptAll, RefuseOthers: true, Virtual: "240.77.0.0/16"}
	s := newClassifier(t, conf, false, nil)

	s.eventually("an address that an Exception allows", "range", func() string { return reached(s.intercepted(allowed.String())) })
	for _, address := range []string{"127.0.0.1", "::1"} {
		dialed := net.JoinHostPort(address, fmt.Sprint(port))
		if got := reached(s.intercepted(dialed), []byte(sslRequest)); got != "closed" {
			t.Errorf("%s: reached %s", dialed, got)
		}
		s.awaitRecord(fmt.Sprintf("forbidden-address shop/all %s:%d tcp", address, port))
	}
	for _, address := range []string{"127.0.0.1", "::ffff:127.0.0.1", "::ffff:" + allowed.Addr().String()} {
		if _, denial := s.tunnel(net.JoinHostPort(address, fmt.Sprint(port))); denial.status != http.StatusForbidden {
			t.Errorf("a tunnel to %s: %s", address, denial.outcome())
		}
	}

	// The dialed address has no server, so only a connection to the SNI's host succeeds.
	dialed := fmt.Sprint("127.0.0.2:", wild.Port())
	for sni, want := range map[string]string{
		"A.b.db.localhost.": "wildcard", "admin.db.localhost": "closed", "db.localhost": "closed", "127.0.0.1:1#.db.localhost": "closed",
	} {
		if got := reached(s.intercepted(dialed), clientHello(t, sni)); got != want {
			t.Errorf("SNI %s: reached %s, want %s", sni, got, want)
		}
	}
}

// TestSortSharedAddress checks calls to an address range that contains the servers of services with hosts.
func TestSortSharedAddress(t *testing.T) {
	t.Parallel()
	conf, servers := classifiedServices(t)
	address := loopback(t)
	raw, web, rpc := newNamedServer(t, "range", address+":0", false), newPlainServer(t, address+":0", echo()), newPlainServer(t, address+":0", healthServer())
	ports := []uint32{uint32(raw.Port()), uint32(web.Port()), uint32(rpc.Port())}
	for _, e := range []*xds.Egress{&conf.Egress[2], &conf.Egress[3], &conf.Egress[4], &conf.Egress[5], &conf.UngrantedEgress[0]} {
		e.Port, e.Ports = ports[0], ports
	}
	conf.UngrantedEgress[0].Protocol = xds.HTTP
	conf.UngrantedEgress[1].Port, conf.UngrantedEgress[1].Ports = ports[0], ports
	conf.Egress = append(conf.Egress, xds.Egress{
		Service: "shop/lab", Addresses: []string{address + "/32"}, Port: ports[0], Ports: ports, Protocol: xds.TCP, Passthrough: true,
		ConnectionGrant: "shop/all", AllowedAddresses: []string{address + "/32"},
	})
	servers[fmt.Sprint("ext/shop/pay/pay.example:", web.Port())] = servers["ext/shop/pay/pay.example"]
	servers[fmt.Sprint("ext/shop/files/files.example:", raw.Port(), "+raw")] = servers["ext/shop/files/files.example+raw"]
	s := newClassifier(t, conf, false, servers)

	ungranted := fmt.Sprint("198.51.100.3:", web.Port())
	var conn net.Conn
	for _, name := range []string{"", "blocked.example", "pay.example"} {
		if name != "" {
			s.resolve(raw.String(), name, web.String(), name, rpc.String(), name, ungranted, name)
		}
		// The range receives a connection whose inspection times out on a busy machine.
		for sni, want := range map[string]string{
			"": "range", "other.example": "range", "foreign.example": "range", "files.example": "files",
			"pay.example": "closed", "blocked.example": "closed", "a.secret.example": "closed",
		} {
			s.eventually("the SNI "+sni+" at "+name, want, func() string { return reached(s.intercepted(raw.String()), clientHello(t, sni)) })
		}
		s.eventually("a request for a service", fmt.Sprint("GET / host=pay.example:", web.Port()), func() string {
			conn = s.intercepted(web.String())
			return exchange(conn, get("GET", "pay.example", "/")).outcome()
		})
		for host, want := range map[string]string{
			address: "GET / host=" + address, "other.example": "GET / host=other.example", "foreign.example": "GET / host=foreign.example",
			"a.secret.example": "403 no-grant",
		} {
			if got := exchange(conn, get("GET", host, "/")).outcome(); got != want {
				t.Errorf("the Host %s at %q: got %q, want %q", host, name, got, want)
			}
		}
	}
	s.awaitRecord(fmt.Sprintf("grant shop/lab %s tcp", web))
	s.awaitOpenCall(conn, "shop/lab")
	checkGRPC(t, s, rpc.String(), rpc.String())
	s.eventually("a range without a grant", "403 no-grant", func() string { return exchange(s.intercepted(ungranted), get("GET", "198.51.100.3", "/")).outcome() })

	conf.Egress[len(conf.Egress)-1].Blocks = []xds.Block{{Name: "shop/stop"}}
	s.update()
	s.eventually("an open connection after a Block", "403 block", func() string { return exchange(conn, get("GET", address, "/")).outcome() })
	s.eventually("another SNI after a Block", "closed", func() string { return reached(s.intercepted(raw.String()), clientHello(t, "other.example")) })
	s.awaitRecord(fmt.Sprintf("block shop/lab other.example:%d tls", raw.Port()), func() { reached(s.intercepted(raw.String()), clientHello(t, "other.example")) })
}

// echoRequests responds to each request, which must have no body, with the request's exact bytes.
func echoRequests(conn net.Conn) {
	for r := bufio.NewReader(conn); ; {
		var request []byte
		for !bytes.HasSuffix(request, []byte("\r\n\r\n")) {
			line, err := r.ReadBytes('\n')
			if err != nil {
				return
			}
			request = append(request, line...)
		}
		fmt.Fprintf(conn, "HTTP/1.1 200 OK\r\nConnection-From: %s\r\nContent-Length: %d\r\n\r\n%s", conn.RemoteAddr(), len(request), request)
	}
}
