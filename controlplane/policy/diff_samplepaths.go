package policy

import (
	"cmp"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/internal/mdd"
)

// pathSample is a canonical path and its decoded form. See readPath.
type pathSample struct{ path, decoded string }

// pathSampler finds one sample path for each combination of patterns that a path can match.
//
// It advances through all patterns in parallel, one segment at a time. The rest of the search depends only on
// the set of patterns that still match the prefix, so each set is examined once. For the next segment, the
// sampler tries every literal segment in those patterns. To represent all other values, it also tries an
// empty segment and an unused name, with and without a percent-encoded character.
type pathSampler struct {
	patterns []sampledPattern
	joiner   string   // an encoded slash that no pattern contains; empty if paths cannot contain encoded slashes
	fresh    string   // a segment that no pattern or clause contains
	ownable  []string // segments to try where a pattern has a claim
	cleans   bool     // some pattern ignores repeated slashes and parameters
	seen     map[string]bool
	focus    []sampledPattern // see scope
	// candidates holds the patterns that can match an extension of the path that is being extended.
	candidates []int

	samples []pathSample // ordinary paths first
	owned   []string     // the segments of the sample paths at positions where a pattern has a claim
}

type sampledPattern struct {
	segments []string
	anyCase  bool
	clean    bool // see FieldCleanPath
	claims   []ClaimSegment
}

// maxPathSamples limits the number of sample paths in one space.
const maxPathSamples = 1 << 16

func samplePaths(byField map[Field][]Clause, of scope, budget *mdd.Budget) (*pathSampler, error) {
	s := newPathSampler(byField, of.slashes)
	for _, p := range of.focus {
		s.focus = append(s.focus, sampledPattern{segments: p.segments()})
	}
	type prefix struct {
		path       string
		candidates []int
	}
	for queue := []prefix{{"", s.everyPattern()}}; len(queue) > 0; queue = queue[1:] {
		s.candidates = queue[0].candidates
		for _, next := range s.continuations(queue[0].path) {
			budget.Spend(stepsOfSample + len(s.focus))
			if len(s.samples) > 0 && !s.inFocus(next) { // a variable needs at least one sample
				continue
			}
			if !budget.Spend(s.stepsOfPath()) {
				return nil, budget.Err()
			}
			path, decoded, ok := readPath(next)
			if !ok || path != decoded && !of.slashes {
				continue
			}
			if state := s.state(path, decoded); !s.seen[state] {
				longer := prefix{path, s.candidates}
				if !of.slashes { // an encoded slash extends the last segment, which can revive a pattern
					longer.candidates, _ = s.alive(path)
				}
				s.seen[state], s.samples, queue = true, append(s.samples, pathSample{path, decoded}), append(queue, longer)
			}
		}
		if len(s.samples) > maxPathSamples {
			return nil, errTooLarge
		}
	}
	slices.SortFunc(s.samples, func(a, b pathSample) int {
		return cmp.Or(
			compareBool(strings.HasPrefix(a.path, portalRoot), strings.HasPrefix(b.path, portalRoot)),
			compareBool(isOdd(a.path), isOdd(b.path)), compareBool(a.path != a.decoded, b.path != b.decoded),
			strings.Compare(strings.ToLower(a.path), strings.ToLower(b.path)), strings.Compare(b.path, a.path), // lowercase first
		)
	})
	s.owned = sortedSet(s.owned)
	return s, nil
}

// stepsOfPath returns the cost of examining one path.
func (s *pathSampler) stepsOfPath() int {
	steps := 40 + 2*len(s.candidates) + len(s.owned)
	if s.joiner != "" {
		return 3 * steps // the state has three parts
	}
	return steps
}

// inFocus reports whether a path or one of its extensions can match the focus.
func (s *pathSampler) inFocus(path string) bool {
	if s.focus == nil {
		return true
	}
	segments := strings.Split(path, "/")[1:]
	return slices.ContainsFunc(s.focus, func(p sampledPattern) bool { return p.begins(segments) })
}

