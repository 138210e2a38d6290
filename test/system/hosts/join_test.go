//go:build system

package hosts_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest"
)

// TestJoin runs testdata/join.sh in new Linux namespaces. In the script, unmodified applications call each
// other through the mesh by their usual host names. The test requires root, because the applications run as
// different Unix users.
func TestJoin(t *testing.T) {
	t.Parallel()
	runWithUsers(t, "testdata/join.sh", "./test/system/hosts/testdata/get")
}

// runWithUsers runs a script in new Linux namespaces, in a directory that all Unix users can access. The script's
// PATH contains the product's programs, and the programs built from the given packages.
func runWithUsers(t *testing.T, file string, packages ...string) {
	t.Helper()
	script, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	runScript(t, string(script), packages...)
}

// runScript is like runWithUsers, but takes the script's text.
func runScript(t *testing.T, script string, packages ...string) {
	t.Helper()
	dir, err := os.MkdirTemp("", "join") // other users cannot access t.TempDir
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	bin := filepath.Join(dir, "bin")
	zttest.CopyPrograms(t, bin)
	for _, p := range packages {
		if err := zttest.Build(bin, p); err != nil {
			t.Fatal(err)
		}
	}
	zttest.ClaimSlot(t)
	cmd := exec.Command("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc",
		"timeout", "-k", "1", "600", "bash", "-s")
	cmd.Stdin = strings.NewReader(script)
	cmd.Dir = dir
	cmd.Env = append(os.Environ(), "PATH="+bin+":"+os.Getenv("PATH"), "GO_CLIENT="+filepath.Join(bin, "get"))
	out, err := cmd.CombinedOutput()
	if os.Getenv("ZT_BENCH") != "" {
		t.Logf("%s", out)
	}
	if err != nil || !strings.HasSuffix(string(out), "== done\n") {
		last, _ := os.ReadFile(filepath.Join(dir, "await.log"))
		t.Fatalf("%v\n%s\noutput of the last awaited command:\n%s", err, out, last)
	}
}
