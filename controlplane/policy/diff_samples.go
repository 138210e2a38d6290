package policy

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/mdd"
)

// This file chooses sample values for each part of a request, such as its method, time or path. The samples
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

// zonesHorizon is how far ahead to sample when time windows use different time zones. It is long enough to
// cover every combination of the zones' UTC offsets.
const zonesHorizon = 380 * 24 * time.Hour

// timeSampler finds one time for each combination of windows that are open together.
type timeSampler struct {
	windows []Window
	places  map[string]int // positions in windows, by Window.String
	budget  *mdd.Budget
	seen    map[string]bool // the elements of open that belong to the current period

	samples []time.Time
	open    []string // for each sample, one byte per window: 1 if the window is open
}

// sampleTimes returns sample request times for evaluating clauses. It divides the future into periods: the
// first starts at the given time, and another starts at each expiration time in the clauses. For each period,
// it returns one time for every combination of time windows that are open together during that period.
func sampleTimes(byField map[Field][]Clause, now time.Time, budget *mdd.Budget) (*timeSampler, error) {
	starts := append(parsedOf[time.Time](byField[FieldBefore]), now)
	starts = slices.DeleteFunc(starts, now.After)
	slices.SortFunc(starts, time.Time.Compare)
	starts = slices.CompactFunc(starts, time.Time.Equal)

	windows := parsedOf[Window](byField[FieldWindow])
	if windows == nil {
		return &timeSampler{samples: starts}, nil
	}
	slices.SortFunc(windows, Window.compare)
	windows = slices.CompactFunc(windows, func(a, b Window) bool { return a.compare(b) == 0 })
	s := &timeSampler{windows: windows, places: map[string]int{}, budget: budget}
	for i, w := range windows {
		s.places[w.String()] = i
	}
	ahead := horizon
	if windows[0].Zone != windows[len(windows)-1].Zone {
		ahead = zonesHorizon
	}
	for i, start := range starts {
		end := start.Add(ahead)
		if i+1 < len(starts) {
			end = earlier(end, starts[i+1])
		}
		s.addPeriod(start, end)
	}
	return s, budget.Err()
}

func earlier(a, b time.Time) time.Time {
	if b.Before(a) {
		return b
	}
	return a
}

// addPeriod samples the times from start to end. While no zone changes its UTC offset, the windows repeat every week, so
// one week is enough for each combination of offsets.
func (s *timeSampler) addPeriod(start, end time.Time) {
	s.seen = map[string]bool{}
	complete := map[string]bool{}
	for start.Before(end) && s.budget.Spend(stepsOfClause*len(s.windows)) {
		offsets, until := s.offsetsAt(start, end)
		if key, week := fmt.Sprint(offsets), start.Add(7*24*time.Hour); !complete[key] {
			s.scan(start, earlier(until, week), offsets)
			complete[key] = !until.Before(week)
		}
		start = until
	}
}

// offsetsAt returns the UTC offset of each window at t, and a time no later than end until which all of them apply.
func (s *timeSampler) offsetsAt(t, end time.Time) (offsets []time.Duration, until time.Time) {
	for i, w := range s.windows {
		if i > 0 && w.Zone == s.windows[i-1].Zone {
			offsets = append(offsets, offsets[i-1])
			continue
		}
		local := t.In(w.location)
		_, seconds := local.Zone()
		offsets = append(offsets, time.Duration(seconds)*time.Second)
		if _, change := local.ZoneBounds(); change.After(t) {
			end = earlier(end, change.In(t.Location()))
		} else if !change.IsZero() { // on the last day of a leap year, ZoneBounds can return a time in the past
			end = earlier(end, t.Add(24*time.Hour))
		}
	}
	return offsets, end
}

// scan samples the times from start to end, during which the windows have the given offsets.
func (s *timeSampler) scan(start, end time.Time, offsets []time.Duration) {
	const day = 24 * time.Hour
	type edge struct {
		at     time.Duration // after midnight in UTC
		window int
	}
	open := make([]byte, len(s.windows))
	update := func(i int, t time.Time) {
		w := s.windows[i]
		w.location = time.UTC
		if open[i] = 0; w.contains(t.Add(offsets[i])) {
			open[i] = 1
		}
	}
	var edges []edge
	for i, w := range s.windows {
		update(i, start)
		for _, minute := range []int{w.Start, w.End} {
			edges = append(edges, edge{(time.Duration(minute)*time.Minute - offsets[i] + day) % day, i})
		}
	}
	s.add(start, open)
	slices.SortFunc(edges, func(a, b edge) int { return cmp.Compare(a.at, b.at) })
	for midnight := start.Truncate(day); midnight.Before(end) && s.budget.Spend(len(edges)*(8+len(open)/64)); midnight = midnight.Add(day) {
		for i, e := range edges {
			if t := midnight.Add(e.at); t.After(start) && t.Before(end) {
				if update(e.window, t); i+1 == len(edges) || edges[i+1].at != e.at {
					s.add(t, open)
				}
			}
		}
	}
}

// add makes t a sample, unless the period has a sample with the same open windows.
func (s *timeSampler) add(t time.Time, open []byte) {
	if !s.seen[string(open)] {
		key := string(open)
		s.samples, s.open, s.seen[key] = append(s.samples, t), append(s.open, key), true
		s.budget.Spend(stepsOfClause + len(open))
	}
}

// anyOpen returns a function that reports whether any of the named windows is open at a sample.
func (s *timeSampler) anyOpen(names []string) func(sample int) bool {
	places := make([]int, len(names))
	for i, name := range names {
		places[i] = s.places[name]
	}
	return func(sample int) bool {
		return slices.ContainsFunc(places, func(i int) bool { return s.open[sample][i] == 1 })
	}
}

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
			compareBool(isConfusing(a.path), isConfusing(b.path)),
			compareBool(isOdd(a.path), isOdd(b.path)), compareBool(a.path != a.decoded, b.path != b.decoded),
			strings.Compare(strings.ToLower(a.path), strings.ToLower(b.path)), strings.Compare(b.path, a.path), // lowercase first
		)
	})
	s.owned = sortedSet(s.owned)
	return s, nil
}

// isConfusing reports whether a path is a poor example, because it resembles the paths that proxies and agents serve.
func isConfusing(path string) bool {
	return strings.HasPrefix(path, portalRoot) || strings.Contains(path[1:], "/.")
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
	s.owned = fixedValues(byField[FieldPath])
	named := slices.Concat(valuesOf(byField[FieldClaim]), s.owned)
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
	s.ownable = sortedSet(slices.Concat(s.ownable, s.owned, []string{s.fresh + ";"}))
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
