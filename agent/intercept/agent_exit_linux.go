package intercept

import (
	"fmt"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"
)

// EndWithProcess declares that Envoy ends when this process ends or calls Close, unless Rules.EnvoyLifeline is set.
// From that moment, the rules reject the connections that they redirect, because another program may take Envoy's ports.
// Call it once, before Apply.
func (t *Table) EndWithProcess() (err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.lifeline, err = newLifeline(); err != nil {
		return fmt.Errorf("open a loopback connection: %w", err)
	}
	return nil
}

var inetProto = datatype{"inet_proto", 12, 1}

// lifelineSection rejects redirected connections once the lifelines of the agent and of Envoy have closed. The set of a
// closed lifeline contains the protocol TCP. While the agent runs, it withdraws the redirects itself.
func (r Rules) lifelineSection() (s section) {
	fin := part{"tcp flags & fin != 0", join(payload(unix.NFT_PAYLOAD_TRANSPORT_HEADER, 13, 1), mask([]byte{1}), compare(unix.NFT_CMP_NEQ, []byte{0}))}
	var notice, guard []rule
	watch := func(name string, ports LeasePorts) {
		if ports == (LeasePorts{}) {
			return
		}
		end := part{"add @" + name + " { meta l4proto }", join(meta(unix.NFT_META_L4PROTO), expression("dynset",
			text(unix.NFTA_DYNSET_SET_NAME, name), number(unix.NFTA_DYNSET_OP, unix.NFT_DYNSET_OP_ADD), number(unix.NFTA_DYNSET_SREG_KEY, unix.NFT_REG_1),
		))}
		s.sets = append(s.sets, set{name: name, key: inetProto, dynamic: true})
		notice = append(notice, rule{fromListener(netip.AddrPortFrom(loopback4, ports.Client)), toOnePort(ports.Server), fin, end})
		guard = append(guard, rule{part{"meta l4proto != @" + name, join(meta(unix.NFT_META_L4PROTO), lookup(name, inverted))}, accept})
	}
	watch("ended", r.lifeline.ports())
	watch("envoy_ended", r.EnvoyLifeline)
	if notice == nil {
		return section{}
	}
	guard = append(guard, rule{notDNAT, accept})
	listeners := []part{toPort("listeners")}
	for _, l := range slices.DeleteFunc(r.outboundTargets(), r.isDown) {
		listeners = append(listeners, toListener(l))
	}
	for _, l := range listeners {
		guard = append(guard, rule{l, syn, reset})
	}
	s.chains = []chain{
		{"Notice when the agent and Envoy have ended.", "lifeline", "filter", output, beforeTracking, notice},
		{"Reject connections that are redirected to the ports of an Envoy that has ended.", "guard_ended", "filter", input, beforeFirewalls - 1, guard},
	}
	return s
}
