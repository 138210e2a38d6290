package xds_test

import (
	"bufio"
	"bytes"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"strings"
	"testing"
	"time"

	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	proxyprotocolv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/proxy_protocol/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	"github.com/ztmesh/ztmesh/xds"
)

// acceptDialedAddresses makes the listeners for intercepted calls read the dialed address from a PROXY protocol header,
// because redirecting a connection requires root.
func acceptDialedAddresses(t *testing.T, r *xds.Resources) {
	t.Helper()
	for _, name := range []string{xds.OtherListener, xds.VirtualListener, xds.PodOutboundListener} {
		resource := r.Get(xds.ListenerType, name)
		if resource == nil {
			continue
		}
		var l listenerv3.Listener
		check(t, resource.Any().UnmarshalTo(&l))
		header, err := anypb.New(&proxyprotocolv3.ProxyProtocol{})
		check(t, err)
		l.UseOriginalDst = nil
		l.ListenerFilters[0] = &listenerv3.ListenerFilter{Name: "dialed", ConfigType: &listenerv3.ListenerFilter_TypedConfig{TypedConfig: header}}
		resource.Body, err = anypb.New(&l)
		check(t, err)
	}
}

// classifier is a proxy that classifies the calls of shop/web.
type classifier struct {
	*proxy
	counts *counts
}

// newClassifier starts a proxy for the given services. The servers map has the address of each cluster's server.
func newClassifier(t *testing.T, conf *xds.Config, pod bool, servers map[string]netip.AddrPort) *classifier {
	t.Helper()
	p := newPKI(t)
	c := newControl(t, p)
	c.classifies, c.transparent, c.pod = true, true, pod
	s := &classifier{counts: c.countTraffic()}
	built, err := xds.Build(conf, xds.Instance{ID: "i", Address: "192.0.2.1", Egress: "127.0.0.1", Secrets: xds.FromAgent})
	check(t, err)
	for name := range (*built)[xds.ClusterType] { // Envoy requests only the endpoints that it needs
		var endpoints []xds.Endpoint
		if server, ok := servers[name]; ok {
			endpoints = []xds.Endpoint{{Address: server.Addr().String(), Port: uint32(server.Port())}}
		}
		c.set("i-shop-web", xds.Endpoints(name, endpoints))
	}
	s.proxy = startProxy(t, p, c, conf, xds.FromAgent)
	return s
}

// update applies the proxy's changed configuration.
func (s *classifier) update() {
	s.t.Helper()
	s.apply(s.build(s.conf).All()...)
}

// resolve tells the proxy the names of addresses, given as pairs of an address with a port and a name.
func (s *classifier) resolve(pairs ...string) {
	s.t.Helper()
	var list []xds.DialedName
	for i := 0; i < len(pairs); i += 2 {
		list = append(list, xds.DialedName{Address: netip.MustParseAddrPort(pairs[i]), Host: pairs[i+1]})
	}
	s.apply(xds.DialedNames(list))
}

func (s *classifier) connect(port uint32) net.Conn {
	s.t.Helper()
	conn, err := net.Dial("tcp", s.address(port))
	check(s.t, err)
	s.t.Cleanup(func() { conn.Close() })
	check(s.t, conn.SetDeadline(time.Now().Add(patience)))
	return conn
}

// intercepted opens a connection that appears to have been redirected from an address.
func (s *classifier) intercepted(dialed string) net.Conn {
	s.t.Helper()
	to := netip.MustParseAddrPort(dialed)
	port := uint32(xds.InterceptionPorts()[1])
	if s.in.Pod || netip.MustParsePrefix(s.conf.Interception.Virtual).Contains(to.Addr()) {
		port = dialedPort
	}
	conn, family, from := s.connect(port), "TCP4", "192.0.2.1"
	if to.Addr().Is6() {
		family, from = "TCP6", "2001:db8::1"
	}
	fmt.Fprintf(conn, "PROXY %s %s %s %d %d\r\n", family, from, to.Addr(), conn.LocalAddr().(*net.TCPAddr).Port, to.Port())
	return conn
}

// bufferedConn is a connection whose first bytes may already be in a buffer.
type bufferedConn struct {
	net.Conn
	r *bufio.Reader
}

func (c bufferedConn) Read(p []byte) (int, error) { return c.r.Read(p) }

// tunnel sends a CONNECT request. It returns the tunnel, or else the denial.
func (s *classifier) tunnel(authority string) (net.Conn, answer) {
	s.t.Helper()
	conn := s.connect(xds.EgressPort)
	fmt.Fprintf(conn, "CONNECT %s HTTP/1.1\r\nHost: %[1]s\r\n\r\n", authority)
	r := bufio.NewReader(conn)
	resp, err := http.ReadResponse(r, &http.Request{Method: http.MethodConnect})
	check(s.t, err)
	if resp.StatusCode == http.StatusOK {
		return bufferedConn{conn, r}, answer{status: http.StatusOK}
	}
	defer resp.Body.Close()
	body, _ := io.ReadAll(resp.Body)
	return nil, answer{resp.StatusCode, resp.Header.Get(xds.ReasonHeader), string(body), resp.Header}
}

