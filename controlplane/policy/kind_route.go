package policy

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/net/http01"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Site is an EdgeRoute as one gateway serves it.
type Site struct {
	Route             spec.Ref
	Hosts             []PublicHost // sorted
	Rules             []RouteRule  // the first matching rule handles a request
	RequestsPerMinute uint32       // 0 means no limit
	CORS              *CORS
	// APIHosts has the other hosts that a login covers, for each of the Hosts that has any.
	APIHosts map[string][]string
	// Forwarded has the claims of a login that the backends receive, as sorted results of logintoken.ListKey.
	Forwarded []string
	// Routes is set only in Ingress.Shared. It has the routes that share the hosts, sorted. Route is the first of them.
	Routes []SiteRoute
}

// RouteRule handles the requests that match it. It has either a Redirect, or at least one of Backends and Statuses.
type RouteRule struct {
	Paths    []Path   // sorted; nil matches all
	Methods  []string // sorted; nil matches all
	Headers  []HeaderValues
	Query    []HeaderValues // the query parameters, sorted by name
	Backends []RouteBackend // sorted
	Idle     []RouteBackend // an EdgeRoute's backends with the weight 0, if the route has subsets or the rule has retries
	Redirect *Redirect
	Rewrite  *Rewrite // with a Redirect, it changes the path of the new URL
	// Statuses maps the status code of each direct response to its weight, which is positive.
	Statuses map[uint32]uint32
	// Challenge is the response to an ACME challenge. The rule's only status is then 200.
	Challenge string

	Timeout time.Duration // 0 selects the port's timeout
	Retry   *Retry        // nil selects the default retry

	RequestHeaders, ResponseHeaders HeaderChanges
	RequestsPerMinute               uint32 // 0 selects the Site's limit
	MaxBodyBytes                    uint32 // includes the route's default; 0 means no limit

	Merged *MergedRule // set only on a host that several routes share
}

// RouteBackend is the port of a service that receives a share of a rule's requests.
type RouteBackend struct {
	Service   spec.Ref
	Port      string // missingPort if the service has no port that fits
	Weight    uint32 // positive
	Anonymous bool   // a grant may allow a request without a user
	Subset    string // empty selects the instances outside the route's subsets
	Without   string // if Subset is empty, the route's subsets; sorted and separated by commas
}

// Rewrite changes the path of a request. Exactly one of Path and Prefix is set.
type Rewrite struct {
	Path   string   // replaces the whole path
	Prefix string   // replaces the element of From with which the path starts
	From   []string // the rule's paths without their "/**"; none is below another
}

// missingPort is the port of a backend that cannot receive requests. The backend stays in its rule, so that its requests
// are denied instead of going to a later rule or to another backend.
const missingPort = "missing"

// Redirect is a redirect to another URL.
type Redirect struct {
	Plain  bool   // the URL has the scheme http instead of https
	Host   string // empty keeps the host, and also the port unless Port is set or the scheme changes
	Port   uint32 // 0 means the default port
	Path   string // empty keeps the path
	Status uint32
	// MatchesCleanPath makes the rule ignore repeated slashes and ";" parameters in a request's path. Letter case and a
	// final slash still count, because many redirects exist only to correct them.
	MatchesCleanPath bool
}

// HeaderChanges lists changes to headers, by lowercase name.
type HeaderChanges struct {
	Set, Add map[string]string
	Remove   []string // sorted
}

// CORS is the cross-origin policy of a route, with all defaults applied. The lists are sorted.
type CORS struct {
	Origins       []string
	Methods       []string
	Headers       []string
	ExposeHeaders []string
	Credentials   bool
	MaxAge        time.Duration
}

// route is a parsed EdgeRoute document.
type route struct {
	ref               spec.Ref
	gateways          []spec.Ref       // sorted
	hosts             []string         // sorted
	https, plain      bool             // the schemes
	services          []spec.Ref       // the backends of all rules, even with the weight 0; sorted
	rules             []RouteRule      // with the ports as they were written
	idle              [][]RouteBackend // the backends with the weight 0, for each rule
	ruleNames         []string         // nil in a merged route
	requestsPerMinute uint32
	cors              *CORS
	apiHosts          []string          // sorted
	derived           *ztv1.DerivedFrom // nil unless the route comes from the Gateway API
	members           []*route          // set only in a merged route; see route_shared.go
}

