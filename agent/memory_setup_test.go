//go:build linux

package agent_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"golang.org/x/net/http2"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/net/tunnelconn"
	"github.com/ztmesh/ztmesh/internal/wire/heaplimit"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/loadgen"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	"github.com/ztmesh/ztmesh/xds"
)

// slowWorld has one application behind an HTTP/1.1, an HTTP/2 and a TCP port. A gateway and the workload wiki/web may call
// all of them.
type slowWorld struct {
	*edgetest.World
	app    *loadgen.Staller
	caller *edgetest.Agent
}

// newSlowWorld limits the heaps of the given workloads' proxies. The other proxies have plenty of memory.
func newSlowWorld(t *testing.T, maxHeap uint64, limited ...string) *slowWorld {
	t.Helper()
	w := &slowWorld{app: &loadgen.Staller{}}
	w.World = edgetest.New(t, edgetest.Config{
		App: w.app.ServeHTTP,
		Agent: func(c *agent.Config) {
			c.Envoy.MaxHeap, c.MetricsListen = 2<<30, c.Address+":9102"
			if slices.Contains(limited, c.Workload) {
				c.Envoy.MaxHeap = maxHeap
			}
		},
		Documents: map[string]string{
			"Workload " + edgetest.Workload: "{serves: [{name: http, port: 8080, protocol: http, target: $APP}, " +
				"{name: h2, port: 8081, protocol: http2, target: $APP}, {name: db, port: 5432, protocol: tcp, target: $APP}]}",
			"Workload wiki/web":   "{tcpCalls: [{service: 'wiki:db', localPort: 15432}]}",
			"EdgeRoute wiki/wiki": "{gateways: [edge/public], hosts: [wiki.corp.example], rules: [{to: [{service: wiki, port: http}]}]}",
			"Grant wiki/staff":    "{from: {gateways: [edge/public], anonymous: true}, to: {services: [wiki], ports: [http, db]}}",
			"Grant wiki/web":      "{from: {workloads: [web]}, to: {services: [wiki], ports: [http, h2, db]}}",
		},
	})
	w.caller = w.Run("wiki/web")
	w.Start(1)
	return w
}

// slowPath is one way for a client to reach the application.
type slowPath struct {
	name, origin string
	client       *http.Client
}

func (w *slowWorld) paths() []slowPath {
	over := func(h2 bool, dial func(context.Context) (net.Conn, error)) *http.Client {
		transport := &http.Transport{
			Protocols:   &http.Protocols{},
			DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) { return dial(ctx) },
		}
		transport.Protocols.SetHTTP1(!h2)
		transport.Protocols.SetUnencryptedHTTP2(h2)
		return &http.Client{Transport: transport}
	}
	sidecar := func(port string) func(context.Context) (net.Conn, error) {
		return func(ctx context.Context) (net.Conn, error) {
			return (&net.Dialer{}).DialContext(ctx, "tcp", net.JoinHostPort(w.caller.Config.EgressAddress, port))
		}
	}
	return []slowPath{
		{"sidecars, HTTP1", "http://wiki.wiki.mesh", over(false, sidecar("15001"))},
		{"sidecars, HTTP2 client and application", "http://h2.wiki.wiki.mesh", over(true, sidecar("15001"))},
		{"sidecars, TCP", "http://db", over(false, sidecar("15432"))},
		{"gateway, HTTP1", edgetest.WikiURL, w.PooledClient(false)},
		{"gateway, HTTP2", edgetest.WikiURL, w.PooledClient(true)},
		{"tunnel", "http://db", over(false, w.dialTunnel)},
	}
}

// tunnel is a net.Conn whose data passes through a tunnel.
type tunnel struct {
	net.Conn
	stream *tunnelconn.Conn
}

func (c tunnel) Read(b []byte) (int, error)  { return c.stream.Read(b) }
func (c tunnel) Write(b []byte) (int, error) { return c.stream.Write(b) }
func (c tunnel) Close() error                { return c.stream.Close() }

func (w *slowWorld) dialTunnel(ctx context.Context) (net.Conn, error) {
	config := w.ClientTLS()
	config.ServerName, config.NextProtos = "login.corp.example", []string{"h2"}
	conn, err := (&tls.Dialer{Config: config}).DialContext(ctx, "tcp", w.Gateways[0].Config.Address+":"+edgetest.Port)
	if err != nil {
		return nil, err
	}
	stream, err := tunnelconn.Open(ctx, conn, "wiki.wiki.mesh:5432", nil)
	return tunnel{conn, stream}, err
}