// eventually repeats a call until it has the wanted outcome, because Envoy's workers apply an update after its ACK.
func (s *classifier) eventually(what, want string, call func() string) {
	s.t.Helper()
	poll.Wait(s.t, patience, what, poll.Equal(want, call))
}

// awaitRecord waits until the proxy has reported a call such as "passed  a.example:443 tls".
func (s *classifier) awaitRecord(want string, repeat ...func()) {
	s.t.Helper()
	called := time.Now()
	s.eventually("the egress log", want, func() string {
		if time.Since(called) > 2*time.Second { // the record of a call whose inspection timed out has no name
			for _, call := range repeat {
				call()
			}
			called = time.Now()
		}
		s.c.mu.Lock()
		defer s.c.mu.Unlock()
		var all []xds.Outgoing
		for _, e := range s.c.egress {
			o, _ := xds.ReadOutgoing(e.GetCommonProperties())
			all = append(all, o)
		}
		for _, e := range s.c.logs {
			o, _ := xds.ReadOutgoing(e.GetCommonProperties())
			all = append(all, o)
		}
		var texts []string
		for _, o := range all {
			host := o.Host
			if host == "" {
				host = o.Address.String()
			}
			text := fmt.Sprintf("%s %s %s:%d %s", o.Verdict, o.Service, host, o.Port, o.Protocol)
			if text == want {
				return want
			} else if o.Verdict != "" {
				texts = append(texts, text)
			}
		}
		return strings.Join(texts, "; ")
	})
}

// awaitOpenCall waits until the proxy has reported that a client's connection belongs to a service.
func (s *classifier) awaitOpenCall(conn net.Conn, service string) {
	s.t.Helper()
	s.eventually("the open call", service, func() string {
		s.c.mu.Lock()
		defer s.c.mu.Unlock()
		for _, e := range s.c.egress {
			if call, _ := xds.ReadOpenCall(e.GetCommonProperties()); call.Peer.String() == conn.LocalAddr().String() && call.Local.String() == conn.RemoteAddr().String() {
				return call.Service
			}
		}
		return ""
	})
}

// healthServer returns a gRPC server that has the health service.
func healthServer() http.Handler {
	server := grpc.NewServer()
	healthv1.RegisterHealthServer(server, health.NewServer())
	return server
}

// newPlainServer starts a server for HTTP/1 and HTTP/2 without TLS on an address.
func newPlainServer(t *testing.T, address string, h http.Handler) netip.AddrPort {
	t.Helper()
	l, err := net.Listen("tcp", address)
	check(t, err)
	server := &http.Server{Handler: h, Protocols: &http.Protocols{}, ReadHeaderTimeout: patience}
	server.Protocols.SetHTTP1(true)
	server.Protocols.SetUnencryptedHTTP2(true)
	go func() { _ = server.Serve(l) }()
	t.Cleanup(func() { server.Close() })
	return l.Addr().(*net.TCPAddr).AddrPort()
}

// newNamedServer starts a TCP server on an address. It responds to the first data with a line that has its name, or sends
// the line at once if first is true. It then echoes its input.
func newNamedServer(t *testing.T, name, address string, first bool) netip.AddrPort {
	t.Helper()
	return newRawServer(t, address, func(conn net.Conn) {
		r := bufio.NewReader(conn)
		if !first {
			if _, err := r.Peek(1); err != nil {
				return
			}
		}
		fmt.Fprintln(conn, name)
		_, _ = r.WriteTo(conn)
	})
}

func newRawServer(t *testing.T, address string, serve func(net.Conn)) netip.AddrPort {
	t.Helper()
	l, err := net.Listen("tcp", address)
	check(t, err)
	t.Cleanup(func() { l.Close() })
	go func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			go func() {
				defer conn.Close()
				serve(conn)
			}()
		}
	}()
	return l.Addr().(*net.TCPAddr).AddrPort()
}

// reached sends data on a connection, and returns the name of the server that responds, or "closed".
func reached(conn net.Conn, data ...[]byte) string {
	for _, part := range data {
		_, _ = conn.Write(part) // a denial shows in the read below
	}
	line, err := bufio.NewReader(conn).ReadString('\n')
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return "timeout"
	} else if err != nil {
		return "closed"
	}
	return strings.TrimSpace(line)
}

// clientHello returns a ClientHello with post-quantum key shares and exactly the given SNI.
func clientHello(t *testing.T, sni string) []byte {
	t.Helper()
	client, server := net.Pipe()
	defer server.Close()
	placeholder := strings.Repeat("x", len(sni)) // Go would normalize the name
	go func() {
		_ = tls.Client(client, &tls.Config{ServerName: placeholder, InsecureSkipVerify: true, NextProtos: []string{"h2", "http/1.1"}}).Handshake()
	}()
	buffer := make([]byte, 16<<10)
	n, err := server.Read(buffer)
	check(t, err)
	return bytes.Replace(buffer[:n], []byte(placeholder), []byte(sni), 1)
}

// outcome returns the first line of a response's body, or the status and the reason of any other response than 200.
func (a answer) outcome() string {
	line, _, _ := strings.Cut(dialedOutcome(a), "\n")
	return line
}
