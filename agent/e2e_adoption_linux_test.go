package agent_test

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/wire/statsflush"
	"github.com/ztmesh/ztmesh/internal/zttest/credmesh"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

func (r *running) admin(t *testing.T) *envoy.Admin {
	t.Helper()
	return envoy.NewAdmin(must(agent.ReadStatus(r.cfg.DataDir, time.Now()))(t).AdminSocket)
}

// TestCredentialsOutliveAgent restarts the agent while the servers are down.
func TestCredentialsOutliveAgent(t *testing.T) {
	t.Parallel()
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, r.Header.Get("Authorization")) }))
	t.Cleanup(api.Close)
	m := credmesh.New(t, "127.0.0.1", credmesh.Workload+
		credmesh.Service("aws", "[aws.example]", api.Listener.Addr(), "aws: {service: s3, region: eu-west-1}")+
		credmesh.Service("header", "[header.example]", api.Listener.Addr(), "header: {name: authorization}"))
	versions := []uint64{m.Set("aws", credmesh.AWSKey("KEY1", "secret")), m.Set("header", "KEY1")}
	works := func() bool {
		return strings.Contains(m.Call("GET", "http://aws.example/").Body, "KEY1") && m.Call("GET", "http://header.example/").Body == "KEY1"
	}
	r := start(t, adopting(t, m.Agent)).waitReady(t)
	m.Until("the calls have their credentials", works)
	m.Servers[0].Stop()
	for range 2 {
		r.detach(t)
		r = start(t, r.cfg)
		m.Until("the agent knows Envoy's versions", func() bool {
			var got []uint64
			for _, c := range r.waitServing(t).Credentials {
				got = append(got, c.Version)
			}
			return slices.Equal(got, versions)
		})
		if !works() {
			t.Fatal("the new agent has erased a credential")
		}
	}
	r.detach(t)
	m.Servers[0].Start()
	mesh.Retry(m.Mesh, "unset the credential", func() (*ztv1.UnsetCredentialResponse, error) {
		return m.Admin().UnsetCredential(t.Context(), &ztv1.UnsetCredentialRequest{Credential: "shop/header"})
	})
	start(t, r.cfg)
	m.Until("the credential is erased", func() bool { return m.Call("GET", "http://header.example/").Reason == xds.ReasonCredentialMissing })
}

// TestCredentialStaysOutOfAdoptedLog gives the first credential to an Envoy that an earlier agent started at the trace
// level, and that keeps serving because its replacement fails.
func TestCredentialStaysOutOfAdoptedLog(t *testing.T) {
	t.Parallel()
	api := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	t.Cleanup(api.Close)
	m := credmesh.New(t, "127.0.0.1", credmesh.Workload)
	cfg := adopting(t, m.Agent)
	cfg.Envoy.LogLevel = "trace"
	first := start(t, cfg).waitReady(t)
	first.detach(t)
	cfg.Envoy.LogLevel, cfg.Envoy.Path = "", "false"
	start(t, cfg).waitServing(t)
	m.Apply(credmesh.Workload + credmesh.Service("header", "[header.example]", api.Listener.Addr(), "header: {name: authorization}"))
	m.Set("header", "CANARY")
	m.Until("the call has its credential", func() bool { return m.Call("GET", "http://header.example/").Status == http.StatusOK })
	m.Until("Envoy has logged the call", func() bool { return strings.Contains(first.log.String(), `"status":200`) })
	if strings.Contains(first.log.String(), "CANARY") {
		t.Error("Envoy has logged the value")
	}
}

