package serve

import (
	"testing"
	"time"

	bootstrapv3 "github.com/envoyproxy/go-control-plane/envoy/config/bootstrap/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/ztmesh/ztmesh/xds"
)

func byName(r *xds.Resource) map[string]*xds.Resource { return map[string]*xds.Resource{r.Name: r} }

// TestLateReport checks that a report about an old configuration does not count for the new
// one.
func TestLateReport(t *testing.T) {
	for name, change := range map[string]func(*proxy){
		"target":    func(p *proxy) { p.setResources(with("route out/http@2"), 1) },
		"endpoints": func(p *proxy) { p.endpointsChanged([]string{"svc/a"}, false, 1) },
		"gates":     func(p *proxy) { p.setGates(byName(res(xds.RuntimeType, xds.GatesName, "g")), 1) },
		"secrets":   func(p *proxy) { p.setSecrets(byName(res(xds.SecretType, xds.SVIDSecret, "k")), 1) },
	} {
		s := &stream{}
		p := New(Config{}).newProxy("web-1")
		p.join(s)
		p.setResources(base(), 0)
		seen := p.config
		p.report(s, seen, true, true, "", nil, 1, time.Time{})
		change(p)
		p.report(s, seen, true, true, "", nil, 2, time.Time{})
		if got, _ := p.testStatus(2); got.AckedRevision != 1 || got.SentRevision != 1 {
			t.Errorf("%s: %+v", name, got)
		}
		p.report(s, p.config, true, true, "", nil, 2, time.Time{})
		if got, _ := p.testStatus(2); got.AckedRevision != 2 || got.SentRevision != 2 {
			t.Errorf("%s, after a new report: %+v", name, got)
		}
	}
}

// TestWakeOnce checks that a watch which is woken several times is pending once, and that its
// stream is queued once.
func TestWakeOnce(t *testing.T) {
	f := New(Config{})
	f.senders.limit = 0 // nothing processes the queue
	s := &stream{fleet: f, ctx: t.Context(), proxy: f.newProxy("web-1")}
	for _, typeURL := range []string{xds.ClusterType, xds.ListenerType} {
		s.watches[typeIndex(typeURL)] = &watch{stream: s, typeURL: typeURL}
	}
	s.wakeAllLocked()
	s.wakeAllLocked()
	if len(s.pending) != 2 || len(f.senders.queue) != 1 {
		t.Errorf("%d pending watches, want 2; %d queued streams, want 1", len(s.pending), len(f.senders.queue))
	}
	if w, _, last := s.nextPending(); w.typeURL != xds.ClusterType || last {
		t.Errorf("the first pending watch is for %s, and the last one: %t", w.typeURL, last)
	}
	s.wakeAllLocked()
	if w, _, last := s.nextPending(); w.typeURL != xds.ListenerType || last {
		t.Errorf("the second pending watch is for %s, and the last one: %t", w.typeURL, last)
	}
	s.nextPending()
	if s.finishResponse(); s.queued {
		t.Error("the stream still has work, although nothing is pending")
	}
}

// TestHostChanges checks that a proxy receives the correct resources after it restarts with different host
// features, even while the server still has its old stream.
func TestHostChanges(t *testing.T) {
	s := newServer(t)
	with := func(cuts bool) *client {
		c := s.connect("web-1")
		boot, err := xds.Bootstrap(xds.BootstrapConfig{
			TrustDomain: "test", Workload: "shop/web", AdminSocket: "/a", AgentSocket: "/b", RelaySocket: "/c",
			Instance: xds.Instance{ID: "web-1", Address: "127.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: xds.Features{CutsSilent: cuts}},
		})
		c.must(err)
		var b bootstrapv3.Bootstrap
		c.must(protojson.Unmarshal(boot, &b))
		c.Node = b.Node
		c.subscribe(xds.ClusterType)
		return c
	}
	old := with(true)
	s.await("web-1")
	if !s.Features("web-1").CutsSilent {
		t.Error("the server does not know the host features in the bootstrap")
	}
	with(false).refused(codes.Unavailable)
	old.refused(codes.Unavailable)
	s.until("the end of both streams", func() bool { return len(s.Connected()) == 0 })
	with(false)
	s.await("web-1")
	if s.Features("web-1").CutsSilent {
		t.Error("the server still uses the features of the previous host")
	}
}
