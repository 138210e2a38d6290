package agent_test

import (
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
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

// TestSubsetAfterDeregistration starts a deregistered instance in a new subset, and then gives it a new join token.
func TestSubsetAfterDeregistration(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	cfg := c.config(t, "shop/orders")
	r := start(t, cfg)
	id := r.waitServing(t).Instance
	r.stop()
	mesh.Retry(c.Mesh, "a deregistration", func() (*ztv1.DeregisterInstanceResponse, error) {
		return c.Admin().DeregisterInstance(t.Context(), &ztv1.DeregisterInstanceRequest{Instance: id})
	})

	cfg.Subset = "v3"
	r = start(t, cfg)
	mesh.Until(t, "the agent asks for a join token", func() bool { return strings.Contains(r.log.String(), "ztctl token create") })
	c.tokenFile(t, "shop/orders", cfg.TokenFile)
	r.waitServing(t)
	if got := c.instances("shop/orders"); len(got) != 1 || strings.Join(got[0].Subsets, ",") != "v3" {
		t.Errorf("got the instances %v, want one in the subset v3", got)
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
