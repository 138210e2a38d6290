package xds

import (
	"bytes"
	"slices"
	"strconv"
	"strings"

	matcherv3 "github.com/cncf/xds/go/xds/type/matcher/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	corsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/cors/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	proxyprotocolv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/proxy_protocol/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	earlymutationv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/http/early_header_mutation/header_mutation/v3"
	customheaderv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/http/original_ip_detection/custom_header/v3"
	networkinputv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/common_inputs/network/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// A gateway's public listeners contain only ports and certificates. Everything that a namespace can change is in the
// routes (gateway_routes.go), so that no namespace can drain the connections of another. The filters (edgeFilters)
// are ECDS resources that do not depend on the routes. Each route enables the optional filters that it needs.

// edgeParts returns the parts for a gateway's public ports. The common parameter holds the settings that all parts
// share.
func edgeParts(c *Config, common Config) []part {
	in := c.Ingress()
	if in == nil {
		return nil
	}
	with := func(base Config, in GatewayIngress) *Config {
		base.Gateway = &Gateway{Ingress: &in}
		return &base
	}
	filters := with(common, GatewayIngress{Login: in.Login, Certificates: in.Certificates, Ports: in.Ports})
	common.Providers, common.LoginKeys = nil, ""
	routes := with(common, *in)
	routes.Destinations, routes.Gateway.Ingress.Targets = in.budgetedDestinations(c.Destinations), withoutPolicies(in.budgetedTargets())
	all := []part{
		{"public listeners", with(common, GatewayIngress{
			Ports: in.Ports, HTTPPort: in.HTTPPort, AllAddresses: in.AllAddresses, Certificates: in.Certificates, LoadBalancers: in.LoadBalancers,
		}), (*builder).publicListeners},
		{"public filters", filters, (*builder).edgeFilterResources},
		{"public routes", routes, (*builder).publicRouteResources},
	}
	for i := range c.Destinations {
		one := common
		one.Destinations = routes.Destinations[i : i+1]
		all = append(all, part{"backend " + one.Destinations[0].Cluster(), &one, (*builder).backendCluster})
	}
	return append(all, subsetParts(routes, common)...)
}

// publicListeners builds the listeners for clients outside the mesh.
func (b *builder) publicListeners() {
	in := b.c.Ingress()
	for _, p := range in.Ports {
		if p.Plain {
			b.addPublicListener(b.plainListener(p), p)
		} else {
			b.addPublicListener(b.httpsListener(p), p)
		}
	}
	if in.onlyRedirects() {
		direct := slices.ContainsFunc(in.Ports, func(p PublicPort) bool { return !p.ProxyProtocol && !p.Plain })
		p := PublicPort{Port: in.HTTPPort, ProxyProtocol: !direct}
		l := newListener(publicHTTP)
		hcm := b.publicManager(p, publicHTTP, b.publicHealthFilter())
		if b.identifyRefusals(hcm); b.host.RecordsRefusals {
			hcm.AccessLog = append(hcm.AccessLog, b.edgeDecisionLog("http"))
		}
		l.FilterChains = []*listenerv3.FilterChain{b.httpChain(publicHTTP, hcm)}
		if ranges := in.allLoadBalancers(); ranges != nil && p.ProxyProtocol {
			l.FilterChainMatcher = b.onlyFrom(ranges, b.useChain(publicHTTP))
		}
		b.addPublicListener(l, p)
	}
}

// allLoadBalancers returns the load balancers of all HTTPS ports, or nil if any of them accepts connections from everywhere.
func (in *GatewayIngress) allLoadBalancers() (all []string) {
	for _, p := range in.Ports {
		if p.Plain {
			continue
		}
		if len(in.LoadBalancers[p.Port]) == 0 {
			return nil
		}
		all = append(all, in.LoadBalancers[p.Port]...)
	}
	return sortedSet(all)
}

// onlyFrom returns a listener's matcher that selects no filter chain, and so closes the connection, unless the TCP peer is
// in one of the ranges. An empty list admits every peer. Unlike a filter, the matcher can change without draining connections.
func (b *builder) onlyFrom(ranges []string, chain *onMatch) *matcherv3.Matcher {
	if len(ranges) == 0 {
		return asMatcher(chain)
	}
	return matcherList(nil, &fieldMatch{Predicate: b.sourcePredicate(ranges), OnMatch: chain})
}

// addPublicListener completes and adds a listener. Unlike addListener, it stores no hash in the listener, so that
// Envoy updates the listener in place and drains only the filter chains that have changed.
func (b *builder) addPublicListener(l *listenerv3.Listener, p PublicPort) {
	l.TrafficDirection = corev3.TrafficDirection_INBOUND
	l.PerConnectionBufferLimitBytes = wrapperspb.UInt32(publicBufferLimit)
	l.ListenerFiltersTimeout = durationpb.New(handshakeTimeout)
	l.TcpKeepalive = b.listenerKeepalive(tcpKeepalive(), 3)
	if p.ProxyProtocol {
		l.ListenerFilters = slices.Insert(l.ListenerFilters, 0, &listenerv3.ListenerFilter{
			Name:       "envoy.filters.listener.proxy_protocol",
			ConfigType: &listenerv3.ListenerFilter_TypedConfig{TypedConfig: b.any(&proxyprotocolv3.ProxyProtocol{})},
		})
	}
	u := &unboundListener{binding: binding{port: p.Port}}
	switch {
	case b.host.Pod:
		// The pod's catch-all listener hands the connections over, and only those for the pod's primary IP address.
		withoutSocket(l)
	case b.c.Ingress().AllAddresses:
		// The name differs, because Envoy would otherwise keep the old socket while it tries to bind the new one.
		l.Name, l.Address, u.port = l.Name+allAddressesSuffix, socketAddress("::", p.Port), 0
		l.Address.GetSocketAddress().Ipv4Compat = true
	}
	b.addUnbound(u, l)
}

// httpsListener returns the listener of a public port, which has a filter chain for each ready certificate. The hosts
// are in the listener's matcher instead of the chains, so that adding a host to a certificate drains nothing.
func (b *builder) httpsListener(p PublicPort) *listenerv3.Listener {
	l := newListener(PublicRoutes(p.Port))
	b.addTLSInspector(l, false)
	l.AccessLog = b.closedLog(reason.Route, responseFlags("NR"), b.celFilter("connection.requested_server_name != ''")) // health checks send no name
	sni := b.typedConfig("sni", &networkinputv3.ServerNameInput{})
	exact, wild := map[string]*onMatch{}, map[string]*onMatch{}
	var order []string
	var ready []PublicCertificate
	for _, cert := range b.c.Ingress().Certificates {
		if cert.Port != p.Port {
			continue
		}
		for _, host := range cert.Hosts { // Envoy closes the connection if the chain does not exist
			if hostpattern.Is(host) {
				wild[host], order = b.useChain(cert.chain()), append(order, host)
			} else {
				exact[host] = b.useChain(cert.chain())
			}
		}
		if cert.Ready {
			ready = append(ready, cert)
		}
	}
	l.FilterChains = b.certificateChains(p, ready)
	for i, cert := range ready {
		l.FilterChains[i].TransportSocket, l.FilterChains[i].TransportSocketConnectTimeout = b.publicTLS(cert.Name), durationpb.New(handshakeTimeout)
	}
	wildcards, others := b.wildcardChains(sni, wild, order)
	if others == nil && ready != nil && p.TrustedHops > 0 { // many HTTP load balancers send no SNI, or their own name for the gateway
		others = b.useChain(l.FilterChains[0].Name)
	} else if others == nil {
		others = b.useChain(l.Name + "/none")
	}
	l.FilterChainMatcher = b.onlyFrom(b.c.Ingress().LoadBalancers[p.Port], b.byExact(sni, exact, asOnMatch(matcherList(others, wildcards...))))
	return l
}

// httpsManager returns the connection manager for the connections that use a certificate. The last parameter is the format
// of certificateHeader.
func (b *builder) httpsManager(p PublicPort, certificate string) *hcmv3.HttpConnectionManager {
	hcm := b.publicManager(p, PublicRoutes(p.Port), b.edgeFilters()...)
	b.addEarlyHeader(hcm, setHeader(certificateHeader, certificate))
	b.forwardPublicRequests(hcm, "https")
	// Only the routes of tunnels match CONNECT.
	hcm.UpgradeConfigs = append(hcm.UpgradeConfigs, &hcmv3.HttpConnectionManager_UpgradeConfig{UpgradeType: "CONNECT"})
	b.logPeople(hcm)
	return hcm
}

const unavailableText = "the service is unavailable\n"

// forwardPublicRequests completes a result of publicManager whose routes lead to services.
func (b *builder) forwardPublicRequests(hcm *hcmv3.HttpConnectionManager, scheme string) {
	hcm.SchemeHeaderTransformation = &corev3.SchemeHeaderTransformation{ // also sets X-Forwarded-Proto
		Transformation: &corev3.SchemeHeaderTransformation_SchemeToOverwrite{SchemeToOverwrite: scheme},
	}
	allowWebSockets(hcm)
	hcm.LocalReplyConfig = explainDenial()
	hcm.LocalReplyConfig.Mappers = slices.Concat(hcm.LocalReplyConfig.Mappers, b.limitMappers(), []*hcmv3.ResponseMapper{explainTooLarge(), {
		// Envoy's own text describes the connection to the service, which is no concern of outsiders.
		Filter: responseFlags("UF", "UH", "UC", "UR", "UO", "NC", "UPE"),
		Body:   inlineText(unavailableText),
	}})
	b.reportDeadlines(hcm)
	b.identifyRefusals(hcm)
	hcm.AccessLog = append(hcm.AccessLog, b.edgeDecisionLog(scheme))
	b.reportShedRequests(hcm)
	b.countEdgeRequests(hcm)
	b.leaseAtGateway(hcm)
}

// publicManager returns a connection manager for clients that nobody has authenticated. Like all others, it leaves the
// path unchanged. The routes match all spellings of a path that the callee treats as equal (see spelling).
func (b *builder) publicManager(p PublicPort, routes string, filters ...*hcmv3.HttpFilter) *hcmv3.HttpConnectionManager {
	hcm := b.loggedConnectionManager("edge_"+strconv.FormatUint(uint64(p.Port), 10), filters...)
	hcm.RouteSpecifier = routesByRDS(routes)
	hcm.AccessLog = b.edgeAccessLog()
	hcm.RequestHeadersTimeout, hcm.MaxRequestHeadersKb = durationpb.New(publicHeadersTimeout), wrapperspb.UInt32(publicHeadersKiB)
	hcm.CommonHttpProtocolOptions.MaxHeadersCount = wrapperspb.UInt32(publicHeaders)
	hcm.Http2ProtocolOptions.MaxConcurrentStreams = wrapperspb.UInt32(publicStreams)
	hcm.HttpProtocolOptions.DefaultHostForHttp_10 = "unknown.invalid" // for the health checks of load balancers
	hcm.XffNumTrustedHops, hcm.SkipXffAppend = 0, true                // the routes replace X-Forwarded-For
	hcm.ForwardClientCertDetails, hcm.SetCurrentClientCertDetails = hcmv3.HttpConnectionManager_SANITIZE, nil
	hcm.PreserveExternalRequestId = false
	hcm.EarlyHeaderMutationExtensions = slices.Insert(hcm.EarlyHeaderMutationExtensions, 0,
		b.filterConfig("untrusted", &earlymutationv3.HeaderMutation{Mutations: removeMatching(untrustedHeaders)}))
	if p.TrustedHops > 0 {
		b.trustHops(hcm, p.TrustedHops)
	}
	return hcm
}

// unknownClient is the address that Envoy uses for a client whose load balancer has not reported a valid one.
const unknownClient = "0.0.0.0"

// trustHops makes a public connection manager take the client's address from the entry of X-Forwarded-For that the outermost
// load balancer appended. Envoy's xff_num_trusted_hops is unsuitable, because it cannot parse a port or brackets, and then
// uses the load balancer's address, which is often in a range that a rule allows.
//
// The entry's address and unknownClient go into two headers, and Envoy uses the first of them that it can parse. No route can
// match these headers, and the routes remove or replace both.
func (b *builder) trustHops(hcm *hcmv3.HttpConnectionManager, hops uint32) {
	const address = `([0-9.]+):[0-9]+|\[([0-9a-fA-F]*:[0-9a-fA-F:.]+)\](?::[0-9]+)?|([0-9a-fA-F:.]+)`
	// Later entries must be ASCII, because eight copies of [^,] would exceed the limit on the size of an expression.
	entry := `(?:^|,)[ \t]*(?:` + address + `)[ \t]*(?:,[\t-+\--~]*){` + strconv.FormatUint(uint64(hops-1), 10) + `}$`
	const header = "request.headers['x-forwarded-for']"
	extract := `re.extract(` + header + `, r'` + entry + `', r'\1\2\3')`
	if hops == 1 { // Envoy compiles the expression for each request, which takes about 50 µs, so a lone IPv4 address skips it
		extract = header + ".contains(',') || " + header + ".contains(':') ? " + extract + " : " + header
	}
	hcm.UseRemoteAddress = wrapperspb.Bool(false) // Envoy rejects the extensions otherwise
	for _, h := range [][2]string{{externalAddress, "%CEL(" + extract + ")%"}, {"x-forwarded-for", unknownClient}} {
		b.addEarlyHeader(hcm, setHeader(h[0], h[1]))
		hcm.OriginalIpDetectionExtensions = append(hcm.OriginalIpDetectionExtensions,
			b.filterConfig("envoy.http.original_ip_detection.custom_header", &customheaderv3.CustomHeaderConfig{HeaderName: h[0]}))
	}
}

// clientHeaders returns the headers that report the client's address to a service. The callee's proxy appends the gateway's
// address to X-Forwarded-For. For an unknown client, X-Real-IP is not an address, so that even 0.0.0.0/0 does not match it.
func (p PublicPort) clientHeaders() []*corev3.HeaderValueOption {
	headers := []*corev3.HeaderValueOption{setHeader("x-forwarded-for", clientAddress), setHeader(logintoken.RealIPHeader, clientAddress)}
	if p.TrustedHops > 0 {
		// An address from a header has the port 0. On a draining connection that predates trustHops, Envoy may use the peer's
		// address instead. An empty value leaves the header unchanged.
		headers = append(headers, setHeader(logintoken.RealIPHeader, "%CEL(source.port != 0 || source.address == '"+unknownClient+":0' ? 'unknown' : '')%"))
	}
	return headers
}

// publicHealthFilter returns the filter that responds to HealthPath on every host. It fails while the proxy drains.
// On an HTTPS port without TrustedHops, a check gets this far only with the server name of a host that has a certificate.
func (b *builder) publicHealthFilter() *hcmv3.HttpFilter {
	return b.httpFilter("envoy.filters.http.health_check", healthResponder())
}

// The names of a gateway's other HTTP filters. See edgeFilters.
const (
	responsesFilter = publicPrefix + "responses"
	corsFilter      = "envoy.filters.http.cors"
	tokensFilter    = publicPrefix + "tokens"
	ratesFilter     = publicPrefix + "rates"
	usersFilter     = publicPrefix + "users"
	anonymousFilter = publicPrefix + "anonymous"
	ruleFilter      = publicPrefix + "rule"
)

// edgeFilters returns the HTTP filters of a public port, in this order:
//
//  1. responsesFilter turns denials and errors into responses for outsiders, and protects the login cookies. It denies
//     all requests while its resource is missing, so that a gateway that is starting fails its health checks.
//  2. The health check.
//  3. corsFilter responds to preflights, and adds its headers to the denials of all later filters.
//  4. EndedLoginsName moves the login cookie to a header, unless the login has ended or belongs to another host or namespace.
//     It also marks the requests that are safe to retry, and selects the instance of a tunnel.
//  5. tokensFilter verifies and renews the login token, and verifies the bearer token unless the login is usable. It denies nothing.
//  6. ratesFilter counts the request for its user or its address.
//  7. usersFilter denies a cross-site request, and a request without a verified token. Alternatively, anonymousFilter
//     removes the login token if it is invalid or belongs to a cross-site request.
//  8. ruleFilter runs the filters that a route brings along, such as its size limit.
//
// Filter 3 and the filters from 6 onward run only if a route enables them. The others are on by default, because each
// setting in a route makes the route table slower to load. A filter that needs an admitted request belongs at the end.
func (b *builder) edgeFilters() []*hcmv3.HttpFilter {
	filters := []*hcmv3.HttpFilter{b.httpFilter(corsFilter, &corsv3.Cors{})}
	for _, name := range []string{EndedLoginsName, tokensFilter, ratesFilter, usersFilter, anonymousFilter} {
		filters = append(filters, b.httpFilterByECDS(name, b.denyAllChain()))
	}
	filters = append(filters, b.httpFilter(ruleFilter, emptyChain()))
	for _, f := range filters {
		f.Disabled = f.Name != EndedLoginsName && f.Name != tokensFilter
	}
	return slices.Concat([]*hcmv3.HttpFilter{b.httpFilterByECDS(responsesFilter, b.denyAllChain()), b.publicHealthFilter()}, filters, b.sessionFilters())
}

// edgeFilterResources builds the ECDS resources of edgeFilters.
func (b *builder) edgeFilterResources() {
	// Only HTTPS ports use these resources, and Envoy never requests or ACKs a resource that no listener uses.
	if slices.ContainsFunc(b.c.Ingress().Ports, func(p PublicPort) bool { return !p.Plain }) {
		b.addResource(loginScript(b.c.Workload, "nil"))
		b.addExtension(responsesFilter, filterChain(b.filterConfig("response", b.responseFilter(""))))
		b.addExtension(tokensFilter, filterChain(b.identifyUser()...))
	}
	b.addExtension(ratesFilter, b.rateFilters())
	b.addGatewayLeases()
	b.plainFilterResources()

	b.addExtension(usersFilter, filterChain(b.filterConfig("rbac", b.skipIf(b.hasOwnUser(), "rbac", &httprbacv3.RBAC{
		RulesStatPrefix: RBACStatPrefix,
		Matcher: matcherList(b.action(ActionToken, rbacv3.RBAC_DENY),
			&fieldMatch{Predicate: b.isCrossSite(), OnMatch: b.action(ActionCrossSite, rbacv3.RBAC_DENY)}),
	}))))
	keepsToken := anyOf(b.lacksLoginToken(), b.hasOwnUser())
	b.addExtension(anonymousFilter, filterChain(b.filterConfig("token", b.skipIf(keepsToken, "token", removeHeaders(logintoken.Header)))))
}

// Replacement returns the resource that a proxy must get instead of the removal of one that it has, or nil if the removal
// is sufficient. Envoy ignores the removal of a route configuration, so the draining connections of a gateway's former port
// would keep their last routes for hours. The status 421 tells a client to use a new connection.
func Replacement(typeURL, name string) *Resource {
	if typeURL != RouteType || !strings.HasPrefix(name, publicPrefix) {
		return nil
	}
	return mustResource(name, &routev3.RouteConfiguration{Name: name, VirtualHosts: []*routev3.VirtualHost{{
		Name: "closed", Domains: []string{"*"},
		Routes: []*routev3.Route{respond("misdirected", everyPath(), 421, "the gateway no longer listens on this port; use a new connection\n")},
	}}})
}

// certificateHeader tells the routes which certificate a connection uses, by the name of the certificate or of its filter
// chain. Clients cannot set it, and applications do not receive it.
const certificateHeader = "x-ztmesh-certificate"

// PublicSecretPrefix starts the results of PublicSecretName.
const PublicSecretPrefix = "zt/public/"

// PublicSecretName returns the name of the SDS secret for a PublicCertificate.Name.
func PublicSecretName(certificate string) string { return PublicSecretPrefix + certificate }

// PublicSecret returns the secret for a PublicCertificate.Name. A gateway requests it over ADS. Serve the secret of
// every certificate that is Ready, because Envoy applies no change to a listener while one of its secrets is missing.
func PublicSecret(certificate string, chainPEM, keyPEM []byte) *Resource {
	return certificateSecret(PublicSecretName(certificate), chainPEM, keyPEM)
}

func (b *builder) publicTLS(certificate string) *corev3.TransportSocket {
	return b.tlsSocket(&tlsv3.DownstreamTlsContext{CommonTlsContext: &tlsv3.CommonTlsContext{
		TlsParams:                      &tlsv3.TlsParameters{TlsMinimumProtocolVersion: tlsv3.TlsParameters_TLSv1_2},
		TlsCertificateSdsSecretConfigs: []*tlsv3.SdsSecretConfig{sdsSecret(PublicSecretName(certificate), adsSource())},
		AlpnProtocols:                  []string{"h2", "http/1.1"},
	}})
}

// certificateOf returns the name of the certificate for a host, given the names for exact hosts and wildcards.
func certificateOf(certificates map[string]string, host string) string {
	return certificates[hostpattern.Region(host, func(name string) bool { return certificates[name] != "" })]
}

// Envoy decodes, hashes and compares every filter chain of a listener to find the ones that have changed, and a public port
// has a chain for each certificate. With Features.OptimizesEdge, the chains therefore refer to one ECDS resource instead of
// repeating their large connection manager.
//
// Envoy cannot safely replace or remove a connection manager that has connections. The resource's name is therefore a hash of
// its content, so that a change replaces the chains, and the agent withholds the removal from the chains that are draining.
//
// A chain without its resource closes every connection, and Envoy stops waiting for the resource as soon as it rejects any
// ECDS resource. The listener's last chain, which nothing selects, therefore has a copy of the manager. If the manager is
// invalid, Envoy rejects the whole listener and keeps the previous one. Otherwise, the agent delivers the copy (see SharedManagerOf).

const sharedManagerPrefix = publicPrefix + "_manager/" // not a DNS label, so no workload has this name

// IsSharedManager reports whether an ECDS resource is the connection manager of a public port. An agent must not pass the
// removal of such a resource to Envoy, which frees the resource itself after the last connection has ended.
func IsSharedManager(name string) bool { return strings.HasPrefix(name, sharedManagerPrefix) }

// SharedManagerOf returns the connection manager that the chains of an encoded listener share, or nil. An agent must send it to
// Envoy directly after the listener. It equals the resource that a server sends later.
func SharedManagerOf(listener *discoveryv3.Resource) *discoveryv3.Resource {
	var l listenerv3.Listener
	if !bytes.Contains(listener.GetResource().GetValue(), []byte(sharedManagerPrefix)) || listener.GetResource().UnmarshalTo(&l) != nil {
		return nil
	}
	chains := l.GetFilterChains()
	if len(chains) < 2 || len(chains[0].GetFilters()) != 1 || len(chains[len(chains)-1].GetFilters()) != 1 {
		return nil
	}
	name := chains[0].Filters[0].GetName()
	if !IsSharedManager(name) {
		return nil
	}
	r, err := newResource(name, &corev3.TypedExtensionConfig{Name: name, TypedConfig: chains[len(chains)-1].Filters[0].GetTypedConfig()})
	if err != nil {
		return nil
	}
	return &discoveryv3.Resource{Name: r.Name, Version: r.Version, Resource: r.Any()}
}

const unusedChainSuffix = "/unused"

// certificateChains returns a filter chain for each of the certificates of a public port. It adds a chain that nothing
// selects if the chains share their manager, or if there is no certificate: a listener needs a chain, and only a chain makes
// Envoy request the routes and filters.
func (b *builder) certificateChains(p PublicPort, certificates []PublicCertificate) (chains []*listenerv3.FilterChain) {
	unused := PublicRoutes(p.Port) + unusedChainSuffix
	if !b.host.OptimizesEdge {
		for _, c := range certificates {
			chains = append(chains, b.httpChain(c.chain(), b.httpsManager(p, literal(c.Name))))
		}
		if chains == nil {
			chains = append(chains, b.httpChain(unused, b.httpsManager(p, "unused")))
		}
		return chains
	}
	last := b.httpChain(unused, b.httpsManager(p, "%FILTER_CHAIN_NAME%"))
	manager := last.Filters[0].GetTypedConfig()
	name := sharedManagerPrefix + version(manager.GetValue())
	// Without a default, the listener waits for the resource.
	filter := &listenerv3.Filter{Name: name, ConfigType: &listenerv3.Filter_ConfigDiscovery{
		ConfigDiscovery: &corev3.ExtensionConfigSource{ConfigSource: adsSource(), TypeUrls: []string{manager.GetTypeUrl()}},
	}}
	for _, c := range certificates {
		chains = append(chains, &listenerv3.FilterChain{Name: c.chain(), Filters: []*listenerv3.Filter{filter}})
	}
	if chains != nil {
		b.add(name, &corev3.TypedExtensionConfig{Name: name, TypedConfig: manager})
	}
	return append(chains, last)
}
