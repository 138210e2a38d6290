package agent_test

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// networkWorld is a mesh in which shop/web calls two instances of shop/orders in the network "site". All addresses are
// on loopback, so the tests show in other ways that calls pass the gateway.
type networkWorld struct {
	cluster
	t        *testing.T
	gateways [2]string // addresses
	hosts    [2]string
	reached  atomic.Int64 // the number of requests and connections that an application has received without a grant
	slow     chan struct{}
	apiPort  string // of the external service api
	shop     string // the documents of that namespace

	web     *running
	orders  [2]*running // the second has three times the weight of the first
	running [2]*running // the gateway's instances
}

const networkSpec = `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {tcpCalls: [{service: "orders:echo", localPort: 7001}, {service: "orders:greet", localPort: 7002}, {service: db, localPort: 7010}]}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: EdgeGateway, metadata: {namespace: shop, name: out}, spec: {egress: {}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Service, metadata: {namespace: shop, name: db}, spec: {external: {hosts: [localhost], port: %[5]s, protocol: tcp, tls: {passthrough: true}, via: out}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Service, metadata: {namespace: shop, name: api}, spec: {external: {hosts: [localhost], port: %[6]s, tls: {disabled: true}, via: out}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: outside}, spec: {from: {workloads: [web]}, to: {services: [db, api]}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Exception, metadata: {namespace: shop, name: db}, spec: {finding: reserved-address, subject: db, peers: [127.0.0.1/32], owner: shop, reason: test, until: "%[4]s"}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Exception, metadata: {namespace: shop, name: api}, spec: {finding: reserved-address, subject: api, peers: [127.0.0.1/32], owner: shop, reason: test, until: "%[4]s"}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Exception, metadata: {namespace: shop, name: plain}, spec: {finding: plaintext-egress, subject: api, owner: shop, reason: test, until: "%[4]s"}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: stranger}, spec: {}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec:
  addressCIDRs: [127.0.0.0/8]
  serves:
  - {name: http, port: 8080, protocol: http, target: "%[1]s"}
  - {name: sticky, port: 8081, protocol: http, target: "%[1]s", affinity: {cookie: session}}
  - {name: hashed, port: 8083, protocol: http, target: "%[1]s", affinity: {header: x-user}}
  - {name: local, port: 8082, protocol: http, target: "%[1]s"}
  - {name: echo, port: 7001, protocol: tcp, target: "%[2]s"}
  - {name: greet, port: 7002, protocol: tcp, target: "%[3]s", serverFirst: true}
  - {name: timed, port: 7003, protocol: tcp, target: "%[2]s"}
  - {name: taken, port: 7022, protocol: tcp, target: "%[2]s"}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web}
spec: {from: {workloads: [web]}, to: {services: [orders], ports: [http, sticky, echo, greet]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: neighbor}, spec: {}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: hashed}, spec: {from: {workloads: [web, neighbor]}, to: {services: [orders], ports: [hashed]}}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: nearby}
spec: {from: {workloads: [web]}, to: {services: [orders], ports: [local, timed]}, when: {sourceCIDRs: [127.0.0.0/8]}, until: "2099-01-01T00:00:00Z"}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: shop, name: http}
spec: {finding: plaintext, subject: "orders:http", peers: [127.0.0.0/8], owner: shop, reason: test, until: "%[4]s"}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: shop, name: greet}
spec: {finding: plaintext, subject: "orders:greet", peers: [127.0.0.0/8], owner: shop, reason: test, until: "%[4]s"}
`

