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

// TestCallerAddress runs testdata/callers.sh in new Linux namespaces. The script checks which source address
// applications see, on a VM and behind a pod's rules, for each way in which an application can listen.
func TestCallerAddress(t *testing.T) {
	t.Parallel()
	script, err := filepath.Abs("testdata/callers.sh")
	if err != nil {
		t.Fatal(err)
	}
	dir, err := os.MkdirTemp("", "callers") // other users cannot access t.TempDir
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	bin := filepath.Join(dir, "bin")
	zttest.CopyPrograms(t, bin)
	zttest.ClaimSlot(t)
	cmd := exec.Command("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "timeout", "-k", "1", "600", "bash", script)
	cmd.Dir = dir
	cmd.Env = append(os.Environ(), "PATH="+bin+":"+os.Getenv("PATH"))
	out, err := cmd.CombinedOutput()
	if err != nil || !strings.HasSuffix(string(out), "== done\n") {
		last, _ := os.ReadFile(filepath.Join(dir, "await.log"))
		t.Fatalf("%v\n%s\noutput of the last awaited command:\n%s", err, out, last)
	}
}
