package xds_test

import (
	"net/netip"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestReadMarks checks the rules by which an agent keeps or terminates TCP connections from outside the mesh.
func TestReadMarks(t *testing.T) {
	now := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	conf := xdstest.GreeterConfig("127.0.0.1:1", "shop/web")
	in := &conf.Inbound[0]
	in.Plaintext = []xds.Plaintext{
		{Exception: "shop/long", CIDRs: []string{"10.1.0.0/16", "2001:db8::/64"}, Until: now.Add(time.Hour)},
		{Exception: "shop/past", CIDRs: []string{"10.0.0.0/8"}, Until: now},
	}
	in.Refusals = []xds.Refusal{{Addresses: []string{"10.1.0.2/32", "10.1.0.3/32", "10.2.0.2/32"}}, {Block: "shop/lost", Addresses: []string{"10.1.0.3/32"}}}
	in.Proxyless = []string{"10.1.0.4/32", "10.2.0.4/32"}
	keeps := func(address string) bool {
		r, err := xds.Build(conf, xds.Instance{
			ID: "i", Address: "192.0.2.1", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: xds.Features{InternalListeners: true, Transparent: true},
		})
		check(t, err)
		marks, err := xds.ReadMarks(r.Get(xds.ExtensionType, xds.MarksName(conf.Workload, in.Name)).Any())
		check(t, err)
		return marks.Keeps(netip.MustParseAddr(address), now)
	}
	for address, want := range map[string]bool{
		"10.1.0.1": true, "2001:db8::1": true, "10.1.0.2": true, "10.1.0.4": true,
		"10.1.0.3": false, "10.2.0.1": false, "10.2.0.2": false, "10.2.0.4": false, "192.0.2.9": false,
	} {
		if got := keeps(address); got != want {
			t.Errorf("%s: got %t, want %t", address, got, want)
		}
	}
	if in.Blocks = []xds.Block{{Name: "shop/stop"}}; keeps("10.1.0.1") {
		t.Error("a connection is kept while all callers are blocked")
	}
}

// TestOutsideEarlierProxies checks that a proxy without Features.Transparent keeps a server-first port closed.
func TestOutsideEarlierProxies(t *testing.T) {
	listener := func(conf *xds.Config) string {
		r, err := xds.Build(conf, xds.Instance{ID: "i", Address: "192.0.2.1", Egress: "127.0.0.1", Secrets: xds.FromADS})
		check(t, err)
		return r.Get(xds.ListenerType, xds.InboundListener("tcp")).Version
	}
	conf := xdstest.GreeterConfig("127.0.0.1:1", "shop/web")
	closed := listener(conf)
	xdstest.AllowPlaintext(time.Now().Add(time.Hour), "0.0.0.0/0")(&conf.Inbound[0])
	if listener(conf) != closed {
		t.Error("the Exception has changed the listener")
	}
}
