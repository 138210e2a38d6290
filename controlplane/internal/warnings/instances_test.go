package warnings

import (
	"strings"
	"testing"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestSocketBalancingWarnings(t *testing.T) {
	got := socketBalancingWarnings(&Snapshot{Proxies: []*ztv1.Proxy{
		{Pod: "east/shop/web-0", Connected: true, SocketLoadBalancing: true},
		{Pod: "east/shop/web-1", Connected: true},
		{Pod: "west/shop/web-2", SocketLoadBalancing: true},
		{Connected: true, SocketLoadBalancing: true},
	}})
	if len(got) != 1 || got[0].Subject != "east" || !strings.HasSuffix(got[0].Message, "affected pods: shop/web-0") {
		t.Errorf("got %v, want one warning about shop/web-0 in east", got)
	}
}
