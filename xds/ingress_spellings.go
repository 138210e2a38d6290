package xds

import (
	"fmt"
	"slices"
	"strings"

	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	"google.golang.org/protobuf/proto"
)

// Many servers read //login, /login;x, /LOGIN and /login/ as /login. Such a request does not match the rule for /login, so
// it would escape that rule's limits if a later rule forwards it. Changing the match would send it to another backend, and
// would make the spelling matter to policy.Index.Route. Instead, the later rule gets a copy that also requires another
// spelling of /login, and that has the stricter limits. Every request therefore keeps its rule.

// maxSpellingGrowth limits the size of those copies, as a multiple of the size of a site's own routes.
const maxSpellingGrowth = 6

const (
	anySlashExpr = `(?:/|\\|%(?i:2f|5c))` // a port can accept encoded slashes
	queryExpr    = `(?:\?\C*)?`
	// oddPathExpr matches a :path with a repeated slash, an encoded slash or a parameter.
	oddPathExpr = `[^?]*(?://|;|\\|%(?i:2f|5c|3b))\C*`
)

// looseSpelling matches a whole :path that some server reads as the rule's path. The path must not end with a slash.
var looseSpelling = spelling{
	before: "(?:" + anySlashExpr + parametersExpr + ")*" + anySlashExpr, after: parametersExpr, wildcard: `[^/?]+`, anyCase: true,
	end: "(?:" + anySlashExpr + parametersExpr + ")*" + queryExpr, rest: `(?:(?:` + anySlashExpr + `|\?)\C*)?`,
	irregular: `[;\\A-Z]|//`,
}

// ruleLimits holds the limits that apply to a rule's requests. Zero means no limit.
type ruleLimits struct {
	bucket               string
	perMinute, bodyBytes uint32
}

func (s *Site) limitsOf(rule *SiteRule) ruleLimits {
	if rule.RequestsPerMinute == 0 {
		return ruleLimits{s.Route, s.RequestsPerMinute, rule.MaxBodyBytes}
	}
	// Unlike its position, the rule's match survives changes to other rules.
	bucket := s.Route + "/" + version(fmt.Appendf(nil, "%q %q %q", rule.Paths, rule.Methods, rule.Headers))
	return ruleLimits{bucket, rule.RequestsPerMinute, rule.MaxBodyBytes}
}

// tightenedBy returns the stricter of each limit. If the rates are equal, it uses the other bucket.
func (l ruleLimits) tightenedBy(other ruleLimits) ruleLimits {
	if other.perMinute > 0 && (l.perMinute == 0 || other.perMinute <= l.perMinute) {
		l.bucket, l.perMinute = other.bucket, other.perMinute
	}
	if other.bodyBytes > 0 && (l.bodyBytes == 0 || other.bodyBytes < l.bodyBytes) {
		l.bodyBytes = other.bodyBytes
	}
	return l
}

// limitedRule is a rule that forwards requests.
type limitedRule struct {
	*SiteRule
	limits ruleLimits
	starts []pathStart
}

// pathStart is the literal start of a path in lowercase, with a final slash.
type pathStart struct {
	text string
	open bool // a wildcard follows
}

func newLimitedRule(s *Site, rule *SiteRule) limitedRule {
	r := limitedRule{SiteRule: rule, limits: s.limitsOf(rule)}
	for _, p := range rule.Paths {
		segments, rest := p.segments()
		r.starts = append(r.starts, pathStart{strings.ToLower(strings.TrimSuffix(literalPrefix(p), "/")) + "/", rest || slices.Contains(segments, "/")})
	}
	if r.starts == nil {
		r.starts = []pathStart{{"/", true}}
	}
	return r
}

// mayShare reports whether one rule may match another spelling of the other rule's paths.
func (r limitedRule) mayShare(other limitedRule) bool {
	return slices.ContainsFunc(r.starts, func(a pathStart) bool {
		return slices.ContainsFunc(other.starts, func(b pathStart) bool {
			return a.text == b.text || a.open && strings.HasPrefix(b.text, a.text) || b.open && strings.HasPrefix(a.text, b.text)
		})
	})
}

