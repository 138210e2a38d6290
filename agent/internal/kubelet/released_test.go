package kubelet

import (
	"errors"
	"flag"
	"net/http"
	"net/http/httptest"
	"os"
	"testing"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/pod"
)

var update = flag.Bool("update", false, "write missing fixtures")

// TestReleasedFiles reads the kubelet's address and both results of the rollout check, which a sidecar of release c678d4a8 saved.
func TestReleasedFiles(t *testing.T) {
	const fixtures, kubelet = "testdata/c678d4a8", "10.89.0.1:1"
	probe := func(dir, from string) int {
		w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodGet, pod.ReadyPath, nil)
		r.RemoteAddr = from
		r.Header.Set(pod.HookTokenHeader, "t")
		GuardHooks(succeed, pod.Probes{"app/preStop": {Hook: &pod.Hook{Token: "t"}}}, datadir.Dir(dir).KubeletFile(), quiet).ServeHTTP(w, r)
		return w.Code
	}
	for name, state := range map[string]string{"ready": stateOpen, "unready": stateHeld} {
		fixture, dir := fixtures+"/"+name, t.TempDir()
		if _, err := os.Stat(fixture); *update && errors.Is(err, os.ErrNotExist) && os.MkdirAll(fixture, 0o755) == nil {
			NewRolloutGate(datadir.Dir(fixture).RolloutFile()).save(state, quiet)
			probe(fixture, kubelet)
		}
		if err := os.CopyFS(dir, os.DirFS(fixture)); err != nil {
			t.Fatal(err)
		}
		if got := NewRolloutGate(datadir.Dir(dir).RolloutFile()).state; got != state {
			t.Errorf("the gate of the %s pod has the state %q, want %q", name, got, state)
		}
		if other, own := probe(dir, "10.89.0.7:1"), probe(dir, kubelet); other != http.StatusForbidden || own != http.StatusOK {
			t.Errorf("another client got the status %d and the kubelet got %d, want 403 and 200", other, own)
		}
	}
}
