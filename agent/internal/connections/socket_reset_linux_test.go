//go:build system

package connections

import (
	"errors"
	"io"
	"net"
	"net/netip"
	"testing"
)

// TestCutConnection terminates a real connection, which requires root. Both ends must see a reset, and the
// listener's other connections must stay open.
func TestCutConnection(t *testing.T) {
	t.Parallel()
	for _, host := range []string{"127.0.0.1", "::1"} {
		t.Run(host, func(t *testing.T) {
			l, err := net.Listen("tcp", net.JoinHostPort(host, "0"))
			if err != nil {
				t.Fatal(err)
			}
			defer l.Close()
			dial := func() (client, served net.Conn) {
				client, err := net.Dial("tcp", l.Addr().String())
				if err != nil {
					t.Fatal(err)
				}
				t.Cleanup(func() { client.Close() })
				if served, err = l.Accept(); err != nil {
					t.Fatal(err)
				}
				t.Cleanup(func() { served.Close() })
				return client, served
			}
			client, served := dial()
			other, otherServed := dial()
			local, peer := netip.MustParseAddrPort(served.LocalAddr().String()), netip.MustParseAddrPort(served.RemoteAddr().String())
			if err := terminateConnection(local, peer); err != nil {
				t.Fatal(err)
			}
			for name, end := range map[string]net.Conn{"client": client, "server": served} {
				if _, err := end.Read(make([]byte, 1)); err == nil || errors.Is(err, io.EOF) {
					t.Errorf("the %s reads %v, want a reset", name, err)
				}
			}
			if err := terminateConnection(local, peer); !errors.Is(err, errNoConnection) {
				t.Errorf("second cut: got %v, want errNoConnection", err)
			}
			dial() // the listener still accepts
			if _, err := io.WriteString(other, "x"); err != nil {
				t.Error(err)
			}
			if _, err := otherServed.Read(make([]byte, 1)); err != nil {
				t.Errorf("another connection: %v", err)
			}
		})
	}
}
