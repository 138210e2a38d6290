package agent_test

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	"github.com/ztmesh/ztmesh/xds"
)

// proxyPort is the explicit proxy port of a caller.
type proxyPort string

// get sends a request, and returns the application's response or the proxy's status.
func (p proxyPort) get(host string, http2 bool) string {
	transport := &http.Transport{Protocols: &http.Protocols{}}
	transport.Protocols.SetHTTP1(!http2)
	transport.Protocols.SetUnencryptedHTTP2(http2)
	defer transport.CloseIdleConnections()
	req, _ := http.NewRequest(http.MethodGet, "http://"+string(p), nil)
	req.Host = host
	return outcomeOf(transport.RoundTrip(req))
}

func outcomeOf(resp *http.Response, err error) string {
	if err != nil {
		return err.Error()
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return fmt.Sprint(resp.StatusCode)
	}
	body, _ := io.ReadAll(resp.Body)
	return string(body)
}

// tunnel is like get, but sends the request through a tunnel. A TCP port echoes the request.
func (p proxyPort) tunnel(to, host string) string {
	conn, err := net.Dial("tcp", string(p))
	if err != nil {
		return err.Error()
	}
	defer conn.Close()
	conn.SetDeadline(time.Now().Add(time.Minute))
	fmt.Fprintf(conn, "CONNECT %s HTTP/1.1\r\nHost: %[1]s\r\n\r\n", to)
	r := bufio.NewReader(conn)
	if resp, err := http.ReadResponse(r, &http.Request{Method: http.MethodConnect}); err != nil || resp.StatusCode != http.StatusOK {
		return outcomeOf(resp, err)
	}
	fmt.Fprintf(conn, "GET / HTTP/1.1\r\nHost: %s\r\n\r\n", host)
	if start, _ := r.Peek(3); string(start) == "GET" {
		return "db"
	}
	return outcomeOf(http.ReadResponse(r, nil))
}

// TestProxyPortNumbers checks which port a URL selects on the explicit proxy port.
func TestProxyPortNumbers(t *testing.T) {
	t.Parallel()
	w := edgetest.New(t, edgetest.Config{Agent: func(c *agent.Config) { c.OnDemand = true }})
	port := func(name string, number int, protocol string) string {
		target := w.NewHandler(func(rw http.ResponseWriter, _ *http.Request) { io.WriteString(rw, name) })
		return fmt.Sprintf("{name: %s, port: %d, protocol: %s, target: %q}, ", name, number, protocol, target)
	}
	serves := "serves: [" + port("http", 8080, "http") + port("metrics", 9090, "http") + port("rpc", 9091, "http2") + port("admin", 9092, "http") +
		"{name: db, port: 5432, protocol: tcp, target: $ECHO}, {name: peers, port: 5433, protocol: tcp, target: $ECHO}]"
	w.Change(map[string]string{"Workload shop/api": "{aliases: [api.internal], " + serves + "}", "Workload shop/web": "{}", "Service shop/front": "{workloads: [api]}"})
	w.Callee, w.Gateways = w.Run("shop/api"), []*edgetest.Agent{w.Run("shop/web")} // Change waits for both
	proxy := proxyPort(fmt.Sprint(w.Gateways[0].Config.EgressAddress, ":", xds.EgressPort))

	// Each case has a host and the results of a request and of a tunnel. A lookalike declares the number 1100.
	check := func(when, ports string, cases ...string) {
		t.Helper()
		w.Change(map[string]string{"Grant mesh/web": "{from: {workloads: [shop/web]}, to: {namespaces: [shop], ports: [" + ports + "]}}"})
		for _, c := range cases {
			words := strings.Fields(c)
			host, bare := words[0], strings.Split(words[0], ":")[0]
			what := fmt.Sprintf("%s with HTTP/1.1, HTTP/2 and two tunnels (%s, ports %s)", host, when, ports)
			poll.Wait(t, time.Minute, what, poll.Equal(fmt.Sprint([]string{words[1], words[1], words[2], words[2]}), func() string {
				return fmt.Sprint([]string{proxy.get(host, false), proxy.get(host, true), proxy.tunnel(host, host), proxy.tunnel(host, bare)})
			}))
		}
	}
	checkAll := func(when string) {
		t.Helper()
		check(when, "http, metrics, rpc, db",
			"api.shop.mesh:80 http http", "api.shop.mesh:8080 http http", "api.shop.mesh:19090 http http", "api.shop.mesh:1100 http http", "api.shop.mesh:15001 http http",
			"api.shop.mesh:9090 metrics metrics", "API.shop.mesh.:9090 metrics metrics", "api.shop.mesh:9091 rpc rpc",
			"api:9090 metrics metrics", "api.shop:9090 metrics metrics", "api.internal:9090 metrics metrics", "front.shop.mesh:9090 metrics metrics",
			"metrics.api.shop.mesh:8080 metrics metrics", "http.api.shop.mesh:9090 http http", "http.api.shop.mesh:9092 http http",
			"api.shop.mesh:9092 403 403", "api.shop.mesh:5433 403 403", "api.shop.mesh:5432 400 db")
		if got := proxy.get("api.shop.mesh", false); got != "http" {
			t.Errorf("%s: calling the service without a number: got %q, want the port http", when, got)
		}
		withoutDefault := []string{"api.shop.mesh:9090 metrics metrics", "api:9090 metrics metrics", "api.internal:9090 metrics metrics", "api.shop.mesh:80 403 403", "api:8080 403 403"}
		check(when, "metrics", append(withoutDefault, "api:5432 403 403")...)
		check(when, "metrics, db", append(withoutDefault, "api:5432 400 db")...)
	}
	// With many services, the proxy shares its routes. How it does that depends on whether they have the same numbers.
	for _, mesh := range []struct {
		routing    string
		lookalikes int
		distinct   bool
	}{{"address", 0, false}, {"name", 0, false}, {"address", 60, false}, {"name", 60, true}} {
		documents := map[string]string{"Mesh mesh/mesh": "{trustDomain: shop.example, routing: " + mesh.routing + "}"}
		for i := range mesh.lookalikes {
			ports := serves
			if mesh.distinct {
				ports = strings.NewReplacer("port: 909", fmt.Sprint("port: 1", i+10), "port: 543", fmt.Sprint("port: 2", i+10)).Replace(serves)
			}
			documents[fmt.Sprint("Workload shop/b", i)] = "{" + ports + "}"
		}
		w.Change(documents)
		checkAll(fmt.Sprintf("%+v", mesh))
	}
}
