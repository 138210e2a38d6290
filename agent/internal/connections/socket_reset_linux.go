package connections

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// terminateConnection asks the kernel to close a TCP connection on this host, like `ss -K`. It requires
// CAP_NET_ADMIN.
func terminateConnection(local, peer netip.AddrPort) error {
	cookie, err := findConnection(local, peer)
	if err == nil {
		_, err = askKernel(nl.SOCK_DESTROY, unix.NLM_F_ACK, local, peer, cookie)
	}
	switch {
	case err == nil:
		return nil
	case errors.Is(err, errNoConnection), errors.Is(err, unix.ENOENT), errors.Is(err, unix.ESTALE):
		return errNoConnection
	case errors.Is(err, unix.EPERM), errors.Is(err, unix.EACCES), errors.Is(err, unix.EOPNOTSUPP):
		return fmt.Errorf("%w: %w", errNotPermitted, err)
	}
	return fmt.Errorf("terminate the connection from %s to %s: %w", peer, local, err)
}

// findConnection returns the kernel's socket cookie for a connection, or errNoConnection if the connection
// does not exist. For a missing connection, the kernel's lookup finds the listening socket instead.
// findConnection never returns the listener's cookie, because the caller would close the listener by mistake.
func findConnection(local, peer netip.AddrPort) (cookie []byte, err error) {
	const anyCookie = "\xff\xff\xff\xff\xff\xff\xff\xff"
	found, err := askKernel(nl.SOCK_DIAG_BY_FAMILY, 0, local, peer, []byte(anyCookie))
	if err != nil {
		return nil, err
	}
	// In an inet_diag_msg, byte 1 is the state and bytes 44 to 51 are the cookie.
	const listening = 10 // TCP_LISTEN
	if len(found) == 0 || len(found[0]) < 52 || found[0][1] == listening {
		return nil, errNoConnection
	}
	return found[0][44:52], nil
}

// connectedPeers returns the remote addresses of the open connections that a listening address has accepted.
func connectedPeers(listener netip.AddrPort) (peers []netip.AddrPort, err error) {
	// A dump compares only the family and the ports.
	sockets, err := askKernel(nl.SOCK_DIAG_BY_FAMILY, unix.NLM_F_DUMP, listener, netip.AddrPort{}, make([]byte, 8))
	for _, s := range sockets {
		// In an inet_diag_msg, the ports start at byte 4, the addresses at byte 8, and the inode at byte 68. A closed
		// socket has no inode, and a listening socket has no remote port.
		if len(s) < 72 || binary.NativeEndian.Uint32(s[68:]) == 0 || binary.BigEndian.Uint16(s[6:]) == 0 {
			continue
		}
		size := listener.Addr().BitLen() / 8
		local, _ := netip.AddrFromSlice(s[8 : 8+size])
		peer, _ := netip.AddrFromSlice(s[24 : 24+size])
		if listener.Addr().IsUnspecified() || local == listener.Addr() {
			peers = append(peers, netip.AddrPortFrom(peer.Unmap(), binary.BigEndian.Uint16(s[6:])))
		}
	}
	return peers, err
}

// askKernel sends an inet_diag_req_v2 (linux/inet_diag.h) for one connection.
func askKernel(request, flags int, local, peer netip.AddrPort, cookie []byte) ([][]byte, error) {
	family := byte(unix.AF_INET)
	if local.Addr().Is6() {
		family = unix.AF_INET6
	}
	b := []byte{family, unix.IPPROTO_TCP, 0, 0}
	b = append(b, 0xff, 0xff, 0xff, 0xff) // any state
	b = binary.BigEndian.AppendUint16(b, local.Port())
	b = binary.BigEndian.AppendUint16(b, peer.Port())
	for _, end := range []netip.AddrPort{local, peer} {
		var address [16]byte // an IPv4 address uses the first four bytes
		copy(address[:], end.Addr().AsSlice())
		b = append(b, address[:]...)
	}
	b = append(b, 0, 0, 0, 0) // any interface
	req := nl.NewNetlinkRequest(request, flags)
	req.AddRawData(append(b, cookie...))
	return req.Execute(unix.NETLINK_INET_DIAG, 0)
}
