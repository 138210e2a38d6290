package serve

import (
	"fmt"
	"runtime"
	"slices"
	"testing"
	"weak"

	"github.com/ztmesh/ztmesh/xds"
)

func manyClusters(changed string) map[string]*xds.Resource {
	clusters := map[string]*xds.Resource{changed: res(xds.ClusterType, changed, "1")}
	for n := range maxIndexedClusters {
		clusters[fmt.Sprint("c", n)] = res(xds.ClusterType, fmt.Sprint("c", n), "1")
	}
	return clusters
}

// TestSharedClusters checks that proxies with the same maps share a result, and that a map never gets the result of an earlier one
// whose memory it has taken over.
func TestSharedClusters(t *testing.T) {
	var shared sharedClusters
	old := manyClusters("old")
	for round := range 600 {
		name := fmt.Sprint("new", round)
		next := manyClusters(name)
		first, second := shared.differingNames(old, next), shared.differingNames(old, next)
		if want := []string{name, "old"}; !slices.Equal(first, want) {
			t.Fatalf("got the differences %q, want %q", first, want)
		}
		if &first[0] != &second[0] {
			t.Fatal("the same maps were compared twice")
		}
		if got, want := shared.digest(next), xds.DigestSorted(new(nameOrder).sortedVersions(next)); got != want {
			t.Fatalf("round %d: got the digest %s, want %s", round, got, want)
		}
		if round%100 == 0 {
			cluster := weak.Make(next[name])
			if runtime.GC(); cluster.Value() != nil {
				t.Fatal("the results keep a cluster in memory")
			}
		}
	}
}