func newNetworkWorld(t *testing.T) *networkWorld {
	w := &networkWorld{cluster: cluster{mesh.New(t, mesh.Config{})}, t: t, slow: make(chan struct{})}
	for i := range 2 {
		w.gateways[i], w.hosts[i] = w.Loopback(), w.Loopback()
	}
	app := w.NewHandler(func(out http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/slow" {
			out.(http.Flusher).Flush()
			<-w.slow
		} else if r.URL.Path == "/stolen" {
			w.reached.Add(1)
		}
		fmt.Fprint(out, regexp.MustCompile(`URI=[^;]*`).FindString(r.Header.Get("X-Forwarded-Client-Cert")))
	})
	greeter := w.listen("127.0.0.1:0", func(c net.Conn) { fmt.Fprintln(c, "hello") })
	_, w.apiPort, _ = strings.Cut(w.listen("127.0.0.1:0", func(c net.Conn) {
		_, _ = http.ReadRequest(bufio.NewReader(c))
		fmt.Fprint(c, "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")
	}), ":")
	_, dbPort, _ := strings.Cut(greeter, ":")
	w.shop = fmt.Sprintf(networkSpec, app, w.NewTCPApp(), greeter, time.Now().Add(time.Hour).UTC().Format(time.RFC3339), dbPort, w.apiPort)
	w.Apply(w.shop)
	w.Apply(w.meshWith(w.gatewayField()))
	return w
}

func (w *networkWorld) gatewayField() string {
	return fmt.Sprintf(`gateway: {addresses: ["%s:15443", "%s:15443"]}`, w.gateways[0], w.gateways[1])
}

func (w *networkWorld) meshWith(fields string) string {
	return fmt.Sprintf(`{apiVersion: ztmesh.dev/v1alpha1, kind: Mesh, metadata: {namespace: mesh, name: mesh},
  spec: {trustDomain: shop.example, networks: [{name: site, cidrs: [%s/32, %s/32], %s}]}}`, w.hosts[0], w.hosts[1], fields)
}

// listen serves a TCP port until the test ends, and returns its address.
func (w *networkWorld) listen(address string, serve func(net.Conn)) string {
	l := must(net.Listen("tcp", address))(w.t)
	w.t.Cleanup(func() { l.Close() })
	go func() {
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			go func() {
				defer conn.Close()
				serve(conn)
				_, _ = io.Copy(io.Discard, conn)
			}()
		}
	}()
	return l.Addr().String()
}

func (w *networkWorld) run(workload string, change func(*agent.Config)) *running {
	cfg := withEnvoy(w.t, w.config(w.t, workload))
	change(&cfg)
	r := start(w.t, cfg)
	r.waitServing(w.t)
	return r
}

// startAll starts the gateway, the instances of orders, which know only the gateway, and web. Another program has port 7022 on
// the first host.
func (w *networkWorld) startAll() {
	w.listen(w.hosts[0]+":7022", func(net.Conn) { w.reached.Add(1) })
	for i, address := range w.gateways {
		w.running[i] = w.run("mesh/site", func(c *agent.Config) { c.Address, c.DrainTimeout = address, mesh.Patience })
	}
	for i, address := range w.hosts {
		w.orders[i] = w.run("shop/orders", func(c *agent.Config) {
			c.Address, c.Servers, c.Weight = address, []string{w.gateways[i] + ":7401"}, uint32(100+200*i)
		})
	}
	w.web = w.run("shop/web", func(*agent.Config) {})
	w.until("a call passes the gateway", func() error {
		if _, _, err := w.get("http.orders.shop.mesh", "/", ""); err != nil {
			return err
		}
		return w.expectWhy("GET orders:http /", true, "calls to network site go through its gateway")
	})
}

func (w *networkWorld) until(what string, check func() error) {
	w.t.Helper()
	if err := poll.For(mesh.Patience, what, check); err != nil {
		w.t.Fatal(err)
	}
}

// send sends a request from web, and fails unless the status is 200.
func (w *networkWorld) send(ctx context.Context, method, host, path, cookie string) (*http.Response, error) {
	req, _ := http.NewRequestWithContext(ctx, method, "http://"+w.web.cfg.EgressAddress+":15001"+path, nil)
	req.Host, req.Close = host, true
	req.Header.Set("Cookie", cookie)
	resp, err := http.DefaultClient.Do(req)
	if err == nil && resp.StatusCode != http.StatusOK {
		defer resp.Body.Close()
		body, _ := io.ReadAll(resp.Body)
		return nil, fmt.Errorf("status %d: %s", resp.StatusCode, body)
	}
	return resp, err
}

