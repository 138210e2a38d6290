package xds

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	matcherv3 "github.com/cncf/xds/go/xds/type/matcher/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	luamatcherv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/string_matcher/lua/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// This file compiles the rules of an edge gateway's sites into route matches.

const (
	// maxListedRules is the number of rules above which a host gets an index.
	maxListedRules = 16
	// maxIndexGrowth limits the size of an index, as a multiple of the size of the routes.
	maxIndexGrowth = 8
)

// matchRule returns copies of the routes that match only the requests for a rule.
func (b *builder) matchRule(r *SiteRule, routes []*routev3.Route) []routeGroup {
	paths, spelling := r.Paths, exactSpelling
	if len(paths) == 0 {
		paths = []Path{{Value: "/", Kind: Rest}}
	} else if r.Redirect != nil && r.Redirect.MatchesCleanPath {
		spelling = cleanSpelling
	}
	headers := b.ruleConditions(r)
	exprs, out := spelling.join(paths)
	for i, expr := range exprs {
		for _, route := range routes {
			route = proto.CloneOf(route)
			route.Match.Headers = append(route.Match.Headers, headers...)
			if expr != restExpr { // the routes already match every path
				route.Match.PathSpecifier = pathMatches(expr).PathSpecifier
			}
			out[i].routes = append(out[i].routes, route)
		}
	}
	return out
}

// ruleConditions returns the matchers for a rule's methods, headers and query.
func (b *builder) ruleConditions(r *SiteRule) (out []*routev3.HeaderMatcher) {
	out = r.Merged.conditions()
	if len(r.Methods) > 0 {
		out = append(out, b.headerIn(":method", r.Methods))
	}
	for _, h := range r.Headers {
		out = append(out, b.headerIn(h.Name, h.Values))
	}
	return append(out, queryMatches(r.Query)...)
}

func pathMatches(expr string) *routev3.RouteMatch {
	return &routev3.RouteMatch{PathSpecifier: &routev3.RouteMatch_SafeRegex{SafeRegex: &typematcherv3.RegexMatcher{Regex: expr}}}
}

// portalMatch matches the paths that the gateway's agent serves.
func portalMatch() *routev3.RouteMatch {
	return pathMatches(exactSpelling.expr(Path{Value: logintoken.Prefix, Kind: Exact}) + `\C*`)
}

// restExpr matches nothing, or a slash followed by any bytes.
const restExpr = `(?:/\C*)?`

// segments returns a path's segments, and reports whether any further segments may follow. A wildcard is "/", which no
// literal segment can be.
func (p Path) segments() (segments []string, rest bool) {
	value := p.Value
	switch p.Kind {
	case Pattern:
		value, rest = strings.CutSuffix(value, "/**")
	case Rest:
		value, rest = strings.TrimSuffix(value, "/"), true
	}
	segments = strings.Split(value, "/")[1:]
	for i, s := range segments {
		if p.Kind == Pattern && s == "*" || p.Kind == OneSegment && i == len(segments)-1 {
			segments[i] = "/"
		}
	}
	return segments, rest
}

// A spelling defines which request paths count as a rule's path. In every spelling, each character also matches its
// percent-encoding, because the callee decodes it (see authz_path_normalization.lua). Otherwise, /%61dmin would escape
// the rule for /admin and still be authorized as /admin.
type spelling struct {
	before, after string // the expressions around each segment
	wildcard      string // the expression for "*"
	end           string // follows the last segment
	rest          string // replaces end if the path ends in "**"
	anyCase       bool
	// irregular matches the characters that can hide a path's prefix from the index, apart from the percent sign.
	irregular string
}

const (
	// parametersExpr matches a segment's optional parameters, such as ";v=1".
	parametersExpr = `(?:(?:;|%3[bB])[^/?]*)?`
	// wildcardExpr matches a segment that neither is empty nor starts with a semicolon, as the wildcard of a grant does.
	wildcardExpr = `(?:[^/;%]|%[^/3]|%3[^/bB])[^/]*`
)

var (
	exactSpelling = spelling{before: "/", wildcard: wildcardExpr, rest: restExpr}
	// cleanSpelling ignores repeated slashes and parameters. See Redirect.MatchesCleanPath.
	cleanSpelling = spelling{before: "(?:/" + parametersExpr + ")*/", after: parametersExpr, wildcard: wildcardExpr, rest: restExpr, irregular: `;|//`}
)

// expr returns a regular expression for a path without its query.
func (sp spelling) expr(p Path) string {
	var expr strings.Builder
	segments, rest := p.segments()
	for _, s := range segments {
		if expr.WriteString(sp.before); s == "/" {
			expr.WriteString(sp.wildcard)
			continue
		}
		for i := range len(s) {
			if lower := s[i] | 0x20; sp.anyCase && lower >= 'a' && lower <= 'z' {
				fmt.Fprintf(&expr, "(?i:%c|%%[%x%x]%x)", lower, lower>>4-2, lower>>4, lower&0xf)
			} else {
				fmt.Fprintf(&expr, "(?:%s|%%(?i:%x))", regexp.QuoteMeta(s[i:i+1]), s[i])
			}
		}
		expr.WriteString(sp.after)
	}
	if rest {
		return expr.String() + sp.rest
	}
	return expr.String() + sp.end
}

