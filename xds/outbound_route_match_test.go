package xds_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestSizeOfRouteTables limits the size of large route tables, because Envoy applies no logout while it loads one. The
// time is proportional to the size.
func TestSizeOfRouteTables(t *testing.T) {
	const n, bytesPerSite, bytesPerRule = 200, 1300, 2000
	for limit, add := range map[int]func(in *xds.GatewayIngress, i int){
		bytesPerSite: func(in *xds.GatewayIngress, i int) {
			in.Sites = append(in.Sites, xds.Site{Route: fmt.Sprint("wiki/r", i), Hosts: xdstest.PublicHosts(xdstest.HTTPSPort, fmt.Sprintf("h%d.corp.example", i)), Rules: in.Sites[0].Rules})
		},
		bytesPerRule: func(in *xds.GatewayIngress, i int) {
			s := &in.Sites[0]
			s.Rules = slices.Insert(s.Rules, 0, xds.SiteRule{Paths: xdstest.Patterns(fmt.Sprintf("/api/p%d/**", i)), Backends: s.Rules[0].Backends})
		},
	} {
		c := xdstest.PublicConfig()
		in := c.Gateway.Ingress
		in.Sites = []xds.Site{{Route: "wiki/wiki", Hosts: in.Sites[0].Hosts, Rules: slices.Clone(in.Sites[0].Rules[3:])}}
		for i := range n {
			add(in, i)
		}
		r, err := xds.Build(c, xds.Instance{ID: "i", Address: "10.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: xds.Features{ServesEdge: true}})
		check(t, err)
		if size := r.Get(xds.RouteType, "edge/8443").Size() / n; size > limit {
			t.Errorf("each entry takes %d bytes, want at most %d", size, limit)
		}
	}
}
