package agent_test

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// copyDataDir copies the regular files of a data directory to a new directory.
func copyDataDir(t *testing.T, from string) string {
	t.Helper()
	to := mesh.ShortDir(t)
	for _, f := range must(os.ReadDir(from))(t) {
		if content, err := os.ReadFile(filepath.Join(from, f.Name())); err == nil && f.Type()&fs.ModeType == 0 {
			check(t, os.WriteFile(filepath.Join(to, f.Name()), content, 0o600))
		}
	}
	return to
}

// TestCopiedDirectory checks that an agent on a copy of a running agent's directory reports the conflict, and
// neither moves the instance nor deregisters it on exit.
func TestCopiedDirectory(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	cfg := withEnvoy(t, c.config(t, "shop/orders"))
	id := start(t, cfg).waitServing(t).Instance
	mesh.Until(t, "the original is connected", func() bool { return c.Proxy(id).GetAgent() })
	since := c.Proxy(id).ConnectedSince.AsTime()

	copied := cfg
	copied.DataDir, copied.Address, copied.EgressAddress, copied.DeregisterOnExit = copyDataDir(t, cfg.DataDir), c.Loopback(), c.Loopback(), true
	clone := start(t, copied)
	mesh.Until(t, "the copy reports the conflict and the fix", func() bool {
		s := clone.waitServing(t).Configuration
		return s != nil && strings.Contains(s.Conflict, cfg.Address) && strings.Contains(s.Conflict, "new join token") &&
			strings.Contains(clone.log.String(), "another machine is running this instance")
	})
	clone.stop()
	if clone.err == nil || !strings.Contains(clone.err.Error(), "conflict") {
		t.Errorf("the copy ended with %v", clone.err)
	}
	if p := c.Proxy(id); p.GetAddress() != cfg.Address || p.Withdrawn || !p.Agent || !p.ConnectedSince.AsTime().Equal(since) {
		t.Errorf("the original is now %v", p)
	}
}

// TestCopyStartsDuringDisconnection checks that an agent regains its instance from a copy that moved the instance
// while the agent could not reach the servers.
func TestCopyStartsDuringDisconnection(t *testing.T) {
	t.Parallel()
	var ahead atomic.Int64
	c := cluster{mesh.New(t, mesh.Config{Tune: func(cfg *controlplane.Config) {
		cfg.Now = func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) }
	}})}
	c.Apply(fmt.Sprintf(spec, "1h"))
	cfg := c.config(t, "shop/orders")
	cfg.Proxyless, cfg.WorkloadAPI = true, filepath.Join(mesh.ShortDir(t), "api.sock")
	copied := cfg
	var paused sync.RWMutex // the agent cannot complete a TLS handshake without its clock
	cfg.Now = func() time.Time {
		paused.RLock()
		defer paused.RUnlock()
		return time.Now()
	}
	id := start(t, cfg).waitServing(t).Instance
	mesh.Until(t, "the original is connected", func() bool { return c.Proxy(id).GetConnected() })
	must(c.Admin().GetBudget(t.Context(), &ztv1.GetBudgetRequest{}))(t) // waits for the agent to respond on its new stream
	copied.DataDir, copied.Address, copied.WorkloadAPI = copyDataDir(t, cfg.DataDir), c.Loopback(), copied.WorkloadAPI+"2"

	paused.Lock()
	resume := sync.OnceFunc(paused.Unlock)
	defer resume()
	c.Servers[0].Stop()
	c.Servers[0].Start()
	ahead.Store(int64(20 * time.Second)) // the server stops waiting for the original
	clone := start(t, copied)
	mesh.Until(t, "the copy has moved the instance", func() bool { return c.Proxy(id).GetAddress() == copied.Address })

	resume()
	mesh.Until(t, "the original is back in service, and the copy reports the conflict", func() bool {
		return c.Proxy(id).GetAddress() == cfg.Address && strings.Contains(clone.log.String(), "another machine is running this instance")
	})
}

// TestOutdatedDirectory checks that an enrolled agent can change all of its addresses, and that the servers
// return to the earlier placement when the agent starts from an earlier copy of its directory.
func TestOutdatedDirectory(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	first := c.config(t, "shop/orders")
	r := start(t, first)
	id := r.waitServing(t).Instance
	r.stop()
	second := first
	second.Address, second.EgressAddress, second.Zone, second.Weight = c.Loopback(), c.Loopback(), "west", 7
	first.DataDir = copyDataDir(t, first.DataDir)
	for _, cfg := range []agent.Config{second, first} {
		r = start(t, cfg)
		mesh.Until(t, "the agent and the servers agree", func() bool {
			p, s := c.Proxy(id), r.waitServing(t)
			return len(r.lines("placed")) > 0 && p.Address == cfg.Address && p.Zone == cfg.Zone && s.Address == cfg.Address && s.EgressAddress == cfg.EgressAddress
		})
		r.stop()
	}
}

// TestSaveFails checks that an agent that cannot save its state still registers a new placement, and saves the
// state as soon as it can.
func TestSaveFails(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	cfg := c.config(t, "shop/orders")
	r := start(t, cfg)
	id := r.waitServing(t).Instance
	r.stop()
	c.Servers[0].Stop()
	cfg.Zone = "west"
	r = start(t, cfg)
	r.waitServing(t)
	roots := filepath.Join(cfg.DataDir, "roots.pem")
	check(t, os.Remove(roots))
	check(t, os.Mkdir(roots, 0o700)) // a file cannot replace a directory
	c.Servers[0].Start()
	mesh.Until(t, "the save fails", func() bool { return strings.Contains(r.log.String(), "works from memory") })
	if zone := c.Proxy(id).Zone; zone != cfg.Zone {
		t.Errorf("the registered zone is %q", zone)
	}
	check(t, os.Remove(roots))
	mesh.Until(t, "the state is saved", func() bool {
		s, err := agent.ReadStatus(cfg.DataDir, time.Now())
		return err == nil && s.Zone == cfg.Zone
	})
}
