// Package names serves DNS queries from local applications. It resolves mesh names to their virtual addresses
// and forwards all other queries. A Proxy receives redirected queries and forwards each one to the server that the
// client chose. A Server by itself is an ordinary DNS server that forwards queries to the host's name servers.
package names

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"sync/atomic"
	"time"

	"github.com/miekg/dns"
	"golang.org/x/sync/errgroup"
)

// upstreamTimeout is the timeout for a query to one upstream name server. DNS clients repeat a query
// after 5 seconds without a response, so the timeout is shorter than 5 seconds.
const upstreamTimeout = 2 * time.Second

// Server is a DNS server.
type Server struct {
	hosts atomic.Pointer[hosts]
	// Upstream returns the host's resolver configuration: its search domains and the name servers for
	// non-mesh names. It is called for every query, because the configuration can change.
	Upstream func() (*dns.ClientConfig, error)
}

// HostConfig returns the resolver configuration from /etc/resolv.conf.
func HostConfig() (*dns.ClientConfig, error) { return dns.ClientConfigFromFile("/etc/resolv.conf") }

// Listener is a pair of UDP and TCP sockets on which a Server receives queries.
type Listener struct {
	udp net.PacketConn
	tcp net.Listener
}

// Listen listens on address over both UDP and TCP. If the port is 0, it chooses a port that is free for both
// protocols.
func Listen(address netip.AddrPort) (*Listener, error) {
	for attempt := 0; ; attempt++ {
		tcp, err := net.Listen("tcp", address.String())
		if err != nil {
			return nil, fmt.Errorf("serve DNS: %w", err)
		}
		udp, err := net.ListenPacket("udp", tcp.Addr().String())
		if err == nil {
			return &Listener{udp, tcp}, nil
		}
		tcp.Close()
		if address.Port() != 0 || attempt == 10 {
			return nil, fmt.Errorf("serve DNS: %w", err)
		}
	}
}

// FileListener returns a listener with copies of the sockets that Listener.Sockets has returned in another process.
func FileListener(udp, tcp *os.File) (l *Listener, err error) {
	l = &Listener{}
	if l.udp, err = net.FilePacketConn(udp); err != nil {
		return nil, fmt.Errorf("serve DNS: %w", err)
	}
	if l.tcp, err = net.FileListener(tcp); err != nil {
		return nil, errors.Join(fmt.Errorf("serve DNS: %w", err), l.udp.Close())
	}
	return l, nil
}

// Sockets returns the listener's sockets, so that they can be passed to another process.
func (l *Listener) Sockets() (udp net.PacketConn, tcp net.Listener) { return l.udp, l.tcp }

// Addr returns the listener's address and port.
func (l *Listener) Addr() netip.AddrPort { return l.tcp.Addr().(*net.TCPAddr).AddrPort() }

// Close closes a listener that was not passed to Serve.
func (l *Listener) Close() error { return errors.Join(l.udp.Close(), l.tcp.Close()) }

// Serve handles queries until ctx is canceled. Cancellation is not an error.
//
// Deprecated: Use [Proxy.Serve], with the Server in its Names field.
func (s *Server) Serve(ctx context.Context, listeners ...*Listener) error {
	g, ctx := errgroup.WithContext(ctx)
	for _, l := range listeners {
		for _, server := range []*dns.Server{{PacketConn: l.udp, Handler: s}, {Listener: l.tcp, Handler: s}} {
			stop := context.AfterFunc(ctx, func() {
				_ = server.Shutdown() // fails if the server has not started; closing the sockets then stops it
				l.udp.Close()
				l.tcp.Close()
			})
			defer stop()
			g.Go(func() error {
				if err := server.ActivateAndServe(); err != nil && ctx.Err() == nil && !errors.Is(err, net.ErrClosed) {
					return fmt.Errorf("serve DNS: %w", err)
				}
				return nil
			})
		}
	}
	return g.Wait()
}

// ServeDNS responds to one query.
func (s *Server) ServeDNS(w dns.ResponseWriter, query *dns.Msg) {
	if len(query.Question) != 1 {
		_ = w.WriteMsg(new(dns.Msg).SetRcode(query, dns.RcodeFormatError))
		return
	}
	conf := s.config()
	response := s.meshResponse(query, conf.Search)
	if response == nil {
		response = forward(query, conf, w.LocalAddr().Network())
	}
	_ = w.WriteMsg(response) // on error, the client retries
}

// config returns the host's resolver configuration. If the configuration cannot be read, the result is empty, so
// that mesh names still resolve.
func (s *Server) config() *dns.ClientConfig {
	conf, err := s.Upstream()
	if err != nil {
		return &dns.ClientConfig{}
	}
	return conf
}

// forward sends a query to the host's name servers in order.
func forward(query *dns.Msg, conf *dns.ClientConfig, network string) *dns.Msg {
	client := &dns.Client{Net: network, Timeout: upstreamTimeout, UDPSize: dns.MaxMsgSize}
	last := new(dns.Msg).SetRcode(query, dns.RcodeServerFailure)
	for _, server := range conf.Servers {
		response, _, err := client.Exchange(query, net.JoinHostPort(server, conf.Port))
		if err != nil {
			continue
		}
		response.Compress = true // without compression, the response may exceed the size limit
		if last = response; response.Rcode != dns.RcodeServerFailure && response.Rcode != dns.RcodeRefused {
			break
		}
	}
	return last
}
