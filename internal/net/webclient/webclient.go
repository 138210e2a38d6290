// Package webclient provides the HTTP client with which servers and agents call the hosts named in a spec.
//
// Third parties control those host names and can point them at any address. The client therefore checks the
// address of each connection instead of relying on an earlier DNS lookup.
package webclient

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"syscall"
	"time"

	"github.com/ztmesh/ztmesh/internal/net/egressaddr"
)

// ErrReserved is returned when a host resolves to a reserved address that no Exception allows.
var ErrReserved = errors.New("the host has a reserved address, such as a loopback or cloud metadata address")

const (
	maxBody   = 1 << 20
	timeout   = 10 * time.Second // covers a request, its redirects and the response body
	redirects = 5
)

// Options configures a client.
type Options struct {
	TLS       *tls.Config    // if nil, servers are verified against the public roots
	Forbidden []netip.Prefix // addresses to treat as reserved, such as those of the servers
	Allowed   []netip.Prefix // reserved addresses that an Exception allows
	Proxy     *Proxy         // nil for direct connections
	// Control is called for each socket before it connects, like net.Dialer.Control. It may be nil.
	Control func(network, address string, c syscall.RawConn) error
}

// New returns an HTTP client that blocks connections to reserved addresses. It ignores the proxy settings in the
// environment. It follows redirects only on the same host. A response may be at most 1 MiB and must arrive within 10
// seconds.
func New(o Options) *http.Client {
	return &http.Client{
		Timeout: timeout,
		Transport: bounded{&http.Transport{
			DialContext: o.dial, TLSClientConfig: o.TLS, MaxResponseHeaderBytes: 64 << 10, DisableKeepAlives: true,
		}},
		CheckRedirect: func(next *http.Request, before []*http.Request) error {
			if first := before[0].URL; next.URL.Scheme != first.Scheme || next.URL.Host != first.Host {
				return fmt.Errorf("the server redirects to a different origin, %s://%s", next.URL.Scheme, next.URL.Host)
			}
			if len(before) > redirects {
				return fmt.Errorf("the server redirects more than %d times", redirects)
			}
			return nil
		},
	}
}

func (o Options) dial(ctx context.Context, network, address string) (net.Conn, error) {
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	if o.Proxy != nil && !egressaddr.Bypasses(o.Proxy.NoProxy, host) {
		if o.onlyReserved(ctx, host) {
			return nil, ErrReserved
		}
		return o.Proxy.connect(ctx, &net.Dialer{Control: o.Control}, address)
	}
	dialer := &net.Dialer{Control: func(network, address string, c syscall.RawConn) error {
		switch a, err := netip.ParseAddrPort(address); {
		case err != nil:
			return err
		case !o.permits(a.Addr()):
			return ErrReserved
		case o.Control != nil:
			return o.Control(network, address, c)
		}
		return nil
	}}
	return dialer.DialContext(ctx, network, address)
}

// permits reports whether the client may connect to an address.
func (o Options) permits(a netip.Addr) bool {
	a = a.Unmap().WithZone("")
	return !egressaddr.Reserved(a) && !egressaddr.Contains(o.Forbidden, a) || egressaddr.Contains(o.Allowed, a)
}

// bounded limits the size of response bodies after decompression.
type bounded struct{ http.RoundTripper }

func (b bounded) RoundTrip(req *http.Request) (*http.Response, error) {
	resp, err := b.RoundTripper.RoundTrip(req)
	if err == nil {
		resp.Body = http.MaxBytesReader(nil, resp.Body, maxBody)
	}
	return resp, err
}
