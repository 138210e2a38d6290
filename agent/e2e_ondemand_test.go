package agent_test

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

const onDemandSpec = `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: api}
spec:
  serves:
  - {name: a, port: 8081, protocol: http, target: %[1]s}
  - {name: b, port: 8082, protocol: http, target: %[1]s}
  - {name: c, port: 8083, protocol: http, target: %[1]s}
  - {name: d, port: 8084, protocol: http, target: %[1]s}
  - {name: raw, port: 8085, protocol: tcp, target: %[2]s}
---
`

const onDemandGrant = `apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-calls-api}
spec:
  from: {workloads: [web]}
  to: {services: [api], ports: [%s]}
`

// demandingCaller is an agent with OnDemand whose workload calls the ports of shop/api.
type demandingCaller struct {
	*running
	t *testing.T
}

// dial opens a connection to the egress port.
func (c demandingCaller) dial() (net.Conn, error) {
	conn, err := net.DialTimeout("tcp", net.JoinHostPort(c.cfg.EgressAddress, fmt.Sprint(xds.EgressPort)), mesh.Patience)
	if err == nil {
		err = conn.SetDeadline(time.Now().Add(mesh.Patience))
	}
	return conn, err
}

// waitListening waits until the proxy denies an unknown name, which loads no cluster.
func (c demandingCaller) waitListening() {
	c.t.Helper()
	mesh.Until(c.t, "the proxy listens", func() bool {
		conn, err := c.dial()
		if err != nil {
			return false
		}
		defer conn.Close()
		got, err := mesh.Exchange(conn, mesh.Request("GET", "unknown.shop.mesh", "/"))
		return err == nil && got.Reason == xds.ReasonNoGrant
	})
}

// expect sends one request with a body to a port, without a retry.
func (c demandingCaller) expect(port string, status int) {
	c.t.Helper()
	conn := must(c.dial())(c.t)
	defer conn.Close()
	got := must(mesh.Exchange(conn, "POST / HTTP/1.1\r\nHost: "+port+".api.shop.mesh\r\nContent-Length: 4\r\n\r\nping"))(c.t)
	if got.Status != status || status == http.StatusOK && got.Body != "ping" {
		c.t.Fatalf("port %s: got %+v, want status %d", port, got, status)
	}
}

// clusters returns Envoy's description of its active clusters.
func (c demandingCaller) clusters() string {
	c.t.Helper()
	return must(envoy.NewAdmin(filepath.Join(c.cfg.DataDir, "envoy-admin.sock")).Get(c.t.Context(), "/clusters"))(c.t)
}

// expectLoaded checks that Envoy has clusters, and therefore health checks, for exactly the given ports.
func (c demandingCaller) expectLoaded(want string) {
	c.t.Helper()
	clusters := c.clusters()
	var loaded []string
	for _, port := range []string{"a", "b", "c", "d", "raw"} {
		if strings.Contains(clusters, "svc/shop/api/"+port+"::") {
			loaded = append(loaded, port)
		}
	}
	if got := strings.Join(loaded, " "); got != want {
		c.t.Fatalf("Envoy has loaded the ports %q, want %q", got, want)
	}
}

// expectTunnel checks that a CONNECT request reaches the TCP port.
func (c demandingCaller) expectTunnel() {
	c.t.Helper()
	conn := must(c.dial())(c.t)
	defer conn.Close()
	must(io.WriteString(conn, "CONNECT api.shop.mesh:8085 HTTP/1.1\r\nHost: api.shop.mesh:8085\r\n\r\n"))(c.t)
	readUntil := func(end string) string {
		var text string
		for one := make([]byte, 1); !strings.HasSuffix(text, end); text += string(one) {
			must(io.ReadFull(conn, one))(c.t)
		}
		return text
	}
	if head := readUntil("\r\n\r\n"); !strings.HasPrefix(head, "HTTP/1.1 200") {
		c.t.Fatalf("CONNECT got %q", head)
	}
	must(io.WriteString(conn, "ping"))(c.t)
	readUntil("ping")
}

// TestOnDemand checks that a proxy loads only the ports that it calls, that receipts complete, that changes reach
// loaded and withheld ports, and that a first call needs no server, even after a restart.
func TestOnDemand(t *testing.T) {
	t.Run("separate routes", func(t *testing.T) { testOnDemand(t, "") })
	t.Run("shared routes", func(t *testing.T) { testOnDemand(t, similarServices(12)) })
}

