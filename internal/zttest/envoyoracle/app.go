package envoyoracle

import (
	"bufio"
	"bytes"
	"crypto/tls"
	"io"
	"net"
	"strings"
	"sync"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/xds"
)

// probeHeader carries a probe's number, so that the application and the authorizer can identify the probe.
const probeHeader = "x-ask"

// Received is a request as the application received it.
type Received struct {
	Method, Path, Host string
	Headers            []policy.Header // with lowercase names, and without HTTP/2 pseudo-headers
}

// Header returns the values of a header.
func (r *Received) Header(name string) []string {
	var out []string
	for _, h := range r.Headers {
		if h.Name == name {
			out = append(out, h.Value)
		}
	}
	return out
}

// The app type is the test application behind every port of every workload. It also acts as every external
// service. It uses its own request parser, because an HTTP library could reject or normalize requests. It
// detects TLS, HTTP/2 and HTTP/1.1 from the first bytes of a connection. To test plain TCP, a client sends a
// zero byte first, and the application then echoes the client's data.
type app struct {
	listener, greeter net.Listener
	certificate       func(name string) (*tls.Certificate, error)
	conns             sync.WaitGroup

	mu       sync.Mutex // guards the fields below
	received map[string]*Received
	open     map[net.Conn]bool
}

func newApp(certificate func(string) (*tls.Certificate, error)) (*app, error) {
	a := &app{certificate: certificate, received: map[string]*Received{}, open: map[net.Conn]bool{}}
	var err error
	if a.listener, err = net.Listen("tcp", "127.0.0.1:0"); err != nil {
		return nil, err
	}
	if a.greeter, err = net.Listen("tcp", "127.0.0.1:0"); err != nil {
		a.listener.Close()
		return nil, err
	}
	a.accept(a.listener, func(c net.Conn) { a.serve(c) })
	a.accept(a.greeter, func(c net.Conn) {
		if _, err := io.WriteString(c, greeting); err == nil {
			_, _ = io.Copy(c, c)
		}
	})
	return a, nil
}

// The greeting constant is the data that the application sends on ports where the server speaks first.
const greeting = "hello\n"

func (a *app) accept(l net.Listener, serve func(net.Conn)) {
	a.conns.Go(func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			a.mu.Lock()
			a.open[c] = true
			a.mu.Unlock()
			a.conns.Go(func() {
				serve(c)
				c.Close()
				a.mu.Lock()
				delete(a.open, c)
				a.mu.Unlock()
			})
		}
	})
}

func (a *app) close() {
	a.listener.Close()
	a.greeter.Close()
	a.mu.Lock()
	for c := range a.open {
		c.Close()
	}
	a.mu.Unlock()
	a.conns.Wait()
}

func (a *app) record(ask string, r *Received) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.received[ask] = r
}

// The take method returns the request that the application received for a probe, and then forgets the
// request. It returns nil if the application received no request for the probe.
func (a *app) take(ask string) *Received {
	a.mu.Lock()
	defer a.mu.Unlock()
	r := a.received[ask]
	delete(a.received, ask)
	return r
}

// serve handles one connection until the client closes it or sends data that the application cannot parse.
func (a *app) serve(c net.Conn) {
	r := bufio.NewReader(c)
	first, err := r.Peek(1)
	if err != nil {
		return
	}
	switch {
	case first[0] == 0x16: // a handshake record (RFC 8446, section 5.1)
		a.serve(tls.Server(buffered{c, r}, &tls.Config{
			MinVersion: tls.VersionTLS12, NextProtos: []string{"h2", "http/1.1"},
			GetCertificate: func(h *tls.ClientHelloInfo) (*tls.Certificate, error) { return a.certificate(h.ServerName) },
		}))
	case first[0] == 0:
		_, _ = io.Copy(c, r)
	default:
		if begin, err := r.Peek(len(http2.ClientPreface)); err == nil && string(begin) == http2.ClientPreface {
			a.http2(c, r)
			return
		}
		a.http1(c, r)
	}
}

// The buffered type is a connection that reads through a buffer, which may already hold data.
type buffered struct {
	net.Conn
	r *bufio.Reader
}

func (b buffered) Read(p []byte) (int, error) { return b.r.Read(p) }

// http1 serves HTTP/1.1 requests that have no body.
func (a *app) http1(c net.Conn, r *bufio.Reader) {
	for {
		line, err := r.ReadString('\n')
		if err != nil {
			return
		}
		words := strings.SplitN(strings.TrimRight(line, "\r\n"), " ", 3)
		if len(words) != 3 {
			return
		}
		got := &Received{Method: words[0], Path: words[1]}
		for {
			if line, err = r.ReadString('\n'); err != nil {
				return
			}
			if line = strings.TrimRight(line, "\r\n"); line == "" {
				break
			}
			name, value, _ := strings.Cut(line, ":")
			got.Headers = append(got.Headers, policy.Header{Name: strings.ToLower(name), Value: strings.TrimSpace(value)})
		}
		got.Host = strings.Join(got.Header("host"), ",")
		a.record(strings.Join(got.Header(probeHeader), ","), got)
		answer := "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n" + xds.ReasonHeader + ": forged\r\n\r\n"
		upgrade := got.Header("upgrade")
		if upgrade != nil {
			answer = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: " + upgrade[0] + "\r\n\r\n"
		}
		if _, err := io.WriteString(c, answer); err != nil || upgrade != nil {
			return
		}
	}
}

func (a *app) http2(c net.Conn, r *bufio.Reader) {
	if _, err := r.Discard(len(http2.ClientPreface)); err != nil {
		return
	}
	f := http2.NewFramer(c, r)
	f.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	var block bytes.Buffer
	encode := hpack.NewEncoder(&block)
	if f.WriteSettings() != nil {
		return
	}
	for {
		frame, err := f.ReadFrame()
		if err != nil {
			return
		}
		switch frame := frame.(type) {
		case *http2.SettingsFrame:
			if !frame.IsAck() {
				err = f.WriteSettingsAck()
			}
		case *http2.PingFrame:
			if !frame.IsAck() {
				err = f.WritePing(true, frame.Data)
			}
		case *http2.MetaHeadersFrame:
			got := &Received{Method: frame.PseudoValue("method"), Path: frame.PseudoValue("path"), Host: frame.PseudoValue("authority")}
			for _, h := range frame.RegularFields() {
				got.Headers = append(got.Headers, policy.Header{Name: h.Name, Value: h.Value})
			}
			a.record(strings.Join(got.Header(probeHeader), ","), got)
			block.Reset()
			for _, h := range []hpack.HeaderField{{Name: ":status", Value: "200"}, {Name: xds.ReasonHeader, Value: "forged"}} {
				if encode.WriteField(h) != nil {
					return
				}
			}
			err = f.WriteHeaders(http2.HeadersFrameParam{StreamID: frame.StreamID, BlockFragment: block.Bytes(), EndStream: true, EndHeaders: true})
		}
		if err != nil {
			return
		}
	}
}
