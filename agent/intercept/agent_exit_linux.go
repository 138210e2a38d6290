package intercept

import (
	"fmt"
	"net"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"
)

// EndWithProcess declares that Envoy ends when this process ends or calls Close. From that moment, the rules reject
// the connections that they redirect, because another program may take Envoy's ports. Call it once, before Apply.
func (t *Table) EndWithProcess() (err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.lifeline, err = newLifeline(); err != nil {
		return fmt.Errorf("open a loopback connection: %w", err)
	}
	return nil
}

var inetProto = datatype{"inet_proto", 12, 1}

// lifelineSection rejects redirected connections once the lifeline has closed. The set "ended" then contains the
// protocol TCP.
func (r Rules) lifelineSection() section {
	if r.lifeline == nil {
		return section{}
	}
	address := func(a net.Addr) netip.AddrPort { return netip.MustParseAddrPort(a.String()) }
	fin := part{"tcp flags & fin != 0", join(payload(unix.NFT_PAYLOAD_TRANSPORT_HEADER, 13, 1), mask([]byte{1}), compare(unix.NFT_CMP_NEQ, []byte{0}))}
	end := part{"add @ended { meta l4proto }", join(meta(unix.NFT_META_L4PROTO), expression("dynset",
		text(unix.NFTA_DYNSET_SET_NAME, "ended"), number(unix.NFTA_DYNSET_OP, unix.NFT_DYNSET_OP_ADD), number(unix.NFTA_DYNSET_SREG_KEY, unix.NFT_REG_1),
	))}
	guard := []rule{{part{"meta l4proto != @ended", join(meta(unix.NFT_META_L4PROTO), lookup("ended", inverted))}, accept}, {notDNAT, accept}}
	listeners := []part{toPort("listeners")}
	for _, l := range slices.DeleteFunc(r.outboundTargets(), r.isDown) {
		listeners = append(listeners, toListener(l))
	}
	for _, l := range listeners {
		guard = append(guard, rule{l, syn, reset})
	}
	return section{sets: []set{{name: "ended", key: inetProto, dynamic: true}}, chains: []chain{
		{"Notice when the agent and Envoy have ended.", "lifeline", "filter", output, beforeTracking, []rule{
			{fromListener(address(r.lifeline.client.LocalAddr())), toOnePort(address(r.lifeline.client.RemoteAddr()).Port()), fin, end},
		}},
		{"Reject connections that are redirected to the ports of an Envoy that has ended.", "guard_ended", "filter", input, beforeFirewalls - 1, guard},
	}}
}
