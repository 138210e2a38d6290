package agent_test

import (
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/stream"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// instanceWorld adds a second instance of shop/web to a gatewayWorld, and the workload shop/store with a port of each kind.
type instanceWorld struct {
	*gatewayWorld
	sibling, store *running
	greeted        atomic.Int32 // the connections that have reached the server-first application
}

// The local ports on which shop/web calls the TCP ports of shop/store, by the number of the served port.
var storeCalls = map[int]int{9000: 16002, 9001: 16003, 9002: 16004}

func newInstanceWorld(t *testing.T) *instanceWorld {
	w := &instanceWorld{gatewayWorld: newGatewayWorld(t)}
	greeter := must(net.Listen("tcp", net.JoinHostPort(w.Loopback(), "0")))(t)
	t.Cleanup(func() { greeter.Close() })
	go func() {
		for conn, err := greeter.Accept(); err == nil; conn, err = greeter.Accept() {
			w.greeted.Add(1)
			go func() {
				defer conn.Close()
				fmt.Fprintln(conn, "hello")
				_, _ = io.Copy(conn, conn)
			}()
		}
	}()
	site := w.NewHandler(func(rw http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Upgrade") != "" {
			echoSocket(rw, r)
		}
	})
	w.change(map[string]string{
		"Workload shop/web": `{tcpCalls: [{service: queue, localPort: 16000}, {service: mail, localPort: 16001}, {service: "store:tcp", localPort: 16002},
  {service: "store:first", localPort: 16003}, {service: "store:timed", localPort: 16004}]}`,
		"Workload shop/store": fmt.Sprintf(`{serves: [{name: http, port: 8080, protocol: http, target: %q, upgrades: [websocket]},
  {name: tcp, port: 9000, protocol: tcp, target: %q}, {name: first, port: 9001, protocol: tcp, serverFirst: true, target: %q},
  {name: timed, port: 9002, protocol: tcp, target: %[2]q}]}`, site, w.NewTCPApp(), greeter.Addr()),
		"Grant shop/store":    "{from: {workloads: [web]}, to: {services: [store], ports: [http, tcp, first]}}",
		"Grant shop/timed":    "{from: {workloads: [web]}, to: {services: [store], ports: [timed]}, until: 2040-01-01T00:00:00Z}",
		"Grant shop/socket":   "{from: {workloads: [web]}, to: {services: [store], ports: [http], upgrades: [websocket]}}",
		"Service shop/direct": "{external: {hosts: [direct.example], port: $ECHO, protocol: tcp, tls: {passthrough: true}}}",
		"Grant shop/direct":   "{from: {workloads: [web]}, to: {services: [direct]}}",
	})
	w.sibling, w.store = w.run("shop/web"), w.run("shop/store")
	return w
}

func (w *instanceWorld) run(workload string) *running {
	r := start(w.t, withEnvoy(w.t, w.config(w.t, workload)))
	w.Settle(r.waitServing(w.t).Instance)
	return r
}

// A route opens one kind of connection. It returns nil unless the connection carries data to the application and back.
type route struct {
	name string
	open func() net.Conn
}

// working returns the connection if it is not nil, receives any greeting, and returns a line.
func working(conn net.Conn, greeting string) net.Conn {
	if conn == nil || greeting != "" && readLine(conn) != greeting || !echoes(conn) {
		return nil
	}
	return conn
}

// upgraded returns the connection if a WebSocket to shop/store opens on it.
func upgraded(conn net.Conn) net.Conn {
	if conn == nil {
		return nil
	}
	fmt.Fprint(conn, "GET / HTTP/1.1\r\nHost: store.shop.mesh\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"+
		"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n")
	if !strings.HasPrefix(readLine(conn), "HTTP/1.1 101") {
		return nil
	}
	return working(conn, "")
}

// storeRoutes returns a route to each port of shop/store, given a function that connects to a port.
func storeRoutes(who string, dial func(port int) net.Conn) []route {
	return []route{
		{who + ": WebSocket", func() net.Conn { return upgraded(dial(8080)) }},
		{who + ": TCP", func() net.Conn { return working(dial(9000), "") }},
		{who + ": server-first TCP", func() net.Conn { return working(dial(9001), "hello") }},
		{who + ": TCP with a temporary Grant", func() net.Conn { return working(dial(9002), "") }},
	}
}

func (w *instanceWorld) connect(address string, port int) net.Conn {
	if conn, err := w.dial(net.JoinHostPort(address, fmt.Sprint(port))); err == nil {
		return conn
	}
	return nil
}

// through returns the routes to shop/store through a caller's proxy.
func (w *instanceWorld) through(who string, caller *running) []route {
	return storeRoutes(who, func(port int) net.Conn {
		if port == 8080 {
			return w.connect(caller.cfg.EgressAddress, 15001)
		}
		return w.connect(caller.cfg.EgressAddress, storeCalls[port])
	})
}

