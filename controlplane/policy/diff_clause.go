package policy

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Clause is a predicate on a request. It is true if a field of the request has one of the listed values.
type Clause struct {
	Field  Field    `json:"field"`
	Name   string   `json:"name,omitempty"`   // the name of the header, query parameter or claim
	Values []string `json:"values,omitempty"` // sorted
	Not    bool     `json:"not,omitempty"`    // negates the clause
	// Side identifies which spec's definition of a provider, claim, or authorizer the clause uses. It is
	// "before" for the spec before the change and "after" for the spec after it. It is empty if the change
	// leaves the definition as it was.
	Side string `json:"side,omitempty"`
	// AfterRoute is set if the clause tests the request after a route has changed its headers or its path, as in "sets
	// header x-tier to gold".
	AfterRoute string `json:"afterRoute,omitempty"`

	parsed  []any          // parsed form of Values, in the same order
	claim   Claim          // set for FieldClaim
	changes *HeaderChanges // the changes that AfterRoute describes
	rewrite *Rewrite       // the rewrite that AfterRoute describes
}

// Field identifies the part of a request that a Clause tests.
type Field string

// The request fields, in the order in which they appear in a Match.
const (
	FieldUpgrade       Field = "upgrade"         // the request is a WebSocket upgrade
	FieldMethod        Field = "method"          //
	FieldMethodAnyCase Field = "methodInAnyCase" //
	FieldPath          Field = "path"            // matched like a grant's paths and userPaths
	FieldRoutePath     Field = "routePath"       // like FieldPath, but an encoded slash is not also read as a slash
	FieldCleanPath     Field = "cleanPath"       // like FieldRoutePath, but repeated slashes and ";" parameters are ignored
	FieldPathAnyCase   Field = "pathInAnyCase"   // matched like the paths in a grant's except list
	FieldOddPath       Field = "oddPath"         // the canonical path contains "%", ";", or "//"
	FieldEncodedSlash  Field = "encodedSlash"    //
	FieldHost          Field = "host"            //
	FieldPreflight     Field = "preflight"       // the request is a CORS preflight
	FieldUser          Field = "user"            // the request has a JWT that this provider accepts
	FieldBadToken      Field = "badToken"        // the request has a JWT that none of these providers accepts
	FieldIssuer        Field = "issuer"          // the request has a JWT that names this provider's issuer; it need not be valid
	FieldClaim         Field = "claim"           //
	FieldLoginWithin   Field = "loginWithin"     //
	FieldHeader        Field = "header"          //
	FieldHeaderIfSent  Field = "headerIfSent"    // the header is absent, or has one of the values
	FieldQuery         Field = "query"           // the first value of the query parameter, decoded
	FieldOtherOrigin   Field = "otherOrigin"     // the Origin header names neither the request's host nor one of the values
	FieldSource        Field = "source"          //
	FieldWindow        Field = "window"          //
	FieldBefore        Field = "before"          // the request starts before this time
	FieldInstance      Field = "instance"        // the source address belongs to an instance of these callers
	FieldIntercepting  Field = "intercepting"    // like FieldInstance, but the instance's agent also intercepts calls
	FieldCEL           Field = "cel"             //
	FieldAuthorizer    Field = "authorizerDenies"
	FieldApproval      Field = "approval" // the user's request for access is approved on these terms; false for every Request
	FieldPort          Field = "port"     // the dialed port of an external service, which only plans use; false for every Request
)

var fieldOrder = []Field{
	FieldUpgrade, FieldMethod, FieldMethodAnyCase, FieldPath, FieldRoutePath, FieldCleanPath, FieldPathAnyCase, FieldOddPath, FieldEncodedSlash,
	FieldHost, FieldPreflight, FieldUser, FieldBadToken, FieldIssuer, FieldClaim, FieldLoginWithin, FieldHeader, FieldHeaderIfSent, FieldQuery,
	FieldOtherOrigin, FieldSource, FieldWindow, FieldBefore, FieldInstance, FieldIntercepting, FieldCEL, FieldAuthorizer, FieldApproval, FieldPort,
}

