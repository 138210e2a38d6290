package xds

import (
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	matcherv3 "github.com/cncf/xds/go/xds/type/matcher/v3"
	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	proxyprotocolv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/proxy_protocol/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	earlymutationv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/http/early_header_mutation/header_mutation/v3"
	networkinputv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/common_inputs/network/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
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
	filters := with(common, GatewayIngress{Login: in.Login, Certificates: in.Certificates})
	common.Providers, common.LoginKeys = nil, ""
	routes := with(common, *in)
	routes.Destinations = c.Destinations
	all := []part{
		{"public listeners", with(common, GatewayIngress{
			Ports: in.Ports, HTTPPort: in.HTTPPort, AllAddresses: in.AllAddresses, Certificates: in.Certificates, LoadBalancers: in.LoadBalancers,
		}), (*builder).publicListeners},
		{"public filters", filters, (*builder).edgeFilterResources},
		{"public routes", routes, (*builder).publicRouteResources},
	}
	for i := range c.Destinations {
		one := common
		one.Destinations = c.Destinations[i : i+1]
		all = append(all, part{"backend " + one.Destinations[0].Cluster(), &one, (*builder).backendCluster})
	}
	return all
}

// backendCluster builds the cluster through which a gateway reaches the only destination of a part.
func (b *builder) backendCluster() {
	d := &b.c.Destinations[0]
	b.add(d.Cluster(), b.gatewayAccessCluster(d))
}

// destination returns the destination of a cluster in a canonical configuration, or nil if no grant allows calling it.
func (c *Config) destination(cluster string) *Destination {
	i, ok := slices.BinarySearchFunc(c.Destinations, cluster, func(d Destination, name string) int {
		return strings.Compare(d.Cluster(), name)
	})
	if !ok {
		return nil
	}
	return &c.Destinations[i]
}

// Limits for clients outside the mesh.
const (
	publicHeadersTimeout = 20 * time.Second
	publicHeadersKiB     = 64
	publicHeaders        = 200
	publicStreams        = 128
	publicBufferLimit    = 256 << 10
)

// certificateHeader tells the routes which certificate a connection uses. Clients cannot set it, and applications do
// not receive it.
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

// publicListeners builds the listeners for clients outside the mesh.
func (b *builder) publicListeners() {
	in := b.c.Ingress()
	for _, p := range in.Ports {
		b.addPublicListener(b.httpsListener(p), p)
	}
	if in.HTTPPort != 0 {
		direct := slices.ContainsFunc(in.Ports, func(p PublicPort) bool { return !p.ProxyProtocol })
		p := PublicPort{Port: in.HTTPPort, ProxyProtocol: !direct}
		l := newListener(publicHTTP)
		l.FilterChains = []*listenerv3.FilterChain{b.httpChain(publicHTTP, b.publicManager(p, publicHTTP, b.publicHealthFilter()))}
		if ranges := in.allLoadBalancers(); ranges != nil && p.ProxyProtocol {
			l.FilterChainMatcher = b.onlyFrom(ranges, b.useChain(publicHTTP))
		}
		b.addPublicListener(l, p)
	}
}

