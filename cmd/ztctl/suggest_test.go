package main

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

const streamsSpec = `apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec: {trustDomain: shop.example, decisions: {learn: [shop]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {tcpCalls: [{service: "orders:db", localPort: 15432}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: cart}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec:
  serves:
    - {name: http, port: 8080, protocol: http, target: %[1]q, upgrades: [websocket]}
    - {name: own, port: 8081, protocol: http, target: %[1]q, perConnection: true}
    - {name: rpc, port: 9000, protocol: grpc, target: %[2]q}
    - {name: db, port: 5432, protocol: tcp, target: %[3]q}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: calls}
spec: {from: {workloads: [web, orders]}, to: {services: [orders], ports: [http, own, rpc, db]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: sockets}
spec: {from: {workloads: [web, orders]}, to: {services: [orders], ports: [http], upgrades: [websocket]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: shop, name: front-end}
spec: {finding: plaintext, subject: "orders:http", peers: [127.0.0.0/8], owner: shop, reason: test, until: %[4]q}
`

// streamingApp accepts WebSockets, sends server-sent events below /events, and has no other pages but "/" and "/self".
func streamingApp(w http.ResponseWriter, req *http.Request) {
	switch {
	case req.Header.Get("Upgrade") != "":
		conn, rw, err := http.NewResponseController(w).Hijack()
		if err != nil {
			return
		}
		defer conn.Close()
		_, _ = io.WriteString(conn, "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
		_, _ = io.Copy(conn, rw)
	case strings.HasPrefix(req.URL.Path, "/events"):
		_, _ = io.WriteString(w, "data: 1\n\n")
		_ = http.NewResponseController(w).Flush()
		<-req.Context().Done()
	case req.URL.Path != "/" && req.URL.Path != "/self":
		http.NotFound(w, req)
	}
}

// openStream sends a GET request until the response has the wanted status, and leaves that connection open.
func (r *recorded) openStream(want int, address, host, path string, headers ...string) net.Conn {
	r.t.Helper()
	var conn net.Conn
	r.Until("the response to "+host+path, func() bool {
		var err error
		if conn, err = net.Dial("tcp", address); err != nil {
			return false
		}
		_, _ = io.WriteString(conn, "GET "+path+" HTTP/1.1\r\nHost: "+host+"\r\n"+strings.Join(append(headers, "\r\n"), "\r\n"))
		if resp, err := http.ReadResponse(bufio.NewReader(conn), nil); err == nil && resp.StatusCode == want {
			return true
		}
		conn.Close()
		return false
	})
	r.t.Cleanup(func() { conn.Close() })
	return conn
}

// sendRequest sends a request without a body, and does not wait for the response.
func (r *recorded) sendRequest(address, host, request string) {
	r.t.Helper()
	conn, err := net.Dial("tcp", address)
	r.check(err)
	r.t.Cleanup(func() { conn.Close() })
	_, err = io.WriteString(conn, request+" HTTP/1.1\r\nHost: "+host+"\r\nContent-Length: 0\r\n\r\n")
	r.check(err)
}

// waitRecord waits until a decision record satisfies a condition.
func (r *recorded) waitRecord(what string, matches func(*ztv1.DecisionRecord) bool) {
	r.t.Helper()
	r.Until(what+" is recorded", func() bool {
		_, out, _ := r.ztctl(r.Servers[0], "decisions", "--export")
		return slices.ContainsFunc(slices.Collect(strings.Lines(out)), func(line string) bool {
			var d ztv1.DecisionRecord
			r.check(protojson.Unmarshal([]byte(line), &d))
			return matches(&d)
		})
	})
}

// TestOpenStreamsAreLearned checks with real proxies that suggest keeps the callers whose streams are still open, that
// it ignores what the application does not have, and that health checks between proxies are not recorded.
func TestOpenStreamsAreLearned(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{Servers: 1, Tune: func(c *controlplane.Config) { c.Decisions.MaxBytes = 1 << 20 }})
	server := m.Servers[0]
	r := &recorded{Mesh: m, t: t, contexts: map[*mesh.Server]string{server: m.Contexts(server)}}
	respond := make(chan struct{})
	app := func(w http.ResponseWriter, req *http.Request) {
		if strings.HasPrefix(req.URL.Path, "/slow") {
			select {
			case <-respond:
			case <-req.Context().Done():
			}
		}
		streamingApp(w, req)
	}
	r.spec = fmt.Sprintf(streamsSpec, m.NewHandler(app), m.NewGRPCApp(), m.NewTCPApp(), time.Now().Add(time.Hour).UTC().Format(time.RFC3339))
	m.Apply(r.spec)
	r.orders, r.web = m.Run("shop/orders"), m.Run("shop/web")
	const host = "orders.shop.mesh"
	proxy := r.web.At(xds.EgressPort)

	socket := r.openStream(101, proxy, host, "/socket", "Connection: upgrade", "Upgrade: websocket")
	r.openStream(200, proxy, host, "/events")
	// These requests are older than the following streams, so the proxy reports them before those streams.
	r.sendRequest(proxy, host, "GET /slow")
	r.sendRequest(proxy, host, "POST /slow/call")
	r.openStream(200, proxy, "own."+host, "/events/own")
	r.openStream(200, r.orders.At(8080), host, "/events/outside")
	r.openStream(200, r.orders.At(xds.EgressPort), host, "/self")
	r.openStream(404, proxy, host, "/wp-admin")
	conn, err := grpc.NewClient(proxy, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithAuthority("rpc."+host))
	r.check(err)
	defer conn.Close()
	r.Until("the gRPC stream opens", func() bool {
		stream, err := healthv1.NewHealthClient(conn).Watch(t.Context(), &healthv1.HealthCheckRequest{Service: "app"})
		if err == nil {
			_, err = stream.Recv()
		}
		return err == nil
	})
	if err := conn.Invoke(t.Context(), "/shop.Missing/Get", &healthv1.HealthCheckRequest{}, &healthv1.HealthCheckResponse{}); status.Code(err) != codes.Unimplemented {
		t.Fatalf("a missing gRPC method: %v", err)
	}
	const silent = "/grpc.health.v1.Health/Check" // sends no response headers until it gets a message
	_, err = conn.NewStream(t.Context(), &grpc.StreamDesc{ClientStreams: true}, silent)
	r.check(err)

	for _, path := range []string{"/socket", "/events", "/events/own", "/events/outside", "/grpc.health.v1.Health/Watch", silent} {
		r.waitRecord(path, func(d *ztv1.DecisionRecord) bool {
			return d.Path == path && d.StillOpen && d.Allowed && !d.NotFound && d.Plaintext == (path == "/events/outside")
		})
	}
	close(respond)
	for _, path := range []string{"/wp-admin", "/slow", "/slow/call", "/shop.Missing/Get", "/self"} {
		r.waitRecord(path, func(d *ztv1.DecisionRecord) bool { return d.Path == path && d.NotFound == (path != "/self") })
	}
	r.shows(server, "decisions", "open allow shop/web shop/orders:http GET /socket (websocket)")
	suggested := r.shows(server, "suggest", "paths: [/socket] upgrades: [websocket]", "paths: [/events]", "paths: [/events/own]",
		"grpc.health.v1.Health/Check", "grpc.health.v1.Health/Watch", "workloads: [orders] to: services: [orders] ports: [http] methods: [GET] paths: [/self]")
	for line := range strings.Lines(suggested) {
		if !strings.HasPrefix(line, "#") && (strings.Contains(line, "wp-admin") || strings.Contains(line, "/slow") || strings.Contains(line, "shop.Missing")) {
			t.Errorf("a grant allows a path that does not exist: %s", line)
		}
	}

	// The end of a stream does not count as another request.
	socket.Close()
	r.waitRecord("the end of the WebSocket", func(d *ztv1.DecisionRecord) bool { return d.Path == "/socket" && d.Allowed && !d.StillOpen })
	r.shows(server, "decisions", " 1 allow shop/web shop/orders:http GET /socket (websocket)")
	r.shows(server, "suggest", "Replaces shop/sockets (1 of 1), which was used by 1 request.")
	r.checkHealthChecksAreOmitted()
}

