package cluster

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestToldCutsAreBounded checks that this server retains only the newest of a peer's terminated-connection
// reports, up to MaxCuts.
func TestToldCutsAreBounded(t *testing.T) {
	begin := time.Date(2030, 1, 2, 3, 4, 5, 0, time.UTC)
	p := &peer{}
	p.updateProxies(&ztv1.WatchProxiesResponse{Delta: true, Held: []*ztv1.HeldProxy{{Proxy: &ztv1.Proxy{Instance: "i"}}}}) // a delta without a full message before it
	report := func(n int) *ztv1.HeldCuts {
		at := timestamppb.New(begin.Add(time.Duration(n) * time.Second))
		return &ztv1.HeldCuts{Instance: "i", Caller: fmt.Sprint(n), Port: "http", Episodes: []*ztv1.CutEpisode{{Connections: 1, Last: at, Heard: at}}}
	}
	const many = 3 * MaxCuts
	for n := range many {
		p.updateProxies(&ztv1.WatchProxiesResponse{Delta: true, Cuts: []*ztv1.HeldCuts{report(n), {Instance: "i", Caller: "never"}}})
	}
	if len(p.cuts) > MaxCuts {
		t.Errorf("%d cuts are kept, want at most %d", len(p.cuts), MaxCuts)
	}
	if p.cuts[CutKey{"i", fmt.Sprint(many - 1), "http"}] == nil || p.cuts[CutKey{"i", "0", "http"}] != nil {
		t.Error("the kept cuts are not the newest")
	}
}

// TestProxyRevision checks that a server remembers for a while which revision a proxy may have had from a peer.
func TestProxyRevision(t *testing.T) {
	p := &peer{revision: 5}
	c := &Cluster{peers: map[string]*peer{"p": p}}
	want := func(when string, stays, leaves uint64) {
		t.Helper()
		if a, b := c.ProxyRevision("stays"), c.ProxyRevision("leaves"); a != stays || b != leaves || c.ProxyRevision("other") != 0 {
			t.Errorf("%s: got the revisions %d and %d, want %d and %d", when, a, b, stays, leaves)
		}
	}
	p.updateProxies(&ztv1.WatchProxiesResponse{Held: []*ztv1.HeldProxy{{Proxy: &ztv1.Proxy{Instance: "stays"}}, {Proxy: &ztv1.Proxy{Instance: "leaves"}}}})
	want("connected", 5, 5)
	p.updateProxies(&ztv1.WatchProxiesResponse{Delta: true, Gone: []string{"leaves"}})
	p.revision = 6
	want("after one has left", 6, 5)
	p.depart(slices.Values([]string{}), time.Now().Add(2*departureMemory))
	want("much later", 6, 0)
}
