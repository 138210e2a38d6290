package xds

import (
	"slices"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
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

func (b *builder) publicTLS(certificate string) *corev3.TransportSocket {
	return b.tlsSocket(&tlsv3.DownstreamTlsContext{CommonTlsContext: &tlsv3.CommonTlsContext{
		TlsParams:                      &tlsv3.TlsParameters{TlsMinimumProtocolVersion: tlsv3.TlsParameters_TLSv1_2},
		TlsCertificateSdsSecretConfigs: []*tlsv3.SdsSecretConfig{sdsSecret(PublicSecretName(certificate), adsSource())},
		AlpnProtocols:                  []string{"h2", "http/1.1"},
	}})
}

// certificateOf returns the name of the certificate for a host, given the names for exact hosts and wildcards.
func certificateOf(certificates map[string]string, host string) string {
	if name, ok := certificates[host]; ok {
		return name
	}
	_, parent, _ := strings.Cut(host, ".")
	return certificates["*."+parent]
}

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
