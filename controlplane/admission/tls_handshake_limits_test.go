package admission

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"math/big"
	"net"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/test/bufconn"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	"github.com/ztmesh/ztmesh/xds"
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// timeout bounds steps that are expected to succeed. It is generous because the machine may be busy.
const timeout = 2 * time.Minute

// port is a test listener that queues TLS handshakes.
type port struct {
	*Handshakes
	t       *testing.T
	connect func() (net.Conn, error)
	metrics *prometheus.Registry
}

// idle reports whether all slots of a queue are free.
func (l *queue) idle(slots int) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.free == slots
}

// newPort returns a port that listens on a loopback address.
func newPort(t *testing.T) *port {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	return servePort(t, l, func() (net.Conn, error) { return net.DialTimeout("tcp", l.Addr().String(), timeout) })
}

// servePort returns a port that accepts connections from l. connect must open a connection to l.
func servePort(t *testing.T, l net.Listener, connect func() (net.Conn, error)) *port {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	check(t, err)
	template := &x509.Certificate{SerialNumber: big.NewInt(1), NotAfter: time.Now().Add(time.Hour)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	check(t, err)
	metrics := prometheus.NewRegistry()
	p := &port{t: t, connect: connect, metrics: metrics, Handshakes: NewHandshakes(&tls.Config{
		MinVersion: tls.VersionTLS13, NextProtos: []string{"h2"},
		Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}},
	}, metrics)}
	p.patience = timeout
	var all sync.WaitGroup
	all.Go(func() {
		for {
			raw, err := l.Accept()
			if err != nil {
				return
			}
			all.Go(func() {
				defer raw.Close()
				if err := raw.SetDeadline(time.Now().Add(timeout)); err != nil {
					t.Error(err)
				}
				c, _, err := p.ServerHandshake(raw)
				if err == nil {
					_, _ = io.Copy(c, c)
				}
			})
		}
	})
	t.Cleanup(func() {
		l.Close()
		all.Wait()
		if !p.arriving.idle(runtime.GOMAXPROCS(0)) || !p.resumed.idle(runtime.GOMAXPROCS(0)) || !p.renewals.idle(1) {
			t.Error("a slot was not released")
		}
	})
	return p
}

// dial opens a TLS connection with the given server name and checks that the server echoes data.
func (p *port) dial(name string) error {
	raw, err := p.connect()
	if err != nil {
		return err
	}
	c := tls.Client(raw, &tls.Config{InsecureSkipVerify: true, ServerName: name, NextProtos: []string{"h2"}})
	defer c.Close()
	if err := c.SetDeadline(time.Now().Add(timeout)); err != nil {
		return err
	}
	if _, err := c.Write([]byte("x")); err != nil {
		return err
	}
	_, err = io.ReadFull(c, make([]byte, 1))
	return err
}

// TestHandshakes checks that many simultaneous handshakes all succeed and release their slots.
func TestHandshakes(t *testing.T) {
	p := newPort(t)
	var all sync.WaitGroup
	for range 100 {
		all.Go(func() {
			if err := p.dial("any"); err != nil {
				t.Error(err)
			}
		})
	}
	all.Wait()
}

// TestSilentPeersTakeNoSlot checks that clients that stall in the middle of a handshake do not occupy a slot.
func TestSilentPeersTakeNoSlot(t *testing.T) {
	p := newPort(t)
	for range 50 {
		raw, err := p.connect()
		check(t, err)
		t.Cleanup(func() { raw.Close() })
		// The client sends its ClientHello and never reads the response.
		go func() {
			_ = tls.Client(&deaf{Conn: raw}, &tls.Config{InsecureSkipVerify: true, ServerName: "any", NextProtos: []string{"h2"}}).Handshake()
		}()
	}
	check(t, p.dial("any"))
}

// deaf is a connection on which every read fails.
type deaf struct{ net.Conn }

func (deaf) Read([]byte) (int, error) { return 0, errors.New("deaf") }

// takeAll occupies all slots for arriving handshakes until release is called.
func (p *port) takeAll() (release func()) {
	p.t.Helper()
	for range runtime.GOMAXPROCS(0) {
		check(p.t, p.arriving.acquire(time.Second))
	}
	return func() {
		for range runtime.GOMAXPROCS(0) {
			p.arriving.release(false)
		}
	}
}

// waitFor blocks until n handshakes are waiting for a slot.
func (p *port) waitFor(n int) {
	p.t.Helper()
	poll.Wait(p.t, 2*time.Minute, "the number of waiting handshakes", poll.Equal(n, func() int {
		p.arriving.mu.Lock()
		defer p.arriving.mu.Unlock()
		return len(p.arriving.waiters)
	}))
}

// TestRenewalsHaveTheirQueue checks that a renewal succeeds while all regular slots are occupied, and that
// other handshakes time out.
func TestRenewalsHaveTheirQueue(t *testing.T) {
	p := newPort(t)
	p.patience = time.Second
	release := p.takeAll()
	refused := make(chan error, 1)
	go func() { refused <- p.dial("any") }()
	check(t, p.dial(identity.RenewalServerName))
	if err := <-refused; err == nil {
		t.Error("a handshake succeeded without a slot")
	}
	release()
	check(t, p.dial("any"))
}

