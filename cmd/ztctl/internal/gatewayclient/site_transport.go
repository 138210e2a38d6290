package gatewayclient

import (
	"context"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"
)

// A laptop's connections fail silently while it sleeps, but they are just as silent while the gateway is paused. Open
// requests therefore wait much longer than new ones.
const (
	pingAfter = 30 * time.Second
	// pingTimeout outlasts a pause of 45 seconds, after which the kernel may take as long again to retransmit the ping.
	pingTimeout = 100 * time.Second
	// maxSilence is the time without any data from which new requests get new connections.
	maxSilence = pingAfter + 15*time.Second
)

// A siteTransport sends requests with a copy of a template, which it replaces when the copy's connections are silent.
type siteTransport struct {
	template *http.Transport

	mu      sync.Mutex // guards the following fields
	current *http.Transport
	heard   *atomic.Int64 // when current last received data, by the wall clock, which also runs during sleep
}

// RoundTrip implements http.RoundTripper.
func (t *siteTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	return t.responsive().RoundTrip(req)
}

func (t *siteTransport) responsive() *http.Transport {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.current != nil {
		if time.Since(time.Unix(0, t.heard.Load())) < maxSilence {
			return t.current
		}
		go t.current.CloseIdleConnections() // closing a silent TLS connection can block
	}
	heard := new(atomic.Int64)
	heard.Store(time.Now().UnixNano())
	t.current, t.heard = t.template.Clone(), heard
	t.current.HTTP2 = &http.HTTP2Config{SendPingTimeout: pingAfter, PingTimeout: pingTimeout}
	t.current.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := t.template.DialContext(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return &heardConn{conn, heard}, nil
	}
	return t.current
}

// CloseIdleConnections closes the connections that carry no request.
func (t *siteTransport) CloseIdleConnections() { t.responsive().CloseIdleConnections() }

// A heardConn records when it receives data.
type heardConn struct {
	net.Conn
	heard *atomic.Int64
}

func (c *heardConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n > 0 {
		c.heard.Store(time.Now().UnixNano())
	}
	return n, err
}
