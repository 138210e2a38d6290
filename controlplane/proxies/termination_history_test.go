package proxies

import (
	"fmt"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/cluster"
	"github.com/ztmesh/ztmesh/controlplane/decisions"
	"github.com/ztmesh/ztmesh/xds/serve"
)

// TestCuts checks that terminated connections are summed until their caller regains access. It also checks
// that one proxy's reports are bounded, cannot crowd out other proxies, and are never attributed to another
// proxy.
func TestCuts(t *testing.T) {
	now := time.Date(2030, 1, 2, 3, 4, 5, 0, time.UTC)
	p := New(Config{Cluster: cluster.New(cluster.Config{}), Fleet: serve.New(serve.Config{}), Now: func() time.Time { return now }})
	at := func(s int) time.Time { return now.Add(time.Duration(s) * time.Second) }
	cut := func(instance, caller string, opened, closed int) {
		p.AddCut(instance, decisions.Cut{Port: "http", Caller: caller, Opened: at(opened), Closed: at(closed)})
	}
	begin := now
	cut("a", "web", -100, 2)
	cut("a", "web", -50, 1) // reported later
	cut("a", "cart", -50, 1)
	if n, last := p.Cuts("a", "web", "http", begin); n != 2 || !last.Equal(at(2)) {
		t.Errorf("%d connections were cut, the last one at %v", n, last)
	}
	if n, _ := p.Cuts("b", "web", "http", begin); n != 0 {
		t.Errorf("%d cut connections are attributed to another proxy", n)
	}
	now = now.Add(time.Minute) // the caller regains access and is then disconnected again
	second := now
	cut("a", "web", -30, 5)
	if n, _ := p.Cuts("a", "web", "http", begin); n != 2 {
		t.Errorf("cut the first time: %d", n)
	}
	if n, last := p.Cuts("a", "web", "http", second); n != 1 || !last.Equal(at(5)) {
		t.Errorf("cut the second time: %d, the last one at %v", n, last)
	}
	if n, _ := p.Cuts("a", "web", "http", now.Add(time.Second)); n != 0 {
		t.Errorf("cut after that: %d", n)
	}
	for i := range 2 * maxCutsOf {
		cut("liar", fmt.Sprint(i), -1, 0)
	}
	if n := p.cutsOf["liar"]; n != maxCutsOf {
		t.Errorf("%d cuts of one proxy are kept, want %d", n, maxCutsOf)
	}
	for i := range 2 * cluster.MaxCuts {
		cut(fmt.Sprintf("i%d", i/maxCutsOf), fmt.Sprint(i), -1, 0)
	}
	if len(p.cuts) != cluster.MaxCuts {
		t.Errorf("%d cuts are kept, want %d", len(p.cuts), cluster.MaxCuts)
	}
	now = now.Add(2 * cutLifetime)
	cut("new", "web", -1, 0)
	if n, _ := p.Cuts("new", "web", "http", now); n != 1 || len(p.cuts) != 1 || len(p.cutsOf) != 1 {
		t.Errorf("expired cuts were not removed: %d are kept", len(p.cuts))
	}
}