// get returns the body of a response to web, and the cookie that it sets. It uses POST, which no proxy repeats.
func (w *networkWorld) get(host, path, cookie string) (body, setCookie string, err error) {
	resp, err := w.send(w.t.Context(), http.MethodPost, host, path, cookie)
	if err != nil {
		return "", "", err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	setCookie, _, _ = strings.Cut(resp.Header.Get("Set-Cookie"), ";")
	return string(text), setCookie, err
}

// exchange sends text on a connection, if there is any, and returns the first line of the response.
func exchange(conn net.Conn, text string) (string, error) {
	_ = conn.SetDeadline(time.Now().Add(mesh.Patience))
	if text != "" {
		fmt.Fprint(conn, text)
	}
	return bufio.NewReader(conn).ReadString('\n')
}

// connect opens a connection to one of web's local ports, and checks the first line.
func (w *networkWorld) connect(port, text, want string) (conn net.Conn) {
	w.t.Helper()
	w.until("a connection to port "+port, func() (err error) {
		if conn, err = net.Dial("tcp", w.web.cfg.EgressAddress+":"+port); err != nil {
			return err
		}
		w.t.Cleanup(func() { conn.Close() })
		if got, err := exchange(conn, text); got != want {
			return fmt.Errorf("got %q, %v; want %q", got, err, want)
		}
		return nil
	})
	return conn
}

func (w *networkWorld) expectWhy(request string, ok bool, want string) error {
	resp, err := w.Admin().Why(w.t.Context(), &ztv1.WhyRequest{Caller: "shop/web", Request: request, Namespace: "shop"})
	if err != nil || !ok && resp.Ok || !slices.ContainsFunc(resp.Checks, func(c *ztv1.WayCheck) bool {
		return strings.Contains(c.Message+"; "+c.Hint, want)
	}) {
		time.Sleep(200 * time.Millisecond) // stays below the rate limit
		return fmt.Errorf("why: %v, %v; want %q", resp, err, want)
	}
	return nil
}

// warnings returns the status warnings as text.
func (w *networkWorld) warnings() (out string) {
	for _, warning := range must(w.Admin().GetStatus(w.t.Context(), &ztv1.GetStatusRequest{}))(w.t).Warnings {
		out += warning.Code + ": " + warning.Message + "\n"
	}
	return out
}

func (w *networkWorld) expectWarning(pattern string) {
	w.t.Helper()
	w.until("a status warning", func() error {
		if got := w.warnings(); !regexp.MustCompile(pattern).MatchString(got) {
			return fmt.Errorf("got %q, want %s", got, pattern)
		}
		return nil
	})
}

func TestCallsAcrossNetworks(t *testing.T) {
	t.Parallel()
	w := newNetworkWorld(t)
	w.startAll()
	for _, step := range []func(){w.checkCalls, w.checkWeights, w.checkHeaderAffinity, w.checkNoOpenRelay, w.checkWarnings, w.checkEgress, w.checkDrain, w.checkBlocks, w.checkLostGateway} {
		if step(); t.Failed() {
			return
		}
	}
}

func (w *networkWorld) checkCalls() {
	for _, p := range w.instances("shop/orders") {
		if p.Network != "site" || !slices.Contains(w.hosts[:], p.Address) {
			w.t.Errorf("an instance of orders is at %s in network %q, want one of %v in site", p.Address, p.Network, w.hosts)
		}
	}
	if body, _, err := w.get("http.orders.shop.mesh", "/", ""); body != "URI=spiffe://shop.example/ns/shop/sa/web" {
		w.t.Errorf("the callee sees the caller %q (error %v), want shop/web", body, err)
	}
	w.connect("7001", "ping\n", "ping\n").Close()
	w.connect("7002", "", "hello\n").Close()

	// The caller chooses among the instances, and a session stays with its instance.
	cookies := map[string]bool{}
	w.until("sessions on both instances", func() error {
		_, cookie, err := w.get("sticky.orders.shop.mesh", "/", "")
		if cookies[cookie] = true; err != nil || len(cookies) < 2 {
			delete(cookies, "")
			return fmt.Errorf("cookies %v, error %v", cookies, err)
		}
		return nil
	})
	w.until("sessions stay", func() error { // an instance may still be waiting for its first health check
		for cookie := range cookies {
			for range 10 {
				if _, moved, err := w.get("sticky.orders.shop.mesh", "/", cookie); moved != "" || err != nil {
					return fmt.Errorf("the session %s moved to %q (error %v)", cookie, moved, err)
				}
			}
		}
		return nil
	})
}

// tunnel opens a connection to the gateway with a workload's certificate, or without one.
func (w *networkWorld) tunnel(workload, name string) net.Conn {
	config := &tls.Config{ServerName: name, InsecureSkipVerify: true}
	if workload != "" {
		config.Certificates = []tls.Certificate{*w.Certificate("spiffe://shop.example/ns/" + strings.Replace(workload, "/", "/sa/", 1))}
	}
	conn := tls.Client(must(net.Dial("tcp", w.gateways[0]+":15443"))(w.t), config)
	w.t.Cleanup(func() { conn.Close() })
	return conn
}

// inner starts the TLS connection to the callee inside a tunnel.
func (w *networkWorld) inner(tunnel net.Conn, workload, serverName string) net.Conn {
	certificate := w.Certificate("spiffe://shop.example/ns/" + strings.Replace(workload, "/", "/sa/", 1))
	return tls.Client(tunnel, &tls.Config{ServerName: serverName, InsecureSkipVerify: true, Certificates: []tls.Certificate{*certificate}})
}

func (w *networkWorld) checkNoOpenRelay() {
	const marked = "orders.shop.mesh.zt--remote.mesh"
	request := func(port, path string) string {
		return "GET " + path + " HTTP/1.1\r\nHost: " + port + ".orders.shop.mesh\r\n\r\n"
	}
	first := w.instances("shop/orders")[slices.IndexFunc(w.instances("shop/orders"), func(p *ztv1.Proxy) bool { return p.Address == w.hosts[0] })]
	name := func(port uint32) string { return xds.TunnelName("site", first.Instance, port, false) }
	call := func(outer, inner, name string) net.Conn { return w.inner(w.tunnel(outer, name), inner, marked) }
	direct := func(port string) net.Conn {
		return w.inner(must(net.Dial("tcp", w.hosts[0]+":"+port))(w.t), "shop/web", "orders.shop.mesh")
	}

	// These calls show that the attempts below fail for the intended reason.
	for what, c := range map[string]struct {
		conn       func() net.Conn
		send, want string
	}{
		"a tunnel":                {func() net.Conn { return call("shop/web", "shop/web", name(8080)) }, request("http", "/"), "HTTP/1.1 200 OK\r\n"},
		"plaintext from a host":   {func() net.Conn { return must(net.Dial("tcp", w.hosts[0]+":8080"))(w.t) }, request("http", "/"), "HTTP/1.1 200 OK\r\n"},
		"sourceCIDRs from a host": {func() net.Conn { return direct("8082") }, request("local", "/"), "HTTP/1.1 200 OK\r\n"},
		"TCP from a host":         {func() net.Conn { return direct("7003") }, "ping\n", "ping\n"},
		"sourceCIDRs with the name of an egress tunnel": {func() net.Conn {
			return w.inner(must(net.Dial("tcp", w.hosts[0]+":8082"))(w.t), "shop/web", "tunnel.api.shop.443.example.com")
		}, request("local", "/stolen"), "HTTP/1.1 403 Forbidden\r\n"},
		"sourceCIDRs in a tunnel": {func() net.Conn { return call("shop/web", "shop/web", name(8082)) }, request("local", "/stolen"), "HTTP/1.1 403 Forbidden\r\n"},
	} {
		w.until(what, func() error {
			conn := c.conn()
			defer conn.Close()
			if got, err := exchange(conn, c.send); got != c.want {
				return fmt.Errorf("got %q, %v; want %q", got, err, c.want)
			}
			return nil
		})
	}

	stolen := request("http", "/stolen")
	var attempts sync.WaitGroup
	for what, c := range map[string]struct {
		conn net.Conn
		send string
	}{
		"plaintext from the gateway's host": {must((&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(w.gateways[0])}}).Dial("tcp", w.hosts[0]+":7002"))(w.t), "hello\n"},
		"an egress name for a workload":     {w.inner(w.tunnel("shop/web", name(8082)), "shop/web", "tunnel.api.shop.443.example.com"), request("local", "/stolen")},
		"a newline before the mark":         {w.inner(w.tunnel("shop/web", name(8082)), "shop/web", "x\n"+marked), request("local", "/stolen")},
		"invalid UTF-8 before the mark":     {w.inner(w.tunnel("shop/web", name(8082)), "shop/web", "x\xff"+marked), request("local", "/stolen")},
		"no certificate":                    {call("", "shop/web", name(8080)), stolen},
		"an undeclared identity":            {call("shop/nobody", "shop/web", name(8080)), stolen},
		"the gateway's identity":            {call("mesh/site", "mesh/site", name(8080)), stolen},
		"no grant":                          {call("shop/stranger", "shop/stranger", name(8080)), stolen},
		"a forged call by the gateway":      {call("shop/web", "mesh/site", name(8080)), stolen},
		"plaintext under an Exception":      {w.tunnel("shop/stranger", name(8080)), stolen},
		"plaintext to a greeting server":    {w.tunnel("shop/stranger", name(7002)), "hello\n"},
		"other TLS to a greeting server":    {w.inner(w.tunnel("shop/stranger", name(7002)), "shop/stranger", "db.example"), "hello\n"},
		"sourceCIDRs without the mark":      {w.inner(w.tunnel("shop/web", name(8082)), "shop/web", "orders.shop.mesh"), request("local", "/stolen")},
		"sourceCIDRs on a TCP port":         {call("shop/web", "shop/web", name(7003)), "ping\n"},
		"the name of an egress gateway":     {w.inner(w.tunnel("shop/web", "e"+name(8082)[1:]), "shop/web", "orders.shop.mesh"), request("local", "/stolen")},
		"a port of another program":         {call("shop/web", "shop/web", name(7022)), stolen},
		"an undeclared port":                {call("shop/web", "shop/web", name(22)), stolen},
		"the gateway's own port":            {call("shop/web", "shop/web", xds.TunnelName("site", w.instances("mesh/site")[0].Instance, 15443, false)), stolen},
		"an instance in another network":    {call("shop/web", "shop/web", xds.TunnelName("site", w.instances("shop/web")[0].Instance, 15001, false)), stolen},
		"an address as the name":            {call("shop/web", "shop/web", w.hosts[0]+":7022"), stolen},
		"no name":                           {call("shop/web", "shop/web", ""), stolen},
	} {
		attempts.Go(func() {
			defer c.conn.Close()
			if got, err := exchange(c.conn, c.send); err == nil {
				w.t.Errorf("%s: got the response %q, want a closed connection", what, got)
			}
		})
	}
	attempts.Wait()
	if n := w.reached.Load(); n > 0 {
		w.t.Errorf("%d of the attempts reached an application", n)
	}
}

