package hostnet

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/parent"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// handoverTime is how long a pod stays ready after the passthrough has given its port to Envoy.
const handoverTime = 30 * time.Second

// passthroughRole names the passthrough's port in the parent process.
const passthroughRole = "passthrough"

// acceptRetry is the pause after the passthrough has failed to accept a connection.
const acceptRetry = 100 * time.Millisecond

// passthrough forwards the outbound connections of a pod that has no Workload to their original destinations. The
// pod's rules redirect these connections to Envoy's port, but Envoy cannot run without an identity. A forwarded
// connection has no mesh certificate, so other sidecars treat it like a connection from a pod without a sidecar.
//
// The zero value is a passthrough that has not been started.
type passthrough struct {
	mu       sync.Mutex // guards the fields below
	listener net.Listener
	released time.Time          // when the listener was closed
	cancel   context.CancelFunc // terminates the connections
}

// start forwards the connections that arrive at an address. The destination function returns the address that the
// application dialed.
func (p *passthrough) start(address string, destination func(*net.TCPConn) (netip.AddrPort, error)) error {
	l, err := parent.Listen(passthroughRole, address, func() (net.Listener, error) { return net.Listen("tcp4", address) })
	if err != nil {
		return fmt.Errorf("listen for the application's outbound connections: %w", err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	p.mu.Lock()
	defer p.mu.Unlock()
	p.listener, p.cancel = l, cancel
	go func() {
		for {
			conn, err := l.Accept()
			if err == nil {
				go forwardConnection(ctx, conn.(*net.TCPConn), destination)
			} else if errors.Is(err, net.ErrClosed) || wait.Sleep(ctx, acceptRetry) != nil { // other errors, such as a lack of descriptors, are temporary
				return
			}
		}
	}()
	return nil
}

// release frees the port for Envoy. Established connections stay open.
func (p *passthrough) release() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !parent.Detaching() {
		parent.Release(passthroughRole, p.listener)
	}
	if p.listener != nil {
		p.listener.Close()
		p.listener, p.released = nil, time.Now()
	}
}

// stop frees the port and terminates all connections.
func (p *passthrough) stop() {
	p.release()
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.cancel != nil {
		p.cancel()
	}
}

// replacesEnvoy reports whether the pod is ready although Envoy is not.
func (p *passthrough) replacesEnvoy() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.listener != nil || time.Since(p.released) < handoverTime
}

// forwardConnection copies data between the application and its destination until both have finished or ctx is done.
func forwardConnection(ctx context.Context, app *net.TCPConn, destination func(*net.TCPConn) (netip.AddrPort, error)) {
	const connectTimeout = 10 * time.Second
	defer app.Close()
	to, err := destination(app)
	if err != nil || to.String() == app.LocalAddr().String() { // a direct connection would be forwarded to this port forever
		return
	}
	conn, err := (&net.Dialer{Timeout: connectTimeout}).DialContext(ctx, "tcp", to.String())
	if err != nil {
		_ = app.SetLinger(0) // report the failure with a reset, if possible
		return
	}
	peer := conn.(*net.TCPConn)
	abort := func() {
		app.Close()
		peer.Close()
	}
	defer abort()
	defer context.AfterFunc(ctx, abort)()
	copyAll := func(to, from *net.TCPConn) {
		if _, err := io.Copy(to, from); err != nil || to.CloseWrite() != nil {
			abort()
		}
	}
	var sending sync.WaitGroup
	sending.Go(func() { copyAll(peer, app) })
	copyAll(app, peer)
	sending.Wait()
}
