package hostnet

import (
	"encoding/binary"
	"errors"
	"net/netip"
	"time"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// tcpConnections returns the connections of this network namespace (see linux/inet_diag.h).
func tcpConnections(details bool) (out []tcpConnection, err error) {
	const (
		open                                       = 1<<1 | 1<<4 | 1<<8 // TCP_ESTABLISHED, TCP_FIN_WAIT1 and TCP_CLOSE_WAIT
		requestSize, responseSize                  = 56, 72
		timerAt, retriesAt, idAt, expiresAt, uidAt = 2, 3, 4, 52, 64 // offsets in an inet_diag_msg
		info, lastDataAt, lastAckAt                = 2, 52, 56       // INET_DIAG_INFO, and offsets in a tcp_info
	)
	milliseconds := func(b []byte) time.Duration { return time.Duration(binary.NativeEndian.Uint32(b)) * time.Millisecond }
	for _, family := range []byte{unix.AF_INET, unix.AF_INET6} {
		request := make([]byte, requestSize)
		if request[0], request[1] = family, unix.IPPROTO_TCP; details {
			request[2] = 1 << (info - 1)
		}
		binary.NativeEndian.PutUint32(request[4:], open)
		responses, dumpErr := dumpSockets(request)
		err = errors.Join(err, dumpErr)
		for _, r := range responses {
			if r[timerAt] != retransmitTimer && r[timerAt] != keepaliveTimer && r[timerAt] != windowProbeTimer {
				continue
			}
			end := func(position int) netip.AddrPort {
				address := netip.AddrFrom4([4]byte(r[idAt+4+16*position:]))
				if family == unix.AF_INET6 {
					address = netip.AddrFrom16([16]byte(r[idAt+4+16*position:])).Unmap()
				}
				return netip.AddrPortFrom(address, binary.BigEndian.Uint16(r[idAt+2*position:]))
			}
			c := tcpConnection{
				connectionID: connectionID{end(0), end(1), r[timerAt]},
				uid:          binary.NativeEndian.Uint32(r[uidAt:]), unanswered: int(r[retriesAt]), expires: milliseconds(r[expiresAt:]),
			}
			if details {
				attributes, _ := nl.ParseRouteAttr(r[responseSize:]) // the kernel's messages are well formed
				for _, a := range attributes {
					if a.Attr.Type == info && len(a.Value) >= lastAckAt+4 { // data that acknowledges nothing new may not count as an ACK
						c.silence = min(milliseconds(a.Value[lastDataAt:]), milliseconds(a.Value[lastAckAt:]))
					}
				}
			}
			out = append(out, c)
		}
	}
	return out, err
}
