package spec

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The limits on what the routes of one namespace can put on one gateway. All namespaces share the gateway's route
// tables, its memory, and the rate limits of its ACME account.
const (
	maxRouteEntries = 20_000   // combinations of a host and a path
	maxRouteBytes   = 16 << 20 // the settings of those combinations
	maxACMEHosts    = 256      // hosts that get their own certificate from a wildcard listener
)

// routeKind implements kindRules for EdgeRoute documents.
type routeKind struct{}

func (routeKind) validate(r *documentChecker, d *Document) { r.checkRoute(d.GetEdgeRoute()) }

func (routeKind) index(c *setChecker, d *Document) {
	for _, gateway := range routeGateways(d) {
		share := gatewayShare{gateway, d.Ref().Namespace}
		c.routes[share] = append(c.routes[share], d)
		for _, host := range d.GetEdgeRoute().GetHosts() {
			name := routeHostName(gateway, host)
			c.routeHosts[name] = append(c.routeHosts[name], d)
		}
	}
}

func (routeKind) check(c *setChecker, d *Document) { c.checkRoute(d, d.GetEdgeRoute()) }

func (routeKind) mentions(m *mentions, d *Document) {
	m.names(d.GetEdgeRoute().GetGateways())
	m.list = append(m.list, routeHostMentions(d)...)
	for _, rule := range d.GetEdgeRoute().GetRules() {
		for _, b := range rule.GetTo() {
			m.name(b.GetService())
		}
	}
}

// The dependents method returns the other routes for the same hosts. A route of the gateway's own namespace takes the host
// from them, and the requests that a route gives up can form a redirect loop among them.
func (routeKind) dependents(_ Key, before, after *Document) (out []Mention, _ []Key) {
	for _, d := range []*Document{before, after} {
		if d != nil {
			out = append(out, routeHostMentions(d)...)
		}
	}
	return out, nil
}

// The canonicalize method keeps the order of the rules, because the first matching rule handles a request.
func (routeKind) canonicalize(d *ztv1.Document) { sortBackends(d.GetEdgeRoute().GetRules()) }

func sortBackends(rules []*ztv1.RouteRule) {
	for _, rule := range rules {
		slices.SortStableFunc(rule.GetTo(), func(a, b *ztv1.RouteBackend) int {
			return cmp.Or(cmp.Compare(a.GetService(), b.GetService()), cmp.Compare(a.GetPort(), b.GetPort()), cmp.Compare(a.GetSubset(), b.GetSubset()),
				cmp.Compare(a.GetStatus(), b.GetStatus()))
		})
	}
}

func (routeKind) summary(d *Document, _ time.Time) string {
	route := d.GetEdgeRoute()
	var targets []string
	for _, rule := range route.GetRules() {
		for _, b := range rule.GetTo() {
			targets = append(targets, backendName(b))
		}
		if rule.GetRedirect() != nil {
			targets = append(targets, "(redirect)")
		} else if rule.GetAcmeThumbprint() != "" {
			targets = append(targets, "(ACME challenge)")
		}
	}
	return fmt.Sprintf("%s at %s -> %s", shortList(route.GetHosts()), shortList(route.GetGateways()), shortList(slices.Compact(slices.Sorted(slices.Values(targets)))))
}

// backendName returns a backend's service, or a text such as "(status 500)".
func backendName(b *ztv1.RouteBackend) string {
	if b.GetStatus() != 0 {
		return fmt.Sprintf("(status %d)", b.GetStatus())
	}
	return b.GetService()
}

func (routeKind) trustChanges(before, after *Document) []string {
	return changedFields(before.GetEdgeRoute(), after.GetEdgeRoute(), "apiHosts", "cors", "gateways", "hosts", "rules", "schemes")
}

// routeGateways returns the valid references in a route's gateways, sorted and without duplicates.
func routeGateways(d *Document) []Ref {
	var out []Ref
	for _, s := range d.GetEdgeRoute().GetGateways() {
		if ref, err := ParseRef(s, d.Ref().Namespace); err == nil {
			out = append(out, ref)
		}
	}
	slices.SortFunc(out, Ref.Compare)
	return slices.Compact(out)
}

