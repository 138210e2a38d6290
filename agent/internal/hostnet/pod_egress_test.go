package hostnet

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"testing"
	"time"

	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/xds"
)

// acceptedRoutes is an accepted configuration that consists of the outbound routes.
type acceptedRoutes struct{ routes *discoveryv3.Resource }

func (a *acceptedRoutes) Resource(string, string) *discoveryv3.Resource { return a.routes }

func (*acceptedRoutes) Resources(string) []*discoveryv3.Resource { return nil }

func (*acceptedRoutes) Changed() <-chan struct{} { return nil }

// TestPodEgress runs a sidecar's egress tasks with the rules of an older CNI plugin.
func TestPodEgress(t *testing.T) {
	t.Parallel()
	log := slog.New(slog.DiscardHandler)
	external := NewExternalHosts(ExternalOptions{Pod: true, Disk: datadir.NewDisk(datadir.Dir(t.TempDir()), log, time.Now), Logger: log, Now: time.Now})
	external.lookup = func(_ context.Context, _, host string) ([]netip.Addr, error) {
		if host != "db.example." {
			t.Errorf("the sidecar looked up %s, which is not a TCP host", host)
		}
		return []netip.Addr{netip.MustParseAddr("::ffff:192.0.2.7")}, nil
	}
	source := &acceptedRoutes{}
	p := &PodEgress{accepted: source, external: external, log: log, announce: func(_, _ intercept.PodEgress) error { return intercept.ErrOldPodRules }}
	if p.Ready(t.Context()) {
		t.Error("the pod is ready without a configuration")
	}

	built, err := xds.Build(&xds.Config{
		TrustDomain: "shop.example", Workload: "shop/web", ID: "spiffe://shop.example/ns/shop/sa/web", MaxConnectionAge: time.Hour,
		Interception: xds.Interception{Mode: xds.InterceptAll, RefuseOthers: true, RefuseUDP: true, Virtual: "240.77.0.0/16", DNSServers: []string{"10.0.0.54"}},
		Egress: []xds.Egress{
			{Service: "shop/db", Hosts: []string{"db.example"}, Port: 5432, Protocol: xds.TCP},
			{Service: "shop/pay", Hosts: []string{"pay.example"}, Port: 443, Protocol: xds.HTTP},
		},
	}, xds.Instance{
		ID: "a", Address: "192.0.2.1", Egress: "127.0.0.1", Secrets: xds.FromAgent,
		Features: xds.Features{InternalListeners: true, Pod: true, Transparent: true, SortsEgress: true},
	})
	if err != nil {
		t.Fatal(err)
	}
	source.routes = &discoveryv3.Resource{Resource: built.Get(xds.RouteType, xds.OutboundHTTP).Any()}
	if err := p.update(); !errors.Is(err, intercept.ErrOldPodRules) {
		t.Errorf("got %v, want %v", err, intercept.ErrOldPodRules)
	}
	if p.announced.DNS != nil {
		t.Errorf("without known resolvers, the sidecar announced the DNS servers %v, want no restriction", p.announced.DNS)
	}
	p.resolvers = []netip.Addr{netip.MustParseAddr("10.96.0.10")}
	p.update()
	if got, want := fmt.Sprint(p.announced.DNS), "&{[10.96.0.10] [10.0.0.54]}"; got != want {
		t.Errorf("the sidecar announced the DNS servers %s, want %s", got, want)
	}
	external.lookUpAll(t.Context())
	if p.Ready(t.Context()) || p.Failure() == "" {
		t.Errorf("with rules that cannot refuse other destinations, the pod is ready or reports no cause: %q", p.Failure())
	}
	var missing error
	p.hadRules, p.check, p.announce = true, func() error { return missing }, func(_, _ intercept.PodEgress) error { return missing }
	if !p.Ready(t.Context()) || p.Failure() != "" {
		t.Errorf("with current rules, the pod is not ready or reports a failure: %q", p.Failure())
	}
	missing = intercept.ErrOldPodRules
	if err := p.Sync(t.Context()); !errors.Is(err, errRulesRemoved) || p.Ready(t.Context()) {
		t.Errorf("after the rules were removed, Sync returns %v, want %v and a pod that is not ready", err, errRulesRemoved)
	}
	if got, want := fmt.Sprint(external.dialed.hosts), "[{192.0.2.7:5432 db.example 0}]"; got != want {
		t.Errorf("Envoy receives the names %s, want %s", got, want)
	}

	listeners := []*discoveryv3.Resource{{Name: xds.PodOutboundListener, Resource: built.Get(xds.ListenerType, xds.PodOutboundListener).Any()}}
	for want, ipv6 := range []bool{false, true} {
		p.ipv6 = ipv6
		var l listenerv3.Listener
		placed, err := p.PlaceListeners(listeners)
		if err != nil || placed[0].GetResource().UnmarshalTo(&l) != nil || len(l.AdditionalAddresses) != want {
			t.Errorf("with IPv6 %t, the listener has the additional addresses %v (%v)", ipv6, l.AdditionalAddresses, err)
		}
	}
}
