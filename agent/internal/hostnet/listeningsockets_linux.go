package hostnet

import (
	"bytes"
	"encoding/binary"
	"errors"
	"net"
	"net/netip"
	"syscall"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/ztmesh/ztmesh/xds"
)

// acceptingSockets is like ListeningSockets, but lists a dual-stack socket once for each IP family. It is cheap
// enough to call many times per second, because the kernel skips all sockets that are not listening.
func acceptingSockets() ([]Socket, error) {
	v4, err4 := querySockets(unix.AF_INET)
	v6, err6 := querySockets(unix.AF_INET6)
	if errors.Join(err4, err6) == nil {
		return append(v4, v6...), nil
	}
	// The kernel lacks sock_diag. The /proc files do not show IPV6_V6ONLY, so assume the default.
	sockets, err := ListeningSockets()
	for _, s := range sockets {
		if s.Address.Addr() == netip.IPv6Unspecified() {
			sockets = append(sockets, s.onIPv4())
		}
	}
	return sockets, err
}

// onIPv4 returns the IPv4 half of a dual-stack socket.
func (s Socket) onIPv4() Socket {
	return Socket{Address: netip.AddrPortFrom(netip.IPv4Unspecified(), s.Address.Port()), UID: s.UID}
}

// querySockets returns the listening TCP sockets of one address family.
func querySockets(family byte) ([]Socket, error) {
	const (
		responseSize, uidAt = 72, 64 // of an inet_diag_msg
		v6Only              = 11     // INET_DIAG_SKV6ONLY
	)
	responses, err := dumpListening(family)
	if err != nil {
		return nil, err
	}
	var out []Socket
	for _, r := range responses {
		s := Socket{Address: localAddress(r), UID: binary.NativeEndian.Uint32(r[uidAt:])}
		out = append(out, s)
		attributes, _ := nl.ParseRouteAttr(r[responseSize:]) // the kernel's messages are well formed
		for _, a := range attributes {
			if a.Attr.Type == v6Only && a.Value[0] == 0 && s.Address.Addr() == netip.IPv6Unspecified() {
				out = append(out, s.onIPv4())
			}
		}
	}
	return out, nil
}

// acceptQueues returns the number of connections that wait to be accepted at each address. It omits empty queues.
func acceptQueues() map[netip.AddrPort]uint32 {
	const queueAt = 56 // the offset of idiag_rqueue
	out := map[netip.AddrPort]uint32{}
	for _, family := range []byte{unix.AF_INET, unix.AF_INET6} {
		responses, _ := dumpListening(family) // without sock_diag, all queues count as empty
		for _, r := range responses {
			if n := binary.NativeEndian.Uint32(r[queueAt:]); n > 0 {
				out[localAddress(r)] += n
			}
		}
	}
	return out
}

// udpPeers returns the addresses on other hosts to which UDP clients are connected, except for one Unix user's sockets.
// A socket with a port below the ephemeral range is likely to belong to a server.
func udpPeers(except uint32) (peers []netip.AddrPort) {
	const connected, uidAt, firstEphemeral = 1, 64, 32768 // TCP_ESTABLISHED, the offset of idiag_uid, and the default of Linux
	for _, family := range []byte{unix.AF_INET, unix.AF_INET6} {
		responses, _ := dumpSockets(socketRequest(family, unix.IPPROTO_UDP, 1<<connected)) // without sock_diag, no socket is known
		for _, r := range responses {
			local, peer := socketEnd(r, 0), socketEnd(r, 1)
			if binary.NativeEndian.Uint32(r[uidAt:]) != except && local.Port() >= firstEphemeral && !peer.Addr().IsLoopback() && peer.Addr() != local.Addr() {
				peers = append(peers, peer)
			}
		}
	}
	return peers
}

// dumpListening returns an inet_diag_msg for each listening TCP socket of one address family (see linux/inet_diag.h).
func dumpListening(family byte) ([][]byte, error) {
	const listening = 10 // TCP_LISTEN
	return dumpSockets(socketRequest(family, unix.IPPROTO_TCP, 1<<listening))
}