func routeHostName(gateway Ref, host string) string { return gateway.String() + "/" + host }

func routeHostMentions(d *Document) []Mention {
	var out []Mention
	for _, gateway := range routeGateways(d) {
		for _, host := range d.GetEdgeRoute().GetHosts() {
			out = append(out, Mention{MentionRouteHost, routeHostName(gateway, host)})
		}
	}
	return out
}

func (r *documentChecker) checkRoute(route *ztv1.EdgeRoute) {
	r.checkGatewayRefs("spec.gateways", route.GetGateways())
	for i, host := range route.GetHosts() {
		if path := itemPath("spec.hosts", i); r.checkHostOrWildcard(path, host) && slices.Contains(route.GetHosts()[:i], host) {
			r.report(codeRouteHostTwice, path, "Remove one of the entries.", "host %s is listed twice", host)
		}
	}
	for i, host := range route.GetApiHosts() {
		r.checkPublicHost(itemPath("spec.apiHosts", i), host, false)
	}
	r.rejectZero("spec.requestsPerMinute", route.GetRequestsPerMinute())
	r.rejectZero("spec.maxBodyBytes", route.GetMaxBodyBytes())
	for i, rule := range route.GetRules() {
		r.checkRouteRule(itemPath(rulesPath, i), rule)
	}
	if r.comparesRules() {
		r.checkRuleOrder(route.GetRules())
		r.checkRedirectLoops(route)
	}
	if cors := route.GetCors(); cors != nil {
		r.checkCORS(cors)
	}
}

// comparesRules reports whether to look for unreachable rules and redirect loops. An invalid field would look like a field
// that matches everything, and the Gateway API allows both mistakes.
func (r *documentChecker) comparesRules() bool {
	return len(r.problems) == 0 && !r.document.hasProblemNear(rulesPath) && !r.document.IsDerived()
}

func (c *setChecker) checkRoute(d *Document, route *ztv1.EdgeRoute) {
	for i, s := range route.GetGateways() {
		path := itemPath("spec.gateways", i)
		if gateway, listeners, ok := c.findIngress(d, path, s); ok {
			c.checkRouteHosts(d, gateway, listeners)
			c.checkGatewayShare(d, path, gatewayShare{gateway, d.Ref().Namespace}, listeners)
		}
	}
	for i, rule := range route.GetRules() {
		path := itemPath(rulesPath, i)
		for j, b := range rule.GetTo() {
			if service, port := c.checkBackend(d, itemPath(path+".to", j), b); port != nil {
				c.checkRetriedPort(d, path, rule, service, port)
			}
		}
		for _, name := range sortedKeys(rule.GetHeaders()) {
			c.rejectForwarded(d, keyPath(path+".headers", name), name)
		}
		for _, h := range changedHeaders(path+".requestHeaders", rule.GetRequestHeaders()) {
			c.rejectForwarded(d, h.path, h.name)
		}
	}
}

// rejectForwarded reports a header in which an identity provider forwards a claim.
func (c *setChecker) rejectForwarded(d *Document, path, header string) {
	if p := c.forwarded[header]; p != nil {
		c.report(d, codeForwardedHeader, path, "", "header %s is reserved for a verified claim that %s forwards", quote(header), p.Key())
	}
}

// checkRouteHosts reports the hosts that a route cannot have on a gateway.
func (c *setChecker) checkRouteHosts(d *Document, gateway Ref, listeners Listeners) {
	for i, host := range d.GetEdgeRoute().GetHosts() {
		if path := itemPath("spec.hosts", i); c.checkListenersOf(d, path, host, gateway, listeners) {
			if holder := c.holderOf(d, gateway, host, listeners); holder != nil {
				c.report(d, codeRouteHostTwice, path, "", "host %s of EdgeGateway %s is already used by %s", quote(host), gateway, holder.Key())
			}
		}
	}
}

