package xds

import (
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// This file builds the mTLS transport sockets. The secrets that they use are in envoy_sds_secrets.go.

// tls13 returns parameters that require TLS 1.3, for both clients and servers. By default, Envoy offers only
// TLS 1.2 as a client.
func tls13() *tlsv3.TlsParameters {
	return &tlsv3.TlsParameters{
		TlsMinimumProtocolVersion: tlsv3.TlsParameters_TLSv1_3,
		TlsMaximumProtocolVersion: tlsv3.TlsParameters_TLSv1_3,
	}
}

// serverTLS returns the TLS settings of a served port.
func (b *builder) serverTLS(in *Inbound) *corev3.TransportSocket {
	ctx := b.serverContext(in)
	if in.Protocol.IsHTTP() {
		ctx.CommonTlsContext.AlpnProtocols = []string{"h2", "http/1.1"}
	}
	return b.tlsSocket(ctx)
}

// serverContext returns a TLS context that accepts clients with a mesh certificate. On a server-first port,
// it accepts only authorized clients. Stateful and stateless session resumption are both disabled, because a
// resumed session could outlive the certificate that established it.
func (b *builder) serverContext(in *Inbound) *tlsv3.DownstreamTlsContext {
	peers := BundleSecret
	if in.ServerFirst {
		peers = PeersSecret(in.Name)
	}
	common := &tlsv3.CommonTlsContext{
		TlsParams:                      tls13(),
		TlsCertificateSdsSecretConfigs: []*tlsv3.SdsSecretConfig{b.svid()},
		ValidationContextType: &tlsv3.CommonTlsContext_ValidationContextSdsSecretConfig{
			ValidationContextSdsSecretConfig: sdsSecret(peers, adsSource()),
		},
	}
	return &tlsv3.DownstreamTlsContext{
		CommonTlsContext:                 common,
		RequireClientCertificate:         wrapperspb.Bool(true),
		SessionTicketKeysType:            &tlsv3.DownstreamTlsContext_DisableStatelessSessionResumption{DisableStatelessSessionResumption: true},
		DisableStatefulSessionResumption: true,
	}
}

// clientTLS returns the TLS settings for calls to a destination.
func (b *builder) clientTLS(d *Destination) *corev3.TransportSocket {
	ctx := b.clientContext(d)
	if d.Protocol.IsHTTP() {
		ctx.CommonTlsContext.AlpnProtocols = []string{"h2"}
	}
	return b.tlsSocket(ctx)
}

// clientContext returns a TLS context that accepts only the identities of the workloads that back the
// destination service. Verifying the certificate against the trust bundle is not enough, because any workload
// in the mesh could then impersonate the service.
func (b *builder) clientContext(d *Destination) *tlsv3.UpstreamTlsContext {
	u := upstreamTLS(
		b.svid(),
		sdsSecret(BundleSecret, adsSource()),
		exactMatchers(d.identities()...)...,
	)
	u.Sni = b.serverName(d)
	return u
}

func exactMatchers(ids ...string) []*typematcherv3.StringMatcher {
	var out []*typematcherv3.StringMatcher
	for _, id := range ids {
		out = append(out, &typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Exact{Exact: id}})
	}
	return out
}

// upstreamTLS returns a TLS context that presents the given client certificate. The server's chain must
// verify against the given bundle. The server's certificate must have exactly one URI SAN, and that SAN must
// satisfy one of the given matchers. At least one matcher is required.
func upstreamTLS(cert, bundle *tlsv3.SdsSecretConfig, servers ...*typematcherv3.StringMatcher) *tlsv3.UpstreamTlsContext {
	var sans []*tlsv3.SubjectAltNameMatcher
	for _, s := range servers {
		sans = append(sans, &tlsv3.SubjectAltNameMatcher{SanType: tlsv3.SubjectAltNameMatcher_URI, Matcher: s})
	}
	return &tlsv3.UpstreamTlsContext{
		CommonTlsContext: &tlsv3.CommonTlsContext{
			TlsParams:                      tls13(),
			TlsCertificateSdsSecretConfigs: []*tlsv3.SdsSecretConfig{cert},
			ValidationContextType: &tlsv3.CommonTlsContext_CombinedValidationContext{
				CombinedValidationContext: &tlsv3.CommonTlsContext_CombinedCertificateValidationContext{
					DefaultValidationContext:         &tlsv3.CertificateValidationContext{MatchTypedSubjectAltNames: sans},
					ValidationContextSdsSecretConfig: bundle,
				},
			},
		},
		MaxSessionKeys: wrapperspb.UInt32(0), // disable session resumption on the client side too
	}
}

func (b *builder) tlsSocket(ctx proto.Message) *corev3.TransportSocket {
	return &corev3.TransportSocket{
		Name:       "envoy.transport_sockets.tls",
		ConfigType: &corev3.TransportSocket_TypedConfig{TypedConfig: b.any(ctx)},
	}
}
