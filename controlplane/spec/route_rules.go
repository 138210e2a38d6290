package spec

import (
	"cmp"
	"slices"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const rulesPath = "spec.rules"

// A gateway matches paths and the lookalikes of changed request headers with regular expressions. If one of them were
// too large, Envoy would reject the routes of all namespaces.
const (
	maxRoutePath        = 2048 // bytes
	maxHeaderSeparators = 8    // the expression grows with the square of this number
)

// headerSeparators returns the number of hyphens and dots in a header's name.
func headerSeparators(name string) int { return strings.Count(name, "-") + strings.Count(name, ".") }

// DefaultRedirectStatus is the default status of a route's redirect.
const DefaultRedirectStatus = 302

// BackendWeight returns the weight of a route's backend.
func BackendWeight(b *ztv1.RouteBackend) uint32 {
	if b.Weight == nil {
		return 1
	}
	return b.GetWeight()
}

// RedirectTarget splits the host of a redirect into a name and a port. The port is 0 if the host has none.
func RedirectTarget(r *ztv1.RouteRedirect) (host string, port uint32, ok bool) {
	host, text, hasPort := strings.Cut(r.GetHost(), ":")
	n, err := strconv.ParseUint(text, 10, 16)
	return host, uint32(n), isExternalHost(host) && (!hasPort || err == nil && n > 0 && text[0] != '0')
}

// PortalPrefix starts the paths that a gateway's agent serves.
const PortalPrefix = logintoken.Prefix

// IsPortalPath reports whether a gateway's agent serves a path, regardless of any route.
func IsPortalPath(path string) bool { return strings.HasPrefix(path, logintoken.Prefix) }

func (r *documentChecker) checkRouteRule(path string, rule *ztv1.RouteRule) {
	r.checkPaths(path+".paths", rule.GetPaths())
	for i, p := range rule.GetPaths() {
		if len(p) > maxRoutePath {
			r.report(codePath, itemPath(path+".paths", i), "Replace long segments with \"*\".", "the path has %d bytes; the limit is %d", len(p), maxRoutePath)
		} else if IsPortalPath(p + "/") {
			r.report(codeRuleUnreachable, itemPath(path+".paths", i), "Use another path.", "path %s never matches, because the gateway serves %s itself", quote(p), logintoken.Prefix)
		}
	}
	r.checkHTTPMethods(path+".methods", rule.GetMethods())
	r.checkHeaderMatches(path+".headers", rule.GetHeaders())
	if !r.document.hasProblemNear(path+".to") && !r.document.hasProblemNear(path+".redirect") {
		r.requireOne(codeRuleOne, path, false, field{"to", len(rule.GetTo()) > 0}, field{"redirect", rule.GetRedirect() != nil})
	}
	r.checkBackends(path+".to", rule.GetTo())
	if redirect := rule.GetRedirect(); redirect != nil {
		r.checkRedirect(path+".redirect", redirect)
		if rule.GetRequestHeaders() != nil {
			r.report(codeNoUse, path+".requestHeaders", "Remove requestHeaders, or use responseHeaders.", "requestHeaders has no effect, because a redirect forwards no request")
		}
	}
	r.checkHeaderChanges(path+".requestHeaders", rule.GetRequestHeaders())
	for _, h := range changedHeaders(path+".requestHeaders", rule.GetRequestHeaders()) {
		if n := headerSeparators(h.name); n > maxHeaderSeparators {
			r.report(codeHeader, h.path, "Use a name with fewer words.", "%s has %d hyphens and dots; the limit is %d", quote(h.name), n, maxHeaderSeparators)
		}
	}
	r.checkHeaderChanges(path+".responseHeaders", rule.GetResponseHeaders())
	r.rejectZero(path+".requestsPerMinute", rule.GetRequestsPerMinute())
	r.rejectZero(path+".maxBodyBytes", rule.GetMaxBodyBytes())
}

// checkHTTPMethods validates a list that cannot contain gRPC methods.
func (r *documentChecker) checkHTTPMethods(at string, list []string) {
	for i, m := range list {
		switch path, upper := itemPath(at, i), strings.ToUpper(m); {
		case upper == "CONNECT" || upper == "TRACE":
			r.report(codeMethodDenied, path, "", "method %s is always denied", quote(m))
		case isHTTPMethod(m):
		case isHTTPMethod(upper):
			r.report(codeMethod, path, "Use "+upper+".", "HTTP method %s must be uppercase", quote(m))
		default:
			r.report(codeMethod, path, "Use a method such as GET or POST. To match a gRPC method, list /pkg.Service/Method in paths.", "%s is not a valid HTTP method", quote(m))
		}
	}
}

func (r *documentChecker) checkBackends(at string, list []*ztv1.RouteBackend) {
	type target struct {
		service Ref
		port    string
	}
	seen := map[target]bool{}
	for i, b := range list {
		path := itemPath(at, i)
		ref, err := ParseRef(b.GetService(), r.namespace)
		switch {
		case err != nil && strings.Contains(b.GetService(), ":"):
			r.report(codeReference, path+".service", "Put the port's name in the port field.", "%v", err)
		case err != nil:
			r.report(codeReference, path+".service", "", "%v", err)
		case ref.Namespace != r.namespace:
			r.report(codeRouteBackend, path+".service", "Move the route to namespace "+ref.Namespace+".", "service %s must be in the same namespace as the route", ref)
		case seen[target{ref, b.GetPort()}]:
			r.report(codeRouteBackend, path+".service", "List the service once, and add up the weights.", "service %s is listed twice", ref)
		}
		seen[target{ref, b.GetPort()}] = true
		if b.GetPort() != "" && !isLabel(b.GetPort()) {
			r.report(codeReference, path+".port", hintOf(codeNoPort), "%s is not a valid port name", quote(b.GetPort()))
		}
	}
	if len(list) > 0 && !slices.ContainsFunc(list, func(b *ztv1.RouteBackend) bool { return BackendWeight(b) > 0 }) {
		r.report(codeRouteWeights, at, "", "every backend has the weight 0, so no backend can receive the requests")
	}
}

func (r *documentChecker) checkRedirect(path string, redirect *ztv1.RouteRedirect) {
	if redirect.GetHost() == "" && redirect.GetPath() == "" && !r.document.hasProblemNear(path) {
		r.report(codeRedirect, path, "Set host, path or both. The gateway already redirects HTTP to HTTPS.", "the redirect changes neither the host nor the path")
	}
	if _, _, ok := RedirectTarget(redirect); !ok && redirect.GetHost() != "" {
		r.report(codeRedirect, path+".host", "Use a lowercase DNS name, optionally with a port, and without a scheme or path.", "%s is not a valid host", quote(redirect.GetHost()))
	}
	if p := redirect.GetPath(); p != "" && (!isVisiblePath(p) || strings.HasPrefix(p, "//") || strings.ContainsAny(p, "?*\\\"<>^`{|}")) {
		r.report(codeRedirect, path+".path", "Use a literal path without a query, such as /docs/. The redirect keeps the request's query.", "%s is not a valid path", quote(p))
	}
	if status := redirect.GetStatus(); r.document.hasValueAt(path+".status") && !r.document.hasProblemNear(path+".status") && !slices.Contains([]uint32{301, 302, 303, 307, 308}, status) {
		r.report(codeRedirect, path+".status", "Use 301, 302, 303, 307 or 308.", "%d is not the status of a redirect", status)
	}
}

// checkRuleOrder reports rules that never match, because earlier rules match all of their requests. It compares a rule
// only with the earlier rules that have the same methods and headers or that have neither, which takes linear time.
func (r *documentChecker) checkRuleOrder(rules []*ztv1.RouteRule) {
	type match struct{ conditions, path string }
	first := map[match]int{}
	for i, rule := range rules {
		own := &ztv1.RouteRule{Methods: slices.Clone(rule.GetMethods()), Headers: rule.GetHeaders()}
		slices.Sort(own.Methods)
		conditions := string(marshal(own))
		earlier := func(path string) (int, bool) {
			for _, p := range coveringPaths(path) {
				for _, c := range []string{"", conditions} {
					if n, ok := first[match{c, p}]; ok {
						return n, true
					}
				}
			}
			return 0, false
		}
		covered, by := true, 0
		for _, p := range rulePaths(rule) {
			n, ok := earlier(p)
			covered, by = covered && ok, max(by, n)
		}
		if covered {
			r.report(codeRuleUnreachable, itemPath(rulesPath, i), "", "the rule never matches, because rule %d comes first and matches the same requests", by+1)
			continue
		}
		for _, p := range rulePaths(rule) {
			if _, ok := first[match{conditions, p}]; !ok {
				first[match{conditions, p}] = i
			}
		}
	}
}

// rulePaths returns the paths that a rule matches, with "*" in place of each "{name}".
func rulePaths(rule *ztv1.RouteRule) []string {
	if len(rule.GetPaths()) == 0 {
		return []string{"/**"}
	}
	out := make([]string, len(rule.GetPaths()))
	for i, p := range rule.GetPaths() {
		_, out[i] = pathClaims(p)
	}
	return out
}

// coveringPaths returns a path pattern together with the patterns that end in "**" at one of its segments.
func coveringPaths(path string) []string {
	out := []string{path, path + "/**"}
	for i := range len(path) {
		if path[i] == '/' {
			out = append(out, path[:i]+"/**")
		}
	}
	return out
}

// checkRedirectLoops reports redirects that lead a browser back to the same rule.
func (r *documentChecker) checkRedirectLoops(route *ztv1.EdgeRoute) {
	rules := route.GetRules()
	patterns := make([][]string, len(rules))
	for i, rule := range rules {
		patterns[i] = rulePaths(rule)
	}
	next := map[int]int{} // the rule that handles the target of each redirect within the route
	for i, rule := range rules {
		redirect := rule.GetRedirect()
		host, port, _ := RedirectTarget(redirect)
		if redirect == nil || IsPortalPath(redirect.GetPath()) || host != "" && (!slices.Contains(route.GetHosts(), host) || cmp.Or(port, DefaultListenerPort) != DefaultListenerPort) {
			continue
		}
		method := "GET"
		if keeps := redirect.GetStatus() >= 307; keeps && len(rule.GetMethods()) > 0 {
			method = rule.GetMethods()[0]
		}
		for j, other := range rules {
			samePath := j == i
			if redirect.GetPath() != "" {
				samePath = slices.ContainsFunc(patterns[j], func(p string) bool { return patternMatches(p, redirect.GetPath()) })
			}
			if samePath && (len(other.GetMethods()) == 0 || slices.Contains(other.GetMethods(), method)) && (j == i || len(other.GetHeaders()) == 0) {
				next[i] = j
				break
			}
		}
	}
	for i := range rules {
		at, ok := next[i]
		for steps := 0; ok && at != i && steps < len(rules); steps++ {
			at, ok = next[at]
		}
		if ok && at == i {
			r.report(codeRedirectLoop, itemPath(rulesPath, i)+".redirect", "", "the redirect leads back to the same rule, so clients would follow it forever")
		}
	}
}

// patternMatches reports whether a result of rulePaths matches a literal path.
func patternMatches(pattern, path string) bool {
	for {
		want, patternRest, morePattern := strings.Cut(pattern, "/")
		got, pathRest, morePath := strings.Cut(path, "/")
		switch {
		case want == "**":
			return true
		case want != got && (want != "*" || got == ""):
			return false
		case !morePattern || !morePath:
			return morePattern == morePath || patternRest == "**"
		}
		pattern, path = patternRest, pathRest
	}
}

// changedHeader is one header that a rule sets, adds or removes.
type changedHeader struct {
	path, name string
	value      *string // nil if the header is removed
}

func changedHeaders(path string, c *ztv1.HeaderChanges) []changedHeader {
	var out []changedHeader
	add := func(at string, values map[string]string) {
		for _, name := range sortedKeys(values) {
			value := values[name]
			out = append(out, changedHeader{keyPath(at, name), name, &value})
		}
	}
	add(path+".set", c.GetSet())
	add(path+".add", c.GetAdd())
	for i, name := range c.GetRemove() {
		out = append(out, changedHeader{itemPath(path+".remove", i), name, nil})
	}
	return out
}

// isLoginHeader reports whether a gateway relies on a header to identify a user or to detect a cross-site request.
func isLoginHeader(name string) bool {
	return slices.Contains([]string{"cookie", "set-cookie", "origin"}, name) || strings.HasPrefix(name, "sec-")
}

func (r *documentChecker) checkHeaderChanges(path string, c *ztv1.HeaderChanges) {
	seen := map[string]bool{}
	for _, h := range changedHeaders(path, c) {
		switch why := headerProblem(h.name, false); {
		case why != "":
			r.report(codeHeader, h.path, "", "%s %s", quote(h.name), why)
		case isLoginHeader(h.name):
			r.report(codeHeader, h.path, "", "%s cannot be changed, because logins and their protection against cross-site requests depend on it", quote(h.name))
		case seen[h.name]:
			r.report(codeHeader, h.path, "List the header in only one of set, add and remove.", "header %s is changed twice", quote(h.name))
		case h.value != nil && !isHeaderValue(*h.value):
			r.report(codeHeaderValue, h.path, "", "%s is not a valid header value", quote(*h.value))
		}
		seen[h.name] = true
	}
}

func (r *documentChecker) checkCORS(c *ztv1.CORS) {
	const path = "spec.cors"
	for i, origin := range c.GetOrigins() {
		switch at := itemPath(path+".origins", i); {
		case origin != "*":
			r.checkOrigin(at, origin)
		case c.GetCredentials():
			r.report(codeOrigin, at, "List each origin, or remove credentials.", "the origin \"*\" cannot be combined with credentials, because every site could then act as the user")
		case len(c.GetOrigins()) > 1:
			r.report(codeOrigin, at, "Remove either \"*\" or the other origins.", "the origin \"*\" cannot be combined with other origins")
		}
	}
	r.checkHTTPMethods(path+".methods", c.GetMethods())
	for at, list := range map[string][]string{path + ".headers": c.GetHeaders(), path + ".exposeHeaders": c.GetExposeHeaders()} {
		for i, name := range list {
			if !names.Header(name) {
				r.report(codeHeader, itemPath(at, i), "List each header by its lowercase name, such as content-type.", "%s is not a valid header name", quote(name))
			}
		}
	}
}

// checkOrigin reports a text that no browser would send in the Origin header.
func (r *documentChecker) checkOrigin(path, origin string) {
	u, err := parseURL(origin)
	if err != nil {
		r.report(codeOrigin, path, "", "%s is not a valid origin", quote(origin))
		return
	}
	want := u.Scheme + "://" + strings.TrimSuffix(u.Host, map[string]string{"http": ":80", "https": ":443"}[u.Scheme])
	if want != origin {
		r.report(codeOrigin, path, "Use "+quote(want)+".", "%s never matches, because browsers send an origin without a path or a default port", quote(origin))
	}
}
