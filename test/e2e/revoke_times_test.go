package e2e_test

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// everyPortSpec defines a workload with one port for each protocol, and two callers without grants.
const everyPortSpec = `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: cut, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: cut, name: cart}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: cut, name: all}
spec:
  serves:
  - {name: http, port: 8080, protocol: http, target: %q, upgrades: [websocket]}
  - {name: grpc, port: 9090, protocol: grpc, target: %q}
  - {name: raw, port: 9000, protocol: tcp, target: %q}
`

// mayCall returns grants that allow a caller to use every port. rest is appended to each grant's spec.
func mayCall(caller, rest string) string {
	grant := func(name, to string) string {
		return fmt.Sprintf(`---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: cut, name: %s-%s}
spec: {from: {workloads: [%s]}, to: {services: [all], %s}%s}
`, caller, name, caller, to, rest)
	}
	return grant("http", "ports: [http]") + grant("ws", "ports: [http], upgrades: [websocket]") +
		grant("grpc", "ports: [grpc]") + grant("raw", "ports: [raw]")
}

// upgraded is an HTTP handler that accepts WebSocket upgrades and echoes the data it receives.
func upgraded(w http.ResponseWriter, r *http.Request) {
	if !strings.EqualFold(r.Header.Get("Upgrade"), "websocket") {
		return
	}
	c, buffered, err := http.NewResponseController(w).Hijack()
	if err != nil {
		return
	}
	defer c.Close()
	if _, err := io.WriteString(c, "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n"); err != nil {
		return
	}
	_, _ = io.Copy(c, buffered)
}

// connections holds a caller's open connections, keyed by protocol. Each function uses its connection and
// returns an error if the connection is closed.
type connections map[string]func() error

// openEachKind opens one connection for each protocol.
func openEachKind(t *testing.T, in *mesh.Instance, as *tls.Certificate) connections {
	t.Helper()
	const host = "all.cut.mesh"
	h := connections{}
	c1, err := in.Dial(8080, as, "http/1.1")
	check(t, err)
	t.Cleanup(func() { c1.Close() })
	h["HTTP/1.1"] = func() error {
		a, err := mesh.Exchange(c1, mesh.Request("GET", host, "/"))
		return wantOK(a, err)
	}
	c2, err := in.DialHTTP2(8080, as)
	check(t, err)
	t.Cleanup(func() { c2.Close() })
	h["HTTP/2"] = func() error {
		a, err := c2.Exchange("GET", host, "/")
		return wantOK(a, err)
	}
	ws, err := in.Dial(8080, as, "http/1.1")
	check(t, err)
	t.Cleanup(func() { ws.Close() })
	_, err = io.WriteString(ws, "GET /live HTTP/1.1\r\nHost: "+host+"\r\nConnection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n")
	check(t, err)
	answers := bufio.NewReader(ws)
	resp, err := http.ReadResponse(answers, nil)
	check(t, err)
	if resp.StatusCode != http.StatusSwitchingProtocols {
		t.Fatalf("WebSocket: %d", resp.StatusCode)
	}
	h["WebSocket"] = func() error {
		if _, err := ws.Write([]byte("x\n")); err != nil {
			return err
		}
		_, err := answers.ReadString('\n')
		return err
	}
	raw, err := in.Dial(9000, as)
	check(t, err)
	t.Cleanup(func() { raw.Close() })
	echoed := bufio.NewReader(raw)
	h["tcp"] = func() error {
		if _, err := raw.Write([]byte("x\n")); err != nil {
			return err
		}
		_, err := echoed.ReadString('\n')
		return err
	}
	// Open an idle gRPC stream. Its connection only responds to HTTP/2 pings.
	conn, err := grpc.NewClient("passthrough:///"+in.At(9090), grpc.WithAuthority("grpc.all.cut.mesh"), grpc.WithTransportCredentials(credentials.NewTLS(&tls.Config{
		MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{*as},
		InsecureSkipVerify: true, // other tests verify the server
	})))
	check(t, err)
	t.Cleanup(func() { conn.Close() })
	stream, err := healthv1.NewHealthClient(conn).Watch(t.Context(), &healthv1.HealthCheckRequest{Service: "app"})
	check(t, err)
	_, err = stream.Recv()
	check(t, err)
	over := make(chan error, 1)
	go func() {
		_, err := stream.Recv()
		over <- err
	}()
	h["gRPC stream, silent"] = func() error {
		select {
		case err := <-over:
			over <- err
			return err
		default:
			return nil
		}
	}
	for kind, use := range h {
		if err := use(); err != nil {
			t.Fatalf("%s: %v", kind, err)
		}
	}
	return h
}

