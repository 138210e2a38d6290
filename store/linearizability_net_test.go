package store

import (
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"sync"
	"time"
)

// mesh is an in-memory network for a synctest bubble. Each pair of servers has one link per direction, with
// its own delay. While a fault blocks a link, data is delayed rather than lost, as if TCP were retransmitting
// it. A server that is down refuses new connections, and its existing connections are reset.
type mesh struct {
	seed uint64

	mu        sync.Mutex // guards the fields below and the links
	links     map[[2]string]*link
	listeners map[string]*meshListener
	stopped   map[string]chan struct{} // one channel per running server; closed when the server goes down
	conns     map[*meshConn]bool       // the open ends of connections
	dials     uint64
}

// link is the connection from one server to another, in one direction.
type link struct {
	holds   int           // the number of faults that are delaying the link's data
	refuses int           // the number of faults that are resetting the link's connections
	delay   time.Duration // the minimum delay of a write; the maximum is twice that
	changed chan struct{} // closed and replaced when holds or refuses change
}

const usualDelay = time.Millisecond

func newMesh(seed uint64) *mesh {
	return &mesh{
		seed: seed, links: map[[2]string]*link{}, listeners: map[string]*meshListener{},
		stopped: map[string]chan struct{}{}, conns: map[*meshConn]bool{},
	}
}

// link returns the link from one server to another. The caller must hold mu.
func (m *mesh) link(from, to string) *link {
	l := m.links[[2]string{from, to}]
	if l == nil {
		l = &link{delay: usualDelay, changed: make(chan struct{})}
		m.links[[2]string{from, to}] = l
	}
	return l
}

// change changes the link from one server to another.
func (m *mesh) change(from, to string, by func(*link)) {
	m.mu.Lock()
	defer m.mu.Unlock()
	l := m.link(from, to)
	by(l)
	close(l.changed)
	l.changed = make(chan struct{})
}

// hold delays all data from one server to another until undo is called.
func (m *mesh) hold(from, to string) (undo func()) {
	m.change(from, to, func(l *link) { l.holds++ })
	return sync.OnceFunc(func() { m.change(from, to, func(l *link) { l.holds-- }) })
}

// sever resets the connections between two servers and refuses new ones.
func (m *mesh) sever(a, b string) (undo func()) {
	m.change(a, b, func(l *link) { l.refuses++ })
	m.reset(func(c *meshConn) bool { return c.local == a && c.remote == b || c.local == b && c.remote == a })
	return sync.OnceFunc(func() { m.change(a, b, func(l *link) { l.refuses-- }) })
}

// slow sets the delay from one server to another until undo is called.
func (m *mesh) slow(from, to string, delay time.Duration) (undo func()) {
	m.change(from, to, func(l *link) { l.delay = delay })
	return sync.OnceFunc(func() { m.change(from, to, func(l *link) { l.delay = usualDelay }) })
}

// reset resets the selected connections and drops their in-flight data.
func (m *mesh) reset(which func(*meshConn) bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for c := range m.conns {
		if which(c) {
			delete(m.conns, c)
			c.in.end(errReset)
			c.out.end(errReset)
		}
	}
}

// down closes the listener of a server, and resets its connections.
func (m *mesh) down(name string) {
	m.mu.Lock()
	delete(m.listeners, name)
	close(m.stopped[name])
	delete(m.stopped, name)
	m.mu.Unlock()
	m.reset(func(c *meshConn) bool { return c.local == name || c.remote == name })
}

var (
	errReset   = errors.New("connection reset")
	errRefused = errors.New("connection refused")
)

// listen returns a new listener for a server.
func (m *mesh) listen(name string) net.Listener {
	m.mu.Lock()
	defer m.mu.Unlock()
	l := &meshListener{name: name, conns: make(chan net.Conn), closed: make(chan struct{})}
	m.listeners[name] = l
	m.stopped[name] = make(chan struct{})
	return l
}

