// Package protoprobe connects to a local application in order to find out which protocol it speaks.
package protoprobe

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"os"
	"time"
)

// These constants name the protocols that a probe can observe. Agents report them in ApplicationReport.speaks.
const (
	TLS         = "tls"
	HTTP        = "http"
	HTTP2       = "http2"
	SSH         = "ssh"
	ServerFirst = "server-first" // any other protocol in which the server sends first
	Other       = "other"        // the application rejects TLS and both versions of HTTP
)

// A Prober probes one port. It opens one connection at a time, because the application may have only one thread.
type Prober struct {
	Dial func(context.Context) (net.Conn, error)
	Wait time.Duration // the time limit for each connection
}

// Greeting returns HTTP2, SSH or ServerFirst if the application sends data first, and "" otherwise. It sends nothing.
func (p Prober) Greeting(ctx context.Context) string {
	switch greeting, _ := p.exchange(ctx, ""); {
	case len(greeting) == 0:
		return ""
	case isSettings(greeting):
		return HTTP2
	case bytes.HasPrefix(greeting, []byte("SSH-")):
		return SSH
	}
	return ServerFirst
}

// http2Preface is the client's connection preface, including an empty SETTINGS frame (RFC 9113, section 3.4).
const http2Preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00"

// grpcHeaders is a HEADERS frame for "POST /" with the content type application/grpc.
const grpcHeaders = "\x00\x00\x21\x01\x05\x00\x00\x00\x01" + "\x83\x86\x84\x01\x09localhost\x0f\x10\x10application/grpc"

// Protocols returns either TLS, or the versions of HTTP that the application responds to, or Other. It returns nil if
// the application does not respond in time.
func (p Prober) Protocols(ctx context.Context) (speaks []string) {
	// TLS is tested first, because many TLS servers respond to a plaintext request with a plaintext HTTP error.
	if p.SpeaksTLS(ctx) {
		return []string{TLS}
	}
	first, ended := p.exchange(ctx, "OPTIONS * HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
	if bytes.HasPrefix(first, []byte("HTTP/1.")) {
		speaks = append(speaks, HTTP)
	}
	// A gRPC request follows the preface, because a port that is shared through connection multiplexing responds only
	// to such a request.
	second, _ := p.exchange(ctx, http2Preface+grpcHeaders)
	if isSettings(second) {
		speaks = append(speaks, HTTP2)
	}
	if speaks == nil && (ended || len(first) > 0) {
		return []string{Other}
	}
	return speaks
}

func isSettings(b []byte) bool {
	return len(b) == 9 && b[0] == 0 && b[3] == 4 && bytes.Equal(b[5:], make([]byte, 4))
}

func (p Prober) dial(ctx context.Context) net.Conn {
	ctx, cancel := context.WithTimeout(ctx, p.Wait)
	defer cancel()
	conn, err := p.Dial(ctx)
	if err != nil {
		return nil
	}
	deadline, _ := ctx.Deadline()
	_ = conn.SetDeadline(deadline) // fails only for a closed connection
	return conn
}

// exchange sends a request on a new connection, and returns the first nine bytes of the response. It also reports
// whether the application responded or closed the connection in time.
func (p Prober) exchange(ctx context.Context, request string) (response []byte, ended bool) {
	conn := p.dial(ctx)
	if conn == nil {
		return nil, false
	}
	defer conn.Close()
	io.WriteString(conn, request)
	response = make([]byte, 9)
	n, err := io.ReadFull(conn, response)
	return response[:n], !errors.Is(err, os.ErrDeadlineExceeded)
}

// SpeaksTLS reports whether the port responds to a ClientHello with a TLS record, even if the handshake then fails.
func (p Prober) SpeaksTLS(ctx context.Context) bool {
	conn := p.dial(ctx)
	if conn == nil {
		return false
	}
	defer conn.Close()
	seen := &recordingConn{Conn: conn}
	_ = tls.Client(seen, &tls.Config{ServerName: "localhost"}).HandshakeContext(ctx)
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
