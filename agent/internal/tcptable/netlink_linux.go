package tcptable

import (
	"encoding/binary"
	"errors"
	"net/netip"
	"slices"
	"unsafe"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// A Netlink sends many requests through one socket and one buffer. The netlink library opens a socket for each
// request and collects all responses, which is too slow for a host with 100,000 connections.
type Netlink struct {
	fd     int
	buffer []byte
}

// Open returns a Netlink for unix.NETLINK_INET_DIAG, which has the sockets, or for unix.NETLINK_NETFILTER.
func Open(protocol int) (*Netlink, error) {
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC, protocol)
	if err != nil {
		return nil, err
	}
	return &Netlink{fd: fd, buffer: make([]byte, 32<<10)}, nil
}

// Close closes the netlink socket.
func (s *Netlink) Close() { _ = unix.Close(s.fd) } // nothing is buffered

// ask sends a request, and passes the body of each response to a function, which must not keep it.
func (s *Netlink) ask(kind, flags uint16, request []byte, each func([]byte)) error {
	header := make([]byte, unix.NLMSG_HDRLEN, unix.NLMSG_HDRLEN+len(request))
	binary.NativeEndian.PutUint32(header, uint32(cap(header)))
	binary.NativeEndian.PutUint16(header[4:], kind)
	binary.NativeEndian.PutUint16(header[6:], unix.NLM_F_REQUEST|flags)
	if _, err := unix.Write(s.fd, append(header, request...)); err != nil {
		return err
	}
	for {
		n, err := unix.Read(s.fd, s.buffer)
		if errors.Is(err, unix.EINTR) {
			continue
		} else if err != nil {
			return err
		}
		for rest := s.buffer[:n]; len(rest) >= unix.NLMSG_HDRLEN; {
			length := int(binary.NativeEndian.Uint32(rest))
			body := rest[unix.NLMSG_HDRLEN:length]
			if t := binary.NativeEndian.Uint16(rest[4:]); t == unix.NLMSG_DONE || t == unix.NLMSG_ERROR {
				if code := int32(binary.NativeEndian.Uint32(body)); code != 0 {
					return unix.Errno(-code)
				}
				return nil
			}
			if each(body); flags&unix.NLM_F_DUMP == 0 {
				return nil
			}
			rest = rest[min(len(rest), aligned(length)):]
		}
	}
}

func aligned(length int) int { return (length + 3) &^ 3 }

// attribute returns the value of an attribute in a list from the kernel, or nil.
func attribute(list []byte, kind uint16) []byte {
	for len(list) >= unix.NLA_HDRLEN {
		length := int(binary.NativeEndian.Uint16(list))
		if binary.NativeEndian.Uint16(list[2:])&nl.NLA_TYPE_MASK == kind {
			return list[unix.NLA_HDRLEN:length]
		}
		list = list[min(len(list), aligned(length)):]
	}
	return nil
}

// The TCP states (net/tcp_states.h).
const (
	StateEstablished = iota + 1
	_
	stateSynReceived
	stateFinWait1
	stateFinWait2
	_
	_
	stateCloseWait
	stateLastAck
	stateListen
	stateClosing
)

// A Socket is a TCP socket as an inet_diag_msg describes it (linux/inet_diag.h). IPv4-mapped addresses are unmapped.
type Socket struct {
	Local, Peer netip.AddrPort
	State       uint8
	Owned       bool // a process has the socket, so that UID is valid
	UID, Inode  uint32
	Cookie      uint64
	device      uint32 // the interface to which the socket is bound, or 0
	unacked     uint32 // the bytes that the application has written and the peer has not acknowledged
}

// ClosedByPeer reports whether the socket has received a FIN.
func (c Socket) ClosedByPeer() bool {
	return c.State == stateCloseWait || c.State == stateLastAck || c.State == stateClosing
}

// InUse reports whether a process has a connected socket, or may still accept it.
func (c Socket) InUse() bool {
	return c.Owned || c.State == StateEstablished || c.State == stateCloseWait
}

// messageSize is the size of an inet_diag_msg, which attributes follow.
const messageSize = 72

