package xds

import (
	"slices"
	"strings"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	sniv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/cert_mappers/sni/v3"
	ondemandsecretv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/cert_selectors/on_demand_secret/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/structpb"
)

// This file builds the listener that terminates the application's TLS (see egress_tls_termination.go).
//
// The listener has routes of its own, which lead only to the service and port that the SNI selected. It depends on
// nothing but the presence of the CA, so changing the list of services drains no connection.
//
// Envoy requests a certificate for each SNI from the agent during the handshake. One certificate for all hosts would not
// do, because a wildcard of the spec matches subdomains of any depth, and a wildcard in a certificate does not.

// addTerminationListener adds the listener that terminates TLS, and the cluster that connects to it.
func (b *builder) addTerminationListener() {
	hcm := b.callsManager(terminationName, b.egressFilters()...)
	// Clients then open WebSockets with HTTP/1.1. Envoy would not add the Sec-WebSocket-Key that servers require.
	hcm.Http2ProtocolOptions.AllowConnect = false
	// An application that has sent a request trusts the CA. Its first request nearly always needs a new connection.
	hcm.AccessLog = append(hcm.AccessLog, b.handshakeLog(allFilters(requestEnded(), anyFilter(sampled(), b.celFilter(waitedForConnection)))))
	l := makeInternal(b.callsListener(terminationName, hcm))
	l.AccessLog = append(l.AccessLog, b.handshakeLog(nil))
	l.FilterChains[0].TransportSocket = b.terminationTLS()
	l.FilterChains[0].TransportSocketConnectTimeout = durationpb.New(handshakeTimeout)
	b.addListener(l, 0, true)
	b.add(terminationName, b.internalCluster(terminationName, terminationName))
}

// InstanceCAHeader marks the SDS streams on which Envoy requests a certificate from the instance's CA. The name of such
// a secret is an SNI, which the application chooses, so the agent must serve no other secret on these streams.
const InstanceCAHeader = "zt-instance-ca"

// terminationTLS returns the TLS settings with which the proxy appears as an external server.
func (b *builder) terminationTLS() *corev3.TransportSocket {
	source := agentSource()
	source.GetApiConfigSource().GrpcServices[0].InitialMetadata = []*corev3.HeaderValue{{Key: InstanceCAHeader, Value: "true"}}
	return b.tlsSocket(&tlsv3.DownstreamTlsContext{
		CommonTlsContext: &tlsv3.CommonTlsContext{
			TlsParams: &tlsv3.TlsParameters{
				TlsMinimumProtocolVersion: tlsv3.TlsParameters_TLSv1_2, TlsMaximumProtocolVersion: tlsv3.TlsParameters_TLSv1_3,
			},
			AlpnProtocols: []string{"h2", "http/1.1"},
			CustomTlsCertificateSelector: b.filterConfig("envoy.tls.certificate_selectors.on_demand_secret", &ondemandsecretv3.Config{
				ConfigSource:      source,
				CertificateMapper: b.filterConfig("envoy.tls.certificate_mappers.sni", &sniv3.SNI{DefaultValue: missingHost}),
			}),
		},
		// The selector does not support session resumption.
		SessionTicketKeysType:            &tlsv3.DownstreamTlsContext_DisableStatelessSessionResumption{DisableStatelessSessionResumption: true},
		DisableStatefulSessionResumption: true,
	})
}

// HostCertificate returns the secret for a request on a stream with InstanceCAHeader. Both parameters are PEM-encoded.
func HostCertificate(sni string, chainPEM, keyPEM []byte) *Resource {
	return certificateSecret(sni, chainPEM, keyPEM)
}

