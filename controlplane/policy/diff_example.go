package policy

import (
	"slices"
	"strings"
)

// example returns the most ordinary request in a non-empty piece.
//
// A WordsClaim is usually a string, but a string can match more values than intended. The string "red blue" matches
// "red", "blue" and "red blue", so it cannot match only the first two or only the last. In such cases, the example has
// a list instead.
func (s *space) example(of piece) Request {
	values := s.First(of.set)
	p := s.probeOf(values)
	for i, v := range values {
		if c, is := s.words[i]; is && v == 1 {
			if list, ok := claimValues(p.Token.Claims, Claim{Path: c.Path, Kind: ListClaim}); ok {
				putClaim(p.Token.Claims, c.Path, strings.Join(list, " "))
			}
		}
	}
	if len(s.words) > 0 && !of.mayHold(p) {
		p = s.probeOf(values)
	}
	if p.Token.State != TokenValid {
		p.Token.Claims = nil
	}
	return p.Request
}

// probeOf returns the request that has the given sample of each variable.
func (s *space) probeOf(values []int) *probe {
	p := &probe{Request: Request{Authority: s.host, Token: Token{Claims: map[string]any{}}}}
	for i, v := range values {
		s.variables[i][v](p)
	}
	return p
}

// mayHold reports whether a request is in r, as far as the spec alone can tell (see Clause.isOpaque).
func (r Requests) mayHold(p *probe) bool {
	fails := func(c Clause) bool { return !c.isOpaque() && !c.holds(p) }
	excludes := func(m Match) bool { return !slices.ContainsFunc(m, Clause.isOpaque) && m.holds(p) }
	return !slices.ContainsFunc(r.Where, fails) && !slices.ContainsFunc(r.Except, excludes)
}