type meshListener struct {
	name   string
	conns  chan net.Conn
	closed chan struct{}
	once   sync.Once
}

func (l *meshListener) Accept() (net.Conn, error) {
	select {
	case c := <-l.conns:
		return c, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

func (l *meshListener) Close() error {
	l.once.Do(func() { close(l.closed) })
	return nil
}

func (l *meshListener) Addr() net.Addr { return address(l.name) }

// dialFrom returns the dialer for a server, which must be listening. A dial blocks while the link is on hold
// in either direction.
func (m *mesh) dialFrom(from string) func(context.Context, string) (net.Conn, error) {
	m.mu.Lock()
	stopped := m.stopped[from]
	m.mu.Unlock()
	return func(ctx context.Context, to string) (net.Conn, error) {
		for {
			m.mu.Lock()
			there, back := m.link(from, to), m.link(to, from)
			held, refused := there.holds+back.holds > 0, there.refuses+back.refuses > 0
			thereChanged, backChanged := there.changed, back.changed
			trip := there.delay + back.delay
			l := m.listeners[to]
			m.mu.Unlock()
			if held {
				select {
				case <-thereChanged:
				case <-backChanged:
				case <-stopped:
					return nil, errReset
				case <-ctx.Done():
					return nil, ctx.Err()
				}
				continue
			}
			select {
			case <-time.After(trip):
			case <-ctx.Done():
				return nil, ctx.Err()
			}
			if refused || l == nil {
				return nil, errRefused
			}
			here, peer := m.connect(from, to)
			select {
			case l.conns <- peer:
				return here, nil
			case <-l.closed:
				return nil, errors.Join(errRefused, here.Close(), peer.Close())
			case <-stopped:
				return nil, errors.Join(errReset, here.Close(), peer.Close())
			case <-ctx.Done():
				return nil, errors.Join(ctx.Err(), here.Close(), peer.Close())
			}
		}
	}
}

// connect returns both ends of a new connection.
func (m *mesh) connect(from, to string) (here, peer *meshConn) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.dials++
	there := newStream(m, from, to, rand.New(rand.NewPCG(m.seed, 2*m.dials)))
	back := newStream(m, to, from, rand.New(rand.NewPCG(m.seed, 2*m.dials+1)))
	here = &meshConn{mesh: m, local: from, remote: to, in: back, out: there}
	peer = &meshConn{mesh: m, local: to, remote: from, in: there, out: back}
	m.conns[here], m.conns[peer] = true, true
	return here, peer
}

// meshConn is one end of a connection.
type meshConn struct {
	mesh          *mesh
	local, remote string
	in, out       *stream
}

func (c *meshConn) Read(p []byte) (int, error) { return c.in.read(p) }

func (c *meshConn) Write(p []byte) (int, error) { return c.out.write(p) }

func (c *meshConn) LocalAddr() net.Addr { return address(c.local) }

func (c *meshConn) RemoteAddr() net.Addr { return address(c.remote) }

// Close closes this end. Data that was written still arrives.
func (c *meshConn) Close() error {
	c.mesh.mu.Lock()
	delete(c.mesh.conns, c)
	c.mesh.mu.Unlock()
	c.in.end(net.ErrClosed)
	c.out.finish()
	return nil
}

func (c *meshConn) SetDeadline(t time.Time) error {
	return errors.Join(c.SetReadDeadline(t), c.SetWriteDeadline(t))
}

func (c *meshConn) SetReadDeadline(t time.Time) error {
	c.in.change(func() { c.in.readBy = t })
	return nil
}

func (c *meshConn) SetWriteDeadline(t time.Time) error {
	c.out.change(func() { c.out.writeBy = t })
	return nil
}

// stream is one direction of a connection.
type stream struct {
	mesh     *mesh
	from, to string

	mu              sync.Mutex // guards the fields below; must not be held while locking mesh.mu
	random          *rand.Rand
	packets         []packet
	queued          int
	last            time.Time // when the newest packet arrives
	over            error     // why reads and writes fail, or nil
	finished        bool      // no more data follows
	readBy, writeBy time.Time
	changed         chan struct{} // closed and replaced when a field above changes
}

type packet struct {
	at   time.Time
	data []byte
}

// window is the maximum number of bytes in flight.
const window = 1 << 20

func newStream(m *mesh, from, to string, random *rand.Rand) *stream {
	return &stream{mesh: m, from: from, to: to, random: random, changed: make(chan struct{})}
}

func (s *stream) change(by func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	by()
	s.wake()
}

func (s *stream) wake() {
	close(s.changed)
	s.changed = make(chan struct{})
}

func (s *stream) end(why error) {
	s.change(func() {
		if s.over == nil {
			s.over = why
		}
	})
}

func (s *stream) finish() { s.change(func() { s.finished = true }) }

// linkState returns the state of the link. The caller must not hold mu.
func (s *stream) linkState() (held bool, delay time.Duration, changed <-chan struct{}) {
	s.mesh.mu.Lock()
	defer s.mesh.mu.Unlock()
	l := s.mesh.link(s.from, s.to)
	return l.holds > 0, l.delay, l.changed
}

func (s *stream) read(p []byte) (int, error) {
	for {
		held, _, linkChanged := s.linkState()
		s.mu.Lock()
		now := time.Now()
		due := s.readBy
		switch arrived := len(s.packets) > 0 && !held && !s.packets[0].at.After(now); {
		case s.over != nil:
			defer s.mu.Unlock()
			return 0, s.over
		case arrived:
			defer s.mu.Unlock()
			return s.receive(p), nil
		case len(s.packets) == 0 && s.finished && !held:
			defer s.mu.Unlock()
			return 0, io.EOF
		case !due.IsZero() && !now.Before(due):
			defer s.mu.Unlock()
			return 0, os.ErrDeadlineExceeded
		case len(s.packets) > 0 && !held && (due.IsZero() || s.packets[0].at.Before(due)):
			due = s.packets[0].at
		}
		changed := s.changed
		s.mu.Unlock()
		waitUntil(due, changed, linkChanged)
	}
}

// receive copies data from the first packet, which must have arrived. The caller must hold mu.
func (s *stream) receive(p []byte) int {
	n := copy(p, s.packets[0].data)
	if s.packets[0].data = s.packets[0].data[n:]; len(s.packets[0].data) == 0 {
		s.packets = s.packets[1:]
	}
	if s.queued -= n; s.queued+n >= window {
		s.wake()
	}
	return n
}

func (s *stream) write(p []byte) (int, error) {
	for {
		_, delay, _ := s.linkState()
		s.mu.Lock()
		now := time.Now()
		switch {
		case s.over != nil:
			defer s.mu.Unlock()
			return 0, s.over
		case s.finished:
			defer s.mu.Unlock()
			return 0, net.ErrClosed
		case !s.writeBy.IsZero() && !now.Before(s.writeBy):
			defer s.mu.Unlock()
			return 0, os.ErrDeadlineExceeded
		case s.queued < window:
			defer s.mu.Unlock()
			at := now.Add(delay + time.Duration(s.random.Int64N(int64(delay))))
			if at.Before(s.last) {
				at = s.last
			}
			s.last = at
			s.packets = append(s.packets, packet{at: at, data: append([]byte(nil), p...)})
			s.queued += len(p)
			s.wake()
			return len(p), nil
		}
		due, changed := s.writeBy, s.changed
		s.mu.Unlock()
		waitUntil(due, changed, nil)
	}
}

// waitUntil waits until a time, or until one of the channels is closed. The zero time means no limit.
func waitUntil(due time.Time, a, b <-chan struct{}) {
	var timer <-chan time.Time
	if !due.IsZero() {
		t := time.NewTimer(time.Until(due))
		defer t.Stop()
		timer = t.C
	}
	select {
	case <-a:
	case <-b:
	case <-timer:
	}
}
