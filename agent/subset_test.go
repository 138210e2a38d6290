package agent_test

import (
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// TestSubset checks that an instance is in its subset before it serves, and that a restart changes or clears the subset.
func TestSubset(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	cfg := c.config(t, "shop/orders")
	registered := func() string { return strings.Join(c.instances("shop/orders")[0].Subsets, ",") }
	for _, cfg.Subset = range []string{"canary", "blue"} {
		r := start(t, cfg)
		if s := r.waitServing(t); s.Subset != cfg.Subset || registered() != cfg.Subset {
			t.Errorf("the instance serves in the subset %q, and is registered in %q, want %q", s.Subset, registered(), cfg.Subset)
		}
		r.stop()
	}

	cfg.Subset = ""
	r := start(t, cfg)
	mesh.Until(t, "the instance has left its subset", func() bool {
		s, err := agent.ReadStatus(cfg.DataDir, time.Now())
		return err == nil && s.Subset == "" && registered() == ""
	})
	r.stop()

	// Without a server, the instance cannot enter a subset, so it must not serve.
	onlyServer(t, cfg.DataDir, c.Loopback()+":1")
	cfg.Servers, cfg.Subset = nil, "canary"
	r = start(t, cfg)
	mesh.Until(t, "the agent has tried twice", func() bool {
		return len(r.lines("the instance does not serve until a server has registered its new subset")) > 1
	})
	if len(r.lines("serving")) > 0 {
		t.Error("the agent serves outside its subset")
	}
}

// TestPlaceKeepsSubset sends the PlaceRequest of an older agent, which does not mention the subset.
func TestPlaceKeepsSubset(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	c.EnrolInSubset("shop/orders", "canary").Place("north", 7)
	if p := c.instances("shop/orders")[0]; p.Zone != "north" || strings.Join(p.Subsets, ",") != "canary" {
		t.Errorf("got the zone %q and the subsets %q, want north and canary", p.Zone, p.Subsets)
	}
}
