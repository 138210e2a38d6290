//go:build system

package packages_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// TestRestartsUnderLoad runs testdata/restarts.sh under systemd. The script kills and upgrades the agents of a caller and
// of PostgreSQL 20 times each, and upgrades their Envoy 5 times. No request may fail, and open transactions must survive
// all restarts of the agents and the first upgrade of Envoy.
func TestRestartsUnderLoad(t *testing.T) {
	root := filepath.Join(t.TempDir(), "root")
	debian(t, root, "iproute2,postgresql,procps,python3,sudo,systemd")
	build(t, "0.1.0", "deb", filepath.Join(root, "packages/0.1.0"))
	build(t, "0.2.0", "deb", filepath.Join(root, "packages/0.2.0"))
	run(t, nil, "ln", "-s", "/dev/null", filepath.Join(root, "etc/systemd/system/postgresql.service")) // the script starts its own server
	run(t, nil, "install", "-m", "0644", "testdata/restarts.sh", filepath.Join(root, "root/test.sh"))
	run(t, nil, "install", "-m", "0644", "testdata/load.py", filepath.Join(root, "srv"))

	out, err := exec.Command("timeout", "-k", "1", "1500", "testdata/boot.sh", root).CombinedOutput()
	log, readErr := os.ReadFile(filepath.Join(root, "root/test.log"))
	if readErr != nil {
		t.Fatalf("this test needs systemd, which cannot start on this machine; run it as root on a host with cgroup v2\n%v\n%s", err, out)
	}
	t.Logf("%s", log)
	if err != nil || !strings.HasSuffix(string(log), "+ : done\n") {
		t.Errorf("the script failed: %v\n%s", err, out)
	}
}
