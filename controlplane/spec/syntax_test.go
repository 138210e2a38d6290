package spec_test

import (
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// TestParseID compares ParseID with the SPIFFE project's parser. The SPIFFE parser additionally accepts IDs
// without a path, which no workload has, and trust domains that start or end with a dot or a hyphen.
func TestParseID(t *testing.T) {
	for _, id := range []string{
		"spiffe://a/b", "spiffe://a.b-c_d/ns/x/sa/Y_z.-1", "spiffe://a/...", "spiffe://A/b", "spiffe://a/b/", "spiffe://a//b", "spiffe://a/./b", "spiffe://a/../b",
		"spiffe://a/b%20c", "spiffe://a/b?c", "spiffe://a/b#c", "spiffe://a:1/b", "spiffe://u@a/b", "spiffe:///b", "SPIFFE://a/b", "spiffe:/a/b", "spiffe://a/é",
		"spiffe://а/b", "spiffe://a/ｂ", "spiffe://a/b%2fc", "spiffe://a/b%2Fc", "spiffe://a:/b", "spiffe://a/b?", "spiffe://a/b#", // homoglyphs of a and b, and percent-encoded characters
		"http://a/b", "", "spiffe://", "spiffe://a b/c", "spiffe://a/b\\c", "spiffe://[::1]/b", "spiffe://a/" + strings.Repeat("b", 2100),
	} {
		want, wantErr := spiffeid.FromString(id)
		td, path, err := spec.ParseID(id)
		if len(id) > 2048 {
			if err == nil {
				t.Errorf("an ID of %d bytes was accepted", len(id))
			}
			continue
		}
		if (err == nil) != (wantErr == nil) || err == nil && (td != want.TrustDomain().Name() || path != want.Path()) {
			t.Errorf("%q: got %q and %q, %v; want %v, %v", id, td, path, err, want, wantErr)
		}
	}
	for _, id := range []string{"spiffe://a", "spiffe://a/", "spiffe://-a/b", "spiffe://a./b"} {
		if _, _, err := spec.ParseID(id); err == nil {
			t.Errorf("%q was accepted", id)
		}
	}
}

func TestZones(t *testing.T) {
	for _, zone := range []string{"UTC", "Europe/Berlin", "America/Argentina/Buenos_Aires", "Asia/Kolkata", "Zulu", "Africa/Abidjan"} {
		if _, err := time.LoadLocation(zone); !spec.ZoneKnown(zone) || err != nil {
			t.Errorf("%s is not known (%v)", zone, err)
		}
	}
	for _, zone := range []string{"", "Local", "europe/berlin", "Europe/Berlin ", "../UTC", "posix/UTC", "Europe", "+01:00"} {
		if spec.ZoneKnown(zone) {
			t.Errorf("%q is known", zone)
		}
	}
}

func TestParseClock(t *testing.T) {
	for s, want := range map[string]int{"00:00": 0, "09:30": 570, "23:59": 1439, "24:00": 1440} {
		if got, err := spec.ParseClock(s); got != want || err != nil {
			t.Errorf("%s is %d, %v", s, got, err)
		}
	}
	for _, s := range []string{"", "9:30", "09:60", "24:01", "25:00", "-1:00", "09-30", "09:3O", "09:300", "٠٩:٣٠"} {
		if got, err := spec.ParseClock(s); err == nil {
			t.Errorf("%q is %d", s, got)
		}
	}
	for day, name := range spec.Days() {
		if want := strings.ToLower(time.Weekday(day).String()[:3]); name != want {
			t.Errorf("day %d is %s, want %s", day, name, want)
		}
	}
}

func TestParseRequest(t *testing.T) {
	for in, want := range map[string]spec.Request{
		"GET orders /orders/7?x=1":   {Service: spec.Ref{Namespace: "shop", Name: "orders"}, Method: "GET", Path: "/orders/7?x=1"},
		"M-SEARCH pay/orders:http /": {Service: spec.Ref{Namespace: "pay", Name: "orders"}, Port: "http", Method: "M-SEARCH", Path: "/"},
		"GET orders /%2e/é;\\":       {Service: spec.Ref{Namespace: "shop", Name: "orders"}, Method: "GET", Path: "/%2e/é;\\"},
		"GRPC q:rpc a.b.C/D":         {Service: spec.Ref{Namespace: "shop", Name: "q"}, Port: "rpc", Method: "POST", Path: "/a.b.C/D", GRPC: true},
		"WS orders:http /socket?a":   {Service: spec.Ref{Namespace: "shop", Name: "orders"}, Port: "http", Method: "GET", Path: "/socket?a", Upgrade: "websocket"},
		"GET stripe:external /":      {Service: spec.Ref{Namespace: "shop", Name: "stripe"}, Port: spec.ExternalPort, Method: "GET", Path: "/"},
		"TCP db":                     {Service: spec.Ref{Namespace: "shop", Name: "db"}, TCP: true},
	} {
		got, err := spec.ParseRequest(in, "shop")
		if err != nil {
			t.Errorf("%q: %v", in, err)
		}
		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("%q: %s", in, diff)
		}
	}
	for _, in := range []string{"", " ", "GET", "GET /", "get orders /", "GET orders /a b", "GET orders /\x00", "GET orders /\xff", "GRPC q D", "WS orders", "WS orders a", "ws orders /", "TCP db /", "GET a/b/c /", "GET orders:a:b /"} {
		if got, err := spec.ParseRequest(in, "shop"); err == nil {
			t.Errorf("%q was accepted as %+v", in, got)
		}
	}
	if _, err := spec.ParseRequest("TCP db", ""); err == nil {
		t.Error("a name without a namespace was accepted")
	}
}

