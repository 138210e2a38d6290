package xds

import (
	"cmp"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	grpclogv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/access_loggers/grpc/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	networkstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/set_filter_state/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	networkinputv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/common_inputs/network/v3"
	tracingv3 "github.com/envoyproxy/go-control-plane/envoy/type/tracing/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// This file builds both sides of an egress gateway: the clusters and routes with which a caller reaches it, and the
// gateway's own listeners for requests and tunnels. The edge gateway is in the gateway_ files.

// gatewayServerName returns the start of the SNI for one kind of connection to a service. The length of an SNI is
// limited, so the names of the service and of the destination must fit into about 240 characters together.
func gatewayServerName(kind, service string) string {
	namespace, name, _ := strings.Cut(service, "/")
	return kind + "." + name + "." + namespace
}

// GatewayPortOf returns the port of an egress gateway that an SNI selects, or "" if it selects none.
func GatewayPortOf(sni string) string {
	labels := strings.SplitN(strings.TrimPrefix(sni, countingCaller), ".", 4)
	if len(labels) < 3 || !names.Label(labels[1]) || !names.Label(labels[2]) {
		return ""
	}
	switch service := labels[2] + "/" + labels[1]; labels[0] {
	case requestsName:
		return service
	case tunnelName, healthName:
		return service + tunnelPortSuffix
	}
	return ""
}

// GatewayServerName returns an SNI for which GatewayPortOf returns the given port, or "" if no gateway has such a port.
func GatewayServerName(port string) string {
	switch strings.Count(port, "/") {
	case 1:
		return gatewayServerName(requestsName, port)
	case 2:
		return gatewayServerName(tunnelName, strings.TrimSuffix(port, tunnelPortSuffix))
	}
	return ""
}

// GatewayCluster returns the name of the cluster (CDS) and endpoints (EDS) with which a caller reaches the gateway of an
// external service. For example, the requests for "shop/pay" through "edge/out" use "ext/shop/pay/@out.edge".
func GatewayCluster(service, gateway string, tunnels bool) string {
	namespace, name, _ := strings.Cut(gateway, "/")
	if tunnels {
		namespace += rawSuffix
	}
	return ExternalCluster(service, gatewayMark+name+"."+namespace)
}

// egressGatewayParts returns the parts of a gateway's configuration. The common parameter holds the settings that all parts
// share. The listeners do not depend on the services, so that no namespace can drain the connections of another.
func egressGatewayParts(g *Gateway, common Config) []part {
	if g == nil || g.Egress == nil {
		return nil
	}
	listeners, policy := common, common
	listeners.Gateway, policy.Gateway = &Gateway{Egress: &GatewayEgress{Port: g.Egress.Port}}, &Gateway{Egress: g.Egress}
	all := []part{{"gateway listeners", &listeners, (*builder).egressGatewayListeners}, {"gateway policy", &policy, (*builder).egressGatewayPolicy}}
	for _, s := range g.Egress.Services {
		clusters := common
		clusters.Egress = []Egress{s.destination()}
		all = append(all, part{"gateway " + s.Service, &clusters, func(b *builder) { b.externalClusters(&b.c.Egress[0]) }})
	}
	return all
}

// ReasonNoGateway is the denial reason for a call to an external service whose gateway does not exist or does not
// admit the service's namespace.
const ReasonNoGateway = "no-gateway"

// toGatewayListener is the internal listener that passes a caller's connections on to egress gateways. It exists because
// the SNI names each connection's destination, which only filter state can set.
const toGatewayListener = "out/gateway"

// egressGatewayClusters replaces the direct clusters of a service that has a Gateway. It adds the cluster that egressGatewayRoutes
// selects, and the clusters behind e.connectionCluster.
func (b *builder) egressGatewayClusters(e *Egress) {
	usable := e.Gateway.Problem == ""
	if usable && e.Protocol.IsHTTP() {
		c := b.egressGatewayCluster(e, HTTP2, requestsName)
		b.add(c.Name, c)
	}
	if !e.forwardsConnections() {
		return
	}
	tunnels := b.egressGatewayCluster(e, TCP, healthName)
	var listener string
	if usable && b.host.InternalListeners {
		b.add(tunnels.Name, tunnels)
		listener = b.addToGatewayListener(e)
	}
	for _, host := range e.hostEntries() {
		for _, port := range e.clusterPorts() {
			c := staticCluster(e.connectionCluster(host, port)) // without endpoints, it closes every connection
			c.CircuitBreakers = circuitBreakers(TCP, e.MaxConnections)
			if usable && b.host.InternalListeners {
				b.throughListener(c, listener, host, port)
				fields := c.LoadAssignment.Endpoints[0].LbEndpoints[0].Metadata.FilterMetadata[tunnelMetadata].Fields
				fields["cluster"], fields["name"] = structpb.NewStringValue(tunnels.Name), structpb.NewStringValue(gatewayServerName(tunnelName, e.Service))
			}
			b.nameDestination(c, SideExternal, e.Service, ExternalPort)
			b.markCluster(c, serverFirstKey, e.ServerFirst)
			b.markCluster(c, forwardedKey, true)
			b.add(c.Name, c)
		}
	}
}

// egressGatewayCluster returns a cluster of the gateway's instances. It has the settings of any callee's cluster. The kind
// selects the SNI.
func (b *builder) egressGatewayCluster(e *Egress, protocol Protocol, kind string) *clusterv3.Cluster {
	c := b.destinationCluster(&Destination{
		Service: e.Service, Port: ExternalPort, ID: e.Gateway.ID, Protocol: protocol, Host: gatewayServerName(kind, e.Service), Upgrades: e.upgrades(),
		Affinity: Affinity{Caller: e.hasPortRanges()}, // an FTP server expects all connections of a session from one address
	})
	c.Name = GatewayCluster(e.Service, e.Gateway.Name, protocol == TCP)
	c.TransportSocketMatches, c.HealthChecks[0].TransportSocketMatchCriteria = nil, nil // healthName already marks health checks
	if kind == requestsName && b.host.CountsTraffic {
		tls := b.clusterTLS(c)
		tls.Sni += gatewayHealthSuffix
		b.useForHealthChecks(c, tls)
	}
	if kind == requestsName {
		b.allowTunnels(c, &Destination{Protocol: protocol})
	}
	return c
}

// addToGatewayListener adds the variant of toGatewayListener that a service needs, unless another service has added it,
// and returns its name.
func (b *builder) addToGatewayListener(e *Egress) string {
	const (
		endpoint = "metadata.filter_metadata['" + tunnelMetadata + "']"
		host     = "(" + endpoint + ".host!=''?" + endpoint + ".host:string(filter_state['" + dynamicHostKey + "']))"
	)
	name, port := toGatewayListener, endpoint+".port"
	if e.hasPortRanges() {
		name, port = name+rangesSuffix, stateText(dialedPortKey)
	}
	if slices.ContainsFunc(b.listeners, func(l *unboundListener) bool { return l.Name == name }) {
		return name
	}
	proxy := relayProxy(noCluster)
	proxy.StatPrefix, proxy.MaxConnectAttempts = "zt.gateway", wrapperspb.UInt32(2) // see outboundTCPListener
	l := b.tunnelListener(name, b.countUnconnected(proxy, toDestination()))
	l.FilterChains[0].Filters = slices.Insert(l.FilterChains[0].Filters, 0, b.connectionState(
		// An SNI cannot contain the colons of an IPv6 address.
		forEnvoy(b.computed("envoy.network.upstream_server_name", endpoint+".name+'.'+"+port+"+'.'+"+host+".replace(':','-')")),
		forEnvoy(b.computed("envoy.tcp_proxy.cluster", endpoint+".cluster")),
	))
	b.addListener(l, 0, true)
	return name
}

// egressGatewayRoutes redirects the request routes of a service that has a Gateway to that gateway, and returns them.
func (b *builder) egressGatewayRoutes(e *Egress, routes []*routev3.Route) []*routev3.Route {
	if e.Gateway.Problem != "" {
		route := b.noGrant()
		route.GetDirectResponse().Body = &corev3.DataSource{Specifier: &corev3.DataSource_InlineString{
			InlineString: "calls to " + e.Service + " are denied, because " + e.Gateway.Problem + "\n",
		}}
		route.ResponseHeadersToAdd[0].Header.Value = ReasonNoGateway
		return []*routev3.Route{route}
	}
	for _, r := range routes {
		r.GetRoute().ClusterSpecifier = &routev3.RouteAction_Cluster{Cluster: GatewayCluster(e.Service, e.Gateway.Name, false)}
	}
	return routes
}

// keepGatewayReasons stops a virtual host from removing the reason and the decision ID from a gateway's responses, and
// returns the virtual host. The gateway has already removed any such headers that the server sent.
func keepGatewayReasons(host *routev3.VirtualHost) *routev3.VirtualHost {
	return keepReasons(host, leadsToGateway)
}

func leadsToGateway(r *routev3.Route) bool {
	return strings.Contains(r.GetRoute().GetCluster(), "/"+gatewayMark)
}

// keepReasons exempts some routes from a virtual host's changes to the response headers, and returns the virtual host.
func keepReasons(host *routev3.VirtualHost, exempt func(*routev3.Route) bool) *routev3.VirtualHost {
	if !slices.ContainsFunc(host.Routes, exempt) {
		return host
	}
	for _, r := range host.Routes {
		if !exempt(r) {
			r.ResponseHeadersToRemove = slices.Concat(r.ResponseHeadersToRemove, host.ResponseHeadersToRemove)
			r.ResponseHeadersToAdd = slices.Concat(r.ResponseHeadersToAdd, host.ResponseHeadersToAdd)
		}
	}
	host.ResponseHeadersToRemove, host.ResponseHeadersToAdd = nil, nil
	return host
}

// EgressGatewayPort names the resources of the port on which an egress gateway accepts calls from the mesh.
const EgressGatewayPort = "egress"

// These filter state keys describe a connection to an egress gateway.
const (
	gatewayNameKey = "zt.gateway.name" // the SNI, if it has one of the expected forms
	gatewayPortKey = "zt.gateway.port" // see GatewayPortOf
)

// egressGatewayListeners builds the listener of an egress gateway, and the internal listeners behind it. As on a served port,
// a connection must pass mTLS and the gate. The SNI selects the gate and the filter chain.
func (b *builder) egressGatewayListeners() {
	name := InboundListener(EgressGatewayPort)
	l := newListener(name)
	l.TrafficDirection = corev3.TrafficDirection_INBOUND
	b.addTLSInspector(l, false)
	l.AccessLog = append([]*accesslogv3.AccessLog{b.terminationLog()}, b.countRefusedOn(name, stateFormat(gatewayPortKey), true)...)
	chain := func(name string, protocol Protocol, filters ...*listenerv3.Filter) *onMatch {
		l.FilterChains = append(l.FilterChains, &listenerv3.FilterChain{
			Name:                          name,
			TransportSocket:               b.serverTLS(&Inbound{Protocol: protocol}),
			TransportSocketConnectTimeout: durationpb.New(handshakeTimeout),
			Filters: append([]*listenerv3.Filter{
				b.connectionState(b.gatewayPortState()...),
				b.networkFilterByECDS(GateName(b.c.Workload, EgressGatewayPort), denyAllNetwork()),
			}, filters...),
		})
		return b.useChain(name)
	}
	port := &Inbound{Name: stateFormat(gatewayPortKey), Protocol: HTTP2}
	requests := chain(name, HTTP2, b.egressGatewayRequestFilter(port))
	b.logClosedHTTPConnections(l, port)
	tunnels := chain(name+tunnelPortSuffix, TCP, b.egressGatewayTunnelFilters()...)
	l.FilterChainMatcher = asMatcher(b.byPrefix(b.typedConfig("sni", &networkinputv3.ServerNameInput{}), map[string]*onMatch{tunnelName + ".": tunnels}, requests))
	if b.host.Pod {
		withoutSocket(l)
	}
	b.addListener(l, b.c.Gateway.Egress.Port, false)
	b.egressGatewayTunnelListeners()
}

// gatewayPortState returns the filter state values that do what GatewayPortOf does.
func (b *builder) gatewayPortState() []*setstatev3.FilterStateValue {
	const sni = "connection.requested_server_name"
	name := stateText(gatewayNameKey)
	plain := "(" + isCountingCaller + "?" + sni + ".substring(" + strconv.Itoa(len(countingCaller)) + "):" + sni + ")"
	return []*setstatev3.FilterStateValue{
		b.computed(gatewayNameKey, plain+".matches('"+gatewayNameExpr+"')?"+plain+":''"),
		b.computed(gatewayPortKey, gatewayLabel(2)+"+'/'+"+gatewayLabel(1)+"+("+name+".startsWith('"+requestsName+".')?'':'"+tunnelPortSuffix+"')"),
	}
}

// gatewayLabel returns the CEL expression for one label of the name in gatewayNameKey.
func gatewayLabel(i int) string {
	return stateText(gatewayNameKey) + ".split('.')[" + strconv.Itoa(i) + "]"
}

// egressGatewayPolicy builds everything that depends on an egress gateway's services, apart from their clusters.
func (b *builder) egressGatewayPolicy() {
	b.addExtension(GateName(b.c.Workload, EgressGatewayPort), b.egressGatewayGate())
	b.egressGatewayRequestResources()
	b.egressGatewayTunnelResources()
}

// egressGatewayGate returns the filter that applies the gate of the port that a connection has selected.
func (b *builder) egressGatewayGate() proto.Message {
	gates := map[string]*onMatch{}
	for _, s := range b.c.Forwarded() {
		gates[s.Service], gates[s.Service+tunnelPortSuffix] = b.gateMatcher(s.RequestGate), b.gateMatcher(s.TunnelGate)
	}
	return gateFilter(b.byExact(b.filterStateInput(gatewayPortKey), gates, b.action(ActionDefault, rbacv3.RBAC_DENY)))
}

// gatewayPortHeader passes gatewayPortKey from the connection manager to the routes, which select the virtual host by
// it. Callers cannot set this header, and it is removed before the request leaves the gateway.
const gatewayPortHeader = "x-ztmesh-service"

// egressGatewayRequestFilter returns the connection manager that authorizes and forwards the requests for external services.
func (b *builder) egressGatewayRequestFilter(port *Inbound) *listenerv3.Filter {
	w := b.c.Workload
	hcm := b.loggedConnectionManager("in_"+EgressGatewayPort,
		b.httpFilter("envoy.filters.http.health_check", healthResponder()),
		b.httpFilter(routeFilter, setFilterState(routeStateKey, "%ROUTE_NAME%")),
		b.httpFilterByECDS(ShadowName(w, EgressGatewayPort), emptyChain()),
		b.httpFilterByECDS(PolicyName(w, EgressGatewayPort), b.denyAllChain()),
	)
	// Only HTTP/2 has pings, which let the gate terminate the requests of a caller that has lost access.
	hcm.CodecType = hcmv3.HttpConnectionManager_HTTP2
	hcm.Http2ProtocolOptions.ConnectionKeepalive = callerPings(b.tracksStreams(port))
	// The routes decide which requests may be WebSockets. The gateways of earlier releases keep their listeners.
	hcm.Http2ProtocolOptions.AllowConnect = b.host.IsolatesStreams
	hcm.CommonHttpProtocolOptions.MaxConnectionDuration = durationpb.New(b.c.MaxConnectionAge)
	b.listenerWindows(hcm, b.peerWindow(), peerConnectionWindow)
	// The server learns neither the caller's identity nor its address.
	hcm.ForwardClientCertDetails, hcm.SetCurrentClientCertDetails, hcm.SkipXffAppend = hcmv3.HttpConnectionManager_SANITIZE, nil, true
	b.addEarlyHeader(hcm, setHeader(gatewayPortHeader, stateFormat(gatewayPortKey)))
	hcm.LocalReplyConfig = explainDenial()
	hcm.LocalReplyConfig.Mappers = append(hcm.LocalReplyConfig.Mappers, explainMaxConnections(append(b.refusalID(), retryHeader())...), b.markRetriable(), explainTooLarge())
	b.reportDeadlines(hcm)
	b.identifyRefusals(hcm, statedDetails())
	b.logRequestFailures(hcm)
	b.countServed(hcm, port, false)
	b.logOpenStreams(hcm)
	if b.tracksStreams(port) {
		b.logStreamConnections(hcm, port)
	}
	hcm.RouteSpecifier = routesByRDS(InboundListener(EgressGatewayPort))
	return b.networkFilter("envoy.filters.network.http_connection_manager", hcm)
}

// egressGatewayRequestResources builds the routes and the policies behind egressGatewayRequestFilter. Each service has a virtual
// host of its own, whose routes match only that service's hosts and ports. The policy has this structure:
//
//	route = ext/shop/pay  → Blocks, malformed requests and rules of the service, as on a served port
//	otherwise             → DENY host
func (b *builder) egressGatewayRequestResources() {
	rc := &routev3.RouteConfiguration{Name: InboundListener(EgressGatewayPort), VhostHeader: gatewayPortHeader, RequestHeadersToRemove: []string{gatewayPortHeader}}
	rules, shadows, headers := map[string]*onMatch{}, map[string]*onMatch{}, map[string][]string{}
	var allRules, shadowRules []Rule
	for _, s := range b.c.Forwarded() {
		if len(s.RequestGate) == 0 {
			continue
		}
		rc.VirtualHosts = append(rc.VirtualHosts, b.forwardedHost(s.destination(), s.Excluded))
		route, in := externalRoute(s.Service), s.inbound()
		rules[route], headers[route] = b.denyBlocked(s.Blocks, asOnMatch(b.requestMatcher(in, s.Rules))), s.ProtectedHeaders
		allRules = append(allRules, s.Rules...)
		if s.Shadow != nil {
			shadows[route], shadowRules = asOnMatch(b.requestMatcher(in, s.Shadow.Rules)), append(shadowRules, s.Shadow.Rules...)
		}
	}
	b.listForwardedServices(rc)
	b.add(rc.Name, rc)

	byRoute, shadow := b.filterStateInput(routeStateKey), emptyChain()
	if len(shadows) > 0 {
		shadow = b.policyChain(inputsOf(shadowRules), &httprbacv3.RBAC{
			ShadowMatcher: asMatcher(b.byExact(byRoute, shadows, b.action(ActionMesh, rbacv3.RBAC_ALLOW))), ShadowRulesStatPrefix: RBACStatPrefix,
		})
	}
	b.addExtension(ShadowName(b.c.Workload, EgressGatewayPort), shadow)
	n := inputsOf(allRules)
	n.routeHeaders = headers
	policy := b.policyChain(n, &httprbacv3.RBAC{
		Matcher: asMatcher(b.byExact(byRoute, rules, b.action(ActionHost, rbacv3.RBAC_DENY))), RulesStatPrefix: RBACStatPrefix,
	})
	if b.leasesRequests() {
		policy = filterChain(slices.Concat(chainedFilters(policy), b.leaseExternalRequests(leasecall.Forwarded))...)
	}
	b.addExtension(PolicyName(b.c.Workload, EgressGatewayPort), policy)
}

// forwardedHost returns the virtual host of one service. It combines the virtual hosts that a caller without a gateway
// would have for the service.
func (b *builder) forwardedHost(e Egress, excluded []Egress) *routev3.VirtualHost {
	if e.Plaintext && e.hasPort(defaultHTTPPort) {
		e.Port = defaultHTTPPort // the caller has chosen the port, and omits only the scheme's default
	}
	var hosts []*routev3.VirtualHost
	b.withOnly(e, func(alone *builder) { hosts = alone.externalHosts() })
	hosts = append(hosts, b.excludedHosts(&e, excluded)...)
	// An exact host precedes the wildcards, and a longer wildcard precedes a shorter one.
	slices.SortStableFunc(hosts, func(x, y *routev3.VirtualHost) int {
		return cmp.Or(strings.Count(x.Domains[0], "*")-strings.Count(y.Domains[0], "*"), len(y.Domains[0])-len(x.Domains[0]))
	})
	out := &routev3.VirtualHost{Name: e.Service, Domains: []string{e.Service}}
	for _, host := range hosts {
		authority := "(?i)" + strings.Replace(regexp.QuoteMeta(host.Domains[0]), `\*`, ".+", 1) + `(:\d+)?`
		for _, r := range onlyIf(host.Routes, headerMatches(":authority", authority)) {
			r.RequestHeadersToRemove = slices.Concat(r.RequestHeadersToRemove, host.RequestHeadersToRemove)
			r.ResponseHeadersToRemove = slices.Concat(r.ResponseHeadersToRemove, b.proxyOnlyHeaders())
			r.ResponseHeadersToAdd = slices.Concat(r.ResponseHeadersToAdd, host.ResponseHeadersToAdd)
			out.Routes = append(out.Routes, r)
		}
	}
	return out
}

// excludedHosts returns virtual hosts that deny the requests for the excluded hosts and ports of a service. They have no
// route for the service's other ports.
func (b *builder) excludedHosts(e *Egress, excluded []Egress) (out []*routev3.VirtualHost) {
	for _, x := range excluded {
		if x.Protocol == TCP {
			continue
		}
		// A request that names none of the service's ports goes to the default port. If that port is excluded, only the
		// requests that name a remaining port escape the denial.
		deniesDefault := x.hasPort(e.Port)
		var ports []string
		for _, port := range e.ports() {
			if x.hasPort(port) != deniesDefault {
				ports = append(ports, portText(port))
			}
		}
		for _, host := range x.Hosts {
			routes := []*routev3.Route{b.noGrant()}
			if ports != nil {
				named := headerMatches(":authority", ".*:("+strings.Join(ports, "|")+")")
				named.InvertMatch = deniesDefault
				onlyIf(routes, named)
			}
			out = append(out, &routev3.VirtualHost{Domains: []string{host}, Routes: routes})
		}
	}
	return out
}

// withOnly calls f with a builder whose configuration has e as its only external service. The function must not add
// resources.
func (b *builder) withOnly(e Egress, f func(*builder)) {
	c := *b.c
	c.Egress = []Egress{e}
	alone := &builder{c: &c, host: b.host}
	f(alone)
	b.errs = append(b.errs, alone.errs...)
}

// An egress gateway handles a tunnel in two stages. The first stage ends mTLS, and its gate terminates the tunnel when
// the caller loses access. The second stage is an internal listener that can inspect the application's ClientHello, and
// that decides whether and where to connect.
//
// The second stage authorizes the caller with CEL, because Envoy runs RBAC filters only after the client has sent data,
// and the client of a server-first protocol sends none.
const (
	forwardUninspected = "gateway/forward/none" // LDS and CDS
	forwardInspected   = "gateway/forward/tls"  // LDS and CDS
	inspectionsName    = "gateway/inspections"  // ECDS: chooses between these listeners
	tunnelVerdictName  = "gateway/verdict"      // ECDS

	gatewayCallerKey  = "zt.gateway.caller"
	gatewaySubjectKey = "zt.gateway.subject"   // of the caller's certificate; set only while an instance is blocked
	gatewayHostKey    = "zt.gateway.host"      // the destination as the caller has named it
	gatewayActionKey  = "zt.gateway.action"    // the name of the equivalent RBAC action
	gatewayAllowedKey = "zt.gateway.allowed"   // set only if the action is a grant
	gatewayInspectKey = "zt.gateway.inspected" // set only by forwardInspected

	callerTag = "caller"
	actionTag = "action"
)

// egressGatewayTunnelFilters returns the filters of the first stage that follow the gate.
func (b *builder) egressGatewayTunnelFilters() []*listenerv3.Filter {
	host, port := stateText(gatewayHostKey), gatewayLabel(3)
	state := &networkstatev3.Config{
		OnNewConnection: []*setstatev3.FilterStateValue{
			shared(b.computed(gatewayPortKey, stateText(gatewayPortKey))),
			shared(b.computed(gatewayHostKey, stateText(gatewayNameKey)+".split('.',5)[4]")),
			// The second stage finds the port and any IP address in its local address. Envoy ignores an invalid address.
			forEnvoy(shared(b.computed(localAddressKey, "'0.0.0.0:'+"+port))),
			forEnvoy(shared(b.computed(localAddressKey, host+".matches('^[0-9.]+$')?"+host+"+':'+"+port+":"+
				host+".matches('^[0-9a-f]*-[0-9a-f]*-[0-9a-f-]*$')?'['+"+host+".replace('-',':')+']:'+"+port+":''"))),
			forEnvoy(shared(filterStateValue(remoteAddressKey, "%DOWNSTREAM_REMOTE_ADDRESS%"))),
		},
		OnDownstreamTlsHandshake: []*setstatev3.FilterStateValue{shared(filterStateValue(gatewayCallerKey, checkedCaller))},
	}
	if b.leasesRequests() {
		state.OnNewConnection = append(state.OnNewConnection, shared(filterStateValue(socketKey, socketFormat)))
	}
	proxy := relayProxy(forwardUninspected)
	proxy.StatPrefix = "zt.gateway"
	proxy.UpstreamConnectMode, proxy.MaxEarlyDataBytes = tcpproxyv3.UpstreamConnectMode_ON_DOWNSTREAM_TLS_HANDSHAKE, wrapperspb.UInt32(bufferLimit)
	proxy.MaxDownstreamConnectionDuration = b.maxTCPDuration(true)
	if b.host.Secrets == FromAgent {
		proxy.AccessLog, proxy.AccessLogOptions = []*accesslogv3.AccessLog{b.agentLog(nil, customTag(portTag, stateFormat(gatewayPortKey)))}, b.connectionLogOptions()
	}
	return []*listenerv3.Filter{
		b.networkFilter("envoy.filters.network.set_filter_state", state),
		stateByECDS(inspectionsName),
		b.networkFilter("envoy.filters.network.tcp_proxy", proxy),
	}
}

// egressGatewayTunnelListeners builds the listeners of the second stage and the clusters that connect to them.
func (b *builder) egressGatewayTunnelListeners() {
	for _, name := range []string{forwardUninspected, forwardInspected} {
		l := b.tunnelListener(name, b.forwardingProxy())
		filters := []*listenerv3.Filter{stateByECDS(tunnelVerdictName)}
		if name == forwardInspected {
			b.addTLSInspector(l, false) // a timeout closes the connection, so that a late ClientHello cannot evade the check
			l.ListenerFiltersTimeout = durationpb.New(headersTimeout)
			filters = slices.Insert(filters, 0, b.connectionState(filterStateValue(gatewayInspectKey, "true")))
		}
		l.ListenerFilters = append(b.restoreDestination(), l.ListenerFilters...)
		l.FilterChains[0].Filters = append(filters, l.FilterChains[0].Filters...)
		b.addListener(l, 0, false)
		b.add(name, b.internalCluster(name, name))
	}
}

// forwardingProxy returns the TCP proxy of the second stage, which logs and counts the tunnels.
func (b *builder) forwardingProxy() *tcpproxyv3.TcpProxy {
	proxy := closingProxy()
	proxy.StatPrefix, proxy.MaxConnectAttempts = "zt.gateway", wrapperspb.UInt32(2) // see outboundTCPListener
	granted := hasState(gatewayAllowedKey)
	c := Counted{Action: stateFormat(gatewayActionKey), Side: SideCallee, Port: stateFormat(gatewayPortKey), Peer: stateFormat(gatewayCallerKey)}
	b.countConnections(proxy, c)
	for _, l := range proxy.AccessLog {
		l.Filter = allFilters(l.Filter, b.celFilter(granted))
	}
	denied := allFilters(connectionEnded(), b.celFilter("!"+granted))
	if b.host.CountsTraffic {
		c.Action, c.Details = "", reason.DeniedBy(c.Action)
		proxy.AccessLog = append(proxy.AccessLog, b.statsLog(denied, maxUnconnected, c.counter(UnconnectedStat)))
	}
	proxy.AccessLogOptions = openConnectionOptions()
	proxy.AccessLog = append(append(proxy.AccessLog, b.accessLog("tcp")...), b.grpcLog(anyFilter(denied, allFilters(connectionOpen(), sampled())), &grpclogv3.CommonGrpcAccessLogConfig{
		LogName:             DecisionLog,
		GrpcService:         grpcService(XDSCluster),
		BufferFlushInterval: durationpb.New(decisionFlush),
		BufferSizeBytes:     wrapperspb.UInt32(decisionBuffer),
		CustomTags: []*tracingv3.CustomTag{
			customTag(callerTag, c.Peer), customTag(portTag, c.Port), customTag(actionTag, stateFormat(gatewayActionKey)),
			customTag(hostTag, stateFormat(gatewayHostKey)),
		},
	}))
	b.logConnectFailures(proxy)
	if b.leasesRequests() {
		b.logOpenCalls(proxy, c.Port, connectionDestination(gatewayHostKey), stateFormat(socketKey), granted)
	}
	return proxy
}

// ForwardedConnection describes a tunnel in the DecisionLog of an egress gateway.
type ForwardedConnection struct {
	Caller  string // the SPIFFE ID
	Port    string // see GatewayPortOf
	Action  string // names the grant, or the reason for a denial
	Allowed bool
	Host    string // the name or address that the caller asked for
}

// ReadForwardedConnection reports whether a log entry describes a tunnel through an egress gateway.
func ReadForwardedConnection(common *accesslogdatav3.AccessLogCommon) (ForwardedConnection, bool) {
	tags := common.GetCustomTags()
	_, ok := tags[callerTag]
	return ForwardedConnection{
		Caller: tags[callerTag], Port: tags[portTag], Action: tags[actionTag], Allowed: reason.Parse(tags[actionTag]).Kind == reason.Grant, Host: tags[hostTag],
	}, ok
}

// egressGatewayTunnelResources builds the ECDS resources of both stages. The verdict selects the destination in the same way
// as a caller's classifier does, but only among the hosts, addresses and ports of the service that the caller has named.
func (b *builder) egressGatewayTunnelResources() {
	const sni, sniKey, addressKey = "connection.requested_server_name", "zt.gateway.sni", "zt.gateway.address"
	values := []*setstatev3.FilterStateValue{
		filterStateValue(gatewayActionKey, ActionDefault),
		filterStateValue(originKey, originIntercepted), // see selectByAddress
		filterStateValue(selectionKey, refuseOther.String()),
		b.computed(dialedNameKey, plainName(stateText(gatewayHostKey))),
		b.computed(sniKey, plainName(sni)),
	}
	var inspected []lookupEntry
	var uninspected []string // conditions that select the server-first ports of inspected services
	for _, s := range b.c.Forwarded() {
		if len(s.TunnelGate) == 0 {
			continue
		}
		port := s.Service + tunnelPortSuffix
		if s.Passthrough && !s.ServerFirst && len(s.Hosts) > 0 {
			inspected = append(inspected, lookupEntry{port, forwardInspected})
			if s.hasPortRanges() {
				uninspected = append(uninspected, stateIs(gatewayPortKey, port)+"&&"+portIn("int("+gatewayLabel(3)+")", s.PortRanges...))
			}
			for _, number := range s.ports() {
				if (classifierRule{Egress: &s.Egress, port: number}).serverFirst() {
					uninspected = append(uninspected, stateIs(gatewayPortKey, port)+"&&"+gatewayLabel(3)+"=='"+strconv.Itoa(int(number))+"'")
				}
			}
		}
		values = append(values, onlyWhen(stateIs(gatewayPortKey, port), append(b.admitCallers(&s), b.selectDestination(s.destination(), s.Excluded)...))...)
	}
	granted := stateText(gatewayActionKey) + ".startsWith('" + reason.Prefix(reason.Grant) + "')"
	deny := func(action, condition string) *setstatev3.FilterStateValue {
		return b.computed(gatewayActionKey, granted+"&&("+condition+")?'"+action+"':''")
	}
	kind, verdict := selected(kindField), selected(verdictField)
	sameName := hasState(sniKey) + "&&" + stateText(sniKey) + "==" + stateText(dialedNameKey)
	values = append(values,
		deny(VerdictForbidden, verdict+"=='"+VerdictForbidden+"'"),
		deny(ActionHost, verdict+"!='"+VerdictGrant+"'"),
		// The first condition is true only while the two stages have different versions of a service.
		deny(VerdictNotInspectable, selected(inspectionField)+"!='"+string(inspectNothing)+"'&&!"+hasState(gatewayInspectKey)+"||"+kind+"=='"+kindHTTP+"'&&"+sni+"==''"),
		deny(VerdictSNIMismatch, sni+"!=''&&!("+sameName+")"),
		filterStateValue(addressKey, "%DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT%"),
		b.computed(gatewayHostKey, kind+"=='"+kindAddress+"'?"+stateText(addressKey)+":"+stateText(dialedNameKey)),
		destinationState(stateFormat(gatewayHostKey)),
		forEnvoy(b.computed("envoy.tcp_proxy.per_connection_idle_timeout_ms", selected(idleField))),
		b.computed(gatewayAllowedKey, granted+"?'true':''"),
		forEnvoy(b.computed("envoy.tcp_proxy.cluster", granted+"?"+selected(clusterField)+":''")),
	)
	values = append(values, b.noteReserved(selected(serviceField), b.c.forwardedDestinations())...)
	b.addExtension(tunnelVerdictName, &networkstatev3.Config{OnNewConnection: append(values, b.shareDialedPort()...)})

	inspections := &networkstatev3.Config{}
	for _, expression := range lookupExpressions(stateText(gatewayPortKey), inspected, 64) {
		inspections.OnNewConnection = append(inspections.OnNewConnection, forEnvoy(b.computed("envoy.tcp_proxy.cluster", expression)))
	}
	for _, condition := range uninspected {
		inspections.OnNewConnection = append(inspections.OnNewConnection, forEnvoy(b.computed("envoy.tcp_proxy.cluster", condition+"?'"+forwardUninspected+"':''")))
	}
	if slices.ContainsFunc(b.c.Forwarded(), func(s ForwardedService) bool { return slices.ContainsFunc(s.Blocks, Block.hasSubjects) }) {
		inspections.OnDownstreamTlsHandshake = []*setstatev3.FilterStateValue{shared(filterStateValue(gatewaySubjectKey, "%DOWNSTREAM_PEER_SUBJECT%"))}
	}
	b.addExtension(inspectionsName, inspections)
}

// admitCallers returns the filter state values that set the action for the callers in a service's TunnelGate.
func (b *builder) admitCallers(s *ForwardedService) (values []*setstatev3.FilterStateValue) {
	const perExpression = 200        // Envoy limits the size of an expression
	callers := map[string][]string{} // by action
	for _, g := range s.TunnelGate {
		if i := slices.IndexFunc(s.Blocks, func(k Block) bool { return k.Callers == nil || k.Callers.includes(b.c, g.ID) }); i >= 0 {
			action := reason.ByBlock(s.Blocks[i].Name)
			callers[action] = append(callers[action], g.ID)
		} else if i := slices.IndexFunc(s.TunnelRules, func(r Rule) bool { return r.Callers.includes(b.c, g.ID) }); i >= 0 {
			action := reason.ByGrant(s.TunnelRules[i].Grant)
			callers[action] = append(callers[action], g.ID)
		}
	}
	for _, action := range slices.Sorted(maps.Keys(callers)) {
		for ids := range slices.Chunk(callers[action], perExpression) {
			// A search in one string is cheaper than a list, which CEL builds for every evaluation. An ID has no spaces.
			values = append(values, b.computed(gatewayActionKey, "' "+strings.Join(ids, " ")+" '.contains(' '+"+stateText(gatewayCallerKey)+"+' ')?'"+action+"':''"))
		}
	}
	for _, k := range s.Blocks {
		if k.hasSubjects() {
			values = append(values, b.computed(gatewayActionKey, k.listsSubject(stateText(gatewaySubjectKey))+"?'"+reason.ByBlock(k.Name)+"':''"))
		}
	}
	return values
}

// selectDestination returns the filter state values that set the selection if one service has the destination.
// An excluded destination gets the selection of a service without a grant.
func (b *builder) selectDestination(e Egress, excluded []Egress) (values []*setstatev3.FilterStateValue) {
	b.withOnly(e, func(alone *builder) {
		alone.c.UngrantedEgress = slices.Clone(excluded)
		for i := range excluded {
			alone.c.UngrantedEgress[i].Protocol = TCP // an HTTP service would also exclude defaultHTTPPort
		}
		values = append(alone.selectByName(newHostRules(alone.c.serviceRules(false)), dialedNameKey), alone.selectByAddress()...)
	})
	return values
}

// onlyWhen makes the values from the computed method apply only if a CEL condition is true, and returns the values.
func onlyWhen(condition string, values []*setstatev3.FilterStateValue) []*setstatev3.FilterStateValue {
	for _, v := range values {
		source := v.GetFormatString().GetTextFormatSource()
		if expression, ok := strings.CutPrefix(source.GetInlineString(), "%CEL("); ok {
			source.Specifier = &corev3.DataSource_InlineString{InlineString: "%CEL(" + condition + "?(" + strings.TrimSuffix(expression, ")%") + "):'')%"}
		}
	}
	return values
}