func (w *networkWorld) checkWarnings() {
	w.expectWarning(`network-unreachable: Grant shop/nearby allows calls to port local of shop/orders, but shop/web .* sourceCIDRs`)
	w.until("why names sourceCIDRs", func() error {
		return w.expectWhy("GET orders:local /", false, "match no call that arrives through a network gateway")
	})

	// A plan warns about a new Grant for a caller whose proxy cannot use gateways.
	old := w.Enrol("shop/stranger").Launch() // the mesh never settles, because one proxy rejects the port "taken"
	grant := `{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: new}, spec: {from: {workloads: [stranger]}, to: {services: [orders], ports: [http]}}}`
	plan := func(text string) string {
		req := &ztv1.ApplyRequest{Files: []*ztv1.File{{Name: "new.yaml", Content: []byte(text)}}, Merge: true, DryRun: true}
		return fmt.Sprint(must(w.Admin().Apply(w.t.Context(), req))(w.t).Warnings)
	}
	if got := plan(grant); !strings.Contains(got, "ZT3025") || !strings.Contains(got, "too old to use the gateway of network site") || strings.Contains(got, "nearby") {
		w.t.Errorf("the plan for a Grant to %s has the warnings %s, want one about its old proxy", old.Workload, got)
	}
	if got := plan(w.meshWith("routed: true, reachableFrom: [site]")); !strings.Contains(got, "network default has no route to network site, which has no gateway") {
		w.t.Errorf("the plan that removes the gateway has the warnings %s, want one about the missing route", got)
	}
	const withoutNetworks = "{apiVersion: ztmesh.dev/v1alpha1, kind: Mesh, metadata: {namespace: mesh, name: mesh}, spec: {trustDomain: shop.example}}"
	for text, warns := range map[string]bool{
		w.meshWith("routed: true"): true, withoutNetworks: true, strings.Replace(withoutNetworks, "example", "example, networks: [{name: other, clusters: [east]}]", 1): true,
		w.meshWith("routed: true, reachableFrom: [default]"): false, w.meshWith("routed: true, " + w.gatewayField()): false,
	} {
		if got := plan(text); strings.Contains(got, "shop/web may lose the route to its instances, because the calls would no longer go through the gateway of network site") != warns {
			w.t.Errorf("the plan for %s has the warnings %s, want a warning about the gateway: %t", text, got, warns)
		}
	}
}

