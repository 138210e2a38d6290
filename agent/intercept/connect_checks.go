package intercept

import "net/netip"

// A Connect is the SYN of an application's connection to one of Rules.Checked.
type Connect struct {
	Client, Dialed netip.AddrPort
	// Held is true if the rules have dropped the SYN. Otherwise the connection is on its way to Envoy, and the destination
	// is due for another check.
	Held bool

	sequence uint32
}

// Admitted selects the callers outside the mesh that may connect to a served port.
type Admitted struct {
	Ranges []netip.Prefix
	Denied []netip.Addr // exceptions to Ranges
}
