package xds

import (
	"net/netip"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// externalTLSParameters returns Envoy's default algorithms, extended by P-384 and P-521. In TLS 1.2, the curves limit
// the server's certificate as well as the key exchange. The list must not include Ed25519 (see unusableCertificate).
func externalTLSParameters() *tlsv3.TlsParameters {
	return &tlsv3.TlsParameters{
		TlsMinimumProtocolVersion: tlsv3.TlsParameters_TLSv1_2,
		TlsMaximumProtocolVersion: tlsv3.TlsParameters_TLSv1_3,
		EcdhCurves:                []string{"X25519MLKEM768", "X25519", "P-256", "P-384", "P-521"},
		SignatureAlgorithms: []string{
			"ecdsa_secp256r1_sha256", "rsa_pss_rsae_sha256", "rsa_pkcs1_sha256",
			"ecdsa_secp384r1_sha384", "rsa_pss_rsae_sha384", "rsa_pkcs1_sha384",
			"ecdsa_secp521r1_sha512", "rsa_pss_rsae_sha512", "rsa_pkcs1_sha512", "rsa_pkcs1_sha1",
		},
	}
}

// externalTLS returns the TLS settings for an external server. The server's certificate must chain to a
// trusted root and contain the server's exact host name.
func (b *builder) externalTLS(o externalServer) *corev3.TransportSocket {
	san := &tlsv3.SubjectAltNameMatcher{
		SanType: tlsv3.SubjectAltNameMatcher_DNS,
		Matcher: &typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Exact{Exact: o.host}},
	}
	sni := o.host
	if _, err := netip.ParseAddr(o.host); err == nil {
		san.SanType, sni = tlsv3.SubjectAltNameMatcher_IP_ADDRESS, "" // an SNI cannot be an IP address (RFC 6066, section 3)
	}
	validation := &tlsv3.CertificateValidationContext{MatchTypedSubjectAltNames: []*tlsv3.SubjectAltNameMatcher{san}}
	common := &tlsv3.CommonTlsContext{TlsParams: externalTLSParameters()}
	if o.ca != "" {
		validation.TrustedCa = inlineBytes([]byte(o.ca))
		common.ValidationContextType = &tlsv3.CommonTlsContext_ValidationContext{ValidationContext: validation}
	} else {
		// Take the public roots from the secret that the bootstrap configuration defines. Envoy's
		// system_root_certs option is not used, because Envoy ignores it. If the bootstrap specifies no
		// public roots file, Envoy rejects the cluster.
		common.ValidationContextType = &tlsv3.CommonTlsContext_CombinedValidationContext{
			CombinedValidationContext: &tlsv3.CommonTlsContext_CombinedCertificateValidationContext{
				DefaultValidationContext:         validation,
				ValidationContextSdsSecretConfig: sdsSecret(PublicRootsSecret, nil),
			},
		}
	}
	switch o.protocol {
	case HTTP:
		common.AlpnProtocols = []string{"http/1.1"}
	case HTTP2, GRPC:
		common.AlpnProtocols = []string{"h2"}
	case TCP:
	}
	context := &tlsv3.UpstreamTlsContext{CommonTlsContext: common, Sni: sni}
	if isWildcard(o.host) {
		// The SNI comes from serverNameState, and Envoy then ignores the SAN matcher. The matcher rejects every
		// certificate if that state is missing. Sessions are not resumed, because resumption skips the verification,
		// and the session may belong to another host.
		san.Matcher.MatchPattern = &typematcherv3.StringMatcher_Exact{Exact: missingHost}
		context.Sni, context.AutoSniSanValidation, context.MaxSessionKeys = "", true, wrapperspb.UInt32(0)
	}
	if o.certificate != nil {
		b.presentCertificate(context, san, o.certificate)
	}
	return b.tlsSocket(context)
}
