package intercept

import (
	"slices"

	"golang.org/x/sys/unix"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// State returns the loaded rules. The caller must not modify them.
func (t *Table) State() State {
	t.mu.Lock()
	defer t.mu.Unlock()
	s := State{Rules: t.rules, Version: t.version, Repaired: t.repaired}
	for _, b := range t.rules.bridges {
		if s.Bridges = append(s.Bridges, b.networks...); b.sources == nil {
			s.Containers = append(s.Containers, b.networks...)
		}
		s.Containers = append(s.Containers, b.sources...)
	}
	return s
}

// Changed returns a channel that is signaled when State.Version increases. It supports only one receiver.
func (t *Table) Changed() <-chan struct{} { return t.changed }

// noteChange increases State.Version. The caller must hold t.mu.
func (t *Table) noteChange() {
	t.version++
	wait.Wake(t.changed)
}

// Reject makes the rules respond to every packet of the given connections with a reset. The list replaces the previous
// list. Use it for connections whose sockets the kernel cannot close. An end notices only when it sends a packet.
func (t *Table) Reject(flows []Flow) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if slices.Equal(flows, t.rejected) {
		return nil
	}
	previous := t.rejected
	t.rejected = flows
	err := t.load(t.rules)
	if err != nil {
		t.rejected = previous
	}
	return err
}

// notReset keeps a rule from dropping the resets that it has caused.
var notReset = part{"tcp flags & rst == 0", join(
	protocol(unix.IPPROTO_TCP), payload(unix.NFT_PAYLOAD_TRANSPORT_HEADER, 13, 1), mask([]byte{0x04}), compare(unix.NFT_CMP_EQ, []byte{0}),
)}

// rejectedSection implements Table.Reject.
func (r Rules) rejectedSection() section {
	if len(r.rejected) == 0 {
		return section{}
	}
	var in, out, forwarded []rule
	for _, f := range r.rejected {
		arriving, leaving := rule{fromListener(f.Peer), toListener(f.Local), notReset, reset}, rule{fromListener(f.Local), toListener(f.Peer), notReset, reset}
		if f.Forwarded {
			forwarded = append(forwarded, arriving, leaving)
		} else {
			in, out = append(in, arriving), append(out, leaving)
		}
	}
	const comment = "Terminate open connections that bypass Envoy and that the spec denies."
	return section{chains: []chain{
		{comment, "terminate_in", "filter", input, beforeFirewalls - 1, in},
		{comment, "terminate_out", "filter", output, 0, out},
		{comment, "terminate_forwarded", "filter", forward, beforeFirewalls - 1, forwarded},
	}}
}
