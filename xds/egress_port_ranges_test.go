package xds

import (
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"testing"

	"github.com/ztmesh/ztmesh/identity/names"
)

func TestAuthorityPortIn(t *testing.T) {
	for _, r := range []names.PortRange{{First: 1, Last: 65535}, {First: 1024, Last: 65534}, {First: 7, Last: 12}, {First: 50000, Last: 50100}, {First: 999, Last: 10001}} {
		pattern := regexp.MustCompile("^(?:" + authorityPortIn(names.PortSet{r}).GetStringMatch().GetSafeRegex().GetRegex() + ")$")
		for port := range 1<<16 + 10 {
			if got := pattern.MatchString("a:" + strconv.Itoa(port)); got != r.Contains(uint32(port)) {
				t.Fatalf("%s: matching port %d = %t, want %t", pattern, port, got, !got)
			}
		}
	}
}

// TestHostLookupWithPortRanges checks that an agent receives all of the servers' addresses, although the endpoint has one.
func TestHostLookupWithPortRanges(t *testing.T) {
	e := Egress{Service: "shop/ftp", Port: 21, PortRanges: names.PortSet{{First: 1024, Last: 65535}}, Protocol: TCP, Passthrough: true}
	addresses := []netip.Addr{netip.MustParseAddr("192.0.2.9"), netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("2001:db8::1")}
	cluster := e.connectionCluster("ftp.example", 21)
	for n := range len(addresses) + 1 {
		sent := &HostLookup{Host: "ftp.example", Port: 21, Addresses: addresses[:n]}
		if got := ReadHostLookup(sent.Assignment(cluster).ForZone("").Any()); got == nil || !slices.Equal(got.Addresses, sent.Addresses) {
			t.Errorf("ReadHostLookup = %+v, want the addresses %v", got, sent.Addresses)
		}
	}
}