// servicePort names one port of a workload or a Service.
type servicePort struct {
	service spec.Ref
	port    string
}

func (p servicePort) String() string { return p.service.String() + ":" + p.port }

func newRoute(doc *spec.Document) *route {
	ref, d := doc.Ref(), doc.GetEdgeRoute()
	r := &route{
		ref: ref, gateways: references(d.GetGateways(), ref.Namespace), hosts: sortedSet(d.GetHosts()),
		requestsPerMinute: d.GetRequestsPerMinute(), cors: newCORS(d.GetCors()), apiHosts: sortedSet(d.GetApiHosts()),
		https: spec.RouteHasScheme(d, false), plain: spec.RouteHasScheme(d, true), derived: doc.GetMetadata().GetDerivedFrom(),
	}
	for _, written := range d.GetRules() {
		rule := newRouteRule(ref.Namespace, doc.IsDerived(), written)
		if (rule.Backends == nil && rule.Statuses == nil) == (rule.Redirect == nil) {
			break // the rule is invalid, and later rules must not receive its requests
		}
		r.ruleNames = append(r.ruleNames, written.GetName())
		rule.MaxBodyBytes = cmp.Or(rule.MaxBodyBytes, d.GetMaxBodyBytes())
		r.rules, r.idle = append(r.rules, rule), append(r.idle, newBackends(ref.Namespace, doc.IsDerived(), written, true))
		for _, b := range r.listedBackends(len(r.rules) - 1) {
			r.services = append(r.services, b.Service)
		}
	}
	r.services = sortedRefs(r.services)
	r.selectInstances()
	r.widenRedirects()
	return r
}

// widenRedirects sets MatchesCleanPath, except where a rule would then capture the target of a redirect such as /a;v=2,
// which could make a loop.
func (r *route) widenRedirects() {
	var targets []string
	for _, rule := range r.rules {
		if rule.Redirect != nil {
			if path, _, _ := readPath(rule.Redirect.Path); cleanPath(path) != path {
				targets = append(targets, cleanPath(path))
			}
		}
	}
	for _, rule := range r.rules {
		if rule.Redirect != nil && rule.Paths != nil {
			rule.Redirect.MatchesCleanPath = !slices.ContainsFunc(targets, rule.matchesPath)
		}
	}
}

func newRouteRule(namespace string, anyNamespace bool, d *ztv1.RouteRule) RouteRule {
	rule := RouteRule{
		Paths: newPaths(d.GetPaths()), Methods: sortedSet(d.GetMethods()), Headers: headerValues(d.GetHeaders()),
		RequestHeaders: newHeaderChanges(d.GetRequestHeaders()), ResponseHeaders: newHeaderChanges(d.GetResponseHeaders()),
		RequestsPerMinute: d.GetRequestsPerMinute(), MaxBodyBytes: d.GetMaxBodyBytes(), Backends: newBackends(namespace, anyNamespace, d, false),
		Query: headerValues(d.GetQuery()), Timeout: d.GetTimeout().AsDuration(), Retry: newRetry(d.GetRetry()), Statuses: newStatuses(d),
	}
	rule.Rewrite = newRewrite(d, rule.Paths)
	if rule.Challenge = http01.Response(d.GetPaths(), d.GetAcmeThumbprint()); rule.Challenge != "" {
		rule.Statuses = map[uint32]uint32{200: 1}
	}
	if to := d.GetRedirect(); to != nil {
		host, port, _ := spec.RedirectTarget(to)
		rule.Redirect = &Redirect{Host: host, Port: port, Path: to.GetPath(), Status: cmp.Or(to.GetStatus(), spec.DefaultRedirectStatus)}
		rule.Redirect.Plain = spec.IsPlainRedirect(to)
	}
	return rule
}

// newBackends returns either the backends of a rule that have the weight 0, or the others.
func newBackends(namespace string, anyNamespace bool, d *ztv1.RouteRule, idle bool) (out []RouteBackend) {
	for _, b := range d.GetTo() {
		if ref, err := spec.ParseRef(b.GetService(), namespace); err == nil && (anyNamespace || ref.Namespace == namespace) && (spec.BackendWeight(b) == 0) == idle {
			out = append(out, RouteBackend{Service: ref, Port: b.GetPort(), Weight: spec.BackendWeight(b), Subset: b.GetSubset()})
		}
	}
	return out
}

