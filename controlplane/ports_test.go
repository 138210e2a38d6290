package controlplane_test

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"strings"
	"sync"
	"testing"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	accesslogservicev3 "github.com/envoyproxy/go-control-plane/envoy/service/accesslog/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// handshake reports whether the cluster port accepts a client. In TLS 1.3, a client notices a rejection only
// at its first read. The Raft server sends nothing to an accepted client, so a read that times out after
// silence counts as acceptance.
func handshake(c *cluster, pair *identity.KeyPair, protocol string, silence time.Duration) bool {
	c.t.Helper()
	cfg := c.ClientTLS(pair)
	cfg.NextProtos = nil
	if protocol != "" {
		cfg.NextProtos = []string{protocol}
	}
	conn, err := (&tls.Dialer{Config: cfg}).DialContext(c.ctx(), "tcp", c.Servers[0].Addresses().Cluster)
	if err != nil {
		return false
	}
	defer conn.Close()
	if protocol == identity.ALPNHTTP2 {
		// A gRPC server writes after it has received the preface.
		if _, err := io.WriteString(conn, http2.ClientPreface+"\x00\x00\x00\x04\x00\x00\x00\x00\x00"); err != nil {
			return false
		}
		c.check(conn.SetReadDeadline(time.Now().Add(patience)))
		_, err = conn.Read(make([]byte, 1))
		return err == nil
	}
	c.check(conn.SetReadDeadline(time.Now().Add(silence)))
	_, err = conn.Read(make([]byte, 1))
	return errors.Is(err, os.ErrDeadlineExceeded)
}

// TestSilence covers CVE-2026-73500 and Slowloris attacks. It checks that every port promptly disconnects a
// client that does not finish authenticating.
func TestSilence(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, func(cfg *controlplane.Config) { cfg.Handshake = 300 * time.Millisecond })
	a := c.Servers[0].Addresses()
	for name, address := range map[string]string{"admin": a.Admin, "node": a.Node, "cluster": a.Cluster} {
		for what, say := range map[string]string{"nothing": "", "half a record": "\x16\x03\x01\x02\x00", "not TLS": "GET / HTTP/1.1\r\n\r\n"} {
			closes(t, name+" port, "+what, say, func() (net.Conn, error) { return net.Dial("tcp", address) })
		}
		var pair *identity.KeyPair
		if name == "cluster" {
			pair = c.identityOf(c.Servers[0])
		}
		for what, say := range map[string]string{"silent after the handshake": "", "half a preface": http2.ClientPreface[:10]} {
			if name == "admin" {
				continue // net/http serves this port; see below
			}
			closes(t, name+" port, "+what, say, func() (net.Conn, error) { return tls.Dial("tcp", address, c.ClientTLS(pair)) })
		}
	}
	for what, say := range map[string]string{
		"silent after the handshake": "",
		"headers without end":        "GET /v1alpha1/info HTTP/1.1\r\nHost: x\r\nX: ",
	} {
		closes(t, "admin port, "+what, say, func() (net.Conn, error) { return tls.Dial("tcp", a.Admin, c.http1(nil)) })
	}
	// The server still serves other clients.
	mesh.Retry(c.Mesh, "an answer", func() (*ztv1.GetServerInfoResponse, error) {
		return c.Admin().GetServerInfo(c.ctx(), &ztv1.GetServerInfoRequest{})
	})
}

// closes sends text on a new connection and checks that the server then closes the connection, ignoring any
// response. It reconnects if the server timed out before the text was sent.
func closes(t *testing.T, what, say string, dial func() (net.Conn, error)) {
	t.Helper()
	var conn net.Conn
	mesh.Until(t, what+": a connection", func() bool {
		var err error
		if conn, err = dial(); err != nil {
			return false
		}
		if _, err = io.WriteString(conn, say); err != nil {
			conn.Close()
		}
		return err == nil
	})
	defer conn.Close()
	if err := conn.SetReadDeadline(time.Now().Add(patience / 3)); err != nil {
		t.Fatal(err)
	}
	if _, err := io.Copy(io.Discard, conn); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("%s: the connection stays open", what)
	}
}