// newClause returns a clause with a list of values.
func newClause[T any](f Field, values []T, text func(T) string) Clause {
	c := Clause{Field: f}
	for _, v := range values {
		c.Values, c.parsed = append(c.Values, text(v)), append(c.parsed, v)
	}
	return c.sorted()
}

func stringClause(f Field, values ...string) Clause {
	return newClause(f, values, func(s string) string { return s })
}

func beforeClause(t time.Time) Clause {
	return newClause(FieldBefore, []time.Time{t}, func(t time.Time) string { return t.UTC().Format(time.RFC3339Nano) })
}

// sorted returns c with its values sorted and deduplicated.
func (c Clause) sorted() Clause {
	order := make([]int, len(c.Values))
	for i := range order {
		order[i] = i
	}
	slices.SortStableFunc(order, func(i, j int) int { return strings.Compare(c.Values[i], c.Values[j]) })
	return c.pick(slices.CompactFunc(order, func(i, j int) bool { // the same "{name}" can refer to two different claims
		return c.Values[i] == c.Values[j] && (c.Field != FieldPath || equal(c.parsed[i].(userPath), c.parsed[j].(userPath)))
	}))
}

// pick returns c with only the values at the given indexes.
func (c Clause) pick(indexes []int) Clause {
	values, parsed := c.Values, c.parsed
	c.Values, c.parsed = nil, nil
	for _, i := range indexes {
		c.Values, c.parsed = append(c.Values, values[i]), append(c.parsed, parsed[i])
	}
	if c.Field == FieldPath && c.Side != "" && !some(c, func(p userPath) bool { return p.redefined }) {
		c.Side = ""
	}
	return c
}

func (c Clause) negated() Clause {
	c.Not = !c.Not
	return c
}

// isList reports whether c is a list of alternatives. Such a clause is satisfied if any one of its values
// matches.
func (c Clause) isList() bool {
	return slices.Contains([]Field{
		FieldMethod, FieldMethodAnyCase, FieldPath, FieldRoutePath, FieldCleanPath, FieldPathAnyCase, FieldHost, FieldClaim, FieldHeader, FieldQuery, FieldSource, FieldWindow,
	}, c.Field)
}

// subject returns a key for the property that c tests, ignoring the values.
func (c Clause) subject() string {
	out := string(c.Field) + "\x00" + c.Name + "\x00" + c.Side + c.AfterRoute
	if c.Not {
		out += "!"
	}
	if c.Field == FieldClaim {
		out += claimKey(c.claim)
	}
	return out
}

// key returns a string that is equal for equivalent clauses.
func (c Clause) key() string {
	out := c.subject() + "\x01" + strings.Join(c.Values, "\x00")
	for _, claim := range c.pathClaims() {
		out += claimKey(claim)
	}
	return out
}

func claimKey(c Claim) string { return "\x02" + string(c.Kind) + "\x00" + strings.Join(c.Path, "\x00") }

// userPath is a Path together with the claims that it refers to.
type userPath struct {
	Path
	claims    []Claim      // one for each element of ClaimSegments
	fixed     []fixedClaim // the claims whose segments a rewrite has written
	redefined bool         // the other spec declares one of the claims differently
}

// pathClaims returns the claims that the paths of c refer to.
func (c Clause) pathClaims() []Claim {
	var out []Claim
	for _, v := range c.parsed {
		if p, is := v.(userPath); is {
			out = append(out, p.claims...)
			for _, f := range p.fixed {
				out = append(out, f.Claim)
			}
		}
	}
	return out
}

// probe is a request together with its canonical path.
type probe struct {
	Request
	path, decoded string // see matchedPath
}

// holds reports whether a request satisfies c.
func (c Clause) holds(p *probe) bool { return c.matches(p) != c.Not }

