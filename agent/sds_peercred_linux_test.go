package agent

import (
	"net"
	"os"
	"path/filepath"
	"testing"

	"github.com/ztmesh/ztmesh/agent/workloadapi"
)

// TestAdmit checks that the agent serves only its own user and root.
func TestAdmit(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		uid, own uint32
		want     bool
	}{{0, 0, true}, {0, 1000, true}, {1000, 1000, true}, {1001, 1000, false}, {1000, 0, false}} {
		if err := admit(tt.uid, tt.own); (err == nil) != tt.want {
			t.Errorf("user %d calls an agent that runs as user %d: %v", tt.uid, tt.own, err)
		}
	}
}

// TestServerHandshake checks that the kernel identifies the peer of a Unix socket, and that other connections
// are rejected.
func TestServerHandshake(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		network, address string
		want             bool
	}{{"unix", filepath.Join(t.TempDir(), "s"), true}, {"tcp", "127.0.0.1:0", false}} {
		l, err := net.Listen(tt.network, tt.address)
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		client, err := net.Dial(tt.network, l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer client.Close()
		server, err := l.Accept()
		if err != nil {
			t.Fatal(err)
		}
		defer server.Close()
		if _, _, err := peerCredentials().ServerHandshake(server); (err == nil) != tt.want {
			t.Errorf("%s: %v", tt.network, err)
		}
		if uid, _, err := workloadapi.Peer(server); tt.want && (err != nil || uid != uint32(os.Geteuid())) {
			t.Errorf("user %d, %v", uid, err)
		}
	}
}
