package cluster

import (
	"net"
	"testing"
	"time"

	"google.golang.org/grpc/connectivity"
)

func TestCloseRetired(t *testing.T) {
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	for name, want := range map[string]struct {
		inUse  bool
		left   time.Duration
		closed bool
	}{
		"idle":               {false, time.Hour, true},
		"in use":             {true, time.Hour, false},
		"in use for an hour": {true, -time.Second, true},
	} {
		c := New(Config{})
		conn, err := c.Conn(silent.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		if want.inUse {
			conn.Connect()
			conn.WaitForStateChange(t.Context(), connectivity.Idle)
		}
		c.mu.Lock()
		c.retireConns()
		c.mu.Unlock()
		c.closeRetired(conn, time.Now().Add(want.left))
		if closed := conn.GetState() == connectivity.Shutdown; closed != want.closed || closed != (len(c.retired) == 0) {
			t.Errorf("%s: the connection is %v, and %d connections are retired", name, conn.GetState(), len(c.retired))
		}
		c.close()
	}
}
