package gatewayclient

import (
	"errors"
	"io"
	"net"
	"net/http"
	"syscall"
	"testing"

	"github.com/ztmesh/ztmesh/internal/net/tunnelconn"
)

// TestForwardReportsBeforeReset checks that the user learns why a tunnel ended before its client can exit.
func TestForwardReportsBeforeReset(t *testing.T) {
	t.Parallel()
	c := clientOf(t, func(w http.ResponseWriter, r *http.Request) {
		w.(http.Flusher).Flush()
		_, _ = r.Body.Read(make([]byte, 1))
		panic(http.ErrAbortHandler) // resets the stream, as a gateway does after a revocation
	})
	c.Bearer = func() (string, error) { return "a.b.c", nil }
	tunnel, err := c.Open(t.Context(), Target{Host: "db.shop.mesh", Port: 5432})
	if err != nil {
		t.Fatal(err)
	}
	listener, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	client, err := net.Dial("tcp", listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	local, err := listener.AcceptTCP()
	if err != nil {
		t.Fatal(err)
	}
	if _, err := io.WriteString(client, "?"); err != nil {
		t.Fatal(err)
	}

	var reported []error
	tunnel.Forward(t.Context(), local, func(err error) {
		reported = append(reported, err)
		if err := local.SetNoDelay(true); err != nil {
			t.Errorf("the client's connection was closed before the report: %v", err)
		}
	})
	if len(reported) != 1 || !errors.Is(reported[0], tunnelconn.ErrReset) {
		t.Errorf("Forward reported %v, want only %q", reported, tunnelconn.ErrReset)
	}
	if _, err := client.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
		t.Errorf("the client's read returned %v, want a reset", err)
	}
}
