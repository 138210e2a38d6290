package hostnet

import (
	"encoding/binary"
	"errors"
	"time"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// tcpConnections returns the connections of this network namespace (see linux/inet_diag.h).
func tcpConnections(details bool) (out []tcpConnection, err error) {
	const (
		open                                 = 1<<1 | 1<<4 | 1<<8 // TCP_ESTABLISHED, TCP_FIN_WAIT1 and TCP_CLOSE_WAIT
		stateAt, established                 = 1, 1
		responseSize                         = 72
		timerAt, retriesAt, expiresAt, uidAt = 2, 3, 52, 64 // offsets in an inet_diag_msg
		info                                 = 2            // INET_DIAG_INFO
		lastSentAt, lastDataAt, lastAckAt    = 44, 52, 56   // offsets in a tcp_info
	)
	milliseconds := func(b []byte) time.Duration { return time.Duration(binary.NativeEndian.Uint32(b)) * time.Millisecond }
	for _, family := range []byte{unix.AF_INET, unix.AF_INET6} {
		request := socketRequest(family, unix.IPPROTO_TCP, open)
		if details {
			request[2] = 1 << (info - 1)
		}
		responses, dumpErr := dumpSockets(request)
		err = errors.Join(err, dumpErr)
		for _, r := range responses {
			if r[timerAt] != retransmitTimer && r[timerAt] != keepaliveTimer && r[timerAt] != windowProbeTimer {
				continue
			}
			c := tcpConnection{
				connectionID: connectionID{socketEnd(r, 0), socketEnd(r, 1), r[timerAt]},
				uid:          binary.NativeEndian.Uint32(r[uidAt:]), unanswered: int(r[retriesAt]), expires: milliseconds(r[expiresAt:]),
				closing: r[stateAt] != established,
			}
			if details {
				attributes, _ := nl.ParseRouteAttr(r[responseSize:]) // the kernel's messages are well formed
				for _, a := range attributes {
					if a.Attr.Type == info && len(a.Value) >= lastAckAt+4 { // data that acknowledges nothing new may not count as an ACK
						c.received = milliseconds(a.Value[lastDataAt:])
						c.silence = min(c.received, milliseconds(a.Value[lastAckAt:]))
						c.busy = min(milliseconds(a.Value[lastSentAt:]), c.received) < c.silence+c.expires+time.Second // an ACK may be delayed
					}
				}
			}
			out = append(out, c)
		}
	}
	return out, err
}
