package serve

import (
	"testing"

	"github.com/ztmesh/ztmesh/xds"
)

// TestMakeBeforeBreak checks the order of updates. For a new destination, the cluster must be ACKed before
// the route is sent. For a removed destination, the route must be ACKed before the cluster is removed.
func TestMakeBeforeBreak(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("web-1")
	s.SetResources(2, map[string]*xds.Resources{"web-1": with("cluster svc/b@1", "route out/http@2", "listener out/http@2")})
	added := c.recv(xds.ClusterType, "+svc/b@1")
	c.expectNothing() // the cluster is still warming
	c.subscribe(xds.EndpointType, "svc/b")
	b := xds.Endpoints("svc/b", nil)
	c.accept(xds.EndpointType, "+svc/b@"+b.Version)
	c.expectNothing()
	c.must(c.Ack(added))
	for typeURL, m := range c.recvAny(xds.ListenerType, xds.RouteType) {
		c.must(c.Ack(m))
		for _, r := range m.GetResources() {
			if r.GetName() != "out/http" || r.GetVersion() != "2" || len(m.GetResources()) != 1 {
				t.Errorf("%s: %v", typeLabel(typeURL), m)
			}
		}
	}
	s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 2 })

	s.SetResources(3, map[string]*xds.Resources{"web-1": with("route out/http@3", "listener out/http@3")})
	m := c.recvAny(xds.ListenerType, xds.RouteType)
	c.expectNothing() // the listener and the route may still use the cluster
	c.must(c.Ack(m[xds.ListenerType]))
	c.expectNothing()
	if got := s.Status()[0]; got.AckedRevision != 2 || got.SentRevision != 2 {
		t.Errorf("revision 3 is not complete yet: %+v", got)
	}
	c.must(c.Ack(m[xds.RouteType]))
	c.accept(xds.ClusterType, "-svc/b")
	c.unsubscribe(xds.EndpointType, "svc/b")
	c.expectNothing()
	s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 3 })
}

// TestRemovedListenerGoesBeforeItsCluster checks that a cluster is removed only after the
// removal of its listener is ACKed.
func TestRemovedListenerGoesBeforeItsCluster(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("web-1")
	s.SetResources(2, map[string]*xds.Resources{"web-1": without(without(base(), xds.ListenerType, "in/http"), xds.ClusterType, "app/http")})
	gone := c.recv(xds.ListenerType, "-in/http")
	s.SetResources(3, map[string]*xds.Resources{"web-1": without(without(with("extension policy/http@3"), xds.ListenerType, "in/http"), xds.ClusterType, "app/http")})
	c.accept(xds.ExtensionType, "+policy/http@3")
	c.expectNothing()
	c.must(c.Ack(gone))
	removed := c.recv(xds.ClusterType, "-app/http")
	c.expectNothing()
	if got := s.Status()[0]; got.SentRevision != 3 || got.AckedRevision != 1 {
		t.Errorf("the removal is not ACKed yet: %+v", got)
	}
	c.must(c.Ack(removed))
	s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 3 })
}

// TestRefusedListenerKeepsItsClusters checks that a cluster is not removed while the client rejects the
// listener update that would stop using it.
func TestRefusedListenerKeepsItsClusters(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("web-1")
	s.SetResources(2, map[string]*xds.Resources{"web-1": without(with("listener out/http@2"), xds.ClusterType, "svc/a")})
	c.reject(xds.ListenerType, "+out/http@2", "no")
	c.expectNothing()
	s.SetResources(3, map[string]*xds.Resources{"web-1": without(with("listener out/http@3"), xds.ClusterType, "svc/a")})
	c.accept(xds.ListenerType, "+out/http@3")
	c.accept(xds.ClusterType, "-svc/a")
	c.expectNothing()
}

// TestEndpointsFollowTheirCluster checks that a changed cluster gets its endpoints again,
// because Envoy waits for them.
func TestEndpointsFollowTheirCluster(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("web-1")
	s.SetResources(2, map[string]*xds.Resources{"web-1": with("cluster svc/a@2")})
	cds := c.recv(xds.ClusterType, "+svc/a@2")
	c.accept(xds.EndpointType, "+svc/a@e1")
	c.must(c.Ack(cds))
	c.expectNothing()
	s.SetResources(3, map[string]*xds.Resources{"web-1": with("cluster svc/a@2", "cluster app/http@2")})
	c.accept(xds.ClusterType, "+app/http@2")
	c.expectNothing() // svc/a did not change
	s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 3 })
}

