package policy

import (
	"cmp"
	"fmt"
	"net/url"
	"slices"
	"strings"
)

// Path is a literal path or a path pattern that a rule matches against canonical paths.
type Path struct {
	Pattern string
	Kind    PathKind
}

// PathKind specifies how a Path is matched.
type PathKind uint8

// The kinds of Path. The Pattern kind is used only for paths that the other kinds cannot express.
const (
	Exact   PathKind = iota // matches only the path itself
	Rest                    // "/a" matches /a, /a/, and everything below it; "/" matches every path
	Pattern                 // "/a/*/c": "*" matches one segment that no server treats as empty; a final "**" matches the rest
	OfUser                  // "/users/{sub}/**": a Pattern in which "{name}" must equal a claim; see Path.matchesFor
)

const (
	anySegment = "*"
	anyRest    = "**"
)

// newPath parses a path from a grant. A "{name}" segment is equivalent to "*".
func newPath(text string) Path {
	segments := strings.Split(text, "/")
	wild := false
	for i, s := range segments {
		if _, named := placeholder(s); named {
			segments[i] = anySegment
		}
		wild = wild || segments[i] == anySegment
	}
	last := len(segments) - 1
	switch {
	case wild:
		return Path{Pattern: strings.Join(segments, "/"), Kind: Pattern}
	case segments[last] == anyRest:
		return Path{Pattern: cmp.Or(strings.Join(segments[:last], "/"), "/"), Kind: Rest}
	}
	return Path{Pattern: text, Kind: Exact}
}

// placeholder returns the name in a segment of the form "{name}".
func placeholder(segment string) (name string, ok bool) {
	if len(segment) > 2 && segment[0] == '{' && segment[len(segment)-1] == '}' {
		return segment[1 : len(segment)-1], true
	}
	return "", false
}

// newPaths parses, sorts, and deduplicates a list of paths. It returns nil for an empty list.
func newPaths(list []string) []Path {
	var out []Path
	for _, text := range list {
		out = append(out, newPath(text))
	}
	slices.SortFunc(out, Path.compare)
	return slices.Compact(out)
}

func (p Path) compare(o Path) int {
	return cmp.Or(cmp.Compare(p.Pattern, o.Pattern), cmp.Compare(p.Kind, o.Kind))
}

// String returns p as it is written in a grant.
func (p Path) String() string {
	if p.Kind == Rest {
		return strings.TrimSuffix(p.Pattern, "/") + "/" + anyRest
	}
	return p.Pattern
}

// Matches reports whether p matches a canonical path. It always returns false if p.Kind is OfUser, because
// such a pattern can be matched only for a specific user.
func (p Path) Matches(path string) bool {
	switch p.Kind {
	case Exact:
		return path == p.Pattern
	case Rest:
		return p.Pattern == "/" || path == p.Pattern || strings.HasPrefix(path, p.Pattern+"/")
	case Pattern:
		return matchSegments(p.Pattern, path)
	}
	return false
}

// matchSegments matches path against pattern one segment at a time. Both must start with "/".
func matchSegments(pattern, path string) bool {
	for {
		if pattern == "" || path == "" {
			return pattern == path || pattern == "/"+anyRest
		}
		var want, got string
		want, pattern = cutSegment(pattern)
		if want == anyRest {
			return true
		}
		got, path = cutSegment(path)
		if want != got && (want != anySegment || got == "" || got[0] == ';') {
			return false
		}
	}
}

// cutSegment removes "/segment" from the beginning of s, which begins with "/".
func cutSegment(s string) (segment, rest string) {
	s = s[1:]
	if i := strings.IndexByte(s, '/'); i >= 0 {
		return s[:i], s[i:]
	}
	return s, ""
}

// segments splits the pattern into segments. In the result, "*" matches any non-empty segment, and a final
// "**" matches the rest of the path. A segment that must equal a JWT claim is returned as "*".
func (p Path) segments() []string { return strings.Split(p.ForAnyUser().String()[1:], "/") }

// Intersects reports whether at least one canonical path matches both p and o.
func (p Path) Intersects(o Path) bool {
	if a, b := p.literalStart(), o.literalStart(); !strings.HasPrefix(a, b) && !strings.HasPrefix(b, a) {
		return false // fast path for most pairs
	}
	_, ok := commonPath(p, o)
	return ok
}