func newPathSampler(byField map[Field][]Clause, slashes bool) *pathSampler {
	s := &pathSampler{seen: map[string]bool{}}
	patterns := map[string]sampledPattern{}
	for _, p := range parsedOf[userPath](slices.Concat(byField[FieldPath], byField[FieldRoutePath])) {
		patterns[p.String()] = sampledPattern{segments: p.segments(), claims: p.ClaimSegments()}
	}
	for _, p := range parsedOf[Path](byField[FieldPathAnyCase]) {
		patterns[" "+p.String()] = sampledPattern{segments: p.segments(), anyCase: true}
	}
	for _, p := range parsedOf[userPath](byField[FieldCleanPath]) {
		patterns[";"+p.String()], s.cleans = sampledPattern{segments: p.segments(), clean: true}, true
	}
	named := valuesOf(byField[FieldClaim])
	for _, text := range slices.Sorted(maps.Keys(patterns)) {
		s.patterns, named = append(s.patterns, patterns[text]), append(named, patterns[text].segments...)
	}
	named = lower(named)
	s.fresh = unnamed(named)
	if slashes {
		s.joiner = "%2F"
		if slices.ContainsFunc(named, func(n string) bool { return strings.Contains(n, "%2f") }) {
			s.joiner = "%5C"
		}
	}
	s.findOwnable(byField, named)
	return s
}

// findOwnable collects sample segments for the path positions at which a pattern requires the segment to
// equal a JWT claim. A segment at such a position may also have to satisfy a clause on the same claim, match
// another pattern, or differ from another segment of the path. To cover these cases, the samples include:
//   - the values that clauses list for these claims
//   - the literal segments that any pattern has at these positions
//   - enough unused values to give every position a different value
func (s *pathSampler) findOwnable(byField map[Field][]Clause, named []string) {
	places := map[int]bool{}
	for _, p := range s.patterns {
		for _, c := range p.claims {
			places[c.Index] = true
		}
	}
	if len(places) == 0 {
		return
	}
	inPaths := map[string]bool{}
	for _, c := range byField[FieldPath] {
		for _, claim := range c.pathClaims() {
			inPaths[claimKey(claim)] = true
		}
	}
	for _, c := range byField[FieldClaim] {
		for _, v := range c.Values {
			if segment, ok := claimSegment(v); ok && inPaths[claimKey(c.claim)] {
				s.ownable = append(s.ownable, segment)
			}
		}
	}
	for place := range places {
		fresh := unnamed(named)
		named = append(named, fresh)
		s.ownable = append(append(s.ownable, fresh, fresh+"%20"), s.literals(s.everyPattern(), place)...)
	}
	s.ownable = sortedSet(append(s.ownable, s.fresh+";"))
}

func (s *pathSampler) everyPattern() []int {
	out := make([]int, len(s.patterns))
	for i := range out {
		out[i] = i
	}
	return out
}

// The alive method returns the patterns that can still match a path with the given prefix. It also returns
// the segments of the prefix.
func (s *pathSampler) alive(path string) (patterns []int, segments []string) {
	segments = strings.Split(path, "/")[1:]
	inLower, clean := lower(segments), s.clean(segments)
	for _, i := range s.candidates {
		p, got := &s.patterns[i], segments
		if p.anyCase {
			got = inLower
		} else if p.clean {
			got = clean
		}
		if p.begins(got) {
			patterns = append(patterns, i)
		}
	}
	return patterns, segments
}

// clean returns the segments as the patterns of FieldCleanPath see them, or nil if there is no such pattern.
func (s *pathSampler) clean(segments []string) []string {
	if !s.cleans {
		return nil
	}
	return cleanSegments(segments)
}

// begins reports whether p can match a path that starts with the given segments.
func (p sampledPattern) begins(segments []string) bool {
	for i, got := range segments {
		switch {
		case i == len(p.segments):
			return false
		case p.segments[i] == anyRest:
			return true
		case !fits(p.segments[i], got):
			return false
		}
	}
	return true
}

// literals returns the literal segments that the patterns have at the given position. For each segment of a
// case-insensitive pattern, the result also includes the same text in a different letter case, such as
// "Admin" for "admin".
func (s *pathSampler) literals(patterns []int, place int) []string {
	var exact, anyCase, taken []string
	for _, i := range patterns {
		switch p := s.patterns[i]; {
		case p.clean: // see cleanChoices
			taken = append(taken, p.segments...)
		case place >= len(p.segments) || p.segments[place] == anySegment || p.segments[place] == anyRest:
		case p.anyCase:
			anyCase = append(anyCase, p.segments[place])
		default:
			exact = append(exact, p.segments[place])
		}
	}
	out := slices.Concat(exact, anyCase)
	for _, word := range anyCase {
		out = append(out, respelled(word, slices.Concat(out, taken))...)
	}
	return sortedSet(out)
}