// TestNothingUrgentWaits checks that a cluster that never warms, and is therefore never ACKed, does not block
// updates to itself or to policies, gates, secrets or endpoints.
func TestNothingUrgentWaits(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("web-1")
	c.subscribe(xds.RuntimeType, xds.GatesName)
	s.SetResources(2, map[string]*xds.Resources{"web-1": with("cluster svc/a@2", "listener out/http@2")})
	stuck := c.recv(xds.ClusterType, "+svc/a@2")
	c.accept(xds.EndpointType, "+svc/a@e1")

	s.SetResources(3, map[string]*xds.Resources{"web-1": with("cluster svc/a@2", "listener out/http@2", "extension policy/http@3")})
	c.accept(xds.ExtensionType, "+policy/http@3")
	s.SetGates("web-1", res(xds.RuntimeType, xds.GatesName, "g1"))
	c.accept(xds.RuntimeType, "+zt/gates@g1")
	c.subscribe(xds.SecretType, xds.SVIDSecret)
	c.accept(xds.SecretType, "-zt/svid")
	s.SetSecrets("web-1", []*xds.Resource{res(xds.SecretType, xds.SVIDSecret, "k1")})
	c.accept(xds.SecretType, "+zt/svid@k1")
	s.SetEndpoints(map[string]*xds.Assignment{"svc/a": xds.UniformAssignment(res(xds.EndpointType, "svc/a", "e2"))})
	c.accept(xds.EndpointType, "+svc/a@e2")

	s.SetResources(4, map[string]*xds.Resources{"web-1": with("cluster svc/a@4", "listener out/http@2", "extension policy/http@3")})
	fixed := c.recv(xds.ClusterType, "+svc/a@4")
	c.accept(xds.EndpointType, "+svc/a@e2")
	c.must(c.Ack(stuck))
	c.expectNothing()
	c.must(c.Ack(fixed))
	c.accept(xds.ListenerType, "+out/http@2")
	s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 4 })
}

// TestCalledClusterIsSentFirst checks that a filter which calls a cluster is sent after the
// cluster and removed before it. Other policies do not wait.
func TestCalledClusterIsSentFirst(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("web-1")
	name := xds.AuthorizerName("shop/web", "http")
	c.subscribe(xds.ExtensionType, name)
	c.accept(xds.ExtensionType, "-"+name)
	s.SetResources(2, map[string]*xds.Resources{"web-1": with("extension " + name + "@pass")})
	c.accept(xds.ExtensionType, "+"+name+"@pass")

	s.SetResources(3, map[string]*xds.Resources{"web-1": with("extension "+name+"@asks", "cluster authz@1", "extension policy/http@3")})
	m := c.recvAny(xds.ExtensionType, xds.ClusterType)
	if got := m[xds.ExtensionType].GetResources()[0].GetName(); got != "policy/http" {
		t.Errorf("%s was sent before the cluster", got)
	}
	c.must(c.Ack(m[xds.ExtensionType]))
	c.expectNothing()
	c.must(c.Ack(m[xds.ClusterType]))
	c.accept(xds.ExtensionType, "+"+name+"@asks")
	s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 3 })

	s.SetResources(4, map[string]*xds.Resources{"web-1": with("extension "+name+"@pass", "extension policy/http@3")})
	passes := c.recv(xds.ExtensionType, "+"+name+"@pass")
	c.expectNothing()
	c.must(c.Ack(passes))
	c.accept(xds.ClusterType, "-authz")
	s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 4 })

	// A rejected cluster does not delay the filter, which denies requests instead.
	s.SetResources(5, map[string]*xds.Resources{"web-1": with("extension "+name+"@asks", "extension policy/http@3", "cluster authz@bad")})
	c.reject(xds.ClusterType, "+authz@bad", "no")
	c.accept(xds.ExtensionType, "+"+name+"@asks")
}

// TestRemovedPolicyIsSentFirst checks that the removal of a policy is sent before new policies
// and before the removal of the listener.
func TestRemovedPolicyIsSentFirst(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("web-1")
	s.SetResources(2, map[string]*xds.Resources{"web-1": without(with("extension gate/http@2"), xds.ExtensionType, "policy/http")})
	c.accept(xds.ExtensionType, "-policy/http")
	c.accept(xds.ExtensionType, "+gate/http@2")
	c.expectNothing()
	s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 2 })
}

