package parent

import (
	"fmt"
	"os"
	"path/filepath"
	"syscall"

	"golang.org/x/sys/unix"
)

// Supported reports whether Run works on this operating system.
const Supported = true

const ownExecutable = "/proc/self/exe"

// childAttributes makes the kernel kill a child when the parent is killed. The child stays in the parent's process
// group, because it may have to read a join token from the terminal.
func childAttributes() *syscall.SysProcAttr { return &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL} }

// adoptOrphans makes this process the parent of an Envoy whose agent has exited. Process 1 of a container may never
// reap such an Envoy.
func adoptOrphans() { _ = unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) }

// inherit keeps a descriptor open across exec. It fails only if the descriptor is closed.
func inherit(fd int) { _, _ = unix.FcntlInt(uintptr(fd), unix.F_SETFD, 0) }

// pin opens an executable, so that it can still be run after it has been replaced or deleted.
func pin(path string) (*os.File, error) { return os.OpenFile(path, unix.O_PATH, 0) }

// pinnedPath returns a path for the result of pin.
func pinnedPath(f *os.File) string { return fmt.Sprint("/proc/self/fd/", f.Fd()) }

// restoreProcessName names the process after its program. The kernel names it after the descriptor if it was started
// through pinnedPath. The name is only for display, so errors are ignored.
func restoreProcessName() {
	_ = os.WriteFile(fmt.Sprintf("/proc/self/task/%d/comm", os.Getpid()), []byte(filepath.Base(os.Args[0])), 0)
}

// memoryFile returns a file that needs no file system.
func memoryFile() (*os.File, error) {
	fd, err := unix.MemfdCreate("ztagent", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, os.NewSyscallError("memfd_create", err)
	}
	return os.NewFile(uintptr(fd), "memory"), nil
}
