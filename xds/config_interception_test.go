package xds_test

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/xds"
)

func TestListenPortsDiffer(t *testing.T) {
	for _, want := range []map[uint32]uint32{
		{8080: 28080, 443: 20443, 50051: 37283},
		{6379: 26378, 26379: 14635},
		{5671: 25671, 5672: 25670, 25672: 13928},
		{80: 20080, 31824: 20079},
	} {
		var served []uint32
		for port := range want {
			served = append(served, port)
		}
		got := map[uint32]uint32{}
		for _, port := range served {
			got[port] = xds.ListenPort(port, served)
		}
		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("listener ports (-want +got):\n%s", diff)
		}
	}
}