// checkEgress sends requests and connections to external services through an egress gateway in the site.
func (w *networkWorld) checkEgress() {
	w.run("shop/out", func(c *agent.Config) {
		c.Address, c.Servers = w.hosts[1], []string{w.gateways[1] + ":7401"}
	})
	w.connect("7010", "ping\n", "hello\n").Close()
	w.until("a request passes both gateways", func() error {
		_, _, err := w.get("localhost:"+w.apiPort, "/", "")
		return err
	})
}

// checkDrain stops one instance of the gateway under load, and starts it again.
func (w *networkWorld) checkDrain() {
	var slow []*http.Response
	for range 4 {
		slow = append(slow, must(w.send(w.t.Context(), http.MethodPost, "http.orders.shop.mesh", "/slow", ""))(w.t))
	}
	_, cookie, _ := w.get("sticky.orders.shop.mesh", "/", "")
	load := zttest.StartCalls(w.t.Context(), 2, 5*time.Millisecond, func(context.Context) error {
		if _, moved, err := w.get("sticky.orders.shop.mesh", "/", cookie); err != nil || moved != "" {
			return fmt.Errorf("the session moved to %q (error %v)", moved, err)
		}
		_, _, err := w.get("http.orders.shop.mesh", "/", "")
		return err
	})
	for i, gateway := range w.running {
		go gateway.stop()
		w.Until("the gateway drains", func() bool { return len(gateway.lines("draining: open tunnels may finish")) > 0 })
		if i == 0 {
			close(w.slow)
			for _, resp := range slow {
				if body, err := io.ReadAll(resp.Body); err != nil || len(body) == 0 {
					w.t.Errorf("a request that was open during the drain ended with %q, %v", body, err)
				}
				resp.Body.Close()
			}
		}
		<-gateway.ended
		if lines := gateway.lines("not finished in time, and closed"); len(lines) > 0 {
			w.t.Error("the callers did not leave the gateway during its drain")
		}
		w.running[i] = start(w.t, gateway.cfg)
		<-w.running[i].agent.Ready()
		w.Until("the gateway is in service again", func() bool {
			return !slices.ContainsFunc(w.instances("mesh/site"), func(p *ztv1.Proxy) bool { return p.Withdrawn || !p.Connected })
		})
	}
	if passed, err := load.Stop(); err != nil || passed == 0 {
		w.t.Errorf("%d rounds of requests passed during the drains, and others failed: %v", passed, err)
	}
}

