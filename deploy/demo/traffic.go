package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

// The pace constant is how long each caller waits between its requests or round trips.
const pace = 20 * time.Millisecond

// traffic sends requests in the background. The spec allows these requests throughout the demo, so any
// unexpected response counts as a dropped request.
type traffic struct {
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu            sync.Mutex // guards the fields below until stop has returned
	sent, dropped int
	slowest       time.Duration
	first, id     string // the description and ID of the first dropped request
}

func (d *demo) startTraffic(ctx context.Context) *traffic {
	t := &traffic{}
	ctx, t.cancel = context.WithCancel(ctx)
	for _, c := range []call{
		d.http("shop/web", "GET", "orders.shop", "/orders/7", "200", ""),
		d.http("shop/orders", "POST", "payments.bank", "/payments", "200", ""),
		d.grpc("shop/web", "Check", "OK", ""),
		d.tcp("bank/payments", "echoed", ""),
	} {
		t.wg.Go(func() { t.repeat(ctx, c) })
	}
	return t
}

func (t *traffic) repeat(ctx context.Context, c call) {
	tick := time.NewTicker(pace)
	defer tick.Stop()
	for {
		began := time.Now()
		a := c.send(ctx)
		if ctx.Err() != nil {
			return // the cancellation may have interrupted this request
		}
		t.count(c, a, time.Since(began))
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
	}
}

func (t *traffic) count(c call, a answer, took time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.sent++
	t.slowest = max(t.slowest, took)
	if a.status != c.status {
		if t.dropped++; t.first == "" {
			t.first, t.id = fmt.Sprintf("%s | %s | %s %s", c.caller, c.what, a.status, a.reason), a.id
		}
	}
}

func (t *traffic) stop() {
	t.cancel()
	t.wg.Wait()
}

// The connection type is an open connection on which a client keeps sending data and reading the echo.
type connection struct {
	caller, what string
	mustClose    bool // whether the connection is expected to be terminated
	close        func()

	roundTrips atomic.Int64
	closed     chan struct{} // closed when a round trip has failed
	closedAt   time.Time     // when the round trip failed; set before the closed channel is closed
}

// newConnection completes one round trip and then keeps sending in the background.
func newConnection(rw io.ReadWriter, closer func()) (*connection, error) {
	l := &connection{closed: make(chan struct{})}
	if err := roundTrip(rw); err != nil {
		closer()
		return nil, err
	}
	stop, done := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(done)
		tick := time.NewTicker(pace)
		defer tick.Stop()
		for {
			select {
			case <-stop:
				return
			case <-tick.C:
			}
			if err := roundTrip(rw); err != nil {
				l.closedAt = time.Now()
				close(l.closed)
				return
			}
			l.roundTrips.Add(1)
		}
	}()
	l.close = func() { close(stop); closer(); <-done }
	return l, nil
}

// isClosed reports whether a round trip has failed.
func (l *connection) isClosed() bool {
	select {
	case <-l.closed:
		return true
	default:
		return false
	}
}

// openTCP opens a connection to the ledger.
func (d *demo) openTCP(ctx context.Context, caller string) (*connection, error) {
	conn, err := dial(ctx, d.proxy(caller).egressAddress(ledgerPort))
	if err != nil {
		return nil, err
	}
	if err := conn.SetDeadline(time.Time{}); err != nil {
		return nil, err
	}
	return newConnection(conn, func() { conn.Close() })
}

// duplex combines a request body with its response body.
type duplex struct {
	io.Writer
	io.Reader
}

// openHTTP starts a full-duplex request to the payments service.
func (d *demo) openHTTP(ctx context.Context, caller string) (*connection, error) {
	ctx, cancel := context.WithCancel(ctx)
	body, w := io.Pipe()
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+d.proxy(caller).egressAddress(xds.EgressPort)+"/payments/echo", body)
	if err != nil {
		cancel()
		return nil, err
	}
	req.Host = "payments.bank.mesh"
	// Use HTTP/2, which signals the end of a stream immediately. With HTTP/1.1, Envoy first gives the client
	// one second to close the connection.
	h2c := new(http.Protocols)
	h2c.SetUnencryptedHTTP2(true)
	resp, err := (&http.Client{Transport: &http.Transport{DisableKeepAlives: true, Protocols: h2c}}).Do(req)
	if err != nil {
		cancel()
		return nil, err
	}
	end := func() { cancel(); w.Close(); resp.Body.Close() }
	if resp.StatusCode != http.StatusOK {
		end()
		return nil, fmt.Errorf("unexpected status %s", resp.Status)
	}
	return newConnection(duplex{w, bufio.NewReader(resp.Body)}, end)
}

// cutLimit is the timeout for each of two waits. The demo first waits for the proxies to terminate the
// connections that lost their grant. It then waits for the remaining connections to transfer more data. Each
// wait usually takes well under a second, but can take much longer on a busy machine.
const cutLimit = 20 * time.Second

// awaitCuts waits until the connections that lost their grant are terminated, and checks that the other
// connections still work.
func (d *demo) awaitCuts(ctx context.Context, links []*connection, committed time.Time) error {
	limit, cancel := context.WithTimeout(ctx, cutLimit)
	defer cancel()
	for _, l := range links {
		if l.mustClose {
			select {
			case <-l.closed:
			case <-limit.Done():
			}
		}
	}
	before := make([]int64, len(links))
	for i, l := range links {
		before[i] = l.roundTrips.Load()
	}
	if err := wait.Sleep(ctx, 25*pace); err != nil { // give the other connections time to make progress or to fail
		return err
	}
	deadline := time.Now().Add(cutLimit)
	for i, l := range links {
		for l.roundTrips.Load() == before[i] && !l.isClosed() && time.Now().Before(deadline) && ctx.Err() == nil {
			time.Sleep(pace)
		}
	}
	lines := make([]line, len(links))
	for i, l := range links {
		want, got := "stays", "silent"
		if l.mustClose {
			want = "cut"
		}
		after, told := "", strconv.FormatInt(l.roundTrips.Load(), 10)
		select {
		case <-l.closed:
			got = "cut"
			after = fmt.Sprintf("%d ms after the commit", l.closedAt.Sub(committed).Milliseconds())
			d.cut = max(d.cut, l.closedAt.Sub(committed))
		default:
			if l.roundTrips.Load() > before[i] {
				got, after = "stays", "never interrupted"
			}
		}
		lines[i] = line{cells: []string{l.caller, l.what, told, got, want, after}, ok: got == want}
	}
	d.record("CALLER,OPEN CONNECTION,ROUND TRIPS,STATE,EXPECTED,WHEN", lines)
	return nil
}
