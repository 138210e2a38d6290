package agent_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// callSpec defines the workloads web and orders. Its format argument is the address of the orders
// application.
const callSpec = `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec:
  serves: [{name: http, port: 8080, protocol: http, target: %q, healthPath: /ready}]
`

// callGrant allows web to call orders.
const callGrant = `---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-reads-orders}
spec:
  from: {workloads: [web]}
  to: {services: [orders], methods: [GET]}
`

// TestWhy breaks each part of the path from web to orders in turn. Every server must identify the broken
// part.
func TestWhy(t *testing.T) {
	t.Parallel()
	c := cluster{mesh.New(t, mesh.Config{Servers: 2})}
	var ready atomic.Bool
	ready.Store(true)
	app := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if !ready.Load() {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	}))
	defer app.Close()
	at := func(target string) string { return fmt.Sprintf(callSpec, strings.TrimPrefix(target, "http://")) }
	c.Apply(at(app.URL) + callGrant)
	orders := start(t, withEnvoy(t, c.config(t, "shop/orders")))
	web := withEnvoy(t, c.config(t, "shop/web"))
	start(t, web)

	// why polls each server until the first problem that it reports has the given part and message. An empty
	// part means that no problem is expected.
	why := func(what, part, says string) {
		t.Helper()
		var resp *ztv1.WhyResponse
		defer func() {
			if t.Failed() {
				t.Log(resp)
			}
		}()
		for _, s := range c.Servers {
			c.Until("why names "+what, func() bool {
				var err error
				if part == "" { // without a call, the result would be unknown
					_ = fleet.Get(t.Context(), http.DefaultClient, web.EgressAddress, "orders.shop.mesh", "/orders/7")
				}
				resp, err = s.Admin().Why(t.Context(), &ztv1.WhyRequest{Caller: "shop/web", Request: "GET orders /orders/7", Stale: true})
				if mesh.Retryable(err) { // the servers rate-limit Why requests
					return false
				}
				check(t, err)
				// A call may have been denied while the Grant was on its way to the proxies, and past failures stay in a note.
				i := slices.IndexFunc(resp.Checks, func(k *ztv1.WayCheck) bool {
					return k.State != "ok" && (k.Part != "denied" && k.Part != "traffic" || k.State != "note")
				})
				if i < 0 {
					return resp.Ok && part == ""
				}
				return !resp.Ok && resp.Checks[i].Part == part && strings.Contains(resp.Checks[i].Message, says)
			})
		}
	}
	why("nothing", "", "")
	ready.Store(false)
	why("an application that is not ready", "application", "the health check path /ready does not return status 200")
	ready.Store(true)
	why("nothing", "", "")
	app.Close()
	why("an application that is down", "application",
		"cannot connect to the application at "+strings.TrimPrefix(app.URL, "http://")+", the target of port http: connection refused")
	other := c.NewApp()
	c.Apply(at(other) + callGrant)
	why("nothing", "", "")
	c.Apply(at("127.0.0.1:1") + callGrant)
	why("a wrong target", "application", "cannot connect to the application at 127.0.0.1:1,")
	c.Apply(at(other))
	why("a missing grant", "policy", "no grant allows the call")
	c.Apply(at(other) + callGrant)
	why("nothing", "", "")
	c.checkEditors(t)
	orders.stop()
	why("a callee whose agent is stopped", "callee", "is not connected to any server")
}

