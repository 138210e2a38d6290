//go:build linux

package agent_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/fakedns"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// publicZone resolves the names below public.example to one address, and no other names.
type publicZone string

func (z publicZone) LookupNetIP(_ context.Context, _, host string) ([]netip.Addr, error) {
	if !strings.HasSuffix(host, ".public.example.") {
		return nil, errors.New("no such host")
	}
	return []netip.Addr{netip.MustParseAddr(string(z))}, nil
}

// regions is a mesh whose servers, caller and gateway have different DNS servers. An external server runs in each region,
// and responds with the region's name.
type regions struct {
	cluster
	t          *testing.T
	port       int
	at         map[string]string // the address of each region
	services   map[string]string // the fields of each service, apart from its port and TLS settings
	allowed    []string          // the regions that the Exceptions list
	web        agent.Config
	webDNS     *fakedns.Server
	gatewayDNS *fakedns.Server
}

func newRegions(t *testing.T) *regions {
	r := &regions{t: t, port: 18080, at: map[string]string{}, allowed: []string{"central", "east", "west"}, webDNS: fakedns.New(t), gatewayDNS: fakedns.New(t)}
	for _, region := range r.allowed {
		address, release, err := mesh.ClaimLoopback()
		check(t, err)
		t.Cleanup(release)
		l := must(net.Listen("tcp", net.JoinHostPort(address, fmt.Sprint(r.port))))(t)
		server := &http.Server{ReadHeaderTimeout: 10 * time.Minute, Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, region) })}
		t.Cleanup(func() { server.Close() })
		go server.Serve(l)
		r.at[region] = address
	}
	r.cluster = cluster{mesh.New(t, mesh.Config{Tune: func(cfg *controlplane.Config) {
		cfg.Resolution = controlplane.Resolution{Resolver: publicZone(r.at["central"]), OnAgents: true}
	}})}
	return r
}

// point makes a DNS server resolve hosts to a region, with a TTL of one second.
func (r *regions) point(server *fakedns.Server, region string, hosts ...string) {
	for _, host := range hosts {
		server.Set(host, fakedns.Name{Addresses: []string{r.at[region]}, TTL: 1})
	}
}

// apply applies the services, and waits until the proxies enforce them.
func (r *regions) apply(more string) {
	r.t.Helper()
	var spec strings.Builder
	add := func(kind, name, format string, args ...any) {
		fmt.Fprintf(&spec, "---\napiVersion: ztmesh.dev/v1alpha1\nkind: %s\nmetadata: {namespace: shop, name: %s}\nspec: {%s}\n", kind, name, fmt.Sprintf(format, args...))
	}
	spec.WriteString("apiVersion: ztmesh.dev/v1alpha1\nkind: Mesh\nmetadata: {namespace: mesh, name: mesh}\nspec: {trustDomain: shop.example}\n")
	add("Workload", "web", "tcpCalls: [{service: db, localPort: 16000}]")
	add("EdgeGateway", "out", "egress: {}")
	var peers []string
	for _, region := range r.allowed {
		peers = append(peers, r.at[region]+"/32")
	}
	const exception = "subject: %s, owner: o, reason: r, until: 2040-01-01T00:00:00Z, finding: %s"
	for name, fields := range r.services {
		add("Service", name, "external: {%s, port: %d, tls: {disabled: true}}", fields, r.port)
		add("Grant", name, "from: {workloads: [web]}, to: {services: [%s]}", name)
		add("Exception", name+"-plain", exception, name, "plaintext-egress")
		add("Exception", name, exception+", peers: [%s]", name, "reserved-address", strings.Join(peers, ", "))
	}
	apply := r.Apply
	if more != "" {
		add("Block", "block", "%s", more)
		apply = r.Submit // the next probe tests the receipt, so the mesh must not settle
	}
	r.wantEnforced(r.t, apply(spec.String()).Revision)
}

// call returns the region that a request for a host reaches, or the status of another response.
func (r *regions) call(host string) string {
	conn, err := net.Dial("tcp", net.JoinHostPort(r.web.EgressAddress, "15001"))
	if err != nil {
		return err.Error()
	}
	defer conn.Close()
	return regionOn(conn, host)
}

func regionOn(conn net.Conn, host string) string {
	_ = conn.SetDeadline(time.Now().Add(mesh.Patience))
	a, err := mesh.Exchange(conn, mesh.Request("GET", host, "/"))
	if err != nil {
		return err.Error()
	} else if a.Status != http.StatusOK {
		return fmt.Sprint(a.Status)
	}
	return a.Body
}

// expect checks the next call to a host, and await waits for a result.
func (r *regions) expect(what, host, want string) {
	r.t.Helper()
	if got := r.call(host); got != want {
		r.t.Errorf("%s: a call to %s got %q, want %q", what, host, got, want)
	}
}

func (r *regions) await(what, host, want string) {
	r.t.Helper()
	poll.Wait(r.t, mesh.Patience, what, poll.Equal(want, func() string { return r.call(host) }))
}