// leaving returns the routes to external services through a caller's proxy.
func (w *instanceWorld) leaving(who string, caller *running) []route {
	return []route{
		{who + ": through the egress gateway", func() net.Conn { return working(w.connect(caller.cfg.EgressAddress, 16001), "hello") }},
		{who + ": direct external call", func() net.Conn {
			conn := w.connect(caller.cfg.EgressAddress, 15001)
			fmt.Fprint(conn, w.values.Replace("CONNECT direct.example:$ECHO HTTP/1.1\r\nHost: direct.example:$ECHO\r\n\r\n"))
			if !strings.HasPrefix(readLine(conn), "HTTP/1.1 200") {
				return nil
			}
			return working(conn, "")
		}},
	}
}

// withKey returns a function that connects to a proxy with a copy of an instance's key.
func (w *instanceWorld) withKey(of *running) func(address string, port int, sni string) net.Conn {
	pair := must(identity.LoadKeyPair(filepath.Join(of.cfg.DataDir, "svid.pem")))(w.t).TLS()
	return func(address string, port int, sni string) net.Conn {
		return tls.Client(w.connect(address, port), &tls.Config{
			Certificates: []tls.Certificate{*pair}, ServerName: w.values.Replace(sni), NextProtos: []string{"http/1.1"},
			InsecureSkipVerify: true, // the test checks the callee's decisions, not its identity
		})
	}
}

// open waits until each route works, and returns one silent stream for each.
func (w *instanceWorld) open(routes ...route) (out []*stream.Echo) {
	w.t.Helper()
	for _, r := range routes {
		var conn net.Conn
		w.Until(r.name+" works", func() bool {
			conn = r.open()
			return conn != nil
		})
		e := stream.New(r.name, conn)
		go e.Receive(conn)
		out = append(out, e)
	}
	return out
}

func (w *instanceWorld) wantDenied(routes ...route) {
	w.t.Helper()
	for _, r := range routes {
		if r.open() != nil {
			w.t.Errorf("%s still works", r.name)
		}
	}
}

// load sends requests that are not idempotent to shop/store until the result is called. No request may fail.
func (w *instanceWorld) load(caller *running) (stop func()) {
	post := func() mesh.Answer {
		return w.request(caller.cfg.EgressAddress, "POST", "store.shop.mesh", "/")
	}
	w.Until("the load starts", func() bool { return post().Status == 200 })
	var stopped atomic.Bool
	var running sync.WaitGroup
	running.Go(func() {
		for !stopped.Load() {
			if a := post(); a.Status != 200 {
				w.t.Errorf("a bystander's request failed: %+v", a)
			}
		}
	})
	stop = func() { stopped.Store(true); running.Wait() }
	w.t.Cleanup(stop)
	return stop
}

// submitBlock blocks an instance, and returns the revision.
func (w *instanceWorld) submitBlock(workload, id string) uint64 {
	w.t.Helper()
	namespace, _, _ := strings.Cut(workload, "/")
	return must(w.Admin().Block(w.t.Context(), &ztv1.BlockRequest{
		Namespace: namespace, Name: "stolen", Block: &ztv1.Block{Instances: []*ztv1.BlockedInstance{{Id: id, Workload: workload}}, Reason: "r"},
	}))(w.t).Revision
}

// block blocks an instance and waits for the receipt.
func (w *instanceWorld) block(workload, id string) (unblock func()) {
	w.t.Helper()
	namespace, _, _ := strings.Cut(workload, "/")
	w.WaitApplied(w.submitBlock(workload, id))
	return func() {
		w.WaitApplied(must(w.Admin().Unblock(w.t.Context(), &ztv1.UnblockRequest{Namespace: namespace, Name: "stolen"}))(w.t).Revision)
	}
}

// TestInstanceBlock blocks one instance of a caller, of a callee and of a gateway, while their siblings keep working.
func TestInstanceBlock(t *testing.T) {
	t.Parallel()
	w := newInstanceWorld(t)
	w.blockCaller()
	w.blockCallee()
}

