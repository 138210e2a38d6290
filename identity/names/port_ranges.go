package names

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
)

// PortRange is a range of ports that includes both ends.
type PortRange struct{ First, Last uint16 }

// ParsePortRange parses a range of at least two ports, such as "50000-50100". It accepts only the spelling that String
// returns.
func ParsePortRange(text string) (PortRange, bool) {
	low, high, _ := strings.Cut(text, "-")
	first, _ := strconv.ParseUint(low, 10, 16) // after an error, the range has another spelling
	last, _ := strconv.ParseUint(high, 10, 16)
	r := PortRange{uint16(first), uint16(last)}
	return r, first > 0 && first < last && r.String() == text
}

// String returns a text such as "50000-50100", or one number if the range has only one port.
func (r PortRange) String() string {
	if r.First == r.Last {
		return strconv.Itoa(int(r.First))
	}
	return strconv.Itoa(int(r.First)) + "-" + strconv.Itoa(int(r.Last))
}

// Contains reports whether a port is in the range.
func (r PortRange) Contains(port uint32) bool {
	return uint32(r.First) <= port && port <= uint32(r.Last)
}

// PortSet is a sorted list of ranges that neither overlap nor touch. The empty set is nil.
type PortSet []PortRange

// NewPortSet returns the set that has the given ports and ranges.
func NewPortSet(ports []uint32, ranges ...PortRange) (s PortSet) {
	all := slices.Clone(ranges)
	for _, port := range ports {
		all = append(all, PortRange{uint16(port), uint16(port)})
	}
	slices.SortFunc(all, func(a, b PortRange) int { return cmp.Compare(a.First, b.First) })
	for _, r := range all {
		if n := len(s) - 1; n >= 0 && int(r.First) <= int(s[n].Last)+1 {
			s[n].Last = max(s[n].Last, r.Last)
		} else {
			s = append(s, r)
		}
	}
	return s
}

// Contains reports whether a port is in the set.
func (s PortSet) Contains(port uint32) bool {
	return slices.ContainsFunc(s, func(r PortRange) bool { return r.Contains(port) })
}

// Intersect returns the ports that are in both sets.
func (s PortSet) Intersect(other PortSet) (out PortSet) {
	for _, a := range s {
		for _, b := range other {
			if r := (PortRange{max(a.First, b.First), min(a.Last, b.Last)}); r.First <= r.Last {
				out = append(out, r)
			}
		}
	}
	return out
}

// Without returns the ports of s that are not in the other set.
func (s PortSet) Without(other PortSet) PortSet {
	const lastPort = 1<<16 - 1
	var gaps PortSet
	next := 0
	for _, r := range other {
		if next < int(r.First) {
			gaps = append(gaps, PortRange{uint16(next), r.First - 1})
		}
		next = int(r.Last) + 1
	}
	if next <= lastPort {
		gaps = append(gaps, PortRange{uint16(next), lastPort})
	}
	return s.Intersect(gaps)
}

// Strings returns the text of each range.
func (s PortSet) Strings() (out []string) {
	for _, r := range s {
		out = append(out, r.String())
	}
	return out
}
