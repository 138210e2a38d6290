package xds_test

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/xds"
)

// TestTunnels sends CONNECT requests to the egress port, like a client that uses the proxy as its http_proxy.
// Requests inside the tunnel must be authorized like any other call.
func TestTunnels(t *testing.T) {
	t.Parallel()
	web := newCaller(t, newEcho(t))
	tunnel := func(to, host, path string) string {
		conn, err := net.Dial("tcp", net.JoinHostPort(web.in.Egress, "15001"))
		check(t, err)
		defer conn.Close()
		fmt.Fprintf(conn, "CONNECT %s HTTP/1.1\r\nHost: %s\r\n\r\n", to, to)
		r := bufio.NewReader(conn)
		opened, err := http.ReadResponse(r, &http.Request{Method: "CONNECT"})
		check(t, err)
		if opened.StatusCode != 200 {
			return opened.Status
		}
		fmt.Fprintf(conn, "GET %s HTTP/1.1\r\nHost: %s\r\nConnection: close\r\n\r\n", path, host)
		answer, err := http.ReadResponse(r, nil)
		check(t, err)
		body, _ := io.ReadAll(answer.Body)
		return answer.Status + " " + answer.Header.Get(xds.ReasonHeader) + " " + strings.SplitN(string(body), "\n", 2)[0]
	}
	for _, tt := range []struct{ to, host, path, want string }{
		{"orders.shop.mesh:80", "orders.shop.mesh", "/a", "200"},
		{"orders.shop.mesh:80", "other.shop.mesh", "/a", "403"},
		{"other.shop.mesh:80", "other.shop.mesh", "/a", "4"},
	} {
		if got := tunnel(tt.to, tt.host, tt.path); !strings.HasPrefix(got, tt.want) {
			t.Errorf("%s to %s%s: %s, want %s", tt.to, tt.host, tt.path, got, tt.want)
		}
	}
}
