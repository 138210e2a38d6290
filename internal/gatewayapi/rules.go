package gatewayapi

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const exact = "Exact"

// ruleReader converts one rule of a route.
type ruleReader struct {
	route  *route
	at     string
	action *ztv1.RouteRule // everything but the match
	cors   *ztv1.CORS
	failed bool // reject has been called for the current match
}

// ruleName returns the name of a derived rule, from which routeOfRule recovers the route.
func ruleName(route spec.Key, at string) string { return route.Kind + " " + route.Name + " " + at }

func routeOfRule(rule *ztv1.RouteRule, namespace string) (route spec.Key, ok bool) {
	kind, rest, _ := strings.Cut(rule.GetName(), " ")
	name, _, ok := strings.Cut(rest, " ")
	return spec.Key{Kind: kind, Namespace: namespace, Name: name}, ok
}

func rulesOf(d *spec.Document) []*ztv1.RouteRule {
	return slices.Concat(d.GetEdgeRoute().GetRules(), d.GetServiceRoute().GetRules())
}

// readRules converts a route's rules to one rule for each match. A rule that cannot be converted exactly makes the
// whole route invalid, because the route's other rules would otherwise get its requests.
func (t *translator) readRules(r *route, rules []gwv1.HTTPRouteRule) {
	if len(rules) == 0 {
		rules = []gwv1.HTTPRouteRule{{}}
	}
	for i, rule := range rules {
		at := fmt.Sprintf("spec.rules[%d]", i)
		if answer := t.answerChallenge(r, ruleName(r.key, at), rule); answer != nil {
			r.rules = append(r.rules, answer)
			continue
		}
		c := &ruleReader{route: r, at: at, action: &ztv1.RouteRule{Name: ruleName(r.key, at), To: t.resolveBackends(r, ruleName(r.key, at), rule.BackendRefs)}}
		for j, f := range rule.Filters {
			c.readFilter(fmt.Sprintf(".filters[%d]", j), f)
		}
		c.readTimeoutsAndRetry(cmp.Or(rule.Timeouts, &gwv1.HTTPRouteTimeouts{}), rule.Retry)
		switch {
		case rule.SessionPersistence != nil:
			c.reject(".sessionPersistence", "the field is not supported; set affinity in the Workload's port")
		case slices.ContainsFunc(rule.BackendRefs, func(b gwv1.HTTPBackendRef) bool { return len(b.Filters) > 0 }):
			c.reject(".backendRefs", "filters of a single backend are not supported; move them to the rule")
		case i > 0 && !proto.Equal(c.cors, r.cors):
			c.reject(".filters", "all rules of a route must have the same CORS filter; move the rule to a route of its own")
		}
		if r.cors = c.cors; c.action.Redirect != nil { // these settings apply only to forwarded requests
			c.action.RequestHeaders, c.action.Timeout, c.action.Retry = nil, nil, nil
		}
		if len(rule.Matches) == 0 {
			rule.Matches = []gwv1.HTTPRouteMatch{{}}
		}
		for j, m := range rule.Matches {
			c.failed = false
			out := c.readMatch(fmt.Sprintf(".matches[%d]", j), m)
			if !c.failed {
				r.rules = append(r.rules, out)
			} else if r.unread = append(r.unread, out); out.Paths == nil && m.Path != nil {
				out.Paths = []string{literalStart(text(m.Path.Value, "/")) + "**"}
			}
		}
	}
	r.rules = inPrecedence(r.rules)
}

func (c *ruleReader) reject(field, format string, args ...any) {
	c.failed = true
	c.route.invalid = cmp.Or(c.route.invalid, faultf(gwv1.RouteReasonUnsupportedValue, "%s%s: %s", c.at, field, fmt.Sprintf(format, args...)))
}

