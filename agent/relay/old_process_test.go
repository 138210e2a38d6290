package relay

import (
	"path/filepath"
	"slices"
	"testing"
	"time"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	"github.com/ztmesh/ztmesh/xds"
)

// TestRemovalBeforeOldProcessConnects lets the new process accept a removal first, as it may after a restart of the agent.
func TestRemovalBeforeOldProcessConnects(t *testing.T) {
	r := &Relay{store: openStore(files.OS{}, filepath.Join(t.TempDir(), "store"), time.Now)}
	defer r.store.close()
	r.processes.changed = broadcast.New()
	check(t, r.store.accept(1, &discoveryv3.DeltaDiscoveryResponse{
		TypeUrl: xds.ClusterType, Resources: []*discoveryv3.Resource{{Name: "removed", Version: "1"}},
	}, false))
	u := Upgrade{Old: "old", ResetListener: &discoveryv3.Resource{Name: xds.DrainingResetListener}}
	r.SetUpgrade(u)
	check(t, r.store.remove(xds.ClusterType, []string{"removed"}))
	f := r.newFollower(xds.Features{})
	f.handle(&discoveryv3.DeltaDiscoveryRequest{TypeUrl: xds.ClusterType, InitialResourceVersions: map[string]string{"removed": "1", "never stored": "1"}})
	if got := f.changes(u, xds.Features{}, nil); len(got) != 1 || !slices.Equal(got[0].RemovedResources, []string{"removed"}) {
		t.Errorf("got the responses %v, want one removal", got)
	}
}

// TestOldProcessKeepsOrder checks that an old process that is behind gets a policy before the filter that lifts a Block.
func TestOldProcessKeepsOrder(t *testing.T) {
	r := &Relay{store: openStore(files.OS{}, filepath.Join(t.TempDir(), "store"), time.Now)}
	defer r.store.close()
	want := []string{"userblock/a", "policy/a", "block/a"}
	for _, name := range want {
		check(t, r.store.accept(1, &discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.ExtensionType, Resources: []*discoveryv3.Resource{{Name: name, Version: "2"}}}, false))
	}
	f := r.newFollower(xds.Features{})
	f.handle(&discoveryv3.DeltaDiscoveryRequest{TypeUrl: xds.ExtensionType, ResourceNamesSubscribe: want})
	var got []string
	for _, m := range f.changes(Upgrade{Old: "old"}, xds.Features{}, nil) {
		got = append(got, m.Resources[0].Name)
	}
	if !slices.Equal(got, want) {
		t.Errorf("got the order %v, want %v", got, want)
	}
}
