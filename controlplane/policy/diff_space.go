package policy

import (
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/mdd"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// space performs set operations on requests. There are infinitely many requests, but a given list of clauses
// distinguishes only a few kinds. Each part of a request therefore becomes a variable with a finite list of
// sample values. The samples cover every combination of clauses that a real value can satisfy. A property
// that is true for all combinations of samples is then true for all requests.
//
// A clause that depends on information outside the spec (see isOpaque) gets its own independent Boolean
// variable.
type space struct {
	*mdd.Space
	scope
	times     *timeSampler
	variables []variable
	index     map[string]int     // positions in variables, by name
	sets      map[string]mdd.Set // by clause key
	words     map[int]Claim      // the claims of kind WordsClaim, by the positions of their Boolean variables
}

// A variable is a list of sample values for one part of a request, such as its method. Each sample is a
// function that sets that part of the request. The most typical sample comes first.
type variable []sample

type sample func(*probe)

// scope describes the requests that a space represents.
type scope struct {
	now     time.Time // the requests arrive at or after this time
	slashes bool      // paths may contain encoded slashes
	host    string    // the host of all requests, unless a clause tests it; only FieldOtherOrigin depends on it
	// If focus is set, the space is exact only for the paths that these patterns match. Leaving out the other paths
	// avoids most combinations of overlapping patterns.
	focus []userPath
}

// focusedOn returns the scope for the requests that match m.
func (s scope) focusedOn(m Match) scope {
	if paths := m.of(FieldPath); paths != nil && !paths[0].Not && !s.slashes {
		s.focus = parsedOf[userPath](paths[:1])
	}
	return s
}

// newSpace returns a space for set operations on requests. The space can represent each clause in the given
// matches exactly, and also any clause with a subset of that clause's values.
func newSpace(matches []Match, of scope, budget *mdd.Budget) (*space, error) {
	s := &space{scope: of, index: map[string]int{}, sets: map[string]mdd.Set{}, words: map[int]Claim{}}
	budget.Spend(stepsOfSpace)
	byField := map[Field][]Clause{}
	for _, m := range matches {
		for _, c := range m {
			byField[c.Field] = append(byField[c.Field], c)
			budget.Spend(stepsOfClause * (1 + len(c.Values)))
		}
	}
	paths, err := samplePaths(byField, of, budget)
	if err != nil {
		return nil, err
	}
	if s.times, err = sampleTimes(byField, of.now, budget); err != nil {
		return nil, err
	}
	addVariable(s, "upgrade", []string{"", webSocket}, func(p *probe, v string) { p.Upgrade = v })
	addVariable(s, "method", sampleMethods(byField), func(p *probe, v string) { p.Method = v })
	addVariable(s, "path", paths.samples, func(p *probe, v pathSample) { p.Path, p.path, p.decoded = v.path, v.path, v.decoded })
	addVariable(s, "host", sampleHosts(byField[FieldHost]), func(p *probe, v string) { p.Authority = v })
	addVariable(s, "time", s.times.samples, func(p *probe, v time.Time) { p.Time = v })
	addVariable(s, "source", sampleSources(byField[FieldSource]), func(p *probe, v netip.Addr) { p.Source = v })
	s.addHeaders(byField)
	s.addParameters(byField[FieldQuery])
	s.addUser(byField, paths.owned)
	// Add the Boolean variables last, in order of use, to keep the decision diagrams small.
	for _, m := range matches {
		for _, c := range m {
			s.addSwitches(c)
		}
	}
	sizes := make([]int, len(s.variables))
	for i, v := range s.variables {
		sizes[i] = len(v)
	}
	s.Space = mdd.New(sizes, budget)
	return s, nil
}

// addVariable adds a variable, unless it has no values or already exists.
func addVariable[T any](s *space, name string, values []T, set func(*probe, T)) {
	if _, exists := s.index[name]; exists || len(values) == 0 {
		return
	}
	v := make(variable, len(values))
	for i, value := range values {
		v[i] = func(p *probe) { set(p, value) }
	}
	s.index[name], s.variables = len(s.variables), append(s.variables, v)
}

// addHeaders adds a variable for each header that the clauses name. The variable's samples are the absent
// header and each value that a clause lists. Other values need no sample, because the clauses treat them the
// same as an absent header. If a clause does depend on whether a header is present, the header also gets a value that
// no clause lists.
func (s *space) addHeaders(byField map[Field][]Clause) {
	values, unlisted := map[string][]string{}, map[string]string{}
	for _, c := range byField[FieldHeader] {
		values[c.Name] = append(values[c.Name], c.Values...)
	}
	for _, c := range byField[FieldHeaderIfSent] {
		values[c.Name], unlisted[c.Name] = append(values[c.Name], c.Values...), "other"
	}
	for _, c := range byField[FieldOtherOrigin] {
		values[originHeader], unlisted[originHeader] = append(values[originHeader], c.Values...), exampleOrigin
	}
	if byField[FieldPreflight] != nil {
		unlisted[originHeader], unlisted[requestMethodHeader] = exampleOrigin, "GET"
	}
	for name, v := range unlisted {
		for slices.Contains(values[name], v) || isOriginOf(v, s.host) {
			v += "X"
		}
		values[name] = append(values[name], v)
	}
	for _, name := range slices.Sorted(maps.Keys(values)) {
		samples := [][]Header{nil}
		for _, v := range sortedSet(values[name]) {
			samples = append(samples, []Header{{name, v}})
		}
		addVariable(s, "header "+name, samples, func(p *probe, v []Header) { p.Headers = append(p.Headers, v...) })
	}
}

// addUser adds the variables that describe a request's user: the JWT, the login time, and each single-valued
// claim. A userPaths pattern matches only if a claim equals a path segment, so the samples for such a claim
// must include the segments of the sample paths. The last parameter supplies those segments.
func (s *space) addUser(byField map[Field][]Clause, owned []string) {
	addVariable(s, "token", sampleTokens(byField, owned), func(p *probe, t Token) {
		p.Token = Token{State: t.State, Provider: t.Provider, Claims: map[string]any{}}
		maps.Copy(p.Token.Claims, t.Claims)
	})
	if ages := parsedOf[time.Duration](byField[FieldLoginWithin]); ages != nil {
		samples := []time.Duration{-1, 0} // -1 means that the token has no login time
		for _, age := range ages {
			samples = append(samples, age+time.Second)
		}
		addVariable(s, "login", samples, func(p *probe, age time.Duration) {
			if age >= 0 {
				p.Token.Claims["auth_time"] = float64(p.Time.Add(-age).Unix())
			}
		})
	}
	claims, values := map[string]Claim{}, map[string][]string{}
	note := func(c Claim, more []string) {
		claims[claimKey(c)], values[claimKey(c)] = c, append(values[claimKey(c)], more...)
	}
	for _, c := range byField[FieldClaim] {
		if !c.claim.hasSeveral() {
			note(c.claim, c.Values)
		}
	}
	for _, c := range byField[FieldPath] {
		for _, claim := range c.pathClaims() {
			note(claim, owned)
		}
	}
	for _, k := range slices.Sorted(maps.Keys(claims)) {
		samples := []any{nil}
		for _, text := range sortedSet(values[k]) {
			if v, ok := claimValue(claims[k].Kind, []string{text}); ok {
				samples = append(samples, v)
			}
		}
		addVariable(s, k, samples, func(p *probe, v any) {
			if v != nil {
				putClaim(p.Token.Claims, claims[k].Path, v)
			}
		})
	}
}

// hasSeveral reports whether the claim can have multiple values in one token.
func (c Claim) hasSeveral() bool { return c.Kind == ListClaim || c.Kind == WordsClaim }

// putClaim stores a claim at its path, overwriting any existing value.
func putClaim(claims map[string]any, path []string, value any) {
	for _, name := range path[:len(path)-1] {
		inner, is := claims[name].(map[string]any)
		if !is {
			inner = map[string]any{}
			claims[name] = inner
		}
		claims = inner
	}
	claims[path[len(path)-1]] = value
}

// switches returns the names of the Boolean variables that c depends on.
func (c Clause) switches() []string {
	switch {
	case c.Field == FieldClaim && c.claim.hasSeveral():
		return stringsOf(c.Values, func(v string) string { return claimKey(c.claim) + "\x01" + v })
	case c.namesProviders():
		return stringsOf(parsedOf[verifier]([]Clause{c}), verifier.switchName)
	case c.isOpaque():
		c.Not = false
		return []string{c.key()}
	}
	return nil
}

// switchName returns the name of a Boolean variable. The variable is true if this definition of the provider
// accepts the JWT.
func (v verifier) switchName() string { return "verifies " + v.Name + " " + v.side }

func (s *space) addSwitches(c Clause) {
	for i, name := range c.switches() {
		addVariable(s, name, []bool{false, true}, func(p *probe, on bool) {
			switch {
			case on && c.Field == FieldAuthorizer:
				p.Denied = true
			case on && c.Field == FieldClaim:
				// Only a list can hold any combination of values. See example for the form of a WordsClaim.
				has, _ := claimValues(p.Token.Claims, c.claim)
				putClaim(p.Token.Claims, c.claim.Path, anyList(sortedSet(append(has, c.Values[i]))))
			}
		})
		if c.claim.Kind == WordsClaim {
			s.words[s.index[name]] = c.claim
		}
	}
}

// isOn returns the requests for which a Boolean variable is true.
func (s *space) isOn(name string) mdd.Set {
	return s.Where([]int{s.index[name]}, func(v []int) bool { return v[0] == 1 })
}

// clause returns the requests that satisfy c.
func (s *space) clause(c Clause) mdd.Set {
	s.Spend(stepsOfClause + len(c.Values))
	key := c.key()
	set, known := s.sets[key]
	if !known {
		if set = s.matching(c); c.Not {
			set = s.Minus(mdd.All, set)
		}
		s.sets[key] = set
	}
	return set
}

// The matching method returns the requests that satisfy c, ignoring c.Not.
func (s *space) matching(c Clause) mdd.Set {
	set := mdd.None
	switch switches := c.switches(); {
	case c.namesProviders():
		for _, v := range parsedOf[verifier]([]Clause{c}) {
			set = s.Union(set, s.accepted(v))
		}
		if c.Field == FieldBadToken {
			set = s.Minus(s.sampled([]string{"token"}, func(p *probe) bool { return p.Token.State != TokenNone }), set)
		}
	case c.pathClaims() != nil:
		if set = s.userPaths(c, false); s.slashes {
			set = s.Intersect(set, s.userPaths(c, true))
		}
	case c.Field == FieldPath && len(c.Values) > 1 && !s.slashes: // describer.narrow tries many subsets of one list
		each := make([]Match, len(c.Values))
		for i := range each {
			each[i] = Match{c.pick([]int{i})}
			each[i][0].Not = false
		}
		set = s.anyOf(each)
	case c.Field == FieldWindow:
		open := s.times.anyOpen(c.Values)
		s.Spend(len(s.times.samples) * len(c.Values) / 4)
		set = s.Where([]int{s.index["time"]}, func(v []int) bool { return open(v[0]) })
	case switches != nil:
		for _, name := range slices.Backward(switches) {
			set = s.Union(s.isOn(name), set)
		}
	default:
		set = s.sampled(c.reads(), func(p *probe) bool { return s.Spend(len(c.Values)) && c.matches(p) })
	}
	return set
}

// userPaths returns the requests whose path matches one of c's patterns, in which some segments must equal
// JWT claims. If the Boolean parameter is true, the decoded form of the path is matched. Sampling the path
// together with all claims would produce too many combinations, so the method computes a separate set for
// each claim and intersects the sets.
func (s *space) userPaths(c Clause, decoded bool) mdd.Set {
	read := func(p *probe) string {
		if decoded {
			return p.decoded
		}
		return p.path
	}
	all := mdd.None
	for _, pattern := range parsedOf[userPath]([]Clause{c}) {
		shape := pattern.ForAnyUser()
		set := s.sampled([]string{"path"}, func(p *probe) bool { return shape.Matches(read(p)) })
		for i, place := range pattern.ClaimSegments() {
			claim := pattern.claims[i]
			key := fmt.Sprint("owns ", place.Index, decoded, claimKey(claim))
			if _, known := s.sets[key]; !known {
				s.sets[key] = s.sampled([]string{"path", claimKey(claim)}, func(p *probe) bool { return owns(p.Token, claim, read(p), place.Index) })
			}
			set = s.Intersect(set, s.sets[key])
		}
		for _, f := range pattern.fixed {
			set = s.Intersect(set, s.sampled([]string{claimKey(f.Claim)}, func(p *probe) bool { return f.holds(p.Token) }))
		}
		all = s.Union(all, set)
	}
	return all
}

// accepted returns the requests with a token that a provider accepts.
func (s *space) accepted(v verifier) mdd.Set {
	set := s.sampled([]string{"token"}, func(p *probe) bool { return p.Token.Provider == v.Name && v.InlineKeys != noKeys })
	if v.side != "" {
		set = s.Intersect(set, s.isOn(v.switchName()))
	}
	return set
}

// The reads method returns the names of the request variables, such as "method" or "path", that clause c
// depends on. Do not call it for a clause that depends on information outside the spec (see isOpaque),
// because such a clause has its own Boolean variable instead.
func (c Clause) reads() []string {
	switch c.Field {
	case FieldMethod, FieldMethodAnyCase:
		return []string{"method"}
	case FieldPath, FieldRoutePath, FieldCleanPath, FieldPathAnyCase, FieldOddPath, FieldEncodedSlash:
		return []string{"path"}
	case FieldClaim:
		return []string{claimKey(c.claim)}
	case FieldLoginWithin:
		return []string{"login"}
	case FieldHeader, FieldHeaderIfSent:
		return []string{"header " + c.Name}
	case FieldQuery:
		return []string{"query " + c.Name}
	case FieldOtherOrigin:
		return []string{"header " + originHeader}
	case FieldPreflight:
		return []string{"method", "header " + originHeader, "header " + requestMethodHeader}
	case FieldBefore:
		return []string{"time"}
	}
	return []string{string(c.Field)}
}

// sampled returns the set of requests that satisfy the given predicate. It evaluates the predicate on every
// combination of sample values of the named variables. Other parts of the request are left unset, so the
// predicate must not read them.
func (s *space) sampled(names []string, holds func(*probe) bool) mdd.Set {
	var variables []int
	for _, name := range names {
		variables = append(variables, s.index[name])
	}
	slices.Sort(variables)
	variables = slices.Compact(variables)
	p := &probe{Request: Request{Time: s.now, Authority: s.host, Token: Token{Claims: map[string]any{}}}}
	return s.Where(variables, func(values []int) bool {
		s.Spend(stepsOfSample)
		p.Path, p.Headers = "", p.Headers[:0]
		clear(p.Token.Claims)
		for i, v := range values {
			s.variables[variables[i]][v](p)
		}
		return holds(p)
	})
}

func (s *space) match(m Match) mdd.Set {
	set := mdd.All
	for _, c := range slices.Backward(m) {
		set = s.Intersect(s.clause(c), set)
	}
	return set
}

// anyOf returns the union of matches.
func (s *space) anyOf(matches []Match) mdd.Set {
	switch n := len(matches); n {
	case 0:
		return mdd.None
	case 1:
		return s.match(matches[0])
	default:
		return s.Union(s.anyOf(matches[:n/2]), s.anyOf(matches[n/2:]))
	}
}

func (s *space) requests(r Requests) mdd.Set { return s.Minus(s.match(r.Where), s.anyOf(r.Except)) }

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
