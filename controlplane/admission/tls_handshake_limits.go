package admission

import (
	"crypto/tls"
	"errors"
	"net"
	"runtime"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/credentials"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/xds"
)

// These constants limit how long a TLS handshake waits for a CPU slot. Each limit is short enough that the
// handshake can still finish before the client times out, so that the server does not spend CPU time on a
// client that has given up.
const (
	proxyWait   = xds.ServerTimeout * 7 / 10 // for Envoy, which is recognized by its SNI
	otherWait   = 1500 * time.Millisecond    // for other clients
	resumedWait = 10 * time.Second           // for a handshake that has already used a slot
)

// errClientGone is returned when a client closes its connection while its TLS handshake is waiting for a CPU
// slot.
var errClientGone = errors.New("TLS: the client disconnected before the handshake could run")

// Handshakes provides the TLS credentials for the node port and limits concurrent handshakes. A handshake
// takes almost a millisecond of CPU time, so thousands of simultaneous handshakes would starve the rest of
// the server. Each CPU therefore has one slot, which a handshake must hold while it computes. A handshake
// releases its slot while it waits for data from the client.
//
// Certificate renewals, which use the server name identity.RenewalServerName, have a separate queue so that a
// reconnecting fleet does not delay them.
//
// Two other designs were rejected:
//   - Limiting the handshake rate. A low rate would slow down a reconnecting fleet (10,000 proxies at 25 per
//     second take 400 seconds), and a high rate would provide no protection.
//   - Limiting only how long a handshake may wait in the queue. The server would waste CPU time on clients
//     that have waited so long that they are about to time out.
type Handshakes struct {
	credentials.TransportCredentials // built from the tls field
	tls                              *tls.Config
	arriving, renewals               *queue
	resumed                          *queue        // handshakes that have already used a slot and need another
	patience                         time.Duration // maximum wait for clients other than Envoy
	rejected, gone                   prometheus.Counter
}

// NewHandshakes returns node port credentials that use the given TLS configuration.
func NewHandshakes(config *tls.Config, metrics prometheus.Registerer) *Handshakes {
	gauge := prometheus.NewGauge(prometheus.GaugeOpts{
		Name: "zt_controlplane_waiting_handshakes", Help: "Number of TLS handshakes on the node port that are waiting for CPU time.",
	})
	waiting := func(more int) { gauge.Add(float64(more)) }
	processors := runtime.GOMAXPROCS(0)
	h := &Handshakes{
		arriving: newQueue(processors, waiting), resumed: newQueue(processors, waiting), renewals: newQueue(1, waiting),
		patience: otherWait,
		rejected: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "zt_controlplane_crowded_handshakes_total", Help: "Number of TLS handshakes that were rejected on the node port because they waited too long for CPU time.",
		}),
		gone: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "zt_controlplane_gone_handshakes_total", Help: "Number of TLS handshakes on the node port that the client abandoned while the handshake was waiting for CPU time.",
		}),
	}
	metrics.MustRegister(gauge, h.rejected, h.gone)
	h.tls = config.Clone()
	forConnection := config.GetConfigForClient
	h.tls.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		if c, ok := hello.Conn.(*queuedConn); ok {
			if err := c.enter(hello.ServerName); err != nil {
				return nil, err
			}
		}
		if forConnection == nil {
			return nil, nil
		}
		return forConnection(hello)
	}
	h.TransportCredentials = credentials.NewTLS(h.tls)
	return h
}

// ServerHandshake implements credentials.TransportCredentials.
func (h *Handshakes) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	c := &queuedConn{Conn: raw, handshakes: h}
	defer c.leave()
	return h.TransportCredentials.ServerHandshake(c)
}

// Clone returns h itself, because all clones must share the same queues.
func (h *Handshakes) Clone() credentials.TransportCredentials { return h }

// queuedConn is a connection that waits for a CPU slot before each computation step of its TLS handshake.
// Only one goroutine may use it until the handshake is complete.
type queuedConn struct {
	net.Conn
	handshakes *Handshakes
	queue      *queue        // nil before and after the handshake
	patience   time.Duration // maximum wait for a slot
	hasSlot    bool
}

func (c *queuedConn) enter(serverName string) error {
	c.queue, c.patience = c.handshakes.arriving, c.handshakes.patience
	switch serverName {
	case identity.RenewalServerName:
		c.queue = c.handshakes.renewals
	case xds.ServerName:
		c.patience = proxyWait
	}
	return c.acquire()
}

func (c *queuedConn) acquire() error {
	if err := c.queue.acquire(c.patience); err != nil {
		c.handshakes.rejected.Inc()
		return err
	}
	if closedByPeer(c.Conn) {
		c.handshakes.gone.Inc()
		c.queue.release(false)
		return errClientGone
	}
	c.hasSlot = true
	return nil
}

func (c *queuedConn) release() {
	if c.hasSlot {
		c.hasSlot = false
		c.queue.release(true)
	}
}

func (c *queuedConn) leave() {
	c.release()
	c.queue = nil
}

// Read releases the connection's slot while it waits for data, and then reacquires a slot.
func (c *queuedConn) Read(b []byte) (int, error) {
	if c.queue == nil {
		return c.Conn.Read(b)
	}
	c.release()
	n, err := c.Conn.Read(b)
	if err != nil {
		return n, err
	}
	if c.queue == c.handshakes.arriving {
		c.queue, c.patience = c.handshakes.resumed, resumedWait // use a separate queue, because the client could time out while waiting behind new handshakes
	}
	return n, c.acquire()
}
