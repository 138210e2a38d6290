package e2e_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/store"
)

// host is an endpoint, as reported by a caller's proxy.
type host struct {
	Address struct {
		SocketAddress struct {
			Address   string
			PortValue uint32 `json:"port_value"`
		} `json:"socket_address"`
	}
	Stats []struct {
		Name, Value string
	}
	HealthStatus struct {
		FailedActive  bool `json:"failed_active_health_check"`
		FailedOutlier bool `json:"failed_outlier_check"`
	} `json:"health_status"`
	Priority int
	Weight   int
	Locality struct{ Zone string }
}

func (h host) at() string {
	return net.JoinHostPort(h.Address.SocketAddress.Address, fmt.Sprint(h.Address.SocketAddress.PortValue))
}

// stat returns one of the endpoint's counters.
func (h host) stat(name string) int {
	for _, s := range h.Stats {
		if s.Name == name {
			n, _ := strconv.Atoi(s.Value)
			return n
		}
	}
	return 0
}

// hosts returns a proxy's endpoints for orders, keyed by address.
func hosts(t *testing.T, in *mesh.Instance) map[string]host {
	t.Helper()
	body, err := in.Get(t.Context(), "/clusters?format=json")
	check(t, err)
	var all struct {
		ClusterStatuses []struct {
			Name         string
			HostStatuses []host `json:"host_statuses"`
		} `json:"cluster_statuses"`
	}
	check(t, json.Unmarshal([]byte(body), &all))
	out := map[string]host{}
	for _, c := range all.ClusterStatuses {
		if c.Name == "svc/shop/orders/http" {
			for _, h := range c.HostStatuses {
				out[h.at()] = h
			}
		}
	}
	return out
}

// endpoints returns the sorted addresses of a proxy's endpoints for orders.
func endpoints(t *testing.T, in *mesh.Instance) []string {
	t.Helper()
	return slices.Sorted(maps.Keys(hosts(t, in)))
}

// waitKnown waits until a caller's proxy has an endpoint for each callee.
func waitKnown(t *testing.T, m *mesh.Mesh, caller *mesh.Instance, callees ...*mesh.Instance) {
	t.Helper()
	m.Until("all endpoints are known", func() bool {
		all := endpoints(t, caller)
		return !slices.ContainsFunc(callees, func(c *mesh.Instance) bool { return !slices.Contains(all, c.At(8080)) })
	})
}

// TestLiveness checks that an endpoint is removed from load balancing after its proxy has been disconnected
// for a while and has missed a narrowed Grant, and is restored when the proxy reconnects.
func TestLiveness(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{Tune: quickLiveness})
	shop := fmt.Sprintf(shopSpec, m.NewApp())
	m.Apply(strings.Replace(shop, "[GET]", "[GET, PUT]", 1))
	leaves, stays, caller := m.Run("shop/orders"), m.Run("shop/orders"), m.Run("shop/web")
	waitKnown(t, m, caller, leaves, stays)
	waitReachable(t, m, caller)
	check(t, leaves.Stop(mesh.Patience))
	m.Until("it is disconnected", func() bool { return !m.Proxy(leaves.ID).Connected })
	m.Submit(shop)
	m.Until("it is withdrawn", func() bool {
		return m.Proxy(leaves.ID).Withdrawn && slices.Equal(endpoints(t, caller), []string{stays.At(8080)})
	})
	if p := m.Proxy(stays.ID); p.Withdrawn || !p.Connected {
		t.Errorf("the running instance should be connected and not withdrawn, got %v", p)
	}
	leaves.Start()
	m.Until("it is back", func() bool { return !m.Proxy(leaves.ID).Withdrawn })
	waitKnown(t, m, caller, leaves, stays)
	waitReachable(t, m, caller)
}

// TestLeave checks that callers avoid an instance that is shutting down, unless all instances are shutting
// down. Callers must use the instance again when its proxy reconnects.
func TestLeave(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	m.Apply(fmt.Sprintf(shopSpec, m.NewApp()))
	one, two, caller := m.Run("shop/orders"), m.Run("shop/orders"), m.Run("shop/web")
	waitKnown(t, m, caller, one, two)
	m.Until("callers are sent to the other one", func() bool {
		one.Leave() // repeated, because servers ignore the call just after the instance has connected
		return slices.Equal(endpoints(t, caller), []string{two.At(8080)})
	})
	if p := m.Proxy(one.ID); !p.Withdrawn || !p.Connected {
		t.Errorf("the leaving instance should be withdrawn and still connected, got %v", p)
	}
	two.Leave()
	waitKnown(t, m, caller, one, two) // all instances are leaving, so callers use them all
	check(t, one.Stop(mesh.Patience))
	one.Start()
	m.Until("callers are sent to the one that is back", func() bool {
		return slices.Equal(endpoints(t, caller), []string{one.At(8080)})
	})
	waitReachable(t, m, caller)
}

// serviceSpec defines a Service that is backed by the workload blue, the workload green, or both.
const serviceSpec = `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: blue}
spec: {serves: [{name: http, port: 8080, protocol: http, target: %[1]q}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: green}
spec: {serves: [{name: http, port: 8080, protocol: http, target: %[1]q}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: orders}
spec: {workloads: [%[2]s]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-orders}
spec: {from: {workloads: [web]}, to: {services: [orders]}}
`

// TestSeveralWorkloads checks that a Service routes to the instances of all its workloads, regardless of the
// order in which the workloads, the caller and the Service are created.
func TestSeveralWorkloads(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	app := m.NewApp()
	m.Apply(fmt.Sprintf(serviceSpec, app, "blue"))
	early, caller := m.Run("shop/blue"), m.Run("shop/web")
	waitReachable(t, m, caller)
	late, green := m.Run("shop/blue"), m.Run("shop/green")
	leads := func(to string, want ...*mesh.Instance) {
		t.Helper()
		var at []string
		for _, in := range want {
			at = append(at, in.At(8080))
		}
		slices.Sort(at)
		m.Until("orders is "+to, func() bool { return slices.Equal(endpoints(t, caller), at) })
		waitReachable(t, m, caller)
	}
	leads("blue", early, late)
	m.Apply(fmt.Sprintf(serviceSpec, app, "blue, green"))
	leads("both", early, late, green)
	m.Apply(fmt.Sprintf(serviceSpec, app, "green"))
	leads("green", green)
}

// TestReturnDuringElection restarts the only server, so that an instance that has left connects again before the election.
func TestReturnDuringElection(t *testing.T) {
	t.Parallel()
	var timing store.Timing
	m := mesh.New(t, mesh.Config{Tune: func(cfg *controlplane.Config) { cfg.Timing = cmp.Or(timing, cfg.Timing) }})
	m.Apply(fmt.Sprintf(shopSpec, m.NewApp()))
	orders := m.Run("shop/orders")
	m.Until("the instance has left", func() bool {
		orders.Leave() // repeated, as in TestLeave
		return m.Proxy(orders.ID).Withdrawn
	})
	m.Servers[0].Stop()
	timing = mesh.ClusterTiming // slower than that of a single server
	m.Servers[0].Start()
	m.Until("the instance is back in load balancing", func() bool {
		p := m.Proxy(orders.ID)
		return p.GetConnected() && !p.Withdrawn
	})
}
