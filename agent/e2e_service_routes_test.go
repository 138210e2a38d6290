package agent_test

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/cookiejar"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/xds"
)

// routedMesh has a caller without an agent, and the Service shop/orders with the workloads v1 and v2.
type routedMesh struct {
	*mesh.Mesh
	t    *testing.T
	docs zttest.Documents
	web  *mesh.Instance
}

// newRoutedMesh starts a routedMesh with a route. The applications respond with their workload's name, but /slow never responds,
// and every other request for /flaky fails.
func newRoutedMesh(t *testing.T, portFields, rules string) *routedMesh {
	m := &routedMesh{Mesh: mesh.New(t, mesh.Config{}), t: t, docs: zttest.Documents{
		"Workload shop/web": "{}", "Service shop/orders": "{workloads: [v1, v2]}", "Grant shop/orders": "{from: {workloads: [web]}, to: {services: [orders]}}",
	}}
	for _, name := range []string{"v1", "v2"} {
		var flaky atomic.Int32
		app := m.NewHandler(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/slow" {
				<-r.Context().Done()
			} else if r.URL.Path == "/flaky" && flaky.Add(1)%2 == 1 {
				w.WriteHeader(http.StatusServiceUnavailable)
			}
			_, _ = io.WriteString(w, name)
		})
		m.docs["Workload shop/"+name] = "{serves: [{name: http, port: 8080, target: " + app + ", " + portFields + "}]}"
	}
	m.route(rules)
	m.Run("shop/v1")
	m.Run("shop/v2")
	m.web = m.Run("shop/web")
	return m
}

func (m *routedMesh) route(rules string) {
	m.docs["ServiceRoute shop/orders"] = "{service: orders, rules: [" + rules + "]}"
	m.Apply(m.docs.YAML())
}

func (m *routedMesh) dial(context.Context, string, string) (net.Conn, error) {
	return net.DialTimeout("tcp", m.web.At(xds.EgressPort), mesh.Patience)
}

// client returns a client whose connections go to the caller's proxy.
func (m *routedMesh) client(http2 bool) *http.Client {
	transport := &http.Transport{DialContext: m.dial, Protocols: &http.Protocols{}}
	transport.Protocols.SetHTTP1(!http2)
	transport.Protocols.SetUnencryptedHTTP2(http2)
	m.t.Cleanup(transport.CloseIdleConnections)
	return &http.Client{Transport: transport, Timeout: mesh.Patience}
}

// ask returns the body and the x-rule header of a successful response, or else the status.
func (m *routedMesh) ask(client *http.Client, method, path, user string) string {
	m.t.Helper()
	req := must(http.NewRequest(method, "http://orders.shop.mesh"+path, nil))(m.t)
	req.Header.Set("X-User", cmp.Or(user, "nobody"))
	resp := must(client.Do(req))(m.t)
	defer resp.Body.Close()
	if body := must(io.ReadAll(resp.Body))(m.t); resp.StatusCode == http.StatusOK {
		return string(body) + resp.Header.Get("X-Rule")
	}
	return fmt.Sprint(resp.StatusCode)
}

func TestServiceRouteRules(t *testing.T) {
	for _, mode := range []string{"name", "address"} {
		t.Run(mode, func(t *testing.T) { testServiceRouteRules(t, mode) })
	}
}

func testServiceRouteRules(t *testing.T, mode string) {
	t.Parallel()
	m := newRoutedMesh(t, "protocol: http2", `
  {paths: [/new/**], to: [{service: v2}], responseHeaders: {set: {x-rule: +path}}},
  {methods: [DELETE], to: [{service: v2}]},
  {headers: {x-user: [anna]}, to: [{service: v2}]},
  {query: {beta: ['1']}, to: [{service: v2}]},
  {paths: [/slow], timeout: 0.05s},
  {paths: [/flaky], to: [{service: v2}], retry: {attempts: 1}},
  {paths: [/empty], to: [{service: orders, subset: none}]},
  {name: gone, paths: [/gone], to: [{status: 404}], retry: {}},
  {paths: [/shares], to: [{status: 500, weight: 2}, {service: v1}, {service: v2}]},
  {to: [{service: v1}]}`)
	m.Apply(zttest.Documents{"Mesh mesh/mesh": "{trustDomain: shop.example, routing: " + mode + "}"}.YAML())
	for _, client := range []*http.Client{m.client(false), m.client(true)} {
		for _, c := range []struct{ method, path, user, want string }{
			{"GET", "/", "", "v1"},
			{"GET", "/new/a", "", "v2+path"},
			{"DELETE", "/", "", "v2"},
			{"GET", "/", "anna", "v2"},
			{"GET", "/?beta=1", "", "v2"},
			{"GET", "/?beta=2", "", "v1"},
			{"GET", "/slow", "", "504"},
			{"GET", "/flaky", "", "v2"},
			{"GET", "/empty", "", "503"},
			{"GET", "/gone", "", "404"},
		} {
			if got := m.ask(client, c.method, c.path, c.user); got != c.want {
				t.Errorf("%+v: got %q", c, got)
			}
		}
	}
	counts, client := map[string]int{}, m.client(true)
	for range 400 {
		counts[m.ask(client, "GET", "/shares", "")]++
	}
	if len(counts) != 3 || counts["v1"] < 45 || counts["v2"] < 45 || counts["500"] < 140 { // six standard deviations
		t.Errorf("got the responses %v, want v1, v2 and 500 in the ratio 1:1:2", counts)
	}

	web := demandingCaller{start(t, withEnvoy(t, cluster{m.Mesh}.config(t, "shop/web"))), t} // tunnels need an agent
	web.waitListening()
	conn := must(web.dial())(t)
	defer conn.Close()
	must(io.WriteString(conn, "CONNECT orders.shop.mesh:8080 HTTP/1.1\r\nHost: orders.shop.mesh:8080\r\n\r\n"))(t)
	if resp := must(http.ReadResponse(bufio.NewReader(conn), &http.Request{Method: http.MethodConnect}))(t); resp.StatusCode != http.StatusOK {
		t.Fatalf("CONNECT got the status %d", resp.StatusCode)
	}
	for range 8 {
		if got := must(mesh.Exchange(conn, mesh.Request("GET", "orders.shop.mesh:8080", "/new/a")))(t); got.Body != "v2" {
			t.Fatalf("in a tunnel, got %+v, want a response from v2", got)
		}
	}
	if got := must(mesh.Exchange(conn, mesh.Request("GET", "orders.shop.mesh:8080", "/gone")))(t); got.Status != http.StatusNotFound {
		t.Errorf("in a tunnel, got %+v, want the status 404", got)
	}
	m.docs["Grant shop/orders"] = "{from: {workloads: [v1]}, to: {services: [orders]}}"
	m.Apply(m.docs.YAML())
	if got := m.ask(client, "GET", "/gone", ""); got != "403" {
		t.Errorf("without a grant, got %s, want 403", got)
	}
}

