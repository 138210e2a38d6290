package cluster

import (
	"context"
	"net"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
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

// TestReconnect checks that a broken connection keeps failing calls at once, until Reconnect replaces it with one on
// which calls wait for a new attempt.
func TestReconnect(t *testing.T) {
	const address = "127.0.0.1:0" // nothing can listen on this port
	c := New(Config{})
	defer c.close()
	expect := func(want connectivity.State) {
		t.Helper()
		if conn, err := c.Conn(address); err != nil || conn.GetState() != want {
			t.Fatalf("got the error %v or a connection that is not %v", err, want)
		}
	}
	_, err := AskOne(t.Context(), c, address, func(ctx context.Context, p ztv1.PeerServiceClient) (*ztv1.GetReportResponse, error) {
		return p.GetReport(ctx, &ztv1.GetReportRequest{})
	})
	if status.Code(err) != codes.Unavailable {
		t.Fatalf("got %v, want Unavailable", err)
	}
	if conn, _ := c.Conn(address); !conn.WaitForStateChange(t.Context(), connectivity.Connecting) {
		t.Fatal("the attempt does not end")
	}
	expect(connectivity.TransientFailure)
	c.Reconnect(t.Context(), address)
	expect(connectivity.Idle)
}
