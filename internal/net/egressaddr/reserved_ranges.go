// Package egressaddr decides which addresses outside the mesh may be reached, and which hosts bypass the forward proxy.
// Servers, agents and the configuration of proxies share these rules.
package egressaddr

import (
	"net/netip"
	"slices"
	"strings"
)

// reserved lists the address ranges that require an Exception.
var reserved = []netip.Prefix{
	netip.MustParsePrefix("0.0.0.0/8"),              // "this network" (RFC 1122, section 3.2.1.3)
	netip.MustParsePrefix("100.100.100.200/32"),     // Alibaba Cloud metadata
	netip.MustParsePrefix("127.0.0.0/8"),            // loopback
	netip.MustParsePrefix("168.63.129.16/32"),       // Azure host agent
	netip.MustParsePrefix("169.254.0.0/16"),         // link-local, including the metadata of most clouds
	netip.MustParsePrefix("192.0.0.0/24"),           // IETF protocol assignments, including Oracle Cloud metadata
	netip.MustParsePrefix("224.0.0.0/4"),            // multicast
	netip.MustParsePrefix("240.0.0.0/4"),            // reserved for future use, and broadcast
	netip.MustParsePrefix("::/127"),                 // unspecified and loopback
	netip.MustParsePrefix("64:ff9b:1::/48"),         // local-use NAT64 (RFC 8215), for any IPv4 address
	netip.MustParsePrefix("fd00:c1::a9fe:a9fe/128"), // Oracle Cloud metadata
	netip.MustParsePrefix("fd00:ec2::/32"),          // AWS metadata and time services
	netip.MustParsePrefix("fd20:ce::254/128"),       // Google Cloud metadata
	netip.MustParsePrefix("fe80::/10"),              // link-local
	netip.MustParsePrefix("fec0::/10"),              // site-local (RFC 3879)
	netip.MustParsePrefix("ff00::/8"),               // multicast
}

// embedding lists the IPv6 ranges whose addresses embed an IPv4 address, with the byte offset of the embedded
// address. Reserved checks the embedded address, because a network may translate the IPv6 address and deliver
// the traffic to the IPv4 address.
var embedding = []struct {
	prefix netip.Prefix
	at     int
}{
	{netip.MustParsePrefix("::/96"), 12},        // IPv4-compatible (RFC 4291, section 2.5.5.1)
	{netip.MustParsePrefix("64:ff9b::/96"), 12}, // NAT64 (RFC 6052)
	{netip.MustParsePrefix("2002::/16"), 2},     // 6to4 (RFC 3056)
	{teredo, 12},
}

// teredo is the range of Teredo addresses, which embed the client's IPv4 address with all bits inverted (RFC
// 4380).
var teredo = netip.MustParsePrefix("2001::/32")

// Reserved reports whether an address is local to the host or link, belongs to a host service such as cloud
// metadata, or does not identify a single host. An IPv6 address that embeds an IPv4 address is treated as that IPv4
// address.
func Reserved(addr netip.Addr) bool {
	addr = addr.Unmap().WithZone("")
	if !addr.IsValid() || Contains(reserved, addr) {
		return true
	}
	for _, e := range embedding {
		if !e.prefix.Contains(addr) {
			continue
		}
		all := addr.As16()
		v4 := [4]byte(all[e.at:])
		if e.prefix == teredo {
			for i := range v4 {
				v4[i] = ^v4[i]
			}
		}
		return Reserved(netip.AddrFrom4(v4))
	}
	return false
}

// ReservedRanges returns ranges that contain every Reserved address. They also contain all Teredo and IPv4-mapped
// addresses, because a range cannot select a Teredo address by its end, and Envoy does not unmap addresses.
func ReservedRanges() []netip.Prefix {
	return append(WithEmbeddings(reserved...), teredo, netip.MustParsePrefix("::ffff:0:0/96"))
}

// WithEmbeddings returns the given ranges, and the IPv6 ranges that a network may translate to them.
func WithEmbeddings(ranges ...netip.Prefix) []netip.Prefix {
	var out []netip.Prefix
	for _, p := range ranges {
		out = append(out, p)
		for _, e := range embedding {
			if p.Addr().Is4() && e.prefix != teredo {
				all := e.prefix.Addr().As16()
				copy(all[e.at:], p.Addr().AsSlice())
				out = append(out, netip.PrefixFrom(netip.AddrFrom16(all), 8*e.at+p.Bits()))
			}
		}
	}
	return out
}

// Contains reports whether one of the ranges contains an address.
func Contains(ranges []netip.Prefix, a netip.Addr) bool {
	return slices.ContainsFunc(ranges, func(p netip.Prefix) bool { return p.Contains(a) })
}

// Subtract returns ranges that contain exactly the addresses that are in from but not in remove.
func Subtract(from, remove []netip.Prefix) []netip.Prefix {
	var out []netip.Prefix
	for _, p := range from {
		out = appendRest(out, p.Masked(), remove)
	}
	return out
}

// appendRest appends the parts of p that lie outside the ranges in remove. It halves p until each part lies
// entirely inside or outside those ranges.
func appendRest(out []netip.Prefix, p netip.Prefix, remove []netip.Prefix) []netip.Prefix {
	var inside []netip.Prefix
	for _, r := range remove {
		switch {
		case !r.Overlaps(p):
		case r.Bits() <= p.Bits():
			return out
		default:
			inside = append(inside, r)
		}
	}
	if inside == nil {
		return append(out, p)
	}
	bytes := p.Addr().AsSlice()
	bytes[p.Bits()/8] |= 0x80 >> (p.Bits() % 8)
	upper, _ := netip.AddrFromSlice(bytes) // the length is unchanged
	out = appendRest(out, netip.PrefixFrom(p.Addr(), p.Bits()+1), inside)
	return appendRest(out, netip.PrefixFrom(upper, p.Bits()+1), inside)
}

// Parse returns the entries of a list that are CIDR ranges.
func Parse(list []string) []netip.Prefix {
	var out []netip.Prefix
	for _, s := range list {
		if p, err := netip.ParsePrefix(s); err == nil {
			out = append(out, p)
		}
	}
	return out
}

// Format returns ranges in CIDR notation.
func Format(ranges []netip.Prefix) []string {
	var out []string
	for _, p := range ranges {
		out = append(out, p.String())
	}
	return out
}

// Bypasses reports whether a forward proxy's noProxy list matches a host. A DNS name in the list matches itself and
// its subdomains, and a CIDR range matches hosts that are IP addresses. A wildcard host such as "*.a.example" matches
// only if all of its subdomains do.
func Bypasses(noProxy []string, host string) bool {
	if a, err := netip.ParseAddr(host); err == nil {
		return Contains(Parse(noProxy), a.Unmap())
	}
	host = "." + strings.ToLower(strings.TrimSuffix(host, "."))
	return slices.ContainsFunc(noProxy, func(name string) bool { return strings.HasSuffix(host, "."+name) })
}
