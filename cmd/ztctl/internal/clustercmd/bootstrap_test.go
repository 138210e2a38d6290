package clustercmd

import (
	"encoding/json"
	"os"
	"path/filepath"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/agent/nodeclient"
)

// TestReleasedBootstrap reads a directory that "ztctl bootstrap" of each release wrote, and writes it again as a
// renewal does. The files that a running proxy watches must keep their names and their content.
func TestReleasedBootstrap(t *testing.T) {
	t.Run("624cc9fd", func(t *testing.T) {
		testReleasedBootstrap(t, "624cc9fd", "22c33e7e646e83c573b911b67c521d44", "127.0.0.1:40655")
	})
	t.Run("c678d4a8", func(t *testing.T) {
		testReleasedBootstrap(t, "c678d4a8", "6ebc1984f741dd99b0812771606f7155", "127.0.0.1:35279")
	})
}

func testReleasedBootstrap(t *testing.T, release, id, server string) {
	fixture := "../../testdata/" + release + "/batch"
	dir, renewed := t.TempDir(), t.TempDir()
	for _, f := range must(os.ReadDir(fixture)) {
		if err := os.WriteFile(filepath.Join(dir, f.Name()), must(os.ReadFile(filepath.Join(fixture, f.Name()))), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	in, certificates, err := loadInstance(dir)
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(instance{
		Instance: id, Workload: "shop/batch", TrustDomain: "shop.example", Address: "127.0.0.23", EgressAddress: "127.0.1.23",
		BindAddress: true, PublicRoots: "/etc/ssl/certs/ca-certificates.crt", AdminSocket: "/srv/batch/admin.sock",
		ServerList: nodeclient.ServerList{Servers: []string{server}}, Zone: "west", Weight: 20,
	}, in); diff != "" {
		t.Errorf("instance.json (-want +got):\n%s", diff)
	}
	if err := in.write(renewed, certificates); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"node.json", "control-bundle.json"} {
		decode := func(dir string) (v any) {
			if err := json.Unmarshal(must(os.ReadFile(filepath.Join(dir, name))), &v); err != nil {
				t.Fatal(err)
			}
			return v
		}
		if diff := cmp.Diff(decode(fixture), decode(renewed)); diff != "" {
			t.Errorf("%s (-released +renewed):\n%s", name, diff)
		}
	}
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}