// listedBackends returns the backends of a rule, including those with the weight 0.
func (r *route) listedBackends(rule int) []RouteBackend {
	return slices.Concat(r.rules[rule].Backends, r.idle[rule])
}

// workloadsOf returns the ports of the workloads that receive a backend's requests, or nil if there are none.
func (ix *Index) workloadsOf(b RouteBackend) (out []servicePort) {
	if name, ok := ix.backendPort(b); ok {
		for _, member := range ix.Resolve(b.Service) {
			out = append(out, servicePort{member, name})
		}
	}
	return out
}

func newHeaderChanges(d *ztv1.HeaderChanges) HeaderChanges {
	return HeaderChanges{Set: maps.Clone(d.GetSet()), Add: maps.Clone(d.GetAdd()), Remove: sortedSet(d.GetRemove())}
}

func newCORS(d *ztv1.CORS) *CORS {
	if d == nil {
		return nil
	}
	c := &CORS{
		Origins: sortedSet(d.GetOrigins()), Methods: sortedSet(d.GetMethods()), Headers: sortedSet(d.GetHeaders()),
		ExposeHeaders: sortedSet(d.GetExposeHeaders()), Credentials: d.GetCredentials(), MaxAge: cmp.Or(d.GetMaxAge().AsDuration(), defaultPreflightAge),
	}
	if c.Methods == nil {
		c.Methods = []string{"DELETE", "GET", "HEAD", "PATCH", "POST", "PUT"}
	}
	if c.Headers == nil {
		c.Headers = []string{"authorization", "content-type"}
	}
	return c
}

func (c *change) addRoute(d *spec.Document) { c.insertRoute(newRoute(d)) }

func (c *change) insertRoute(r *route) {
	c.routes.Insert(key(r.ref), r)
	for _, g := range r.gateways {
		c.routesByGateway.Insert(pairKey(key(g), r.ref), r)
		for _, host := range r.hosts {
			c.routesByHost.Insert(pairKey(hostKey(g, host), r.ref), r)
		}
	}
	for _, s := range r.services {
		c.routesByService.Insert(pairKey(key(s), r.ref), r)
	}
}

func (c *change) removeRoute(ref spec.Ref) {
	r, ok := c.routes.Delete(key(ref))
	if !ok {
		return
	}
	for _, g := range r.gateways {
		c.routesByGateway.Delete(pairKey(key(g), ref))
		for _, host := range r.hosts {
			c.routesByHost.Delete(pairKey(hostKey(g, host), ref))
		}
	}
	for _, s := range r.services {
		c.routesByService.Delete(pairKey(key(s), ref))
	}
}

// hostKey returns the key prefix of the routes for a gateway's host in Index.routesByHost.
func hostKey(gateway spec.Ref, host string) []byte { return append(key(gateway), host+"\x00"...) }

// The route method adds the gateways of a changed EdgeRoute, and the workloads that may gain or lose one of its hosts.
func (d *delta) route(ref spec.Ref) {
	affected := map[*route]bool{}
	for _, side := range d.sides() {
		r, ok := side.routes.Get(key(ref))
		if !ok {
			continue
		}
		for _, g := range r.gateways {
			d.callees[g] = true
			for _, host := range r.hosts {
				walk(side.routesByHost, hostKey(g, host), func(other *route) bool {
					affected[other] = true
					return true
				})
			}
		}
	}
	for r := range affected {
		for _, s := range r.services {
			for _, member := range slices.Concat(d.old.Resolve(s), d.now.Resolve(s)) {
				d.callees[member] = true
			}
		}
	}
}

// claimants returns the routes with an entry that have the strongest claim to a host of a gateway, under either scheme. The
// routes of the gateway's own namespace take precedence, and a route that the host's listener does not admit has no claim.
func (ix *Index) claimants(g *Gateway, entry, host string) []*route {
	var own, others []*route
	claimsHTTPS, claimsPlain := g.claimTest(entry, host, false), g.claimTest(entry, host, true)
	walk(ix.routesByHost, hostKey(g.Ref, entry), func(r *route) bool {
		switch {
		case !claimsHTTPS(r) && !claimsPlain(r):
		case r.ref.Namespace == g.Ref.Namespace:
			own = append(own, r)
		default:
			others = append(others, r)
		}
		return true
	})
	if own != nil {
		return own
	}
	return others
}

