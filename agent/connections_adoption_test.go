//go:build linux

package agent_test

import (
	"bufio"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/credmesh"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// feedWorld runs shop/feed, whose application streams to the silent callers shop/web and shop/cart.
type feedWorld struct {
	cluster
	t         *testing.T
	feed      *running
	instance  string
	web, cart *tls.Certificate
}

func newFeedWorld(t *testing.T) *feedWorld {
	c := cluster{mesh.New(t, mesh.Config{})}
	c.Apply(credmesh.Workload + credmesh.Document("Workload", "cart", "{}") +
		credmesh.Document("Workload", "feed", fmt.Sprintf("{serves: [{name: feed, port: 7000, protocol: tcp, target: %q, serverFirst: true}]}", streamingApp(t))) +
		credmesh.Document("Grant", "feed", "{from: {workloads: [web, cart]}, to: {services: [feed]}}"))
	w := &feedWorld{cluster: c, t: t, web: c.EnrolAgent("shop/web").SVID, cart: c.EnrolAgent("shop/cart").SVID}
	w.feed = start(t, adopting(t, c.config(t, "shop/feed"))).waitReady(t)
	w.instance = w.feed.waitServing(t).Instance
	return w
}

func (w *feedWorld) connect(as *tls.Certificate) *silentClient {
	w.t.Helper()
	client := connectSilent(w.t, net.JoinHostPort(w.feed.cfg.Address, "7000"), as, "")
	if !client.receives(w.t) {
		w.t.Fatal("the proxy does not accept a connection")
	}
	return client
}

func (w *feedWorld) blockWeb() (revision uint64) {
	return mesh.Retry(w.Mesh, "a Block", func() (*ztv1.BlockResponse, error) {
		return w.Admin().Block(w.t.Context(), &ztv1.BlockRequest{Namespace: "shop", Name: "stop", Block: &ztv1.Block{Workloads: []string{"web"}, Reason: "test"}})
	}).Revision
}

// waitSaved waits until the agent has saved a connection whose description contains the text.
func waitSaved(t *testing.T, cfg agent.Config, text string) {
	t.Helper()
	mesh.Until(t, "the agent has saved the connection", func() bool {
		saved, _ := os.ReadFile(filepath.Join(cfg.DataDir, "connections.json"))
		return strings.Contains(string(saved), text)
	})
}

// wantCutBefore checks that a connection ends before the time at which Envoy would report it again.
func wantCutBefore(t *testing.T, ended <-chan struct{}, reported time.Time) {
	t.Helper()
	select {
	case <-ended:
	case <-time.After(time.Until(reported)):
		t.Fatal("the new agent has not terminated a connection that the previous agent knew")
	}
}

// TestBlockDuringRestart blocks a caller whose silent connection is older than the restart.
func TestBlockDuringRestart(t *testing.T) {
	t.Parallel()
	w := newFeedWorld(t)
	kept := w.connect(w.cart)
	reported, cut := time.Now().Add(xds.ConnectionLogInterval), w.connect(w.web)
	waitSaved(t, w.feed.cfg, "/sa/web")
	w.feed.detach(t)
	revision := w.blockWeb()
	next := start(t, w.feed.cfg)
	wantCutBefore(t, cut.ended, reported)
	w.Settle(w.instance)
	w.waitCuts(t, revision, "spiffe://shop.example/ns/shop/sa/web feed 1")
	if !kept.receives(t) {
		t.Error("the connection of another caller was cut")
	}
	if len(next.lines("envoy started")) > 0 {
		t.Error("Envoy was restarted")
	}
}

// TestReceiptWaitsForUnknownConnections blocks a caller whose silent connection no agent has heard of.
func TestReceiptWaitsForUnknownConnections(t *testing.T) {
	t.Parallel()
	w := newFeedWorld(t)
	w.feed.detach(t)
	cut := w.connect(w.web)
	for range 25 { // Envoy meanwhile fails to send the connection's entry
		cut.receives(t)
	}
	start(t, w.feed.cfg).waitReady(t)
	if r := w.receipt(t, w.Servers[0], w.blockWeb()); r.Counts.Enforced == 0 {
		t.Fatalf("the receipt did not wait for the agent: %v", r)
	}
	select {
	case <-cut.ended:
	case <-time.After(xds.ConnectionLogInterval / 2):
		t.Error("the Block is confirmed, but the connection stays open")
	}
}

// TestEgressRevocationDuringRestart removes the Grant of a connection to an external service.
func TestEgressRevocationDuringRestart(t *testing.T) {
	t.Parallel()
	_, port, _ := net.SplitHostPort(streamingApp(t))
	documents := credmesh.Workload + credmesh.Exception("reserved-address", "db") + credmesh.Exception("plaintext-egress", "db") +
		credmesh.Document("Service", "db", "{external: {hosts: [localhost], port: "+port+", protocol: tcp, tls: {disabled: true}}}")
	m := credmesh.New(t, "127.0.0.1", documents+credmesh.Document("Grant", "db", "{from: {workloads: [web]}, to: {services: [db]}}"))
	r := start(t, adopting(t, m.Agent)).waitReady(t)
	var conn net.Conn
	reported := time.Now().Add(xds.OpenCallInterval)
	m.Until("the tunnel is open", func() bool {
		conn = must(net.Dial("tcp", m.ProxyAddress()))(t)
		t.Cleanup(func() { conn.Close() })
		must(fmt.Fprintf(conn, "CONNECT localhost:%s HTTP/1.1\r\nHost: localhost:%[1]s\r\n\r\n", port))(t)
		response := bufio.NewReader(conn)
		resp, err := http.ReadResponse(response, &http.Request{Method: http.MethodConnect})
		if err != nil || resp.StatusCode != http.StatusOK {
			return false
		}
		_, err = response.ReadByte() // the proxy responds before it connects to the service
		return err == nil
	})
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_, _ = io.Copy(io.Discard, conn)
	}()
	waitSaved(t, r.cfg, "shop/db")
	r.detach(t)
	m.Submit(documents)
	next := start(t, r.cfg)
	wantCutBefore(t, ended, reported)
	m.Until("the agent has logged the termination", func() bool { return strings.Contains(next.log.String(), "may no longer call") })
}