func (p slowPath) await(t *testing.T) {
	t.Helper()
	t.Cleanup(p.client.CloseIdleConnections)
	poll.Wait(t, mesh.Patience, "the path to work", func() error { return loadgen.Echo(t.Context(), p.client, p.origin) })
}

func (p slowPath) checkOthers(t *testing.T, beside string) {
	t.Helper()
	for range 5 {
		if err := loadgen.Echo(t.Context(), p.client, p.origin); err != nil {
			t.Fatalf("a small request beside %s failed: %v", beside, err)
		}
	}
}

// TestSlowClients checks that stalled transfers delay no other request, and that they can continue.
func TestSlowClients(t *testing.T) {
	t.Parallel()
	const stalled = 7 // enough to fill a window of 24 MiB at a gateway
	w := newSlowWorld(t, 0)
	for _, p := range w.paths() {
		t.Run(p.name, func(t *testing.T) {
			p.await(t)
			downloads := w.app.Downloads(t, p.client, p.origin, stalled)
			w.app.Uploads(t, p.client, p.origin, stalled)
			p.checkOthers(t, "stalled transfers")
			if downloads.Finish(t, 1) > 0 {
				t.Error("a paused download failed when it continued, want the whole body")
			}
		})
	}
}

// TestStalledTransfersFit checks how little memory a stalled download needs. The heap is a third of a default sidecar's.
func TestStalledTransfersFit(t *testing.T) {
	t.Parallel()
	for path, stalled := range map[int]int{0: 12, 2: 60} {
		w := newSlowWorld(t, 150<<20, "wiki/web", edgetest.Workload)
		p := w.paths()[path]
		t.Run(p.name, func(t *testing.T) {
			p.await(t)
			if failed := w.app.Downloads(t, p.client, p.origin, stalled).Finish(t, 12); failed > 0 {
				t.Errorf("%d of 12 downloads failed when they continued, want none", failed)
			}
			for _, a := range []*edgetest.Agent{w.caller, w.Callee} {
				if strings.Contains(a.Log.String(), "connections were reset") {
					t.Errorf("the agent of %s has reset some of %d stalled downloads, want none", a.Config.Workload, stalled)
				}
			}
		})
	}
}

// TestMemoryLimit stalls downloads that need more memory than the proxies have. The proxies must reset some of them,
// free the memory, and keep serving other requests.
func TestMemoryLimit(t *testing.T) {
	t.Parallel()
	const maxHeap, stalled = 96 << 20, 150
	w := newSlowWorld(t, maxHeap, "wiki/web", edgetest.Gateway, edgetest.Workload)
	proxies := []*edgetest.Agent{w.caller, w.Gateways[0], w.Callee}
	// The other requests need their own client, because a reset ends every stream of a stalled HTTP/2 connection.
	bystanders := w.paths()
	for i, p := range w.paths() {
		t.Run(p.name, func(t *testing.T) {
			p.await(t)
			before := shedBy(t, proxies...)
			downloads := w.app.Downloads(t, p.client, p.origin, stalled)
			w.Until("the metrics count the resets", func() bool { return shedBy(t, proxies...) > before })
			for _, a := range proxies {
				poll.Wait(t, mesh.Patience, "the heap of "+a.Config.Workload+" to shrink", func() error {
					if heap := metricOf(t, a, "zt_agent_envoy_memory_allocated_bytes"); heap > heaplimit.RejectWork*maxHeap {
						return fmt.Errorf("it has %.0f of %d bytes", heap, maxHeap)
					}
					return nil
				})
				if n := metricOf(t, a, "zt_agent_envoy_restarts_total"); n > 0 {
					t.Errorf("the Envoy of %s restarted %v times, want 0", a.Config.Workload, n)
				}
			}
			bystanders[i].await(t) // the metrics can be two seconds old
			bystanders[i].checkOthers(t, "more stalled downloads than fit into memory")
			downloads.Finish(t, 4) // a client must notice that its download was reset
		})
	}
}

