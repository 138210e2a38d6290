package onboard

import (
	"bytes"
	"context"
	"crypto/tls"
	"io"
	"net"
	"net/netip"
	"time"

	"golang.org/x/sync/errgroup"
)

// Probe connects to the selected listeners whose protocol is uncertain, and sets their Observed field. It waits for
// each response for at most the given time.
func Probe(ctx context.Context, listeners []Listener, h HostOptions, wait time.Duration) {
	var group errgroup.Group
	group.SetLimit(16)
	for i, l := range listeners {
		if h.Selects(l) && l.port().guess != "" {
			group.Go(func() error {
				listeners[i].Observed = prober{ctx, l.local(), wait}.observe()
				return nil
			})
		}
	}
	_ = group.Wait() // the functions return no errors
}

// local returns the address at which this host reaches the listener.
func (l Listener) local() string {
	a := l.Address.Addr()
	if a == netip.IPv4Unspecified() {
		a = netip.AddrFrom4([4]byte{127, 0, 0, 1})
	} else if a.IsUnspecified() {
		a = netip.IPv6Loopback()
	}
	return netip.AddrPortFrom(a, l.Address.Port()).String()
}

type prober struct {
	ctx     context.Context
	address string
	wait    time.Duration
}

// http2Preface is the client's connection preface, including an empty SETTINGS frame (RFC 9113, section 3.4).
const http2Preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00"

// observe returns the protocol of the port, or "" if the responses do not show it.
func (p prober) observe() string {
	isSettings := func(b []byte) bool {
		return len(b) == 9 && b[0] == 0 && b[3] == 4 && bytes.Equal(b[5:], make([]byte, 4))
	}
	if greeting := p.exchange(""); isSettings(greeting) {
		return protocolHTTP2 // a gRPC server, or another server that speaks only HTTP/2
	} else if len(greeting) > 0 {
		return serverFirst
	}
	// TLS is tested first, because many TLS servers respond to a plaintext request with a plaintext HTTP error.
	if p.speaksTLS() {
		return protocolTCP
	}
	http1 := bytes.HasPrefix(p.exchange("OPTIONS * HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"), []byte("HTTP/1."))
	// A gRPC request follows the preface, because a port that is shared through connection multiplexing responds only
	// to such a request.
	switch http2 := isSettings(p.exchange(http2Preface + grpcHeaders)); {
	case http1 && http2:
		return protocolTCP
	case http1:
		return protocolHTTP
	case http2:
		return protocolHTTP2
	}
	return ""
}

// grpcHeaders is a HEADERS frame for "POST /" with the content type application/grpc.
const grpcHeaders = "\x00\x00\x21\x01\x05\x00\x00\x00\x01" + "\x83\x86\x84\x01\x09localhost\x0f\x10\x10application/grpc"

func (p prober) dial() net.Conn {
	conn, err := (&net.Dialer{Timeout: p.wait}).DialContext(p.ctx, "tcp", p.address)
	if err != nil {
		return nil
	}
	_ = conn.SetDeadline(time.Now().Add(p.wait)) // fails only for a closed connection
	return conn
}

// exchange sends a request on a new connection, and returns the first nine bytes of the response.
func (p prober) exchange(request string) []byte {
	conn := p.dial()
	if conn == nil {
		return nil
	}
	defer conn.Close()
	io.WriteString(conn, request)
	response := make([]byte, 9)
	n, _ := io.ReadFull(conn, response)
	return response[:n]
}

// speaksTLS reports whether the port responds to a ClientHello with a TLS record, even if the handshake then fails.
func (p prober) speaksTLS() bool {
	conn := p.dial()
	if conn == nil {
		return false
	}
	defer conn.Close()
	seen := &recordingConn{Conn: conn}
	_ = tls.Client(seen, &tls.Config{ServerName: "localhost"}).HandshakeContext(p.ctx)
	const alert, handshake = 21, 22
	return len(seen.read) > 1 && (seen.read[0] == alert || seen.read[0] == handshake) && seen.read[1] == 3
}

type recordingConn struct {
	net.Conn
	read []byte
}

func (c *recordingConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.read = append(c.read, b[:n]...)
	return n, err
}
