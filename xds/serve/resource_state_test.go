package serve

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	"github.com/ztmesh/ztmesh/xds"
)

// TestSharedMaps checks that entries and nameSet behave like plain maps after any sequence of operations, and
// never write to a shared map.
func TestSharedMaps(t *testing.T) {
	for _, seed := range trial.Seeds(t, 15, 60) {
		random := rand.New(rand.NewPCG(seed, 0))
		var shared [3]map[string]*xds.Resource // maps that entries and asked may refer to
		for i := range shared {
			shared[i] = map[string]*xds.Resource{}
			for _, name := range []string{"a", "b", "c"} {
				if random.IntN(3) > 0 {
					shared[i][name] = res(xds.ListenerType, name, fmt.Sprint(random.IntN(2)))
				}
			}
		}
		before := make([]map[string]*xds.Resource, len(shared))
		for i := range shared {
			before[i] = maps.Clone(shared[i])
		}
		var entries entries
		var asked nameSet
		wantEntries, wantNames := map[string]entry{}, map[string]struct{}{}
		for range 60 {
			name := string(rune('a' + random.IntN(4)))
			switch at := shared[random.IntN(len(shared))]; random.IntN(9) {
			case 0:
				e := entry{sent: fmt.Sprint(random.IntN(2)), acked: fmt.Sprint(random.IntN(2)), delivered: true, isolate: random.IntN(8) == 0}
				*entries.edit(name), wantEntries[name] = e, e
			case 1:
				entries.remove(name)
				delete(wantEntries, name)
			case 2: // as if a change was ACKed
				for name, r := range at {
					e := entry{sent: r.Version, acked: r.Version, delivered: true}
					*entries.edit(name), wantEntries[name] = e, e
					asked.add(name)
					wantNames[name] = struct{}{}
				}
				for name := range maps.Clone(wantEntries) {
					if at[name] == nil && random.IntN(2) == 0 {
						entries.remove(name)
						delete(wantEntries, name)
						asked.remove(name)
						delete(wantNames, name)
					}
				}
			case 3:
				asked.add(name)
				wantNames[name] = struct{}{}
			case 4:
				asked.remove(name)
				delete(wantNames, name)
			case 5:
				entries.rebase(at, differingNames(entries.shared, at))
			case 6:
				entries.share(at)
				asked.share(at)
			default:
				entries.compact(at)
				asked.compact(at)
			}
			if diff := cmp.Diff(wantEntries, maps.Collect(entries.all()), cmp.AllowUnexported(entry{})); diff != "" {
				t.Fatalf("seed %d: entries (-want +got):\n%s", seed, diff)
			}
			got := map[string]struct{}{}
			for name := range asked.all() {
				got[name] = struct{}{}
			}
			if diff := cmp.Diff(wantNames, got); diff != "" || asked.len() != len(wantNames) {
				t.Fatalf("seed %d: %d names (-want +got):\n%s", seed, asked.len(), diff)
			}
			for _, name := range []string{"a", "b", "c", "d"} {
				e, known := entries.get(name)
				want, exists := wantEntries[name]
				if _, wanted := wantNames[name]; e != want || known != exists || entries.has(name) != exists || asked.has(name) != wanted {
					t.Fatalf("seed %d: %s: got %v, known %t, asked for %t; want %v, known %t", seed, name, e, known, asked.has(name), want, exists)
				}
			}
		}
		for i := range shared {
			if !maps.Equal(shared[i], before[i]) {
				t.Fatalf("seed %d: a shared map was changed", seed)
			}
		}
	}
}

// TestAckedResourcesAreNotStored checks that a fully ACKed stream stores no per-resource state, and that it
// still receives exactly the resources that change later.
func TestAckedResourcesAreNotStored(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("web-1")
	typesWithState := func() (of []string) {
		p := s.find("web-1")
		p.mu.Lock()
		stream := p.streams[0]
		p.mu.Unlock()
		stream.mu.Lock()
		defer stream.mu.Unlock()
		for _, w := range stream.watches {
			if w != nil && w.typeURL != xds.EndpointType && len(w.entries.overrides)+len(w.subscribed.toggled)+len(w.outstanding) > 0 {
				of = append(of, typeLabel(w.typeURL))
			}
		}
		return of
	}
	if of := typesWithState(); len(of) > 0 {
		t.Errorf("everything is ACKed, but the stream stores names of %v", of)
	}
	s.SetResources(2, map[string]*xds.Resources{"web-1": with("extension policy/http@2")})
	c.accept(xds.ExtensionType, "+policy/http@2")
	s.status("web-1", func(p testStatus) bool { return p.AckedRevision >= 2 })
	if of := typesWithState(); len(of) > 0 {
		t.Errorf("everything is ACKed again, but the stream stores names of %v", of)
	}
	c.unsubscribe(xds.ExtensionType, "gate/http")
	c.subscribe(xds.ExtensionType, "gate/http") // as if it had dropped the resource
	c.accept(xds.ExtensionType, "+gate/http@1")
	c.expectNothing()
}