// TestOnePolicyPerResponse checks that each response contains one policy. Different policies do not wait for
// each other's ACKs. Versions of the same policy do wait, so a slow proxy skips to the newest version.
func TestOnePolicyPerResponse(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("web-1")
	s.SetResources(2, map[string]*xds.Resources{"web-1": with("extension gate/http@2", "extension policy/http@2")})
	gate := c.recv(xds.ExtensionType, "+gate/http@2")
	policy := c.recv(xds.ExtensionType, "+policy/http@2")
	s.SetResources(3, map[string]*xds.Resources{"web-1": with("extension gate/http@2", "extension policy/http@3")})
	s.SetResources(4, map[string]*xds.Resources{"web-1": with("extension gate/http@2", "extension policy/http@4")})
	c.expectNothing()
	c.must(c.Ack(gate))
	c.expectNothing()
	c.must(c.Ack(policy))
	c.accept(xds.ExtensionType, "+policy/http@4")
	c.expectNothing()
	s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 4 })
}

// TestEmptyTarget checks that a proxy without clusters receives an empty response, because Envoy waits for a
// response at startup.
func TestEmptyTarget(t *testing.T) {
	s := newServer(t)
	c := s.connect("web-1")
	c.subscribe(xds.ClusterType)
	s.await("web-1")
	s.SetSecrets("web-1", []*xds.Resource{})
	s.SetResources(1, map[string]*xds.Resources{"web-1": target()})
	c.accept(xds.ClusterType, "nothing")
	c.subscribe(xds.ListenerType)
	c.accept(xds.ListenerType, "nothing")
	c.expectNothing()
	s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 1 })
}

// TestClusterChangesBeforeEndpointRequest covers a reconnecting proxy whose changed cluster is sent before the server has
// read the proxy's request for endpoints.
func TestClusterChangesBeforeEndpointRequest(t *testing.T) {
	before := newServer(t).connectedClient("web-1")
	s := newServer(t)
	c := s.connect("web-1")
	c.must(c.Resume(xds.ClusterType, before.Versions(xds.ClusterType)))
	s.await("web-1")
	s.SetSecrets("web-1", []*xds.Resource{})
	s.SetEndpoints(map[string]*xds.Assignment{"svc/a": xds.UniformAssignment(res(xds.EndpointType, "svc/a", "e1"))})
	s.SetResources(2, map[string]*xds.Resources{"web-1": with("cluster svc/a@2")})
	c.recv(xds.ClusterType, "+svc/a@2")

	c.must(c.Resume(xds.EndpointType, before.Versions(xds.EndpointType), "svc/a"))
	c.accept(xds.EndpointType, "+svc/a@e1")
	c.expectNothing()
}

// TestReconnectWhileWarming ends a real Envoy's stream between a changed cluster and that cluster's endpoints.
func TestReconnectWhileWarming(t *testing.T) {
	calling := func(m *mesh, callee string) *xds.Resources {
		const td = "spiffe://test/ns/shop/sa/"
		r, err := xds.Build(&xds.Config{
			TrustDomain: "test", Workload: "shop/web", ID: td + "web", MaxConnectionAge: patience,
			Destinations: []xds.Destination{{Service: "shop/orders", Port: "http", ID: td + callee, Protocol: xds.HTTP, Host: "orders.shop.mesh", PortNumber: 8443}},
		}, m.instance)
		if err != nil {
			t.Fatal(err)
		}
		return r
	}
	m := newMesh(t, func(m *mesh) *xds.Resources { return calling(m, "orders") })
	m.acked(1)
	home, _ := m.currentServer()
	serveEndpoints := func(on bool) {
		home.endpoints.mu.Lock()
		defer home.endpoints.mu.Unlock()
		home.endpoints.initialized = on
	}
	awaitWarming := func(want uint64) {
		if err := m.envoy.Await(m.ctx, func() bool { return m.stat("cluster_manager.warming_clusters") == want }); err != nil {
			t.Fatalf("waiting for %d warming clusters: %v", want, err)
		}
	}

	serveEndpoints(false)
	m.set(2, calling(m, "other"))
	awaitWarming(1)
	serveEndpoints(true)
	home.find(m.instance.ID).endStreams(errBehind)
	awaitWarming(0)
}
