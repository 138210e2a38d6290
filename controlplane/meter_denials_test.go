package controlplane_test

import (
	"net/http"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestDenialsOfCallers checks the denials that only the caller's proxy counts, with real proxies that have no agent and
// can choose between two servers.
func TestDenialsOfCallers(t *testing.T) {
	t.Parallel()
	port := trafficPort(t)
	c := newCluster(t, 2, func(cfg *controlplane.Config) { cfg.TrafficMetrics = port })
	c.Submit(shop + document("Workload", "bank", "ledger", "{serves: [{name: http, port: 8080, protocol: http}]}"))
	editor := c.addAdmin("bo", "editor", "bank")
	c.Run("shop/orders").WaitAcked()
	web := c.Run("shop/web").WaitAcked()
	requests := func(text string) (sum int) {
		for _, s := range c.Servers {
			_, scrape := c.scrapeWith(http.DefaultClient, "http://"+s.Addresses().TrafficMetrics+"/metrics", trafficToken)
			sum += requestsIn(scrape, text)
		}
		return sum
	}
	sent := 0
	call := func(hosts ...string) {
		for _, host := range hosts {
			_, err := web.Call(http.DefaultClient, "GET", host, "/")
			c.check(err)
			sent++
		}
		c.Until("the requests are counted", poll.Paced(func() bool { return requests("") >= sent }))
		if denied := requests(`outcome="denied"`); denied != sent {
			t.Fatalf("%d of %d counted requests are denials, want %d", denied, requests(""), sent)
		}
	}

	// On a very busy machine, a log entry can arrive too late, so the test needs only two good rounds in a row.
	named := 0
	for round, good := 0, 0; good < 2; round++ {
		if round == 8 {
			t.Fatalf("only %d of %d denials have their service", named, 2*round)
		}
		before := named
		call("ledger.bank.mesh", "nowhere.example", "ledger.bank.mesh")
		if named, good = requests(`service="bank/ledger"`), good+1; named != before+2 {
			good = 0
		}
	}
	asEditor := c.as(c.Servers[0], editor)
	c.Until("the service's editor sees the denials", poll.Paced(func() bool {
		rows := c.trafficOf(asEditor, &ztv1.TrafficQuery{}).Rows
		return len(rows) == 1 && rows[0].Counts.Denied == uint64(named)
	}))

	revision := c.Submit(shop + fileBlock).Revision
	c.WaitApplied(revision)
	for _, s := range c.Servers {
		c.awaitServed(s, revision)
	}
	call("orders.shop.mesh", "orders.shop.mesh", "orders.shop.mesh")
	if got := requests(`service="shop/orders"`); got != 3 {
		t.Errorf("%d of the 3 blocked requests have their service", got)
	}
}
