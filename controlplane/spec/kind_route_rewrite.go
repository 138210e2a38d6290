package spec

import (
	"slices"
	"strings"
	"unicode"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// This file validates the query matches of a route's rules, and the fields that replace a path or its prefix.

// A proxy matches each query parameter with one regular expression, whose size must stay below Envoy's limit.
const (
	maxQueryName   = 256  // bytes
	maxQueryValues = 1024 // the bytes of all values of one parameter; an empty value counts as one
)

// checkQueryMatches validates the query field of a rule.
func (r *documentChecker) checkQueryMatches(path string, query map[string]*ztv1.Strings) {
	for _, name := range sortedKeys(query) {
		at, size := keyPath(path, name), 0
		if name == "" || len(name) > maxQueryName || strings.ContainsFunc(name, func(c rune) bool { return c <= ' ' || c > '~' || strings.ContainsRune("#%&+=?", c) }) {
			r.report(codeQuery, at, "Write the name without percent-encoding, in up to 256 visible ASCII characters other than #%&+=?.", "%s is not a valid name of a query parameter", quote(name))
		}
		for i, v := range query[name].GetValues() {
			if size += max(1, len(v)); strings.ContainsFunc(v, unicode.IsControl) {
				r.report(codeQuery, itemPath(at, i), "Remove the control character.", "%s is not a valid value of a query parameter", quote(v))
			}
		}
		if size > maxQueryValues {
			r.report(codeQuery, at, "Divide the values among several rules.", "the values have %d bytes in total; the limit is %d", size, maxQueryValues)
		}
	}
}

// keepsQueryMatch reports whether the query that a redirect keeps obviously matches another rule.
func keepsQueryMatch(redirecting, other *ztv1.RouteRule) bool {
	for name, wanted := range other.GetQuery() {
		sent := redirecting.GetQuery()[name].GetValues()
		if sent == nil || slices.ContainsFunc(sent, func(v string) bool { return !slices.Contains(wanted.GetValues(), v) }) {
			return false
		}
	}
	return true
}

// checkPathChanges validates a rule's rewrite, and the prefix of its redirect.
func (r *documentChecker) checkPathChanges(path string, rule *ztv1.RouteRule) {
	if to := rule.GetRedirect(); to.GetPrefix() != "" && to.GetPath() != "" {
		r.report(codeRedirect, path+".redirect.prefix", "Remove one of the two fields.", "prefix cannot be combined with path")
	} else if to.GetPrefix() != "" {
		r.checkPrefix(path, ".redirect.prefix", rule, to.GetPrefix())
	}
	to := rule.GetRewrite()
	switch {
	case to == nil || r.document.hasProblemNear(path+".rewrite"):
	case rule.GetRedirect() != nil:
		r.report(codeNoUse, path+".rewrite", "Remove rewrite, and set redirect.path or redirect.prefix.", "rewrite has no effect, because a redirect forwards no request")
	case (to.GetPath() == "") == (to.GetPrefix() == ""):
		r.report(codeRewrite, path+".rewrite", "Set path to replace the whole path, or prefix to replace its start. The prefix \"/\" removes the start.",
			"a rewrite must set exactly one of path and prefix")
	case to.GetPath() != "":
		r.checkNewPath(path+".rewrite.path", to.GetPath())
	case to.GetPrefix() == "/" && slices.Equal(rulePaths(rule), []string{"/**"}):
		r.report(codeNoUse, path+".rewrite.prefix", "Add the prefix to remove to paths, as in /api/**.", "the rewrite has no effect, because the rule's paths have no prefix to remove")
	default:
		r.checkPrefix(path, ".rewrite.prefix", rule, to.GetPrefix())
	}
}

// checkNewPath validates the text that replaces a path or a prefix.
func (r *documentChecker) checkNewPath(at, text string) {
	switch why, hint := pathProblem(text); {
	case strings.ContainsAny(text, "*{"):
		r.report(codeRewrite, at, "Use a literal path, such as /v2. A prefix keeps the part of the path that \"**\" matches.", "%s cannot contain wildcards or placeholders", quote(text))
	case strings.Contains(text, "?"):
		r.report(codeRewrite, at, "Remove the query. The request keeps its own.", "%s cannot contain a query", quote(text))
	case why != "":
		r.report(codeRewrite, at, strings.Replace(hint, ", or use \"*\" to match any segment", "", 1), "%s %s", quote(text), why)
	case slices.ContainsFunc(logintoken.ReservedPaths(), func(p string) bool { return strings.HasPrefix(text+"/", p+"/") }):
		r.report(codeRewrite, at, "Use a path that the application serves.", "%s is reserved for ztmesh", quote(text))
	}
}

// checkPrefix validates a new prefix, and checks that each request of the rule has exactly one prefix to replace.
func (r *documentChecker) checkPrefix(path, field string, rule *ztv1.RouteRule, prefix string) {
	r.checkNewPath(path+field, prefix)
	paths := rule.GetPaths()
	for i, p := range paths {
		at := itemPath(path+".paths", i)
		if why, _ := pathProblem(p); why != "" {
			continue // checkPaths reports it
		}
		start, ok := strings.CutSuffix(p, "/**")
		if !ok || strings.ContainsAny(start, "*{") {
			r.report(codeRewritePrefix, at, "", "path %s has no literal prefix that %s could replace", quote(p), field[1:])
			continue
		}
		if j := slices.IndexFunc(coveringPaths(start), func(wider string) bool { return wider != p && wider != start && slices.Contains(paths, wider) }); j >= 0 {
			r.report(codeRewritePrefix, at, "Move the longer path to an earlier rule of its own.",
				"path %s is below %s, so %s could replace either prefix", quote(p), quote(coveringPaths(start)[j]), field[1:])
		}
	}
}

// redirectedPath returns a typical path to which a redirect leads, or "" if the redirect keeps the path.
func redirectedPath(to *ztv1.RouteRedirect) string {
	if to.GetPrefix() == "" {
		return to.GetPath()
	}
	return strings.TrimSuffix(to.GetPrefix(), "/") + "/%" // no literal segment of a pattern equals the last segment
}

// staysTypical reports whether redirectedPath also describes where a rule sends the requests that another rule redirects to it.
func staysTypical(from, to *ztv1.RouteRule) bool {
	typical := strings.TrimSuffix(redirectedPath(from.GetRedirect()), "%") + "**"
	return from == to || to.GetRedirect().GetPrefix() == "" || slices.Contains(rulePaths(to), typical)
}

// rewriteBytes estimates the size of the routes and expressions that a gateway needs for a rule's query and rewrite.
func rewriteBytes(rule *ztv1.RouteRule) (n int) {
	const perName, perValue, perRewrite = 96, 14, 1024 // see queryMatches and rewriteGuard in package xds
	for name, values := range rule.GetQuery() {
		n += perName*len(name) + perValue*len(strings.Join(values.GetValues(), ","))
	}
	if rule.GetRewrite() != nil {
		n = 2*n + perRewrite + perValue*len(strings.Join(rule.GetPaths(), ""))/max(1, len(rule.GetPaths()))
	}
	return n * max(1, len(rule.GetPaths())) // each path can need its own routes
}
