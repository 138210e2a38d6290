package agent_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// streamingApp starts an application that sends data continuously and never reads. It returns the
// application's address.
func streamingApp(t *testing.T) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	var all sync.WaitGroup
	t.Cleanup(func() { l.Close(); all.Wait() })
	all.Go(func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			all.Go(func() {
				defer c.Close()
				tick := time.NewTicker(20 * time.Millisecond)
				defer tick.Stop()
				for {
					select {
					case <-tick.C:
					case <-t.Context().Done():
						return
					}
					if _, err := c.Write([]byte(".")); err != nil {
						return
					}
				}
			})
		}
	})
	return l.Addr().String()
}

// silentClient is a client that sends nothing after the handshake and an optional first message.
type silentClient struct {
	received chan struct{} // receives a value when new bytes have arrived
	ended    chan struct{} // closed when the connection has closed
}

// connectSilent connects to address with a client certificate, and sends first if it is not empty.
func connectSilent(t *testing.T, address string, as *tls.Certificate, first string) *silentClient {
	t.Helper()
	d := &tls.Dialer{Config: &tls.Config{
		MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{*as},
		InsecureSkipVerify: true, // other tests verify the server
	}}
	c, err := d.DialContext(t.Context(), "tcp", address)
	check(t, err)
	t.Cleanup(func() { c.Close() })
	_, err = io.WriteString(c, first)
	check(t, err)
	l := &silentClient{received: make(chan struct{}, 1), ended: make(chan struct{})}
	go func() {
		defer close(l.ended)
		for {
			if _, err := c.Read(make([]byte, 64)); err != nil {
				return
			}
			select {
			case l.received <- struct{}{}:
			default:
			}
		}
	}()
	return l
}

// receives waits for new data. It returns false if the connection closes instead.
func (l *silentClient) receives(t *testing.T) bool {
	t.Helper()
	select {
	case <-l.received: // discard a stale signal
	default:
	}
	select {
	case <-l.received:
		return true
	case <-l.ended:
		return false
	case <-time.After(mesh.Patience):
		t.Fatal("the connection neither receives anything nor closes")
		return false
	}
}

// TestSilentConnections checks that receive-only connections are terminated when their caller loses access,
// and that other callers' connections stay open.
func TestSilentConnections(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	served := streamingApp(t)
	docs := fmt.Sprintf(`apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: feed, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: feed, name: cart}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: feed, name: prices}
spec: {serves: [{name: feed, port: 7000, protocol: tcp, target: %[1]q, serverFirst: true}, {name: quotes, port: 7001, protocol: tcp, target: %[1]q}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: feed, name: feed}
spec: {from: {workloads: [web, cart]}, to: {services: [prices], ports: [feed]}}
`, served)
	c.Apply(docs)
	cfg := withEnvoy(t, c.config(t, "feed/prices"))
	r := start(t, cfg)
	r.waitServing(t)
	c.Until("its connections have no maximum age", func() bool {
		p := c.Proxy(r.waitServing(t).Instance)
		return p != nil && p.CutsSilent && p.TcpConnectionAge == nil
	})
	at := net.JoinHostPort(cfg.Address, "7000")
	c.Until("its Envoy listens", func() bool {
		conn, err := net.Dial("tcp", at)
		if err == nil {
			conn.Close()
		}
		return err == nil
	})
	web, cart := c.EnrolAgent("feed/web").SVID, c.EnrolAgent("feed/cart").SVID
	var cut, kept []*silentClient
	c.Until("web is admitted", func() bool {
		cut = []*silentClient{connectSilent(t, at, web, "")}
		return cut[0].receives(t)
	})
	for range 5 {
		cut, kept = append(cut, connectSilent(t, at, web, "")), append(kept, connectSilent(t, at, cart, ""))
	}
	for _, l := range append(cut, kept...) {
		if !l.receives(t) {
			t.Fatal("a connection has closed")
		}
	}
	blocked := mesh.Retry(c.Mesh, "a Block", func() (*ztv1.BlockResponse, error) {
		return c.Admin().Block(t.Context(), &ztv1.BlockRequest{Namespace: "feed", Name: "stop", Block: &ztv1.Block{Workloads: []string{"web"}, Reason: "test"}})
	})
	began := time.Now()
	for i, l := range cut {
		select {
		case <-l.ended:
		case <-time.After(mesh.Patience):
			t.Fatalf("silent connection %d of the blocked caller is still open; log:\n%s", i, r.log.String())
		}
	}
	t.Logf("6 silent connections cut %v after the Block was committed", time.Since(began).Round(time.Millisecond))
	c.waitCuts(t, blocked.Revision, "spiffe://shop.example/ns/feed/sa/web feed 6")
	for i, l := range kept {
		if !l.receives(t) {
			t.Errorf("connection %d of another caller was cut", i)
		}
	}

	// The Grant for cart expires without a new revision. It must last long enough for a busy machine to
	// distribute it and open two connections.
	ends := time.Now().Add(30 * time.Second).Truncate(time.Second)
	timed := c.Submit(docs + fmt.Sprintf(`---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: feed, name: for-now}
spec: {from: {workloads: [cart]}, to: {services: [prices], ports: [quotes]}, until: %s}
`, ends.UTC().Format(time.RFC3339)))
	quotes := net.JoinHostPort(cfg.Address, "7001")
	var expiring []*silentClient
	c.Until("cart is admitted", func() bool {
		expiring = []*silentClient{connectSilent(t, quotes, cart, "x")}
		return expiring[0].receives(t)
	})
	expiring = append(expiring, connectSilent(t, quotes, cart, "x"))
	if !expiring[1].receives(t) {
		t.Fatal("a connection has closed")
	}
	for _, l := range expiring {
		select {
		case <-l.ended:
		case <-time.After(time.Until(ends) + mesh.Patience):
			t.Fatalf("a connection is still open after its grant has expired; log:\n%s", r.log.String())
		}
	}
	t.Logf("2 silent connections cut %v after their grant had expired", time.Since(ends).Round(time.Millisecond))
	c.waitCuts(t, timed.Revision, "spiffe://shop.example/ns/feed/sa/cart quotes 2")
	r.stop()
}

// waitCuts waits until a revision's receipt reports terminated connections. Each want argument has the form
// "CALLER PORT COUNT".
func (c cluster) waitCuts(t *testing.T, revision uint64, want ...string) {
	t.Helper()
	var last *ztv1.WatchReceiptResponse
	c.Until(fmt.Sprint("the receipt reports ", want), func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), mesh.Patience)
		defer cancel()
		watch, err := c.Admin().WatchReceipt(ctx, &ztv1.WatchReceiptRequest{Revision: revision})
		check(t, err)
		last, err = watch.Recv()
		check(t, err)
		var got []string
		for _, p := range last.Proxies {
			for _, cut := range p.Cuts {
				got = append(got, fmt.Sprint(cut.Caller, " ", cut.Port, " ", cut.Connections))
			}
		}
		return slices.Equal(slices.Sorted(slices.Values(got)), want)
	})
	t.Logf("receipt of revision %d, of %v: %v", revision, last.Committed.AsTime(), last)
}