// awaitUnresolved waits until the status lists exactly the given hosts.
func (r *regions) awaitUnresolved(want string) {
	r.t.Helper()
	poll.Wait(r.t, mesh.Patience, "the status lists the unresolved hosts", poll.Equal(want, func() string {
		var hosts []string
		for _, u := range must(r.Admin().GetStatus(r.t.Context(), &ztv1.GetStatusRequest{}))(r.t).Unresolved {
			hosts = append(hosts, u.Host)
		}
		return strings.Join(hosts, " ")
	}))
}

// awaitWhy waits until the diagnosis of a call to a service has a verdict and contains a text.
func (r *regions) awaitWhy(service string, ok bool, text string) {
	r.t.Helper()
	poll.Wait(r.t, mesh.Patience, "why reports "+text, func() error {
		resp, err := r.Admin().Why(r.t.Context(), &ztv1.WhyRequest{Caller: "shop/web", Request: "GET " + service + " /"})
		if err != nil || resp.Ok != ok || !slices.ContainsFunc(resp.Checks, func(k *ztv1.WayCheck) bool { return strings.Contains(k.Message, text) }) {
			return fmt.Errorf("got %v, %v", resp.GetChecks(), err)
		}
		return nil
	})
}

// TestHostsResolveWhereCallsLeave follows the exact hosts of external services through changes of DNS and the spec, and
// through restarts.
func TestHostsResolveWhereCallsLeave(t *testing.T) {
	t.Parallel()
	const api, db, private, behind, added = "api.public.example", "db.public.example", "api.private.example", "via.private.example", "new.public.example"
	r := newRegions(t)
	r.services = map[string]string{
		"api": "hosts: [" + api + "]", "db": "hosts: [" + db + "], protocol: tcp", "private": "hosts: [" + private + "]",
		"behind": "hosts: [" + behind + "], via: out", "typo": "hosts: [typo.example]", "remote": "hosts: [remote.public.example]",
	}
	r.point(r.webDNS, "east", api, db, private, behind, added)
	r.point(r.gatewayDNS, "west", behind)
	r.apply("")
	gateway := withEnvoy(t, r.config(t, "shop/out"))
	r.web = adopting(t, r.config(t, "shop/web"))
	gateway.DialDNS, r.web.DialDNS = r.gatewayDNS.Dial, r.webDNS.Dial
	start(t, gateway)
	web := start(t, r.web).waitReady(t)

	r.await("a regional name", api, "east")
	r.await("a private name", private, "east")
	r.await("a name that only the servers resolve", "remote.public.example", "central")
	r.await("a name behind a gateway", behind, "west")
	r.awaitUnresolved("typo.example")
	r.awaitWhy("private", true, private+" at "+r.at["east"]+" from the machine's DNS servers")
	r.awaitWhy("behind", true, behind+" at "+r.at["west"])
	r.awaitWhy("remote", true, "from the control plane (local lookup: no such host)")
	r.awaitWhy("typo", false, "of shop/web cannot resolve it either: no such host")
	poll.Wait(t, mesh.Patience, "the agent's status lists the hosts", func() error { // it has none while Envoy reconnects
		hosts := web.waitServing(t).ExternalHosts
		if len(hosts) != 5 || hosts[0].Host != api || hosts[0].Summary() != r.at["east"]+" from the machine's DNS servers" {
			return fmt.Errorf("got %+v, want five hosts, starting with %s in the east", hosts, api)
		}
		return nil
	})

	session := must(net.Dial("tcp", net.JoinHostPort(r.web.EgressAddress, "16000")))(t)
	defer session.Close()
	if got := regionOn(session, db); got != "east" {
		t.Fatalf("a TCP connection got %q, want east", got)
	}
	r.point(r.webDNS, "west", api, db)
	r.await("requests follow a failover", api, "west")
	poll.Wait(t, mesh.Patience, "connections follow a failover", poll.Equal("west", func() string {
		conn := must(net.Dial("tcp", net.JoinHostPort(r.web.EgressAddress, "16000")))(t)
		defer conn.Close()
		return regionOn(conn, db)
	}))
	if got := regionOn(session, db); got != "east" {
		t.Errorf("the open TCP connection got %q after the failover, want east", got)
	}

	r.allowed = []string{"central", "east"}
	r.apply("")
	r.await("without the Exception", api, "central")
	r.allowed = []string{"central", "east", "west"}
	r.services["added"] = "hosts: [" + added + "]"
	r.apply("")
	r.await("with the Exception", api, "west")
	r.await("a new grant", added, "east")

	r.webDNS.Set(api, fakedns.Name{})
	r.webDNS.Set(private, fakedns.Name{Silent: true})
	r.await("the local lookup fails", api, "central")
	r.webDNS.Set("silent.public.example", fakedns.Name{Silent: true})
	r.services["silent"] = "hosts: [silent.public.example]"
	r.apply("workloads: [web], services: [added], until: 2040-01-01T00:00:00Z, reason: r")
	r.expect("a Block while DNS is silent", added, "403")
	r.await("a new host while DNS is silent", "silent.public.example", "central")

	web.detach(t)
	r.web.Envoy.Concurrency++
	web = start(t, r.web).waitReady(t)
	r.expect("during an upgrade of Envoy", private, "east")
	r.Until("the old Envoy drains", func() bool { s := web.waitServing(t).Envoy; return s != nil && s.Draining != nil })
	r.point(r.webDNS, "west", api)
	r.await("the new Envoy follows DNS", api, "west")
	r.apply("")
	if got := regionOn(session, db); got != "east" {
		t.Errorf("the old Envoy's TCP connection got %q, want east", got)
	}
	session.Close()

	// The next agent has neither a server nor a response for the private name.
	r.Servers[0].Stop()
	web.detach(t)
	r.point(r.webDNS, "east", api)
	web = start(t, r.web).waitReady(t)
	r.await("an adopted Envoy follows DNS", api, "east")
	r.expect("an adopted Envoy keeps a private name", private, "east")
	web.stop()
	start(t, r.web).waitReady(t)
	r.expect("a new Envoy with the stored configuration", private, "east")
	r.Servers[0].Start()
	r.apply("workloads: [web], services: [remote], until: 2040-01-01T00:00:00Z, reason: r")
	r.expect("after the server has returned", added, "east")
}

