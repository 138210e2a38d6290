package clitest

import (
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/rogpeppe/go-internal/testscript"
)

// Systemd lets test scripts receive the notifications that a program sends to systemd.
type Systemd struct {
	Patience time.Duration // how long to wait for a message
	sockets  sync.Map      // *net.UnixConn by path
}

// Listen implements the script command "systemd", which sets NOTIFY_SOCKET for the programs that the script
// starts.
func (s *Systemd) Listen(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 0 {
		ts.Fatalf("usage: systemd")
	}
	dir, err := os.MkdirTemp("", "zt") // keeps the path within the length limit for Unix sockets
	ts.Check(err)
	ts.Defer(func() { _ = os.RemoveAll(dir) })
	path := filepath.Join(dir, "notify")
	conn, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: path, Net: "unixgram"})
	ts.Check(err)
	ts.Defer(func() { _ = conn.Close() })
	s.sockets.Store(path, conn)
	ts.Setenv("NOTIFY_SOCKET", path)
}

// Notified implements the script command "notified MESSAGE", which waits for the next notification and checks
// that it equals MESSAGE. It skips status texts.
func (s *Systemd) Notified(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 1 {
		ts.Fatalf("usage: notified message")
	}
	conn, ok := s.sockets.Load(ts.Getenv("NOTIFY_SOCKET"))
	if !ok {
		ts.Fatalf("the script must run \"systemd\" before \"notified\"")
	}
	ts.Check(conn.(*net.UnixConn).SetReadDeadline(time.Now().Add(s.Patience)))
	message := make([]byte, 1024)
	got := "STATUS="
	for strings.HasPrefix(got, "STATUS=") {
		n, err := conn.(*net.UnixConn).Read(message)
		ts.Check(err)
		got = string(message[:n])
	}
	if got != args[0] {
		ts.Fatalf("systemd received %q, want %q", got, args[0])
	}
}