// holderOf returns a route of another namespace that takes precedence over d for a host, or nil. The gateway's own namespace always
// takes precedence, so that no other namespace can keep a host from the gateway's owners.
func (c *setChecker) holderOf(d *Document, gateway Ref, host string, listeners Listeners) (holder *Document) {
	owns := func(route *Document) bool { return route.Ref().Namespace == gateway.Namespace }
	for _, other := range c.routeHosts[routeHostName(gateway, host)] {
		if other.Ref().Namespace == d.Ref().Namespace || !compete(listeners, d, other, host) {
			continue
		}
		yields := owns(other)
		if owns(other) == owns(d) {
			change, _ := c.resolveClash(d, other)
			yields = change == d
		}
		if yields && (holder == nil || other.Key().Compare(holder.Key()) < 0) {
			holder = other
		}
	}
	return holder
}

// mayRouteTo reports whether a route may have a service as a backend. Another namespace must consent with a
// ReferenceGrant, which the translator of the Gateway API checks.
func (d *Document) mayRouteTo(service Ref) bool {
	return service.Namespace == d.Ref().Namespace || d.IsDerived() && d.GetEdgeRoute() != nil
}

// checkBackend returns the service and the port that a backend selects. The port is nil if there is none.
func (c *setChecker) checkBackend(d *Document, path string, b *ztv1.RouteBackend) (Ref, *ztv1.Port) {
	ref, err := ParseRef(b.GetService(), d.Ref().Namespace)
	if err != nil || !d.mayRouteTo(ref) {
		return ref, nil
	}
	s, known := c.findService(d, path+".service", ref)
	if !known {
		return ref, nil
	}
	const useTunnel = "A TCP port needs no route. Add a Grant with from.gateways, and connect with `ztctl connect`."
	usable := slices.DeleteFunc(slices.Clone(s.ports), func(p *ztv1.Port) bool { return p.GetProtocol() == "tcp" })
	switch p := s.port(b.GetPort()); {
	case b.GetSubset() != "" && s.external:
		c.report(d, codeSubset, path+".subset", "Remove the field.", "%s is an external service, which has no instances to select", ref)
	case b.GetPort() != "" && p == nil:
		c.report(d, codeNoPort, path+".port", portHint(b.GetPort(), s.ports), "service %s has no port %s", ref, quote(b.GetPort()))
	case p.GetProtocol() == "tcp":
		c.report(d, codeRouteBackend, path+".port", useTunnel, "port %s of %s is a TCP port, which cannot receive requests", p.GetName(), ref)
	case len(usable) == 0:
		c.report(d, codeRouteBackend, path+".service", useTunnel, "service %s has only TCP ports, which cannot receive requests", ref)
	case p == nil && len(usable) > 1:
		c.report(d, codeRouteBackend, path+".port", "Set port to one of these names.",
			"a port must be specified, because service %s has several ports: %s", ref, strings.Join(portNames(usable), ", "))
	default:
		for _, gateway := range routeGateways(d) {
			c.checkDestination(d, path+".service", gateway, ref)
		}
		return ref, cmp.Or(p, usable[0])
	}
	return ref, nil
}

// gatewayShare identifies the routes of one namespace on one gateway.
type gatewayShare struct {
	gateway   Ref
	namespace string
}

// checkGatewayShare reports a namespace whose routes conflict with each other or exceed a limit on a gateway.
func (c *setChecker) checkGatewayShare(d *Document, path string, share gatewayShare, listeners Listeners) {
	shared := c.sharedHostsOf(share)
	for _, p := range shared.problems[d] {
		c.add(d, p)
	}
	excess, known := c.routeExcess[share]
	if !known {
		excess = cmp.Or(shared.excess, excessOf(c.routes[share], listeners, shared), excessOfSubsets(c.routes[share]))
		c.routeExcess[share] = excess
	}
	if excess != "" {
		c.report(d, codeRouteLimit, path, "", "on EdgeGateway %s, the routes of namespace %s have %s", share.gateway, share.namespace, excess)
	}
}