func (c *ruleReader) readMatch(at string, m gwv1.HTTPRouteMatch) *ztv1.RouteRule {
	out, path := proto.CloneOf(c.action), cmp.Or(m.Path, &gwv1.HTTPPathMatch{})
	switch kind, value := text(path.Type, "PathPrefix"), text(path.Value, "/"); {
	case kind != exact && kind != "PathPrefix":
		c.reject(at, "the match type %s is not supported; use an exact match or a prefix", kind)
	case c.route.key.Kind == KindHTTPRoute && strings.ContainsAny(value, "*{"):
		c.reject(at+".path", "%q is not supported, because a path cannot match a literal * or {; to match everything below a path, use PathPrefix", value)
	case kind == exact:
		out.Paths = []string{value}
	case value != "/":
		out.Paths = []string{strings.TrimSuffix(value, "/") + "/**"}
	}
	if out.Paths == nil && out.GetRewrite().GetPrefix() == "/" {
		out.Rewrite = nil
	}
	if m.Method != nil {
		out.Methods = []string{string(*m.Method)}
	}
	add := func(to map[string]*ztv1.Strings, kind, name, value string) {
		if kind != exact {
			c.reject(at, "the match type %s is not supported for %s; list each value in a match of the type Exact", kind, name)
		} else if to[name] == nil { // the API ignores further entries
			to[name] = &ztv1.Strings{Values: []string{value}}
		}
	}
	out.Headers, out.Query = map[string]*ztv1.Strings{}, map[string]*ztv1.Strings{}
	for _, h := range m.Headers {
		add(out.Headers, text(h.Type, exact), strings.ToLower(string(h.Name)), h.Value)
	}
	for _, q := range m.QueryParams {
		add(out.Query, text(q.Type, exact), string(q.Name), q.Value)
	}
	return out
}

// inPrecedence sorts rules so that the first match is the one that the API prefers. It drops repeated matches.
func inPrecedence(rules []*ztv1.RouteRule) []*ztv1.RouteRule {
	slices.SortStableFunc(rules, func(a, b *ztv1.RouteRule) int {
		literalA, _, wildA := strings.Cut(pathOf(a), "*")
		literalB, _, wildB := strings.Cut(pathOf(b), "*")
		return cmp.Or(trueFirst(!wildA, !wildB), len(literalB)-len(literalA), len(pathOf(b))-len(pathOf(a)),
			len(b.Methods)-len(a.Methods), len(b.Headers)-len(a.Headers), len(b.Query)-len(a.Query))
	})
	seen := map[string]bool{}
	return slices.DeleteFunc(rules, func(rule *ztv1.RouteRule) bool {
		key := matchKey(rule)
		repeated := seen[key]
		seen[key] = true
		return repeated
	})
}

func pathOf(rule *ztv1.RouteRule) string {
	if len(rule.GetPaths()) == 0 {
		return "/**"
	}
	return rule.GetPaths()[0]
}

// matchKey returns a string that is equal for rules with the same match.
func matchKey(rule *ztv1.RouteRule) string {
	match := &ztv1.RouteRule{Paths: rule.Paths, Methods: rule.Methods, Headers: rule.Headers, Query: rule.Query}
	key, _ := proto.MarshalOptions{Deterministic: true}.Marshal(match) // strings from JSON are valid UTF-8
	return string(key)
}

func (c *ruleReader) readFilter(at string, f gwv1.HTTPRouteFilter) {
	switch {
	case f.Type == gwv1.HTTPRouteFilterRequestHeaderModifier && f.RequestHeaderModifier != nil:
		c.action.RequestHeaders = headerChanges(f.RequestHeaderModifier)
	case f.Type == gwv1.HTTPRouteFilterResponseHeaderModifier && f.ResponseHeaderModifier != nil:
		c.action.ResponseHeaders = headerChanges(f.ResponseHeaderModifier)
	case f.Type == gwv1.HTTPRouteFilterRequestRedirect && f.RequestRedirect != nil:
		in := f.RequestRedirect
		out := &ztv1.RouteRedirect{Scheme: text(in.Scheme, ""), Host: text(in.Hostname, ""), Port: number(in.Port, 0), Status: number(in.StatusCode, spec.DefaultRedirectStatus)}
		out.Path, out.Prefix = newPath(in.Path)
		c.action.Redirect = out
	case f.Type == gwv1.HTTPRouteFilterURLRewrite && f.URLRewrite != nil:
		if f.URLRewrite.Hostname != nil {
			c.reject(at, "rewriting the hostname is not supported, because logins and the backend's policy depend on it; remove the field")
		} else if path, prefix := newPath(f.URLRewrite.Path); path+prefix != "" {
			c.action.Rewrite = &ztv1.RouteRewrite{Path: path, Prefix: prefix}
		}
	case f.Type == gwv1.HTTPRouteFilterCORS && f.CORS != nil:
		c.cors = newCORS(f.CORS)
	default:
		c.reject(at, "the filter %q is not supported or lacks its settings; use RequestHeaderModifier, ResponseHeaderModifier, RequestRedirect, URLRewrite or CORS", f.Type)
	}
}

