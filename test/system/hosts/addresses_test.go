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

// TestFurtherAddresses runs testdata/addresses.sh in new Linux namespaces. The script onboards hosts with two networks,
// both IP families and a floating address one by one, and checks every address at each step.
func TestFurtherAddresses(t *testing.T) {
	t.Parallel()
	runWithHosts(t, "addresses.sh")
}

// TestAddressDeltas runs testdata/deltas.sh, which checks that an instance's new address reaches a caller as a short delta, also
// after the caller's agent or the server has restarted.
func TestAddressDeltas(t *testing.T) {
	t.Parallel()
	runWithHosts(t, "deltas.sh")
}

// runWithHosts runs a script from testdata in new Linux namespaces.
func runWithHosts(t *testing.T, script string) {
	t.Helper()
	testdata, err := filepath.Abs("testdata")
	if err != nil {
		t.Fatal(err)
	}
	zttest.ClaimSlot(t)
	cmd := exec.Command("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc",
		"timeout", "-k", "1", "600", "bash", filepath.Join(testdata, script))
	cmd.Dir = t.TempDir()
	cmd.Env = append(os.Environ(), "PATH="+zttest.Programs(t)+":"+os.Getenv("PATH"), "WHY_SH="+filepath.Join(testdata, "why.sh"))
	if out, err := cmd.CombinedOutput(); err != nil || !strings.HasSuffix(string(out), "== done\n") {
		t.Fatalf("%v\n%s", err, out)
	}
}
