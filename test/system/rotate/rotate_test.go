//go:build system

// Package rotate_test rotates leaf, intermediate and root certificates while real Envoy proxies are under
// load.
package rotate_test

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/hex"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// spec defines a service and two callers. One caller's proxy has an agent, and the other's does not.
const spec = `apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec: {trustDomain: shop.example, svidTTL: 60s} # the minimum, so that certificates also renew on schedule
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec:
  serves:
  - {name: http, port: 8080, protocol: http, target: %q}
  - {name: raw, port: 9000, protocol: tcp, target: %q}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {tcpCalls: [{service: "orders:raw", localPort: 9000}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: jobs}
spec: {tcpCalls: [{service: "orders:raw", localPort: 9000}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: requests}
spec: {from: {workloads: [web, jobs]}, to: {services: [orders], ports: [http]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: connections}
spec: {from: {workloads: [web, jobs]}, to: {services: [orders], ports: [raw]}}
`

// run is a mesh under load.
type run struct {
	*mesh.Mesh
	t            *testing.T
	bootstrapped []*mesh.Instance // the instances without an agent
	wanted       int64            // the minimum number of connections to open
	connections  atomic.Int64
	requests     atomic.Int64
	rotated      chan struct{} // closed after the last rotation
	mu           sync.Mutex    // guards failures
	failures     []string
}

// TestRotate rotates leaf, intermediate and root certificates under load. The callers open new TCP
// connections, each of which needs its own TLS handshake between two proxies, and send HTTP requests over
// persistent connections. No connection or request may fail. ZT_CONNECTIONS sets the number of connections.
func TestRotate(t *testing.T) {
	leaves, intermediates, roots := trial.ByTier(t, 5, 20), trial.ByTier(t, 2, 5), trial.ByTier(t, 1, 2)
	connections := trial.Length(t, "ZT_CONNECTIONS", 1000, 20_000)
	r := &run{Mesh: mesh.New(t, mesh.Config{Servers: 3}), t: t, wanted: int64(connections), rotated: make(chan struct{})}
	r.Apply(fmt.Sprintf(spec, r.NewApp(), r.NewTCPApp()))
	r.bootstrapped = []*mesh.Instance{r.Run("shop/orders"), r.Run("shop/jobs")}
	callees := []string{r.runAgent("shop/orders"), r.bootstrapped[0].Address}
	callers := []string{r.runAgent("shop/web"), r.bootstrapped[1].Address}
	for _, caller := range callers { // wait until the callers have discovered the callees
		r.Until("calls arrive", func() bool { return r.connect(caller) == nil && r.request(http.DefaultClient, caller) == nil })
	}
	var load sync.WaitGroup
	for n := range 4 {
		load.Go(func() { r.load(callers[n%2], r.connect, &r.connections) })
	}
	for _, caller := range callers {
		client := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 1}}
		load.Go(func() {
			r.load(caller, func(c string) error { return r.request(client, c) }, &r.requests)
			client.CloseIdleConnections()
		})
	}
	serials := map[string]string{}
	for range leaves - roots {
		r.renewIntermediates()
		r.waitNewLeaves(callees, serials)
	}
	for range roots {
		r.replaceRoot()
		r.waitNewLeaves(callees, serials)
	}
	close(r.rotated)
	load.Wait()
	for _, f := range r.failures[:min(len(r.failures), 10)] {
		t.Error(f)
	}
	issuers := len(slices.Compact(slices.Sorted(maps.Values(serials))))
	t.Logf("%d leaves of %d callees, %d intermediates, %d roots: %d connections and %d requests, %d failed",
		len(serials), len(callees), issuers, roots, r.connections.Load(), r.requests.Load(), len(r.failures))
	if len(serials) < leaves*len(callees) || issuers < intermediates*len(callees) {
		t.Errorf("%d leaves of %d intermediates were seen", len(serials), issuers)
	}
}

// load repeats a call until all rotations are complete and enough connections have been opened.
func (r *run) load(caller string, call func(string) error, count *atomic.Int64) {
	for ended := false; !ended || r.connections.Load() < r.wanted; {
		if err := call(caller); err != nil {
			r.mu.Lock()
			r.failures = append(r.failures, fmt.Sprintf("%s from %s: %v", time.Now().Format(time.StampMilli), caller, err))
			stop := len(r.failures) > 100
			r.mu.Unlock()
			if stop {
				return
			}
		}
		count.Add(1)
		select {
		case <-r.rotated:
			ended = true
		default:
		}
	}
}

// connect opens a TCP connection to the service through a caller's proxy.
func (r *run) connect(caller string) error {
	c, err := net.DialTimeout("tcp", net.JoinHostPort(caller, "9000"), mesh.Patience)
	if err != nil {
		return err
	}
	defer c.Close()
	_ = c.SetDeadline(time.Now().Add(mesh.Patience))
	if _, err := io.WriteString(c, "ping\n"); err != nil {
		return err
	}
	if line, err := bufio.NewReader(c).ReadString('\n'); line != "ping\n" {
		return fmt.Errorf("the answer is %q: %w", line, err)
	}
	return nil
}

