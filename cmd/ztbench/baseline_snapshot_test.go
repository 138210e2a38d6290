package main

import (
	"encoding/json"
	"os"
	"path/filepath"
	"testing"
)

// TestSnapshotsFollow checks that the snapshot server sends a change to exactly the affected proxies.
func TestSnapshotsFollow(t *testing.T) {
	w := workload{services: 10, proxies: 1}
	file := fleetFile{TrustDomain: trustDomain}
	for i := range w.services {
		file.Instances = append(file.Instances, instance{ID: w.name(i), Workload: w.ref(i), Address: bare.address(i)})
	}
	path := filepath.Join(t.TempDir(), "fleet.json")
	b, err := json.Marshal(file)
	if err == nil {
		err = os.WriteFile(path, b, 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	s := newSnapshots()
	if _, err := s.handle(t.Context(), request{Op: "load", Fleet: path, Spec: w.spec()}); err != nil {
		t.Fatal(err)
	}
	versions := func() map[string]string {
		out := map[string]string{}
		for _, m := range file.Instances {
			snapshot, err := s.cache.GetSnapshot(m.ID)
			if err != nil {
				t.Fatal(err)
			}
			b, err := json.Marshal(snapshot)
			if err != nil {
				t.Fatal(err)
			}
			out[m.ID] = string(b)
		}
		return out
	}
	for _, experiment := range []string{grant, wide} {
		for round := range 2 {
			before := versions()
			if _, err := s.handle(t.Context(), request{Op: "change", Spec: changeSpec(w, experiment, round)}); err != nil {
				t.Fatal(err)
			}
			changed := map[string]bool{}
			for id, v := range versions() {
				if v != before[id] {
					changed[id] = true
				}
			}
			for _, id := range w.affected(file, experiment, round) {
				if !changed[id] {
					t.Errorf("%s, round %d: %s did not receive the change", experiment, round, id)
				}
				delete(changed, id)
			}
			if len(changed) > 0 {
				t.Errorf("%s, round %d: unaffected proxies %v received the change", experiment, round, changed)
			}
		}
	}
}
