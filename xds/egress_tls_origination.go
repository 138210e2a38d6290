package xds

import (
	"bytes"
	"crypto/ed25519"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net/netip"
	"strings"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/types/known/durationpb"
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

// A client certificate takes two SDS secrets. The cluster's TLS settings use the certificate itself. The second secret
// says only whether the certificate is present. The filters of an HTTP cluster treat it like the value of a header, so
// that a request gets the same 503 response as for any missing credential, even if an authenticated connection is still open.

const (
	// certificateSuffix follows a result of CredentialSecretName in the name of the secret that holds the certificate.
	certificateSuffix = "@certificate"
	// presenceHeader exists only between the filters that check for the certificate.
	presenceHeader = "x-ztmesh-has-certificate"
	// certificateConnectionAge limits how long new requests use a connection, because Envoy presents a new certificate
	// only on new connections. Requests in progress are not affected.
	certificateConnectionAge = 10 * time.Second
)

// presentCertificate makes a TLS context present a client certificate. If the proxy cannot receive the certificate, every
// handshake fails instead.
func (b *builder) presentCertificate(context *tlsv3.UpstreamTlsContext, server *tlsv3.SubjectAltNameMatcher, c *Credential) {
	if b.cannotHold(c) != "" {
		server.Matcher, context.AutoSniSanValidation = exactMatchers(missingHost)[0], false
		return
	}
	context.CommonTlsContext.TlsCertificateSdsSecretConfigs = []*tlsv3.SdsSecretConfig{
		sdsSecret(CredentialSecretName(c.Name, c.Binding)+certificateSuffix, b.credentialSource()),
	}
}

// requireCertificate makes an HTTP cluster respond with a 503 while the proxy lacks a client certificate, and replace
// its connections regularly.
func (b *builder) requireCertificate(o *upstreamhttpv3.HttpProtocolOptions, c *Credential) {
	o.CommonHttpProtocolOptions.MaxConnectionDuration = durationpb.New(certificateConnectionAge)
	o.HttpFilters = append(o.HttpFilters, b.certificateFilters(c)...)
}

func (b *builder) certificateFilters(c *Credential) []*hcmv3.HttpFilter {
	filters := append(b.credentialFilters(c), b.httpFilter("hide", removeHeaders(presenceHeader)))
	for _, f := range filters {
		f.Name = "certificate." + f.Name
	}
	return filters
}

// ClientCertificateSecrets returns the two secrets of a client certificate, given a result of CredentialSecretName. The
// key pair is the chain followed by the key, as PEM. It is empty if the certificate is missing. See CredentialSecret for
// the revision.
func ClientCertificateSecrets(name, revision string, keyPair []byte) (certificate, presence *Resource) {
	keyAt := bytes.LastIndex(keyPair, []byte("-----BEGIN "))
	if keyAt <= 0 {
		chain, key := unusableCertificate()
		return certificateSecret(name+certificateSuffix, chain, key), CredentialSecret(name, revision, nil)
	}
	certificate = certificateSecret(name+certificateSuffix, keyPair[:keyAt], keyPair[keyAt:])
	certificate.Version = version([]byte(certificate.Name + "\x00" + revision))
	return certificate, CredentialSecret(name, revision, []byte("present"))
}

// IsClientCertificateSecret reports whether a name belongs to the first result of ClientCertificateSecrets.
func IsClientCertificateSecret(name string) bool {
	return IsCredentialSecret(name) && strings.HasSuffix(name, certificateSuffix)
}

// unusableCertificate returns the certificate that replaces a missing one, because Envoy rejects an empty secret and
// keeps the previous certificate. The key is an Ed25519 key, with which externalTLSParameters allows no signature. The
// proxy therefore aborts the handshake if the server asks for a certificate. The key is not a secret.
func unusableCertificate() (chain, key []byte) {
	private := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: ReasonCredentialMissing},
		NotBefore: time.Unix(0, 0), NotAfter: time.Date(2100, 1, 1, 0, 0, 0, 0, time.UTC),
	}
	der, err := x509.CreateCertificate(nil, template, template, private.Public(), private) // Ed25519 needs no randomness
	if err != nil {
		panic("xds: " + err.Error()) // all inputs are constant
	}
	if key, err = x509.MarshalPKCS8PrivateKey(private); err != nil {
		panic("xds: " + err.Error())
	}
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})
}