// terminationRoutes returns the routes for the requests of terminated connections. They cover the services without
// TerminateTLS too, so that a connection keeps working after its service has been removed from that list.
func (b *builder) terminationRoutes() *routev3.RouteConfiguration {
	rc := newOutboundRoutes(terminationName)
	rules := newHostRules(b.c.serviceRules(false))
	for _, host := range rules.hosts() {
		if host == missingHost {
			continue
		}
		byPort := rules.matching(host)
		out := &routev3.VirtualHost{}
		var routes []*routev3.Route
		for _, port := range sortedPorts(byPort) {
			r := byPort[port]
			if !r.granted || r.Protocol == TCP || r.Plaintext || !r.hasPort(port) {
				continue
			}
			entry := hostEntry{r.Egress, r.host, true}
			out = b.externalHost([]hostEntry{entry}, nil) // for its changes to the headers
			list := b.externalRoutes(entry, port)
			if isWildcard(r.host) {
				list = slices.Insert(list, 0, b.denyOddHosts(r.host, map[uint32]bool{port: true}))
			}
			for _, route := range list {
				route.Match.FilterState = append(route.Match.FilterState, stateEquals(terminatedServiceKey, terminatedService(r.Service, port)))
			}
			routes = append(routes, list...)
		}
		denial := b.noGrant()
		if len(routes) > 0 {
			denial = b.otherService()
		}
		out.Name, out.Domains, out.Routes = host, hostDomains(host), append(routes, denial)
		explainsItself := func(r *routev3.Route) bool { return r.Name == ReasonNoGrant || leadsToGateway(r) }
		rc.VirtualHosts = append(rc.VirtualHosts, keepReasons(out, explainsItself))
	}
	rc.VirtualHosts = append(rc.VirtualHosts, b.noGrantHost())
	return rc
}

// otherService returns the route that denies a request whose Host belongs to another service than the SNI.
func (b *builder) otherService() *routev3.Route {
	r := b.noGrant()
	r.GetDirectResponse().Body = inlineText("the Host does not belong to the external service for which this TLS connection was opened; " +
		"open a connection to that host instead\n")
	r.ResponseHeadersToAdd[0].Header.Value = VerdictSNIMismatch
	return r
}

// stateEquals returns a route condition on a filter state value.
func stateEquals(key, value string) *typematcherv3.FilterStateMatcher {
	return &typematcherv3.FilterStateMatcher{Key: key, Matcher: &typematcherv3.FilterStateMatcher_StringMatch{
		StringMatch: &typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Exact{Exact: value}},
	}}
}

// handshakeLog returns the access log that reports the outcome of the application's handshakes to the FailureLog.
func (b *builder) handshakeLog(filter *accesslogv3.AccessLogFilter) *accesslogv3.AccessLog {
	return b.failureLog(filter, ExternalCluster(HandshakeFailures, stateFormat(terminatedServerKey)),
		customTag(handshakeTag, "%DOWNSTREAM_TRANSPORT_FAILURE_REASON%"),
		customTag(completedTag, "%DOWNSTREAM_HANDSHAKE_DURATION%"), customTag(spokenTag, "%PROTOCOL%"))
}

// The OutboundHTTP routes pass the settings of the instance's CA to the agent in this metadata.
const (
	instanceCAMetadata = "ztmesh.ca"
	instanceCAHosts    = "hosts"
	instanceCARoots    = "roots"
)

// describeInstanceCA adds the settings of the instance's CA to the metadata of the OutboundHTTP routes.
func (b *builder) describeInstanceCA(rc *routev3.RouteConfiguration) {
	if !b.hasInstanceCA() {
		return
	}
	var hosts []string
	for i := range b.c.Egress {
		if e := &b.c.Egress[i]; e.TerminateTLS {
			hosts = append(hosts, e.Hosts...)
		}
	}
	setAgentMetadata(rc, instanceCAMetadata, map[string]*structpb.Value{
		instanceCAHosts: words(sortedSet(hosts)), instanceCARoots: structpb.NewStringValue(b.c.InstanceCA.AdditionalRoots),
	})
}

// ReadInstanceCA returns the settings of the instance's CA from the OutboundHTTP routes, and the host entries for which
// the CA may sign certificates (see Egress.Hosts). The settings are nil if the instance has no CA.
func ReadInstanceCA(routes *anypb.Any) (ca *InstanceCA, hosts []string, err error) {
	metadata, err := metadataOf(routes.GetValue())
	fields := metadata.GetFilterMetadata()[instanceCAMetadata].GetFields()
	if fields == nil {
		return nil, nil, err
	}
	return &InstanceCA{AdditionalRoots: fields[instanceCARoots].GetStringValue()}, strings.Fields(fields[instanceCAHosts].GetStringValue()), nil
}
