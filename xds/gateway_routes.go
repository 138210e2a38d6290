package xds

import (
	"slices"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	bufferv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/buffer/v3"
	filterchainv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/filter_chain/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

const clientAddress = "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%"

// publicRouteResources builds the route configurations of all public ports.
func (b *builder) publicRouteResources() {
	in := b.c.Ingress()
	for _, p := range in.Ports {
		b.add(p.routes(), b.publicRoutes(p))
	}
	if in.onlyRedirects() {
		b.add(publicHTTP, b.plainHTTPRoutes())
	}
}

// publicRoutes returns the routes of a public port. All certificates of the port share them, because a browser sends
// the requests for several hosts over one connection.
func (b *builder) publicRoutes(p PublicPort) *routev3.RouteConfiguration {
	in := b.c.Ingress()
	rc := ignorePort(&routev3.RouteConfiguration{
		Name:                    p.routes(),
		RequestHeadersToAdd:     append(p.clientHeaders(), setHeader("x-forwarded-host", "%REQ(:AUTHORITY)%"), b.gatewayMarker()),
		RequestHeadersToRemove:  b.hideRecentHeader(certificateHeader, externalAddress),
		ResponseHeadersToRemove: append(proxyResponseHeaders(), HintHeader),
	})
	if !b.leasesResponses() { // otherwise, leasesFilter reads the header and then removes it
		rc.ResponseHeadersToRemove = append(rc.ResponseHeadersToRemove, progressHeader)
	}
	certificates := map[string]string{} // by host
	for _, c := range in.Certificates {
		for _, host := range c.Hosts {
			if c.Port == p.Port {
				certificates[host] = c.Name
			}
		}
	}
	t, served, scopes := &hostTable{}, map[string]bool{}, in.LoginScopes()
	namespaces := in.hostNamespaces()
	for i := range in.Sites {
		for _, hosts := range b.hostGroups(p, &in.Sites[i]) {
			host := b.siteHost(p, &in.Sites[i], hosts, certificates, namespaces)
			if in.Login != nil && !p.Plain {
				listScopes(host, hosts, scopes)
			}
			t.add(host, hosts...)
			for _, h := range hosts {
				served[h.Host] = true
			}
		}
	}
	if p.Plain {
		rc.VirtualHosts = b.plainVirtualHosts(p, t, served)
		return rc
	}
	if in.Login != nil && in.Login.Port == p.Port && !served[in.Login.Host] {
		t.add(&routev3.VirtualHost{Name: "login", Routes: []*routev3.Route{b.portalRoute(), loginHomeRoute(), notFound()}}, in.Login.PublicHost)
	}
	t.hosts = append(t.hosts, b.tunnelHosts(in.Tunnels, func(r *routev3.Route, anonymous bool) {
		d := b.c.destination(r.GetRoute().GetCluster())
		b.protectTunnel(r, Tunnel{d.Service, d.Port, anonymous})
	})...)
	t.hosts = append(t.hosts, b.targetTunnelHosts(in.Tunnels)...)
	rc.VirtualHosts = b.virtualHostsOf(t, notFound())
	return rc
}

// hostGroups divides the hosts of a site on a port into groups that can have the same routes.
func (b *builder) hostGroups(p PublicPort, s *Site) (groups [][]PublicHost) {
	type needs struct {
		wildcard, challenges bool
		otherPort            uint32
	}
	var all []needs
	changesScheme := s.changesScheme(p.Plain)
	for _, h := range s.Hosts {
		if h.Port != p.Port {
			continue
		}
		own := needs{wildcard: hostpattern.Is(h.Host), challenges: b.c.Ingress().answersChallenges(h)}
		if changesScheme {
			own.otherPort = h.OtherPort
		}
		if i := slices.Index(all, own); i >= 0 {
			groups[i] = append(groups[i], h)
		} else {
			all, groups = append(all, own), append(groups, []PublicHost{h})
		}
	}
	return groups
}

// siteHost returns a virtual host without domains for one of the results of hostGroups. The last parameters have the name of the
// certificate for each host and wildcard, and the result of hostNamespaces.
func (b *builder) siteHost(p PublicPort, s *Site, hosts []PublicHost, certificates, namespaces map[string]string) *routev3.VirtualHost {
	in, host, portal := b.c.Ingress(), &routev3.VirtualHost{Name: s.Route}, plainPortalRoute
	if hostpattern.Is(hosts[0].Host) {
		s = s.withCORSOnRoutes()
	}
	groups := []routeGroup{everywhere(b.misdirected(p, s, certificates)...)}
	if !p.Plain {
		portal = b.portalRoute
		if listNeeds(host, s, namespaces); in.Login != nil && slices.ContainsFunc(hosts, func(h PublicHost) bool { return h.Host == in.Login.Host }) {
			groups[0].routes = append(groups[0].routes, denyServiceWorkers(in.Login.Host))
		}
	}
	groups = b.allowOrigins(host, s.CORS, append(append(groups, b.siteRoutes(s)...), everywhere(notFound())))
	listSharedOrigins(host, s)
	if s.changesScheme(p.Plain) {
		for i := range groups {
			groups[i].routes = setRedirectPorts(groups[i].routes, p.Plain, hosts[0].OtherPort)
		}
	}
	if in.answersChallenges(hosts[0]) {
		groups = slices.Insert(groups, 0, everywhere(b.challengeRoutes()...))
	}
	b.setRoutes(host, slices.Insert(groups, 0, routeGroup{prefixes: []string{logintoken.Prefix}, routes: []*routev3.Route{portal()}}))
	return host
}

// protectTunnel makes the route of a tunnel verify the user and hold a lease.
func (b *builder) protectTunnel(r *routev3.Route, t Tunnel) {
	b.admit(r, t.Service, t.Port, t.Anonymous)
	if b.holdsLeases() {
		b.enable(r, tunnelLeaseFilter)
	}
	if b.leasesResponses() {
		b.disable(r, leasesFilter)
	}
}

// portalRoute returns the route to the agent's pages. The agent reads and sets the login cookies itself, and no
// site's CORS policy applies.
func (b *builder) portalRoute() *routev3.Route {
	r := respond("portal", portalMatch(),
		503, "the agent of this gateway cannot serve logins; upgrade ztagent\n")
	if b.host.ServesEdge {
		action := &routev3.RouteAction{ClusterSpecifier: &routev3.RouteAction_Cluster{Cluster: PortalCluster}, UpgradeConfigs: noWebSockets()}
		Limits{Timeout: portalTimeout, IdleTimeout: portalTimeout}.setTimeouts(action)
		r.Action = &routev3.Route_Route{Route: action}
		r.RequestHeadersToAdd = []*corev3.HeaderValueOption{setHeader(logintoken.ClientHeader, clientAddress)}
		b.limitRate(r, r.Name, portalRequestsPerMinute)
		// The filter of limitSize would log the query of a request that it rejects.
		b.addRuleFilters(r, []*corev3.TypedExtensionConfig{b.filterConfig("size", &bufferv3.Buffer{MaxRequestBytes: wrapperspb.UInt32(portalMaxBodyBytes)})})
	}
	// Without responsesFilter, the proxy's own errors on this route, such as 413 and 429, are plain text even in a browser.
	if b.disable(r, responsesFilter, corsFilter, EndedLoginsName, tokensFilter); b.leasesResponses() {
		b.disable(r, leasesFilter)
	}
	return r
}

func noWebSockets() []*routev3.RouteAction_UpgradeConfig {
	return []*routev3.RouteAction_UpgradeConfig{{UpgradeType: "websocket", Enabled: wrapperspb.Bool(false)}}
}

// deadEnd returns a route whose requests a filter must answer. Envoy applies CORS policies and response headers to the
// responses of filters only if the route forwards requests, so the route names a cluster that does not exist.
func deadEnd(name string) *routev3.Route {
	return &routev3.Route{Name: name, Match: everyPath(), Action: &routev3.Route_Route{Route: &routev3.RouteAction{
		ClusterSpecifier: &routev3.RouteAction_Cluster{Cluster: noCluster},
	}}}
}

func notFound() *routev3.Route {
	return respond("not-found", everyPath(), 404, "no route matches this request\n")
}

// ruleRoutes returns the routes of one rule, with the given limits.
func (b *builder) ruleRoutes(s *Site, rule *SiteRule, limits ruleLimits) []routeGroup {
	if len(rule.Backends)+len(rule.Statuses) == 0 && rule.Redirect == nil {
		return b.onSharedHost(s, rule, b.matchRule(rule, []*routev3.Route{preflightAction(s.routeOf(rule))}))
	}
	actions := b.ruleActions(rule, limits.bodyBytes)
	for _, r := range actions {
		r.Name = s.routeOf(rule).Route // gateway_login_request_csrf.lua reads the namespace
		r.RequestHeadersToAdd, r.RequestHeadersToRemove = append(r.RequestHeadersToAdd, rule.RequestHeaders.options()...), rule.RequestHeaders.Remove
		r.ResponseHeadersToAdd, r.ResponseHeadersToRemove = append(r.ResponseHeadersToAdd, rule.ResponseHeaders.options()...), rule.ResponseHeaders.Remove
		if limits.perMinute > 0 {
			b.limitRate(r, limits.bucket, limits.perMinute)
		}
	}
	return b.onSharedHost(s, rule, b.matchAndRewrite(rule, actions))
}

// ruleActions returns the routes for the requests that match a rule.
//
// Each backend has its own route instead of a weighted cluster, because backends differ in their timeouts and grants.
// Envoy compares the same random number with the fraction of every route, so the fractions are cumulative.
func (b *builder) ruleActions(rule *SiteRule, maxBodyBytes uint32) (out []*routev3.Route) {
	if to := rule.Redirect; to != nil {
		return []*routev3.Route{{Match: everyPath(), Action: &routev3.Route_Redirect{Redirect: to.action()}, ResponseHeadersToAdd: to.hideDefaultPort()}}
	}
	out, sum := rule.statusRoutes()
	if len(rule.Backends) == 0 {
		return out
	}
	filters := b.limitSize(maxBodyBytes)
	if changed := rule.RequestHeaders.names(); lookalikeHeaders(changed) != "" {
		filters = append(filters, b.filterConfig("headers", removeLookalikeHeaders(changed)))
	}
	if d := b.sessionDestination(rule); d != nil {
		return append(out, b.splitSessions(rule, d, filters)...)
	}
	for _, to := range rule.Backends {
		sum += uint64(to.Weight)
		for _, r := range b.backendRoutes(rule, to, filters) {
			b.admit(r, withSubset(to.Service, to.Subset), to.Port, to.Anonymous)
			r.Match.RuntimeFraction = rule.fraction(sum)
			out = append(out, r)
		}
	}
	return out
}

// backendRoutes returns the routes that run the given filters and forward every request to one of a rule's backends. If no
// grant names the gateway, they deny every request.
func (b *builder) backendRoutes(rule *SiteRule, to Backend, filters []*corev3.TypedExtensionConfig) []*routev3.Route {
	d := b.c.destination(ClusterName(to.Service, to.Port))
	t := b.target(to.Service)
	if t != nil && to.Port == ExternalPort {
		d = b.targetDestination(t)
	}
	if d == nil || !d.Protocol.IsHTTP() {
		r := deadEnd("")
		b.addRuleFilters(r, []*corev3.TypedExtensionConfig{b.filterConfig("rbac", &httprbacv3.RBAC{
			Matcher: asMatcher(b.action(ActionDefault, rbacv3.RBAC_DENY)), RulesStatPrefix: RBACStatPrefix,
		})})
		return []*routev3.Route{r}
	}
	action := d.routeAction(d.Cluster())
	if t == nil {
		action = d.routeAction(to.Cluster())
	}
	if len(d.Upgrades) == 0 {
		action.UpgradeConfigs = noWebSockets()
	}
	routes := b.destinationRoutes(d, action)
	r := routes[len(routes)-1] // gateway_login_request_csrf.lua replaces the route for idempotent methods, which would double the table
	b.addRuleFilters(r, filters)
	if t != nil {
		nameServer(r, t.Hosts[0], t.Port)
	}
	return b.applyTimeoutAndRetry([]*routev3.Route{r}, d, rule.Timeout, rule.Retry)
}

func (r *Redirect) action() *routev3.RedirectAction {
	action := &routev3.RedirectAction{
		SchemeRewriteSpecifier: &routev3.RedirectAction_SchemeRedirect{SchemeRedirect: scheme(r.Plain)},
		ResponseCode:           redirectCodes[r.Status],
		HostRedirect:           r.Host,
	}
	if r.Port != 0 && (r.Port != schemePort(r.Plain) || r.Host == "") {
		action.PortRedirect = r.Port
	}
	if r.Path != "" {
		action.PathRewriteSpecifier = &routev3.RedirectAction_PathRedirect{PathRedirect: r.Path}
	}
	return action
}

// hideDefaultPort returns the header that removes the scheme's default port from the URL of a redirect that keeps the host.
// Envoy drops the request's port only if the action names another, and then always writes that port.
func (r *Redirect) hideDefaultPort() []*corev3.HeaderValueOption {
	if r.Host != "" || r.Port != schemePort(r.Plain) {
		return nil
	}
	return []*corev3.HeaderValueOption{
		setHeader("location", `%CEL(re.extract(response.headers['location'], '^(https?://[^/]*):[0-9]+(/.*)$', r'\1\2'))%`),
	}
}

// Several EdgeRoutes may share a host. The CORS policy of a virtual host would apply to all of them,
// so each Envoy route carries the policy of its own EdgeRoute.

// onSharedHost completes the routes of a rule if it belongs to a shared host.
func (b *builder) onSharedHost(s *Site, rule *SiteRule, groups []routeGroup) []routeGroup {
	m := rule.Merged
	for i := 0; m != nil && i < len(groups); i++ {
		g := &groups[i]
		if c := s.Routes[m.Route].CORS; c != nil {
			g.routes = b.withCORS(g.routes, c, s.Routes[m.Route].originsKey(), len(rule.Backends) > 0)
		}
		if m.Within != nil { // it is the more specific path
			g.prefixes, g.irregular = []string{literalPrefix(*m.Within)}, m.spelling().irregular
		}
	}
	return groups
}

// preflightAction returns the route with which the gateway responds to the preflights for an EdgeRoute.
func preflightAction(route SiteRoute) *routev3.Route {
	if route.CORS == nil {
		return notFound()
	}
	return deadEnd("preflight")
}

// originsKey returns the key in the virtual host's metadata that lists the origins of one of a site's Routes.
func (r SiteRoute) originsKey() string { return "origins." + r.Route }

// listSharedOrigins adds the origins of a site's Routes to its virtual host.
func listSharedOrigins(host *routev3.VirtualHost, s *Site) {
	for i := range s.Routes {
		if c := s.Routes[i].CORS; c != nil {
			listOrigins(host, s.Routes[i].originsKey(), c)
		}
	}
}

// withCORS returns the routes of a rule with a CORS policy.
//
// The script that marks cross-site requests trusts no origin on a shared host. The routes that forward requests therefore get
// copies for the trusted origins, which remove the mark directly after the script.
func (b *builder) withCORS(routes []*routev3.Route, c *CORS, key string, forwards bool) []*routev3.Route {
	for _, r := range routes {
		setRouteFilter(r, corsFilter, b.any(c.policy()))
		if r.ResponseHeadersToAdd = append(r.ResponseHeadersToAdd, varyByOrigin()...); r.GetRoute() == nil {
			r.ResponseHeadersToAdd = append(r.ResponseHeadersToAdd, c.responseHeaders(key)...)
		}
	}
	if !forwards || !c.trustsOrigins() {
		return routes
	}
	trusted := narrowed([]routeGroup{{routes: routes}}, b.headerIn("origin", c.Origins))
	for _, r := range trusted {
		setRouteFilter(r, EndedLoginsName, b.any(&filterchainv3.FilterChainConfigPerRoute{FilterChain: &filterchainv3.FilterChain{
			Filters: []*corev3.TypedExtensionConfig{b.filterConfig("trusted", removeHeaders(logintoken.CrossSiteHeader))},
		}}))
	}
	return slices.Concat(trusted, routes)
}

// guards reports whether the limits of a rule apply to the other spellings of its paths that a later rule handles. Within one
// route, the written order decides. A partial rule does not guard against another route, which may get its path's exact spelling.
func (r *SiteRule) guards(later *SiteRule) bool {
	switch m := r.Merged; {
	case m == nil:
		return true
	case m.Route == later.Merged.Route:
		return m.Rule < later.Merged.Rule
	default:
		return !m.Partial
	}
}