// checkHealthChecksAreOmitted blocks web, whose proxy keeps checking the health of orders.
func (r *recorded) checkHealthChecksAreOmitted() {
	r.waitHealth(false)
	r.Apply(r.spec + "---\n{apiVersion: ztmesh.dev/v1alpha1, kind: Block, metadata: {namespace: shop, name: stop}, spec: {workloads: [web], reason: test}}\n")
	r.waitHealth(true)
	cart := r.Certificate("spiffe://shop.example/ns/shop/sa/cart")
	r.orders.Raw(8080, cart, mesh.Request("GET", "orders.shop.mesh", "/"))
	r.waitRecord("the connection of cart", func(d *ztv1.DecisionRecord) bool { return strings.HasSuffix(d.Caller, "/cart") })
	for _, command := range []string{"denied", "decisions --verdict denied --caller shop/web", "decisions --service shop/orders"} {
		for line := range strings.Lines(r.shows(r.Servers[0], command)) {
			if strings.Contains(line, "shop/web") && (strings.Contains(line, "(connection)") || strings.Contains(line, ":db") || strings.Contains(line, xds.HealthPath)) {
				r.t.Errorf("ztctl %s lists a health check: %s", command, line)
			}
		}
	}
}

// waitHealth waits until the health checks of web pass or fail on both an HTTP port and a TCP port of orders.
func (r *recorded) waitHealth(failing bool) {
	for _, port := range []string{"http", "db"} {
		r.Until(fmt.Sprintf("the health checks of port %s fail: %t", port, failing), func() bool {
			clusters, _ := r.web.Get(r.t.Context(), "/clusters")
			return slices.ContainsFunc(strings.Fields(clusters), func(line string) bool {
				return strings.HasPrefix(line, "svc/shop/orders/"+port+"::") && strings.Contains(line, "::health_flags::") && strings.Contains(line, "failed_active_hc") == failing
			})
		})
	}
}
