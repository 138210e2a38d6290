package agent_test

import (
	"fmt"
	"net"
	"net/http"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// openMesh returns a spec in which every workload may call shop/api and n other services.
func openMesh(n int, target string) string {
	const document = "{apiVersion: ztmesh.dev/v1alpha1, kind: %s, metadata: {namespace: %s, name: %s}, spec: {%s}}\n---\n"
	serves := fmt.Sprintf("serves: [{name: http, port: 8080, protocol: http, target: %q}]", target)
	text := fmt.Sprintf(document, "Mesh", "mesh", "mesh", "trustDomain: shop.example") +
		fmt.Sprintf(document, "Grant", "mesh", "open", "from: {anyWorkload: true}, to: {allServices: true, ports: [http]}") +
		fmt.Sprintf(document, "Workload", "shop", "api", serves)
	for i := range n {
		text += fmt.Sprintf(document, "Workload", "shop", fmt.Sprint("w", i), serves)
	}
	return text
}

// TestWideGate checks a gate that the server holds in its compact form, for proxies with and without an agent. A Block and
// the removal of a workload must each cut exactly one caller, and the agent's stored gate must work without a server.
func TestWideGate(t *testing.T) {
	t.Parallel()
	c := cluster{mesh.New(t, mesh.Config{})}
	target := c.NewApp()
	c.Apply(openMesh(60, target))
	alone, cfg := c.Run("shop/api"), withEnvoy(t, c.config(t, "shop/api"))
	api := start(t, cfg)
	id := api.waitServing(t).Instance
	apply := func(text string) {
		revision := c.Apply(text).Revision
		mesh.Until(t, "both proxies have the revision", func() bool {
			return c.Proxy(id).EnforcedRevision >= revision && c.Proxy(alone.ID).AckedRevision >= revision
		})
	}
	apply(openMesh(61, target))

	served := func(conn net.Conn) bool {
		got, err := mesh.Exchange(conn, mesh.Request("GET", "api.shop.mesh", "/"))
		if err == nil && got.Status != http.StatusOK {
			t.Fatalf("got %+v, want a 200 or a closed connection", got)
		}
		return err == nil
	}
	withAgent := *alone
	withAgent.Address = cfg.Address
	const prefix = "spiffe://shop.example/ns/shop/sa/"
	conns := map[string][]net.Conn{}
	for _, caller := range []string{"api", "w1", "w10", "w6", "w60", "undeclared"} {
		for _, proxy := range []*mesh.Instance{alone, &withAgent} {
			conn := must(proxy.Dial(8080, c.Certificate(prefix+caller), "http/1.1"))(t)
			defer conn.Close()
			if got := served(conn); got != (caller != "undeclared") {
				t.Fatalf("%s at %s: served is %v", caller, proxy.Address, got)
			}
			conns[caller] = append(conns[caller], conn)
		}
	}
	apply(openMesh(60, target) + "{apiVersion: ztmesh.dev/v1alpha1, kind: Block, metadata: {namespace: shop, name: b}, spec: {workloads: [w1], reason: stolen}}")
	for caller, want := range map[string]bool{"api": true, "w1": false, "w10": true, "w6": true, "w60": false} {
		for _, conn := range conns[caller] {
			if got := served(conn); got != want {
				t.Errorf("%s at %s after the change: served is %v", caller, conn.RemoteAddr(), got)
			}
		}
	}

	member := c.Certificate(prefix + "w10")
	waitStored(t, cfg)
	c.Servers[0].Stop()
	api.stop()
	start(t, cfg)
	mesh.Until(t, "the stored gate admits a member", func() bool {
		conn, err := withAgent.Dial(8080, member, "http/1.1")
		if err != nil {
			return false
		}
		defer conn.Close()
		got, _ := mesh.Exchange(conn, mesh.Request("GET", "api.shop.mesh", "/"))
		return got.Status == http.StatusOK
	})
}
