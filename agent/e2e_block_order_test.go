//go:build linux

package agent_test

import (
	"crypto/tls"
	"encoding/pem"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/credmesh"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// addBlock commits the Block "stop" in the namespace shop, and returns its revision.
func addBlock(t *testing.T, m *mesh.Mesh, b *ztv1.Block) uint64 {
	b.Reason = "test"
	return mesh.Retry(m, "a Block", func() (*ztv1.BlockResponse, error) {
		return m.Admin().Block(t.Context(), &ztv1.BlockRequest{Namespace: "shop", Name: "stop", Block: b})
	}).Revision
}

// liftBlock undoes addBlock.
func liftBlock(t *testing.T, m *mesh.Mesh) uint64 {
	return mesh.Retry(m, "the end of a Block", func() (*ztv1.UnblockResponse, error) {
		return m.Admin().Unblock(t.Context(), &ztv1.UnblockRequest{Namespace: "shop", Name: "stop"})
	}).Revision
}

// keyEcho starts an external server that responds with the request's Authorization header.
func keyEcho(t *testing.T) net.Addr {
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, r.Header.Get("Authorization")) }))
	t.Cleanup(api.Close)
	return api.Listener.Addr()
}

// TestBlockOvertakesAtEgress blocks a workload's external calls while the server is stuck in an earlier update.
func TestBlockOvertakesAtEgress(t *testing.T) {
	t.Parallel()
	api := keyEcho(t)
	db := must(net.Listen("tcp", "127.0.0.1:0"))(t)
	t.Cleanup(func() { db.Close() })
	go func() {
		for conn, err := db.Accept(); err == nil; conn, err = db.Accept() {
			go func() {
				defer conn.Close()
				_, _ = io.Copy(conn, conn)
			}()
		}
	}()
	_, port, _ := net.SplitHostPort(db.Addr().String())
	m := credmesh.New(t, "127.0.0.1", credmesh.WorkloadWith("tcpCalls: [{service: db, localPort: 16000}]")+
		credmesh.Service("api", "[api.example]", api, "")+credmesh.Service("other", "[other.example]", api, "")+
		credmesh.Document("Service", "db", "{external: {hosts: [db.example], port: "+port+", protocol: tcp, tls: {disabled: true}}}")+
		credmesh.Document("Grant", "db", "{from: {workloads: [web]}, to: {services: [db]}}")+
		credmesh.Exception("reserved-address", "db")+credmesh.Exception("plaintext-egress", "db"))
	m.StartAgent()
	var open net.Conn
	connects := func() bool {
		conn, err := net.Dial("tcp", net.JoinHostPort(m.Agent.EgressAddress, "16000"))
		if err != nil {
			return false
		}
		t.Cleanup(func() { conn.Close() })
		if open == nil && echo(conn) == nil {
			open = conn
		}
		return echo(conn) == nil
	}
	status := func(host string) int { return m.Call("GET", "http://"+host+"/").Status }
	m.Until("the calls work", func() bool { return connects() && open != nil && status("api.example") == http.StatusOK })

	release := m.HoldUpdates(func() { m.Token("shop/web") })
	addBlock(t, m.Mesh, &ztv1.Block{Workloads: []string{"web"}, Services: []string{"api", "db"}})
	m.Until("the request is denied", func() bool { return strings.Contains(m.Call("GET", "http://api.example/").Reason, "block:shop/stop") })
	m.Until("the open connection has ended", func() bool { return echo(open) != nil })
	m.Until("new connections fail", func() bool { return !connects() })
	if got := status("other.example"); got != http.StatusOK {
		t.Errorf("a service that is not blocked: %d", got)
	}
	lifted := liftBlock(t, m.Mesh)
	release()
	if m.WaitApplied(lifted); !connects() || status("api.example") != http.StatusOK {
		t.Error("a call fails after the Block is lifted")
	}
}

