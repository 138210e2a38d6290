//go:build system

package hosts_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest"
)

// TestJoinPage runs the commands in docs/getting-started/vms.md, unmodified, on two simulated hosts. Shell
// functions stand in for the package manager and systemd. The tests in deploy/packages use the real ones.
func TestJoinPage(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile("../../../docs/getting-started/vms.md")
	if err != nil {
		t.Fatal(err)
	}
	setup, err := os.ReadFile("testdata/vms.sh")
	if err != nil {
		t.Fatal(err)
	}
	dir, err := os.MkdirTemp("", "join")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	bin := filepath.Join(dir, "bin")
	zttest.CopyPrograms(t, bin)
	units, err := filepath.Abs("../../../deploy/packages")
	if err != nil {
		t.Fatal(err)
	}
	blocks := regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(string(page), -1)
	if len(blocks) != 5 {
		t.Fatalf("%d blocks of commands, want 5", len(blocks))
	}
	for i, name := range []string{"1", "2", "3", "4", "5"} {
		if err := os.WriteFile(filepath.Join(dir, name+".sh"), []byte(blocks[i][1]), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	zttest.ClaimSlot(t)
	cmd := exec.Command("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "timeout", "-k", "1", "600", "bash", "-s")
	cmd.Stdin = strings.NewReader(string(setup))
	cmd.Dir = dir
	cmd.Env = append(os.Environ(), "PATH="+bin+":/usr/sbin:/usr/bin:/sbin:/bin", "UNITS="+units)
	out, err := cmd.CombinedOutput()
	for _, want := range []string{"3 added, 0 changed, 0 removed", "\nseven\n", "RBAC: access denied", "Empty reply from server"} {
		if !strings.Contains(string(out), want) {
			t.Errorf("the output does not contain %q", want)
		}
	}
	if err != nil || t.Failed() {
		t.Fatalf("%v\n%s", err, out)
	}
}
