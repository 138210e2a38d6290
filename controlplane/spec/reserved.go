package spec

import (
	"net/netip"

	"github.com/ztmesh/ztmesh/internal/net/egressaddr"
)

// Reserved reports whether connecting to addr requires an Exception. An address is reserved if it is local to
// the host or link, belongs to a host service such as cloud metadata, or does not identify a single host. An
// IPv6 address that embeds an IPv4 address is treated as that IPv4 address.
//
// Requiring an Exception prevents server-side request forgery, in which an attacker supplies a host name that
// directs a control plane or its proxies to a reserved address. CVE-2021-32783, CVE-2022-29153 and
// CVE-2026-41413 are examples of this attack.
func Reserved(addr netip.Addr) bool { return egressaddr.Reserved(addr) }

// onlyReserved reports whether a range contains only reserved addresses.
func onlyReserved(p netip.Prefix) bool {
	return len(egressaddr.Subtract([]netip.Prefix{p}, egressaddr.ReservedRanges())) == 0
}

// classE is the range that is reserved for future use, which large Kubernetes clusters use for pods and Services.
var classE = netip.MustParsePrefix("240.0.0.0/4")

// ReservedInCluster is like Reserved, for an address that a Kubernetes cluster has assigned. It permits the
// addresses in 240.0.0.0/4, apart from the broadcast address.
func ReservedInCluster(addr netip.Addr) bool {
	return Reserved(addr) && (!classE.Contains(addr) || addr == netip.AddrFrom4([4]byte{255, 255, 255, 255}))
}
