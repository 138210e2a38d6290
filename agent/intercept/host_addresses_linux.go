package intercept

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// Some kernels lack the fib expression, so the rules cannot look up routes. Before NAT, the output hook has the answer in the
// outgoing interface. The other rules look up hostSet, which a Table fills from the host's local routes.
//
// Nothing updates hostSet in a pod, or while the agent is stopped. The rules therefore add a missing address to gainedSet when a
// SYN for it reaches the input hook. They drop that SYN, and redirect its retransmission. Only that redirect uses gainedSet.
const (
	hostSet, gainedSet = "host_addresses", "gained_addresses"
	gainedTime         = 5 * time.Minute // how long an address stays in gainedSet after the host has last received a SYN for it
)

var notToThisHost = notInSet(family4.destinationAddress(), hostSet) // matches only IPv4 packets

func (f ipFamily) destinationAddress() part {
	return part{f.name + " daddr", join(f.match().code, f.loadDestination())}
}

func (f ipFamily) sourceAddress() part {
	return part{f.name + " saddr", join(f.match().code, payload(unix.NFT_PAYLOAD_NETWORK_HEADER, f.source, f.address.size))}
}

// toHostAddress matches the packets whose destination is in hostSet.
func (f ipFamily) toHostAddress() part { return f.toAddressIn(hostSet + f.suffix) }

// toInboundAddresses returns the matches for the destinations at which the rules redirect connections from other hosts.
func toInboundAddresses() []rule {
	return []rule{{family4.toHostAddress()}, {family6.toHostAddress()}, {family4.toAddressIn(gainedSet)}, {family6.toAddressIn(gainedSet + "6")}}
}

// toHostAfterNAT returns the rules that together match the packets to this host, and that end with the given parts. They
// belong in the output hook, where the outgoing interface is stale after a redirect. See also guardRerouted.
func toHostAfterNAT(parts ...part) (rules []rule) {
	for _, match := range []rule{
		{toLoopback, notDNAT}, {toLoopback, inState("invalid,untracked", 0x41)}, {isDNAT, family4.toHostAddress()}, {isDNAT, family6.toHostAddress()},
	} {
		rules = append(rules, slices.Concat(match, parts))
	}
	return rules
}

// addressSection returns hostSet with the given ranges, gainedSet, and the chain that fills the latter. The other arguments match
// the ports that the table redirects, and accept the connections that it leaves alone.
func addressSection(local []netip.Prefix, toServed part, exempt []rule) (s section) {
	rules := slices.Concat([]rule{{notTCP, accept}, {notSYN, accept}}, exempt)
	for _, f := range []ipFamily{family4, family6} {
		gained := gainedSet + f.suffix
		s.sets = append(s.sets, f.hostSet(local), set{name: gained, key: f.address, timeout: gainedTime})
		record := editSet("update", unix.NFT_DYNSET_OP_UPDATE, gained, f.destinationAddress())
		// If the set is full, the last rule does not match, and a guard resets the connection.
		rules = append(rules, rule{f.toHostAddress(), accept}, rule{f.toAddressIn(gained), record, accept}, rule{fromOutside, toServed, notDNAT, record, drop})
	}
	s.chains = []chain{{"Learn the addresses that this host has gained.", "learn_addresses", "filter", input, beforeFirewalls - 2, rules}}
	return s
}

// hostSet returns the family's set with the given ranges. It always has the loopback range, because a pod's lo may still be down.
func (f ipFamily) hostSet(local []netip.Prefix) set {
	all := append([]netip.Prefix{netip.PrefixFrom(loopback4, 8).Masked(), netip.PrefixFrom(netip.IPv6Loopback(), 128)}, local...)
	slices.SortFunc(all, netip.Prefix.Compare) // a range precedes the ranges that it contains
	s, last := set{name: hostSet + f.suffix, key: f.address, interval: true}, netip.Prefix{}
	for _, p := range all {
		if familyOf(p.Addr()) == f && !last.Overlaps(p) { // the kernel rejects overlapping ranges
			end := p.Addr().AsSlice()
			for bit := p.Bits(); bit < 8*len(end); bit++ {
				end[bit/8] |= 0x80 >> (bit % 8)
			}
			highest, _ := netip.AddrFromSlice(end)
			s.elements, last = append(s.elements, element{text: p.String(), key: p.Addr().AsSlice(), end: highest.Next().AsSlice()}), p
		}
	}
	return s
}

