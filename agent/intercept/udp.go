package intercept

import "time"

// RefusedTime is how long Table.RefusedUDP, Table.PassedUDP and Table.Unanswered list a destination after a packet.
const RefusedTime = 10 * time.Second

// Datagrams restricts the packets of all protocols other than TCP, such as UDP, ICMP and SCTP. The rules reject such
// a packet unless it stays on the host, is a DNS query, is a reply, or is a UDP packet to an allowed destination.
type Datagrams struct {
	Allowed []Range `json:",omitempty"`
}