// routeOf returns the route that serves a host of a gateway, or nil. That is a merged route if several routes share the
// host. Two namespaces can have equal claims after a listener admits a namespace again. Neither of them then gets the host,
// because either could be the wrong recipient.
func (ix *Index) routeOf(g *Gateway, host string) *route {
	r, _ := ix.resolveHost(g, host)
	return r
}

// servedHosts returns the hosts that a gateway serves with a route, sorted.
func (ix *Index) servedHosts(g *Gateway, r *route) []string {
	var out []string
	for _, host := range ix.regionsOf(g, r) {
		if ix.routeOf(g, host).includes(r) {
			out = append(out, host)
		}
	}
	return out
}

// backendPort returns the name of the port that a backend selects, or false if that port cannot receive requests.
func (ix *Index) backendPort(b RouteBackend) (name string, ok bool) {
	if s, external := ix.externalService(b.Service); external && s.external.Protocol != TCP {
		return spec.ExternalPort, b.Port == "" || b.Port == spec.ExternalPort
	}
	n := 0
	for _, p := range ix.portsBy(b.Service) {
		if p.Protocol != TCP && (b.Port == "" || b.Port == p.Name) {
			name, n = p.Name, n+1
		}
	}
	return name, n == 1
}

// backendPorts returns the distinct ports that a route leads to.
func (ix *Index) backendPorts(r *route) []servicePort {
	var out []servicePort
	seen := map[servicePort]bool{}
	for i := range r.rules {
		for _, b := range r.rules[i].Backends {
			if written := (servicePort{b.Service, b.Port}); !seen[written] {
				seen[written] = true
				if name, ok := ix.backendPort(b); ok {
					out = append(out, servicePort{b.Service, name})
				}
			}
		}
	}
	return out
}

// idlePorts returns the ports that a route names with the weight 0.
func (ix *Index) idlePorts(r *route) (out []servicePort) {
	for _, b := range slices.Concat(r.idle...) {
		if name, ok := ix.backendPort(b); ok {
			out = append(out, servicePort{b.Service, name})
		}
	}
	return out
}

// resolveRule returns a rule with the ports of its backends filled in.
func (ix *Index) resolveRule(rule RouteRule, anonymous func(servicePort) bool) RouteRule {
	written := rule.Backends
	rule.Backends, rule.Idle = nil, ix.resolveIdle(rule.Idle)
	for _, b := range written {
		name, ok := ix.backendPort(b)
		if !ok {
			for name = missingPort; portOf(ix.portsBy(b.Service), name) != nil; {
				name += "x"
			}
		}
		b.Port, b.Anonymous = name, ok && anonymous(servicePort{b.Service, name})
		if i := slices.IndexFunc(rule.Backends, func(o RouteBackend) bool { return o.Service == b.Service && o.Port == b.Port && o.Subset == b.Subset }); i >= 0 {
			rule.Backends[i].Weight += b.Weight
		} else {
			rule.Backends = append(rule.Backends, b)
		}
	}
	slices.SortFunc(rule.Backends, func(a, b RouteBackend) int {
		return cmp.Or(a.Service.Compare(b.Service), cmp.Compare(a.Port, b.Port), cmp.Compare(a.Subset, b.Subset))
	})
	return rule
}

// site returns a route as a gateway serves it. The result has no hosts if the gateway does not serve the route.
func (ix *Index) site(g *Gateway, r *route, anonymous map[servicePort]bool) Site {
	s := Site{Route: r.ref, RequestsPerMinute: r.requestsPerMinute, CORS: r.cors}
	if r.rules == nil {
		return s
	}
	s.Hosts = ix.publicHostsOf(g, r)
	for _, rule := range r.rules {
		s.Rules = append(s.Rules, ix.resolveRule(rule, func(p servicePort) bool { return anonymous[p] }))
	}
	return s
}

// Routed is the rule of an EdgeRoute that handles a request.
type Routed struct {
	Route spec.Ref
	Index int // the position of the rule in the route, starting at 0
	RouteRule
}

