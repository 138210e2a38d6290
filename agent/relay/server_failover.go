package relay

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/internal/net/reach"
	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	// The relay pings a server that has been silent for the pingAfter duration. If the server does not
	// respond within pingTimeout, the connection is considered lost.
	pingAfter   = 2 * time.Second
	pingTimeout = time.Second
	// nextServer is how long the relay waits for one server before it dials the next server in parallel.
	nextServer = time.Second
	// The stable constant is the minimum lifetime of a healthy server connection. A connection that lasts
	// this long resets the reconnection backoff.
	stable = 10 * time.Second
	// gatewayRetry is how often a relay that is connected directly tries to connect through its network's gateway.
	gatewayRetry = 10 * time.Second
)

var errNoServer = errors.New("no server can be reached")

// upstream maintains a connection to one server.
type upstream struct {
	client  func() (*nodeclient.Client, error)
	log     *slog.Logger
	changed *broadcast.Signal // fires when the server field or the failed field changes

	mu     sync.Mutex // guards the following fields
	server *server    // nil if disconnected
	failed bool       // every server has been tried without success since the last connection
}

// server is a connected server.
type server struct {
	address   string
	transport *http.Transport // opens separate connections for requests other than ADS
	conn      *http.ClientConn
	lost      <-chan struct{} // closed when conn has closed
}

// The run method maintains a connection to one server until ctx is canceled. If the connection is lost, it
// fails over to another server. The reconnection delays are randomized, so that agents do not all reconnect
// at the same time.
func (u *upstream) run(ctx context.Context) error {
	lost := "" // address of the last server
	backoff := wait.Backoff{First: xds.RetryBase, Max: xds.RetryMax, Jitter: 1}
	for ctx.Err() == nil {
		s, err := u.connect(ctx, lost)
		u.set(s, err)
		if err == nil {
			connected := time.Now()
			s = u.keep(ctx, s)
			u.set(nil, nil)
			s.close()
			lost = s.address
			if time.Since(connected) >= stable {
				backoff.Reset()
			}
		}
		_ = wait.Sleep(ctx, backoff.Next()) // the loop checks ctx
	}
	return nil
}

// keep waits until the connection is lost or ctx is canceled, and returns the last server. Meanwhile, it replaces a direct
// connection with one through a network gateway, because the instance otherwise loses the proof of its address.
func (u *upstream) keep(ctx context.Context, s *server) *server {
	retry := time.NewTicker(gatewayRetry)
	defer retry.Stop()
	for {
		select {
		case <-s.lost:
			return s
		case <-ctx.Done():
			return s
		case <-retry.C:
		}
		c, err := u.client()
		if err != nil || len(c.Gateways) == 0 || slices.Contains(c.Gateways, s.address) {
			continue
		}
		dialing, cancel := context.WithCancel(ctx)
		go func(lost <-chan struct{}) {
			_ = wait.For(dialing, lost) // a failover must not wait for the dial
			cancel()
		}(s.lost)
		relayed, err := dial(dialing, c, c.Gateways[rand.IntN(len(c.Gateways))])
		if cancel(); err == nil {
			u.set(relayed, nil)
			s.close()
			s = relayed
		}
	}
}

func (u *upstream) set(s *server, err error) {
	u.mu.Lock()
	failedBefore := u.failed
	u.server, u.failed = s, err != nil
	u.mu.Unlock()
	u.changed.Send()
	switch {
	case s != nil:
		u.log.Info("connected to a server", "server", s.address)
	case err != nil && !failedBefore:
		u.log.Warn("no server can be reached", "error", err)
	}
}

// The current method returns the connected server, or nil if no server is connected. The "failed" result
// reports whether every server has been tried without success since the last connection. The returned channel
// is closed as soon as the server or the "failed" value changes.
func (u *upstream) current() (s *server, failed bool, changed <-chan struct{}) {
	changed = u.changed.Next()
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.server, u.failed, changed
}

// The wait method returns the connected server. If no server is connected, it waits up to the given duration
// and returns nil on timeout. If untilFailed is true, it also returns nil as soon as every server has been
// tried without success.
func (u *upstream) wait(ctx context.Context, patience time.Duration, untilFailed bool) *server {
	timeout := time.NewTimer(patience)
	defer timeout.Stop()
	for {
		s, failed, changed := u.current()
		if s != nil && s.conn.Err() == nil || failed && untilFailed {
			return s
		}
		select {
		case <-changed:
		case <-timeout.C:
			return nil
		case <-ctx.Done():
			return nil
		}
	}
}

// The connect method dials the servers in order and returns the first server that responds. If the relay has
// just lost its connection to a server, that server is dialed last.
func (u *upstream) connect(ctx context.Context, lost string) (*server, error) {
	client, err := u.client()
	if err != nil {
		return nil, err
	}
	servers := client.Servers
	if i := slices.Index(servers, lost); i >= 0 {
		servers = append(slices.Delete(slices.Clone(servers), i, i+1), lost)
	}
	type result struct {
		*server
		error
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	results := make(chan result)
	var errs []error
	for calling := 0; calling > 0 || len(servers) > 0; {
		if len(servers) > 0 {
			address := servers[0]
			servers = servers[1:]
			calling++
			go func() {
				s, err := dial(ctx, client, address)
				select {
				case results <- result{s, err}:
				case <-ctx.Done(): // another server responded first
					if err == nil {
						s.close()
					}
				}
			}()
		}
		var next <-chan time.Time
		if len(servers) > 0 {
			next = time.After(nextServer)
		}
		select {
		case r := <-results:
			calling--
			if r.error == nil {
				return r.server, nil
			}
			errs = append(errs, r.error)
		case <-next:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	return nil, errors.Join(errs...)
}

// dial connects to a server.
func dial(ctx context.Context, client *nodeclient.Client, address string) (*server, error) {
	ctx, cancel := context.WithTimeout(ctx, xds.ServerTimeout)
	defer cancel()
	protocols := new(http.Protocols)
	protocols.SetHTTP2(true)
	dialer := client.Dialer()
	t := &http.Transport{
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return dialer.DialContext(ctx, "tcp", address)
		},
		TLSClientConfig:    client.TLS.Clone(),
		Protocols:          protocols,
		HTTP2:              &http.HTTP2Config{SendPingTimeout: pingAfter, PingTimeout: pingTimeout},
		DisableCompression: true,
		IdleConnTimeout:    time.Minute,
	}
	conn, err := t.NewClientConn(ctx, "https", address)
	if err != nil {
		return nil, reach.Node.Explain(address, err)
	}
	lost := make(chan struct{})
	closeOnce := sync.OnceFunc(func() { close(lost) })
	conn.SetStateHook(func(c *http.ClientConn) {
		if c.Err() != nil {
			closeOnce()
		}
	})
	return &server{address, t, conn, lost}, nil
}

func (s *server) close() {
	_ = s.conn.Close() // requests in progress receive an error
	s.transport.CloseIdleConnections()
}
