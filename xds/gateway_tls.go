package xds

import (
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"

	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
)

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