// similarServices returns a spec that lets shop/web call n more services like shop/api.
func similarServices(n int) (text string) {
	api := strings.SplitAfter(fmt.Sprintf(onDemandSpec, "127.0.0.1:1", "127.0.0.1:2"), "---\n")[1]
	for i := range n {
		rename := strings.NewReplacer("api}", fmt.Sprint("a", i, "}"), "[api]", fmt.Sprint("[a", i, "]"))
		text += rename.Replace(api+fmt.Sprintf(onDemandGrant, "a, b, c, d, raw")) + "---\n"
	}
	return text
}

func testOnDemand(t *testing.T, others string) {
	t.Parallel()
	c := cluster{mesh.New(t, mesh.Config{})}
	echo := c.NewHandler(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		_, _ = w.Write(body)
	})
	workloads := others + fmt.Sprintf(onDemandSpec, echo, c.NewTCPApp())
	c.Apply(workloads + fmt.Sprintf(onDemandGrant, "a, b, c, raw"))
	cfg := withEnvoy(t, c.config(t, "shop/web"))
	cfg.Preload = 0
	web := demandingCaller{start(t, cfg), t}
	web.waitListening()
	id := web.waitServing(t).Instance
	api := c.Run("shop/api") // its endpoints arrive while its clusters are withheld
	grant := func(ports string) {
		t.Helper()
		revision := c.Apply(workloads + fmt.Sprintf(onDemandGrant, ports)).Revision
		mesh.Until(t, "both proxies have the grant", func() bool {
			return c.Proxy(id).EnforcedRevision >= revision && c.Proxy(api.ID).AckedRevision >= revision
		})
	}
	grant("a, b, raw")
	web.expectLoaded("")
	web.expect("a", http.StatusOK)
	web.expect("c", http.StatusForbidden)
	web.expectLoaded("a")

	grant("b, c, raw")
	web.expect("a", http.StatusForbidden)
	grant("a, b, c, d, raw")
	web.expect("a", http.StatusOK)
	web.expectTunnel()
	web.expectLoaded("a raw")

	servedFrom := func(source string) {
		t.Helper()
		mesh.Until(t, "the configuration comes from the "+source, func() bool {
			s := must(agent.ReadStatus(cfg.DataDir, time.Now()))(t)
			return s.Configuration != nil && s.Configuration.Source == source
		})
	}
	c.Servers[0].Stop()
	servedFrom("store")
	web.expect("b", http.StatusOK)
	web.expectLoaded("a b raw")

	web.stop()
	web.running = start(t, cfg)
	web.waitListening()
	web.expectLoaded("")
	web.expect("c", http.StatusOK)

	c.Servers[0].Start()
	servedFrom("server")
	grant("b, c, d")
	web.expect("d", http.StatusOK)
	web.expect("c", http.StatusOK)
	web.expect("a", http.StatusForbidden)
	web.expectLoaded("c d")
}

// TestOnDemandWhy checks that a diagnosis loads a port that the workload has not called, and finds it healthy.
func TestOnDemandWhy(t *testing.T) {
	t.Parallel()
	c := cluster{mesh.New(t, mesh.Config{})}
	c.Apply(fmt.Sprintf(callSpec, c.NewApp()) + callGrant)
	start(t, withEnvoy(t, c.config(t, "shop/orders")))
	cfg := withEnvoy(t, c.config(t, "shop/web"))
	cfg.Preload = 0
	web := demandingCaller{start(t, cfg), t}
	web.waitListening()
	loaded := func() bool { return strings.Contains(web.clusters(), "svc/shop/orders/http::") }
	if loaded() {
		t.Fatal("Envoy has loaded a port that nobody has called")
	}
	c.Until("why loads the port and finds no problem", func() bool {
		resp, err := c.Admin().Why(t.Context(), &ztv1.WhyRequest{Caller: "shop/web", Request: "GET orders /orders/7"})
		if mesh.Retryable(err) {
			return false
		}
		check(t, err)
		return resp.Ok && loaded() && !slices.ContainsFunc(resp.Checks, func(k *ztv1.WayCheck) bool {
			return k.State != "ok" && !strings.Contains(k.Message, "no call has reached")
		})
	})
}

