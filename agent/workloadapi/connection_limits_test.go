package workloadapi

import (
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"testing"
)

// TestConnectionLimits checks that other users can hold only a few connections and send only a little data, and
// that their connections do not count against the application's user.
func TestConnectionLimits(t *testing.T) {
	t.Parallel()
	socket, err := net.Listen("unix", filepath.Join(t.TempDir(), "s"))
	if err != nil {
		t.Fatal(err)
	}
	defer socket.Close()
	l := &limitedListener{Listener: socket, server: New(Config{Logger: slog.New(slog.DiscardHandler)}), open: map[int64]int{}}
	connect := func() (client net.Conn, admitted *userConn) {
		t.Helper()
		client, err := net.Dial("unix", socket.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		server, err := socket.Accept()
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { client.Close(); server.Close() })
		return client, l.admit(server)
	}

	client, first := connect()
	go client.Write(make([]byte, 2*foreignBytes))
	if n, _ := io.Copy(io.Discard, first); n > foreignBytes || first.deadline.IsZero() {
		t.Errorf("another user sent %d bytes on a connection with the deadline %v", n, first.deadline)
	}
	for n := 2; n <= maxForeignConnections+1; n++ {
		if _, c := connect(); (c != nil) != (n <= maxForeignConnections) {
			t.Fatalf("connection %d of another user: admitted is %t", n, c != nil)
		}
	}
	first.Close()
	if _, c := connect(); c == nil {
		t.Error("a closed connection still counts")
	}

	own := uint32(os.Geteuid())
	l.server.cfg.Users = []uint32{own}
	if _, c := connect(); c == nil || !c.deadline.IsZero() {
		t.Errorf("the application's connection is %+v", c)
	}
	l.open[int64(own)] = maxConnections
	if _, c := connect(); c != nil {
		t.Error("the application's connections are not limited")
	}
}