func (w *instanceWorld) blockCaller() {
	t, dial := w.t, w.withKey(w.web)
	stolen := append(storeRoutes("copied key", func(port int) net.Conn { return dial(w.store.cfg.Address, port, "store.shop.mesh") }),
		route{"copied key: egress gateway", func() net.Conn {
			return working(dial(w.gateways[0].cfg.Address, 15443, "tunnel.mail.shop.$GREETER.mail.example"), "hello")
		}})
	own := append(w.through("blocked caller", w.web), w.leaving("blocked caller", w.web)...)
	others := append(w.through("sibling", w.sibling), w.leaving("sibling", w.sibling)...)
	ending, staying, stop := w.open(append(stolen, own...)...), w.open(others...), w.load(w.sibling)
	idle := dial(w.store.cfg.Address, 8080, "store.shop.mesh")
	get := func(conn net.Conn) mesh.Answer {
		a, _ := mesh.Exchange(conn, mesh.Request("GET", "store.shop.mesh", "/"))
		return a
	}
	if a := get(idle); a.Status != 200 {
		t.Fatalf("before the Block, the copied key gets %+v", a)
	}

	id := w.web.waitServing(t).Instance
	unblock := w.block("shop/web", id)
	greeted := w.greeted.Load()
	w.wantDenied(append(stolen, own...)...)
	if a := get(idle); a.Status != 403 || !strings.Contains(a.Reason, "block:shop/stolen") {
		t.Errorf("on an open connection, the copied key gets %+v, want the Block's denial", a)
	}
	stream.WantEnded(t, ending...)
	if n := w.greeted.Load() - greeted; n > 0 {
		t.Errorf("%d blocked connections reached the server-first application", n)
	}
	stream.WantOpen(t, append(staying, w.open(others...)...)...)

	unblock()
	ending = w.open(append(stolen, own...)...)

	release := w.HoldUpdates(func() { w.Token("shop/web") }) // the Block must overtake this update
	w.submitBlock("shop/web", id)
	stream.WantEnded(t, ending...)
	w.Until("no new call works", func() bool {
		return !slices.ContainsFunc(append(stolen, own...), func(r route) bool { return r.open() != nil })
	})
	greeted = w.greeted.Load()
	w.wantDenied(append(stolen, own...)...)
	if n := w.greeted.Load() - greeted; n > 0 {
		t.Errorf("while the Block overtakes an update, %d blocked connections reached the server-first application", n)
	}
	release()

	w.block("shop/web", id)
	must(w.Admin().DeregisterInstance(t.Context(), &ztv1.DeregisterInstanceRequest{Instance: id}))(t)
	w.web.stop()
	w.Settle()
	w.wantDenied(stolen...)
	stream.WantOpen(t, staying...)
	stop()
	unblock()
}

// awaitUsed waits until the sibling's load succeeds at a new endpoint of shop/store. Its health would prove too little, because
// Envoy's workers learn of that up to a second later.
func (w *instanceWorld) awaitUsed(address string) {
	admin := envoy.NewAdmin(filepath.Join(w.sibling.cfg.DataDir, "envoy-admin.sock"))
	used := regexp.MustCompile(regexp.QuoteMeta("svc/shop/store/http::"+address) + ":8080::rq_success::[1-9]")
	w.Until("the caller uses "+address, func() bool { return used.MatchString(must(admin.Get(w.t.Context(), "/clusters"))(w.t)) })
}

func (w *instanceWorld) blockCallee() {
	t, dial, calls := w.t, w.withKey(w.sibling), w.through("caller", w.sibling)
	direct := func(address string) []route {
		return storeRoutes("direct caller of "+address, func(port int) net.Conn { return dial(address, port, "store.shop.mesh") })
	}
	first := w.store.waitServing(t).Instance
	ending := w.open(append(direct(w.store.cfg.Address), calls...)...)
	second := w.Run("shop/store") // without an agent, this instance ends no connection itself, like one in an attacker's hands
	staying, stop := w.open(direct(second.Address)...), w.load(w.sibling)
	w.awaitUsed(second.Address)

	unblock := w.block("shop/store", first)
	stream.WantEnded(t, ending...)
	w.wantDenied(direct(w.store.cfg.Address)...)
	ending = w.open(calls...)
	stream.WantOpen(t, append(staying, ending...)...)

	unblock()
	staying = w.open(direct(w.store.cfg.Address)...)
	w.awaitUsed(w.store.cfg.Address)
	w.block("shop/store", second.ID)
	stream.WantEnded(t, ending...)
	w.wantDenied(direct(second.Address)...)
	stream.WantOpen(t, append(staying, w.open(calls...)...)...)
	stop()

	gateway := func(n int) route {
		return route{fmt.Sprint("gateway ", n), func() net.Conn {
			return working(dial(w.gateways[n].cfg.Address, 15443, "tunnel.mail.shop.$GREETER.mail.example"), "hello")
		}}
	}
	ending, staying = w.open(gateway(0)), w.open(gateway(1))
	w.block("edge/out", w.gateways[0].waitServing(t).Instance)
	stream.WantEnded(t, ending...)
	w.wantDenied(gateway(0))
	for range 5 {
		if w.leaving("caller", w.sibling)[0].open() == nil {
			t.Error("a call does not pass the remaining gateway")
		}
	}
	stream.WantOpen(t, staying...)
}
