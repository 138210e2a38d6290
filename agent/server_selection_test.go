package agent_test

import (
	"fmt"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestServersMoved checks that an agent finds a moved server through its configuration, and replaces its stored
// server list without enrolling again or waiting for a renewal to become due.
func TestServersMoved(t *testing.T) {
	t.Parallel()
	var moved atomic.Value
	c := cluster{mesh.New(t, mesh.Config{Tune: func(cfg *controlplane.Config) {
		if address, ok := moved.Load().(string); ok {
			cfg.NodeListen = address
		}
	}})}
	c.Apply(fmt.Sprintf(spec, "24h"))
	cfg := c.config(t, "shop/web")
	r := start(t, cfg)
	before := r.waitServing(t)
	r.stop()

	c.Servers[0].Stop()
	moved.Store(net.JoinHostPort(c.Loopback(), "0"))
	c.Servers[0].Start()
	mesh.Until(t, "the new address is recorded", func() bool {
		resp, err := c.Admin().ListMembers(t.Context(), &ztv1.ListMembersRequest{})
		return err == nil && resp.Members[0].NodeAddress == c.node()
	})
	cfg.Servers = []string{c.node()}
	start(t, cfg)
	mesh.Until(t, "the agent stores the new address", func() bool {
		s, err := agent.ReadStatus(cfg.DataDir, time.Now())
		return err == nil && s.Instance == before.Instance && slices.Equal(s.Servers, cfg.Servers)
	})
}
