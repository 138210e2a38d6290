package agent_test

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/credmesh"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// TestRemovedWorkloadLosesExternalGrants removes and restores the Workload of a running proxy that calls external services.
func TestRemovedWorkloadLosesExternalGrants(t *testing.T) {
	t.Parallel()
	api := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	t.Cleanup(api.Close)
	documents := credmesh.WorkloadWith("tcpCalls: [{service: queue, localPort: 16000}]") +
		credmesh.Service("api", "[api.example]", api.Listener.Addr(), "") +
		credmesh.Document("Service", "queue", fmt.Sprintf("{external: {hosts: [queue.example], protocol: tcp, port: %d, tls: {passthrough: true}}}", api.Listener.Addr().(*net.TCPAddr).Port)) +
		credmesh.Document("Grant", "queue", "{from: {workloads: [web]}, to: {services: [queue]}}") + credmesh.Exception("reserved-address", "queue")
	m := credmesh.New(t, "127.0.0.1", documents)
	m.StartAgent()
	connect := func() (net.Conn, bool) {
		conn := must(net.DialTimeout("tcp", net.JoinHostPort(m.Agent.EgressAddress, "16000"), mesh.Patience))(t)
		t.Cleanup(func() { conn.Close() })
		check(t, conn.SetDeadline(time.Now().Add(mesh.Patience)))
		_, _ = io.WriteString(conn, "GET / HTTP/1.1\r\nHost: queue.example\r\n\r\n") // the read fails too
		_, err := conn.Read(make([]byte, 1))
		return conn, err == nil
	}
	await := func(allowed bool) (open net.Conn) {
		t.Helper()
		m.Until(fmt.Sprint("requests are allowed: ", allowed), func() bool { return (m.Call("GET", "http://api.example/").Status == 200) == allowed })
		m.Until(fmt.Sprint("connections are allowed: ", allowed), func() (ok bool) {
			open, ok = connect()
			return ok == allowed
		})
		return open
	}
	open := await(true)
	m.Submit(credmesh.Document("Workload", "other", "{}"))
	await(false)
	if _, err := io.Copy(io.Discard, open); os.IsTimeout(err) {
		t.Error("the connection from before the removal is still open")
	}
	m.Submit(documents)
	await(true)
}
