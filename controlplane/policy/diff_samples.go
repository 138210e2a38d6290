package policy

import (
	"net/netip"
	"slices"
	"strings"
)

// The functions in this file return sample values for one part of a request, such as its method. The samples
// cover every combination of clause results that a real request can produce.

// valuesOf returns the values of all clauses, sorted.
func valuesOf(clauses []Clause) []string {
	var out []string
	for _, c := range clauses {
		out = append(out, c.Values...)
	}
	return sortedSet(out)
}

// parsedOf returns the parsed values of all clauses.
func parsedOf[T any](clauses []Clause) []T {
	var out []T
	for _, c := range clauses {
		for _, v := range c.parsed {
			out = append(out, v.(T))
		}
	}
	return out
}

var commonMethods = []string{"GET", "POST", "PUT", "DELETE"}

// sampleMethods returns sample HTTP methods for evaluating clauses. The samples are the common methods, the
// methods named in the clauses, variants in different letter case, and one method that appears in no clause.
func sampleMethods(byField map[Field][]Clause) []string {
	named, anyCase := valuesOf(byField[FieldMethod]), valuesOf(byField[FieldMethodAnyCase])
	out := slices.Concat(commonMethods, named, anyCase)
	if byField[FieldPreflight] != nil {
		out = append(out, "OPTIONS")
	}
	out = append(out, strings.ToUpper(unnamed(lower(out))))
	for _, m := range anyCase {
		out = append(out, respelled(m, named)...)
	}
	return slices.DeleteFunc(out, isRejectedMethod)
}

// respelled returns the word in a combination of uppercase and lowercase letters that is not among the given
// spellings. The result is a one-element list, or nil if no other combination exists.
func respelled(word string, taken []string) []string {
	for flips := 1; flips <= len(taken)+1; flips++ {
		other, bit := []byte(word), 0
		for i, c := range other {
			if letter := c | ' '; letter >= 'a' && letter <= 'z' {
				other[i] ^= byte(flips>>bit&1) * ' '
				bit++
			}
		}
		if !slices.Contains(taken, string(other)) {
			return []string{string(other)}
		}
	}
	return nil
}

// sampleTokens returns the sample JWTs for evaluating clauses: no token, a valid token from each provider
// that the clauses name, and an invalid token. A token from any other provider needs no sample of its own,
// because the clauses treat it as invalid.
//
// A token that needs a subject gets one that equals no claim value in the clauses and none of the given path segments.
func sampleTokens(byField map[Field][]Clause, segments []string) []Token {
	out := []Token{{}}
	for _, v := range parsedOf[verifier](slices.Concat(byField[FieldUser], byField[FieldBadToken], byField[FieldIssuer])) {
		i := slices.IndexFunc(out, func(t Token) bool { return t.Provider == v.Name })
		if i < 0 {
			i, out = len(out), append(out, Token{State: TokenValid, Provider: v.Name, Claims: map[string]any{}})
			if v.ClientClaim != "" && v.Audiences != nil {
				out[i].Claims[v.ClientClaim] = v.Audiences[0]
			}
		}
		if v.SubjectClaim != "" && out[i].Claims[v.SubjectClaim] == nil {
			out[i].Claims[v.SubjectClaim] = unnamed(slices.Concat(valuesOf(byField[FieldClaim]), segments))
		}
	}
	slices.SortFunc(out, func(a, b Token) int { return strings.Compare(a.Provider, b.Provider) })
	return append(out, Token{State: TokenInvalid})
}

// sampleSources returns sample source addresses. The first sample is the zero Addr, for a request that does
// not specify a source. For each CIDR range in the clauses, the samples include the range's first two
// addresses and the address just past its end.
func sampleSources(clauses []Clause) []netip.Addr {
	if clauses == nil {
		return nil
	}
	prefixes := parsedOf[netip.Prefix](clauses)
	out := []netip.Addr{{}, netip.MustParseAddr("192.0.2.1")}
	for _, p := range prefixes {
		out = append(out, p.Addr().Next()) // use the second address, which looks more like a host than the network address does
	}
	// Also sample the address just past ::ffff:0:0/96. That range is a gap in the IPv6 sources, because
	// IPv4-mapped peers are treated as IPv4.
	for _, p := range append(prefixes, netip.MustParsePrefix("::ffff:0:0/96")) {
		last := p.Addr().AsSlice()
		for bit := p.Bits(); bit < len(last)*8; bit++ {
			last[bit/8] |= 0x80 >> (bit % 8)
		}
		end, _ := netip.AddrFromSlice(last)
		out = append(out, p.Addr(), end.Next())
	}
	return append(out, netip.IPv4Unspecified(), netip.IPv6Unspecified())
}
