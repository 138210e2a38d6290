package gatewayclient

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"

	"golang.org/x/sys/unix"
)

// ChecksUsers is true if CheckUser can reject the connections of other users on this operating system.
const ChecksUsers = true

// socketOwner returns the user of the TCP socket on this machine that is connected from one address to another. It asks
// for exactly that socket (see sock_diag(7)), because reading /proc/net/tcp is slow and can skip entries.
func socketOwner(from, to netip.AddrPort) (uid int, err error) {
	// The offsets in struct inet_diag_req_v2 and in struct inet_diag_msg.
	const querySize, idAt, remotePortAt, uidAt, inodeAt = 56, 8, 6, 64, 68
	message := make([]byte, unix.NLMSG_HDRLEN+querySize)
	binary.NativeEndian.PutUint32(message, uint32(len(message)))
	binary.NativeEndian.PutUint16(message[4:], unix.SOCK_DIAG_BY_FAMILY)
	binary.NativeEndian.PutUint16(message[6:], unix.NLM_F_REQUEST)
	query := message[unix.NLMSG_HDRLEN:]
	if query[0], query[1] = unix.AF_INET6, unix.IPPROTO_TCP; from.Addr().Unmap().Is4() {
		query[0] = unix.AF_INET // also finds dual-stack sockets, which Java uses
	}
	id := query[idAt:]
	binary.BigEndian.PutUint16(id, from.Port())
	binary.BigEndian.PutUint16(id[2:], to.Port())
	copy(id[4:], from.Addr().Unmap().AsSlice())
	copy(id[20:], to.Addr().Unmap().AsSlice())
	binary.NativeEndian.PutUint64(id[40:], ^uint64(0)) // any cookie
	if message, err = askKernel(message); err != nil {
		return 0, fmt.Errorf("looking up the client's socket: %w", err)
	}
	// The kernel reports a closed socket with the user root and no inode, and falls back to a socket that listens.
	found := message[min(unix.NLMSG_HDRLEN, len(message)):]
	if len(found) < inodeAt+4 || binary.NativeEndian.Uint16(message[4:]) != unix.SOCK_DIAG_BY_FAMILY ||
		binary.NativeEndian.Uint32(found[inodeAt:]) == 0 || binary.BigEndian.Uint16(found[remotePortAt:]) != to.Port() {
		return 0, errors.New("the kernel lists no open socket for the client")
	}
	return int(binary.NativeEndian.Uint32(found[uidAt:])), nil
}

// askKernel sends a sock_diag message, and returns the response, which the kernel queues before the write returns.
func askKernel(message []byte) ([]byte, error) {
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, unix.NETLINK_SOCK_DIAG)
	if err != nil {
		return nil, err
	}
	defer unix.Close(fd)
	if _, err := unix.Write(fd, message); err != nil {
		return nil, err
	}
	response := make([]byte, 4096)
	n, err := unix.Read(fd, response)
	return response[:max(n, 0)], err
}
