package e2e_test

import (
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// calls sends requests from web to orders until n have succeeded, and returns the number that each callee
// handled.
func calls(t *testing.T, m *mesh.Mesh, web *mesh.Instance, n int, callees ...*mesh.Instance) []int {
	t.Helper()
	client := &http.Client{Transport: &http.Transport{}}
	defer client.CloseIdleConnections()
	before := hosts(t, web)
	passed := 0
	m.Until("the calls pass", func() bool {
		for passed < n {
			if a, err := web.Call(client, http.MethodGet, orders, "/"); err != nil || a.Status != 200 {
				return false
			}
			passed++
		}
		return true
	})
	after := hosts(t, web)
	out := make([]int, len(callees))
	for i, c := range callees {
		out[i] = after[c.At(8080)].stat("rq_success") - before[c.At(8080)].stat("rq_success")
	}
	return out
}

// waitHealthy waits until a caller's proxy considers the callees healthy.
func waitHealthy(t *testing.T, m *mesh.Mesh, caller *mesh.Instance, callees ...*mesh.Instance) {
	t.Helper()
	m.Until("all endpoints are well", func() bool {
		all := hosts(t, caller)
		for _, c := range callees {
			if h, ok := all[c.At(8080)]; !ok || h.HealthStatus.FailedActive || h.HealthStatus.FailedOutlier {
				return false
			}
		}
		return true
	})
}

// TestZones checks that a caller balances requests by weight across the instances in its own zone, and uses
// other zones only if its own has no instances. A caller without a zone uses all instances.
func TestZones(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	m.Apply(fmt.Sprintf(shopSpec, m.NewApp()))
	light, heavy := m.EnrolIn("shop/orders", "north", 0).Start(), m.EnrolIn("shop/orders", "north", 300).Start()
	far := m.EnrolIn("shop/orders", "south", 0).Start()
	near, nowhere := m.EnrolIn("shop/web", "north", 0).Start(), m.Run("shop/web")
	for _, web := range []*mesh.Instance{near, nowhere} {
		waitKnown(t, m, web, light, heavy, far)
		waitHealthy(t, m, web, light, heavy, far)
	}
	if p := m.Proxy(heavy.ID); p.Zone != "north" || p.Weight != 300 {
		t.Errorf("the status has zone %q and weight %d, want north and 300", p.Zone, p.Weight)
	}
	if got := calls(t, m, near, 400, light, heavy, far); got[2] != 0 || got[0] < 80 || got[0] > 120 {
		t.Errorf("400 calls from the north went to: %d light, %d heavy, %d in the south; want about 100, 300 and 0", got[0], got[1], got[2])
	}
	if got := calls(t, m, nowhere, 500, light, heavy, far); got[0] < 80 || got[1] < 240 || got[2] < 80 {
		t.Errorf("500 calls from no zone went to: %d light, %d heavy, %d in the south; want about 100, 300 and 100", got[0], got[1], got[2])
	}

	// Move the caller to another zone, and then the callees, without restarting any proxy.
	near.Place("south", 0)
	m.Until("it is told what is near now", func() bool {
		return hosts(t, near)[far.At(8080)].Priority == 0 && hosts(t, near)[light.At(8080)].Priority == 1
	})
	waitHealthy(t, m, near, light, heavy, far)
	if got := calls(t, m, near, 100, light, heavy, far); got[0]+got[1] != 0 {
		t.Errorf("calls from the south went to %v (light, heavy, south); want all in the south", got)
	}
	far.Place("north", 0)
	m.Until("none is in the south", func() bool { return hosts(t, near)[light.At(8080)].Priority == 0 })
	waitHealthy(t, m, near, light, heavy, far)
	if got := calls(t, m, near, 100, light, heavy, far); got[0]+got[1] == 0 {
		t.Errorf("calls from a zone without instances went to %v (light, heavy, far); want some to the first two", got)
	}

	// When all instances in the caller's zone are down, the caller uses the other zones.
	light.Place("south", 0)
	m.Until("one is in the south", func() bool { return hosts(t, near)[heavy.At(8080)].Priority == 1 })
	check(t, light.Stop(mesh.Patience))
	if got := calls(t, m, near, 50, light, heavy, far); got[1]+got[2] == 0 {
		t.Errorf("calls from a zone whose instances are down went to %v (light, heavy, far); want some to the last two", got)
	}
}

// TestReady checks that callers track an application's readiness through its health path, even while the
// control plane is down.
func TestReady(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	var ready atomic.Bool
	app := m.NewHandler(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/ready" && !ready.Load() {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	})
	m.Apply(strings.Replace(fmt.Sprintf(shopSpec, app), "protocol: http,", "protocol: http, healthPath: /ready,", 1))
	callee, web := m.Run("shop/orders"), m.Run("shop/web")
	waitKnown(t, m, web, callee)
	failed := func() bool { return hosts(t, web)[callee.At(8080)].HealthStatus.FailedActive }
	ready.Store(true)
	waitHealthy(t, m, web, callee)
	m.Servers[0].Stop()
	ready.Store(false)
	m.Until("it is known not to be ready", failed)
	ready.Store(true)
	m.Until("it is known to be ready", func() bool { return !failed() })
}

// TestOutlier checks that an instance is ejected when its application is unreachable, but not when the
// application returns errors. At least one instance must always remain.
func TestOutlier(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	var broken atomic.Bool
	app := m.NewHandler(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case r.URL.Path == "/bug":
			w.WriteHeader(http.StatusInternalServerError)
		case broken.Load():
			w.WriteHeader(http.StatusBadGateway)
		}
	})
	m.Apply(fmt.Sprintf(shopSpec, app))
	a, b, web := m.Run("shop/orders"), m.Run("shop/orders"), m.Run("shop/web")
	waitKnown(t, m, web, a, b)
	waitHealthy(t, m, web, a, b)
	out := func() (n int) {
		for _, h := range hosts(t, web) {
			if h.HealthStatus.FailedOutlier {
				n++
			}
		}
		return n
	}
	client := &http.Client{Transport: &http.Transport{}}
	defer client.CloseIdleConnections()
	for range 40 {
		got, err := web.Call(client, http.MethodGet, orders, "/bug")
		check(t, err)
		if got.Status != http.StatusInternalServerError {
			t.Fatalf("the application's error was answered with %d, want 500", got.Status)
		}
	}
	if n := out(); n != 0 {
		t.Errorf("%d instances were ejected because their application answered with 500, want none", n)
	}
	broken.Store(true)
	m.Until("one is left out", func() bool {
		_, err := web.Call(client, http.MethodGet, orders, "/")
		check(t, err)
		return out() > 0
	})
	for range 40 {
		_, err := web.Call(client, http.MethodGet, orders, "/")
		check(t, err)
	}
	if n := out(); n != 1 {
		t.Errorf("%d of 2 instances are ejected, want 1", n)
	}
	broken.Store(false)
	m.Until("it is taken back", func() bool { return out() == 0 })
}