func TestRouteForGRPCMethod(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	m.Apply(zttest.Documents{
		"Workload shop/web": "{}", "Workload shop/orders": "{serves: [{name: grpc, port: 9090, protocol: grpc, target: " + m.NewGRPCApp() + "}]}",
		"Grant shop/orders":        "{from: {workloads: [web]}, to: {services: [orders]}}",
		"ServiceRoute shop/orders": "{service: orders, rules: [{paths: [/grpc.health.v1.Health/List], to: [{service: orders, subset: none}]}, {paths: [/a.B/C], to: [{status: 500}]}, {retry: {}, timeout: 30s}]}",
	}.YAML())
	m.Run("shop/orders")
	address := m.Run("shop/web").At(xds.EgressPort)
	conn := must(grpc.NewClient(address, grpc.WithAuthority("orders.shop.mesh:9090"), grpc.WithTransportCredentials(insecure.NewCredentials())))(t)
	defer conn.Close()
	client := healthv1.NewHealthClient(conn)
	must(client.Check(t.Context(), &healthv1.HealthCheckRequest{Service: "app"}))(t)
	if _, err := client.List(t.Context(), &healthv1.HealthListRequest{}); status.Code(err) != codes.Unavailable {
		t.Errorf("a call to an empty subset got %v, want the status Unavailable", err)
	}
	if err := conn.Invoke(t.Context(), "/a.B/C", &healthv1.HealthListRequest{}, &healthv1.HealthListResponse{}); status.Code(err) != codes.Unavailable {
		t.Errorf("a call to the status 500 got %v, want the status Unavailable", err)
	}
}

// TestSessionsStayInSplit checks that each session has one side of a split, and stays in a canary that grows.
func TestSessionsStayInSplit(t *testing.T) {
	weights := func(percent int) string {
		return fmt.Sprintf("{to: [{service: v1, weight: %d}, {service: v2, weight: %d}]}", 100-percent, percent)
	}
	for kind, value := range map[string]string{"header": "x-user", "cookie": "session", "caller": "true"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			m := newRoutedMesh(t, "protocol: http, affinity: {"+kind+": "+value+"}", weights(50))
			sides, clients := make([]string, 32), make([]*http.Client, 32)
			for i := range clients {
				clients[i] = m.client(false)
				clients[i].Jar = must(cookiejar.New(nil))(t)
				sides[i] = m.ask(clients[i], "GET", "/", fmt.Sprint("user", i))
			}
			if all := strings.Join(sides, ""); (strings.Contains(all, "v1") && strings.Contains(all, "v2")) == (kind == "caller") {
				t.Errorf("the sessions have the sides %v", sides)
			}
			for _, percent := range []int{50, 75} {
				m.route(weights(percent))
				for i, want := range sides {
					if got := m.ask(clients[i], "GET", "/", fmt.Sprint("user", i)); got != want && (percent == 50 || want == "v2") {
						t.Errorf("at %d%%, session %d moved from %s to %s", percent, i, want, got)
					}
				}
			}
		})
	}
}

// TestSubsetInOtherNetwork checks that a route selects instances that are behind a network's gateway.
func TestSubsetInOtherNetwork(t *testing.T) {
	t.Parallel()
	w := newNetworkWorld(t)
	w.running[0] = w.run("mesh/site", func(c *agent.Config) { c.Address = w.gateways[0] })
	w.running[1] = w.run("mesh/site", func(c *agent.Config) { c.Address = w.gateways[1] })
	for i, subset := range []string{"", "canary"} {
		w.orders[i] = w.run("shop/orders", func(c *agent.Config) {
			c.Address, c.Servers, c.Subset = w.hosts[i], []string{w.gateways[i] + ":7401"}, subset
		})
	}
	w.web = w.run("shop/web", func(*agent.Config) {})
	w.Apply(w.shop + "---\n" + zttest.Documents{
		"ServiceRoute shop/orders": "{service: orders, ports: [http], rules: [{headers: {x-user: [anna]}, to: [{service: orders, subset: canary}]}]}",
	}.YAML())
	for user, want := range map[string][2]uint64{"anna": {0, 10}, "bob": {10, 0}} {
		w.until("the route applies to "+user, func() error {
			if got, err := w.shares(w.web, "http", user, 10); err != nil || got != want {
				return fmt.Errorf("the instances received %v requests (error %v), want %v", got, err, want)
			}
			return nil
		})
	}
}
