package relay

import (
	"log/slog"
	"path/filepath"
	"testing"
	"time"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/xds"
)

// TestResumedEndpoints checks the request for endpoints with which Envoy reconnects after a demand has sent its own.
// The store must not replace Envoy's endpoints with older ones, and a server must not receive the late versions.
func TestResumedEndpoints(t *testing.T) {
	s := openStore(files.OS{}, filepath.Join(t.TempDir(), "store"), time.Now)
	defer s.close()
	check(t, s.accept(1, &discoveryv3.DeltaDiscoveryResponse{
		TypeUrl: xds.EndpointType, Resources: []*discoveryv3.Resource{{Name: "loaded", Version: "old"}},
	}, false))
	cache := newEndpointCache()
	own := cache.follow(map[string]optionalCluster{"withheld": {endpoints: "withheld"}})
	envoys := &discoveryv3.DeltaDiscoveryRequest{
		TypeUrl: xds.EndpointType, ResourceNamesSubscribe: []string{"loaded"}, InitialResourceVersions: map[string]string{"loaded": "new"},
	}
	cache.handle(envoys)
	if got := s.respond(envoys); got != nil {
		t.Errorf("the store responds with %v", got)
	}

	live := &stream{id: 2, store: s, logger: slog.New(slog.DiscardHandler), complete: map[string]bool{}}
	_, err := live.handleRequest(own)
	check(t, err)
	if changed, err := live.handleRequest(envoys); err != nil || !changed || envoys.InitialResourceVersions != nil {
		t.Errorf("the server receives %v, and the error is %v", envoys, err)
	}
}