func (w *networkWorld) block(namespace, workload string) (unblock func()) {
	must(w.Admin().Block(w.t.Context(), &ztv1.BlockRequest{Namespace: namespace, Name: "stop", Block: &ztv1.Block{Workloads: []string{workload}, Reason: "test"}}))(w.t)
	return func() {
		must(w.Admin().Unblock(w.t.Context(), &ztv1.UnblockRequest{Namespace: namespace, Name: "stop"}))(w.t)
	}
}

// isRelayed reports whether the last connection of an instance of orders to the servers goes through the gateway.
func (w *networkWorld) isRelayed() bool {
	lines := w.orders[1].lines("connected to a server")
	return strings.HasSuffix(lines[len(lines)-1].Server, ":7401")
}

func (w *networkWorld) checkBlocks() {
	conn := w.connect("7001", "ping\n", "ping\n")
	unblock := w.block("shop", "web")
	w.Until("the Block ends the connection", func() bool {
		_, err := exchange(conn, "ping\n")
		return err != nil
	})
	unblock()

	// A Block of all workloads at one service leaves the gateway running.
	narrow := &ztv1.Block{TrustDomains: []string{"shop.example"}, Services: []string{"shop/api"}, Reason: "test"}
	must(w.Admin().Block(w.t.Context(), &ztv1.BlockRequest{Namespace: "mesh", Name: "one", Block: narrow}))(w.t)
	if got := w.warnings(); strings.Contains(got, "is blocked") {
		w.t.Errorf("a Block for one service has blocked the gateway: %s", got)
	}
	w.connect("7001", "ping\n", "ping\n").Close()

	w.Until("an agent's stream passes the gateway", w.isRelayed)
	unblock = w.block("mesh", "mesh/site")
	w.Until("the stream leaves the blocked gateway", func() bool { return !w.isRelayed() })
	w.expectWarning("the gateway of network site is blocked")
	w.Until("the blocked gateway refuses tunnels", func() bool {
		name := xds.TunnelName("site", w.instances("shop/orders")[0].Instance, 7001, false)
		conn := w.inner(w.tunnel("shop/web", name), "shop/web", "orders.shop.mesh.zt--remote.mesh")
		defer conn.Close()
		_, err := exchange(conn, "ping\n")
		return err != nil
	})
	unblock()
	w.until("calls pass the gateway again", func() error { return w.expectWhy("GET orders:http /", true, "go through its gateway") })
}

