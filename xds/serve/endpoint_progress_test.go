package serve

import (
	"testing"

	"github.com/ztmesh/ztmesh/xds"
)

func (s *server) moveEndpoints(version string) {
	s.SetEndpoints(map[string]*xds.Assignment{"svc/a": xds.UniformAssignment(res(xds.EndpointType, "svc/a", version))})
}

// TestRevisionOfEndpoints checks that a revision that changes only endpoints is confirmed by their ACK, even if newer endpoints are
// always on their way.
func TestRevisionOfEndpoints(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("a")
	s.moveEndpoints("e2")
	s.SetResources(2, nil)
	m := c.recv(xds.EndpointType, "+svc/a@e2")
	s.moveEndpoints("e3")
	if c.expectNothing(); s.Status()[0].AckedRevision != 1 {
		t.Fatalf("before the ACK of the endpoints: %+v", s.Status())
	}
	c.must(c.Ack(m))
	m = c.recv(xds.EndpointType, "+svc/a@e3")
	s.moveEndpoints("e4")
	s.SetResources(3, nil)
	c.must(c.Ack(m))
	m = c.recv(xds.EndpointType, "+svc/a@e4")
	if p := s.status("a", func(p testStatus) bool { return p.AckedRevision >= 2 }); p.AckedRevision != 2 {
		t.Fatalf("revision %d is ACKed without its endpoints", p.AckedRevision)
	}

	ack, due := s.Unconfirmed("a")
	s.moveEndpoints("e5")
	c.must(c.Ack(m))
	c.recv(xds.EndpointType, "+svc/a@e5")
	live := LiveConfig{
		Digests: map[string]string{
			xds.ListenerType: xds.Digest(c.Versions(xds.ListenerType)), xds.ClusterType: xds.Digest(c.Versions(xds.ClusterType)),
		},
		Versions: map[string]map[string]string{xds.RouteType: c.Versions(xds.RouteType)},
	}
	if s.Confirm("a", ack, live); !due || s.Status()[0].EnforcedRevision != 0 {
		t.Fatalf("no confirmation is due, or one without the filters counts: %+v", s.Status())
	}
	live.Versions[xds.ExtensionType] = c.Versions(xds.ExtensionType)
	if s.Confirm("a", ack, live); s.Status()[0].EnforcedRevision != 2 {
		t.Fatalf("after the agent's confirmation: %+v, want revision 2", s.Status())
	}

	ack, _ = s.Unconfirmed("a")
	s.SetResources(4, map[string]*xds.Resources{"a": with("listener in/http@2")})
	if s.Confirm("a", ack, live); s.Status()[0].EnforcedRevision != 2 {
		t.Errorf("an outdated confirmation counts: %+v", s.Status())
	}
}

// TestPendingEndpoints checks that a pending lookup holds back only the revisions from the one that has started it.
func TestPendingEndpoints(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("a")
	s.SetResources(2, map[string]*xds.Resources{"a": with("route out/http@2")})
	m := c.recv(xds.RouteType, "+out/http@2")
	s.SetPending(map[string]bool{"svc/a": true})
	s.SetResources(3, nil)
	c.must(c.Ack(m))
	s.status("a", func(p testStatus) bool { return p.AckedRevision >= 2 })
	if c.expectNothing(); s.Status()[0].AckedRevision != 2 {
		t.Fatalf("during the lookup: %+v, want revision 2", s.Status())
	}
	s.moveEndpoints("found")
	s.SetPending(map[string]bool{"svc/a": false})
	m = c.recv(xds.EndpointType, "+svc/a@found")
	if c.expectNothing(); s.Status()[0].AckedRevision != 2 {
		t.Fatalf("before the ACK of the result: %+v, want revision 2", s.Status())
	}
	c.must(c.Ack(m))
	s.status("a", func(p testStatus) bool { return p.AckedRevision == 3 })
}
