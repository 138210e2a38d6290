//go:build system && linux

package intercept

import (
	"io"
	"net"
	"os/exec"
	"strings"
	"testing"
	"time"
)

// TestEarlyClose checks that the FIN of a caller or of the application is held until the listener responds. The sets have a long timeout here, so
// that the results do not depend on the machine's speed.
func TestEarlyClose(t *testing.T) {
	n := setUp(t)
	rules := webRules()
	rules.External = &External{Target: rules.Other}
	if err := run(strings.ReplaceAll(rules.table().String(), "timeout 1200ms", "timeout 1h"), "nft", "-f", "-"); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { run("", "nft", "delete", "table", "inet", "ztmesh/shop/web") })
	for _, tt := range []struct {
		from         *host
		user         int
		to, listener string
	}{
		{n.near, 0, net.JoinHostPort(address, "8080"), address + ":21080"},
		{n.near, 0, net.JoinHostPort(address6, "8080"), "[" + address6 + "]:21080"},
		{n.host, web, net.JoinHostPort(far, "443"), rules.Other.String()},
	} {
		var l net.Listener
		var client net.Conn
		var err error
		if n.host.as(envoys, func() { l, err = net.Listen("tcp", tt.listener) }); err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		to := tt.to
		if tt.from.as(tt.user, func() { client, err = net.DialTimeout("tcp", to, time.Minute) }); err != nil {
			t.Fatal(err)
		}
		defer client.Close()
		server, err := l.Accept()
		if err != nil {
			t.Fatal(err)
		}
		defer server.Close()
		client.(*net.TCPConn).CloseWrite()
		server.SetReadDeadline(time.Now().Add(100 * time.Millisecond))
		if _, err := io.ReadAll(server); err == nil {
			t.Errorf("%s: the FIN arrived before the listener responded", to)
		}
		if saved, err := exec.Command("nft", "list", "ruleset").Output(); err != nil || !strings.Contains(string(saved), "expires") {
			t.Errorf("%s: the ruleset does not list the connection: %v\n%s", to, err, saved)
		} else if err := run("flush ruleset\n"+string(saved), "nft", "-f", "-"); err != nil {
			t.Errorf("%s: nft cannot load the saved ruleset: %v", to, err)
		}
		server.SetDeadline(time.Now().Add(time.Minute))
		if _, err := server.Write([]byte("hello")); err != nil {
			t.Fatal(err)
		}
		if _, err := io.ReadAll(server); err != nil {
			t.Errorf("%s: the FIN is still held after the listener responded: %v", to, err)
		}
	}
}
