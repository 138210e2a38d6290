package agent_test

import (
	"errors"
	"os"
	"testing"

	"github.com/ztmesh/ztmesh/agent"
)

// TestDeregister checks that an instance can be deregistered both by Deregister and by DeregisterOnExit.
func TestDeregister(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	cfg := c.config(t, "shop/web")
	r := start(t, cfg)
	r.waitServing(t)
	if err := agent.Deregister(t.Context(), agent.Config{DataDir: cfg.DataDir}); !errors.Is(err, agent.ErrRunning) {
		t.Errorf("Deregister while the agent runs: %v", err)
	}
	if err := start(t, cfg).waitError(t); !errors.Is(err, agent.ErrRunning) {
		t.Errorf("second agent in the same directory: %v", err)
	}
	r.stop()
	check(t, agent.Deregister(t.Context(), agent.Config{DataDir: cfg.DataDir}))
	checkDeregistered(t, c, cfg.DataDir)

	cfg.TokenFile, cfg.DeregisterOnExit = c.tokenFile(t, "shop/web", ""), true
	r = start(t, cfg)
	r.waitServing(t)
	r.stop()
	check(t, r.err)
	checkDeregistered(t, c, cfg.DataDir)
	if err := agent.Deregister(t.Context(), agent.Config{DataDir: cfg.DataDir}); !errors.Is(err, agent.ErrNotEnrolled) {
		t.Errorf("second Deregister: %v", err)
	}
}

// checkDeregistered checks that no instance of shop/web is registered, and that the data directory contains
// only the lock file.
func checkDeregistered(t *testing.T, c cluster, dir string) {
	t.Helper()
	if got := c.instances("shop/web"); len(got) != 0 {
		t.Errorf("still registered: %v", got)
	}
	for _, e := range must(os.ReadDir(dir))(t) {
		if e.Name() != "lock" {
			t.Errorf("%s was not removed", e.Name())
		}
	}
}
