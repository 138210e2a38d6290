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

// TestDNS runs testdata/dns.sh in new Linux namespaces. The script checks the DNS queries of applications and of
// root on a host with two agents, while the agents are running, replaced, frozen, killed and cut off from the control plane.
func TestDNS(t *testing.T) {
	t.Parallel()
	testdata, err := filepath.Abs("testdata")
	if err != nil {
		t.Fatal(err)
	}
	zttest.ClaimSlot(t)
	cmd := exec.Command("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc",
		"timeout", "-k", "1", "300", "bash", filepath.Join(testdata, "dns.sh"), filepath.Join(testdata, "dns.py"))
	cmd.Dir = t.TempDir()
	cmd.Env = append(os.Environ(), "PATH="+zttest.Programs(t)+":"+os.Getenv("PATH"))
	out, err := cmd.CombinedOutput()
	if err != nil || !strings.HasSuffix(string(out), "== done\n") {
		last, _ := os.ReadFile(filepath.Join(cmd.Dir, "await.log"))
		t.Fatalf("%v\n%s\noutput of the last awaited command:\n%s", err, out, last)
	}
}
