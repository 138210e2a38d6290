package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"slices"
	"syscall"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// namespaceVariable is set for a copy of this program that runs in a network namespace of its own.
const namespaceVariable = "ZTBENCH_IN_NAMESPACE"

// isolate makes sure that a benchmark runs in a network namespace that has no route out, and in which the
// addresses of the simulated instances are local. If this process is not in such a namespace, isolate runs this
// program with the given arguments in a new one, and returns true when it has ended.
func isolate(ctx context.Context, args []string, out, errs io.Writer) (ran bool, err error) {
	if os.Getenv(namespaceVariable) != "" {
		return false, configureNamespace()
	}
	self, err := os.Executable()
	if err != nil {
		return false, err
	}
	var failures []error
	for _, attributes := range []*syscall.SysProcAttr{
		{Cloneflags: unix.CLONE_NEWNET},
		{
			Cloneflags:  unix.CLONE_NEWNET | unix.CLONE_NEWUSER,
			UidMappings: []syscall.SysProcIDMap{{HostID: os.Geteuid(), Size: 1}},
			GidMappings: []syscall.SysProcIDMap{{HostID: os.Getegid(), Size: 1}},
		},
	} {
		attributes.Setpgid, attributes.Pdeathsig = true, syscall.SIGTERM // the copy must get only one signal for Ctrl-C
		cmd := exec.CommandContext(ctx, self, args...)
		cmd.Env, cmd.Stdout, cmd.Stderr, cmd.SysProcAttr = append(os.Environ(), namespaceVariable+"=1"), out, errs, attributes
		cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
		if err := cmd.Start(); err != nil {
			failures = append(failures, err)
			continue
		}
		if err = cmd.Wait(); cmd.ProcessState.ExitCode() > 0 {
			err = errReported
		}
		return true, err
	}
	return false, noNamespace(failures[len(failures)-1])
}

// configureNamespace makes the addresses of the simulated instances local. It changes only an unused namespace.
func configureNamespace() error {
	interfaces, err := net.Interfaces()
	if err != nil {
		return err
	}
	if slices.ContainsFunc(interfaces, func(i net.Interface) bool { return i.Flags&net.FlagUp != 0 }) {
		return fmt.Errorf("%s is set, but the network namespace is in use; unset the variable", namespaceVariable)
	}
	lo, err := netlink.LinkByName("lo")
	if err != nil {
		return noNamespace(err)
	}
	instances := &net.IPNet{IP: net.IPv4(instanceNetwork, 0, 0, 0), Mask: net.CIDRMask(8, 32)}
	if err := errors.Join(netlink.LinkSetUp(lo), netlink.RouteAdd(&netlink.Route{
		LinkIndex: lo.Attrs().Index, Dst: instances, Type: unix.RTN_LOCAL, Table: unix.RT_TABLE_LOCAL, Scope: netlink.SCOPE_HOST,
	})); err != nil {
		return noNamespace(err)
	}
	return nil
}

func noNamespace(cause error) error {
	return fmt.Errorf("agents and sidecars need a network namespace, which cannot be created: %w\n"+
		"run ztbench as root, allow unprivileged user namespaces, or use \"ztbench run --proxies bare\"", cause)
}