// excessOf describes the first limit that a namespace's routes exceed, or returns "".
func excessOf(routes []*Document, listeners Listeners, shared *sharedHosts) string {
	entries, bytes, certificates := shared.entries, shared.bytes, map[string]bool{}
	for _, d := range routes {
		route := d.GetEdgeRoute()
		hosts, cors := len(route.GetHosts())*schemeCount(route), proto.Size(route.GetCors())
		for _, rule := range route.GetRules() {
			n := hosts * max(1, len(rule.GetPaths()))
			copies := ruleCopies(rule) // each backend has its own copy of the rule
			entries, bytes = entries+n, bytes+copies*(n*(proto.Size(rule)+cors)+expressionBytes(rule))
		}
		for _, host := range route.GetHosts() {
			if OrdersCertificates(listeners.For(host)) && !hostpattern.Is(host) && RouteHasScheme(route, false) {
				certificates[host] = true
			}
		}
	}
	switch {
	case entries > maxRouteEntries:
		return fmt.Sprintf("%d combinations of a host and a path; the limit is %d", entries, maxRouteEntries)
	case bytes > maxRouteBytes:
		return fmt.Sprintf("%d bytes of settings, counted once for each host, path and backend; the limit is %d MiB", bytes, maxRouteBytes>>20)
	case wildcardCount(routes) > maxRouteWildcards:
		return fmt.Sprintf("%d different wildcards among their hosts; the limit is %d", wildcardCount(routes), maxRouteWildcards)
	case len(certificates) > maxACMEHosts:
		return fmt.Sprintf("%d hosts that need their own ACME certificate; the limit is %d", len(certificates), maxACMEHosts)
	}
	return ""
}

// expressionBytes estimates the size of the regular expressions that a gateway needs for a rule.
func expressionBytes(rule *ztv1.RouteRule) (n int) {
	const perCharacter = 14 // the expression for one character, which also matches its other spellings
	for _, p := range rule.GetPaths() {
		n += perCharacter * len(p)
	}
	for _, h := range changedHeaders("", rule.GetRequestHeaders()) {
		separators := headerSeparators(h.name)
		n += separators * (len(h.name) + perCharacter*separators)
	}
	return n + rewriteBytes(rule)
}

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