func parseSocket(m []byte) Socket {
	end := func(port, address []byte) netip.AddrPort {
		if m[0] == unix.AF_INET {
			return netip.AddrPortFrom(netip.AddrFrom4([4]byte(address)), binary.BigEndian.Uint16(port))
		}
		return netip.AddrPortFrom(netip.AddrFrom16([16]byte(address)).Unmap(), binary.BigEndian.Uint16(port))
	}
	number := func(at int) uint32 { return binary.NativeEndian.Uint32(m[at:]) }
	return Socket{
		State: m[1], Local: end(m[4:], m[8:]), Peer: end(m[6:], m[24:]), device: number(40), Cookie: binary.NativeEndian.Uint64(m[44:]),
		unacked: number(60), UID: number(64), Inode: number(68), Owned: number(68) != 0,
	}
}

// request returns an inet_diag_req_v2 for the socket.
func (c Socket) request(extensions byte) []byte {
	b := make([]byte, 56)
	b[0], b[1], b[2] = familyOf(c.Local), unix.IPPROTO_TCP, extensions
	binary.BigEndian.PutUint16(b[8:], c.Local.Port())
	binary.BigEndian.PutUint16(b[10:], c.Peer.Port())
	copy(b[12:], c.Local.Addr().AsSlice())
	copy(b[28:], c.Peer.Addr().AsSlice())
	binary.NativeEndian.PutUint32(b[44:], c.device)
	binary.NativeEndian.PutUint64(b[48:], c.Cookie)
	return b
}

func familyOf(a netip.AddrPort) byte {
	if a.Addr().Is4() {
		return unix.AF_INET
	}
	return unix.AF_INET6
}

// The sets of states for EachSocket.
const (
	Listening = 1 << stateListen
	// Connected selects the sockets that can still carry new data.
	Connected = 1<<StateEstablished | 1<<stateFinWait1 | 1<<stateFinWait2 | 1<<stateCloseWait
	// Sending also selects the sockets that are accepting or closing their connections.
	Sending = Connected | 1<<stateSynReceived | 1<<stateLastAck | 1<<stateClosing
)

// EachSocket calls a function for the sockets in a set of states.
func (s *Netlink) EachSocket(states uint32, each func(Socket)) error {
	for _, family := range []byte{unix.AF_INET, unix.AF_INET6} {
		request := make([]byte, 56)
		request[0], request[1] = family, unix.IPPROTO_TCP
		binary.NativeEndian.PutUint32(request[4:], states)
		err := s.ask(nl.SOCK_DIAG_BY_FAMILY, unix.NLM_F_DUMP, request, func(m []byte) { each(parseSocket(m)) })
		if err != nil {
			return err
		}
	}
	return nil
}

// ErrClosed is returned for a socket that no longer exists.
var ErrClosed = errors.New("the connection is closed")

// closedIfGone returns ErrClosed for the errors that a request for a closed socket causes. The kernel finds the listener
// instead of such a socket, and then rejects the cookie.
func closedIfGone(err error) error {
	if errors.Is(err, unix.ENOENT) || errors.Is(err, unix.ESTALE) {
		return ErrClosed
	}
	return err
}

// WasDialed reports whether a socket has opened its connection, instead of accepting it.
//
// The ports cannot tell, because an application may dial from a port on which it listens, or may have closed its
// listener. Connection tracking cannot tell either, because it takes the first packet that it sees as the caller's. But
// the kernel counts the SYN as an acknowledged byte only in the socket that dialed. The result is uncertain if the
// counters do not add up, as after a failed transmission or before Linux 4.19.
func (s *Netlink) WasDialed(c Socket) (dialed, certain bool, err error) {
	const attempts, info = 4, 2 // INET_DIAG_INFO
	previous := int64(-1)
	for range attempts {
		surplus, idle := int64(-1), false
		err := s.ask(nl.SOCK_DIAG_BY_FAMILY, 0, c.request(1<<(info-1)), func(m []byte) {
			var i unix.TCPInfo
			size := copy(unsafe.Slice((*byte)(unsafe.Pointer(&i)), unsafe.Sizeof(i)), attribute(m[messageSize:], info))
			if now := parseSocket(m); size >= int(unsafe.Offsetof(i.Bytes_retrans))+8 && now.State != stateFinWait1 {
				inFlight := int64(now.unacked) - int64(i.Notsent_bytes)
				surplus, idle = int64(i.Bytes_acked)+inFlight-int64(i.Bytes_sent-i.Bytes_retrans), now.unacked == 0 && i.Unacked == 0
				if now.State == stateFinWait2 {
					surplus-- // the FIN
				}
			}
		})
		if err != nil {
			return false, false, closedIfGone(err)
		}
		// The kernel does not read the counters of a busy socket at one instant.
		if (surplus == 0 || surplus == 1) && (idle || surplus == previous) {
			return surplus == 1, true, nil
		}
		previous = surplus
	}
	return false, false, nil
}

