package agent_test

import (
	"bytes"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const opsSpec = `---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: ops}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: ops-reads-orders}
spec:
  from: {workloads: [ops]}
  to: {services: [orders], methods: [GET]}
`

// get sends a request to the proxy at address, using the workload identity of the instance as.
func get(as *mesh.Instance, address string) mesh.Answer {
	at := *as
	at.Address = address
	return at.Raw(8080, as.SVID, mesh.Request("GET", "orders.shop.mesh", "/"))
}

// copyFiles copies the regular files in a directory, skipping sockets.
func copyFiles(t *testing.T, from, to string) {
	t.Helper()
	check(t, os.MkdirAll(to, 0o700))
	for _, e := range must(os.ReadDir(from))(t) {
		if e.Type().IsRegular() {
			check(t, os.WriteFile(filepath.Join(to, e.Name()), must(os.ReadFile(filepath.Join(from, e.Name())))(t), 0o600))
		}
	}
}

// TestColdStart blocks a caller, kills the agent and Envoy as soon as the Block is enforced, and restarts
// them without a control plane. The caller must still be blocked, and other callers must be served. When the
// server returns, it must not resend any configuration. No request may fail while the server starts and
// stops. The test verifies property P6 in docs/development/testing.md.
func TestColdStart(t *testing.T) {
	t.Parallel()
	c := cluster{mesh.New(t, mesh.Config{})}
	c.Apply(strings.Replace(fmt.Sprintf(spec, "1h"), "protocol: http}", "protocol: http, target: "+c.NewApp()+"}", 1) + opsSpec)
	web, ops := c.EnrolAgent("shop/web"), c.EnrolAgent("shop/ops")
	cfg := withEnvoy(t, c.config(t, "shop/orders"))
	r := start(t, cfg)
	for _, caller := range []*mesh.Instance{web, ops} {
		mesh.Until(t, caller.Workload+" is served", func() bool { return get(caller, cfg.Address).Status == 200 })
	}
	blocked := mesh.Retry(c.Mesh, "a Block", func() (*ztv1.BlockResponse, error) {
		return c.Admin().Block(t.Context(), &ztv1.BlockRequest{
			Namespace: "shop", Name: "stop-web", Block: &ztv1.Block{Workloads: []string{"web"}, Reason: "it is compromised"},
		})
	})
	c.receipt(t, c.Servers[0], blocked.Revision)
	atKill := filepath.Join(t.TempDir(), "state") // the files that a crash would leave at this moment
	copyFiles(t, cfg.DataDir, atKill)
	check(t, syscall.Kill(r.envoyPID(t, 1), syscall.SIGKILL))
	r.stop()
	c.Servers[0].Stop()
	copyFiles(t, atKill, cfg.DataDir)

	began := time.Now()
	r = start(t, cfg)
	mesh.Until(t, "ops is served without a control plane", func() bool { return get(ops, cfg.Address).Status == 200 })
	t.Logf("the first request was answered %v after the start of the agent", time.Since(began))
	if got := get(web, cfg.Address); got.Status != 0 && got.Status != 403 {
		t.Errorf("the blocked caller got %+v", got)
	}
	servedFrom := func(source string) {
		t.Helper()
		mesh.Until(t, "the Envoy gets its configuration from the "+source, func() bool {
			s := must(agent.ReadStatus(cfg.DataDir, time.Now()))(t)
			return s.Configuration != nil && s.Configuration.Source == source
		})
	}
	servedFrom("store")
	check(t, syscall.Kill(r.envoyPID(t, 1), syscall.SIGKILL))
	r.envoyPID(t, 2)
	mesh.Until(t, "ops is served by another Envoy", func() bool { return get(ops, cfg.Address).Status == 200 })

	var failed, sent atomic.Int32
	var requests sync.WaitGroup
	done := make(chan struct{})
	requests.Go(func() {
		for {
			select {
			case <-done:
				return
			default:
			}
			sent.Add(1)
			if got := get(ops, cfg.Address); got.Status != 200 {
				failed.Add(1)
				t.Errorf("a request failed while the server came and went: %+v", got)
			}
		}
	})
	c.Servers[0].Start()
	id := r.waitServing(t).Instance
	mesh.Until(t, "the server knows that the Envoy has everything", func() bool {
		p := c.Proxy(id)
		return p.Connected && p.EnforcedRevision >= blocked.Revision
	})
	if n := c.Servers[0].Metric("zt_serve_pushes_total"); n != 0 {
		t.Errorf("the server has sent %v responses again", n)
	}
	if got := get(web, cfg.Address); got.Status != 0 && got.Status != 403 {
		t.Errorf("the blocked caller got %+v", got)
	}
	servedFrom("server")
	c.Servers[0].Stop()
	servedFrom("store")
	close(done)
	requests.Wait()
	t.Logf("%d of %d requests failed", failed.Load(), sent.Load())
	r.stop()

	stored := must(os.ReadFile(filepath.Join(cfg.DataDir, "accepted.xds")))(t)
	if bytes.Contains(stored, []byte("PRIVATE KEY")) {
		t.Error("the stored configuration contains a private key")
	}
	cfg.Now = func() time.Time { return time.Now().Add(3 * time.Hour) }
	r = start(t, cfg)
	mesh.Until(t, "the stored configuration is refused", func() bool {
		return strings.Contains(r.log.String(), "a server last confirmed it at")
	})
	if conn, err := net.DialTimeout("tcp", net.JoinHostPort(cfg.Address, "8080"), mesh.Patience); err == nil {
		conn.Close()
		t.Error("the Envoy listens with a configuration that is too old")
	}
}
