// Package handover lets a server leave its listening socket to another process without losing a request.
//
// The graceful shutdowns of gRPC and net/http close a connection that the server has accepted but has not started to
// serve. The client's call then fails, although the next process would have served it. A server avoids that by calling
// Listener.Drain before it shuts down.
package handover

import (
	"context"
	"net"
	"sync"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// A Listener tracks the connections that its server has not written to yet.
type Listener struct {
	net.Listener
	closeSocket func() error
	closed      chan struct{}
	closing     sync.Once
	expired     context.Context // done when the context of Drain is done
	expire      context.CancelFunc

	mu       sync.Mutex // guards draining, and orders pending.Add before pending.Wait
	draining bool
	pending  sync.WaitGroup // counts those connections, and the calls of Accept that may still return one
}

// NewListener wraps a listener.
func NewListener(l net.Listener) *Listener {
	expired, expire := context.WithCancel(context.Background())
	return &Listener{Listener: l, closeSocket: sync.OnceValue(l.Close), closed: make(chan struct{}), expired: expired, expire: expire}
}

// Accept implements net.Listener, and returns a *Conn. After Drain, it blocks until Close is called, so that the server
// keeps running.
func (l *Listener) Accept() (net.Conn, error) {
	if l.addPending() {
		conn, err := l.Listener.Accept()
		if err == nil {
			return &Conn{Conn: conn, served: sync.OnceFunc(l.pending.Done), untrack: context.AfterFunc(l.expired, func() { conn.Close() })}, nil
		}
		l.pending.Done()
		if !l.isDraining() {
			return nil, err
		}
	}
	<-l.closed
	return nil, net.ErrClosed
}

// addPending counts a call of Accept. It returns false if the listener is draining.
func (l *Listener) addPending() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.draining {
		l.pending.Add(1)
	}
	return !l.draining
}

func (l *Listener) isDraining() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.draining
}

// Drain closes this process's copy of the socket. It then waits until the server has written to or closed each accepted
// connection, or until ctx is done.
//
// All connections are closed when ctx is done, even if Drain has returned. Otherwise, a client that never completes its
// handshake would delay the shutdown of a gRPC server.
func (l *Listener) Drain(ctx context.Context) {
	context.AfterFunc(ctx, l.expire)
	l.mu.Lock()
	l.draining = true
	l.mu.Unlock()
	_ = l.closeSocket() // Close returns the error
	served := make(chan struct{})
	go func() {
		l.pending.Wait()
		close(served)
	}()
	_ = wait.For(ctx, served) // the connections that are left are being closed
}

// Close implements net.Listener.
func (l *Listener) Close() error {
	l.closing.Do(func() { close(l.closed) })
	return l.closeSocket()
}

// A Conn is a connection that a Listener has accepted.
type Conn struct {
	net.Conn
	served  func()
	untrack func() bool
}

// Write implements net.Conn.
func (c *Conn) Write(b []byte) (int, error) {
	defer c.served()
	return c.Conn.Write(b)
}

// Close implements net.Conn.
func (c *Conn) Close() error {
	defer c.served()
	c.untrack()
	return c.Conn.Close()
}
