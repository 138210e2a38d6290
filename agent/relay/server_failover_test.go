package relay

import (
	"io"
	"log/slog"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// network forwards connections to a server until broken is closed. It then keeps the connections open but
// forwards nothing, like a network that drops all packets.
type network struct {
	address string
	broken  chan struct{}
}

func newNetwork(t *testing.T, server string) *network {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	n := &network{l.Addr().String(), make(chan struct{})}
	var all sync.WaitGroup
	t.Cleanup(func() { l.Close(); all.Wait() })
	forward := func(to io.Writer, from io.Reader) {
		for b := make([]byte, 1<<14); ; {
			read, err := from.Read(b)
			select {
			case <-n.broken:
				<-t.Context().Done()
			default:
			}
			if _, werr := to.Write(b[:read]); err != nil || werr != nil {
				return
			}
		}
	}
	all.Go(func() {
		for {
			client, err := l.Accept()
			if err != nil {
				return
			}
			all.Go(func() {
				defer client.Close()
				up, err := net.Dial("tcp", server)
				if err != nil {
					return
				}
				all.Go(func() { defer up.Close(); forward(up, client) })
				forward(client, up)
			})
		}
	})
	return n
}

const spec = `apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec: {trustDomain: shop.example}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
`

// TestFailover checks that the relay switches to another server when the network to the first server drops
// all packets.
func TestFailover(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	m.Apply(spec)
	in := m.EnrolAgent("shop/web")
	first, second := newNetwork(t, m.Servers[0].Addresses().Node), newNetwork(t, m.Servers[0].Addresses().Node)
	u := &upstream{log: slog.New(slog.DiscardHandler), changed: broadcast.New(), client: func() (*nodeclient.Client, error) {
		// Offer the second server only after the failure, because it would win if the first handshake were slow.
		servers := []string{first.address}
		select {
		case <-first.broken:
			servers = append(servers, second.address)
		default:
		}
		return &nodeclient.Client{Servers: servers, TLS: m.ClientTLS(in.Node)}, nil
	}}
	var running sync.WaitGroup
	running.Go(func() { _ = u.run(t.Context()) })
	t.Cleanup(running.Wait)
	connected := func(to *network) {
		t.Helper()
		mesh.Until(t, "a connection to the server", func() bool {
			s, _, _ := u.current()
			return s != nil && s.address == to.address
		})
	}
	connected(first)
	began := time.Now()
	close(first.broken)
	connected(second)
	t.Logf("another server was connected after %v", time.Since(began))
}
