package policy

import (
	"regexp"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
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

// stringLiteral matches the CEL strings that can be a header's value, a method or a path as they are.
var stringLiteral = regexp.MustCompile(`"[!#-&(-\[\]-~]+"|'[!#-&(-\[\]-~]+'`)

// maxGuesses limits the requests that meetingExpressions tries.
const maxGuesses = 128

// meetingExpressions returns a variant of an example that also satisfies the set's CEL clauses. It guesses, by trying the
// expressions' own strings for the parts of the request that they read. If that fails, it returns the example.
func (c *Change) meetingExpressions(example Request) Request {
	expressions := parsedOf[*spec.Expr](Match(slices.Concat(c.matches()...)).of(FieldCEL))
	if expressions == nil || c.Contains(example) {
		return example
	}
	parts := guessedParts(expressions)
	for n := 1; n <= maxGuesses; n++ {
		guess, rest := &probe{Request: example}, n
		for _, values := range parts { // n is a number with one digit for each part, and the digit 0 keeps the example's value
			if digit := rest % (len(values) + 1); digit > 0 {
				values[digit-1](guess)
			}
			rest /= len(values) + 1
		}
		if rest > 0 {
			break
		}
		if c.Contains(guess.Request) {
			return guess.Request
		}
	}
	return example
}

// guessedParts returns the values to try for the method, the path and each header that the expressions read.
func guessedParts(expressions []*spec.Expr) []variable {
	var texts, headers []string
	for _, e := range expressions {
		texts, headers = append(texts, stringLiteral.FindAllString(e.String(), -1)...), append(headers, e.Headers()...)
	}
	headers = sortedSet(headers)
	parts := make([]variable, 2+len(headers))
	for _, text := range sortedSet(stringsOf(texts, func(quoted string) string { return quoted[1 : len(quoted)-1] })) {
		switch {
		case slices.Contains(headers, text):
			continue
		case slices.Contains(commonMethods, text):
			parts[0] = append(parts[0], func(p *probe) { p.Method = text })
		case text[0] == '/':
			parts[1] = append(parts[1], func(p *probe) { p.Path = text })
		}
		for i, name := range headers {
			set := HeaderChanges{Set: map[string]string{name: text}}
			parts[2+i] = append(parts[2+i], func(p *probe) { p.Headers = set.apply(p.Headers) })
		}
	}
	return parts
}