// number is like text for a numeric field.
func number[T ~int | ~int32](field *T, otherwise uint32) uint32 {
	if field == nil {
		return otherwise
	}
	return uint32(*field)
}

func newPath(m *gwv1.HTTPPathModifier) (path, prefix string) {
	switch {
	case m == nil:
		return "", ""
	case m.Type == gwv1.FullPathHTTPPathModifier:
		return cmp.Or(text(m.ReplaceFullPath, ""), "/"), ""
	}
	return "", cmp.Or(strings.TrimSuffix(text(m.ReplacePrefixMatch, ""), "/"), "/")
}

func headerChanges(f *gwv1.HTTPHeaderFilter) *ztv1.HeaderChanges {
	if len(f.Set)+len(f.Add)+len(f.Remove) == 0 {
		return nil
	}
	byName := func(list []gwv1.HTTPHeader) map[string]string {
		out := map[string]string{}
		for _, h := range slices.Backward(list) { // the first entry for a name counts
			out[strings.ToLower(string(h.Name))] = h.Value
		}
		return out
	}
	return &ztv1.HeaderChanges{Set: byName(f.Set), Add: byName(f.Add), Remove: convertAll(f.Remove, strings.ToLower)}
}

func convertAll[T ~string](list []T, convert func(string) string) (out []string) {
	for _, s := range list {
		out = append(out, convert(string(s)))
	}
	return out
}

// newCORS replaces the defaults of an EdgeRoute with what browsers allow in any case.
func newCORS(f *gwv1.HTTPCORSFilter) *ztv1.CORS {
	const defaultMaxAge, longestMaxAge = 5, 86400
	out := &ztv1.CORS{
		Origins: convertAll(f.AllowOrigins, strings.ToLower), Methods: convertAll(f.AllowMethods, strings.ToUpper),
		Headers: convertAll(f.AllowHeaders, strings.ToLower), ExposeHeaders: convertAll(f.ExposeHeaders, strings.ToLower),
		Credentials: f.AllowCredentials != nil && *f.AllowCredentials,
		MaxAge:      &durationpb.Duration{Seconds: int64(min(cmp.Or(f.MaxAge, defaultMaxAge), longestMaxAge))},
	}
	if out.Methods == nil {
		out.Methods = []string{"GET", "HEAD", "POST"}
	}
	if out.Headers == nil {
		out.Headers = []string{"accept"}
	}
	return out
}

func (c *ruleReader) readTimeoutsAndRetry(timeouts *gwv1.HTTPRouteTimeouts, retry *gwv1.HTTPRouteRetry) {
	request, attempt := c.duration(".timeouts.request", timeouts.Request), c.duration(".timeouts.backendRequest", timeouts.BackendRequest)
	if retry == nil {
		c.action.Timeout = cmp.Or(attempt, request) // the API does not let an attempt take longer than the request
		return
	}
	if number(retry.Attempts, 1) == 0 {
		c.action.Timeout, c.action.Retry = cmp.Or(attempt, request), &ztv1.RouteRetry{Attempts: new(uint32(0))}
		return
	}
	if request != nil && attempt.AsDuration() >= request.AsDuration() {
		attempt = nil
	}
	out := &ztv1.RouteRetry{AttemptTimeout: attempt, Backoff: c.duration(".retry.backoff", retry.Backoff)}
	if retry.Attempts != nil {
		out.Attempts = new(number(retry.Attempts, 0))
	}
	for _, code := range retry.Codes {
		out.Statuses = append(out.Statuses, uint32(code))
	}
	c.action.Timeout, c.action.Retry = request, out
}

// duration returns nil for a duration that is absent or zero.
func (c *ruleReader) duration(at string, field *gwv1.Duration) *durationpb.Duration {
	d, err := time.ParseDuration(text(field, "0s"))
	if err != nil {
		c.reject(at, "%q is not a duration; add a unit, as in 5s", *field)
	}
	if d == 0 {
		return nil
	}
	return durationpb.New(d)
}