// The matches method reports whether a request satisfies c, ignoring c.Not. It delegates each comparison to
// the code that Decide uses.
func (c Clause) matches(p *probe) bool {
	if c.changes != nil {
		received := *p
		received.Headers, p = c.changes.apply(p.Headers), &received
	}
	if c.rewrite != nil {
		received := *p
		received.Path, p = c.rewrite.apply(p.Path), &received // only expressions have a rewrite
	}
	switch c.Field {
	case FieldUpgrade:
		return p.Upgrade != ""
	case FieldMethod:
		return slices.Contains(c.Values, p.Method)
	case FieldMethodAnyCase:
		return Except{Methods: c.Values}.method(p.Method)
	case FieldPath:
		has := func(path string) bool {
			return some(c, func(v userPath) bool { return v.matchesUser(path, p.Token) })
		}
		return has(p.path) && (p.decoded == p.path || has(p.decoded))
	case FieldRoutePath:
		return some(c, func(v userPath) bool { return v.Matches(p.path) })
	case FieldCleanPath:
		clean := cleanPath(p.path)
		return some(c, func(v userPath) bool { return v.Matches(clean) })
	case FieldPathAnyCase:
		return some(c, func(v Path) bool { return Except{Paths: []Path{v}}.path(p.path) })
	case FieldOddPath:
		return isOdd(p.path)
	case FieldEncodedSlash:
		return p.decoded != p.path
	case FieldHost:
		return hasHost(c.Values, p.Authority)
	case FieldPreflight:
		return p.isPreflight()
	case FieldIssuer:
		return p.Token.State == TokenValid && slices.Contains(c.Values, p.Token.Provider)
	case FieldUser:
		return some(c, func(v verifier) bool { return v.accepts(p.Token) })
	case FieldBadToken:
		return p.Token.State != TokenNone && !some(c, func(v verifier) bool { return v.accepts(p.Token) })
	case FieldClaim:
		got, ok := claimValues(p.Token.Claims, c.claim)
		return ok && slices.ContainsFunc(got, func(s string) bool { _, is := slices.BinarySearch(c.Values, s); return is })
	case FieldLoginWithin:
		at, ok := loginTime(p.Token.Claims)
		return ok && some(c, func(age time.Duration) bool { return !p.Time.Add(-age).After(at) })
	case FieldHeader:
		got, present := p.header(c.Name)
		return present && slices.Contains(c.Values, got)
	case FieldHeaderIfSent:
		got, present := p.header(c.Name)
		return !present || slices.Contains(c.Values, got)
	case FieldQuery:
		return p.hasParameter(HeaderValues{Name: c.Name, Values: c.Values})
	case FieldOtherOrigin:
		return p.hasOtherOrigin(c.Values)
	case FieldSource:
		return some(c, func(v netip.Prefix) bool { return v.Contains(p.source()) })
	case FieldWindow:
		return some(c, func(w Window) bool { return w.contains(p.Time) })
	case FieldBefore:
		return some(c, p.Time.Before)
	case FieldInstance, FieldIntercepting:
		return slices.ContainsFunc(p.instancesAtSource(), func(i Instance) bool {
			return (i.Intercepts || c.Field == FieldInstance) && some(c, func(has func(Instance) bool) bool { return has(i) })
		})
	case FieldCEL:
		return !wasAmbiguous(p.path) && some(c, func(e *spec.Expr) bool { holds, err := e.Eval(p.variables()); return holds && err == nil })
	case FieldAuthorizer:
		return p.Denied || wasAmbiguous(p.path)
	}
	return false
}

// The some function reports whether f returns true for at least one value of c.
func some[T any](c Clause, f func(T) bool) bool {
	return slices.ContainsFunc(c.parsed, func(v any) bool { return f(v.(T)) })
}

// verifier is an identity provider's definition in either the old or the new spec.
type verifier struct {
	*Provider
	side string // empty if the provider accepts the same JWTs in both specs
}

