package xds_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

var gateSetInstance = xds.Instance{ID: "i", Address: "127.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromADS}

// TestGateSetEqualsEntries checks that a proxy receives the same messages for a set as for one entry per identity.
func TestGateSetEqualsEntries(t *testing.T) {
	const alias = "old.example"
	config := func() *xds.Config {
		c := xdstest.WithCrowd(xdstest.OrdersConfig("127.0.0.1:1", "127.0.0.1:2"))
		c.Aliases = []string{alias}
		gateway := id("edge/public")
		for _, i := range []int{0, 2} {
			in := &c.Inbound[i]
			in.Entrances = []xds.Entrance{{Gateway: "edge/public", IDs: []string{gateway}}}
			in.Gate = append(slices.Clone(in.Gate), xds.GateEntry{ID: gateway, Key: "zt.gateway"})
		}
		return c
	}
	set, listed := config(), config()
	for i := range listed.Inbound {
		in := &listed.Inbound[i]
		in.Gate = slices.Clone(in.Gate)
		for _, own := range in.GateSet {
			for _, caller := range []string{own, strings.Replace(own, td, alias, 1)} {
				in.Gate = append(in.Gate, xds.GateEntry{ID: caller, Key: xds.GateKey(listed.Workload, in.Name, caller)})
			}
		}
		in.GateSet = nil
	}
	for _, counts := range []bool{false, true} { // a proxy that counts traffic separates gateways by their server name
		instance := gateSetInstance
		instance.CountsTraffic = counts
		got, err := xds.Build(set, instance)
		check(t, err)
		want, err := xds.Build(listed, instance)
		check(t, err)
		for _, r := range slices.Concat(got.All(), want.All()) {
			if a, b := got.Get(r.Type, r.Name), want.Get(r.Type, r.Name); a == nil || b == nil || a.Version != b.Version && !cmp.Equal(a.Any(), b.Any(), protocmp.Transform()) {
				t.Errorf("%s differs between the two forms", r.Name)
			}
		}
	}
	roots := map[string][]byte{td: []byte("roots")}
	if xds.Peers(set, "tcp", roots).Version != xds.Peers(listed, "tcp", roots).Version {
		t.Error("the peers of a server-first port differ between the two forms")
	}
}

func TestGateSetInvalid(t *testing.T) {
	for member, want := range map[string]string{
		id("a/b") + "," + id("a/c"):        "is not a workload of trust domain",
		"spiffe://other.example/ns/a/sa/b": "is not a workload of trust domain",
		id("shop/web"):                     "appears twice",
	} {
		for _, others := range []int{0, 100} {
			c := xdstest.WithCrowd(xdstest.OrdersConfig("127.0.0.1:1", "127.0.0.1:2"))
			c.Inbound[0].GateSet = append([]string{member}, c.Inbound[0].GateSet[:others]...)
			if _, err := xds.Build(c, gateSetInstance); err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("%s and %d others: got %v, want an error with %q", member, others, err, want)
			}
		}
	}
}

// TestDamagedCompactGate checks that Expand rejects a compact gate that ends before its first member.
func TestDamagedCompactGate(t *testing.T) {
	c := xdstest.WithCrowd(xdstest.OrdersConfig("127.0.0.1:1", "127.0.0.1:2"))
	p, err := xds.Prepare(c, gateSetInstance.HostFeatures())
	check(t, err)
	gate := p.WithListeners(nil).Get(xds.ExtensionType, xds.GateName(c.Workload, "http"))
	for n := range len(gate.Body.Value) + 10 {
		damaged := gate.Compact()
		damaged.Value = damaged.Value[:n]
		if _, err := xds.Expand(damaged); err == nil {
			t.Fatalf("Expand accepts the first %d bytes", n)
		}
	}
}
