package serve

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/xds"
)

// blockParts returns the parts of a proxy with the given versions of its runtime layer and two Block filters. The first
// filter sorts before the policy, and the second after it.
func blockParts(gates, block, policy, userBlock string) Parts {
	return Parts{
		Resources: with("extension block/http@"+block, "extension policy/http@"+policy, "extension userblock/http@"+userBlock),
		Gates:     res(xds.RuntimeType, xds.GatesName, gates), Secrets: []*xds.Resource{},
	}
}

func newBlockClient(t *testing.T) (*server, *client) {
	s := newServer(t)
	c := s.connectedClient("a")
	s.Apply("a", Change{Parts: blockParts("1", "1", "1", "1")})
	c.subscribe(xds.RuntimeType, xds.GatesName)
	c.accept(xds.RuntimeType, "+zt/gates@1")
	c.subscribe(xds.ExtensionType, "block/http", "userblock/http")
	c.accept(xds.ExtensionType, "+block/http@1")
	c.accept(xds.ExtensionType, "+userblock/http@1")
	s.status("a", func(p testStatus) bool { return p.Acked.Current })
	return s, c
}

// TestBlockFilterOrder checks that an added Block precedes a new rule, and that an emptied filter follows it.
func TestBlockFilterOrder(t *testing.T) {
	s, c := newBlockClient(t)
	s.Apply("a", Change{Parts: blockParts("1", "1", "1", "2")})
	unanswered := c.recv(xds.ExtensionType, "+userblock/http@2")
	s.Apply("a", Change{Parts: blockParts("1", "1", "2", "3")})
	c.expectNothing()
	c.must(c.Ack(unanswered))
	c.accept(xds.ExtensionType, "+userblock/http@3")
	c.accept(xds.ExtensionType, "+policy/http@2")

	lifted := blockParts("1", "2", "3", "3")
	lifted.Resources.Get(xds.ExtensionType, "block/http").Body.Value = []byte("type.googleapis.com/envoy.extensions.filters.http.filter_chain.v3.FilterChainConfig")
	s.Apply("a", Change{Parts: lifted})
	c.accept(xds.ExtensionType, "+policy/http@3")
	c.accept(xds.ExtensionType, "+block/http@2")
}

// TestTransition checks that a lifted Block and its gate stay until the proxy has the other policies of the revision.
func TestTransition(t *testing.T) {
	s, c := newBlockClient(t)
	s.Apply("a", Change{Parts: blockParts("1", "1", "2", "1")})
	unanswered := c.recv(xds.ExtensionType, "+policy/http@2")
	s.Apply("a", Change{Parts: blockParts("1", "1", "3", "1"), Then: new(blockParts("2", "2", "3", "1")), Revision: 2})
	s.SetResources(2, nil)
	c.expectNothing()
	if p := s.Status()[0]; p.SentRevision != 1 || p.AckedRevision != 1 {
		t.Errorf("during a transition, revision %d is sent and %d is ACKed, want 1", p.SentRevision, p.AckedRevision)
	}
	c.must(c.Ack(unanswered))
	c.accept(xds.ExtensionType, "+policy/http@3")
	var got []string
	for range 2 {
		m, err := c.Recv()
		c.must(err)
		c.must(c.Ack(m))
		got = append(got, m.Resources[0].Name+"@"+m.Resources[0].Version)
	}
	if slices.Sort(got); !slices.Equal(got, []string{"block/http@2", "zt/gates@2"}) {
		t.Errorf("after the transition, the proxy received %v", got)
	}
	s.status("a", func(p testStatus) bool { return p.AckedRevision == 2 })
	if s.Apply("a", Change{Parts: blockParts("1", "1", "3", "1"), InTransition: true}) {
		t.Error("a change has continued a transition that had ended")
	}
}

