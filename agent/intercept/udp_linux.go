package intercept

import (
	"encoding/binary"
	"fmt"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"
)

// refusedSet is the name of the sets that hold the destinations of rejected UDP packets; see endpoints.
const refusedSet = "refused_udp"

var (
	anyUDP  = part{"meta l4proto udp", protocol(unix.IPPROTO_UDP)}
	isReply = part{"ct direction reply", join(conntrack(unix.NFT_CT_DIRECTION), compare(unix.NFT_CMP_EQ, []byte{1}))}

	// alwaysPermitted accepts the packets that Datagrams never restricts. The rules check the destination instead of the
	// outgoing interface, which is stale after a redirect.
	alwaysPermitted = []rule{{anyTCP, accept}, {toThisHost, accept}, {isReply, accept}}
)

// datagramSection implements Rules.Datagrams. Each rule that rejects a packet names the sender, because the kernel's
// own packets, such as neighbor solicitations, have no Unix user.
func (r Rules) datagramSection() section {
	if r.Datagrams == nil {
		return section{}
	}
	s := section{sets: endpoints(refusedSet, nil)}
	s.sets[0].timeout, s.sets[1].timeout = RefusedTime, RefusedTime
	permitted := append(slices.Clone(alwaysPermitted), rule{dnsUDP, accept}) // the DNS section restricts the servers of queries
	for _, allowed := range r.Datagrams.Allowed {
		permitted = append(permitted, rule{toRange(allowed.Addresses), toUDPPort(allowed.Port), accept})
	}
	s.chains = []chain{{
		"Reject the workload's packets of protocols other than TCP.", "guard_datagrams", "filter", output, 0,
		slices.Concat(permitted, refuseDatagrams(rule{byUser("users")})),
	}}
	if len(r.bridges) == 0 {
		return s
	}
	guard := append(permitted, rule{toBridges, accept})
	for _, source := range slices.Concat(r.containerSources(), r.subnetSources6()) {
		guard = append(guard, refuseDatagrams(source)...)
	}
	s.chains = append(s.chains, chain{"Reject the containers' packets of protocols other than TCP.", "guard_datagrams_containers", "filter", forward, 0, guard})
	return s
}

// refuseDatagrams returns the rules that reject all packets from a source. Separate rules record the destinations, so
// that a packet is rejected even if a set is full.
func refuseDatagrams(source rule) []rule {
	return []rule{
		slices.Concat(source, rule{editSet("add", unix.NFT_DYNSET_OP_ADD, refusedSet, family4.udpDestination())}),
		slices.Concat(source, rule{editSet("add", unix.NFT_DYNSET_OP_ADD, refusedSet+"6", family6.udpDestination())}),
		slices.Concat(source, rule{rejected}),
	}
}

// toUDPPort matches UDP packets whose destination port is p.
func toUDPPort(p uint16) part {
	return part{fmt.Sprint("udp dport ", p), join(anyUDP.code, destinationPort, compare(unix.NFT_CMP_EQ, port(p)))}
}

// udpDestination loads the destination address and port of a UDP packet, as the key of a set from endpoints.
func (f ipFamily) udpDestination() part {
	return part{f.name + " daddr . udp dport", join(f.match().code, anyUDP.code, f.loadDestination(), f.loadPort())}
}

// loadPort loads a packet's destination port into the register that follows an address in register 1.
func (f ipFamily) loadPort() []byte {
	return payloadTo(unix.NFT_REG32_00+f.address.size/4, unix.NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2)
}

// RefusedUDP returns the destinations of the UDP packets that the rules have recently rejected.
func (t *Table) RefusedUDP() (destinations []netip.AddrPort) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.rules.Datagrams == nil {
		return nil
	}
	for _, key := range slices.Concat(t.kernel.elements(t.loaded.name, refusedSet), t.kernel.elements(t.loaded.name, refusedSet+"6")) {
		size := max(0, len(key)-4) // the port is padded to four bytes
		if address, ok := netip.AddrFromSlice(key[:size]); ok {
			destinations = append(destinations, netip.AddrPortFrom(address, binary.BigEndian.Uint16(key[size:])))
		}
	}
	return destinations
}