// sendRaw sends a raw HTTP/1.1 request to the admin port and returns the first line of the response, or "".
func sendRaw(c *cluster, pair *identity.KeyPair, request string, body io.Reader) string {
	c.t.Helper()
	conn, err := tls.Dial("tcp", c.Servers[0].Addresses().Admin, c.http1(pair))
	c.check(err)
	defer conn.Close()
	c.check(conn.SetDeadline(time.Now().Add(patience)))
	go func() {
		// The server may close the connection before it has read everything.
		_, _ = io.WriteString(conn, request)
		_, _ = io.Copy(conn, body)
	}()
	line, err := bufio.NewReader(conn).ReadString('\n')
	if err != nil {
		return ""
	}
	return strings.TrimSpace(line)
}

// TestHostileHTTP covers CVE-2025-11374, CVE-2024-10086 and CVE-2022-24726. It checks that malformed requests
// get a 4xx response, that memory use stays bounded, and that the server keeps running.
func TestHostileHTTP(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	head := func(path string, headers ...string) string {
		return "POST " + path + " HTTP/1.1\r\nHost: x\r\nConnection: close\r\n" + strings.Join(headers, "\r\n") + "\r\n\r\n"
	}
	const (
		isJSON = "Content-Type: application/json"
		can    = "/v1alpha1/can"
	)
	length := func(n int) string { return fmt.Sprintf("Content-Length: %d", n) }
	deep := strings.Repeat("[", 1<<20-64)
	nested := `{"files":` + strings.Repeat(`{"a":`, 100_000) + "1" + strings.Repeat("}", 100_000) + "}"
	bomb := "\x1f\x8b\x08\x00\x00\x00\x00\x00" + strings.Repeat("\x00", 4096)
	for name, tt := range map[string]struct {
		pair    *identity.KeyPair
		request string
		body    io.Reader
	}{
		"negative length":                {c.AdminPair(), head(can, isJSON, "Content-Length: -1"), strings.NewReader("{}")},
		"two lengths":                    {c.AdminPair(), head(can, isJSON, length(2), length(3)), strings.NewReader("{}")},
		"length beyond 64 bits":          {c.AdminPair(), head(can, isJSON, "Content-Length: 99999999999999999999"), strings.NewReader("{}")},
		"length and chunks":              {c.AdminPair(), head(can, isJSON, length(2), "Transfer-Encoding: chunked"), strings.NewReader("5\r\n{}{}{\r\n0\r\n\r\n")},
		"chunk with a wrong size":        {c.AdminPair(), head(can, isJSON, "Transfer-Encoding: chunked"), strings.NewReader("zz\r\n{}\r\n0\r\n\r\n")},
		"deep JSON":                      {c.AdminPair(), head(can, isJSON, length(len(deep))), strings.NewReader(deep)},
		"deep objects":                   {c.AdminPair(), head("/v1alpha1/apply", isJSON, length(len(nested))), strings.NewReader(nested)},
		"gzip":                           {c.AdminPair(), head(can, isJSON, "Content-Encoding: gzip", length(len(bomb))), strings.NewReader(bomb)},
		"a form":                         {c.AdminPair(), head(can, "Content-Type: application/x-www-form-urlencoded", length(2)), strings.NewReader("{}")},
		"plain text":                     {c.AdminPair(), head(can, "Content-Type: text/plain", length(2)), strings.NewReader("{}")},
		"no type":                        {c.AdminPair(), head(can, length(2)), strings.NewReader("{}")},
		"unknown field":                  {c.AdminPair(), head(can, isJSON, length(12)), strings.NewReader(`{"caller2":1}`)},
		"two values":                     {c.AdminPair(), head("/v1alpha1/tokens", isJSON, length(13)), strings.NewReader(`{"server":1}{}`)},
		"not UTF-8":                      {c.AdminPair(), head(can, isJSON, length(14)), strings.NewReader("{\"caller\":\"\xff\"}")},
		"2 MiB to a small call":          {c.AdminPair(), head(can, isJSON, length(2<<20)), strings.NewReader(`{"caller":"` + strings.Repeat("x", 2<<20))},
		"endless":                        {c.AdminPair(), head(can, isJSON, "Transfer-Encoding: chunked"), &endless{}},
		"an apply of 1 GiB":              {c.AdminPair(), head("/v1alpha1/apply", isJSON, length(1<<30)), strings.NewReader("")},
		"an apply without a certificate": {nil, head("/v1alpha1/apply", isJSON, length(32<<20)), io.LimitReader(&endless{}, 32<<20)},
		"headers of 1 MiB":               {c.AdminPair(), head(can, isJSON, length(2), "X: "+strings.Repeat("x", 1<<20)), strings.NewReader("{}")},
		"no such route":                  {c.AdminPair(), head("/v1alpha1/../../etc/passwd", isJSON, length(2)), strings.NewReader("{}")},
		"an escaped route":               {c.AdminPair(), "GET /v1alpha1/documents/a%2f..%2fb/%00/x HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n", strings.NewReader("")},
		"gRPC over HTTP/1.1":             {c.AdminPair(), head("/zt.v1alpha1.AdminService/Apply", "Content-Type: application/grpc", length(5)), strings.NewReader("\x00\x00\x00\x00\x00")},
		"a peer's method by REST":        {c.AdminPair(), head("/zt.v1alpha1.PeerService/Announce", isJSON, length(2)), strings.NewReader("{}")},
	} {
		t.Run(name, func(t *testing.T) {
			if line := sendRaw(c, tt.pair, tt.request, tt.body); !strings.HasPrefix(line, "HTTP/1.1 4") {
				t.Errorf("answered with %q, want 4xx", line)
			}
		})
	}
	_, err := c.Admin().GetServerInfo(c.ctx(), &ztv1.GetServerInfoRequest{})
	c.check(err)
}