// TestPatienceByName checks that an ordinary client is rejected if no slot becomes free in time, while Envoy,
// which has a longer timeout, keeps waiting.
func TestPatienceByName(t *testing.T) {
	// The two timeouts are only seconds apart, so use a fake clock and in-memory connections.
	synctest.Test(t, func(t *testing.T) {
		l := bufconn.Listen(64 << 10)
		p := servePort(t, l, l.Dial)
		p.patience = otherWait
		release := p.takeAll()
		p.arriving.pace = (otherWait + proxyWait) / 2
		came := make(chan error, 1)
		go func() { came <- p.dial(xds.ServerName) }()
		p.waitFor(1)
		if err := p.dial("any"); err == nil {
			t.Error("a handshake succeeded without a slot")
		}
		release()
		check(t, <-came)
	})
}

// TestGone checks that the server skips the handshake for a client that disconnected while it was waiting.
func TestGone(t *testing.T) {
	p := newPort(t)
	release := p.takeAll()
	raw, err := p.connect()
	check(t, err)
	given := make(chan error, 1)
	go func() {
		given <- tls.Client(raw, &tls.Config{InsecureSkipVerify: true, ServerName: "any", NextProtos: []string{"h2"}}).Handshake()
	}()
	p.waitFor(1)
	raw.Close()
	<-given
	release()
	p.waitFor(0)
	// The server counts the client before it releases the slot.
	poll.Wait(t, 2*time.Minute, "the release of the disconnected client's slot", poll.Equal(true, func() bool {
		return p.arriving.idle(runtime.GOMAXPROCS(0))
	}))
	check(t, p.dial("any"))
	all, err := p.metrics.Gather()
	check(t, err)
	for _, f := range all {
		if n := f.GetMetric()[0].GetCounter().GetValue(); f.GetName() == "zt_controlplane_gone_handshakes_total" && n != 1 {
			t.Errorf("%v clients are counted as gone, want 1", n)
		}
	}
}

// TestQueueBound checks that the queue accepts only as many callers as it can serve in time, serves them in
// order, and rejects the others immediately.
func TestQueueBound(t *testing.T) {
	const each = 10 * time.Millisecond
	synctest.Test(t, func(t *testing.T) {
		l := newQueue(2, func(int) {})
		var mu sync.Mutex // guards order
		var order []int   // the first two callers get a slot immediately, in either order
		ordered := func() bool {
			for i, n := range order {
				if max(n-i, i-n) > 1 {
					return false
				}
			}
			return true
		}
		var refused, late atomic.Int64
		come := func(n int, patience time.Duration) {
			order = nil
			refused.Store(0)
			late.Store(0)
			var all sync.WaitGroup
			for i := range n {
				all.Go(func() {
					began := time.Now()
					if err := l.acquire(patience); err != nil {
						refused.Add(1)
						if time.Since(began) > 0 {
							late.Add(1)
						}
						return
					}
					mu.Lock()
					order = append(order, i)
					mu.Unlock()
					time.Sleep(each)
					l.release(true)
				})
				synctest.Wait() // ensures that the callers arrive in order
			}
			all.Wait()
		}
		come(400, time.Minute)
		if len(order) != 400 || !ordered() {
			t.Fatalf("served %v, want all 400 in order", order)
		}
		// Two slots at 10 ms per caller can serve 200 callers per second.
		come(500, 999*time.Millisecond)
		if n := len(order); n < 180 || n > 202 || late.Load() > 10 || !ordered() {
			t.Errorf("served %d of 500, want about 200; %d were refused only after they had waited", n, late.Load())
		}
		// A caller that waits longer than expected times out, and no slot is lost.
		check(t, l.acquire(0))
		check(t, l.acquire(0))
		if err := l.acquire(0); !errors.Is(err, errBusy) {
			t.Errorf("without patience: %v", err)
		}
		if err := l.acquire(50 * time.Millisecond); !errors.Is(err, errBusy) {
			t.Errorf("no slot was released: %v, want errBusy", err)
		}
		l.release(true) // the slot must not go to the caller that timed out
		check(t, l.acquire(0))
		l.release(true)
		l.release(true)
		if !l.idle(2) {
			t.Error("a slot was lost")
		}
	})
}

// TestQueueAfterStandstill checks that a queue recovers after a long stall, such as a suspended process. The
// queue must measure its real pace again and let callers wait.
func TestQueueAfterStandstill(t *testing.T) {
	const each, every, patience = 10 * time.Millisecond, 4 * time.Millisecond, time.Second
	synctest.Test(t, func(t *testing.T) {
		l := newQueue(2, func(int) {})
		check(t, l.acquire(0))
		check(t, l.acquire(0))
		var all sync.WaitGroup
		for range 2 {
			all.Go(func() {
				if err := l.acquire(time.Hour); err != nil {
					t.Error(err)
				}
			})
		}
		synctest.Wait()
		l.release(true) // the slot goes to the first of the two waiting callers
		time.Sleep(10 * time.Minute)
		l.release(true)
		all.Wait()
		l.release(true)
		l.release(true)
		if l.pace < patience {
			t.Fatalf("the estimated time for a slot is %v, too short for this test", l.pace)
		}
		var served atomic.Int64 // callers served in the last second, which has capacity for 200
		const n = 1500
		for i := range n {
			all.Go(func() {
				if l.acquire(patience) != nil {
					return
				}
				time.Sleep(each)
				l.release(true)
				if i >= n-250 {
					served.Add(1)
				}
			})
			time.Sleep(every)
		}
		all.Wait()
		if served.Load() < 180 || l.pace > each {
			t.Errorf("served %d of the 250 callers of the last second, want about 200; the estimated time for a slot is %v", served.Load(), l.pace)
		}
	})
}