// TestCountsOutliveAgent checks that each request is counted once, wherever its count is when the agent ends.
func TestCountsOutliveAgent(t *testing.T) {
	t.Parallel()
	c := cluster{mesh.New(t, mesh.Config{})}
	load := newLoadGenerator(t, c)
	cfg := adopting(t, c.config(t, "shop/orders"))
	r := start(t, cfg)
	load.send(3)
	r.detach(t)
	load.send(4)
	c.Servers[0].Stop()

	r = start(t, cfg).waitReady(t)
	load.send(5)
	mesh.Until(t, "the agent has saved Envoy's counts", func() bool {
		must(r.admin(t).Get(t.Context(), "/stats?filter=none"))(t) // makes Envoy send them
		saved, _ := os.ReadFile(filepath.Join(cfg.DataDir, "counts.json"))
		return strings.Contains(string(saved), "unreported")
	})
	r.detach(t)
	check(t, os.Remove(filepath.Join(cfg.DataDir, "unreported.json"))) // a crashed agent does not write this file
	c.Servers[0].Start()

	r = start(t, cfg).waitReady(t)
	r.detach(t)
	r = start(t, cfg).waitReady(t)
	load.send(6)
	r.stop()
	start(t, cfg) // the agent may have saved its last report
	load.waitCounted("after the restarts")
}

// TestStopAwaitsRetriedCounts stops an agent before Envoy has retried the flushes that failed during a restart.
func TestStopAwaitsRetriedCounts(t *testing.T) {
	t.Parallel()
	c := cluster{mesh.New(t, mesh.Config{})}
	load := newLoadGenerator(t, c)
	cfg := adopting(t, c.config(t, "shop/orders"))
	r := start(t, cfg).waitReady(t)
	admin := r.admin(t)
	load.send(1)
	r.detach(t)
	for range 20 { // each flush has its own random delay
		load.send(1)
		must(admin.Get(t.Context(), "/stats?filter=none"))(t)
	}
	c.Until("Envoy shows its pending retries", func() bool {
		remaining := must(admin.Stat(t.Context(), "cluster."+xds.XDSCluster+"."+statsflush.RemainingGauge))(t)
		return remaining > 0 && remaining < statsflush.MaxPending
	})
	start(t, cfg).waitReady(t).stop()
	start(t, cfg) // the agent may have saved its last report
	load.waitCounted("after the stop")
}

// TestFirstCallDuringRestart makes the first call to a port while no agent can load its cluster and no server is up.
func TestFirstCallDuringRestart(t *testing.T) {
	t.Parallel()
	c := cluster{mesh.New(t, mesh.Config{})}
	echo := c.NewHandler(func(w http.ResponseWriter, r *http.Request) { _, _ = io.Copy(w, r.Body) })
	c.Apply(fmt.Sprintf(onDemandSpec, echo, c.NewTCPApp()) + fmt.Sprintf(onDemandGrant, "a, b, c, raw"))
	c.Run("shop/api")
	cfg := adopting(t, c.config(t, "shop/web"))
	cfg.Preload = 0
	web := demandingCaller{start(t, cfg).waitReady(t), t}
	web.expect("a", http.StatusOK)
	admin := web.admin(t)
	for _, port := range []string{"b", "c"} {
		web.detach(t)
		conn := must(web.dial())(t)
		defer conn.Close()
		response := make(chan string)
		go func() {
			got, err := mesh.Exchange(conn, mesh.Request("GET", port+".api.shop.mesh", "/"))
			response <- fmt.Sprint(got.Status, " ", err)
		}()
		web.expect("a", http.StatusOK)
		web.running = start(t, cfg)
		if got := <-response; got != "200 <nil>" {
			t.Errorf("the first call to port %s: got %s, want status 200", port, got)
		}
		c.Servers[0].Stop()
	}
	if n := must(admin.Stat(t.Context(), "listener_manager.listener_modified"))(t); n > 0 {
		t.Errorf("the restarts changed %d listeners", n)
	}
}

// TestInterruptedDrain adopts an Envoy whose agent was killed in each phase of a drain.
func TestInterruptedDrain(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	r := start(t, adopting(t, c.config(t, "shop/orders"))).waitReady(t)
	for restarts, paths := range [][]string{{"/healthcheck/fail"}, {"/healthcheck/fail", "/drain_listeners"}} {
		r.detach(t)
		for _, path := range paths {
			must(r.admin(t).Post(t.Context(), path))(t)
		}
		r = start(t, r.cfg).waitReady(t)
		if got := len(r.lines("envoy started")); got != restarts {
			t.Errorf("after %v, the agent started Envoy %d times, want %d", paths, got, restarts)
		}
	}
}