// TestRefusalReachesClient checks that a client that sends its whole body before reading, as most clients do,
// receives the error response instead of a connection reset. The bodies are larger than the socket buffers.
func TestRefusalReachesClient(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	body := strings.Repeat("x", 16<<20)
	for name, tt := range map[string]struct {
		path, media string
		want        int
	}{
		"too large":    {"/v1alpha1/can", "application/json", http.StatusBadRequest},
		"not JSON":     {"/v1alpha1/apply", "application/json", http.StatusBadRequest},
		"another type": {"/v1alpha1/apply", "application/yaml", http.StatusUnsupportedMediaType},
	} {
		conn, err := tls.Dial("tcp", c.Servers[0].Addresses().Admin, c.http1(c.AdminPair()))
		c.check(err)
		c.check(conn.SetDeadline(time.Now().Add(patience)))
		answer, err := mesh.Exchange(conn, fmt.Sprintf("POST %s HTTP/1.1\r\nHost: x\r\nContent-Type: %s\r\nContent-Length: %d\r\n\r\n%s",
			tt.path, tt.media, len(body), body))
		conn.Close()
		if err != nil || answer.Status != tt.want {
			t.Errorf("%s: status %d, error %v; want %d", name, answer.Status, err, tt.want)
		}
	}
}

// endless is an infinite JSON string in chunked encoding.
type endless struct{ begun bool }

func (e *endless) Read(p []byte) (int, error) {
	const size = 4096
	if !e.begun {
		e.begun = true
		return copy(p, "2\r\n{\"\r\n"), nil
	}
	return copy(p, fmt.Sprintf("%x\r\n%s\r\n", size, strings.Repeat("x", size))), nil
}

// heapDuring returns the peak growth of the live heap while do runs.
func heapDuring(do func()) uint64 {
	used := func() uint64 {
		live := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
		metrics.Read(live)
		return live[0].Value.Uint64()
	}
	defer debug.SetGCPercent(debug.SetGCPercent(100)) // the live heap is measured only during GC, so GC must run often
	runtime.GC()
	before, most := used(), uint64(0)
	done := make(chan struct{})
	go func() {
		defer close(done)
		do()
	}()
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	for {
		select {
		case <-done:
			return most
		case <-tick.C:
			most = max(most, used()-min(before, used()))
		}
	}
}

