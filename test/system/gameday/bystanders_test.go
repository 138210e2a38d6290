//go:build system

package gameday

import (
	"bufio"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
)

// A bystander is a client whose access no step changes. It keeps one connection open, and uses it throughout.
type bystander struct {
	name string
	via  path
	// verified is set if a gateway verifies the connection continuously, so that it may end with the gateway's agent.
	verified bool
	// steady is set if the connection must last for the whole run, so that no step can excuse it.
	steady bool
	// load is set for the requests that become frequent while a split changes.
	load bool
	// connect opens a connection that lasts as long as ctx. The returned function uses it once.
	connect func(ctx context.Context, via path) (use func() error, err error)

	mu      sync.Mutex // guards the fields below, and is held during a call
	use     func() error
	hangUp  context.CancelFunc
	excused bool  // a step has stopped one of the proxies
	failure error // the first failure that was not excused
}

func (d *day) startBystanders() {
	inside, api := d.viaSidecar(d.clerk, d.ledger), d.viaGateway(apiHost, d.ledger, mainCertificate)
	site := d.viaGateway(ordersHost, d.orders, mainCertificate)
	login := []string{"Cookie", d.bea.cookie, "Origin", "https://" + ordersHost}
	d.bystanders = []*bystander{
		{name: "requests with an API key", via: inside, connect: d.requests()},
		{name: "requests with an API key", via: api, connect: d.requests()},
		{name: "requests with a login and an API key", via: site, connect: d.requests(login...)},
		{name: "an event stream", via: api, connect: d.events()},
		{name: "an event stream with a login", via: site, connect: d.events(login...)},
		{name: "a WebSocket", via: inside, connect: d.socket()},
		{name: "a WebSocket with a login", via: site, connect: d.socket(login...)},
		{name: "a TCP connection", via: d.viaSidecar(d.clerk, d.orders), connect: connection(d.clerk.Egress + ":" + dbPort)},
		{name: "a tunnel", via: site, connect: connection(d.startTunnel(d.gateway, "orders.shop.mesh:5432"))},
	}
	for _, via := range []path{inside, api} {
		d.bystanders = append(d.bystanders, &bystander{name: "a slow download", via: via, connect: d.download(32 << 10)})
		for range 3 {
			d.bystanders = append(d.bystanders, &bystander{name: "a stalled download", via: via, connect: d.download(0)})
		}
	}
	for _, via := range []path{d.toBooks(d.clerk), d.toBooks(d.gateway)} {
		d.bystanders = append(d.bystanders,
			&bystander{name: "requests with and without the testers' header", via: via, load: true, connect: d.splitRequests},
			&bystander{name: "an event stream", via: via, connect: d.events()})
	}
	d.bystanders = append(d.bystanders, &bystander{name: "a WebSocket", via: d.toBooks(d.clerk), connect: d.socket()})
	d.bystanders = append(d.bystanders, d.steadyBystanders()...)
	ctx := d.T.Context()
	for _, b := range d.bystanders {
		b.excused, b.verified = true, b.via.caller == d.gateway && !strings.HasPrefix(b.name, "requests")
		d.reconnect(b)
		go func() {
			for ; ctx.Err() == nil; time.Sleep(200 * time.Millisecond) {
				b.call(ctx)
			}
		}()
	}
}

// call uses the connection once. It returns the first failure that was not excused, or else the result of this call.
func (b *bystander) call(ctx context.Context) (err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.failure != nil {
		return b.failure
	}
	if b.use == nil {
		ctx, b.hangUp = context.WithCancel(ctx)
	}
	timeout := time.AfterFunc(vmPause+patience, b.hangUp)
	if b.use == nil {
		b.use, err = b.connect(ctx, b.via)
	}
	if err == nil {
		err = b.use()
	}
	if !timeout.Stop() {
		err = fmt.Errorf("it hung for %s: %w", vmPause+patience, err)
	}
	if err == nil {
		return nil
	}
	b.hangUp()
	b.use, err = nil, fmt.Errorf("%s from %s to %s failed at %s: %w", b.name, b.via.caller.Workload, b.via.service, time.Now().UTC().Format("15:04:05.000"), err)
	if !b.excused {
		b.failure = err
	}
	return err
}

// checkBystanders checks that no bystander has failed, and that each of them can still use its connection.
func (d *day) checkBystanders() {
	d.T.Helper()
	errs := make([]error, len(d.bystanders))
	var calls sync.WaitGroup
	for i, b := range d.bystanders {
		calls.Go(func() { errs[i] = b.call(d.T.Context()) })
	}
	calls.Wait()
	if err := errors.Join(errs...); err != nil {
		d.failf("bystanders failed, want them unaffected:\n%v", err)
	}
}

// excuseBystanders lets the bystanders of a proxy fail until the returned function has reconnected them.
func (d *day) excuseBystanders(stopped *edgefleet.Instance) (reconnect func()) {
	return d.excuse(func(b *bystander) bool { return b.via.crosses(stopped.Workload) })
}

