package agent_test

import (
	"cmp"
	"encoding/json"
	"io"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// TestPlace checks that a restart can change an instance's zone and weight, and that omitted settings keep
// their values.
func TestPlace(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	cfg := c.config(t, "shop/web")
	cfg.Zone = "north"
	waitPlace := func(zone string, weight uint32) {
		t.Helper()
		mesh.Until(t, "the server and the agent have the zone and the weight", func() bool {
			in := c.instances("shop/web")[0]
			s, err := agent.ReadStatus(cfg.DataDir, time.Now())
			return in.Zone == zone && in.Weight == weight && err == nil && s.Zone == zone && cmp.Or(s.Weight, 100) == weight
		})
	}
	r := start(t, cfg)
	r.waitServing(t)
	waitPlace("north", 100)
	r.stop()
	cfg.Zone, cfg.Weight = "", 30
	r = start(t, cfg)
	r.waitServing(t)
	waitPlace("north", 30)
	r.stop()
	cfg.Zone, cfg.Weight = "south", 0
	r = start(t, cfg)
	r.waitServing(t)
	waitPlace("south", 30)
	r.stop()
}

// TestPlaceAfterLostAnswer stops an agent after the server has registered its new zone and weight but before
// the response arrives. The agent restarts without these settings and must keep both values.
func TestPlaceAfterLostAnswer(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	cfg := c.config(t, "shop/web")
	direct := cfg.Servers
	r := start(t, cfg)
	r.waitServing(t)
	r.stop()

	cut := make(chan struct{})
	cfg.Servers = []string{relayUntil(t, c.node(), cut, func(to io.Writer, from io.Reader) bool {
		for b := make([]byte, 1<<14); ; {
			n, err := from.Read(b)
			if in := c.instances("shop/web"); err == nil && len(in) == 1 && in[0].Weight == 30 {
				return true // these bytes may contain the response
			}
			if _, werr := to.Write(b[:n]); err != nil || werr != nil {
				return false
			}
		}
	})}
	onlyServer(t, cfg.DataDir, cfg.Servers[0])
	cfg.Zone, cfg.Weight = "north", 30
	r = start(t, cfg)
	select {
	case <-cut:
	case <-time.After(mesh.Patience):
		t.Fatal("the server sent no response")
	}
	r.stop()

	cfg.Servers, cfg.Zone, cfg.Weight = direct, "", 0
	start(t, cfg)
	mesh.Until(t, "the agent has the new zone and weight", func() bool {
		s, err := agent.ReadStatus(cfg.DataDir, time.Now())
		return err == nil && s.Zone == "north" && s.Weight == 30
	})
	if in := c.instances("shop/web")[0]; in.Zone != "north" || in.Weight != 30 {
		t.Errorf("registered in zone %q with weight %d", in.Zone, in.Weight)
	}
}

// onlyServer replaces the server list in an enrolled instance's record with a single server.
func onlyServer(t *testing.T, dataDir, server string) {
	t.Helper()
	path := filepath.Join(dataDir, "agent.json")
	var record map[string]any
	check(t, json.Unmarshal(must(os.ReadFile(path))(t), &record))
	record["servers"], record["near"] = []string{server}, 0
	check(t, os.WriteFile(path, must(json.Marshal(record))(t), 0o600))
}

// TestAddresses checks that a restart can change an instance's listen address and advertised address without
// a new join token.
func TestAddresses(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	web := start(t, c.config(t, "shop/web"))
	web.waitServing(t)
	cfg := withEnvoy(t, c.config(t, "shop/orders"))
	cfg.Servers = []string{relay(t, c.node(), nil)} // simulates a load balancer
	first, second, nat := cfg.Address, c.Loopback(), c.Loopback()
	for _, tt := range []struct{ address, advertise, listens, dialled string }{
		{first, "", first, first},
		{second, "", second, second},
		{"", "", second, second},
		{"", nat, second, nat},
		{first, "", first, nat},
		{first, first, first, first},
	} {
		cfg.Address, cfg.Advertise = tt.address, tt.advertise
		r := start(t, cfg)
		mesh.Until(t, "the instance is registered with its new address", func() bool {
			in := c.instances("shop/orders")
			return len(in) == 1 && in[0].Address == tt.dialled
		})
		mesh.Until(t, "its Envoy listens at the new address", func() bool {
			_, err := dial(t, web.cfg.DataDir, net.JoinHostPort(tt.listens, "8080"))
			return err == nil
		})
		r.stop()
		check(t, r.err)
		check(t, os.WriteFile(cfg.TokenFile, nil, 0o600))
	}
}
