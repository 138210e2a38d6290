package serve

import (
	"slices"
	"strings"
	"testing"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/xds"
)

// TestSharedEndpoints checks that streams with many endpoints keep sharing them while all endpoints change, and that each stream
// still receives exactly its own changes.
func TestSharedEndpoints(t *testing.T) {
	const clusters = 8 * maxIndexedClusters
	first := newWideWatch(clusters)
	f := first.stream.fleet
	second, late := (&wideWatch{names: first.names[1:]}).connect(f), (&wideWatch{names: first.names}).connect(f)
	stored := func(w *wideWatch) int { return len(w.entries.overrides) + len(w.subscribed.toggled) }
	for n, name := range first.names {
		first.move(name, 1)
		for _, w := range []*wideWatch{first, second} {
			want := 0
			if slices.Contains(w.names, name) {
				want = 1
			}
			if sent := w.exchange(); len(sent) != want || want == 1 && !strings.HasPrefix(sent[0], name+"@") {
				t.Fatalf("after a change of %s, the stream sent %v", name, sent)
			}
			if stored(w) > maxIndexedClusters+1 {
				t.Fatalf("after %d changes, the stream stores %d names", n+1, stored(w))
			}
		}
	}
	if sent := late.exchange(); len(sent) != clusters {
		t.Errorf("a stream that missed %d changes sent %d", clusters, len(sent))
	}
	if again := (&wideWatch{names: first.names}).connect(f); again.snapshot != late.snapshot {
		t.Error("two streams with the same endpoints have different snapshots")
	}
	first.updateSubscription(&discoveryv3.DeltaDiscoveryRequest{ResourceNamesUnsubscribe: first.names[3:]})
	if first.exchange(); stored(first)+len(first.snapshot.byName) != 3 {
		t.Errorf("a stream with 3 endpoints stores %d names and has a snapshot of %d", stored(first), len(first.snapshot.byName))
	}
}

// TestSharingResumes checks that a stream shares its endpoints again after a time in which it could not.
func TestSharingResumes(t *testing.T) {
	w := newWideWatch(4 * maxIndexedClusters)
	f, granted := w.stream.fleet, w.config().resources
	f.SetResources(1, map[string]*xds.Resources{"a": {}})
	w.entries.share(nil) // as after a reconnect
	w.syncState(w.config())
	w.updateSubscription(&discoveryv3.DeltaDiscoveryRequest{ResourceNamesUnsubscribe: w.names})
	w.exchange()
	f.SetResources(1, map[string]*xds.Resources{"a": granted})
	w.updateSubscription(&discoveryv3.DeltaDiscoveryRequest{ResourceNamesSubscribe: w.names})
	if sent := w.exchange(); len(sent) != len(w.names) || len(w.entries.overrides) > 0 {
		t.Errorf("the stream sent %d of %d endpoints, and stores %d", len(sent), len(w.names), len(w.entries.overrides))
	}
}