// accepts reports whether checkToken would accept t as a JWT from this provider.
func (v verifier) accepts(t Token) bool {
	_, malformed := malformedClaim(t.Claims)
	return t.State == TokenValid && t.Provider == v.Name && !malformed && v.InlineKeys != noKeys && v.AcceptsClient(t.Claims) &&
		v.CheckSubject(t.Claims) == nil
}

// namesProviders reports whether the values of c are verifiers.
func (c Clause) namesProviders() bool {
	return c.Field == FieldUser || c.Field == FieldBadToken || c.Field == FieldIssuer
}

// isOpaque reports whether the result of c depends on information outside the spec.
func (c Clause) isOpaque() bool {
	switch c.Field {
	case FieldUser, FieldBadToken, FieldIssuer:
		return some(c, func(v verifier) bool { return v.side != "" })
	case FieldInstance, FieldIntercepting, FieldCEL, FieldAuthorizer, FieldApproval:
		return true
	}
	return false
}

// phrases holds two format strings for each field, which describe a clause and its negation. %[1]s is the
// clause's name, and %[2]s is its list of values.
var phrases = map[Field][2]string{
	FieldUpgrade:       {"the request is a WebSocket upgrade", "the request is not a WebSocket upgrade"},
	FieldMethod:        {"the method is %[2]s", "the method is not %[2]s"},
	FieldMethodAnyCase: {"the method is %[2]s in any letter case", "the method is not %[2]s in any letter case"},
	FieldPath:          {"the path is %[2]s", "the path is not %[2]s"},
	FieldRoutePath:     {"the path without decoding slashes is %[2]s", "the path without decoding slashes is not %[2]s"},
	FieldCleanPath:     {"the path is %[2]s, ignoring // and ; parameters", "the path is not %[2]s, ignoring // and ; parameters"},
	FieldPathAnyCase:   {"the path is %[2]s in any letter case", "the path is not %[2]s in any letter case"},
	FieldOddPath:       {"the path contains " + oddParts, "the path does not contain " + oddParts},
	FieldEncodedSlash:  {"the path has an encoded slash", "the path has no encoded slash"},
	FieldHost:          {"the host is %[2]s", "the host is not %[2]s"},
	FieldPreflight:     {"the request is a CORS preflight", "the request is not a CORS preflight"},
	FieldUser:          {"the request has a valid JWT from %[2]s", "the request has no valid JWT from %[2]s"},
	FieldBadToken:      {"the request has a JWT that is invalid or is not from %[2]s", "the request has no JWT, or has a valid JWT from %[2]s"},
	FieldIssuer:        {"the request has a JWT from %[2]s", "the request has no JWT from %[2]s"},
	FieldClaim:         {"the user's %[1]s claim matches %[2]s", "the user's %[1]s claim does not match %[2]s"},
	FieldLoginWithin:   {"the user logged in within the last %[2]s", "the user did not log in within the last %[2]s"},
	FieldHeader:        {"header %[1]s is %[2]s", "header %[1]s is not %[2]s"},
	FieldHeaderIfSent:  {"header %[1]s is absent or is %[2]s", "header %[1]s is present and is not %[2]s"},
	FieldQuery:         {"query parameter %[1]s is %[2]s", "query parameter %[1]s is not %[2]s"},
	FieldOtherOrigin:   {"the request comes from another origin than its host or %[2]s", "the request comes from no other origin than its host or %[2]s"},
	FieldSource:        {"the source address is in %[2]s", "the source address is not in %[2]s"},
	FieldWindow:        {"the time is within %[2]s", "the time is outside %[2]s"},
	FieldBefore:        {"the time is before %[2]s", "the time is %[2]s or later"},
	FieldInstance:      {"the source address belongs to an instance of %[2]s", "the source address does not belong to an instance of %[2]s"},
	FieldIntercepting:  {"the source address belongs to an intercepting instance of %[2]s", "the source address does not belong to an intercepting instance of %[2]s"},
	FieldCEL:           {"(%[2]s) is true", "(%[2]s) is not true"},
	FieldAuthorizer:    {"the external authorizer denies the request", "the external authorizer allows the request"},
	FieldApproval:      {"a request for access is approved %[2]s", "no request for access is approved %[2]s"},
	FieldPort:          {"the port is %[2]s", "the port is not %[2]s"},
}

