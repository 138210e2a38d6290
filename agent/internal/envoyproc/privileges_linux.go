package envoyproc

import (
	"errors"
	"fmt"
	"os"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
)

// RootProxyGroup is the primary Unix group of an Envoy that runs as root. The interception rules send a proxy's local
// calls to the callee's proxy, and the group tells these calls apart from root's other connections, such as health
// checks. Neither distributions nor systemd allocate this number, and containers usually map it.
const RootProxyGroup = 65530

// processAttributes returns attributes that start Envoy in its own process group, so that Ctrl-C reaches only
// the agent, which then drains Envoy. Unless outlives is set, the attributes also tell the kernel to kill Envoy if
// the agent is killed, because the next agent would not find that Envoy, and would start another on the same ports.
func processAttributes(outlives bool) *syscall.SysProcAttr {
	if outlives {
		return &syscall.SysProcAttr{Setpgid: true}
	}
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
}

// onMainThread reports whether the calling goroutine runs on the process's first thread.
func onMainThread() bool { return unix.Gettid() == unix.Getpid() }

// dropPrivileges irreversibly removes the calling thread's capabilities, so that an Envoy that the thread
// starts cannot change the interception rules. It also sets no_new_privs, without which a process of root
// would regain all capabilities when it executes a program.
//
// The thread keeps CAP_NET_BIND_SERVICE if it has that capability, because the spec can add a listener on a
// port below 1024 at any time. It keeps CAP_DAC_OVERRIDE only if Envoy could not reach its files otherwise.
func (s *Supervisor) dropPrivileges(executable string) error {
	header := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
	var held [2]unix.CapUserData // the second element holds the capabilities from number 32 on
	if err := unix.Capget(&header, &held[0]); err != nil {
		return fmt.Errorf("read the agent's capabilities: %w", err)
	}
	keep := uint32(1 << unix.CAP_NET_BIND_SERVICE)
	if held[0].Effective&(1<<unix.CAP_DAC_OVERRIDE) != 0 {
		trial := held
		trial[0].Effective &^= 1<<unix.CAP_DAC_OVERRIDE | 1<<unix.CAP_DAC_READ_SEARCH
		if err := unix.Capset(&header, &trial[0]); err != nil {
			return fmt.Errorf("drop capabilities: %w", err)
		}
		if path := s.inaccessible(executable); path != "" {
			s.log.Warn("Envoy keeps CAP_DAC_OVERRIDE, because the permissions of a path do not admit the agent's user", "path", path)
			keep |= 1 << unix.CAP_DAC_OVERRIDE
		}
	}
	// An operator may have used setcap to let Envoy listen on low ports. The kernel would ignore the file's
	// capabilities under no_new_privs, and would reject the file if they exceeded the bounding set.
	_, err := unix.Getxattr(executable, "security.capability", nil)
	hasFileCapabilities := err == nil
	for c := uintptr(0); c < 64 && !hasFileCapabilities; c++ {
		if uint64(keep)&(1<<c) == 0 && unix.Prctl(unix.PR_CAPBSET_DROP, c, 0, 0, 0) != nil {
			break // the thread lacks CAP_SETPCAP, or the kernel has no more capabilities
		}
	}
	// The kernel also removes each dropped capability from the ambient set.
	kept := [2]unix.CapUserData{{Effective: held[0].Effective & keep, Permitted: held[0].Permitted & keep, Inheritable: held[0].Inheritable & keep}}
	if kept != held {
		if err := unix.Capset(&header, &kept[0]); err != nil {
			return fmt.Errorf("drop capabilities: %w", err)
		}
	}
	if hasFileCapabilities && os.Geteuid() != 0 {
		return nil
	}
	return os.NewSyscallError("set no_new_privs", unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
}

// inaccessible returns a path that Envoy needs but that the calling thread may not use, or "" if there is none.
func (s *Supervisor) inaccessible(executable string) string {
	for _, need := range []struct {
		path string
		mode uint32
	}{
		{executable, unix.X_OK},
		{s.options.DataDir, unix.W_OK | unix.X_OK},
		{datadir.Dir(s.options.DataDir).BootstrapFile(), unix.R_OK},
		{s.options.PublicRoots, unix.R_OK},
		{s.options.SPIRESocket, unix.W_OK},
	} {
		if errors.Is(unix.Faccessat(unix.AT_FDCWD, need.path, need.mode, unix.AT_EACCESS), unix.EACCES) {
			return need.path
		}
	}
	return ""
}

// joinRootProxyGroup moves the calling thread to RootProxyGroup if the agent runs as root.
func joinRootProxyGroup() {
	if os.Getuid() == 0 {
		// unix.Setresgid would change every thread. On error, Envoy keeps root's group, which package hostnet detects.
		_, _, _ = unix.RawSyscall(unix.SYS_SETRESGID, RootProxyGroup, RootProxyGroup, RootProxyGroup)
	}
}
