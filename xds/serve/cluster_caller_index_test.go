package serve

import (
	"fmt"
	"testing"

	"github.com/ztmesh/ztmesh/xds"
)

// TestEndpointsReachCallers checks that changed endpoints wake exactly the proxies that have the cluster, on both
// sides of the limit of the index, and that the index forgets removed proxies.
func TestEndpointsReachCallers(t *testing.T) {
	f := New(Config{Retain: true})
	f.SetEndpoints(nil)
	port := uint32(0)
	wakes := func(cluster int) bool {
		f.DrainChanged()
		port++
		name := fmt.Sprint("c", cluster)
		f.SetEndpoints(map[string]*xds.Assignment{name: xds.NewAssignment(name, []xds.Endpoint{{Address: "127.0.0.1", Port: port}})})
		_, changed := f.DrainChanged()
		return len(changed) > 0
	}
	for _, n := range []int{1, maxIndexedClusters, maxIndexedClusters + 1, maxIndexedClusters + 2, 2, 100, 3} {
		clusters := map[string]*xds.Resource{}
		for i := range n {
			name := fmt.Sprint("c", i)
			clusters[name] = &xds.Resource{Type: xds.ClusterType, Name: name, Version: "1"}
		}
		f.SetResources(1, map[string]*xds.Resources{"a": {xds.ClusterType: clusters}})
		if first, last, other := wakes(0), wakes(n-1), wakes(n); !first || !last || other {
			t.Errorf("%d clusters: the first wakes the proxy: %t, the last: %t, another: %t", n, first, last, other)
		}
	}
	p := f.find("a")
	resources := p.currentConfig().resources
	f.SetResources(1, map[string]*xds.Resources{"a": nil})
	p.setResources(resources, 1) // a setter that found the proxy before it was removed
	if n := len(f.callers.byCluster) + len(f.callers.wide); n != 0 {
		t.Errorf("the index has %d entries after the proxy was removed", n)
	}
}
