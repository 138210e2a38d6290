package xds_test

import (
	"fmt"
	"sync"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// rulesForCallers returns a configuration in which the given number of callers have one rule in common. One of them also
// has a second rule, and a namespace has both.
func rulesForCallers(callers int) *xds.Config {
	common := xds.Rule{
		Grant: "shop/common", Callers: xds.Callers{Prefixes: []string{xdstest.AccountPrefix("far")}}, Methods: []string{"GET", "PUT"},
		Paths: []xds.Path{{Value: "/api", Kind: xds.Rest}, {Value: "/status", Kind: xds.Exact}},
	}
	for i := range callers {
		common.Callers.IDs = append(common.Callers.IDs, id(fmt.Sprint("shop/c", i)))
	}
	return xdstest.RulesConfig("127.0.0.1:8080", common, xds.Rule{
		Grant: "shop/more", Callers: xds.Callers{IDs: []string{id("shop/c0")}, Prefixes: []string{xdstest.AccountPrefix("far")}}, Methods: []string{"DELETE"},
	})
}

// TestCallersShareMatchers checks that a caller with the same rules as another caller adds little work, and that the
// sharing does not change the resources. The test counts allocations, because they do not depend on machine load.
func TestCallersShareMatchers(t *testing.T) {
	cache := xds.NewCache(new(sync.Mutex))
	cost := func(callers int) float64 {
		c := rulesForCallers(callers)
		if err := sameWithCache(cache, c, xdstest.Instance); err != nil {
			t.Fatal(err)
		}
		return testing.AllocsPerRun(20, func() {
			if _, err := cache.Prepare(c, xdstest.Instance.HostFeatures()); err != nil {
				t.Fatal(err)
			}
		})
	}
	perCaller := (cost(13) - cost(3)) / 10
	t.Logf("%.0f allocations for each caller", perCaller)
	if perCaller > 50 {
		t.Errorf("a caller with the same rules as another caller costs %.0f allocations, want at most 50", perCaller)
	}
}
