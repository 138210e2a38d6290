package intercept

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
)

// inboundSection redirects the connections to the workload's ports to Envoy.
func (r Rules) inboundSection() section {
	own := r.acceptOwnContainers()
	callers := slices.Clone(own)
	for _, toHost := range toInboundAddresses() {
		callers = append(callers, r.redirectServed(0, append(rule{fromOutside}, toHost...)...)...)
	}
	s := section{
		calls: r.acceptRoot(toLoopback, toPort("served")),
		sets:  []set{ports("served", slices.Collect(maps.Keys(r.Served))), ports("listeners", slices.Collect(maps.Values(r.listening())))},
		chains: []chain{
			{"Redirect inbound connections from other hosts to Envoy.", "callers", "nat", prerouting, beforeOthers, callers},
			{
				"Reject connections that would bypass Envoy.", "guard_served", "filter", input, beforeFirewalls - 1,
				slices.Concat(own, r.rejectClosed(), []rule{
					{fromOutside, toPort("served"), syn, reset},
					{fromOutside, toPort("listeners"), syn, notDNAT, reset},
				}),
			},
		},
	}
	if r.Virtual.IsValid() { // its route also leads to lo, but these calls belong to the caller's table
		s.calls = append(s.calls, rule{to(r.Virtual), accept})
	}
	for _, proxy := range []part{byUser("exempt"), byGroup("proxies")} {
		s.calls = slices.Concat(s.calls,
			r.toInboundListeners(proxy, toLoopback, notFromLoopback4), r.toInboundListeners(proxy, toLoopback, notFromLoopback6))
	}
	if len(r.listening()) < len(r.Served) {
		var rules, translated []rule
		for _, served := range slices.Sorted(maps.Keys(r.Served)) {
			if r.isDown(everywhere(r.Served[served])) {
				rules = append(rules, rule{toOnePort(downPort), syn, dialed(served), reset})
				translated = append(translated, rule{fromOutside, syn, isDNAT, dialed(served), reset})
			}
		}
		if r.AtBoot {
			rules = append(rules, translated...)
			s.chains = append(s.chains, chain{"Reject the connections that another program forwards from these ports.", "guard_boot", "filter", forward, 0, translated})
		}
		s.chains = append(s.chains, chain{"Reject connections to ports that Envoy is not serving.", "guard_down", "filter", input, beforeFirewalls - 1, rules})
	}
	return r.addClosedFamily(s)
}

// addClosedFamily adds the rules for Rules.ClosedFamily to a section.
func (r Rules) addClosedFamily(s section) section {
	if r.ClosedFamily == nil || len(r.Served) == 0 {
		return s
	}
	family := family4
	if r.ClosedFamily.IPv6 {
		family = family6
	}
	var rules []rule
	for _, served := range slices.Sorted(maps.Keys(r.Served)) {
		connects := rule{syn, toPort("listeners"), dialed(served)}
		if admitted, ok := r.ClosedFamily.Admitted[served]; ok {
			denied, sources := admitted.sources(family, fmt.Sprint("family_denied_", served))
			s.sets = append(s.sets, denied)
			for _, source := range sources {
				rules = append(rules, slices.Concat(connects, source, rule{accept}))
			}
		}
		rules = append(rules, slices.Concat(rule{family.match()}, connects, rule{reset}))
	}
	s.chains = append(s.chains, chain{"Reject connections in the IP family that the Workload does not use.", "guard_family", "filter", input, beforeFirewalls - 1, rules})
	return s
}

// downPort is the redirect target for local connections to a served port while Envoy is not listening. The
// guard_down chain rejects the connections that arrive there.
const downPort = 1

// toInboundListeners returns one rule for each served port that redirects the matching local connections to Envoy.
func (r Rules) toInboundListeners(matches ...part) []rule {
	return r.redirectServed(downPort, matches...)
}

// redirectServed returns one rule for each served port that redirects the matching connections to Envoy. If Envoy is
// not listening, the target is the port down, or the served port itself if down is 0. A guard then rejects the
// connection. Without any redirect, another program's rules could send the connection to the application, as Docker
// does for a published port.
func (r Rules) redirectServed(down uint16, matches ...part) []rule {
	var rules []rule
	for _, served := range slices.Sorted(maps.Keys(r.Served)) {
		listener := r.Served[served]
		if r.isDown(everywhere(listener)) {
			listener = cmp.Or(down, served)
		}
		rules = append(rules, slices.Concat(matches, rule{toOnePort(served), syn, dnatToPort(listener)}))
	}
	return rules
}

// rejectClosed returns the rules that reject the connections to Rules.Closed. The connections are redirected first, so that
// no other program's rule can send them to the application.
func (r Rules) rejectClosed() (rules []rule) {
	for _, at := range r.Closed {
		rules = append(rules, rule{familyOf(at.Addr()).to(at.Addr()), toPort("listeners"), syn, dialed(at.Port()), reset})
	}
	return rules
}

// applicationSection directs Envoy's connections to the addresses on which the applications listen.
func (r Rules) applicationSection() section {
	var s section
	for _, port := range slices.Sorted(maps.Keys(r.Applications)) {
		at := netip.AddrPortFrom(netip.AddrFrom4([4]byte{127, 0, 0, 1}), port)
		s.calls = append(s.calls, rule{byUser("exempt"), toListener(at), syn, dnat(netip.AddrPortFrom(r.Applications[port], port))})
	}
	return s
}