// TestBlocksAcked checks that Blocks count as ACKed exactly when all their resources are, whatever else is outstanding.
func TestBlocksAcked(t *testing.T) {
	s, c := newBlockClient(t)
	s.Apply("a", Change{Parts: blockParts("2", "2", "2", "1"), Urgent: true})
	s.ExpectBlocks("a", 7)
	c.accept(xds.RuntimeType, "+zt/gates@2")
	filter := c.recv(xds.ExtensionType, "+block/http@2")
	c.recv(xds.ExtensionType, "+policy/http@2")
	if c.expectNothing(); s.Status()[0].BlocksAcked != 0 {
		t.Error("the Blocks count as ACKed before their filter is")
	}
	c.must(c.Ack(filter))
	if p := s.status("a", func(p testStatus) bool { return p.BlocksAcked == 7 }); p.AckedRevision != 1 || p.Acked.Current {
		t.Errorf("the progress is %+v, want revision 1", p.Acked)
	}

	s.Apply("a", Change{Parts: blockParts("2", "3", "2", "1"), Urgent: true})
	s.ExpectBlocks("a", 8)
	c.reject(xds.ExtensionType, "+block/http@3", "no")
	if p := s.status("a", func(p testStatus) bool { return len(p.Nacks) > 0 }); p.BlocksAcked != 7 {
		t.Errorf("after a NACK, the Blocks of revision %d count as ACKed, want 7", p.BlocksAcked)
	}
}

// TestUrgentResponses checks that a Block and a logout overtake the queued responses of their own and of other streams.
func TestUrgentResponses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := New(Config{
			Authorize: func(ctx context.Context) (string, error) { return ctx.Value(instanceKey{}).(string), nil },
			Retain:    true, Admission: Admission{Sending: 1},
		})
		defer f.Close()
		parts := func(block, gate string) Parts {
			return Parts{Resources: target("extension tcppolicy/db@"+block, "extension gate/db@"+gate, "extension "+xds.EndedLoginsName+"@1")}
		}
		instances, pipes := []string{"a", "b", "c", "d"}, map[string]*manualTransport{}
		// next lets the only sender finish its current write, and ACKs that response.
		next := func() string {
			synctest.Wait()
			for i, p := range pipes {
				if len(p.writes) > 0 {
					m := <-p.writes
					p.read <- struct{}{}
					p.requests <- &discoveryv3.DeltaDiscoveryRequest{TypeUrl: m.TypeUrl, ResponseNonce: m.Nonce}
					return i + " " + m.Resources[0].Name
				}
			}
			return ""
		}
		for _, i := range instances {
			f.Apply(i, Change{Parts: parts("1", "1")})
			p := &manualTransport{
				context.WithValue(t.Context(), instanceKey{}, i), make(chan *discoveryv3.DeltaDiscoveryRequest),
				make(chan *discoveryv3.DeltaDiscoveryResponse, 1), make(chan struct{}),
			}
			pipes[i] = p
			go func() { _ = f.serve(p, "") }()
			r := nodeRequest(i)
			r.TypeUrl, r.ResourceNamesSubscribe = xds.ExtensionType, []string{"tcppolicy/db", "gate/db", xds.EndedLoginsName}
			p.requests <- r
			for range r.ResourceNamesSubscribe {
				next()
			}
		}
		synctest.Wait()
		for _, i := range instances {
			f.Apply(i, Change{Parts: parts("1", "2")})
			synctest.Wait()
		}
		f.Apply("d", Change{Parts: parts("2", "2"), Urgent: true})
		f.SetEndedLogins("c", res(xds.ExtensionType, xds.EndedLoginsName, "2"))
		got := []string{next(), next(), next(), next(), next(), next(), next()}
		if want := []string{"a gate/db", "d tcppolicy/db", "c " + xds.EndedLoginsName, "b gate/db", "c gate/db", "d gate/db", ""}; !slices.Equal(got, want) {
			t.Errorf("the responses were sent in the order %q, want %q", got, want)
		}
	})
}
