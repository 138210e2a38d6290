package agent_test

import (
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"runtime"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// dropNetAdmin removes CAP_NET_ADMIN from the calling goroutine's thread, which ends with the goroutine.
func dropNetAdmin(t *testing.T) {
	runtime.LockOSThread()
	header := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
	var data [2]unix.CapUserData
	err := unix.Capget(&header, &data[0])
	if err == nil {
		data[0].Effective &^= 1 << unix.CAP_NET_ADMIN
		err = unix.Capset(&header, &data[0])
	}
	if err != nil {
		t.Error(err)
	}
}

// quietApp starts an HTTP application that never sends anything after its first response bytes. The response to
// /stream does not end. The counter holds the number of such responses whose connection is still open.
func quietApp(t *testing.T) (target string, streams *atomic.Int64) {
	t.Helper()
	l := must(net.Listen("tcp", "127.0.0.1:0"))(t)
	streams = &atomic.Int64{}
	s := &http.Server{ReadHeaderTimeout: mesh.Patience, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/stream" {
			streams.Add(1)
			defer streams.Add(-1)
			_ = http.NewResponseController(w).Flush()
			<-r.Context().Done()
		}
	})}
	go s.Serve(l)
	t.Cleanup(func() { s.Close() })
	return l.Addr().String(), streams
}

// TestSilentWithoutCapability checks that an agent without CAP_NET_ADMIN lets connections outlive maxConnectionAge,
// and terminates both ends of a blocked caller's connections although neither end sends anything. It covers TCP, and
// idle and streaming HTTP/1.1 clients of a port in per-connection mode.
func TestSilentWithoutCapability(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	target, streams := quietApp(t)
	c.Apply(fmt.Sprintf(`apiVersion: ztmesh.dev/v1alpha1
kind: Segment
metadata: {namespace: mesh, name: quiet}
spec: {namespaces: [quiet], maxConnectionAge: 10s}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: quiet, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: quiet, name: cart}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: quiet, name: db}
spec: {serves: [{name: tcp, port: 7000, protocol: tcp, target: %[1]q}, {name: http, port: 7001, protocol: http, target: %[1]q, perConnection: true}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: quiet, name: all}
spec: {from: {workloads: [web, cart]}, to: {services: [db], ports: [tcp, http]}}
`, target))
	cfg := withEnvoy(t, c.config(t, "quiet/db"))
	r := startAfter(t, cfg, func() { dropNetAdmin(t) })
	c.Until("its connections have no maximum age", func() bool {
		p := c.Proxy(r.waitServing(t).Instance)
		return p != nil && p.CutsSilent && p.TcpConnectionAge == nil && p.AckedRevision > 0
	})
	must(os.Stat(filepath.Join(cfg.DataDir, "envoy-reset.sock")))(t)

	// open returns a channel that is closed when the connection ends.
	open := func(as *tls.Certificate, port, path string) <-chan struct{} {
		d := &tls.Dialer{Config: &tls.Config{MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{*as}, InsecureSkipVerify: true}} // other tests verify the server
		ended := make(chan struct{})
		c.Until("the application responds", func() bool {
			conn, err := d.DialContext(t.Context(), "tcp", net.JoinHostPort(cfg.Address, port))
			if err != nil {
				return false
			}
			t.Cleanup(func() { conn.Close() })
			fmt.Fprintf(conn, "GET %s HTTP/1.1\r\nHost: db.quiet.mesh\r\n\r\n", path)
			status := make([]byte, len("HTTP/1.1 200"))
			if _, err := io.ReadFull(conn, status); err != nil || string(status) != "HTTP/1.1 200" {
				conn.Close()
				return false
			}
			go func() { defer close(ended); _, _ = io.Copy(io.Discard, conn) }()
			return true
		})
		return ended
	}
	openAll := func(as *tls.Certificate) map[string]<-chan struct{} {
		return map[string]<-chan struct{}{
			"TCP": open(as, "7000", "/stream"), "streaming HTTP": open(as, "7001", "/stream"), "idle HTTP": open(as, "7001", "/"),
		}
	}
	expectOpen := func(all map[string]<-chan struct{}) {
		t.Helper()
		for name, ended := range all {
			select {
			case <-ended:
				t.Fatalf("the %s connection of a caller with a grant has ended", name)
			default:
			}
		}
	}
	asWeb := c.EnrolAgent("quiet/web").SVID
	web, cart := openAll(asWeb), openAll(c.EnrolAgent("quiet/cart").SVID)
	unused := connectSilent(t, net.JoinHostPort(cfg.Address, "7000"), asWeb, "")
	time.Sleep(11 * time.Second) // longer than maxConnectionAge
	expectOpen(web)

	blocked := mesh.Retry(c.Mesh, "a Block", func() (*ztv1.BlockResponse, error) {
		return c.Admin().Block(t.Context(), &ztv1.BlockRequest{Namespace: "quiet", Name: "stop", Block: &ztv1.Block{Workloads: []string{"web"}, Reason: "test"}})
	})
	began := time.Now()
	for name, ended := range web {
		select {
		case <-ended:
		case <-time.After(mesh.Patience):
			t.Fatalf("the %s connection of the blocked caller is still open", name)
		}
	}
	c.Until("the application's ends have closed", func() bool { return streams.Load() == 2 })
	t.Logf("both ends closed %v after the Block was committed", time.Since(began).Round(time.Millisecond))
	if unused.receives(t) { // the agent learns of this connection from its first periodic log entry
		t.Error("a connection that never sent anything has received data")
	}
	expectOpen(cart)
	c.waitCuts(t, blocked.Revision, "spiffe://shop.example/ns/quiet/sa/web http 2", "spiffe://shop.example/ns/quiet/sa/web tcp 2")
}
