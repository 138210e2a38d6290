//go:build system

// Package clustered_test runs clustered software from Debian on simulated hosts, first without the mesh and then
// with it. The software's configuration is the same throughout.
//
// testdata/scenario.sh lists the steps, testdata/hosts.sh simulates the hosts, and each file in testdata/products
// configures, starts and checks one product.
package clustered_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest"
)

// TestClusteredSoftware runs testdata/scenario.sh in new Linux namespaces. The script restarts each member in turn,
// moves the running clusters into the mesh, restarts each member again, and takes the clusters out of the mesh. It
// follows the guides docs/guides/clustered-software.md and docs/guides/migrate-pods.md.
func TestClusteredSoftware(t *testing.T) {
	t.Parallel()
	runScenario(t, "testdata/scenario.sh")
}

// runScenario runs a script that uses testdata/hosts.sh in new Linux namespaces.
func runScenario(t *testing.T, script string) {
	t.Helper()
	script, err := filepath.Abs(script)
	if err != nil {
		t.Fatal(err)
	}
	dir, err := os.MkdirTemp("", "clustered") // other users cannot access t.TempDir
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	bin := filepath.Join(dir, "bin")
	zttest.CopyPrograms(t, bin)
	zttest.ClaimSlot(t)
	cmd := exec.Command("unshare", "--net", "--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc",
		"timeout", "-k", "1", "1500", "bash", script)
	cmd.Dir = dir
	cmd.Env = append(os.Environ(), "PATH="+bin+":"+os.Getenv("PATH"))
	out, err := cmd.CombinedOutput()
	t.Logf("%s", out)
	if err == nil && strings.HasSuffix(string(out), "== done\n") {
		return
	}
	logs, _ := filepath.Glob(filepath.Join(dir, "*.log")) // the pattern is valid
	for _, log := range logs {
		t.Logf("%s:\n%s", filepath.Base(log), zttest.Tail(log, 15))
	}
	t.Fatalf("the script did not finish: %v", err)
}