// losableZone is a publicZone that the server with the data directory in lostBy lacks.
type losableZone struct {
	dir    string
	lostBy *atomic.Value
}

func (z losableZone) LookupNetIP(ctx context.Context, network, host string) ([]netip.Addr, error) {
	if z.lostBy.Load() == z.dir {
		return nil, errors.New("no such host")
	}
	return publicZone("192.0.2.1").LookupNetIP(ctx, network, host)
}

// TestOneServerLacksZone checks that a server does not report a host that an instance gets from another server.
func TestOneServerLacksZone(t *testing.T) {
	t.Parallel()
	var lostBy atomic.Value
	c := cluster{mesh.New(t, mesh.Config{Servers: 2, Tune: func(cfg *controlplane.Config) {
		cfg.Resolution = controlplane.Resolution{Resolver: losableZone{cfg.DataDir, &lostBy}, Interval: 100 * time.Millisecond, OnAgents: true}
	}})}
	c.Submit(`{apiVersion: ztmesh.dev/v1alpha1, kind: Mesh, metadata: {namespace: mesh, name: mesh}, spec: {trustDomain: shop.example}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: web}, spec: {}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: stopped}, spec: {}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Service, metadata: {namespace: shop, name: api}, spec: {external: {hosts: [api.public.example], port: 443}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Service, metadata: {namespace: shop, name: idle}, spec: {external: {hosts: [api.public.example], port: 8443}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: api}, spec: {from: {workloads: [web]}, to: {services: [api]}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: idle}, spec: {from: {workloads: [stopped]}, to: {services: [idle]}}}`)
	web := withEnvoy(t, c.config(t, "shop/web"))
	web.DialDNS = fakedns.New(t).Dial
	start(t, web).waitReady(t)
	var other *mesh.Server
	c.Until("the proxy is connected", func() bool {
		p := c.Status()[0]
		other = c.Servers[slices.IndexFunc(c.Servers, func(s *mesh.Server) bool { return s.ID() != p.Server })]
		return p.Connected
	})
	lostBy.Store(other.Dir)
	poll.Wait(t, mesh.Patience, "the status lists only the service without a running caller", poll.Equal("Service shop/idle", func() (listed string) {
		for _, u := range must(other.Admin().GetStatus(t.Context(), &ztv1.GetStatusRequest{Stale: true}))(t).Unresolved { // not forwarded to the leader
			listed += strings.Join(u.NamedBy, ", ")
		}
		return listed
	}))
}

// TestWildcardReconnects checks that Envoy replaces a busy connection to a wildcard's host, without which requests would
// never reach a new address.
func TestWildcardReconnects(t *testing.T) {
	t.Parallel()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) { io.WriteString(w, "from "+req.RemoteAddr) }))
	defer server.Close()
	r := newRegions(t)
	r.port, r.at["east"] = server.Listener.Addr().(*net.TCPAddr).Port, "127.0.0.1" // Envoy resolves the names below localhost without a query
	r.services = map[string]string{"any": "hosts: ['*.any.localhost']", "db": "hosts: [db.public.example], protocol: tcp"}
	r.apply("")
	r.web = withEnvoy(t, r.config(t, "shop/web"))
	r.web.DialDNS = r.webDNS.Dial
	start(t, r.web).waitReady(t)
	var first string
	r.Until("a request uses a second connection", func() bool {
		got := r.call("a.any.localhost")
		if !strings.HasPrefix(got, "from ") {
			if first != "" {
				t.Fatalf("a request got %q, want the server's response", got)
			}
			return false
		}
		first = cmp.Or(first, got)
		return got != first
	})
}