// allLoadBalancers returns the load balancers of all ports, or nil if any port accepts connections from everywhere.
func (in *GatewayIngress) allLoadBalancers() (all []string) {
	for _, p := range in.Ports {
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
	l.TcpKeepalive = tcpKeepalive()
	if p.ProxyProtocol {
		l.ListenerFilters = slices.Insert(l.ListenerFilters, 0, &listenerv3.ListenerFilter{
			Name:       "envoy.filters.listener.proxy_protocol",
			ConfigType: &listenerv3.ListenerFilter_TypedConfig{TypedConfig: b.any(&proxyprotocolv3.ProxyProtocol{})},
		})
	}
	u := &unboundListener{port: p.Port}
	switch {
	case b.host.Pod:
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
	sni := b.typedConfig("sni", &networkinputv3.ServerNameInput{})
	exact := map[string]*onMatch{}
	var wildcards []*fieldMatch
	for _, cert := range b.c.Ingress().Certificates {
		if cert.Port != p.Port {
			continue
		}
		for _, host := range cert.Hosts { // Envoy closes the connection if the chain does not exist
			if parent, ok := strings.CutPrefix(host, "*"); ok {
				wildcards = append(wildcards, &fieldMatch{Predicate: b.matches(sni, fullMatch(`[^.]+`+regexp.QuoteMeta(parent))), OnMatch: b.useChain(cert.chain())})
			} else {
				exact[host] = b.useChain(cert.chain())
			}
		}
		if cert.Ready {
			chain := b.httpChain(cert.chain(), b.httpsManager(p, cert.Name))
			chain.TransportSocket, chain.TransportSocketConnectTimeout = b.publicTLS(cert.Name), durationpb.New(handshakeTimeout)
			l.FilterChains = append(l.FilterChains, chain)
		}
	}
	others := b.useChain(l.Name + "/none")
	if len(l.FilterChains) == 0 {
		// A listener needs a chain, and only a chain makes Envoy request the routes and filters. Nothing selects this one.
		l.FilterChains = []*listenerv3.FilterChain{b.httpChain(l.Name+"/unused", b.httpsManager(p, "unused"))}
	} else if p.TrustedHops > 0 { // many HTTP load balancers send no SNI, or their own name for the gateway
		others = b.useChain(l.FilterChains[0].Name)
	}
	l.FilterChainMatcher = b.onlyFrom(b.c.Ingress().LoadBalancers[p.Port], b.byExact(sni, exact, asOnMatch(matcherList(others, wildcards...))))
	return l
}

func (b *builder) publicTLS(certificate string) *corev3.TransportSocket {
	return b.tlsSocket(&tlsv3.DownstreamTlsContext{CommonTlsContext: &tlsv3.CommonTlsContext{
		TlsParams:                      &tlsv3.TlsParameters{TlsMinimumProtocolVersion: tlsv3.TlsParameters_TLSv1_2},
		TlsCertificateSdsSecretConfigs: []*tlsv3.SdsSecretConfig{sdsSecret(PublicSecretName(certificate), adsSource())},
		AlpnProtocols:                  []string{"h2", "http/1.1"},
	}})
}

// httpsManager returns the connection manager for the connections that use a certificate.
func (b *builder) httpsManager(p PublicPort, certificate string) *hcmv3.HttpConnectionManager {
	hcm := b.publicManager(p, PublicRoutes(p.Port), b.edgeFilters()...)
	hcm.SchemeHeaderTransformation = &corev3.SchemeHeaderTransformation{ // also sets X-Forwarded-Proto
		Transformation: &corev3.SchemeHeaderTransformation_SchemeToOverwrite{SchemeToOverwrite: "https"},
	}
	b.addEarlyHeader(hcm, setHeader(certificateHeader, literal(certificate)))
	allowWebSockets(hcm)
	// Only the routes of tunnels match CONNECT.
	hcm.UpgradeConfigs = append(hcm.UpgradeConfigs, &hcmv3.HttpConnectionManager_UpgradeConfig{UpgradeType: "CONNECT"})
	hcm.LocalReplyConfig = explainDenial()
	hcm.LocalReplyConfig.Mappers = slices.Concat(hcm.LocalReplyConfig.Mappers, limitMappers(), []*hcmv3.ResponseMapper{explainTooLarge(), {
		// Envoy's own text describes the connection to the service, which is no concern of outsiders.
		Filter: responseFlags("UF", "UH", "UC", "UR", "UO", "NC", "UPE"),
		Body:   inlineText("the service is unavailable\n"),
	}})
	b.reportDeadlines(hcm)
	hcm.AccessLog = append(hcm.AccessLog, b.edgeDecisionLog())
	b.reportShedRequests(hcm)
	b.countEdgeRequests(hcm)
	b.leaseAtGateway(hcm)
	return hcm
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
	hcm.XffNumTrustedHops, hcm.SkipXffAppend = p.TrustedHops, true    // the routes replace X-Forwarded-For
	hcm.ForwardClientCertDetails, hcm.SetCurrentClientCertDetails = hcmv3.HttpConnectionManager_SANITIZE, nil
	hcm.PreserveExternalRequestId = false
	hcm.EarlyHeaderMutationExtensions = slices.Insert(hcm.EarlyHeaderMutationExtensions, 0,
		b.filterConfig("untrusted", &earlymutationv3.HeaderMutation{Mutations: removeMatching(untrustedHeaders)}))
	return hcm
}

// untrustedHeaders matches the request headers that only proxies may set, and their lookalikes. Two of them are exempt:
// the login token is verified later, and Envoy reads the trusted part of X-Forwarded-For.
var untrustedHeaders = strings.Join([]string{
	"(" + anySpelling([]string{"x-envoy-", "x-b3-"}) + ").*",
	"x" + anySeparator + "ztmesh" + anySeparator + "(" + anythingBut("user") + ")",
	"x" + anySeparator + "forwarded" + anySeparator + "(" + anythingBut("for") + ")",
	lookalikeHeaders([]string{logintoken.Header, "x-forwarded-for"}),
	anySpelling([]string{"forwarded", "proxy", "x-real-ip", "x-request-id", "x-client-trace-id", "traceparent", "tracestate", "b3"}),
}, "|")

// publicHealthFilter returns the filter that responds to HealthPath on every host. It fails while the proxy drains.
func (b *builder) publicHealthFilter() *hcmv3.HttpFilter {
	return b.httpFilter("envoy.filters.http.health_check", healthResponder())
}

// legacyFormats is the runtime key that stops Envoy from translating three old commands in the values of headers.
const legacyFormats = "envoy.reloadable_features.remove_legacy_route_formatter"

// literalEscapes doubles each percent sign. Without legacyFormats, Envoy translates the old commands before it looks at
// doubled percent signs, and even decodes JSON escapes in their arguments. A command with an empty result therefore
// separates the name of each old command from its parenthesis.
var literalEscapes = func() *strings.Replacer {
	var pairs []string
	for _, command := range []string{"DYNAMIC_METADATA", "UPSTREAM_METADATA", "PER_REQUEST_STATE"} {
		pairs = append(pairs, "%"+command+"(", "%%"+command+"%FILTER_STATE(zt.unset)%(")
	}
	return strings.NewReplacer(append(pairs, "%", "%%")...)
}()

// literal returns the format string for a header whose value is s.
func literal(s string) string { return literalEscapes.Replace(s) }

// publicHTTP is the name of the listener and the routes of GatewayIngress.HTTPPort.
const publicHTTP = publicPrefix + "http"

// challengePath matches the path of an HTTP-01 challenge, whose token has at least 128 bits (RFC 8555, section 8.3).
const challengePath = `/\.well-known/acme-challenge/[A-Za-z0-9_-]{22,256}`

// plainHTTPRoutes returns the routes that answer ACME challenges and redirect the gateway's hosts to HTTPS. They never
// forward a request.
func (b *builder) plainHTTPRoutes() *routev3.RouteConfiguration {
	in := b.c.Ingress()
	var challenges []*routev3.Route
	if in.ACMEThumbprint != "" {
		r := respond("acme", &routev3.RouteMatch{PathSpecifier: &routev3.RouteMatch_SafeRegex{SafeRegex: &typematcherv3.RegexMatcher{Regex: challengePath}}}, 200, "")
		r.GetDirectResponse().Body, r.GetDirectResponse().BodyFormat = nil, &corev3.SubstitutionFormatString{
			Format: &corev3.SubstitutionFormatString_TextFormatSource{
				TextFormatSource: inlineText("%CEL(re.capture(request.url_path, '^/[^/]+/[^/]+/([A-Za-z0-9_-]+)$'))%." + in.ACMEThumbprint),
			},
		}
		challenges = append(challenges, r)
	}
	rc := ignorePort(&routev3.RouteConfiguration{Name: publicHTTP})
	added := map[string]bool{}
	redirect := func(h PublicHost) {
		if added[h.Host] {
			return
		}
		added[h.Host] = true
		to := Redirect{Host: h.Host, Port: h.PublicPort, Status: 308}
		rc.VirtualHosts = append(rc.VirtualHosts, &routev3.VirtualHost{
			Name: h.Host, Domains: hostDomains(h.Host),
			Routes: append(slices.Clone(challenges), &routev3.Route{Name: "https", Match: everyPath(), Action: &routev3.Route_Redirect{Redirect: to.action()}}),
		})
	}
	if in.Login != nil {
		redirect(in.Login.PublicHost)
	}
	for _, s := range in.Sites {
		for _, h := range s.Hosts {
			redirect(h)
		}
	}
	rc.VirtualHosts = append(rc.VirtualHosts, &routev3.VirtualHost{
		Name: "unknown", Domains: []string{"*"}, Routes: append(challenges, notFound()),
	})
	return rc
}

// gatewayAccessCluster returns the cluster with which a gateway calls a destination.
func (b *builder) gatewayAccessCluster(d *Destination) *clusterv3.Cluster {
	c := b.destinationCluster(d)
	if !d.Protocol.IsHTTP() {
		b.carryTunnels(c, d)
		b.nameHealthChecks(c)
		return c
	}
	c.PerConnectionBufferLimitBytes = wrapperspb.UInt32(publicBufferLimit) // Envoy passes this much at once to a client's buffer
	b.changeHTTPOptions(c, func(o *upstreamhttpv3.HttpProtocolOptions) {
		if h := o.GetExplicitHttpConfig().GetHttp2ProtocolOptions(); h != nil { // a port with PerConnection may use HTTP/1.1
			setWindows(h, gatewayStreamWindow, trafficConnectionWindow)
		}
	})
	tls := &tlsv3.UpstreamTlsContext{}
	if err := c.TransportSocket.GetTypedConfig().UnmarshalTo(tls); err != nil {
		b.errs = append(b.errs, err)
	}
	tls.Sni = EntranceServerName(d.Host)
	if b.serverName(d) != d.Host {
		tls.Sni = countingCaller + tls.Sni
	}
	c.TransportSocket = b.tlsSocket(tls)
	b.nameHealthChecks(c)
	return c
}

// EntranceServerName returns the SNI with which a gateway must connect to an HTTP port of the given host.
func EntranceServerName(host string) string { return gatewayAccessLabel + host }

// gatewayMarker returns the header that a gateway must add to every request that it forwards.
func (b *builder) gatewayMarker() *corev3.HeaderValueOption {
	return setHeader(gatewayAccessHeader, b.c.Workload)
}
