package e2e_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

func quickLiveness(c *controlplane.Config) {
	c.Liveness = controlplane.Liveness{Withdraw: time.Second, Grace: 500 * time.Millisecond, Check: 50 * time.Millisecond}
}

// waitStandby waits until an instance is on standby, or has left it for the given reason.
func waitStandby(m *mesh.Mesh, in *mesh.Instance, ended string) {
	m.Until(fmt.Sprintf("the standby record has the end %q", ended), func() bool {
		p := m.Proxy(in.ID)
		return p.Withdrawn && p.StandbyEnded == ended && (p.StandbyUntil != nil) == (ended == "")
	})
}

// TestStandby checks that an instance which loses only its server keeps serving, behind the connected instances, except while it
// lacks a change that removes access to it.
func TestStandby(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{Servers: 3, Tune: quickLiveness})
	shop := fmt.Sprintf(shopSpec, m.NewApp())
	m.Apply(shop)
	lost := m.Others(m.Leader())[0]
	others := m.Others(lost)
	cut, web := m.Enrol("shop/orders").UseServers(lost).Start(), m.Enrol("shop/web").UseServers(others...).Start()
	endLoad := startLoad(t, m, web)
	lost.Stop()
	waitStandby(m, cut, "")

	revision := m.Submit(strings.Replace(shop, "[GET]", "[GET, PUT]", 1)).Revision
	m.Until("the caller has a wider Grant", func() bool { return m.Proxy(web.ID).AckedRevision >= revision })
	connected := m.Enrol("shop/orders").UseServers(others...).Launch()
	m.Until("the caller prefers the connected instance", func() bool { return hosts(t, web)[connected.At(8080)].Weight > 1000 })
	waitHealthy(t, m, web, cut, connected)
	endLoad()
	if got := calls(t, m, web, 200, cut, connected); got[0] != 0 {
		t.Errorf("the standby and the connected instance got %v calls, want none on standby", got)
	}
	check(t, connected.Stop(mesh.Patience))
	waitStandby(m, connected, "")
	m.Until("the caller avoids the stopped instance", func() bool { return hosts(t, web)[connected.At(8080)].HealthStatus.FailedActive })
	if got := calls(t, m, web, 20, cut); got[0] != 20 {
		t.Errorf("the standby instance got %d of 20 calls", got[0])
	}

	m.Submit(strings.Replace(shop, "[GET]", "[GET], paths: [/public]", 1))
	waitStandby(m, cut, "outdated")
	m.Until("the caller has no endpoints", func() bool { return len(endpoints(t, web)) == 0 })
	m.Submit(shop)
	waitStandby(m, cut, "")
	waitStandby(m, connected, "outdated") // it has the wider Grant
	waitReachable(t, m, web)

	endLoad = startLoad(t, m, web)
	lost.Start()
	m.Until("the instance is back", func() bool {
		p := m.Proxy(cut.ID)
		return !p.Withdrawn && p.StandbyUntil == nil
	})
	endLoad()
}

// TestDeadStandby checks that dead instances get no calls even while the caller considers no instance healthy, and that an
// instance at the same address replaces one.
func TestDeadStandby(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{Tune: quickLiveness})
	var ready atomic.Bool
	app := m.NewHandler(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/ready" && !ready.Load() {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	})
	m.Apply(strings.Replace(fmt.Sprintf(shopSpec, app), "protocol: http,", "protocol: http, healthPath: /ready,", 1))
	live, web := m.EnrolIn("shop/orders", "south", 0).Start(), m.EnrolIn("shop/web", "north", 0).Start()
	dead := []*mesh.Instance{m.EnrolIn("shop/orders", "north", 1000), m.EnrolIn("shop/orders", "south", 0), m.Enrol("shop/orders")}
	for _, in := range dead {
		waitStandby(m, in, "")
	}
	m.Until("the caller has demoted the dead instances, and considers none healthy", func() bool {
		all := hosts(t, web)
		return len(all) == 4 && all[live.At(8080)].HealthStatus.FailedActive &&
			!slices.ContainsFunc(dead, func(in *mesh.Instance) bool { return all[in.At(8080)].Weight > 1000 }) && all[live.At(8080)].Weight > 1000
	})
	calls(t, m, web, 200)
	for _, in := range dead {
		if n := hosts(t, web)[in.At(8080)].stat("cx_total"); n != 0 {
			t.Errorf("the caller opened %d connections for calls to a dead instance", n)
		}
	}

	ready.Store(true)
	successor := m.EnrolAt("shop/orders", dead[0].Address).Launch()
	successor.Place("north", 0)
	waitStandby(m, dead[0], "replaced")
	m.Until("the successor gets the calls in its zone", func() bool { return calls(t, m, web, 5, successor)[0] == 5 })
}

// TestStandbyAfterRestart checks that a restarted server knows which of its lost instances have a change that removes access.
func TestStandbyAfterRestart(t *testing.T) {
	t.Parallel()
	var restarted atomic.Bool
	var dir datadir.Dir
	m := mesh.New(t, mesh.Config{Tune: func(c *controlplane.Config) {
		if quickLiveness(c); !restarted.Load() {
			c.Liveness.Grace, dir = time.Hour, datadir.Dir(c.DataDir)
		}
	}})
	shop := fmt.Sprintf(shopSpec, m.NewApp())
	m.Apply(strings.Replace(shop, "[GET]", "[GET, PUT]", 1))
	behind, current := m.Run("shop/orders"), m.Run("shop/orders")
	check(t, behind.Stop(mesh.Patience))
	m.Until("it is disconnected", func() bool { return !m.Proxy(behind.ID).Connected })
	revision := m.Submit(shop).Revision
	m.Until("the server has saved the revision", func() bool {
		var acked map[string]uint64
		b, _ := os.ReadFile(dir.Acked())
		return json.Unmarshal(b, &acked) == nil && acked[current.ID] == revision
	})
	m.Servers[0].Stop()
	check(t, current.Stop(mesh.Patience))
	restarted.Store(true)
	m.Servers[0].Start()
	waitStandby(m, behind, "outdated") // the same review has covered the other instance
	waitStandby(m, current, "")
}
