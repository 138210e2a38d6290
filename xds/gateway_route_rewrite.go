package xds

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// This file compiles the rewrites of rules. The router rewrites a path after all filters of the gateway have run, so they see the
// client's path in a request. In a response, they find that path in logintoken.OriginalPathHeader.
// The route sets that header itself, because the router does not with suppress_envoy_headers.
// Rate and size limits also go by the client's path, so each rule that rewrites to the same path needs its own.

// forwardedPrefixHeader tells an application which prefix its clients' URLs have. See also untrustedHeaders.
const forwardedPrefixHeader = "x-forwarded-prefix"

// matchAndRewrite is like matchRule, but also makes the routes rewrite the path. Each old prefix gets its own routes.
func (b *builder) matchAndRewrite(rule *SiteRule, routes []*routev3.Route) (out []routeGroup) {
	w := rule.Rewrite
	switch {
	case w == nil:
		return b.matchRule(rule, routes)
	case w.Path != "":
		return b.matchRule(rule, b.rewritten(routes, w, ""))
	}
	for _, from := range w.From {
		one := *rule
		one.Paths = slices.DeleteFunc(slices.Clone(rule.Paths), func(p Path) bool { return !strings.HasPrefix(p.Value+"/", from+"/") })
		if len(one.Paths) > 0 || len(rule.Paths) == 0 {
			out = append(out, b.matchRule(&one, b.rewritten(routes, w, from))...)
		}
	}
	return out
}

// rewritten returns copies of a rule's routes that rewrite the paths with one of its prefixes.
func (b *builder) rewritten(routes []*routev3.Route, w *Rewrite, from string) (out []*routev3.Route) {
	if last := routes[len(routes)-1]; last.GetRoute() != nil {
		out = append(out, b.rewriteGuard(last, w, from))
	}
	for _, r := range routes {
		r = proto.CloneOf(r)
		if out = append(out, r); r.GetRedirect() != nil {
			r.GetRedirect().PathRewriteSpecifier = &routev3.RedirectAction_RegexRewrite{RegexRewrite: w.substitution(from)}
		}
		if r.GetRoute() == nil {
			continue
		}
		r.GetRoute().RegexRewrite = w.substitution(from)
		// Envoy adds a route's headers before it rewrites the path.
		r.RequestHeadersToAdd = append(r.RequestHeadersToAdd, setHeader(logintoken.OriginalPathHeader, "%REQ(:PATH)%"))
		if removed, ok := strings.CutSuffix(from, w.start()); ok && removed != "" {
			r.RequestHeadersToAdd = append(r.RequestHeadersToAdd, setHeader(forwardedPrefixHeader, literal(removed)))
		}
	}
	return out
}

// start returns the text with which every new path starts.
func (w *Rewrite) start() string { return cmp.Or(w.Path, strings.TrimSuffix(w.Prefix, "/")) }

// substitution returns the rewrite of the paths with one prefix. The route has already matched that prefix in any of its
// spellings, so the expression only counts segments. Envoy keeps the query, and a valid path has no backslash that it would expand.
func (w *Rewrite) substitution(from string) *typematcherv3.RegexMatchAndSubstitute {
	expr, text := fmt.Sprintf(`^(?:%s[^/]+){%d}`, cleanSpelling.before, strings.Count(from, "/")), w.start()
	switch {
	case w.Path != "":
		expr = `^\C+`
	case from == "":
		expr, text = "^/", text+"/"
	case text == "":
		expr, text = expr+"/?", "/"
	}
	return &typematcherv3.RegexMatchAndSubstitute{Pattern: &typematcherv3.RegexMatcher{Regex: expr}, Substitution: text}
}

// ambiguousPathExpr matches a :path that authz_path_normalization.lua considers invalid or ambiguous.
const ambiguousPathExpr = `[^?]*(?i:` +
	anySlashExpr + `(?:\.|%2e){1,2}(?:(?:` + anySlashExpr + `|[;?]|%3b)\C*)?|` + // a dot segment
	`%[0-9a-f]?(?:[^0-9a-f]\C*)?|` + // an incomplete escape
	`(?:%[01]|%7f|%25(?:[0-9a-f]|%3[0-9]|%[46][1-6]){2}|%c[01]%[89ab]|%e0%[89]|%f0%8)\C*)`

// rewriteGuard returns a copy of a forwarding route that denies the requests which must not be rewritten. An ambiguous path could
// leave the new prefix, and a new path would hide its ambiguity from the callee. A callee's proxy answers one of the reserved
// paths without a grant.
func (b *builder) rewriteGuard(forwarding *routev3.Route, w *Rewrite, from string) *routev3.Route {
	expr := ambiguousPathExpr
	for _, reserved := range logintoken.ReservedPaths() {
		if rest, ok := strings.CutPrefix(reserved, w.start()+"/"); ok && w.Path == "" {
			expr += "|" + strings.Repeat("/[^/?]*", strings.Count(from, "/")) + exactSpelling.expr(Path{Value: "/" + rest, Kind: Exact}) + `(?:[/?]\C*)?`
		}
	}
	r, denial := proto.CloneOf(forwarding), deadEnd("")
	r.Match, r.Action, r.RequestHeadersToAdd = denial.Match, denial.Action, nil
	r.Match.Headers = []*routev3.HeaderMatcher{headerMatches(":path", expr)}
	b.addRuleFilters(r, []*corev3.TypedExtensionConfig{b.filterConfig("rbac", &httprbacv3.RBAC{
		Matcher: asMatcher(b.action(ActionForm, rbacv3.RBAC_DENY)), RulesStatPrefix: RBACStatPrefix,
	})})
	return r
}
