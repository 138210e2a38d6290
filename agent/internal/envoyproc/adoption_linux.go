package envoyproc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// Find returns the running Envoy processes that carry a Record of the data directory, newest first. The caller must
// release them.
func Find(dataDir string) (found []*Process) {
	dir, err := os.Stat(dataDir)
	if err != nil {
		return nil
	}
	entries, _ := os.ReadDir("/proc") // on error, no process is visible
	for _, e := range entries {
		pid, err := strconv.Atoi(e.Name())
		if err != nil {
			continue
		}
		// A wrapper script may pass the record to its children, but only the script leads the process group.
		if group, err := unix.Getpgid(pid); err != nil || group != pid {
			continue
		}
		if r, ok := readRecord(pid); ok && r.uses(pid, dataDir, dir) && hasAgentUser(pid, dataDir) {
			if p := watch(pid, r); p != nil {
				found = append(found, p)
			}
		}
	}
	slices.SortFunc(found, func(a, b *Process) int { return cmp.Compare(b.Started, a.Started) })
	return found
}

func readRecord(pid int) (Record, bool) {
	cmdline, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid)) // empty if the process has exited
	return parseRecord(string(cmdline))
}

// uses reports whether a process uses the data directory. The path alone does not tell, because containers may use
// one path for different directories. The second check also finds the Envoy of a directory that has been replaced, but
// the kernel may deny it.
func (r Record) uses(pid int, path string, dir os.FileInfo) bool {
	if r.DataDir == path && r.Inode == inode(dir) {
		return true
	}
	theirs, err := os.Stat(fmt.Sprintf("/proc/%d/root%s", pid, r.DataDir))
	return err == nil && os.SameFile(theirs, dir)
}

// hasAgentUser reports whether a process runs as the caller's user or as the owner of the data directory. Any other
// user could copy a record into a command line.
func hasAgentUser(pid int, dataDir string) bool {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	_, users, _ := strings.Cut(string(status), "\nUid:")
	var uid uint32
	if _, err := fmt.Sscan(users, &uid); err != nil {
		return false
	}
	var dir syscall.Stat_t
	return uid == uint32(os.Geteuid()) || os.Geteuid() == 0 && syscall.Stat(dataDir, &dir) == nil && uid == dir.Uid
}

// watch returns a Process for an Envoy that is not a child of this process, or nil if that Envoy has exited.
func watch(pid int, r Record) *Process {
	runs := func() bool {
		now, ok := readRecord(pid)
		return ok && now == r
	}
	handle, _ := os.FindProcess(pid) // always succeeds on Unix, and signals through a pidfd if the kernel has them
	pidfd := openPidfd(pid)
	ctx, cancel := context.WithCancel(context.Background())
	p := &Process{Record: r, handle: handle, adopted: true, exited: make(chan struct{}), err: errors.New("the adopted process has exited")}
	p.release = func() {
		cancel()
		pidfd.Close()
	}
	if !runs() { // the handles may refer to another process that has received the same ID
		p.release()
		return nil
	}
	go func() {
		if waitForExit(pidfd) != nil {
			for runs() && wait.Sleep(ctx, adoptionPoll) == nil { //nolint:revive // the condition does the work
			}
		}
		if ctx.Err() == nil {
			close(p.exited)
		}
	}()
	return p
}

// openPidfd returns nil before Linux 5.3, or if a seccomp filter denies the call.
func openPidfd(pid int) *os.File {
	fd, err := unix.PidfdOpen(pid, 0)
	if err != nil {
		return nil
	}
	_ = unix.SetNonblock(fd, true) // on error, waitForExit fails
	return os.NewFile(uintptr(fd), "pidfd")
}

// waitForExit returns nil when the process has exited, or an error if the file is nil or closed.
func waitForExit(pidfd *os.File) error {
	conn, err := pidfd.SyscallConn()
	if err != nil {
		return err
	}
	return conn.Read(func(fd uintptr) bool {
		for {
			if n, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, 0); !errors.Is(err, unix.EINTR) {
				return n > 0
			}
		}
	})
}

// listensOn reports whether the process, or a child of a wrapper script, listens on a Unix socket.
func (p *Process) listensOn(path string) bool {
	pid := listenerPID(path)
	if pid <= 0 {
		return pid < 0
	}
	group, err := unix.Getpgid(pid)
	return err == nil && group == p.PID()
}

// listenerPID returns the ID of the process that listens on a Unix socket, 0 if there is none, or -1 if the accept queue
// is full. The kernel responds even if Envoy is too busy to accept the connection.
func listenerPID(path string) int {
	fd, err := unix.Socket(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return 0
	}
	defer unix.Close(fd)
	if err := unix.Connect(fd, &unix.SockaddrUnix{Name: path}); errors.Is(err, unix.EAGAIN) {
		return -1
	} else if err != nil {
		return 0
	}
	peer, err := unix.GetsockoptUcred(fd, unix.SOL_SOCKET, unix.SO_PEERCRED)
	if err != nil {
		return 0
	}
	return int(peer.Pid)
}