// TestMemoryLimitResetsFew checks that one download too many does not make the client's proxy reset all of them.
func TestMemoryLimitResetsFew(t *testing.T) {
	t.Parallel()
	const fit, tooMany = 10, 30
	w := newSlowWorld(t, 128<<20, "wiki/web")
	p := w.paths()[0]
	p.await(t)
	w.app.Downloads(t, p.client, p.origin, fit)
	for n := fit; !strings.Contains(w.caller.Log.String(), "stalled connections were reset"); n++ {
		if n == tooMany {
			t.Fatalf("the agent has reset none of %d stalled downloads, want a reset", n)
		}
		w.app.Downloads(t, p.client, p.origin, 1)
	}
	p.checkOthers(t, "stalled downloads")
	if reset := shedBy(t, w.caller); reset < 1 || reset > fit {
		t.Errorf("the proxy has reset %v downloads, want 1 to %d", reset, fit)
	}
}

// TestCrowdedGateway fills a gateway's heap with idle connections from one address. Other clients must keep their
// connections, and must be able to open new ones.
func TestCrowdedGateway(t *testing.T) {
	t.Parallel()
	w := newSlowWorld(t, 64<<20, edgetest.Gateway)
	gateway, config := w.Gateways[0], w.ClientTLS()
	config.ServerName, config.NextProtos = "wiki.corp.example", []string{"h2"}
	w.paths()[3].await(t)
	bystander, err := w.dialTunnel(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer bystander.Close()
	flood := &tls.Dialer{Config: config, NetDialer: &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(w.caller.Config.Address)}}}
	w.Until("the agent resets connections", func() bool {
		var dials sync.WaitGroup // on a busy machine, consecutive handshakes would take too long
		for range 50 {
			dials.Go(func() {
				if conn, err := flood.DialContext(t.Context(), "tcp", gateway.Config.Address+":"+edgetest.Port); err == nil {
					t.Cleanup(func() { conn.Close() })
					io.WriteString(conn, http2.ClientPreface)
				}
			})
		}
		dials.Wait()
		return strings.Contains(gateway.Log.String(), "connections of the busiest addresses were reset")
	})
	w.paths()[3].await(t) // uses a new connection
	if _, err := envoy.NewAdmin(filepath.Join(gateway.Config.DataDir, "envoy-admin.sock")).Stat(t.Context(), xds.ConnectionPressure); err != nil {
		t.Errorf("reading the gauge for the connection limit: %v", err)
	}
	old := &http.Client{Transport: &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) { return bystander, nil }}}
	if err := loadgen.Echo(t.Context(), old, "http://db"); err != nil {
		t.Errorf("an idle tunnel of another address failed: %v", err)
	}
}

// TestOversizedRequestIsNotLogged checks that a request beyond maxBodyBytes leaves its query out of Envoy's log.
func TestOversizedRequestIsNotLogged(t *testing.T) {
	t.Parallel()
	w := newSlowWorld(t, 0)
	w.Change(map[string]string{"EdgeRoute wiki/wiki": "{gateways: [edge/public], hosts: [wiki.corp.example], rules: [{maxBodyBytes: 10, to: [{service: wiki, port: http}]}]}"})
	w.Until("the gateway rejects the request", func() bool {
		return w.Send(http.MethodPost, edgetest.WikiURL+"/upload?key=private", strings.Repeat("x", 11)).Status == http.StatusRequestEntityTooLarge
	})
	log := w.Gateways[0].Log
	w.Until("the access log has the request", func() bool { return strings.Contains(log.String(), "request_payload_too_large") })
	if strings.Contains(log.String(), "key=private") {
		t.Errorf("the gateway logged the query:\n%s", log)
	}
}

func shedBy(t *testing.T, proxies ...*edgetest.Agent) (resets float64) {
	t.Helper()
	for _, a := range proxies {
		resets += metricOf(t, a, "zt_agent_envoy_shed_streams_total") + metricOf(t, a, "zt_agent_envoy_shed_connections_total")
	}
	return resets
}

// metricOf returns a metric that has no labels other than the workload.
func metricOf(t *testing.T, a *edgetest.Agent, name string) float64 {
	t.Helper()
	resp, err := http.Get("http://" + a.Config.MetricsListen + "/metrics")
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	body, _ := io.ReadAll(resp.Body)
	m := regexp.MustCompile(`(?m)^` + name + `\S* (\S+)$`).FindSubmatch(body)
	if m == nil {
		t.Fatalf("the metrics of %s lack %s", a.Config.Workload, name)
	}
	value, _ := strconv.ParseFloat(string(m[1]), 64)
	return value
}
