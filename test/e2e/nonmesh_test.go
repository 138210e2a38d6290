package e2e_test

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const outsideSpec = `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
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
  - {name: http, port: 8080, protocol: http, target: %q}
  - {name: db, port: 3306, protocol: tcp, serverFirst: true, target: %q}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web}
spec: {from: {workloads: [web]}, to: {services: [orders], ports: [db]}}
`

// runAgent runs an agent with a real Envoy until the test ends, and returns the instance's address.
func runAgent(t *testing.T, m *mesh.Mesh, workload string) string {
	t.Helper()
	dir, log := mesh.ShortDir(t), &mesh.Log{}
	path, err := envoy.Find()
	cfg := agent.Config{
		DataDir: filepath.Join(dir, "state"), TokenFile: filepath.Join(dir, "token"), Workload: workload,
		Servers: []string{m.Servers[0].Addresses().Node}, Address: m.Loopback(), EgressAddress: m.Loopback(),
		Envoy: agent.Envoy{Path: path, Concurrency: 1, Output: log}, DrainTimeout: -1, Logger: slog.New(slog.NewTextHandler(log, nil)),
	}
	if err := errors.Join(err, os.WriteFile(cfg.TokenFile, []byte(m.Token(workload)), 0o600)); err != nil {
		t.Fatal(err)
	}
	a, err := agent.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(context.Background())
	ended := make(chan error)
	go func() { ended <- a.Run(ctx) }()
	t.Cleanup(func() {
		stop()
		if err := <-ended; t.Failed() {
			t.Logf("the agent ended with %v:\n%s", err, log)
		}
	})
	return cfg.Address
}

// TestOutsideCallers follows a caller outside the mesh. It is refused and reported, the suggested Exceptions admit
// it, and removing them ends its connection. A mesh connection to the same port must outlast all of this.
func TestOutsideCallers(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	docs := fmt.Sprintf(outsideSpec, m.NewApp(), m.NewTCPApp())
	m.Apply(docs)
	address, stranger := runAgent(t, m, "shop/orders"), m.Loopback()
	connect := func(from, port string) (c net.Conn) {
		d := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(from)}}
		m.Until("the proxy listens", func() bool {
			var err error
			c, err = d.DialContext(t.Context(), "tcp", net.JoinHostPort(address, port))
			return err == nil && c.SetDeadline(time.Now().Add(mesh.Patience)) == nil
		})
		t.Cleanup(func() { c.Close() })
		return c
	}
	echoes := func(c net.Conn) bool {
		_, _ = io.WriteString(c, "select")
		got := make([]byte, len("select"))
		_, err := io.ReadFull(c, got)
		return err == nil && string(got) == "select"
	}
	healthy := func(from string) bool { // checks like HAProxy
		got, err := mesh.Exchange(connect(from, "8080"), "OPTIONS / HTTP/1.0\r\n\r\n")
		return err == nil && got.Status == 200
	}
	hints := func(caller, port string) (hints []string) {
		m.Until(caller+" is reported for port "+port, func() bool {
			resp, err := m.Admin().ListDenied(t.Context(), &ztv1.ListDeniedRequest{Namespace: "shop", Caller: caller})
			i := slices.IndexFunc(resp.GetDenied(), func(d *ztv1.Denial) bool { return d.Service == "shop/orders" && d.Port == port })
			if err == nil && i >= 0 {
				hints = resp.Denied[i].Hints
			}
			return len(hints) > 0
		})
		return hints
	}

	web := m.EnrolAgent("shop/web")
	var meshed net.Conn
	m.Until("web connects", func() bool {
		meshed = tls.Client(connect(web.Address, "3306"), &tls.Config{InsecureSkipVerify: true, Certificates: []tls.Certificate{*web.SVID}})
		return echoes(meshed)
	})
	cart := m.EnrolAgent("shop/cart")
	cart.Intercept(true)
	if healthy(stranger) || echoes(connect(stranger, "3306")) || healthy(cart.Address) {
		t.Fatal("a caller without an Exception is served")
	}
	if got := hints(cart.Address, "http"); len(got) != 1 || !strings.Contains(got[0], "no grant allows shop/cart to connect to port http") {
		t.Errorf("the hints for a meshed instance are %q", got)
	}
	suggested := docs
	for _, port := range []string{"http", "db"} {
		got := hints(stranger, port)
		suggested += "---\n" + got[len(got)-1] + "\n"
	}

	m.Apply(suggested)
	var outside net.Conn
	m.Until("the Exceptions admit the caller", func() bool {
		outside = connect(stranger, "3306")
		return echoes(outside) && healthy(stranger)
	})
	if healthy(m.Loopback()) {
		t.Error("the suggested Exception admits another address")
	}
	m.Apply(docs)
	if _, err := io.Copy(io.Discard, outside); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Error("the connection has outlasted its Exception")
	}
	if err := meshed.SetDeadline(time.Now().Add(mesh.Patience)); err != nil || !echoes(meshed) {
		t.Error("the mesh connection has ended")
	}
}
