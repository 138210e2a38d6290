package serve

import (
	"maps"
	"sync"
	"testing"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/internal/zttest/adsclient"
	"github.com/ztmesh/ztmesh/xds"
)

func TestFirstFetch(t *testing.T) {
	s := newServer(t)
	s.connectedClient("web-1").expectNothing()
	got := s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 1 })
	if got.SentRevision != 1 || len(got.Nacks) != 0 || got.AckedAt.IsZero() || got.Since.IsZero() {
		t.Errorf("status %+v", got)
	}
	if n := s.count("zt_serve_pushes_total", "extension"); n != 2 {
		t.Errorf("%v pushes of extensions, want 2", n)
	}
}

// TestWaitsForConfiguration checks that a proxy without a configuration waits, and then receives the complete
// configuration.
func TestWaitsForConfiguration(t *testing.T) {
	s := newServer(t)
	c := s.connect("web-1")
	c.subscribe(xds.ClusterType)
	c.subscribe(xds.EndpointType, "svc/a")
	c.subscribe(xds.ListenerType)
	c.subscribe(xds.RuntimeType, xds.GatesName)
	c.subscribe(xds.SecretType, xds.SVIDSecret)
	s.await("web-1")
	s.SetSecrets("web-1", []*xds.Resource{res(xds.SecretType, xds.SVIDSecret, "k1")})
	c.accept(xds.SecretType, "+zt/svid@k1")
	c.expectNothing() // nothing else is sent until the configuration is complete
	if got := s.status("web-1", func(testStatus) bool { return true }); got.SentRevision != 0 || got.AckedRevision != 0 {
		t.Errorf("status before any configuration: %+v", got)
	}
	s.SetGates("web-1", res(xds.RuntimeType, xds.GatesName, "g1"))
	c.accept(xds.RuntimeType, "+zt/gates@g1")
	s.SetResources(7, map[string]*xds.Resources{"web-1": target("cluster svc/a@1", "listener out/http@1")})
	cds := c.recvAny(xds.ClusterType, xds.EndpointType)
	c.must(c.Ack(cds[xds.EndpointType])) // empty: the cluster has no endpoints
	c.must(c.Ack(cds[xds.ClusterType]))
	c.accept(xds.ListenerType, "+out/http@1")
	s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 7 })
}

// recvAny receives one response of each type, in any order.
func (c *client) recvAny(types ...string) map[string]*discoveryv3.DeltaDiscoveryResponse {
	c.t.Helper()
	got := map[string]*discoveryv3.DeltaDiscoveryResponse{}
	for range types {
		m, err := c.Recv()
		c.must(err)
		got[m.GetTypeUrl()] = m
	}
	for _, typeURL := range types {
		if got[typeURL] == nil {
			c.t.Fatalf("no response of type %s", typeLabel(typeURL))
		}
	}
	return got
}

// TestEndpointsWaitForTheFirstCall checks that a new server sends no endpoints until SetEndpoints is called.
// Otherwise proxies would drop all of their existing endpoints.
func TestEndpointsWaitForTheFirstCall(t *testing.T) {
	f := New(Config{})
	s := &stream{fleet: f, proxy: &proxy{}}
	v := &proxyConfig{resources: base()}
	if s.desired(xds.EndpointType, v).configured {
		t.Error("endpoints are sent before the server knows any")
	}
	f.SetEndpoints(nil)
	d := s.desired(xds.EndpointType, v)
	if !d.configured || d.get("svc/a") == nil {
		t.Error("endpoints are not sent although the server knows them")
	}
	if d.get("svc/other") != nil {
		t.Error("the proxy gets endpoints for a cluster that it does not have")
	}
}

// TestReconnect checks that a proxy that reconnects with current versions receives nothing and counts as up
// to date. A proxy that missed a change must receive only that change. It verifies property P3 in
// docs/development/testing.md.
func TestReconnect(t *testing.T) {
	s := newServer(t)
	first := s.connectedClient("web-1")
	s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 1 })
	versions := map[string]map[string]string{}
	for _, typeURL := range []string{xds.ClusterType, xds.EndpointType, xds.ListenerType, xds.RouteType, xds.ExtensionType} {
		versions[typeURL] = first.Versions(typeURL)
	}
	resume := func(s *server) *client {
		c := s.connect("web-1")
		c.must(c.Resume(xds.ClusterType, versions[xds.ClusterType]))
		c.must(c.Resume(xds.EndpointType, versions[xds.EndpointType], "svc/a"))
		c.must(c.Resume(xds.ListenerType, versions[xds.ListenerType]))
		c.must(c.Resume(xds.RouteType, versions[xds.RouteType], "out/http"))
		c.must(c.Resume(xds.ExtensionType, versions[xds.ExtensionType], "gate/http", "policy/http"))
		s.await("web-1")
		s.SetSecrets("web-1", []*xds.Resource{})
		s.SetEndpoints(map[string]*xds.Assignment{"svc/a": xds.UniformAssignment(res(xds.EndpointType, "svc/a", "e1"))})
		return c
	}

	other := newServer(t)
	c := resume(other)
	other.SetResources(1, map[string]*xds.Resources{"web-1": base()})
	c.expectNothing()
	other.status("web-1", func(p testStatus) bool { return p.AckedRevision == 1 && p.SentRevision == 1 })
	if n := other.count("zt_serve_pushes_total", "") - other.count("zt_serve_pushes_total", "secret"); n != 0 {
		t.Errorf("%v pushes to a proxy that has everything", n)
	}

	third := newServer(t)
	c = resume(third)
	third.SetResources(2, map[string]*xds.Resources{"web-1": without(with("extension policy/http@2"), xds.ListenerType, "in/http")})
	got := c.recvAny(xds.ExtensionType, xds.ListenerType)
	for typeURL, want := range map[string]string{xds.ExtensionType: "+policy/http@2", xds.ListenerType: "-in/http"} {
		if content := adsclient.Format(got[typeURL]); content != want {
			t.Errorf("%s: %q, want %q", typeLabel(typeURL), content, want)
		}
		c.must(c.Ack(got[typeURL]))
	}
	third.status("web-1", func(p testStatus) bool { return p.AckedRevision == 2 })
	c.expectNothing()
}

