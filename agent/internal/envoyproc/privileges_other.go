//go:build !linux

package envoyproc

import "syscall"

// processAttributes returns attributes that start Envoy in its own process group, so that Ctrl-C reaches only
// the agent, which then drains Envoy.
func processAttributes(bool) *syscall.SysProcAttr { return &syscall.SysProcAttr{Setpgid: true} }

// onMainThread returns false, because dropPrivileges does not modify the thread.
func onMainThread() bool { return false }

// dropPrivileges does nothing, because capabilities exist only on Linux.
func (*Supervisor) dropPrivileges(string) error { return nil }

// joinRootProxyGroup does nothing, because interception is supported only on Linux.
func joinRootProxyGroup() {}