// siteRoutes returns the routes of a site's rules.
func (b *builder) siteRoutes(s *Site) []routeGroup {
	own, room := make([][]routeGroup, len(s.Rules)), 0
	for i := range s.Rules {
		own[i] = b.ruleRoutes(s, &s.Rules[i], s.limitsOf(&s.Rules[i]))
		room += maxSpellingGrowth * sizeOfGroups(own[i])
	}
	copies, fits := b.spellingCopies(s, room)
	if !fits {
		copies = b.oddPathCopies(s)
	}
	var out []routeGroup
	for i := range s.Rules {
		out = append(append(out, copies[i]...), own[i]...)
	}
	return out
}

// spellingCopies returns the routes that must precede each rule. It returns false if they need more than the given number
// of bytes. Comparisons count too, because their number is also quadratic.
func (b *builder) spellingCopies(s *Site, room int) (copies [][]routeGroup, fits bool) {
	copies = make([][]routeGroup, len(s.Rules))
	var earlier []limitedRule
	for i := range s.Rules {
		if s.Rules[i].Redirect != nil {
			continue
		}
		rule := newLimitedRule(s, &s.Rules[i])
		for _, other := range earlier {
			limits := rule.limits.tightenedBy(other.limits)
			if limits == rule.limits {
				continue
			}
			if room -= len(rule.starts) * len(other.starts) / 16; rule.mayShare(other) {
				groups := b.respelled(other.SiteRule, b.ruleRoutes(s, rule.SiteRule, limits))
				copies[i], room = append(copies[i], groups...), room-sizeOfGroups(groups)
			}
			if room < 0 {
				return nil, false
			}
		}
		if len(rule.Paths) > 0 {
			earlier = append(earlier, rule)
		}
	}
	return copies, true
}

// respelled returns copies of the routes that match only the spellings of a rule's paths, and the rule's conditions.
func (b *builder) respelled(rule *SiteRule, of []routeGroup) []routeGroup {
	paths := slices.Clone(rule.Paths)
	for i := range paths {
		if paths[i].Kind == Exact || paths[i].Kind == Pattern {
			paths[i].Value = strings.TrimSuffix(paths[i].Value, "/")
		}
	}
	exprs, out := looseSpelling.join(paths)
	for i, expr := range exprs {
		out[i].routes = narrowed(of, append(b.ruleConditions(rule), headerMatches(":path", expr))...)
	}
	return out
}

// oddPathCopies replaces spellingCopies for a site with too many overlapping rules. It gives each rule one copy for all
// paths with repeated slashes, encoded slashes or parameters, which has the strictest limits of the earlier rules.
func (b *builder) oddPathCopies(s *Site) [][]routeGroup {
	copies := make([][]routeGroup, len(s.Rules))
	var strictest ruleLimits
	for i := range s.Rules {
		rule := &s.Rules[i]
		if rule.Redirect != nil {
			continue
		}
		own := s.limitsOf(rule)
		if limits := own.tightenedBy(strictest); limits != own {
			routes := narrowed(b.ruleRoutes(s, rule, limits), headerMatches(":path", oddPathExpr))
			copies[i] = []routeGroup{{routes: routes, irregular: `;|//|\\`}}
		}
		if len(rule.Paths) > 0 {
			strictest = strictest.tightenedBy(own)
		}
	}
	return copies
}

// narrowed returns copies of the groups' routes that also require the given headers.
func narrowed(groups []routeGroup, headers ...*routev3.HeaderMatcher) (out []*routev3.Route) {
	for _, g := range groups {
		for _, r := range g.routes {
			r = proto.CloneOf(r)
			r.Match.Headers = append(r.Match.Headers, headers...)
			out = append(out, r)
		}
	}
	return out
}

func sizeOfGroups(groups []routeGroup) (n int) {
	for _, g := range groups {
		n += proto.Size(&routev3.RouteList{Routes: g.routes})
	}
	return n
}
