package xds_test

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// newPlainPod starts a server that speaks only one HTTP version. It responds with its name, the Host header and
// the names of the request headers.
func newPlainPod(t *testing.T, name string, http2 bool) (target string) {
	t.Helper()
	s := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintln(w, name, r.Host, slices.Sorted(maps.Keys(r.Header)))
	}))
	s.Config.Protocols = &http.Protocols{}
	s.Config.Protocols.SetHTTP1(!http2)
	s.Config.Protocols.SetUnencryptedHTTP2(http2)
	s.Start()
	t.Cleanup(s.Close)
	return s.Listener.Addr().String()
}

// TestPodsWithoutSidecar checks that a proxy with a permit calls pods without a sidecar in each protocol, and that
// withdrawing the permit terminates the open connections.
func TestPodsWithoutSidecar(t *testing.T) {
	t.Parallel()
	p, conf := newPKI(t), xdstest.WebConfig()
	conf.ByAddress, conf.Destinations[0].Upgrades = true, []string{"websocket"}
	var names []string
	for _, d := range conf.Destinations {
		names = append(names, xds.PermitName(d.Service, d.PortNumber))
		conf.Permits = append(conf.Permits, xds.Permit{Name: names[len(names)-1], ID: d.ID, Port: d.Port})
	}
	control := newControl(t, p)
	control.set("i-shop-web", endpoints(conf, loopback(t))...)
	caller := newProxy(t, p, control, conf)
	held := xds.EndpointFilter{Permits: slices.Sorted(slices.Values(names))}
	caller.apply(xds.WithPermits(xds.Gates(nil), held.Permits))
	use := func(destination int, targets ...string) {
		d := conf.Destinations[destination]
		var eps []xds.Endpoint
		for _, target := range targets {
			a := netip.MustParseAddrPort(target)
			eps = append(eps, xds.Endpoint{Address: a.Addr().String(), Port: uint32(a.Port()), Permit: names[destination], Protocol: d.Protocol})
		}
		caller.apply(xds.NewAssignment(d.Cluster(), eps).Filtered(held).ForZone(""))
	}
	const host, unreachable = "orders.shop.mesh", "127.0.0.1:1"

	use(0, newPlainPod(t, "a", false), newPlainPod(t, "b", false))
	seen := map[string]bool{}
	caller.until(func() bool {
		if a := caller.call(host, http.MethodGet, "/", false, "X-Ztmesh-Target: x"); a.status == http.StatusOK {
			seen[a.body] = true
		}
		return len(seen) >= 2
	})
	for _, name := range []string{"a", "b"} {
		if want := name + " " + host + " [Accept-Encoding User-Agent X-Forwarded-Proto X-Request-Id]\n"; !seen[want] {
			t.Errorf("the pods responded with %v, want %q", seen, want)
		}
	}

	use(0, newPlainPod(t, "c", false), unreachable)
	caller.until(func() bool { return strings.HasPrefix(caller.call(host, http.MethodGet, "/", false).body, "c ") })
	caller.until(func() bool { // a retry may choose the same pod again, but rarely
		for range 4 {
			if caller.call(host, http.MethodPost, "/", false).status != http.StatusOK {
				return false
			}
		}
		return true
	})

	use(1, newPlainPod(t, "rpc", true))
	caller.until(func() bool {
		return strings.HasPrefix(caller.call("grpc."+host, http.MethodPost, "/", true).body, "rpc ")
	})

	// open connects until the first line of the response has the given prefix.
	open := func(port uint32, request, want string) (conn net.Conn) {
		caller.until(func() bool {
			var err error
			conn, err = net.Dial("tcp", caller.address(port))
			check(t, err)
			check(t, conn.SetDeadline(time.Now().Add(patience)))
			_, _ = io.WriteString(conn, request)
			line, _ := bufio.NewReader(conn).ReadString('\n')
			return strings.HasPrefix(line, want) || conn.Close() != nil
		})
		t.Cleanup(func() { conn.Close() })
		return conn
	}
	use(0, newUpgradeApp(t))
	use(2, newTCPApp(t).target)
	webSocket := open(xds.EgressPort, "GET / HTTP/1.1\r\nHost: "+host+"\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n", "HTTP/1.1 101")
	session := open(conf.TCPCalls[0].LocalPort, "", "hello")

	caller.apply(xds.Gates(nil))
	caller.until(func() bool { return caller.call("grpc."+host, http.MethodPost, "/", true).status != http.StatusOK })
	_, _ = io.WriteString(session, "ping\n")
	for name, conn := range map[string]net.Conn{"silent WebSocket": webSocket, "TCP": session} {
		if _, err := io.Copy(io.Discard, conn); errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("the %s connection outlived its permit", name)
		}
	}
}