// socketRequest returns an inet_diag_req_v2 for the sockets in a set of states.
func socketRequest(family, protocol byte, states uint32) []byte {
	request := make([]byte, 56)
	request[0], request[1] = family, protocol
	binary.NativeEndian.PutUint32(request[4:], states)
	return request
}

// localAddress returns the local address in an inet_diag_msg.
func localAddress(msg []byte) netip.AddrPort { return socketEnd(msg, 0) }

// socketEnd returns one end of the socket in an inet_diag_msg. The position is 0 for the local end and 1 for the peer.
func socketEnd(msg []byte, position int) netip.AddrPort {
	portAt, addressAt := 4+2*position, 8+16*position
	address := netip.AddrFrom4([4]byte(msg[addressAt:]))
	if msg[0] == unix.AF_INET6 {
		address = netip.AddrFrom16([16]byte(msg[addressAt:])).Unmap()
	}
	return netip.AddrPortFrom(address, binary.BigEndian.Uint16(msg[portAt:]))
}

// dumpSockets sends a sock_diag request and returns the responses. It does not use nl.NetlinkRequest.Execute, which
// allocates 64 KiB for each read and would keep the garbage collector of an idle agent busy.
func dumpSockets(request []byte) (responses [][]byte, err error) {
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.NETLINK_INET_DIAG)
	if err != nil {
		return nil, err
	}
	defer unix.Close(fd)
	req := nl.NewNetlinkRequest(nl.SOCK_DIAG_BY_FAMILY, unix.NLM_F_DUMP)
	req.AddRawData(request)
	if _, err := unix.Write(fd, req.Serialize()); err != nil {
		return nil, err
	}
	var buffer [8192]byte // the kernel sends larger datagrams only to a reader with a larger buffer
	for {
		n, err := unix.Read(fd, buffer[:])
		if err != nil {
			return nil, err
		}
		messages, err := syscall.ParseNetlinkMessage(bytes.Clone(buffer[:n]))
		if err != nil {
			return nil, err
		}
		for _, m := range messages {
			if m.Header.Type == nl.SOCK_DIAG_BY_FAMILY {
				responses = append(responses, m.Data)
				continue
			}
			if code := int32(binary.NativeEndian.Uint32(m.Data)); code != 0 { // NLMSG_DONE or NLMSG_ERROR
				return nil, unix.Errno(-code)
			}
			return responses, nil
		}
	}
}

// callerDialer returns a dialer that connects in the way that Envoy connects to a caller's IPv4 address. Before
// Linux 5.7, binding a socket to an interface requires a capability that Envoy does not have.
func callerDialer() *net.Dialer {
	return &net.Dialer{
		LocalAddr: &net.TCPAddr{IP: net.ParseIP(xds.CallerSource)},
		Control: func(_, _ string, c syscall.RawConn) error {
			var bindErr error
			err := c.Control(func(fd uintptr) { bindErr = unix.BindToDevice(int(fd), "lo") })
			return errors.Join(err, bindErr)
		},
	}
}

// originalDestination returns the IPv4 address and port that the client of a redirected connection dialed.
func originalDestination(conn *net.TCPConn) (netip.AddrPort, error) {
	raw, err := conn.SyscallConn()
	if err != nil {
		return netip.AddrPort{}, err
	}
	// Package unix has no getter for a sockaddr_in, but the first field of an IPv6Mreq has the same size.
	var result *unix.IPv6Mreq
	var optionErr error
	err = raw.Control(func(fd uintptr) {
		result, optionErr = unix.GetsockoptIPv6Mreq(int(fd), unix.SOL_IP, unix.SO_ORIGINAL_DST)
	})
	if err := errors.Join(err, optionErr); err != nil {
		return netip.AddrPort{}, err
	}
	return netip.AddrPortFrom(netip.AddrFrom4([4]byte(result.Multiaddr[4:8])), binary.BigEndian.Uint16(result.Multiaddr[2:4])), nil
}
