package intercept

import "net/netip"

// External selects the connections to external services. The rules redirect these connections even if they have no
// catch-all target.
type External struct {
	Target  netip.AddrPort // the redirect target for IPv4
	Target6 uint16         `json:",omitempty"` // the redirect target for IPv6, which is a port on ::1

	// Addresses lists the addresses to which the services' hosts have resolved. Table.SetExternal overrides it. The
	// port 0 stands for the entries of PortRanges that have no addresses of their own.
	Addresses []netip.AddrPort `json:",omitempty"`
	// Ranges lists the destinations of the services that applications call by address.
	Ranges []Range `json:",omitempty"`
	// PortRanges lists the port ranges of the services.
	PortRanges []PortRange `json:",omitempty"`
	// Unresolved is the virtual address of the hosts that have no real address. Its redirect target is Rules.TCP.
	Unresolved netip.Addr `json:",omitzero"`
}

// A Range is a range of addresses with a port.
type Range struct {
	Addresses netip.Prefix
	Port      uint16
}

// A PortRange is a range of ports at a range of addresses. If Addresses is the zero value, the ports apply to each entry
// of External.Addresses that has the port 0.
type PortRange struct {
	Addresses   netip.Prefix `json:",omitzero"`
	First, Last uint16
}