func TestUnsubscribe(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("web-1")
	c.unsubscribe(xds.ExtensionType, "policy/http")
	c.expectNothing()
	s.SetResources(2, map[string]*xds.Resources{"web-1": with("extension policy/http@2", "extension gate/http@2")})
	c.accept(xds.ExtensionType, "+gate/http@2")
	c.expectNothing()
	// If the client subscribes again, it receives the resource again, regardless of which version it had.
	c.subscribe(xds.ExtensionType, "policy/http")
	c.accept(xds.ExtensionType, "+policy/http@2")
	c.subscribe(xds.ExtensionType, "policy/http")
	c.accept(xds.ExtensionType, "+policy/http@2")
	c.expectNothing()
}

// TestUnknownName checks that a name that does not exist or that belongs to another proxy is reported as
// removed exactly once. If a resource with that name is later set for the proxy, it must be sent.
func TestUnknownName(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("web-1")
	c.subscribe(xds.ExtensionType, "policy/other")
	c.accept(xds.ExtensionType, "-policy/other")
	s.SetResources(2, map[string]*xds.Resources{"web-1": with("extension policy/http@2")})
	c.accept(xds.ExtensionType, "+policy/http@2")
	c.expectNothing()
	if n := s.count("zt_serve_foreign_names_total", "extension"); n != 1 {
		t.Errorf("%v foreign names counted, want 1", n)
	}
	s.SetResources(3, map[string]*xds.Resources{"web-1": with("extension policy/http@2", "extension policy/other@1")})
	c.accept(xds.ExtensionType, "+policy/other@1")
	s.SetResources(4, map[string]*xds.Resources{"web-1": with("extension policy/http@2")})
	c.accept(xds.ExtensionType, "-policy/other")
	c.expectNothing()
	if n := s.count("zt_serve_foreign_names_total", "extension"); n != 1 {
		t.Errorf("%v foreign names counted after a removal, want 1", n)
	}
	c.subscribe(xds.EndpointType, "svc/other")
	c.accept(xds.EndpointType, "-svc/other")
}

// TestNothingChanged checks that a revision that does not affect a proxy sends nothing and counts as ACKed
// immediately.
func TestNothingChanged(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("web-1")
	s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 1 })
	for i, change := range []map[string]*xds.Resources{
		{"web-1": base()}, nil, {"other-1": base()},
	} {
		revision := uint64(i + 2)
		s.SetResources(revision, change)
		if got := s.Status(); len(got) != 1 || got[0].AckedRevision != revision || got[0].SentRevision != revision {
			t.Errorf("revision %d: status %+v", revision, got)
		}
	}
	s.SetEndpoints(map[string]*xds.Assignment{"svc/a": xds.UniformAssignment(res(xds.EndpointType, "svc/a", "e1")), "svc/b": xds.UniformAssignment(res(xds.EndpointType, "svc/b", "e1"))})
	before := s.count("zt_serve_pushes_total", "")
	c.expectNothing()
	if n := s.count("zt_serve_pushes_total", "") - before; n != 1 {
		t.Errorf("%v responses, want only the one that expectNothing causes", n)
	}
}

func TestEndpointsChange(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("web-1")
	s.SetEndpoints(map[string]*xds.Assignment{"svc/a": xds.UniformAssignment(res(xds.EndpointType, "svc/a", "e2")), "svc/b": xds.UniformAssignment(res(xds.EndpointType, "svc/b", "e2"))})
	c.accept(xds.EndpointType, "+svc/a@e2")
	c.expectNothing()
	s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 1 })
	s.SetEndpoints(map[string]*xds.Assignment{"svc/a": nil})
	empty := xds.Endpoints("svc/a", nil).Version
	c.accept(xds.EndpointType, "+svc/a@"+empty)
	c.expectNothing()
}

// TestManyProxies checks that each of several instances receives only its own resources.
func TestManyProxies(t *testing.T) {
	s := newServer(t)
	var all sync.WaitGroup
	names := []string{"web-1", "web-2", "web-3"}
	clients := map[string]*client{}
	for _, name := range names {
		clients[name] = s.connectedClient(name)
	}
	policy := map[string]*xds.Resources{}
	for _, name := range names {
		policy[name] = with("extension policy/http@" + name)
	}
	s.SetResources(2, policy)
	for name, c := range clients {
		all.Go(func() {
			m, err := c.Recv()
			if err != nil || adsclient.Format(m) != "+policy/http@"+name || c.Ack(m) != nil {
				t.Errorf("%s: received %v, %v", name, m, err)
			}
		})
	}
	all.Wait()
	for name := range maps.Keys(clients) {
		s.status(name, func(p testStatus) bool { return p.AckedRevision == 2 })
	}
	if diff := cmp.Diff(names, s.Connected()); diff != "" {
		t.Error(diff)
	}
}