// TestNearServers checks that a proxy connects to servers in its own zone, and uses other servers only while
// none in its zone responds.
func TestNearServers(t *testing.T) {
	t.Parallel()
	zones := map[string]string{} // keyed by data directory
	m := mesh.New(t, mesh.Config{Servers: 3, Tune: func(c *controlplane.Config) {
		if zones[c.DataDir] == "" {
			zones[c.DataDir] = []string{"north", "south", "south"}[len(zones)]
		}
		c.Zone = zones[c.DataDir]
	}})
	m.Apply(fmt.Sprintf(shopSpec, m.NewApp()))
	north := m.Servers[0]
	var webs []*mesh.Instance
	for range 4 {
		webs = append(webs, m.EnrolIn("shop/web", "north", 0).Start())
	}
	for _, web := range webs {
		if at := m.Proxy(web.ID).Server; at != north.ID() {
			t.Errorf("an Envoy in the north is connected to server %s in the south", at)
		}
	}
	for _, s := range mesh.Retry(m, "the members", func() (*ztv1.ListMembersResponse, error) {
		return m.Admin().ListMembers(t.Context(), &ztv1.ListMembersRequest{})
	}).Members {
		if want := map[bool]string{true: "north", false: "south"}[s.Id == north.ID()]; s.Zone != want {
			t.Errorf("server %s is shown in zone %q, want %q", s.Id, s.Zone, want)
		}
	}
	gone := time.Now()
	north.Stop()
	for _, web := range webs {
		m.Until("it asks another server", func() bool {
			p := m.Proxy(web.ID)
			return p.Connected && p.Server != north.ID()
		})
	}
	t.Logf("4 proxies ask servers in the other zone %v after theirs was gone", time.Since(gone).Round(10*time.Millisecond))
}
