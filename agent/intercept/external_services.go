package intercept

import "net/netip"

// External selects the connections to external services. The rules redirect these connections even if they have no
// catch-all target.
type External struct {
	Target  netip.AddrPort // the redirect target for IPv4
	Target6 uint16         `json:",omitempty"` // the redirect target for IPv6, which is a port on ::1

	// Addresses lists the addresses to which the services' hosts have resolved. Table.SetExternal overrides it.
	Addresses []netip.AddrPort `json:",omitempty"`
	// Ranges lists the destinations of the services that applications call by address.
	Ranges []Range `json:",omitempty"`
	// Unresolved is the virtual address of the hosts that have no real address. Its redirect target is Rules.TCP.
	Unresolved netip.Addr `json:",omitzero"`
}

// A Range is a range of addresses with a port.
type Range struct {
	Addresses netip.Prefix
	Port      uint16
}