// Destroy closes the socket of a connection, like "ss -K". The peer receives a reset.
// The kernel must have CONFIG_INET_DIAG_DESTROY.
func (s *Netlink) Destroy(local, peer netip.AddrPort) error {
	const anyCookie = ^uint64(0)
	var found Socket
	err := s.ask(nl.SOCK_DIAG_BY_FAMILY, 0, Socket{Local: local, Peer: peer, Cookie: anyCookie}.request(0), func(m []byte) { found = parseSocket(m) })
	if errors.Is(err, unix.ENOENT) || err == nil && found.Peer != peer { // the kernel falls back to the listener
		// The socket is closed, or it is bound to an interface, which the request must then name.
		found = Socket{}
		err = s.EachSocket(Connected, func(c Socket) {
			if c.InUse() && c.Local == local && c.Peer == peer {
				found = c
			}
		})
	}
	if err == nil && found.Peer == peer {
		err = closedIfGone(s.ask(nl.SOCK_DESTROY, unix.NLM_F_ACK, found.request(0), func([]byte) {}))
	}
	if errors.Is(err, ErrClosed) {
		return nil
	}
	return err
}

// A Tuple is one direction of a tracked connection.
type Tuple struct{ From, To netip.AddrPort }

// TrackedFlow returns the tracked connection whose packets in either direction have the given addresses. It returns
// unix.ENOENT if there is none.
func (s *Netlink) TrackedFlow(from, to netip.AddrPort) (original, reply Tuple, err error) {
	source, destination := uint16(nl.CTA_IP_V4_SRC), uint16(nl.CTA_IP_V4_DST)
	if from.Addr().Is6() {
		source, destination = nl.CTA_IP_V6_SRC, nl.CTA_IP_V6_DST
	}
	encode := func(kind uint16, values ...[]byte) []byte {
		return nl.NewRtAttr(int(kind), slices.Concat(values...)).Serialize()
	}
	port := func(a netip.AddrPort) []byte { return binary.BigEndian.AppendUint16(nil, a.Port()) }
	request := append([]byte{familyOf(from), 0, 0, 0}, encode(nl.CTA_TUPLE_ORIG|unix.NLA_F_NESTED,
		encode(nl.CTA_TUPLE_IP|unix.NLA_F_NESTED, encode(source, from.Addr().AsSlice()), encode(destination, to.Addr().AsSlice())),
		encode(nl.CTA_TUPLE_PROTO|unix.NLA_F_NESTED,
			encode(nl.CTA_PROTO_NUM, []byte{unix.IPPROTO_TCP}), encode(nl.CTA_PROTO_SRC_PORT, port(from)), encode(nl.CTA_PROTO_DST_PORT, port(to))),
	)...)
	decode := func(t []byte) Tuple {
		end := func(address, port uint16) netip.AddrPort {
			a, _ := netip.AddrFromSlice(attribute(attribute(t, nl.CTA_TUPLE_IP), address))
			return netip.AddrPortFrom(a, binary.BigEndian.Uint16(attribute(attribute(t, nl.CTA_TUPLE_PROTO), port)))
		}
		return Tuple{end(source, nl.CTA_PROTO_SRC_PORT), end(destination, nl.CTA_PROTO_DST_PORT)}
	}
	err = s.ask(unix.NFNL_SUBSYS_CTNETLINK<<8|nl.IPCTNL_MSG_CT_GET, 0, request, func(m []byte) {
		original, reply = decode(attribute(m[4:], nl.CTA_TUPLE_ORIG)), decode(attribute(m[4:], nl.CTA_TUPLE_REPLY))
	})
	return original, reply, err
}
