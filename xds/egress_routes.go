package xds

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	httpstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/set_filter_state/v3"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// externalRoute returns the name of the routes to an external service.
func externalRoute(service string) string { return leasecall.ExternalRoutePrefix + service }

// A hostEntry is one entry of the Hosts of an HTTP service.
type hostEntry struct {
	*Egress
	host    string
	granted bool
}

// externalHosts returns the virtual hosts of the HTTP external services. The connection manager must have a
// set_filter_state filter named routeFilter.
//
// Each host entry has one virtual host. So does the entry of an ungranted service if its requests would otherwise go
// to a granted wildcard.
func (b *builder) externalHosts() (out []*routev3.VirtualHost) {
	entries := map[string][]hostEntry{}
	for n, list := range [][]Egress{b.c.Egress, b.c.UngrantedEgress} {
		for i := range list {
			if e := &list[i]; e.Protocol != TCP {
				for _, host := range e.Hosts {
					entries[host] = append(entries[host], hostEntry{e, host, n == 0})
				}
			}
		}
	}
	for _, host := range slices.Sorted(maps.Keys(entries)) {
		matching := slices.Clone(entries[host]) // from the most to the least specific
		for rest := strings.TrimPrefix(host, "*."); strings.Contains(rest, "."); {
			_, rest, _ = strings.Cut(rest, ".")
			matching = append(matching, entries["*."+rest]...)
		}
		if matching[0].granted || slices.ContainsFunc(matching, func(h hostEntry) bool { return h.granted }) && !b.c.namesDestination(host) {
			out = append(out, keepGatewayReasons(b.externalHost(entries[host], matching)))
		}
	}
	return out
}

// namesDestination reports whether a host is a name of a service in the mesh.
func (c *Config) namesDestination(host string) bool {
	return slices.ContainsFunc(c.Destinations, func(d Destination) bool { return d.HasName(host) || slices.Contains(d.ServiceNames, host) })
}

// externalHost returns the virtual host for the services that share an entry. The port in a request's Host selects
// the first of the matching entries that has the port, and an http:// URL without a port means port 80. Other requests
// go to port 443, or else to the lowest port.
//
// The virtual host removes headers that reveal the caller's identity. It also removes headers that could override
// the authorized method or path.
// The routes ignore the scheme, so a plain request for an https:// URL is routed like one for the http:// URL.
func (b *builder) externalHost(sharing, matching []hostEntry) *routev3.VirtualHost {
	rank := func(h hostEntry) uint32 {
		if h.Port == 443 {
			return 0
		}
		return h.Port
	}
	fallback := slices.MinFunc(sharing, func(x, y hostEntry) int { return cmp.Compare(rank(x), rank(y)) })
	var routes []*routev3.Route
	taken := map[uint32]bool{fallback.Port: true}
	for _, h := range matching {
		for _, port := range h.ports() {
			if taken[port] {
				continue
			}
			taken[port], routes = true, append(routes, onlyIf(b.externalRoutes(h, port), authorityPort(port))...)
			// A gateway's callers have already chosen the port (see forwardedHost).
			if port == defaultHTTPPort && len(b.c.Forwarded()) == 0 {
				withoutPort := onlyIf(b.externalRoutes(h, port), headerMatches(":authority", "[^:]*"))
				routes = append(routes, onlyIf(withoutPort, headerMatches(":scheme", "http"))...)
			}
		}
	}
	if isWildcard(fallback.host) {
		routes = slices.Insert(routes, 0, b.denyOddHosts(fallback.host, taken))
	}
	routes = append(routes, b.externalRoutes(fallback, fallback.Port)...)
	b.rewriteLinks(routes, fallback, matching)
	return &routev3.VirtualHost{
		Name:                    ExternalCluster(sharing[0].Service, fallback.host),
		Domains:                 hostDomains(fallback.host),
		Routes:                  routes,
		RequestHeadersToRemove:  append(overrideHeaders(), "x-forwarded-proto", externalAddress),
		ResponseHeadersToRemove: []string{ReasonHeader, DecisionHeader},
		ResponseHeadersToAdd:    b.explainUnreachable(fallback.host),
	}
}

// denyOddHosts returns a route that denies the requests for a wildcard whose Host is not a DNS name, or has a port
// that is neither listed nor a default port. Envoy's own wildcards match any characters.
func (b *builder) denyOddHosts(wildcard string, listed map[uint32]bool) *routev3.Route {
	ports := "80|443"
	for _, port := range slices.Sorted(maps.Keys(listed)) {
		ports += "|" + portText(port)
	}
	odd := headerMatches(":authority", "(?i)"+hostPattern(wildcard)+`\.?(:(`+ports+"))?")
	odd.InvertMatch = true
	return onlyIf([]*routev3.Route{b.noGrant()}, odd)[0]
}