// choices returns the segments to try appending to a path.
func (s *pathSampler) choices(path string) []string {
	patterns, segments := s.alive(path)
	out := append(s.literals(patterns, len(segments)), s.fresh, "", s.fresh+"%20")
	if s.cleans {
		out = append(out, s.cleanChoices(patterns, len(cleanSegments(segments)))...)
	}
	for _, i := range patterns {
		if slices.ContainsFunc(s.patterns[i].claims, func(c ClaimSegment) bool { return c.Index == len(segments) }) {
			return append(out, s.ownable...)
		}
	}
	return out
}

// cleanChoices returns the literal segments that the patterns of FieldCleanPath have at a position, with and without a
// parameter. A parameter hides a segment from the literals of the other patterns.
func (s *pathSampler) cleanChoices(patterns []int, place int) []string {
	out := []string{";"}
	for _, i := range patterns {
		if p := s.patterns[i]; p.clean && place < len(p.segments) && p.segments[place] != anySegment && p.segments[place] != anyRest {
			out = append(out, p.segments[place], p.segments[place]+";")
		}
	}
	return sortedSet(out)
}

// continuations returns the longer paths to try after the given path. An encoded slash starts a new segment
// only in the decoded path.
func (s *pathSampler) continuations(path string) []string {
	var out []string
	choices := s.choices(path)
	if s.joiner != "" && path != "" {
		_, decoded, _ := readPath(path)
		ofDecoded := s.choices(decoded)
		for _, segment := range ofDecoded {
			out = append(out, path+s.joiner+segment)
		}
		if decoded != path {
			choices = append(choices, ofDecoded...)
		}
	}
	for _, segment := range choices {
		out = append(out, path+"/"+segment)
	}
	return out
}

// The state method returns a key that is equal for equivalent path prefixes, so that the search examines only
// one of them. Two prefixes are equivalent if they satisfy the same clauses and still do so after any common
// suffix is appended.
func (s *pathSampler) state(path, decoded string) string {
	key := strconv.AppendBool(strconv.AppendBool(nil, isOdd(path)), strings.HasSuffix(path, "/"))
	if s.cleans {
		key = strconv.AppendBool(key, strings.HasSuffix(cleanPath(path), "/"))
	}
	key = s.appendState(key, path)
	if s.joiner != "" {
		key = s.appendState(s.appendState(strconv.AppendBool(key, path == decoded), decoded), path+s.joiner)
	}
	return string(key)
}

// appendState appends the matching state of a path to the given key. The state consists of the patterns that
// still match the path, the position reached in each pattern, and the path segments that correspond to
// claims.
func (s *pathSampler) appendState(key []byte, path string) []byte {
	patterns, segments := s.alive(path)
	key = append(key, '|')
	clean := s.clean(segments)
	for _, i := range patterns {
		p := s.patterns[i]
		if slices.ContainsFunc(p.claims, func(c ClaimSegment) bool { return c.Index < len(segments) && !canBeClaim(segments[c.Index]) }) {
			continue // no user can match, and encoded slashes would generate infinitely many such segments
		}
		read := min(len(segments), len(p.segments))
		if p.clean {
			read = min(len(clean), len(p.segments))
		}
		key = strconv.AppendInt(append(strconv.AppendInt(append(key, ' '), int64(i), 10), ':'), int64(read), 10)
		for _, c := range p.claims {
			if c.Index < len(segments) {
				key = append(append(key, '/'), segments[c.Index]...)
				if value, err := url.PathUnescape(segments[c.Index]); err == nil && !slices.Contains(s.owned, value) {
					s.owned = append(s.owned, value)
				}
			}
		}
	}
	return key
}

// canBeClaim reports whether a segment of a canonical path can equal the value of a claim.
func canBeClaim(segment string) bool {
	value, err := url.PathUnescape(segment)
	_, ok := claimSegment(value)
	return err == nil && ok
}
