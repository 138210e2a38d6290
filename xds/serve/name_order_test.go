package serve

import (
	"crypto/sha256"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	"github.com/ztmesh/ztmesh/xds"
)

// TestClusterDigest checks that the digest of many clusters equals the one that an agent computes, whichever clusters came before.
func TestClusterDigest(t *testing.T) {
	if got, want := xds.Digest(map[string]string{"b": "2", "a": "1"}), sha256.Sum256([]byte("a\x001\nb\x002\n")); got != fmt.Sprintf("%x", want[:16]) {
		t.Errorf("got the digest %s, but released agents compute %x", got, want[:16])
	}
	random, f := rand.New(rand.NewPCG(trial.Seed(t), 0)), New(Config{Retain: true})
	for revision := range uint64(200) {
		clusters, versions := map[string]*xds.Resource{}, map[string]string{}
		first := 30 * random.IntN(3)
		for n := range []int{100, 105, 600}[revision/20%3] {
			if name := fmt.Sprint("c", first+n); random.IntN(50) > 0 {
				versions[name] = fmt.Sprint(random.IntN(2))
				clusters[name] = res(xds.ClusterType, name, versions[name])
			}
		}
		f.SetResources(revision, map[string]*xds.Resources{"a": {xds.ClusterType: clusters}})
		p := f.find("a")
		p.acked.start(time.Now())
		for range 2 {
			if got, want := p.ackedDigest(xds.ClusterType, &f.clusters), xds.Digest(versions); got != want {
				t.Fatalf("revision %d: got the digest %s, want %s", revision, got, want)
			}
		}
		if known := len(f.clusters.order.known.Load().sorted); known > 3*600 {
			t.Fatalf("revision %d: the fleet remembers %d names", revision, known)
		}
	}
}
