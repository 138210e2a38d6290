// Package nodeport relays the connections of a network's agents to the node port of the servers; see package noderelay.
package nodeport

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/noderelay"
)

const (
	// setupTimeout limits the wait for a machine's first byte, and each attempt to reach a server.
	setupTimeout = 3 * time.Second
	// maxPerMachine limits the connections of one address. A host has a few for each of its agents.
	maxPerMachine = 256
)

// Relay accepts connections and forwards them to a server.
type Relay struct {
	log      *slog.Logger
	client   func() (*nodeclient.Client, error)
	warnings rate.Sometimes

	mu   sync.Mutex // guards open
	open map[netip.Addr]int
}

// New returns a Relay. The client function returns the gateway's current credentials and servers.
func New(log *slog.Logger, client func() (*nodeclient.Client, error)) *Relay {
	return &Relay{log: log, client: client, warnings: rate.Sometimes{Interval: 10 * time.Second}, open: map[netip.Addr]int{}}
}

// Serve relays the connections of a TCP listener. When ctx is canceled, it closes them and the listener.
func (r *Relay) Serve(ctx context.Context, l net.Listener) {
	var connections sync.WaitGroup
	defer connections.Wait()
	defer context.AfterFunc(ctx, func() { _ = l.Close() })() // the error is irrelevant for a listener
	for {
		conn, err := l.Accept()
		if err == nil {
			connections.Go(func() { r.relay(ctx, conn) })
		} else if errors.Is(err, net.ErrClosed) {
			return
		} else {
			_ = wait.Sleep(ctx, 100*time.Millisecond) // for example, the process has run out of file descriptors
		}
	}
}

// count adds n to the connections of an address, and returns the result.
func (r *Relay) count(a netip.Addr, n int) int {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.open[a] += n; r.open[a] == 0 {
		delete(r.open, a)
	}
	return r.open[a]
}

func (r *Relay) relay(ctx context.Context, machine net.Conn) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(ctx, func() { _ = machine.Close() })
	from := machine.RemoteAddr().(*net.TCPAddr).AddrPort()
	defer r.count(from.Addr(), -1)
	if r.count(from.Addr(), 1) > maxPerMachine {
		return
	}
	// A port scan or a health check sends nothing, and must not cost the servers a handshake.
	var first [1]byte
	_ = machine.SetReadDeadline(time.Now().Add(setupTimeout)) // the read reports any error
	if _, err := io.ReadFull(machine, first[:]); err != nil {
		return
	}
	_ = machine.SetReadDeadline(time.Time{})
	server, err := r.connect(ctx, from)
	if err != nil {
		r.warnings.Do(func() { r.log.Warn("a connection was not relayed to the servers", "from", from.Addr(), "error", err) })
		return
	}
	context.AfterFunc(ctx, func() { _ = server.NetConn().Close() })
	if _, err := server.Write(first[:]); err != nil {
		return
	}
	var copying sync.WaitGroup
	defer copying.Wait()
	copying.Go(func() {
		defer cancel()
		_, _ = io.Copy(server, machine) // either end notices the closed connection
	})
	_, _ = io.Copy(machine, server)
	cancel()
}

// connect returns a connection to the first server that responds, on which the gateway has vouched for a machine.
func (r *Relay) connect(ctx context.Context, machine netip.AddrPort) (*tls.Conn, error) {
	c, err := r.client()
	if err != nil {
		return nil, err
	}
	dialer := &tls.Dialer{NetDialer: c.Dialer(), Config: c.TLS.Clone()}
	dialer.NetDialer.Timeout, dialer.Config.ServerName = setupTimeout, noderelay.ServerName
	errs := []error{errors.New("no server accepted the connection")}
	for _, address := range c.Servers {
		conn, err := dialer.DialContext(ctx, "tcp", address)
		if err == nil {
			_ = conn.SetDeadline(time.Now().Add(setupTimeout)) // the exchange reports any error
			if err = noderelay.Vouch(conn, machine); err == nil {
				return conn.(*tls.Conn), conn.SetDeadline(time.Time{})
			}
			_ = conn.Close() // nothing is lost
		}
		if _, refused := errors.AsType[*noderelay.RefusedError](err); refused {
			return nil, err
		}
		errs = append(errs, err)
	}
	return nil, errors.Join(errs...)
}
