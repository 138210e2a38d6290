package leases

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// TestShares checks that the streams that fill a table end in favor of those of other users, hosts and namespaces.
func TestShares(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBed(t)
		b.apply(map[string]string{
			"EdgeRoute wiki/wiki": strings.Replace(fmt.Sprintf(route, rule), "[wiki.corp.example]", "[wiki.corp.example, docs.corp.example]", 1),
			"EdgeRoute shop/web":  "{gateways: [edge/public], hosts: [shop.corp.example], rules: [{to: [{service: web}]}]}",
			"Workload shop/web":   "{serves: [{name: http, port: 80, protocol: http}]}",
			"Grant shop/users":    "{" + fmt.Sprintf(users, "") + ", to: {services: [web]}}",
		})
		stream := func(site, user string) *edgev1.Lease { // each call signs another token
			l := events("/"+strings.Repeat("a", 20_000), "", b.login(user, site+".corp.example"), "")
			if l.Authority = site + ".corp.example"; site == "shop" {
				l.Service = "shop/web"
			}
			return l
		}
		for name, c := range map[string]struct {
			flood      func(i int) *edgev1.Lease
			site, user string
		}{
			"one user with many tokens": {func(int) *edgev1.Lease { return stream("wiki", "eve") }, "wiki", "anna"},
			"many users of one host":    {func(i int) *edgev1.Lease { return stream("wiki", fmt.Sprint(i)) }, "docs", "anna"},
			"many hosts of a namespace": {func(i int) *edgev1.Lease { return stream([]string{"wiki", "docs"}[i%2], fmt.Sprint(i)) }, "shop", "anna"},
		} {
			table, id := newTable(b.cfg, public), uint64(0)
			table.limit = 1 << 20
			if err := table.advance(b.State()); err != nil {
				t.Fatal(err)
			}
			open := func(l *edgev1.Lease) (ended []uint64) {
				id++
				l.Id = id
				table.update(&edgev1.HoldLeasesRequest{Opened: []*edgev1.Lease{l}})
				verdicts, _ := table.evaluate(table.takeStale(batch), true)
				for _, v := range verdicts {
					if v.GetCause() == leasecall.Limit {
						ended = append(ended, v.GetId())
					}
				}
				return ended
			}
			for i := 0; open(c.flood(i)) == nil; i++ {
				if i > 100 {
					t.Fatalf("%s: the table has %d leases after %d streams, want it to be full", name, len(table.leases), i)
				}
			}
			capacity := len(table.leases)
			var own []uint64
			for i := range capacity * 2 / 5 {
				open(stream(c.site, c.user))
				own = append(own, id)
				open(c.flood(100 + i))
			}
			if slices.ContainsFunc(own, func(id uint64) bool { return table.leases[id] == nil }) || table.shares.bytes > table.limit {
				t.Errorf("%s: the table has %d bytes, want at most %d, including all of the other user's streams", name, table.shares.bytes, table.limit)
			}
			for id := range table.leases {
				table.remove(id)
			}
			if s := table.shares; s.bytes != 0 || len(s.parts)+len(s.byName) != 0 {
				t.Errorf("%s: the empty table has the shares %+v, want none", name, s)
			}
		}
	})
}