// request sends an HTTP request to the service through a caller's proxy.
func (r *run) request(client *http.Client, caller string) error {
	req, err := http.NewRequestWithContext(r.t.Context(), http.MethodGet, "http://"+net.JoinHostPort(caller, fmt.Sprint(xds.EgressPort))+"/a", nil)
	if err != nil {
		return err
	}
	req.Host = "orders.shop.mesh"
	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if body, err := io.ReadAll(resp.Body); err != nil || resp.StatusCode != http.StatusOK {
		return fmt.Errorf("status %d: %s: %w", resp.StatusCode, body, err)
	}
	return nil
}

// runAgent runs an agent and its proxy until the test ends, and returns their address.
func (r *run) runAgent(workload string) string {
	r.t.Helper()
	path, err := envoy.Find()
	r.check(err)
	token := filepath.Join(r.t.TempDir(), "token")
	r.check(os.WriteFile(token, []byte(r.Token(workload)), 0o600))
	var servers []string
	for _, s := range r.Servers {
		servers = append(servers, s.Addresses().Node)
	}
	address, log := r.Loopback(), &mesh.Log{}
	a, err := agent.New(agent.Config{
		DataDir: filepath.Join(mesh.ShortDir(r.t), "state"), Workload: workload, Servers: servers, TokenFile: token, Address: address, EgressAddress: address,
		Envoy: agent.Envoy{Path: path, Concurrency: 1, Output: log}, Logger: slog.New(slog.NewTextHandler(log, nil)), DrainTimeout: -1,
	})
	r.check(err)
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- a.Run(ctx) }()
	r.t.Cleanup(func() {
		cancel()
		if err := <-ended; err != nil {
			r.t.Error(err)
		}
		if r.t.Failed() {
			r.t.Logf("log of %s:\n%s", workload, log)
		}
	})
	r.Until("the Envoy of "+workload+" is up to date", func() bool {
		return slices.ContainsFunc(r.Status(), func(p *ztv1.Proxy) bool { return p.Address == address && p.AckedAt != nil })
	})
	return address
}

func (r *run) check(err error) {
	r.t.Helper()
	if err != nil {
		r.t.Fatal(err)
	}
}

func (r *run) renewIntermediates() {
	r.t.Helper()
	mesh.Retry(r.Mesh, "new intermediates", func() (*ztv1.RenewIntermediateResponse, error) {
		return r.Admin().RenewIntermediate(r.t.Context(), &ztv1.RenewIntermediateRequest{})
	})
}

// waitNewLeaves waits until each callee presents a certificate that is not in seen. It then records the
// certificate's serial number and issuer in seen.
func (r *run) waitNewLeaves(callees []string, seen map[string]string) {
	r.t.Helper()
	for _, callee := range callees {
		r.Until("a new certificate of "+callee, func() bool {
			var serial, issuer string
			config := &tls.Config{InsecureSkipVerify: true, VerifyConnection: func(cs tls.ConnectionState) error { // only reads the certificate
				serial = hex.EncodeToString(cs.PeerCertificates[0].SerialNumber.Bytes())
				issuer = hex.EncodeToString(cs.PeerCertificates[0].AuthorityKeyId)
				return nil
			}}
			if c, err := tls.Dial("tcp", net.JoinHostPort(callee, "9000"), config); err == nil {
				c.Close()
			}
			if serial == "" || seen[serial] != "" {
				return false
			}
			seen[serial] = issuer
			return true
		})
	}
}

// replaceRoot performs the steps of `ztctl ca rotate`. It starts each step only when no client would lose
// access.
func (r *run) replaceRoot() {
	r.t.Helper()
	for _, step := range []string{"prepare", "activate", "taint", "revoke"} {
		if step == "taint" {
			r.Until("every server signs below the new root", func() bool {
				ca, err := r.Admin().GetCA(r.t.Context(), &ztv1.GetCARequest{})
				return err == nil && !slices.ContainsFunc(ca.Intermediates, func(i *ztv1.Intermediate) bool { return i.Root != ca.Roots[0].Id })
			})
		}
		if step == "revoke" {
			r.RenewAdmin()
			for _, in := range r.bootstrapped {
				r.check(in.Renew(r.Servers[0]))
			}
		}
		r.changeCA(step)
	}
	r.RenewAdmin()
}

// changeCA repeats a rotation step until no client would lose access. All attempts use the same idempotency key,
// because a step can take effect although its response is lost, for example when the leader changes.
func (r *run) changeCA(step string) {
	r.t.Helper()
	req := &ztv1.ChangeCARequest{Step: step, IdempotencyKey: mesh.NewID()}
	var resp *ztv1.ChangeCAResponse
	var err error
	defer func() {
		if !resp.GetDone() {
			r.t.Logf("%s waited for %v; last error: %v", step, resp.GetAffected(), err)
		}
	}()
	r.Until(step+" breaks nobody", func() bool {
		resp, err = r.Admin().ChangeCA(r.t.Context(), req)
		return resp.GetDone()
	})
}