// keepUsing repeatedly uses all connections until stop is called. It fails the test if any connection is
// terminated.
func (h connections) keepUsing(t *testing.T) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	var all sync.WaitGroup
	for kind, use := range h {
		all.Go(func() {
			tick := time.NewTicker(100 * time.Millisecond)
			defer tick.Stop()
			for ctx.Err() == nil {
				if err := use(); err != nil {
					t.Errorf("the %s connection of another caller was cut: %v", kind, err)
					return
				}
				<-tick.C
			}
		})
	}
	return func() { cancel(); all.Wait() }
}

// newEachKind is like openEachKind, but each function opens and uses a new connection whenever it is called.
func newEachKind(in *mesh.Instance, as *tls.Certificate) connections {
	const host = "all.cut.mesh"
	resumes := &tls.Config{
		MinVersion: tls.VersionTLS13, NextProtos: []string{"http/1.1"}, ServerName: host,
		Certificates: []tls.Certificate{*as}, ClientSessionCache: tls.NewLRUClientSessionCache(1),
		InsecureSkipVerify: true, // other tests verify the server
	}
	return connections{
		"new HTTP/1.1": func() error {
			a := in.Raw(8080, as, mesh.Request("GET", host, "/"))
			return wantOK(a, nil)
		},
		"new HTTP/2": func() error { return wantOK(in.RawHTTP2(8080, as, "GET", host, "/"), nil) },
		"resumed": func() error {
			c, err := tls.DialWithDialer(&net.Dialer{Timeout: mesh.Patience}, "tcp", in.At(8080), resumes)
			if err != nil {
				return err
			}
			defer c.Close()
			if err := c.SetDeadline(time.Now().Add(mesh.Patience)); err != nil {
				return err
			}
			a, err := mesh.Exchange(c, mesh.Request("GET", host, "/"))
			return wantOK(a, err)
		},
		"new tcp": func() error {
			c, err := in.Dial(9000, as)
			if err != nil {
				return err
			}
			defer c.Close()
			if _, err := c.Write([]byte("x\n")); err != nil {
				return err
			}
			_, err = bufio.NewReader(c).ReadString('\n')
			return err
		},
	}
}

// waitCut waits until all open connections are closed and new connections are rejected. It logs the time that
// each took, measured from began, and prints the longest times with their goals in the benchmark format that
// the Makefile describes.
func (h connections) waitCut(t *testing.T, cause string, began time.Time) {
	t.Helper()
	type end struct {
		kind string
		at   time.Time
	}
	ctx, cancel := context.WithTimeout(t.Context(), mesh.Patience)
	defer cancel()
	ends := make(chan end, len(h))
	for kind, use := range h {
		go func() {
			tick := time.NewTicker(20 * time.Millisecond)
			defer tick.Stop()
			for ctx.Err() == nil && use() == nil {
				<-tick.C
			}
			ends <- end{kind, time.Now()}
		}()
	}
	longest := map[string]time.Duration{}
	for range h {
		e := <-ends
		if ctx.Err() != nil {
			t.Fatalf("%s: the %s connection still works after %s", cause, e.kind, mesh.Patience)
		}
		took := max(0, e.at.Sub(began))
		t.Logf("%s: %s ended after %v", cause, e.kind, took.Round(time.Millisecond))
		which := "open"
		switch {
		case strings.HasPrefix(e.kind, "new "), e.kind == "resumed":
			which = "new"
		case strings.HasSuffix(e.kind, "silent"):
			which = "silent"
		}
		longest[which] = max(longest[which], took)
	}
	for which, goal := range map[string]time.Duration{"new": 5 * time.Second, "open": 5 * time.Second, "silent": time.Minute} {
		took, measured := longest[which]
		if !measured {
			continue
		}
		verdict := "met"
		if took > goal {
			verdict = "short"
		}
		fmt.Printf("figure revoke-%s-%s %.3g s goal <= %g %s\n", strings.ReplaceAll(cause, " ", "-"), which, took.Seconds(), goal.Seconds(), verdict)
	}
}

