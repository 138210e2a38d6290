package hostdns

import (
	"errors"
	"flag"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
)

var update = flag.Bool("update", false, "write missing fixtures")

// TestReleasedAnswers restores the lookups that an agent of release c678d4a8 saved.
func TestReleasedAnswers(t *testing.T) {
	r := New(Config{File: "../../testdata/c678d4a8/resolved-hosts.json"})
	defer r.stop()
	if diff := cmp.Diff(map[string]answer{
		"api.pay.example": {Addresses: addresses("203.0.113.10"), HostsFile: true},
		"db.pay.example":  {Addresses: addresses("203.0.113.11"), HostsFile: true},
	}, r.restored, cmpopts.EquateComparable(netip.Addr{})); diff != "" {
		t.Errorf("the lookups (-want +got):\n%s", diff)
	}
}

// TestReleasedPodFiles reads the DNS settings that a sidecar of release c678d4a8 saved.
func TestReleasedPodFiles(t *testing.T) {
	const fixture, address = "testdata/c678d4a8", "10.1.0.1"
	want := Files{Hosts: "10.0.0.1 api.example\n", Resolv: "nameserver 192.0.2.53\n", NSSwitch: "hosts: files dns\n"}
	start := func(dir, etc string) Files {
		return PodFiles(datadir.NewDisk(datadir.Dir(dir), slog.New(slog.DiscardHandler), time.Now), etc, address)
	}
	if _, err := os.Stat(fixture); *update && errors.Is(err, os.ErrNotExist) {
		etc, err := t.TempDir(), os.MkdirAll(fixture, 0o755)
		for name, text := range map[string]string{"hosts": want.Hosts, "resolv.conf": want.Resolv, "nsswitch.conf": want.NSSwitch} {
			err = errors.Join(err, os.WriteFile(filepath.Join(etc, name), []byte(text), 0o600))
		}
		if err != nil {
			t.Fatal(err)
		}
		start(fixture, etc)
	}
	dir := t.TempDir()
	if err := os.CopyFS(dir, os.DirFS(fixture)); err != nil {
		t.Fatal(err)
	}
	if got := start(dir, t.TempDir()); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}