// join returns as few expressions for the paths as their size allows, and a group without routes for each expression.
func (sp spelling) join(paths []Path) (exprs []string, groups []routeGroup) {
	for _, p := range paths {
		expr, prefix, last := sp.expr(p), literalPrefix(p), len(exprs)-1
		if sp.anyCase {
			prefix = strings.ToLower(prefix)
		}
		if last < 0 || len(exprs[last])+len(expr) >= maxJoinedExpr {
			exprs, groups = append(exprs, expr), append(groups, routeGroup{prefixes: []string{prefix}, irregular: sp.irregular})
		} else {
			exprs[last], groups[last].prefixes = exprs[last]+"|"+expr, append(groups[last].prefixes, prefix)
		}
	}
	return exprs, groups
}

// literalPrefix returns the start of a path up to its first wildcard.
func literalPrefix(p Path) string {
	segments, _ := p.segments()
	if i := slices.Index(segments, "/"); i >= 0 {
		segments = segments[:i]
	}
	return "/" + strings.Join(segments, "/")
}

func headerEquals(name, value string) *routev3.HeaderMatcher {
	return &routev3.HeaderMatcher{Name: name, HeaderMatchSpecifier: &routev3.HeaderMatcher_StringMatch{StringMatch: exactMatchers(value)[0]}}
}

// headerIn matches a header that has one of the values, which must be ASCII. A long list needs a script, because Envoy
// would reject the routes of all namespaces if one expression were too large.
func (b *builder) headerIn(name string, values []string) *routev3.HeaderMatcher {
	if len(values) == 1 {
		return headerEquals(name, values[0])
	}
	quoted := make([]string, len(values))
	for i, v := range values {
		quoted[i] = regexp.QuoteMeta(v)
	}
	if expr := strings.Join(quoted, "|"); len(expr) < maxJoinedExpr {
		return headerMatches(name, expr)
	}
	for i, v := range values {
		quoted[i] = fmt.Sprintf("[%q] = true", v)
	}
	script := "local values = {" + strings.Join(quoted, ", ") + "}\nfunction envoy_match(value) return values[value] == true end\n"
	return &routev3.HeaderMatcher{Name: name, HeaderMatchSpecifier: &routev3.HeaderMatcher_StringMatch{StringMatch: &typematcherv3.StringMatcher{
		MatchPattern: &typematcherv3.StringMatcher_Custom{Custom: b.typedConfig("envoy.string_matcher.lua", &luamatcherv3.Lua{SourceCode: inlineText(script)})},
	}}}
}

// A routeGroup holds routes that match only paths that start with one of the prefixes after decoding.
type routeGroup struct {
	prefixes  []string
	routes    []*routev3.Route
	irregular string // if set, the routes can also match the paths in which this expression occurs
}

// everywhere returns a group that may match any path.
func everywhere(routes ...*routev3.Route) routeGroup {
	return routeGroup{prefixes: []string{"/"}, routes: routes}
}

// matchesAll reports whether the group leaves no request to later groups.
func (g routeGroup) matchesAll() bool {
	return slices.ContainsFunc(g.routes, func(r *routev3.Route) bool { return proto.Equal(r.Match, everyPath()) })
}

// setRoutes gives a virtual host the routes of the groups, in order. Envoy tries routes one by one, so a host with
// many rules gets an index from each prefix to the routes that can match. Paths with percent-encoding bypass the index,
// and so do those that a group marks as irregular.
// Keep the routes few: Envoy loads a table on its main thread, at about 0.2 ms per KB, and applies no other update meanwhile.
func (b *builder) setRoutes(host *routev3.VirtualHost, groups []routeGroup) {
	if last := slices.IndexFunc(groups, routeGroup.matchesAll); last >= 0 {
		groups = groups[:last+1] // the index would repeat the unreachable routes for each prefix
	}
	byPrefix, irregular := map[string][]int{}, []string{"%"}
	for i, g := range groups {
		if g.irregular != "" && !slices.Contains(irregular, g.irregular) {
			irregular = append(irregular, g.irregular)
		}
		host.Routes = append(host.Routes, g.routes...)
		for _, prefix := range g.prefixes {
			byPrefix[prefix] = append(byPrefix[prefix], i)
		}
	}
	if len(groups) <= maxListedRules {
		return
	}
	lists, sizes, room := map[string][]*routev3.Route{}, make([]int, len(groups)), 0
	for i, g := range groups {
		sizes[i] = proto.Size(&routev3.RouteList{Routes: g.routes})
		room += maxIndexGrowth * sizes[i]
	}
	for prefix := range byPrefix {
		var candidates []int
		for n := range len(prefix) {
			candidates = append(candidates, byPrefix[prefix[:n+1]]...)
		}
		slices.Sort(candidates)
		for _, i := range slices.Compact(candidates) {
			lists[prefix], room = append(lists[prefix], groups[i].routes...), room-sizes[i]
		}
		if room < 0 {
			return
		}
	}
	action := func(m proto.Message) *onMatch {
		return &onMatch{OnMatch: &matcherv3.Matcher_OnMatch_Action{Action: b.typedConfig("routes", m)}}
	}
	index := map[string]*onMatch{}
	for prefix, routes := range lists {
		index[prefix] = action(&routev3.RouteList{Routes: routes})
	}
	path, bypass := b.headerInput(":path"), `[^?]*(?:`+strings.Join(irregular, "|")+`)\C*`
	host.Matcher = matcherList(b.byPrefix(path, index, nil),
		&fieldMatch{Predicate: b.matches(path, fullMatch(bypass)), OnMatch: action(&routev3.RouteList{Routes: host.Routes})})
	host.Routes = nil
}

