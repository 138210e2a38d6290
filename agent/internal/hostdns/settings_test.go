package hostdns

import (
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
)

// TestPodFiles checks that a restarted sidecar ignores edits of the pod's files, unless the pod has a new sandbox.
func TestPodFiles(t *testing.T) {
	etc, data := t.TempDir(), datadir.Dir(t.TempDir())
	start := func(f Files, address string) Files {
		for name, text := range map[string]string{"hosts": f.Hosts, "resolv.conf": f.Resolv} {
			if err := os.WriteFile(filepath.Join(etc, name), []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		return PodFiles(datadir.NewDisk(data, slog.New(slog.DiscardHandler), time.Now), etc, address)
	}
	original := Files{Hosts: "10.0.0.1 api.example\n", Resolv: "nameserver 192.0.2.53\n"}
	edited := Files{Hosts: "10.0.0.2 api.example\n", Resolv: "nameserver 192.0.2.54\n"}
	if got := start(original, "10.1.0.1"); got != original {
		t.Errorf("first start: got %+v, want %+v", got, original)
	}
	if got := start(edited, "10.1.0.1"); got != original {
		t.Errorf("restart: got %+v, want %+v", got, original)
	}
	if got := start(edited, "10.1.0.2"); got != edited {
		t.Errorf("new sandbox: got %+v, want %+v", got, edited)
	}
}