// checkLostGateway also shows that the calls depend on the gateway.
func (w *networkWorld) checkLostGateway() {
	for _, gateway := range w.running {
		gateway.agent.Detach()
		<-gateway.ended
	}
	w.Until("calls fail", func() bool {
		_, _, err := w.get("http.orders.shop.mesh", "/", "")
		return err != nil
	})
	w.until("check names the gateway", func() error {
		resp, err := w.Admin().Check(w.t.Context(), &ztv1.CheckRequest{})
		if text := fmt.Sprint(resp); !strings.Contains(text, "need the gateway of network site") {
			time.Sleep(200 * time.Millisecond) // stays below the rate limit
			return fmt.Errorf("got %s, %v", text, err)
		}
		return nil
	})
	w.expectWarning("gateway-down: the gateway of network site has no connected instance")
	w.until("why names the gateway", func() error {
		return w.expectWhy("GET orders:http /", false, "ztctl token create --workload mesh/site")
	})

	// The agents fall back to a direct connection, and stay in their network.
	w.Until("the instances of orders are connected", func() bool {
		return !slices.ContainsFunc(w.instances("shop/orders"), func(p *ztv1.Proxy) bool { return !p.Connected || p.Network != "site" })
	})
	w.Until("an agent connects directly", func() bool { return !w.isRelayed() })
	for _, gateway := range w.running {
		gateway.cfg.DrainTimeout = 0
		start(w.t, gateway.cfg)
	}
	w.Until("an agent returns to the gateway", w.isRelayed)
}