// excuse is like excuseBystanders, for the selected bystanders.
func (d *day) excuse(selected func(*bystander) bool) (reconnect func()) {
	var excused []*bystander
	for _, b := range d.bystanders {
		if selected(b) && !b.steady {
			b.mu.Lock()
			b.excused, excused = true, append(excused, b)
			b.mu.Unlock()
		}
	}
	return func() {
		for _, b := range excused {
			d.reconnect(b)
		}
	}
}

// reconnect waits until an excused bystander works on a new connection, and then ends the excuse.
func (d *day) reconnect(b *bystander) {
	b.mu.Lock()
	if b.use != nil {
		b.hangUp()
		b.use = nil
	}
	b.mu.Unlock()
	if err := poll.For(patience, "a bystander to connect", func() error { return b.call(d.T.Context()) }); err != nil {
		d.failf("%v", err)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.excused = false
}

type connector = func(context.Context, path) (func() error, error)

// keepAlive returns a transport whose connections last as long as ctx.
func (d *day) keepAlive(ctx context.Context) http.RoundTripper {
	transport := d.Network.Client().Transport.(*http.Transport).Clone()
	transport.DisableKeepAlives = false
	context.AfterFunc(ctx, transport.CloseIdleConnections)
	return transport
}

// requests sends ordinary requests with a bearer key that is not a JWT. Only the application knows the key.
func (d *day) requests(headers ...string) connector {
	return func(ctx context.Context, via path) (func() error, error) {
		transport, key := d.keepAlive(ctx), "Bearer key-"+rand.Text()
		return func() error {
			req := via.newRequest(ctx, http.MethodGet, "/home/page", headers...)
			req.Header.Set("Authorization", key)
			r, err := fetch(transport, req)
			if err == nil && r.Authorization != key {
				err = fmt.Errorf("the application received the authorization %q, want %q", r.Authorization, key)
			}
			return err
		}, nil
	}
}

// download reads the given number of bytes in each call.
func (d *day) download(size int64) connector {
	return func(ctx context.Context, via path) (func() error, error) {
		id := rand.Text()
		resp, err := open(d.Network.Client().Transport, via.newRequest(ctx, http.MethodGet, "/home/download?"+id), http.StatusOK)
		return func() error {
			if cause, ended := d.app.interrupted.Load(id); ended {
				return fmt.Errorf("the application could not continue: %v", cause)
			}
			_, err := io.CopyN(io.Discard, resp.Body, size)
			return err
		}, err
	}
}

// events waits for a new event in each call.
func (d *day) events(headers ...string) connector {
	return func(ctx context.Context, via path) (func() error, error) {
		resp, err := open(d.Network.Client().Transport, via.newRequest(ctx, http.MethodGet, "/home/events", headers...), http.StatusOK)
		if err != nil {
			return nil, err
		}
		lines, arrived := bufio.NewScanner(resp.Body), make(chan bool)
		go func() {
			defer close(arrived)
			for lines.Scan() {
				select {
				case arrived <- true:
				default:
				}
			}
		}()
		return func() error {
			if !<-arrived {
				return fmt.Errorf("the stream ended: %v", lines.Err())
			}
			return nil
		}, nil
	}
}

func (d *day) socket(headers ...string) connector {
	headers = append([]string{"Connection", "Upgrade", "Upgrade", "websocket", "Sec-WebSocket-Version", "13", "Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ=="}, headers...)
	return func(ctx context.Context, via path) (func() error, error) {
		resp, err := open(d.Network.Client().Transport, via.newRequest(ctx, http.MethodGet, "/home/socket", headers...), http.StatusSwitchingProtocols)
		if err != nil {
			return nil, err
		}
		context.AfterFunc(ctx, func() { resp.Body.Close() })
		const frame, reply = "\x81\x82\x00\x00\x00\x00hi", "\x81\x02hi" // a text frame with a mask of zero
		return func() error { return exchange(resp.Body.(io.ReadWriter), frame, reply) }, nil
	}
}

func connection(address string) connector {
	return func(ctx context.Context, _ path) (func() error, error) {
		conn, err := dial(ctx, address)
		return func() error { return exchange(conn, "ping", "ping") }, err
	}
}

// startTunnel runs "ztctl connect" on the laptop of a bystander, and returns its local address.
func (d *day) startTunnel(gateway *edgefleet.Instance, target string) string {
	printed, stdout := io.Pipe()
	program := d.bea.Start("https_proxy="+d.ProxyTo(gateway)+" exec ztctl connect "+target+" -o json", nil, stdout)
	go func() { <-program.Exited(); stdout.Close() }()
	var local struct {
		Host string
		Port int
	}
	d.Check(json.NewDecoder(printed).Decode(&local))
	go io.Copy(io.Discard, printed)
	return fmt.Sprintf("%s:%d", local.Host, local.Port)
}
