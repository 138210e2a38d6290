package xds_test

import (
	"net/netip"
	"slices"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

func TestReadPeers(t *testing.T) {
	for _, n := range []int{0, 1, 33, 600} {
		peers := xdstest.ManyPeers(n, "http/peer/shop/orders/http")
		var want []netip.AddrPort
		for i := range peers {
			peers[i].Via = netip.MustParseAddr("10.9.9.9")
			want = append(want, peers[i].Address)
		}
		slices.SortFunc(want, netip.AddrPort.Compare)
		got, err := xds.ReadPeers(xds.PeerList(peers).Any())
		check(t, err)
		if !slices.Equal(got, want) {
			t.Errorf("got %v, want %v", got, want)
		}
	}
}
