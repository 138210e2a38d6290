package relay

import (
	"path/filepath"
	"testing"
	"time"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/xds"
)

// TestStoredManager checks that the store keeps a connection manager until Envoy unsubscribes. After a rollback, the stored
// listener must also work with an agent that cannot take the manager from the listener.
func TestStoredManager(t *testing.T) {
	t.Parallel()
	const name = "edge/_manager/a"
	s := openStore(files.OS{}, filepath.Join(t.TempDir(), "accepted.xds"), func() time.Time { return noon })
	defer s.close()
	check(t, s.accept(1, &discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.ExtensionType, Resources: resources(name+"=1", "other=1")}, false))
	check(t, s.accept(1, &discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.ExtensionType, RemovedResources: []string{name, "other"}}, false))
	wantVersions(t, s, "TypedExtensionConfig "+name+"=1")
	check(t, s.remove(xds.ExtensionType, []string{name}))
	wantVersions(t, s)
}