// TestStreamsShareMemory checks that an enrolled instance that floods many streams can use only a bounded
// share of the server's memory, and that other instances are still served.
func TestStreamsShareMemory(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.Submit(shop)
	_, loud := c.enrol("shop/web")
	_, quiet := c.enrol("shop/orders")
	// An empty entry takes two bytes on the wire and a hundred after decoding.
	entries := make([]*accesslogv3.HTTPAccessLogEntry, 500_000)
	for i := range entries {
		entries[i] = &accesslogv3.HTTPAccessLogEntry{}
	}
	logs := &accesslogservicev3.StreamAccessLogsMessage{LogEntries: &accesslogservicev3.StreamAccessLogsMessage_HttpLogs{
		HttpLogs: &accesslogservicev3.StreamAccessLogsMessage_HTTPAccessLogEntries{LogEntry: entries},
	}}
	// Encode the entries once, because encoding each message would take CPU time away from the server.
	encoded, err := proto.Marshal(logs)
	c.check(err)
	logs.Reset()
	logs.ProtoReflect().SetUnknown(encoded)
	names := make([]string, 60_000)
	for i := range names {
		names[i] = strings.Repeat("n", 200)
	}
	request := &discoveryv3.DeltaDiscoveryRequest{Node: &corev3.Node{Id: "other"}, TypeUrl: xds.EndpointType, ResourceNamesSubscribe: names}
	address := c.Servers[0].Addresses().Node
	grown := heapDuring(func() {
		ctx, cancel := context.WithCancel(c.ctx())
		defer cancel()
		long := time.After(5 * time.Second)
		var wg sync.WaitGroup
		for range 40 {
			conn := c.Dial(address, loud)
			defer conn.Close()
			wg.Go(func() {
				for ctx.Err() == nil {
					s, err := accesslogservicev3.NewAccessLogServiceClient(conn).StreamAccessLogs(ctx)
					for err == nil {
						err = s.Send(logs)
					}
				}
			})
		}
		wg.Go(func() {
			for ctx.Err() == nil {
				if s, err := discoveryv3.NewAggregatedDiscoveryServiceClient(c.Dial(address, loud)).DeltaAggregatedResources(ctx); err == nil {
					_ = s.Send(request)
					_, _ = s.Recv()
				}
			}
		})
		// An overloaded server rejects handshakes, so retry as an agent would while the flood continues.
		s, err := ztv1.NewNodeServiceClient(c.Dial(address, quiet)).Confirm(ctx, grpc.WaitForReady(true))
		c.check(err)
		c.check(s.Send(&ztv1.ConfirmRequest{}))
		<-long
		cancel()
		wg.Wait()
	})
	t.Logf("the heap grew by %d MiB", grown>>20)
	if grown > 400<<20 {
		t.Errorf("the heap grew by %d MiB", grown>>20)
	}
}

// TestLargeFirstRequest checks that a reconnecting proxy is served even though its first request lists all of
// its resources. With thousands of callees, that request exceeds 1 MiB.
func TestLargeFirstRequest(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	c.Submit(shop)
	id, pair := c.enrol("shop/web")
	held := map[string]string{}
	for i := range 4000 {
		held[fmt.Sprintf("%0*d", xds.MaxName, i)] = "00000000000000000000000000000000"
	}
	s, err := discoveryv3.NewAggregatedDiscoveryServiceClient(c.Dial(c.Servers[0].Addresses().Node, pair)).DeltaAggregatedResources(c.ctx())
	c.check(err)
	request := &discoveryv3.DeltaDiscoveryRequest{Node: &corev3.Node{Id: id}, TypeUrl: xds.ClusterType, InitialResourceVersions: held}
	if size := proto.Size(request); size < 3<<19 {
		t.Fatalf("the request is %d bytes", size)
	}
	c.check(s.Send(request))
	if _, err := s.Recv(); err != nil {
		t.Error(err)
	}
}
