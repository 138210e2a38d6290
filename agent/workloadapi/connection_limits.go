package workloadapi

import (
	"io"
	"net"
	"slices"
	"sync"
	"time"
)

const (
	// maxConnections limits the open connections of each Unix user that may use the socket.
	maxConnections = 4096
	// maxForeignConnections limits the total number of open connections of all other users. The server accepts
	// these connections only to tell a misconfigured application why it is rejected.
	maxForeignConnections = 32
	// foreignLife and foreignBytes limit the duration and the input of each such connection.
	foreignLife  = 10 * time.Second
	foreignBytes = 64 << 10

	// foreign is the key under which the connections of all other users are counted.
	foreign = -1
)

// A limitedListener identifies the user of each connection, and immediately closes connections that exceed the
// user's limit. It never stops accepting, so that one user's connections cannot delay another user.
type limitedListener struct {
	net.Listener
	server *Server

	mu   sync.Mutex
	open map[int64]int // number of open connections, by UID
}

// Accept implements net.Listener. It returns a *userConn.
func (l *limitedListener) Accept() (net.Conn, error) {
	for {
		conn, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		if admitted := l.admit(conn); admitted != nil {
			return admitted, nil
		}
		conn.Close()
	}
}

// admit returns nil if the connection must be closed.
func (l *limitedListener) admit(conn net.Conn) *userConn {
	uid, pid, err := Peer(conn)
	if err != nil {
		return nil
	}
	key, limit := int64(uid), maxConnections
	if !slices.Contains(l.server.cfg.Users, uid) {
		key, limit = foreign, maxForeignConnections
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.open[key] >= limit {
		l.server.limitLog.Do(func() {
			l.server.cfg.Logger.Warn("closing new Workload API connections, because too many are open", "uid", uid, "pid", pid, "limit", limit)
		})
		return nil
	}
	l.open[key]++
	c := &userConn{Conn: conn, input: conn, uid: uid, pid: pid, release: sync.OnceFunc(func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.open[key]--
	})}
	if key == foreign {
		c.input, c.deadline = io.LimitReader(conn, foreignBytes), time.Now().Add(foreignLife)
	}
	return c
}

// A userConn is a connection that a limitedListener has accepted.
type userConn struct {
	net.Conn
	input    io.Reader
	deadline time.Time // zero if the connection may stay open
	uid      uint32
	pid      int32
	release  func()
}

// Read implements net.Conn.
func (c *userConn) Read(b []byte) (int, error) { return c.input.Read(b) }

// SetDeadline implements net.Conn. gRPC sets a deadline for the handshake and removes it afterward, which must
// not remove the connection's own deadline.
func (c *userConn) SetDeadline(t time.Time) error {
	if !c.deadline.IsZero() {
		t = c.deadline
	}
	return c.Conn.SetDeadline(t)
}

// Close implements net.Conn.
func (c *userConn) Close() error {
	c.release()
	return c.Conn.Close()
}
