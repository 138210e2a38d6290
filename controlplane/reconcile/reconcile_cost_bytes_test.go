//go:build !race

// With the race detector, sync.Pool drops items at random, so the number of allocated bytes varies widely between runs.

package reconcile

import (
	"runtime"
	"testing"
)

// TestOpenFleetCost checks that the cost of one more proxy in an update does not grow with the number of services, if the
// proxy's namespace has others with the same port. The test counts bytes as well, because a copy of a list takes only one allocation.
func TestOpenFleetCost(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // concurrent builds may each learn the same template
	cost := func(workloads, connected int, pods bool) (costs []float64) {
		m := newFleet(t, workloads, workloads+1, pods)
		m.open()
		for n := range connected {
			m.connect(10 * n)
		}
		for _, change := range []func(){
			func() { m.add(workloads) },
			func() { m.declare("Block", "team0/stolen", "workloads: [w0], reason: stolen") },
		} {
			change()
			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			m.updateAll(connected - 1)
			runtime.ReadMemStats(&after)
			costs = append(costs, float64(after.Mallocs-before.Mallocs), float64(after.TotalAlloc-before.TotalAlloc))
		}
		return costs
	}
	for _, pods := range []bool{false, true} {
		perProxy := func(workloads int) []float64 {
			few, all := cost(workloads, 2, pods), cost(workloads, 6, pods)
			for i := range all {
				all[i] = (all[i] - few[i]) / 4
			}
			return all
		}
		small, large := perProxy(60), perProxy(240)
		for i, name := range []string{"allocations for a new workload", "bytes for a new workload", "allocations for a Block", "bytes for a Block"} {
			if t.Logf("pods %t: %.0f and %.0f %s", pods, small[i], large[i], name); large[i] > 1.7*small[i] {
				t.Errorf("pods %t: a proxy costs %.0f %s among 240 services, and %.0f among 60", pods, large[i], name, small[i])
			}
		}
	}
}
