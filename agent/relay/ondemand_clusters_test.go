package relay

import (
	"fmt"
	"log/slog"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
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

// TestStandbyAfterWarming checks that Envoy's first endpoints for a cluster omit the standby instances, which follow unless
// newer endpoints have arrived.
func TestStandbyAfterWarming(t *testing.T) { synctest.Test(t, testStandbyAfterWarming) }

func testStandbyAfterWarming(t *testing.T) {
	envoy := httptest.NewRecorder()
	d := &demand{call: &envoyCall{w: envoy}, endpoints: newEndpointCache(), wake: make(chan struct{}, 1)}
	push := func(names ...string) {
		m := &discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.EndpointType}
		for _, name := range names {
			r := xds.Endpoints(name, []xds.Endpoint{{Address: "10.0.0.1", Port: 1}, {Address: "10.0.0.2", Port: 1, Standby: 1}})
			m.Resources = append(m.Resources, &discoveryv3.Resource{Name: name, Version: r.Version, Resource: r.Any()})
		}
		check(t, d.send(m, nil))
	}
	d.endpoints.follow(map[string]optionalCluster{"withheld": {endpoints: "withheld"}})
	d.handle(&discoveryv3.DeltaDiscoveryRequest{
		TypeUrl: xds.EndpointType, ResourceNamesSubscribe: []string{"loaded", "new"}, InitialResourceVersions: map[string]string{"loaded": "old"},
	})
	push("loaded", "new", "withheld")
	d.handle(&discoveryv3.DeltaDiscoveryRequest{TypeUrl: xds.EndpointType, ResourceNamesSubscribe: []string{"withheld"}})
	push("new")
	time.Sleep(standbyDelay)
	synctest.Wait()
	push("loaded")
	var got []string
	for envoy.Body.Len() > 0 {
		m := &discoveryv3.DeltaDiscoveryResponse{}
		_, err := readMessage(envoy.Body, m)
		check(t, err)
		for _, r := range m.Resources {
			endpoints, _ := xds.ReadEndpoints(r.Resource)
			got = append(got, fmt.Sprint(r.Name, " ", len(endpoints)))
		}
	}
	if want := []string{"loaded 2", "new 1", "withheld 1", "new 2", "withheld 2", "loaded 2"}; !slices.Equal(got, want) {
		t.Errorf("Envoy got %q, want %q", got, want)
	}
}
