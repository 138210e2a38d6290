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

// TestHosts runs testdata/hosts.sh in new Linux namespaces. The script runs three servers and two
// applications on separate simulated hosts. It kills one server, changes the addresses of two hosts, and then
// audits the hosts' open ports.
func TestHosts(t *testing.T) {
	t.Parallel()
	script, err := os.ReadFile("testdata/hosts.sh")
	if err != nil {
		t.Fatal(err)
	}
	bin := zttest.Programs(t)
	zttest.ClaimSlot(t)
	cmd := exec.Command("unshare", "--map-root-user", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc",
		"timeout", "-k", "1", "600", "bash", "-s")
	cmd.Stdin = strings.NewReader(string(script))
	cmd.Dir = t.TempDir()
	cmd.Env = append(os.Environ(), "PATH="+bin+":"+os.Getenv("PATH"))
	out, err := cmd.CombinedOutput()
	if err != nil || !strings.HasSuffix(string(out), "== done\n") {
		last, _ := os.ReadFile(filepath.Join(cmd.Dir, "await.log"))
		t.Fatalf("%v\n%s\noutput of the last awaited command:\n%s", err, out, last)
	}
}