// Route returns the rule with which a gateway handles a request. It uses the request's Authority, Method, Path, Headers
// and PlainHTTP. If no rule handles the request, the error explains why. A route allows nothing, so call Decide for each
// backend.
func (ix *Index) Route(gateway spec.Ref, r Request) (Routed, error) {
	host, _ := hostAndPort(r.Authority)
	g, ok := ix.Gateway(gateway)
	if !ok {
		return Routed{}, fmt.Errorf("EdgeGateway %s does not exist", gateway)
	}
	g = g.WithScheme(r.PlainHTTP)
	served := ix.routeOf(g, host)
	path, valid := served.readPath(r.Path)
	switch {
	case g.listeners.For(host) == nil || hostpattern.Is(host):
		return Routed{}, fmt.Errorf("no %s of EdgeGateway %s matches the host %q", spec.ListenerNoun(g.plain), gateway, host)
	case !valid:
		return Routed{}, fmt.Errorf("the path %q is rejected because an application could interpret it as a different path", r.Path)
	case spec.IsPortalPath(path) && g.plain:
		return Routed{}, fmt.Errorf("the gateway serves the path %s only over HTTPS", path)
	case spec.IsPortalPath(path):
		return Routed{}, fmt.Errorf("the gateway serves the path %s itself", path)
	case served == nil:
		return Routed{}, fmt.Errorf("no EdgeRoute serves the host %s on EdgeGateway %s", g.address(host), gateway)
	}
	for i, rule := range served.rules {
		if rule.matches(&r, path) {
			if rule.answersPreflights() {
				break
			}
			written, position := served.origin(i)
			anonymous := func(p servicePort) bool {
				return ix.reaches(gateway, p) && allowsAnonymous(ix.rulesThrough(gateway, p.service, p.port))
			}
			return Routed{written.ref, position, ix.resolveRule(rule, anonymous)}, nil
		}
	}
	return Routed{}, fmt.Errorf("no rule of %s matches %s %s", served.name(), r.Method, path)
}

func (rule *RouteRule) matches(r *Request, path string) bool {
	if !rule.Merged.matches(r, path) {
		return false
	}
	if rule.matchesCleanPath() {
		path = cleanPath(path)
	}
	return (rule.Methods == nil || slices.Contains(rule.Methods, r.Method)) && rule.matchesPath(path) &&
		!slices.ContainsFunc(rule.Headers, func(want HeaderValues) bool { return !r.hasHeaderLine(want) }) &&
		!slices.ContainsFunc(rule.Query, func(want HeaderValues) bool { return !r.hasParameter(want) })
}

func (rule *RouteRule) matchesCleanPath() bool {
	return rule.Redirect != nil && rule.Redirect.MatchesCleanPath
}

func (rule *RouteRule) matchesPath(path string) bool {
	return slices.ContainsFunc(anyPath(rule.Paths), func(p Path) bool { return p.Matches(path) })
}

// hasHeaderLine reports whether any occurrence of a header equals one of the listed values. Envoy's router matches
// each occurrence separately, whereas grant conditions match the comma-separated list of all occurrences.
func (r *Request) hasHeaderLine(want HeaderValues) bool {
	_, present := r.header(want.Name) // false if the Connection header lists the name
	return present && slices.ContainsFunc(r.Headers, func(h Header) bool {
		return h.Name == want.Name && slices.Contains(want.Values, h.Value)
	})
}

// reaches reports whether a port is among a gateway's destinations.
func (ix *Index) reaches(gateway spec.Ref, p servicePort) bool {
	return slices.ContainsFunc(ix.destinationsOf(edge{ix.principalOf(gateway), p.service}), func(d Destination) bool { return d.Port.Name == p.port })
}

// reachesOnlyMembers reports whether a gateway's grants name members of a Service, but not the Service. The gateway then has
// no destination for the Service, and denies the requests that those members would allow.
func (ix *Index) reachesOnlyMembers(gateway spec.Ref, p servicePort) bool {
	s, ok := ix.serviceOf(p.service)
	return ok && !ix.reaches(gateway, p) && slices.ContainsFunc(s.members, func(m spec.Ref) bool { return ix.reaches(gateway, servicePort{m, p.port}) })
}
