//go:build system

package agent_test

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// inNamespace is the environment variable that is set when the test process runs in its own network
// namespace.
const inNamespace = "ZT_AGENT_NAMESPACE"

// enterNamespace reruns the current test in a new network namespace, and returns false. In that second run, it brings up
// the loopback interface and returns true.
func enterNamespace(t *testing.T) bool {
	t.Helper()
	if os.Getenv(inNamespace) != "" {
		ip(t, "link set lo up")
		return true
	}
	cmd := exec.CommandContext(t.Context(), "unshare", "--map-root-user", "--net", os.Args[0], "-test.run", "^"+t.Name()+"$", "-test.v")
	cmd.Env = append(os.Environ(), inNamespace+"=1")
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("in a namespace: %v\n%s", err, out)
	}
	return false
}

// TestNewAddress checks that peers can still call an instance after its host's IP address changes. The
// address changes both while the agent is running and while it is stopped.
func TestNewAddress(t *testing.T) {
	t.Parallel()
	if !enterNamespace(t) {
		return
	}
	for _, network := range []struct{ name, server, prefix string }{
		{"IPv4", "10.0.0.1", "10.0.1."}, {"IPv6", "fd00::1", "fd00::1:"},
	} {
		t.Run(network.name, func(t *testing.T) { newAddresses(t, network.server, network.prefix) })
	}
}

// TestInterceptionIsTold checks that an agent notifies the servers when it starts and stops intercepting
// calls.
func TestInterceptionIsTold(t *testing.T) {
	t.Parallel()
	if !enterNamespace(t) {
		return
	}
	ip(t, "address add 10.0.0.1 dev lo")
	c := newClusterAt(t, "10.0.0.1")
	cfg := c.config(t, "shop/web")
	cfg.Address = ""
	for _, users := range [][]string{nil, {"1000"}, nil} {
		cfg.Intercept = users
		r := start(t, cfg)
		r.waitServing(t)
		mesh.Until(t, fmt.Sprintf("the servers know that the instance intercepts users %v", users), func() bool {
			return c.instances("shop/web")[0].Intercepts == (users != nil)
		})
		r.stop()
	}
}

// newAddresses runs TestNewAddress for one IP version.
func newAddresses(t *testing.T, server, prefix string) {
	ip(t, "address add "+server+" dev lo nodad")
	c := newClusterAt(t, server)
	caller := c.config(t, "shop/web")
	caller.Address = ""
	start(t, caller).waitServing(t)
	// from adds an address to the host and uses it as the source address for connections to the server.
	from := func(host string) {
		t.Helper()
		ip(t, "address add "+prefix+host+" dev lo nodad")
		ip(t, "route delete local "+server+" dev lo table local")
		ip(t, "route add local "+server+" dev lo table local src "+prefix+host)
	}
	remove := func(host string) { t.Helper(); ip(t, "address delete "+prefix+host+" dev lo") }
	waitReachable := func(host string) {
		t.Helper()
		mesh.Until(t, "orders is registered and reachable at "+prefix+host, func() bool {
			in := c.instances("shop/orders")
			_, err := dial(t, caller.DataDir, net.JoinHostPort(prefix+host, "8080"))
			return len(in) == 1 && in[0].Address == prefix+host && err == nil
		})
	}

	cfg := withEnvoy(t, c.config(t, "shop/orders"))
	cfg.Address = ""
	from("2")
	r := start(t, cfg)
	waitReachable("2")
	from("3")
	remove("2")
	waitReachable("3") // the address changed while the agent was running
	from("4")
	waitReachable("4") // the old address still exists
	r.stop()
	from("5")
	remove("3")
	remove("4")
	r = start(t, cfg)
	waitReachable("5")
	r.stop()

	// The agent does not replace an explicitly configured address.
	ip(t, "address add "+prefix+"6 dev lo nodad")
	cfg.Address = prefix + "6"
	r = start(t, cfg)
	waitReachable("6")
	r.stop()
	remove("6")
	cfg.Address = ""
	r = start(t, cfg)
	mesh.Until(t, "the agent logs which address is missing", func() bool {
		return strings.Contains(r.log.String(), prefix+"6 is not assigned to this machine")
	})
	ip(t, "address add "+prefix+"6 dev lo nodad")
	waitReachable("6")
	r.stop()
	remove("6")
	check(t, agent.Deregister(t.Context(), agent.Config{DataDir: cfg.DataDir}))
	if in := c.instances("shop/orders"); len(in) != 0 {
		t.Errorf("still registered: %v", in)
	}
}

// newClusterAt is like newCluster, but the server listens on the given address.
func newClusterAt(t *testing.T, address string) cluster {
	t.Helper()
	c := cluster{mesh.New(t, mesh.Config{Tune: func(cfg *controlplane.Config) { cfg.NodeListen = net.JoinHostPort(address, "0") }})}
	c.Apply(strings.Replace(spec, "%s", time.Hour.String(), 1))
	return c
}

// ip runs ip(8).
func ip(t *testing.T, args string) {
	t.Helper()
	if out, err := exec.CommandContext(t.Context(), "ip", strings.Fields(args)...).CombinedOutput(); err != nil {
		t.Fatalf("ip %s: %v: %s", args, err, out)
	}
}
