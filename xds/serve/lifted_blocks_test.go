package serve

import (
	"testing"

	"github.com/ztmesh/ztmesh/xds"
)

// lifting returns the parts of a proxy whose filter for users has a lifted Block in one version, and lacks it in version "final".
func lifting(policy, kept string) Change {
	parts := blockParts("1", "1", policy, kept)
	parts.Lifts = map[string]*xds.Resource{"userblock/http": res(xds.ExtensionType, "userblock/http", "final")}
	return Change{Parts: parts}
}

// TestLiftWaitsForPolicy checks that a rejected policy keeps a lifted Block in place, but delays no new Block or other change.
func TestLiftWaitsForPolicy(t *testing.T) {
	s, c := newBlockClient(t)
	s.Apply("a", lifting("2", "1"))
	s.SetResources(2, nil)
	policy := c.recv(xds.ExtensionType, "+policy/http@2")
	c.expectNothing()
	c.must(c.Nack(policy, "no"))
	s.status("a", func(p testStatus) bool { return p.Rest != nil && p.Rest.Acked.Current })
	c.expectNothing()

	s.Apply("a", lifting("2", "more"))
	s.ExpectBlocks("a", 3)
	c.accept(xds.ExtensionType, "+userblock/http@more")
	if p := s.status("a", func(p testStatus) bool { return p.BlocksAcked == 3 }); p.AckedRevision != 1 || !s.Lifting("a") {
		t.Errorf("with a rejected policy, revision %d is ACKed, or the Block is lifted", p.AckedRevision)
	}

	s.Apply("a", lifting("3", "more"))
	c.accept(xds.ExtensionType, "+policy/http@3")
	c.accept(xds.ExtensionType, "+userblock/http@final")
	if s.status("a", func(p testStatus) bool { return p.Acked.Current }); s.Lifting("a") {
		t.Error("the fleet still reports a lifted Block")
	}
}

// TestLiftAtConnection checks the order for a proxy that connects with the Block, without it, or with no filters at all.
func TestLiftAtConnection(t *testing.T) {
	for name, test := range map[string]struct {
		has  map[string]string
		want []string
	}{
		"blocked":        {map[string]string{"policy/http": "1", "userblock/http": "kept"}, []string{"+policy/http@2", "+userblock/http@final"}},
		"already lifted": {map[string]string{"policy/http": "1", "userblock/http": "final"}, []string{"+policy/http@2"}},
		"same policy":    {map[string]string{"policy/http": "2", "userblock/http": "old"}, []string{"+userblock/http@final"}},
		"new process":    {nil, []string{"+policy/http@2", "+userblock/http@final"}},
	} {
		t.Run(name, func(t *testing.T) {
			s := newServer(t, func(c *Config) { c.Retain = true })
			s.Apply("a", lifting("2", "kept"))
			c := s.connect("a")
			c.must(c.Resume(xds.ExtensionType, test.has, "policy/http", "userblock/http"))
			for _, want := range test.want {
				m := c.recv(xds.ExtensionType, want)
				c.expectNothing()
				c.must(c.Ack(m))
			}
			c.expectNothing()
		})
	}
}

// TestTCPCallRemovedFirst checks that a blocked TCP call loses its listener while an earlier revision's cluster is warming.
func TestTCPCallRemovedFirst(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("a")
	s.SetResources(2, map[string]*xds.Resources{"a": with("listener out/tcp/5432@1")})
	c.accept(xds.ListenerType, "+out/tcp/5432@1")
	s.SetResources(3, map[string]*xds.Resources{"a": with("listener out/tcp/5432@1", "cluster svc/b@1", "listener in/http@2")})
	warming := c.recv(xds.ClusterType, "+svc/b@1")
	s.SetResources(4, map[string]*xds.Resources{"a": with("cluster svc/b@1", "listener in/http@2")})
	c.accept(xds.ListenerType, "-out/tcp/5432")
	c.must(c.Ack(warming))
	c.accept(xds.ListenerType, "+in/http@2")
}
