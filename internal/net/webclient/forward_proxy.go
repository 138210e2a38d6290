package webclient

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"time"
)

// ErrProxy is returned when the forward proxy is unreachable or does not open a tunnel.
var ErrProxy = errors.New("cannot connect through the forward proxy")

// Proxy is a forward proxy. Like Envoy, the client uses the CONNECT method for all URLs, including http URLs.
type Proxy struct {
	URL     string
	CA      string   // PEM; if empty, an https proxy is verified against the public roots
	NoProxy []string // see outside.Bypasses
	// Authorization returns the value of the Proxy-Authorization header, or "" to omit it. It may be nil.
	Authorization func() (string, error)
}

// lookupTimeout limits the lookup in onlyReserved. It is short, because a network that has a forward proxy may not
// respond to queries for public names.
const lookupTimeout = time.Second

// onlyReserved reports whether a host resolves on this machine, and only to addresses that the client must not use.
// The forward proxy resolves the host again, so it needs its own rules against reserved addresses.
func (o Options) onlyReserved(ctx context.Context, host string) bool {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	addresses, _ := net.DefaultResolver.LookupNetIP(ctx, "ip", host) // the proxy may still be able to resolve the host
	return len(addresses) > 0 && !slices.ContainsFunc(addresses, o.permits)
}

// Dial opens a tunnel to an address of the form host:port. It ignores NoProxy, and accepts reserved addresses.
func (p *Proxy) Dial(ctx context.Context, address string) (net.Conn, error) {
	return p.connect(ctx, &net.Dialer{}, address)
}

// connect opens a tunnel to an address of the form host:port.
func (p *Proxy) connect(ctx context.Context, dialer *net.Dialer, address string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout) // http.Transport does not cancel a dial together with its request
	defer cancel()
	conn, err := p.dial(ctx, dialer)
	if err == nil {
		stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
		if err = p.request(conn, address); !stop() {
			err = ctx.Err()
		}
		if err == nil {
			return conn, nil
		}
		_ = conn.Close()
	}
	return nil, fmt.Errorf("%w %s: %w", ErrProxy, p.URL, err)
}

func (p *Proxy) dial(ctx context.Context, dialer *net.Dialer) (net.Conn, error) {
	u, err := url.Parse(p.URL)
	if err != nil {
		return nil, err
	}
	if u.Scheme == "http" {
		return dialer.DialContext(ctx, "tcp", net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), "80")))
	}
	config := &tls.Config{MinVersion: tls.VersionTLS12}
	if p.CA != "" {
		config.RootCAs = x509.NewCertPool()
		config.RootCAs.AppendCertsFromPEM([]byte(p.CA))
	}
	return (&tls.Dialer{NetDialer: dialer, Config: config}).DialContext(ctx, "tcp", net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), "443")))
}

// request sends the CONNECT request and reads the response.
func (p *Proxy) request(conn net.Conn, address string) error {
	req := &http.Request{Method: http.MethodConnect, URL: &url.URL{Opaque: address}, Host: address, Header: http.Header{}}
	if p.Authorization != nil {
		value, err := p.Authorization()
		if err != nil {
			return err
		}
		if value != "" {
			req.Header.Set("Proxy-Authorization", value)
		}
	}
	if err := req.Write(conn); err != nil {
		return err
	}
	// The reader cannot consume data of the tunnel, because an HTTP or TLS server waits for its client.
	resp, err := http.ReadResponse(bufio.NewReader(io.LimitReader(conn, maxBody)), req) //nolint:bodyclose // the body is the tunnel
	if err != nil {
		return err
	}
	if resp.StatusCode/100 != 2 {
		return fmt.Errorf("the response to CONNECT %s has the status %d %s", address, resp.StatusCode, http.StatusText(resp.StatusCode))
	}
	return nil
}
