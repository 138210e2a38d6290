package hostnet

import (
	"encoding/binary"
	"errors"
	"net/netip"
	"os"
	"time"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// silentConnections returns the connections of this Unix user whose retransmissions or window probes are unanswered (see
// linux/inet_diag.h). A peer that is only slow to read answers the probes.
func silentConnections() (out []SilentConnection, err error) {
	const (
		open                                  = 1<<1 | 1<<4 | 1<<8 // TCP_ESTABLISHED, TCP_FIN_WAIT1 and TCP_CLOSE_WAIT
		requestSize, responseSize             = 56, 72
		timerAt, retriesAt, idAt, uidAt       = 2, 3, 4, 64 // offsets in an inet_diag_msg
		retransmitting, probing               = 1, 4
		info, lastAckAt, minRetries, idLength = 2, 56, 3, 48 // INET_DIAG_INFO, and the offset of tcpi_last_ack_recv
	)
	for _, family := range []byte{unix.AF_INET, unix.AF_INET6} {
		request := make([]byte, requestSize)
		request[0], request[1] = family, unix.IPPROTO_TCP
		binary.NativeEndian.PutUint32(request[4:], open)
		responses, dumpErr := dumpSockets(request)
		err = errors.Join(err, dumpErr)
		for _, r := range responses {
			if r[timerAt] != retransmitting && r[timerAt] != probing || r[retriesAt] < minRetries || int(binary.NativeEndian.Uint32(r[uidAt:])) != os.Getuid() {
				continue
			}
			id := r[idAt : idAt+idLength]
			end := func(position int) netip.AddrPort {
				address := netip.AddrFrom4([4]byte(id[4+16*position:]))
				if family == unix.AF_INET6 {
					address = netip.AddrFrom16([16]byte(id[4+16*position:])).Unmap()
				}
				return netip.AddrPortFrom(address, binary.BigEndian.Uint16(id[2*position:]))
			}
			// The details are requested only now, because they would triple the size of the dump.
			one := nl.NewNetlinkRequest(nl.SOCK_DIAG_BY_FAMILY, 0)
			one.AddRawData(append([]byte{family, unix.IPPROTO_TCP, 1 << (info - 1), 0, 0xff, 0xff, 0xff, 0xff}, id...))
			details, _ := one.Execute(unix.NETLINK_INET_DIAG, 0) // the connection may have ended
			for _, d := range details {
				attributes, _ := nl.ParseRouteAttr(d[responseSize:]) // the kernel's messages are well formed
				for _, a := range attributes {
					if a.Attr.Type == info && len(a.Value) >= lastAckAt+4 {
						out = append(out, SilentConnection{end(0), end(1), time.Duration(binary.NativeEndian.Uint32(a.Value[lastAckAt:])) * time.Millisecond})
					}
				}
			}
		}
	}
	return out, err
}