// externalRoutes returns the routes that handle every request for one port of a host entry.
func (b *builder) externalRoutes(h hostEntry, port uint32) []*routev3.Route {
	e := h.Egress
	switch {
	case !h.granted:
		return []*routev3.Route{b.noGrant()}
	case e.Gateway == nil && b.c.ForwardProxy.covers(h.host) && !b.host.InternalListeners:
		return []*routev3.Route{needsNewBootstrap(externalRoute(e.Service))}
	}
	action := &routev3.RouteAction{
		ClusterSpecifier:     &routev3.RouteAction_Cluster{Cluster: e.requestCluster(h.host, port)},
		HostRewriteSpecifier: &routev3.RouteAction_HostRewriteLiteral{HostRewriteLiteral: h.host + e.portSuffix(port)},
	}
	e.setTimeouts(action)
	e.allowUpgrades(action)
	if isWildcard(h.host) {
		action.HostRewriteSpecifier = &routev3.RouteAction_HostRewrite{HostRewrite: dynamicHost + e.portSuffix(port)}
	}
	routes := b.separateExternalLogins(clusterRoutes(externalRoute(e.Service), e.Protocol, action))
	if isWildcard(h.host) {
		host := b.computed(dynamicHostKey, `re.extract(request.host.lowerAscii(), '^([^:]*[^:.]).*', '\\1')`) // without the port and a trailing dot
		if e.Gateway != nil {
			b.addRouteState(routes, host) // not shared, so that all hosts use one connection pool
		} else {
			b.addRouteState(routes, shared(host), forEnvoy(filterStateValue(dynamicPortKey, portText(port))), serverNameState())
		}
	}
	if e.Gateway != nil {
		return b.describeServer(b.egressGatewayRoutes(e, routes), e, port)
	}
	return b.describeServer(b.credentialRoutes(e, routes), e, port)
}

// addRouteState makes routeFilter set further filter state for the requests of some routes.
func (b *builder) addRouteState(routes []*routev3.Route, values ...*setstatev3.FilterStateValue) {
	for _, r := range routes {
		state := &httpstatev3.Config{}
		if r.TypedPerFilterConfig == nil {
			r.TypedPerFilterConfig = map[string]*anypb.Any{}
		} else if err := r.TypedPerFilterConfig[routeFilter].UnmarshalTo(state); err != nil {
			b.errs = append(b.errs, err)
		}
		state.OnRequestHeaders = append(state.OnRequestHeaders, values...)
		r.TypedPerFilterConfig[routeFilter] = b.any(state)
	}
}

// portSuffix returns the end of the Host header for the external server. The suffix is empty if the port is the
// scheme's default (RFC 9110, section 4.2.3).
func (e *Egress) portSuffix(port uint32) string {
	if e.Plaintext && port == 80 || !e.Plaintext && port == 443 {
		return ""
	}
	return ":" + portText(port)
}

// onlyIf restricts routes to the requests that match a header, and returns the routes.
func onlyIf(routes []*routev3.Route, header *routev3.HeaderMatcher) []*routev3.Route {
	for _, r := range routes {
		r.Match.Headers = append(r.Match.Headers, header)
	}
	return routes
}

// These constants are the values of ReasonHeader in the 503 response to a request that cannot reach an external
// server.
const (
	// ReasonNoAddress means that the host does not resolve, or resolves only to forbidden addresses.
	ReasonNoAddress = "no-address"
	// ReasonForwardProxy means that the forward proxy is unreachable, did not open a tunnel to the host, or closed the
	// tunnel before the server responded.
	ReasonForwardProxy = "forward-proxy"
	// ReasonOldBootstrap means that the proxy's bootstrap configuration is too old for a forward proxy.
	ReasonOldBootstrap = "old-bootstrap"
)

// explainUnreachable returns the headers that explain the proxy's own 503 responses for a host entry. They are part
// of the routes, because a change to the listener would drain its connections. Envoy omits a header that is empty.
func (b *builder) explainUnreachable(host string) []*corev3.HeaderValueOption {
	// In the headers that a route adds to a local reply, CEL does not have response.code.
	const details = "response.code_details"
	failure := "''"
	if b.c.ForwardProxy.covers(host) && !b.host.InternalListeners {
		failure = details + " == '" + reason.DetailsDirect + "' ? '" + ReasonOldBootstrap + "' : ''"
	} else if b.c.ForwardProxy.covers(host) {
		// A tunnel that was not opened looks like a connection that the server closed without sending anything.
		failure = "(" + details + ".contains('connection_termination') || " + details + ".contains('connection_failure') || " +
			details + ".contains('connection_timeout')) && !" + details + ".contains('SSL_routines') ? '" + ReasonForwardProxy + "' : ''"
	}
	return []*corev3.HeaderValueOption{setHeader(ReasonHeader, "%CEL("+details+" == '"+reason.DetailsUpstream+"' ? '' : "+
		details+" == 'no_healthy_upstream' || "+details+".startsWith('dns_') ? '"+ReasonNoAddress+"' : "+failure+")%")}
}

// needsNewBootstrap returns a route for the requests that a proxy without internal listeners cannot send through the
// forward proxy.
func needsNewBootstrap(name string) *routev3.Route {
	return &routev3.Route{
		Name:  name,
		Match: everyPath(),
		Action: &routev3.Route_DirectResponse{DirectResponse: &routev3.DirectResponseAction{
			Status: 503,
			Body: &corev3.DataSource{Specifier: &corev3.DataSource_InlineString{InlineString: "this proxy cannot use the mesh's forward proxy, " +
				"because its bootstrap configuration is too old; upgrade its agent or generate a new bootstrap configuration, and restart Envoy\n"}},
		}},
	}
}
