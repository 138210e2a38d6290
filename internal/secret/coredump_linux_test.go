package secret_test

import (
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/ztmesh/ztmesh/internal/secret"
)

// TestKeepOutOfDumps crashes a process that would write a core dump, and checks that there is
// none. A child process inherits the limit.
func TestKeepOutOfDumps(t *testing.T) {
	const variable = "ZT_TEST_CRASH"
	if os.Getenv(variable) != "" {
		var limit unix.Rlimit
		if err := unix.Getrlimit(unix.RLIMIT_CORE, &limit); err != nil {
			t.Fatal(err)
		}
		limit.Cur = limit.Max
		if err := unix.Setrlimit(unix.RLIMIT_CORE, &limit); err != nil {
			t.Fatal(err)
		}
		if err := secret.KeepOutOfDumps(); err != nil {
			t.Fatal(err)
		}
		if dumpable, err := unix.PrctlRetInt(unix.PR_GET_DUMPABLE, 0, 0, 0, 0); dumpable != 0 || err != nil {
			t.Fatal(dumpable, err)
		}
		limits, err := exec.Command("cat", "/proc/self/limits").Output() // the limits of a child process
		if err != nil || !strings.Contains(string(limits), "Max core file size        1                    1 ") &&
			!strings.Contains(string(limits), "Max core file size        0                    0 ") {
			t.Fatalf("%s, %v", limits, err)
		}
		t.Log("crashes")
		// With GOTRACEBACK=crash, a panic raises SIGABRT. The test does not send SIGQUIT instead, because the
		// Go runtime can deadlock when that signal arrives at an arbitrary point.
		panic("deliberate crash")
	}
	cmd := exec.Command(os.Args[0], "-test.run=^TestKeepOutOfDumps$", "-test.v")
	cmd.Env, cmd.Dir = append(os.Environ(), variable+"=1", "GOTRACEBACK=crash"), t.TempDir()
	out, err := cmd.CombinedOutput()
	status, _ := cmd.ProcessState.Sys().(syscall.WaitStatus)
	if !strings.Contains(string(out), "crashes") || !status.Signaled() || status.CoreDump() {
		t.Errorf("%s\n%v", out, err)
	}
}
