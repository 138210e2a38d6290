package xds_test

import (
	"testing"
	"time"

	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestSecondAddress checks when a pod listens in its other IP family, and that doing so changes no other listener.
func TestSecondAddress(t *testing.T) {
	const second = "fd00::2"
	c := xdstest.OrdersConfig("127.0.0.1:8080", "127.0.0.1:5432")
	in := xds.Instance{ID: "i-1", Address: "192.0.2.1", Egress: "127.0.0.1", Secrets: xds.FromAgent}
	for _, tt := range []struct {
		peers                string
		dualStack, byAddress bool
		want                 string
	}{{"0.0.0.0/0", true, true, ""}, {"::/0", false, true, ""}, {"::/0", true, false, ""}, {"::/0", true, true, second}} {
		c.ByAddress, in.Features = tt.byAddress, xds.Features{Pod: true, InternalListeners: true, Transparent: true, DualStack: tt.dualStack}
		c.Inbound[0].Plaintext = []xds.Plaintext{{Exception: "shop/e", CIDRs: []string{tt.peers}, Until: time.Date(2099, 1, 1, 0, 0, 0, 0, time.UTC)}}
		if got := c.SecondAddress(in.Features, second); got != tt.want {
			t.Errorf("%+v: got the second address %q", tt, got)
		}
	}
	before, err := xds.Build(c, in)
	if err != nil {
		t.Fatal(err)
	}
	in.SecondAddress = second
	after, err := xds.Build(c, in)
	if err != nil {
		t.Fatal(err)
	}
	added := 0
	for name, r := range (*after)[xds.ListenerType] {
		var l listenerv3.Listener
		if old := before.Get(xds.ListenerType, name); old != nil && old.Version == r.Version {
			continue
		}
		if added++; r.Any().UnmarshalTo(&l) != nil || l.Name != name || l.GetAddress().GetSocketAddress().GetAddress() != second {
			t.Errorf("the listener %s has the name %q and the address %v, want its own name and %s", name, l.Name, l.Address, second)
		}
	}
	if want := len(c.Inbound) + 1; added != want {
		t.Errorf("got %d new listeners, want %d", added, want)
	}
}