// TestReserved checks which addresses are reserved. Spec validation and the resolver use the same list. The
// test does not contact any of these addresses.
func TestReserved(t *testing.T) {
	for addresses, want := range map[string]bool{
		"0.0.0.0 0.1.2.3 :: 127.0.0.1 127.255.255.255 ::1":                                    true,  // the local host
		"169.254.0.1 169.254.169.254 fe80::1 fe80::1%eth0 fec0::1 febf::1":                    true,  // link-local and site-local
		"224.0.0.1 239.255.255.255 ff02::1 240.0.0.1 255.255.255.255":                         true,  // multicast, broadcast and class E
		"100.100.100.200 168.63.129.16 192.0.0.192 192.0.0.1":                                 true,  // cloud metadata services
		"fd00:ec2::254 fd00:ec2::253 fd00:ec2::1:2 fd00:c1::a9fe:a9fe fd20:ce::254":           true,  // cloud metadata services over IPv6
		"::ffff:127.0.0.1 ::ffff:169.254.169.254 ::127.0.0.1 64:ff9b::a9fe:a9fe":              true,  // IPv4 addresses embedded in IPv6
		"64:ff9b::7f00:1 64:ff9b:1::a9fe:a9fe 64:ff9b:1::808:808 2002:7f00:1::1":              true,  //
		"2002:a9fe:a9fe:: 2001:0:0:0:0:0:80ff:fffe 64:ff9b::6464:64c8":                        true,  //
		"10.0.0.1 172.16.0.1 192.168.1.1 8.8.8.8 100.64.0.1 192.0.2.1 169.253.1.1":            false, // ordinary private and public addresses
		"2001:db8::1 fd00::1 fd00:ec3::254 fd00:c1::1 fd20:ce::1 fc00::1 2600::1":             false, //
		"::ffff:10.0.0.1 64:ff9b::808:808 2002:808:808::1 2001:0:0:0:0:0:f7f7:f7f7 ::8.8.8.8": false, //
	} {
		for _, s := range strings.Fields(addresses) {
			if got := spec.Reserved(netip.MustParseAddr(s)); got != want {
				t.Errorf("Reserved(%s) = %v", s, got)
			}
		}
	}
	if !spec.Reserved(netip.Addr{}) {
		t.Error("the zero address is not reserved")
	}
}

func TestReservedInCluster(t *testing.T) {
	for address, want := range map[string]bool{
		"10.0.0.1": false, "240.0.0.1": false, "254.1.2.3": false, "255.255.255.255": true, "224.0.0.1": true, "169.254.169.254": true, "127.0.0.1": true,
	} {
		if got := spec.ReservedInCluster(netip.MustParseAddr(address)); got != want {
			t.Errorf("%s: got %v, want %v", address, got, want)
		}
	}
}
