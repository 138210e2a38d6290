package egressaddr

import (
	"net/netip"
	"slices"
)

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
