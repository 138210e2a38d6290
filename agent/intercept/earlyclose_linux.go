package intercept

import (
	"fmt"
	"slices"
	"time"

	"golang.org/x/sys/unix"
)

// holdTime is how long after a connection's SYN the rules drop its FIN. It must exceed the time for which Envoy's
// TLS inspector waits on a TCP port, which is one second.
const holdTime = 1200 * time.Millisecond

// earlyCloseSection protects the callers of the ports in Rules.Excepted, and the application's calls that leave the mesh.
func (r Rules) earlyCloseSection() section {
	var listeners []uint16
	listening := r.listening()
	for _, served := range r.Excepted {
		if listener, ok := listening[served]; ok {
			listeners = append(listeners, listener)
		}
	}
	var outbound []uint16
	if e := r.External; e != nil {
		outbound = slices.DeleteFunc(slices.Compact([]uint16{e.Target.Port(), e.Target6}), func(port uint16) bool { return port == 0 })
	}
	return holdEarlyCloses(listeners, outbound)
}

// holdEarlyCloses keeps Envoy from losing the data of a caller that sends and then closes at once.
//
// Envoy discards a connection if the FIN arrives before the TLS inspector has finished. The rules therefore drop that
// segment, and the caller's kernel retransmits it. A set holds each connection from its SYN until Envoy responds or
// holdTime has passed. A TLS handshake is a response, so mesh connections leave the set at once. The kernel limits the
// set to 65,535 elements, and further connections pass unchanged.
//
// A caller that sends fewer than five bytes can still lose them if Envoy is too busy to act within holdTime, or if the
// agent replaces the rules, and with them the set, during the wait.
//
// The parameters are the ports of Envoy's listeners for callers on other hosts, and for the application's own calls.
// The application's calls need the rules too, because the inspectors of the egress classifier's internal listeners discard
// half-closed connections in the same way. A small buffer limit would delay the FIN by only one iteration of the event loop.
func holdEarlyCloses(inbound, outbound []uint16) section {
	if len(inbound)+len(outbound) == 0 {
		return section{}
	}
	const inspected, sorted = "inspected", "sorted"
	s := section{sets: []set{ports(inspected, slices.Concat(inbound, outbound))}}
	starts := []rule{{fromOutside, toPort(inspected), syn}}
	if len(outbound) > 0 {
		s.sets, starts = append(s.sets, ports(sorted, outbound)), append(starts, rule{toPort(sorted), syn})
	}
	var hold, release []rule
	for _, f := range []ipFamily{family4, family6} {
		name, received, sent := "unanswered_"+f.name, f.receivedKey(), f.sentKey()
		s.sets = append(s.sets, set{name: name, key: f.connection(), timeout: holdTime})
		for _, start := range starts {
			hold = append(hold, slices.Concat(start, rule{editSet("update", unix.NFT_DYNSET_OP_UPDATE, name, received)}))
		}
		hold = append(hold, rule{closing, {received.text + " @" + name, join(received.code, lookup(name))}, drop})
		release = append(release, rule{fromPort(inspected), responding, editSet("delete", dynsetDelete, name, sent)})
	}
	s.chains = []chain{
		// This chain runs after the firewall, so that the connections that the firewall denies do not fill the sets.
		{"Delay a caller's FIN until Envoy has inspected the connection.", "hold_close", "filter", input, afterFirewalls + 1, hold},
		{"Stop delaying the FIN once Envoy has responded.", "release_close", "filter", output, 0, release},
	}
	return s
}

var (
	closing = part{"tcp flags & (fin|rst) == fin", join(
		protocol(unix.IPPROTO_TCP), payload(unix.NFT_PAYLOAD_TRANSPORT_HEADER, 13, 1), mask([]byte{0x05}), compare(unix.NFT_CMP_EQ, []byte{0x01}),
	)}
	// The responding part matches segments that carry data or end a connection. Linux sets PSH at the end of each write.
	responding = tcpFlags("fin|rst|psh", 0x0d)
)

// connection returns the type of a connection's key: the caller's address, the caller's port and Envoy's port.
func (f ipFamily) connection() datatype {
	return datatype{f.address.name + " . inet_service . inet_service", (f.address.id<<6|inetService.id)<<6 | inetService.id, f.address.size + 4 + 4}
}

// receivedKey loads the connection's key from a packet that the caller sent.
func (f ipFamily) receivedKey() part {
	return part{f.name + " saddr . tcp sport . tcp dport", f.loadKey(f.source, 0, 2)}
}

// sentKey loads the connection's key from a packet that Envoy sent.
func (f ipFamily) sentKey() part {
	return part{f.name + " daddr . tcp dport . tcp sport", f.loadKey(f.destination, 2, 0)}
}

// loadKey loads an address and two ports from the given header offsets into consecutive registers.
func (f ipFamily) loadKey(address, first, second int) []byte {
	next := unix.NFT_REG32_00 + f.address.size/4
	return join(f.match().code, payload(unix.NFT_PAYLOAD_NETWORK_HEADER, address, f.address.size),
		payloadTo(next, unix.NFT_PAYLOAD_TRANSPORT_HEADER, first, 2), payloadTo(next+1, unix.NFT_PAYLOAD_TRANSPORT_HEADER, second, 2))
}

// dynsetDelete is NFT_DYNSET_OP_DELETE.
const dynsetDelete = 2

// editSet applies an operation to the element of a set that has the given key.
func editSet(verb string, operation int, set string, key part) part {
	return part{fmt.Sprintf("%s @%s { %s }", verb, set, key.text), join(key.code, expression("dynset",
		text(unix.NFTA_DYNSET_SET_NAME, set), number(unix.NFTA_DYNSET_OP, operation), number(unix.NFTA_DYNSET_SREG_KEY, unix.NFT_REG_1),
	))}
}
