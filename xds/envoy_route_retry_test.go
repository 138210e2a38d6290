package xds_test

import (
	"fmt"
	"testing"
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestRetryBudgets checks which clusters of a gateway get a budget, and that a port gets the lowest budget of its rules.
func TestRetryBudgets(t *testing.T) {
	retry := func(percent uint32) *xds.Retry {
		return &xds.Retry{Attempts: 1, Backoff: time.Second, BudgetPercent: percent}
	}
	for name, tt := range map[string]struct {
		edit func(c *xds.Config, sites []xds.Site)
		want string
	}{
		"no retries": {func(_ *xds.Config, sites []xds.Site) { sites[0].Rules[3].Retry = &xds.Retry{BudgetPercent: 20} }, "map[]"},
		"three rules": {func(_ *xds.Config, sites []xds.Site) {
			sites[0].Rules[3].Retry, sites[1].Rules[2].Retry, sites[1].Rules[3].Retry = retry(30), retry(10), retry(20)
		}, "map[svc/wiki/wiki/http:10]"},
		"perConnection": {func(c *xds.Config, sites []xds.Site) {
			c.Destinations[0].PerConnection, sites[0].Rules[3].Retry = true, retry(30)
		}, "map[]"},
		"an external service": {func(_ *xds.Config, sites []xds.Site) { sites[len(sites)-1].Rules[0].Retry = retry(30) }, "map[svc/shop/nas/external:30]"},
	} {
		c := xdstest.PublicConfig()
		withTargets(c)
		tt.edit(c, c.Gateway.Ingress.Sites)
		resources, err := xds.Build(c, xds.Instance{ID: "i", Address: "10.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: targetFeatures})
		check(t, err)
		got := map[string]float64{}
		for _, r := range resources.All() {
			if cluster := (&clusterv3.Cluster{}); r.Type == xds.ClusterType {
				check(t, r.Body.UnmarshalTo(cluster))
				for _, limits := range cluster.GetCircuitBreakers().GetThresholds() {
					if limits.RetryBudget != nil {
						got[r.Name] = limits.RetryBudget.GetBudgetPercent().GetValue()
					}
				}
			}
		}
		if fmt.Sprint(got) != tt.want {
			t.Errorf("%s: got the budgets %v, want %s", name, got, tt.want)
		}
	}
}