// RedirectTarget returns the host name and the port of a redirect, and reports whether it has a valid host. The port is 0
// if the redirect names none.
func RedirectTarget(r *ztv1.RouteRedirect) (host string, port uint32, ok bool) {
	host, text, hasPort := strings.Cut(r.GetHost(), ":")
	n, err := strconv.ParseUint(text, 10, 16)
	return host, cmp.Or(uint32(n), r.GetPort()), isExternalHost(host) && (!hasPort || err == nil && n > 0 && text[0] != '0')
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
	r.checkQueryMatches(path+".query", rule.GetQuery())
	r.checkPathChanges(path, rule)
	if rule.GetAcmeThumbprint() != "" {
		r.checkChallenge(path, rule)
	} else if !r.document.hasProblemNear(path+".to") && !r.document.hasProblemNear(path+".redirect") {
		r.requireOne(codeRuleOne, path, false, field{"to", len(rule.GetTo()) > 0}, field{"redirect", rule.GetRedirect() != nil})
	}
	r.checkBackends(path+".to", rule.GetTo(), "")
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
	r.checkTimeoutAndRetry(path, rule)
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

// checkBackends checks the backends of a rule. The last parameter is the hint for a backend in another namespace, or "" to
// suggest moving the route there.
func (r *documentChecker) checkBackends(at string, list []*ztv1.RouteBackend, elsewhere string) {
	type target struct {
		service      Ref
		port, subset string
	}
	seen := map[target]bool{}
	for i, b := range list {
		path := itemPath(at, i)
		if b.GetStatus() != 0 || r.document.hasValueAt(path+".status") {
			r.checkStatusBackend(path, b)
			continue
		}
		ref, err := ParseRef(b.GetService(), r.namespace)
		switch {
		case b.GetService() == "":
			if !r.document.hasProblemNear(path + ".service") {
				r.report(codeMissing, path+".service", "Name a service, or set status to respond without one.", "service is required")
			}
		case err != nil && strings.Contains(b.GetService(), ":"):
			r.report(codeReference, path+".service", "Put the port's name in the port field.", "%v", err)
		case err != nil:
			r.report(codeReference, path+".service", "", "%v", err)
		case !r.document.mayRouteTo(ref):
			r.report(codeRouteBackend, path+".service", cmp.Or(elsewhere, "Move the route to namespace "+ref.Namespace+"."), "service %s must be in the same namespace as the route", ref)
		case seen[target{ref, b.GetPort(), b.GetSubset()}]:
			r.report(codeRouteBackend, path+".service", "List the service once, and add up the weights.", "service %s is listed twice", ref)
		}
		seen[target{ref, b.GetPort(), b.GetSubset()}] = true
		r.checkSubsetName(path+".subset", b.GetSubset())
		if b.GetPort() != "" && !isLabel(b.GetPort()) {
			r.report(codeReference, path+".port", hintOf(codeNoPort), "%s is not a valid port name", quote(b.GetPort()))
		}
	}
	if len(list) > 0 && !slices.ContainsFunc(list, func(b *ztv1.RouteBackend) bool { return BackendWeight(b) > 0 }) {
		r.report(codeRouteWeights, at, "", "every backend has the weight 0, so no backend can receive the requests")
	}
}

// checkStatusBackend checks a backend whose requests the proxy answers itself.
func (r *documentChecker) checkStatusBackend(path string, b *ztv1.RouteBackend) {
	if !slices.Contains([]uint32{404, 500, 503}, b.GetStatus()) && !r.document.hasProblemNear(path+".status") {
		r.report(codeBadValue, path+".status", "Use 404, 500 or 503.", "a backend cannot have the status %d", b.GetStatus())
	}
	for _, f := range []field{{"service", b.GetService() != ""}, {"port", b.GetPort() != ""}, {"subset", b.GetSubset() != ""}} {
		if f.set {
			r.report(codeRouteBackend, path+"."+f.name, "List the status as a separate backend.", "%s cannot be combined with status", f.name)
		}
	}
}

func (r *documentChecker) checkRedirect(path string, redirect *ztv1.RouteRedirect) {
	if redirect.GetHost() == "" && redirect.GetPort() == 0 && redirectedPath(redirect) == "" && !r.document.hasProblemNear(path) && !r.document.IsDerived() {
		r.checkSchemeChange(path, redirect)
	}
	r.rejectZero(path+".port", redirect.GetPort())
	if redirect.GetPort() != 0 && strings.Contains(redirect.GetHost(), ":") {
		r.report(codeRedirect, path+".port", "Remove one of the two ports.", "port cannot be combined with a port in host")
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
// only with the earlier rules that have the same methods, headers and query or that have none, which takes linear time.
func (r *documentChecker) checkRuleOrder(rules []*ztv1.RouteRule) {
	type match struct{ conditions, path string }
	first := map[match]int{}
	for i, rule := range rules {
		own := &ztv1.RouteRule{Methods: slices.Clone(rule.GetMethods()), Headers: rule.GetHeaders(), Query: rule.GetQuery()}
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
		if redirect == nil || IsPortalPath(redirect.GetPath()) || leavesRoute(route, redirect) {
			continue
		}
		method := "GET"
		if keeps := redirect.GetStatus() >= 307; keeps && len(rule.GetMethods()) > 0 {
			method = rule.GetMethods()[0]
		}
		for j, other := range rules {
			samePath := j == i
			if target := redirectedPath(redirect); target != "" {
				samePath = slices.ContainsFunc(patterns[j], func(p string) bool { return patternMatches(p, target) }) && keepsQueryMatch(rule, other)
			}
			if samePath && (len(other.GetMethods()) == 0 || slices.Contains(other.GetMethods(), method)) && (j == i || len(other.GetHeaders()) == 0) {
				if staysTypical(rule, other) {
					next[i] = j
				}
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
