package zttest

import (
	"path/filepath"
	"syscall"
)

// processAttributes puts the process in its own process group. On Linux, the attributes also tell the kernel
// to kill the process when the thread that started it exits.
func processAttributes(program string) *syscall.SysProcAttr {
	if filepath.Base(program) == "ztagent" { // Envoy would survive SIGKILL
		return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGTERM}
	}
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
}
