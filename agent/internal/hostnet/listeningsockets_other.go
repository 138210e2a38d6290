//go:build !linux

package hostnet

import (
	"errors"
	"net"
	"net/netip"
)

// acceptingSockets and callerDialer are never used, because interception is supported only on Linux.

func acceptingSockets() ([]Socket, error) { return ListeningSockets() }

func acceptQueues() map[netip.AddrPort]uint32 { return nil }

func callerDialer() *net.Dialer { return &net.Dialer{} }

func originalDestination(*net.TCPConn) (netip.AddrPort, error) {
	return netip.AddrPort{}, errors.ErrUnsupported
}

func udpPeers(uint32) []netip.AddrPort { return nil }