// literalStart returns a prefix that is shared by every path that p matches.
func (p Path) literalStart() string {
	if i := strings.IndexAny(p.Pattern, "*{"); i > 0 {
		return p.Pattern[:i-1]
	}
	return p.Pattern
}

// commonPath returns a path that matches both p and o, if one exists.
func commonPath(p, o Path) (path string, ok bool) {
	a, b := p.segments(), o.segments()
	var out []string
	for {
		switch {
		case len(a) == 0 && len(b) == 0:
			return "/" + strings.Join(out, "/"), true
		case len(a) > 0 && a[0] == anyRest:
			return finish(out, b)
		case len(b) > 0 && b[0] == anyRest:
			return finish(out, a)
		case len(a) == 0 || len(b) == 0:
			return "", false
		}
		switch {
		case a[0] == anySegment && b[0] == anySegment:
			out = append(out, "x")
		case a[0] == anySegment && b[0] != "":
			out = append(out, b[0])
		case b[0] == anySegment && a[0] != "", a[0] == b[0]:
			out = append(out, a[0])
		default:
			return "", false
		}
		a, b = a[1:], b[1:]
	}
}

// finish completes a path prefix by appending segments that match the remaining pattern.
func finish(out, rest []string) (string, bool) {
	for _, s := range rest {
		switch s {
		case anySegment:
			out = append(out, "x")
		case anyRest:
		default:
			out = append(out, s)
		}
	}
	return "/" + strings.Join(out, "/"), true
}

// withUserPaths returns paths combined with a grant's userPaths, sorted.
func withUserPaths(paths []Path, own []string) []Path {
	for _, text := range own {
		paths = append(paths, Path{Pattern: text, Kind: OfUser})
	}
	slices.SortFunc(paths, Path.compare)
	return slices.Compact(paths)
}

// ForAnyUser returns p with each claim replaced by "*".
func (p Path) ForAnyUser() Path {
	if p.Kind == OfUser {
		return newPath(p.Pattern)
	}
	return p
}

// forAnyUser returns the rule with each claim in its paths replaced by "*".
func (rule Rule) forAnyUser() Rule {
	if rule.PathClaims != nil {
		rule.Paths, rule.PathClaims = slices.Clone(rule.Paths), nil
		for i, p := range rule.Paths {
			rule.Paths[i] = p.ForAnyUser()
		}
	}
	return rule
}

// forPath returns a copy of the rule without the userPaths entries that cannot affect the decision for one
// request path. The request path is given in two forms, encoded and decoded. An entry can affect the decision
// only if it matches one of the forms for some user, and the rule's ordinary paths do not match that form.
func (rule Rule) forPath(path, decoded string) Rule {
	if rule.PathClaims == nil {
		return rule
	}
	plain := rule.keepUserPaths(func(Path) bool { return false })
	return rule.keepUserPaths(func(p Path) bool {
		needed := func(path string) bool {
			return !plain.path(path, Token{}) && p.ForAnyUser().Matches(path) && p.canBeOwned(strings.Split(path[1:], "/"))
		}
		return needed(path) || needed(decoded)
	})
}

// forPattern is like forPath, but considers all paths that match a pattern.
func (rule Rule) forPattern(asked Path) (Rule, error) {
	if rule.PathClaims == nil {
		return rule, nil
	}
	plain := rule.keepUserPaths(func(Path) bool { return false })
	if _, open, err := uncovered(asked, plain.Paths); !open || err != nil {
		return plain, err
	}
	segments := asked.segments()
	for i, s := range segments {
		if s == anySegment || s == anyRest {
			segments[i] = ""
		}
	}
	return rule.keepUserPaths(func(p Path) bool { return p.Intersects(asked) && p.canBeOwned(segments) }), nil
}

// keepUserPaths returns a copy of the rule without the userPaths that the keep function rejects. The copy
// retains all plain paths, and only the claims that the remaining userPaths use. The rule must have Paths. If
// no path remains, the copy has an empty but non-nil Paths field and matches nothing.
func (rule Rule) keepUserPaths(keep func(Path) bool) Rule {
	rule.Paths = slices.DeleteFunc(slices.Clone(rule.Paths), func(p Path) bool { return p.Kind == OfUser && !keep(p) })
	var named []Claim
	for _, c := range rule.PathClaims {
		names := func(s ClaimSegment) bool { return s.Claim == c.Name }
		if slices.ContainsFunc(rule.Paths, func(p Path) bool { return slices.ContainsFunc(p.ClaimSegments(), names) }) {
			named = append(named, c)
		}
	}
	rule.PathClaims = named
	return rule
}