// TestBlockOvertakesAtNetworkGateway checks that a network gateway drops a blocked caller while the server is stuck in an earlier update.
func TestBlockOvertakesAtNetworkGateway(t *testing.T) {
	t.Parallel()
	w := newNetworkWorld(t)
	gateway := w.run("mesh/site", func(c *agent.Config) { c.Address = w.gateways[0] }).waitReady(t)
	admits := func(workload string) bool {
		// Each caller has a cluster, which is removed only after Envoy has ACKed the filters without that caller.
		clusters := must(envoy.NewAdmin(filepath.Join(gateway.cfg.DataDir, "envoy-admin.sock")).Get(t.Context(), "/clusters"))(t)
		return strings.Contains(clusters, "/ns/shop/sa/"+workload)
	}
	if w.Confirm(w.shop + credmesh.Document("Workload", "added", "{}")); !admits("web") || !admits("added") {
		t.Fatal("after the receipt, the gateway lacks a caller")
	}
	release := w.HoldUpdates(func() { w.Token("shop/web") })
	addBlock(t, w.Mesh, &ztv1.Block{Workloads: []string{"web"}})
	w.Until("the gateway admits only the other callers", func() bool { return !admits("web") && admits("added") })
	lifted := liftBlock(t, w.Mesh)
	release()
	if w.WaitApplied(lifted); !admits("web") {
		t.Error("the receipt has not waited for the gateway")
	}
}

// TestBlockEndsStalledUpgrade freezes the new process of an upgrade, which has taken over the stream to the server.
func TestBlockEndsStalledUpgrade(t *testing.T) {
	t.Parallel()
	api := keyEcho(t)
	// The upgrade waits for the missing value of the second service's Credential, which leaves time to freeze it.
	m := credmesh.New(t, "127.0.0.1", credmesh.Workload+credmesh.Service("api", "[api.example]", api, "")+
		credmesh.Service("unset", "[unset.example]", api, "header: {name: authorization}"))
	cfg := adopting(t, m.Agent)
	r := start(t, cfg).waitReady(t)
	m.Until("the call works", func() bool { return m.Call("GET", "http://api.example/").Status == http.StatusOK })
	old := r.envoyPID(t, 1)
	r.detach(t)
	cfg.Envoy.Concurrency = 2
	r = start(t, cfg)
	next := r.envoyPID(t, 1)
	m.Until("the new process has its listeners", func() bool {
		n, _ := envoy.NewAdmin(filepath.Join(cfg.DataDir, "new-admin.sock")).Stat(t.Context(), "listener_manager.lds.update_success")
		return n > 0
	})
	check(t, syscall.Kill(next, syscall.SIGSTOP))
	m.WaitApplied(addBlock(t, m.Mesh, &ztv1.Block{Workloads: []string{"web"}}))
	if a := m.Call("GET", "http://api.example/"); a.Status != http.StatusForbidden {
		t.Errorf("after the receipt: %+v, want 403", a)
	}
	if s := r.envoys(t); s.PID != old || !strings.Contains(s.Error, "a Block arrived") {
		t.Errorf("got %+v, want an attempt that the Block has ended", s)
	}
}