// TestRevocationTimes checks that open connections of every protocol are terminated, and new ones rejected,
// when a grant is removed or expires, a Block is added, or the workload is deleted. Other callers must not be
// affected. It verifies property P7 in docs/development/testing.md.
func TestRevocationTimes(t *testing.T) {
	m := mesh.New(t, mesh.Config{})
	base := fmt.Sprintf(everyPortSpec, m.NewHandler(upgraded), m.NewGRPCApp(), m.NewTCPApp())
	cart := mayCall("cart", "")
	granted := func(rest string) { m.Submit(base + cart + mayCall("web", rest)) }
	granted("")
	in := m.Run("cut/all")
	asWeb, asCart := m.EnrolAgent("cut/web").SVID, m.EnrolAgent("cut/cart").SVID
	stop := openEachKind(t, in, asCart).keepUsing(t)
	defer stop()
	opened := func() connections {
		in.WaitAcked() // each port has its own resources, so the HTTP port can open before the others
		m.Until("web may call", func() bool { return in.Raw(8080, asWeb, mesh.Request("GET", "all.cut.mesh", "/")).Status == 200 })
		h := openEachKind(t, in, asWeb)
		maps.Copy(h, newEachKind(in, asWeb))
		check(t, h["resumed"]()) // obtain a TLS session to resume, if the proxy offers one
		return h
	}

	h := opened()
	m.Submit(base + cart)
	h.waitCut(t, "grant removed", time.Now())

	granted("")
	h = opened()
	mesh.Retry(m, "a Block", func() (*ztv1.BlockResponse, error) {
		return m.Admin().Block(t.Context(), &ztv1.BlockRequest{Namespace: "cut", Name: "stop", Block: &ztv1.Block{Workloads: []string{"web"}, Reason: "test"}})
	})
	h.waitCut(t, "Block", time.Now())
	mesh.Retry(m, "an end of the Block", func() (*ztv1.UnblockResponse, error) {
		return m.Admin().Unblock(t.Context(), &ztv1.UnblockRequest{Namespace: "cut", Name: "stop"})
	})

	ends := time.Now().Add(10 * time.Second).Truncate(time.Second)
	granted(", until: " + ends.UTC().Format(time.RFC3339))
	h = opened()
	h.waitCut(t, "grant ended", ends)

	granted("")
	h = opened()
	m.Submit(strings.Replace(base, "name: web}", "name: other}", 1) + cart)
	h.waitCut(t, "workload deleted", time.Now())
}

// TestDeregisteredIdentity checks that a deregistered instance cannot obtain new certificates, and that
// callees reject it after its current certificate expires. Its open connections must close within
// maxConnectionAge.
func TestDeregisteredIdentity(t *testing.T) {
	t.Parallel()
	clk := &clock{}
	m := mesh.New(t, mesh.Config{Tune: clk.tune})
	m.Submit(fmt.Sprintf(everyPortSpec, m.NewHandler(upgraded), m.NewGRPCApp(), m.NewTCPApp()) + mayCall("web", "") + `---
apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec: {trustDomain: shop.example, svidTTL: 60s, maxConnectionAge: 30s}
`)
	in := m.Run("cut/all")
	clk.advance(-35 * time.Second) // backdate the certificate, because the minimum svidTTL is one minute
	web := m.EnrolAgent("cut/web")
	h := openEachKind(t, in, web.SVID)
	maps.Copy(h, newEachKind(in, web.SVID))
	check(t, h["resumed"]())
	began := time.Now()
	_, err := m.Admin().DeregisterInstance(t.Context(), &ztv1.DeregisterInstanceRequest{Instance: web.ID})
	check(t, err)
	connections{"new call to a server": func() error { return web.Renew(m.Servers[0]) }}.waitCut(t, "deregistered", began)

	ends := web.SVID.Leaf.NotAfter
	select {
	case <-time.After(time.Until(ends)):
	case <-t.Context().Done():
	}
	for _, stream := range []string{"WebSocket", "gRPC stream, silent"} { // in-flight requests, which only a Block terminates
		delete(h, stream)
	}
	h.waitCut(t, "certificate ended", ends)
}
