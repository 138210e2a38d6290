//go:build !linux

package zttest

import "syscall"

// processAttributes puts the process in its own process group.
func processAttributes(string) *syscall.SysProcAttr { return &syscall.SysProcAttr{Setpgid: true} }
