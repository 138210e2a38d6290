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

// TestUnacceptedExternal runs testdata/external.sh in new Linux namespaces. The script checks which explicit
// and intercepted calls reach another namespace's external service, and who can read the denied calls.
func TestUnacceptedExternal(t *testing.T) {
	t.Parallel()
	runInNamespaces(t, "testdata/external.sh")
}

// TestRealNames runs testdata/realnames.sh in new Linux namespaces. The script calls external services by their real
// names in each interception mode, and checks that nothing leaks if other destinations are refused.
func TestRealNames(t *testing.T) {
	t.Parallel()
	runInNamespaces(t, "testdata/realnames.sh")
}

// TestRoutingByAddress runs testdata/routing.sh in new Linux namespaces. The script checks that the dialed address
// selects a service or an instance, that the Host header arrives unchanged, and that updates drain no connection.
func TestRoutingByAddress(t *testing.T) {
	t.Parallel()
	runInNamespaces(t, "testdata/routing.sh")
}

// TestRoutingByIPv6Address runs testdata/routing6.sh in new Linux namespaces. The script calls instances by their
// addresses on hosts that have only IPv6.
func TestRoutingByIPv6Address(t *testing.T) {
	t.Parallel()
	runInNamespaces(t, "testdata/routing6.sh")
}

// runInNamespaces runs a script as root in new network, mount and process namespaces. The script's last step
// must be "done".
func runInNamespaces(t *testing.T, file string) {
	t.Helper()
	script, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	zttest.ClaimSlot(t)
	cmd := exec.Command("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc",
		"timeout", "-k", "1", "300", "bash", "-s")
	cmd.Stdin = strings.NewReader(string(script))
	cmd.Dir = t.TempDir()
	cmd.Env = append(os.Environ(), "PATH="+zttest.Programs(t)+":"+os.Getenv("PATH"))
	out, err := cmd.CombinedOutput()
	if err != nil || !strings.HasSuffix(string(out), "== done\n") {
		last, _ := os.ReadFile(filepath.Join(cmd.Dir, "await.log"))
		t.Fatalf("%v\n%s\noutput of the last awaited command:\n%s", err, out, last)
	}
}