// Envoy's own matcher for query parameters decodes neither names nor values, so it would
// miss the spellings that applications treat as equal, such as "a+b" and "a%20b". Expressions for :path match all of them.

// queryMatches returns a matcher for each parameter, whose first occurrence must have one of the listed values.
func queryMatches(query []Header) (out []*routev3.HeaderMatcher) {
	for _, p := range query {
		out = append(out, headerMatches(":path", `[^?]*\?(?:`+otherParameterExpr(p.Name)+`&)*`+parameterExpr(p)+`(?:&\C*)?`))
	}
	return out
}

// looseQueryMatches is like queryMatches, but accepts any occurrence, and ";" as a separator, as some applications do.
func looseQueryMatches(query []Header) (out []*routev3.HeaderMatcher) {
	for _, p := range query {
		out = append(out, headerMatches(":path", `[^?]*\?(?:\C*[&;])?`+parameterExpr(p)+`(?:[&;]\C*)?`))
	}
	return out
}

// parameterExpr matches one occurrence of a parameter with a listed value.
func parameterExpr(p Header) string {
	values := make([]string, len(p.Values))
	for i, v := range p.Values {
		values[i] = queryTextExpr(v)
	}
	expr := queryTextExpr(p.Name) + "(?:=(?:" + strings.Join(values, "|") + "))"
	if slices.Contains(p.Values, "") {
		expr += "?"
	}
	return expr
}

// queryTextExpr matches every encoding of a name or a value.
func queryTextExpr(text string) string {
	var expr strings.Builder
	for _, c := range []byte(text) {
		switch {
		case c == ' ':
			expr.WriteString(`(?:\+|%20)`)
		case c < ' ' || c > '~' || strings.IndexByte("#%&+", c) >= 0:
			fmt.Fprintf(&expr, "%%(?i:%02x)", c)
		default:
			fmt.Fprintf(&expr, "(?:%s|%%(?i:%x))", regexp.QuoteMeta(string(rune(c))), c)
		}
	}
	return expr.String()
}

// otherParameterExpr matches a parameter with any other name. RE2 cannot negate an expression, so the result lists the ways in
// which a name can end early, differ in a character or in a digit of its encoding, or continue.
func otherParameterExpr(name string) string {
	var expr strings.Builder
	for _, c := range []byte(name) {
		fmt.Fprintf(&expr, `(?:[^&%%\x%02x][^&]*|%%(?:[^&%[2]x][^&]*|%[2]x(?:[^&%[3]x%[3]X][^&]*)?)?|%s`, c, c>>4, c&0xf, queryTextExpr(string(rune(c))))
	}
	return expr.String() + `[^&=][^&]*` + strings.Repeat(")?", len(name))
}

// The functions below match the conditions that a rule gains on a host that several routes share.

// queryExpr matches the optional query of a :path.
const queryExpr = `(?:\?\C*)?`

// wildcardBeforeQueryExpr is like wildcardExpr, for a :path that may have a query.
const wildcardBeforeQueryExpr = `(?:[^/;%?]|%[^/3?]|%3[^/bB?])[^/?]*`

func (m *MergedRule) spelling() spelling {
	if m.WithinClean {
		return cleanSpelling
	}
	return exactSpelling
}

// conditions returns the matchers that a rule of a shared host needs in addition to its own. m may be nil.
func (m *MergedRule) conditions() (out []*routev3.HeaderMatcher) {
	if m != nil && m.Within != nil {
		within := m.spelling()
		within.wildcard = wildcardBeforeQueryExpr
		out = append(out, headerMatches(":path", within.expr(*m.Within)+queryExpr))
	}
	if m != nil && m.Preflight {
		out = append(out, preflightHeaders()...)
	}
	return out
}

// preflightHeaders returns the matchers for the headers of a preflight.
func preflightHeaders() []*routev3.HeaderMatcher {
	return []*routev3.HeaderMatcher{headerPresent("origin", true), headerPresent("access-control-request-method", true)}
}