// phrasesWithoutValues replaces phrases for the fields whose list of values can be empty.
var phrasesWithoutValues = map[Field][2]string{
	FieldBadToken:     {"the request has a bearer token that is not a JWT", "the request has no bearer token other than a JWT"}, // see withoutUser
	FieldHeaderIfSent: {"header %[1]s is absent", "header %[1]s is present"},
	FieldOtherOrigin:  {"the request comes from another origin", "the request does not come from another origin"},
}

// String describes c as a phrase that can follow "if".
func (c Clause) String() string {
	both := phrases[c.Field]
	if short, ok := phrasesWithoutValues[c.Field]; ok && len(c.Values) == 0 {
		both = short
	}
	phrase := both[0]
	if c.Not {
		phrase = both[1]
	}
	if c.AfterRoute != "" {
		phrase += " after the route " + strings.ReplaceAll(c.AfterRoute, "%", "%%")
	}
	if len(c.Values) > 0 && c.Values[0] == "" {
		c.Values = append([]string{`""`}, c.Values[1:]...)
	}
	return fmt.Sprintf(phrase+"%.0[1]s", c.Name, joinOr(c.Values)) + c.SideNote()
}

// SideNote returns a suffix for the description of c, such as " (as defined before the change)". It returns
// "" if Side is empty.
func (c Clause) SideNote() string {
	if c.Side == "" {
		return ""
	}
	return " (as defined " + c.Side + " the change)"
}

// Match is a list of clauses. It represents the set of requests that satisfy every clause.
type Match []Clause

func (m Match) holds(p *probe) bool {
	return !slices.ContainsFunc(m, func(c Clause) bool { return !c.holds(p) })
}

// The with method returns the clauses of m plus the given clauses, sorted by field.
func (m Match) with(more ...Clause) Match {
	out := slices.Concat(m, more)
	slices.SortStableFunc(out, func(a, b Clause) int {
		if a.Field != b.Field {
			return cmp.Compare(slices.Index(fieldOrder, a.Field), slices.Index(fieldOrder, b.Field))
		}
		return cmp.Or(compareBool(a.Not, b.Not), strings.Compare(a.key(), b.key()))
	})
	return out
}

// The and method returns the requests that match both m and o.
func (m Match) and(o Match) Match {
	return slices.CompactFunc(m.with(o...), func(a, b Clause) bool { return a.Field == b.Field && a.key() == b.key() })
}

// The of method returns the clauses of m that test the given field.
func (m Match) of(f Field) []Clause {
	var out []Clause
	for _, c := range m {
		if c.Field == f {
			out = append(out, c)
		}
	}
	return out
}

// without returns m without its i-th clause.
func (m Match) without(i int) Match { return slices.Concat(m[:i], m[i+1:]) }

func (m Match) key() string { return strings.Join(stringsOf(m, Clause.key), "\x03") }

// String describes m as a phrase that can follow "if".
func (m Match) String() string { return strings.Join(stringsOf(m, Clause.String), " and ") }

// Requests is a set of requests. A request is in the set if it matches the Where field and does not match any
// entry in the Except field.
type Requests struct {
	Where  Match   `json:"where"`
	Except []Match `json:"except,omitempty"`
}

func (r Requests) holds(p *probe) bool {
	return r.Where.holds(p) && !slices.ContainsFunc(r.Except, func(m Match) bool { return m.holds(p) })
}

// The and method returns the requests that are in both r and o.
func (r Requests) and(o Requests) Requests {
	return Requests{r.Where.and(o.Where), slices.Concat(r.Except, o.Except)}
}

func (r Requests) matches() []Match { return append([]Match{r.Where}, r.Except...) }

func (r Requests) key() string { return strings.Join(stringsOf(r.matches(), Match.key), "\x04") }
