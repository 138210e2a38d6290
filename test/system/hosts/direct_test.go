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

// TestDirectConnections runs testdata/direct.sh in new Linux namespaces. The script opens connections before the agents
// start, and checks which of them are reported, kept and terminated as the spec changes.
func TestDirectConnections(t *testing.T) { runOnFourHosts(t, "testdata/direct.sh") }

// TestMissingRules checks what an agent and the servers report while the agent cannot install its rules.
func TestMissingRules(t *testing.T) { runOnFourHosts(t, "testdata/missing_rules.sh") }

// TestUndeclaredPorts checks that "ztctl check" names the ports of an application that other hosts reach without the proxy.
func TestUndeclaredPorts(t *testing.T) { runOnFourHosts(t, "testdata/undeclared_ports.sh") }

// runOnFourHosts runs a script that uses testdata/four_hosts.sh.
func runOnFourHosts(t *testing.T, script string) {
	t.Parallel()
	script, err := filepath.Abs(script)
	if err != nil {
		t.Fatal(err)
	}
	dir, err := os.MkdirTemp("", "direct") // other users cannot access t.TempDir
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
