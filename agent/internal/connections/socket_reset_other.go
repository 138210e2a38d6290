//go:build !linux

package connections

import "net/netip"

// terminateConnection returns errNotPermitted, because terminating another process's connections is supported
// only on Linux.
func terminateConnection(_, _ netip.AddrPort) error { return errNotPermitted }

func connectedPeers(netip.AddrPort) ([]netip.AddrPort, error) { return nil, errNotPermitted }