// findHostAddresses returns the local addresses and ranges of the calling thread's namespace.
func (t *Table) findHostAddresses() ([]netip.Prefix, error) {
	local, err := listRoutes(netlink.Route{Type: unix.RTN_LOCAL}, netlink.RT_FILTER_TYPE)
	return local[:min(len(local), t.maxExempted())], err
}

// listRoutes returns the distinct destinations of the matching routes in all routing tables.
func listRoutes(filter netlink.Route, fields uint64) (all []netip.Prefix, err error) {
	handle, err := netlink.NewHandle(unix.NETLINK_ROUTE)
	if err != nil {
		return nil, fmt.Errorf("open a netlink socket: %w", err)
	}
	defer handle.Close()
	_ = handle.SetStrictCheck(true) // makes the kernel filter the routes, of which a router has millions
	for _, family := range []int{netlink.FAMILY_V4, netlink.FAMILY_V6} {
		routes, err := handle.RouteListFiltered(family, &filter, fields|netlink.RT_FILTER_TABLE)
		// A notification follows an interrupted dump, and the removal of an interface.
		if err != nil && !errors.Is(err, netlink.ErrDumpInterrupted) && !errors.Is(err, unix.ENODEV) {
			return nil, fmt.Errorf("list the host's routes: %w", err)
		}
		for _, r := range routes {
			// A custom table applies only to selected packets, such as those for a transparent proxy or a VPN gateway.
			// Directly connected networks still count, because those of a VRF appear only in the VRF's table.
			selective := (r.Type == unix.RTN_LOCAL || r.Gw != nil) && r.Table != unix.RT_TABLE_LOCAL && r.Table != unix.RT_TABLE_MAIN
			if p, err := netip.ParsePrefix(r.Dst.String()); err == nil && (p.IsSingleIP() || !selective) {
				all = append(all, p)
			}
		}
	}
	slices.SortFunc(all, netip.Prefix.Compare)
	return slices.Compact(all), nil
}

// updateAddresses applies the changes of the host's addresses to the loaded table. The caller must hold t.mu.
func (t *Table) updateAddresses() error {
	next, err := t.findHostAddresses()
	if err != nil {
		return err
	}
	var changes []message
	for _, f := range []ipFamily{family4, family6} {
		old, current := f.hostSet(t.rules.addresses), f.hostSet(next)
		if !old.hasRangesIn(t.kernel, t.loaded.name) { // a saved ruleset was restored, and the notification was lost
			return t.load(t.rules)
		}
		lost := old.without(current).elementMessages(t.loaded.name, unix.NFT_MSG_DELSETELEM, 0)
		if len(lost) > 0 { // a message without elements empties a set
			learned := join(text(unix.NFTA_SET_ELEM_LIST_TABLE, t.loaded.name), text(unix.NFTA_SET_ELEM_LIST_SET, gainedSet+f.suffix))
			lost = append(lost, message{unix.NFT_MSG_DELSETELEM, 0, learned, "the learned addresses"})
		}
		changes = slices.Concat(changes, lost, current.without(old).elementMessages(t.loaded.name, unix.NFT_MSG_NEWSETELEM, unix.NLM_F_CREATE))
	}
	if len(changes) > 0 && t.commit(changes) != nil { // another program has changed the table
		return t.load(t.rules)
	}
	t.rules.addresses = next
	return nil
}

// hasRangesIn reports whether the kernel's version of an interval set has both bounds of each element.
func (s set) hasRangesIn(kernel querier, table string) bool {
	bounds := map[string]bool{"": true} // a range that ends at the highest address has no upper bound
	for _, key := range kernel.elements(table, s.name) {
		bounds[string(key)] = true
	}
	return !slices.ContainsFunc(s.elements, func(e element) bool { return !bounds[string(e.key)] || !bounds[string(e.end)] })
}
