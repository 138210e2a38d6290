package names

import (
	"bytes"
	"container/list"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"net/netip"
	"os"
	"sync"
	"syscall"
	"time"

	"github.com/miekg/dns"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

const (
	// maxQueries and maxConnections limit the UDP queries and TCP connections that a Proxy handles at once.
	maxQueries, maxConnections = 1024, 256
	// responseWait is how long a Proxy waits for a response over UDP. By then, the kernel has forgotten the redirect
	// and could not deliver the response. Clients apply their own timeouts, which are shorter.
	responseWait = 30 * time.Second
	// socketRetry is the pause after a listener fails, such as when the process has too many open files.
	socketRetry = 100 * time.Millisecond
)

// A Proxy handles DNS queries that were redirected to it. It responds to queries for mesh names, and forwards every
// other message unchanged to the server that the client chose. It never repeats a query or tries another server, so
// the client's own timeouts apply.
//
// A query that was sent directly to the Proxy is never forwarded. It succeeds only for a name in the table.
type Proxy struct {
	// Names holds the table of mesh names and the host's resolver configuration.
	Names *Server
	// Destination returns the server that a client chose, or the zero value if the client was not redirected. The
	// network is "udp" or "tcp".
	Destination func(network string, client, local netip.AddrPort) netip.AddrPort
	// Allow reports whether messages may be forwarded to a server. If it is nil, all servers are allowed.
	Allow func(server netip.Addr) bool
	// Control is applied to the sockets that forward messages. It may be nil.
	Control func(network, address string, c syscall.RawConn) error
	// Host is set if the clients do not belong to the workload.
	Host *Host
	// Resolved receives the addresses in each forwarded response. The client gets the response when Resolved has
	// returned. It may be nil.
	Resolved func(context.Context, Lookup)
	// StandIn returns the IPv4 address for a name that the client's server cannot resolve, or the zero value to pass
	// the failure on. The searched parameter reports whether the name ends in one of the host's search domains.
	// StandIn may be nil.
	StandIn func(ctx context.Context, name string, searched bool) netip.Addr
	// Grace is how long the queries and connections in progress may continue after the context of Serve is canceled.
	Grace time.Duration
}

// Serve handles queries until ctx is canceled, and then closes the listeners.
func (p *Proxy) Serve(ctx context.Context, listeners ...*Listener) {
	queries, connections := &limiter{max: maxQueries}, &limiter{max: maxConnections}
	handling, stopHandling := context.WithCancel(context.WithoutCancel(ctx))
	defer stopHandling()
	context.AfterFunc(ctx, func() { time.AfterFunc(p.Grace, stopHandling) })
	var all sync.WaitGroup
	for _, l := range listeners {
		defer l.Close() // after the pending queries have been told to retry
		all.Go(func() { p.serveUDP(ctx, handling, l.udp.(*net.UDPConn), queries) })
		all.Go(func() { p.serveTCP(ctx, handling, l.tcp, connections) })
	}
	all.Wait()
}

func (p *Proxy) serveUDP(ctx, handling context.Context, c *net.UDPConn, limit *limiter) {
	defer context.AfterFunc(ctx, func() { _ = c.SetReadDeadline(time.Now()) })()
	var pending sync.WaitGroup
	defer pending.Wait()
	local, buffer := c.LocalAddr().(*net.UDPAddr).AddrPort(), make([]byte, dns.MaxMsgSize)
	for ctx.Err() == nil {
		n, client, err := c.ReadFromUDPAddrPort(buffer)
		if err != nil {
			_ = wait.Sleep(ctx, socketRetry)
			continue
		}
		query := parse(bytes.Clone(buffer[:n]))
		ctx, done := limit.start(handling)
		pending.Go(func() {
			defer done()
			server := p.Destination("udp", client, local)
			response, handled := p.respond(ctx, query, server)
			if !handled {
				response = p.forwardUDP(ctx, query, client.Addr(), server)
			}
			if response != nil {
				_, _ = c.WriteToUDPAddrPort(response, client) // on error, the client retries
			}
		})
	}
}

// forwardUDP returns the response for the client, or nil if the client should keep waiting. Each query has its
// own socket, so that its source port is as hard to guess as the client's.
func (p *Proxy) forwardUDP(ctx context.Context, query message, client netip.Addr, server netip.AddrPort) []byte {
	c, err := p.dial(ctx, "udp", client, server)
	if err == nil {
		defer c.Close()
		defer context.AfterFunc(ctx, func() { c.Close() })()
		_, err = c.Write(query.raw)
	}
	var response []byte
	if err == nil {
		response, err = readResponse(c, query, standInWait)
	}
	if errors.Is(err, os.ErrDeadlineExceeded) {
		if query.isLookup() && !query.parsed.Response {
			if standIn := p.standIn(ctx, query.parsed); standIn != nil {
				return standIn
			}
		}
		response, err = readResponse(c, query, responseWait-standInWait)
	}
	switch {
	case err == nil:
		return p.amend(ctx, response, server.Addr(), query.udpSize())
	case errors.Is(err, os.ErrDeadlineExceeded), errors.Is(context.Cause(ctx), errDisplaced):
		return nil
	case ctx.Err() != nil:
		return query.failure(dns.RcodeServerFailure)
	}
	// The server is unreachable. Like the ICMP error, which an unprivileged process cannot pass on, SERVFAIL makes
	// the client try its next server at once.
	return p.amend(ctx, query.failure(dns.RcodeServerFailure), server.Addr(), query.udpSize())
}

// readResponse reads datagrams until one has the ID of the query, or until the timeout has passed.
func readResponse(c net.Conn, query message, timeout time.Duration) ([]byte, error) {
	_ = c.SetReadDeadline(time.Now().Add(timeout)) // fails only if c is closed
	for buffer := make([]byte, max(dns.DefaultMsgSize, query.udpSize())); ; {
		if n, err := c.Read(buffer); err != nil || n >= 2 && bytes.HasPrefix(query.raw, buffer[:2]) {
			return buffer[:n], err
		}
	}
}

// dial connects to a server. It uses the client's source address if possible, because servers authorize updates
// and zone transfers by address.
func (p *Proxy) dial(ctx context.Context, network string, client netip.Addr, server netip.AddrPort) (net.Conn, error) {
	d := net.Dialer{Control: p.Control, LocalAddr: &net.UDPAddr{IP: client.AsSlice()}}
	if network == "tcp" {
		d.LocalAddr = &net.TCPAddr{IP: client.AsSlice()}
	}
	c, err := d.DialContext(ctx, network, server.String())
	if errors.Is(err, syscall.EADDRNOTAVAIL) { // the client is a container
		d.LocalAddr = nil
		return d.DialContext(ctx, network, server.String())
	}
	return c, err
}

func (p *Proxy) serveTCP(ctx, handling context.Context, l net.Listener, limit *limiter) {
	defer context.AfterFunc(ctx, func() { l.Close() })()
	var open sync.WaitGroup
	defer open.Wait()
	for ctx.Err() == nil {
		c, err := l.Accept()
		if err != nil {
			_ = wait.Sleep(ctx, socketRetry)
			continue
		}
		ctx, done := limit.start(handling)
		open.Go(func() {
			defer done()
			p.relay(ctx, c.(*net.TCPConn))
		})
	}
}

// relay handles one TCP connection. It connects to the client's server only when a message must be forwarded, so
// that mesh names resolve even if that server is down. A query may have many responses, as in a zone transfer.
func (p *Proxy) relay(ctx context.Context, c *net.TCPConn) {
	ctx, hangUp := context.WithCancel(ctx)
	var responses sync.WaitGroup
	defer responses.Wait()
	defer hangUp()
	context.AfterFunc(ctx, func() { c.Close() })
	client := c.RemoteAddr().(*net.TCPAddr).AddrPort()
	server := p.Destination("tcp", client, c.LocalAddr().(*net.TCPAddr).AddrPort())
	var upstream net.Conn
	for {
		raw, err := readMessage(c)
		if err != nil {
			if errors.Is(err, io.EOF) && upstream != nil && upstream.(*net.TCPConn).CloseWrite() == nil {
				responses.Wait()
			}
			return
		}
		if response, handled := p.respond(ctx, parse(raw), server); handled {
			if response == nil || writeMessage(c, response) != nil {
				return
			}
			continue
		}
		if upstream == nil {
			if upstream, err = p.dial(ctx, "tcp", client.Addr(), server); err != nil {
				_ = c.SetLinger(0) // reset the connection, as the server did
				return
			}
			context.AfterFunc(ctx, func() { upstream.Close() })
			responses.Go(func() {
				defer hangUp()
				for {
					raw, err := readMessage(upstream)
					if err != nil || writeMessage(c, p.amend(ctx, raw, server.Addr(), dns.MaxMsgSize)) != nil {
						return
					}
				}
			})
		}
		if writeMessage(upstream, raw) != nil {
			return
		}
	}
}

// readMessage reads one message from a TCP connection.
func readMessage(r io.Reader) ([]byte, error) {
	var length uint16
	if err := binary.Read(r, binary.BigEndian, &length); err != nil {
		return nil, err
	}
	raw := make([]byte, length)
	_, err := io.ReadFull(r, raw)
	return raw, err
}

// writeMessage writes one message to a TCP connection. It uses a single write, so that concurrent calls do not
// interleave their bytes.
func writeMessage(c net.Conn, raw []byte) error {
	_, err := c.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(raw))), raw...))
	return err
}

var errDisplaced = errors.New("displaced by newer queries")

// A limiter bounds the number of concurrent tasks. At the limit, it cancels the oldest task instead of rejecting the
// newest, so that queries to an unresponsive server cannot block the queries to other servers.
type limiter struct {
	max   int
	mu    sync.Mutex
	tasks list.List // the tasks' cancel functions, oldest first
}

// start returns the context for a new task, and a function to call when the task has finished.
func (l *limiter) start(ctx context.Context) (_ context.Context, done func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.tasks.Len() >= l.max {
		l.tasks.Remove(l.tasks.Front()).(context.CancelCauseFunc)(errDisplaced)
	}
	task := l.tasks.PushBack(cancel)
	return ctx, func() {
		cancel(nil)
		l.mu.Lock()
		defer l.mu.Unlock()
		l.tasks.Remove(task)
	}
}