// canBeOwned reports whether some user could have JWT claims that equal the given path segments at the
// positions where p has claim placeholders. It skips any position whose segment is empty or missing.
func (p Path) canBeOwned(segments []string) bool {
	values := map[string]string{}
	for _, s := range p.ClaimSegments() {
		if s.Index >= len(segments) || segments[s.Index] == "" {
			continue
		}
		value, _ := url.PathUnescape(segments[s.Index]) // on error, value is empty, which no claim can equal
		earlier, twice := values[s.Claim]
		if _, ok := claimSegment(value); !ok || twice && earlier != value {
			return false
		}
		values[s.Claim] = value
	}
	return true
}

// ClaimSegment is a segment of a path that must equal a claim.
type ClaimSegment struct {
	Index int // zero-based position of the segment
	Claim string
}

// ClaimSegments returns the segments of p that refer to a claim.
func (p Path) ClaimSegments() []ClaimSegment {
	if p.Kind != OfUser {
		return nil
	}
	var out []ClaimSegment
	for i, s := range strings.Split(strings.TrimPrefix(p.Pattern, "/"), "/") {
		if name, ok := placeholder(s); ok {
			out = append(out, ClaimSegment{i, name})
		}
	}
	return out
}

// pathClaims returns the claims that the given paths use, sorted by name. Each claim must be "sub" or a
// string claim that u's identity provider declares. Otherwise, ok is false.
func (ix *Index) pathClaims(u *Users, paths []Path) (claims []Claim, ok bool) {
	var names []string
	for _, p := range paths {
		for _, s := range p.ClaimSegments() {
			names = append(names, s.Claim)
		}
	}
	for _, name := range sortedSet(names) {
		p, declared := ix.providers.Get([]byte(u.Provider))
		claim := p.subject()
		if name != subjectClaim.Name {
			if !declared || p.Claims[name].Kind != StringClaim {
				return nil, false
			}
			claim = p.Claims[name]
		}
		claims = append(claims, claim)
	}
	return claims, true
}

// matchesFor reports whether p matches a canonical path for the token's user. The given claims must include
// every claim that p refers to.
func (p Path) matchesFor(path string, claims []Claim, t Token) bool {
	if p.Kind != OfUser {
		return p.Matches(path)
	}
	if !p.ForAnyUser().Matches(path) {
		return false
	}
	for _, s := range p.ClaimSegments() {
		i := slices.IndexFunc(claims, func(c Claim) bool { return c.Name == s.Claim })
		if i < 0 || !owns(t, claims[i], path, s.Index) {
			return false
		}
	}
	return true
}

// owns reports whether a segment of a canonical path equals a claim of a token.
func owns(t Token, c Claim, path string, index int) bool {
	var segment string
	for range index + 1 {
		if path == "" {
			return false
		}
		segment, path = cutSegment(path)
	}
	values, ok := claimValues(t.Claims, c)
	if !ok {
		return false
	}
	own, ok := claimSegment(values[0])
	return ok && own == segment
}

// claimSegment encodes a claim value as a segment of a canonical path. ok is false if an application might
// drop the segment, split it, or read it as a different value.
func claimSegment(value string) (segment string, ok bool) {
	if strings.Trim(value, ".") == "" || strings.ContainsAny(value, `/\%;`) {
		return "", false
	}
	var out strings.Builder
	for i := range len(value) {
		if c := value[i]; isPathByte(c) {
			out.WriteByte(c)
		} else {
			fmt.Fprintf(&out, "%%%02X", c)
		}
	}
	return out.String(), true
}

// conditionTexts describes the rule's conditions, including the claims that its paths require of the user.
func (rule *Rule) conditionTexts() []string {
	out := rule.texts()
	for _, c := range rule.PathClaims {
		out = append(out, fmt.Sprintf("{%s} in the path matches the user's claim of the same name", c.Name))
	}
	return out
}