// checkEditors checks that an editor's Why request queries the proxies only if it involves one of the
// editor's namespaces.
func (c cluster) checkEditors(t *testing.T) {
	for namespace, reaches := range map[string]bool{"shop": true, "bank": false} {
		key, csr := c.NewCSR()
		added := mesh.Retry(c.Mesh, "an editor", func() (*ztv1.AddAdminResponse, error) {
			return c.Admin().AddAdmin(t.Context(), &ztv1.AddAdminRequest{Name: "of-" + namespace, Role: "editor", Namespaces: []string{namespace}, Csr: csr})
		})
		editor := ztv1.NewAdminServiceClient(c.Dial(c.Servers[0].Addresses().Admin, c.NewKeyPair(key, added.Chain)))
		// On a busy machine, a proxy may be reconnecting, or a query to it may time out. The test waits for
		// those errors to clear, but fails immediately if a response violates the editor's permissions.
		c.Until("why checks the application for the editor of "+namespace, func() bool {
			resp := mesh.Retry(c.Mesh, "an answer", func() (*ztv1.WhyResponse, error) {
				return editor.Why(t.Context(), &ztv1.WhyRequest{Caller: "shop/web", Request: "GET orders /orders/7"})
			})
			i := slices.IndexFunc(resp.Checks, func(k *ztv1.WayCheck) bool { return k.Part == "application" })
			if i < 0 {
				return false
			}
			if refused := strings.Contains(resp.Checks[i].Message, "only calls to or from your own namespaces"); refused == reaches {
				t.Fatalf("the editor of %s got %v", namespace, resp)
			}
			return resp.Ok && (resp.Checks[i].State == "ok") == reaches
		})
	}
}

// databaseSpec lets shop/web call an external database. Its format arguments are the database's port, its TLS settings,
// and the expiration time of an Exception.
const databaseSpec = `
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: web}, spec: {tcpCalls: [{service: db, localPort: 15432}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Service, metadata: {namespace: shop, name: db}, spec: {external: {hosts: [db.example], port: %d, protocol: tcp, tls: {%s}}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: web-uses-db}, spec: {from: {workloads: [web]}, to: {services: [db]}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Exception, metadata: {namespace: shop, name: db},
 spec: {finding: reserved-address, subject: db, peers: [127.0.0.0/8], owner: shop, reason: test, until: %q}}
`

// resolveTo resolves every name to one address.
type resolveTo netip.Addr

func (r resolveTo) LookupNetIP(context.Context, string, string) ([]netip.Addr, error) {
	return []netip.Addr{netip.Addr(r)}, nil
}

// TestWhyReportsHandshakes calls a server that starts TLS late, as PostgreSQL does. Why must report the proxy's failed
// handshake until a connection with passthrough succeeds.
func TestWhyReportsHandshakes(t *testing.T) {
	t.Parallel()
	const greeting = "late"
	address, release, err := mesh.ClaimLoopback()
	check(t, err)
	t.Cleanup(release)
	l, err := net.Listen("tcp", net.JoinHostPort(address, "0"))
	check(t, err)
	t.Cleanup(func() { l.Close() })
	go func() {
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			first := make([]byte, 4096)
			if n, _ := conn.Read(first); string(first[:n]) == greeting {
				_, _ = io.WriteString(conn, "S")
			}
			conn.Close()
		}
	}()
	c := cluster{mesh.New(t, mesh.Config{Tune: func(cfg *controlplane.Config) {
		cfg.Resolution = controlplane.Resolution{Resolver: resolveTo(netip.MustParseAddr(address))}
	}})}
	apply := func(tls string) {
		c.Apply(fmt.Sprintf(databaseSpec, l.Addr().(*net.TCPAddr).Port, tls, time.Now().Add(time.Hour).UTC().Format(time.RFC3339)))
	}
	apply(fmt.Sprintf("ca: %q", identity.EncodePEM(c.Roots())))
	cfg := withEnvoy(t, c.config(t, "shop/web"))
	start(t, cfg)

	reports := func(ok bool, text string) func() bool {
		return func() bool {
			if conn, err := net.Dial("tcp", net.JoinHostPort(cfg.EgressAddress, "15432")); err == nil {
				_ = conn.SetDeadline(time.Now().Add(mesh.Patience))
				_, _ = io.WriteString(conn, greeting)
				_, _ = io.Copy(io.Discard, conn)
				conn.Close()
			}
			resp, err := c.Admin().Why(t.Context(), &ztv1.WhyRequest{Caller: "shop/web", Request: "TCP db"})
			if mesh.Retryable(err) { // the servers rate-limit Why requests
				return false
			}
			check(t, err)
			return resp.Ok == ok && slices.ContainsFunc(resp.Checks, func(k *ztv1.WayCheck) bool { return strings.Contains(k.Message+k.Hint, text) })
		}
	}
	c.Until("why reports the handshake", reports(false, "as PostgreSQL and MySQL do, set tls.passthrough"))
	apply("passthrough: true")
	c.Until("why reports no failure", reports(true, "reports no failed connection"))
}