// TestPreload checks that a proxy loads ports in advance until it has too many, and that a first call may have a body
// that exceeds Envoy's buffers.
func TestPreload(t *testing.T) {
	t.Parallel()
	c := cluster{mesh.New(t, mesh.Config{})}
	count := c.NewHandler(func(w http.ResponseWriter, r *http.Request) {
		n, _ := io.Copy(io.Discard, r.Body)
		_, _ = fmt.Fprint(w, n)
	})
	workloads := fmt.Sprintf(onDemandSpec, count, c.NewTCPApp())
	c.Apply(workloads)
	api := c.Run("shop/api")
	cfg := withEnvoy(t, c.config(t, "shop/web"))
	cfg.Preload = 2
	web := demandingCaller{start(t, cfg), t}
	web.waitListening()
	id := web.waitServing(t).Instance
	for _, ports := range []string{"a, b", "a, b, c, d"} {
		revision := c.Apply(workloads + fmt.Sprintf(onDemandGrant, ports)).Revision
		mesh.Until(t, "both proxies have the grant", func() bool {
			return c.Proxy(id).EnforcedRevision >= revision && c.Proxy(api.ID).AckedRevision >= revision
		})
		web.expectLoaded("a b")
	}
	const large = 8 << 20
	conn := must(web.dial())(t)
	defer conn.Close()
	request := fmt.Sprintf("POST / HTTP/1.1\r\nHost: c.api.shop.mesh\r\nContent-Length: %d\r\n\r\n%s", large, strings.Repeat("x", large))
	if got := must(mesh.Exchange(conn, request))(t); got.Status != http.StatusOK || got.Body != fmt.Sprint(large) {
		t.Errorf("got %+v, want a response for %d bytes", got, large)
	}
	web.expectLoaded("a b c")
}

// TestTemporaryGrants checks that a proxy with few ports loads those of a temporary Grant on demand, also without a
// server, and that Envoy replaces no cluster when a permanent Grant takes over.
func TestTemporaryGrants(t *testing.T) {
	t.Parallel()
	c := cluster{mesh.New(t, mesh.Config{})}
	echo := c.NewHandler(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		_, _ = w.Write(body)
	})
	workloads := fmt.Sprintf(onDemandSpec, echo, c.NewTCPApp())
	temporary := strings.NewReplacer("web-calls-api", `open, labels: {ztmesh.dev/temporary: "true"}`, "workloads: [web]", "anyWorkload: true").
		Replace(fmt.Sprintf(onDemandGrant, "a, b, c, d, raw")) + "---\n"
	c.Apply(workloads + temporary + fmt.Sprintf(onDemandGrant, "a"))
	c.Run("shop/api")
	cfg := withEnvoy(t, c.config(t, "shop/web"))
	web := demandingCaller{start(t, cfg), t}
	web.waitListening()
	id := web.waitServing(t).Instance
	apply := func(grants string) {
		t.Helper()
		revision := c.Apply(workloads + grants).Revision
		mesh.Until(t, "the caller enforces the grants", func() bool { return c.Proxy(id).EnforcedRevision >= revision })
	}
	web.expectLoaded("a")
	web.expect("d", http.StatusOK)
	apply(temporary + fmt.Sprintf(onDemandGrant, "a, c"))
	web.expectLoaded("a c d")
	apply(temporary + fmt.Sprintf(onDemandGrant, "a"))

	c.Servers[0].Stop()
	web.stop()
	web.running = start(t, cfg)
	web.waitListening()
	web.expectLoaded("a")
	web.expect("b", http.StatusOK)
	web.expectTunnel()
	web.expectLoaded("a b raw")

	c.Servers[0].Start()
	apply(fmt.Sprintf(onDemandGrant, "a, b, c, raw"))
	web.expectLoaded("a b c raw")
	web.expect("b", http.StatusOK)
	web.expect("d", http.StatusForbidden)
	stats := must(envoy.NewAdmin(filepath.Join(cfg.DataDir, "envoy-admin.sock")).Get(t.Context(), "/stats?filter=^cluster_manager"))(t)
	for _, want := range []string{"cluster_modified: 0\n", "cluster_removed: 0\n"} {
		if !strings.Contains(stats, want) {
			t.Errorf("after the temporary Grant was replaced, Envoy's statistics lack %q:\n%s", want, stats)
		}
	}
}