// TestBlockLiftsLast narrows a Grant and lifts a user's Block while the proxy is disconnected. The user's POST must never pass,
// neither in the reconnecting process nor in the old process of an upgrade.
func TestBlockLiftsLast(t *testing.T) {
	t.Parallel()
	c := newUpgradeCluster(t)
	provider := fmt.Sprintf("---\n{apiVersion: ztmesh.dev/v1alpha1, kind: IdentityProvider, metadata: {namespace: mesh, name: corp},\n"+
		"  spec: {issuer: %q, audiences: [shop], jwks: {inline: %q}}}\n", specgen.Issuer("corp"), specgen.JWKS("corp"))
	c.Apply(provider)
	cfg, asCart := adopting(t, c.config(t, "shop/orders")), c.EnrolAgent("shop/cart").SVID
	orders := start(t, cfg).waitReady(t)
	anna := "Authorization: Bearer " + specgen.Token("corp", map[string]any{"iss": specgen.Issuer("corp"), "sub": "anna"})
	for _, upgrade := range []bool{false, true} {
		c.Confirm(c.spec("", "GET, POST"))
		c.WaitApplied(addBlock(t, c.Mesh, &ztv1.Block{Users: &ztv1.BlockedUsers{Provider: "corp", Subjects: []string{"anna"}}, Services: []string{"orders"}}))
		conn := must(tls.Dial("tcp", net.JoinHostPort(cfg.Address, "8080"), &tls.Config{
			MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{*asCart}, InsecureSkipVerify: true, // other tests verify the server
		}))(t)
		defer conn.Close()
		send := func(method string) (mesh.Answer, error) {
			return mesh.Exchange(conn, mesh.Request(method, "orders.shop.mesh", "/", anna))
		}

		orders.detach(t)
		c.Submit(c.spec("", "GET"))
		liftBlock(t, c.Mesh)
		// The filter keeps another Block, so that it does not become empty.
		last := addBlock(t, c.Mesh, &ztv1.Block{Users: &ztv1.BlockedUsers{Provider: "corp", Subjects: []string{"ben"}}, Services: []string{"orders"}})
		var posting sync.WaitGroup
		stop := make(chan struct{})
		posting.Go(func() {
			for {
				select {
				case <-stop:
					return
				case <-t.Context().Done():
					return
				default:
				}
				if a, err := send(http.MethodPost); err != nil {
					return // the old process of an upgrade closes the connection when it drains
				} else if a.Status != http.StatusForbidden {
					t.Errorf("upgrade %t: a POST got %d although no revision allows it", upgrade, a.Status)
					return
				}
			}
		})
		t.Cleanup(posting.Wait)
		if upgrade {
			cfg.Envoy.Concurrency++
		}
		orders = start(t, cfg).waitReady(t)
		c.WaitApplied(last)
		close(stop)
		posting.Wait()
		conn = must(tls.Dial("tcp", net.JoinHostPort(cfg.Address, "8080"), &tls.Config{
			MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{*asCart}, InsecureSkipVerify: true, // as above
		}))(t)
		defer conn.Close()
		if a := must(send(http.MethodGet))(t); a.Status != http.StatusOK {
			t.Errorf("upgrade %t: the unblocked user's GET got %+v", upgrade, a)
		}
	}
}

// TestReceiptAwaitsCredential grants a service whose Credential takes a while to become usable. The first call after the receipt must work.
func TestReceiptAwaitsCredential(t *testing.T) {
	t.Parallel()
	asked, answer := make(chan struct{}), make(chan struct{})
	ask, respond := sync.OnceFunc(func() { close(asked) }), sync.OnceFunc(func() { close(answer) })
	tokens := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		ask()
		<-answer
		w.Header().Set("Content-Type", "application/json")
		fmt.Fprint(w, `{"access_token": "TOKEN", "token_type": "Bearer", "expires_in": 3600}`)
	}))
	t.Cleanup(tokens.Close)
	t.Cleanup(respond)
	granted := credmesh.Workload + credmesh.Service("api", "[api.example]", keyEcho(t),
		fmt.Sprintf("oauth: {tokenURL: %q, clientID: web, ca: %q}", tokens.URL, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: tokens.Certificate().Raw})))
	m := credmesh.New(t, "127.0.0.1", strings.Replace(granted, "workloads: [web]", "workloads: [cart]", 1)+credmesh.Document("Workload", "cart", "{}"))
	m.Set("api", "SECRET")
	m.StartAgent()
	revision := m.Submit(granted).Revision
	c := cluster{m.Mesh}
	m.Until("the proxy enforces the revision, and the agent has asked for a token", func() bool {
		select {
		case <-asked:
			return c.receiptOf(t, revision, "shop/web") != nil && m.Status()[0].EnforcedRevision >= revision
		default:
			return false
		}
	})
	if p := c.receiptOf(t, revision, "shop/web"); p.State != "sent" {
		t.Errorf("without a token, the receipt has %v", p)
	}
	respond()
	m.WaitApplied(revision)
	if a := m.Call("GET", "http://api.example/"); a.Body != "Bearer TOKEN" {
		t.Errorf("the first call after the receipt: %+v", a)
	}
}
