package xds

import (
	"fmt"
	"strings"
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	injectorv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/credential_injector/v3"
	codecv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/upstream_codec/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	genericv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/http/injected_credentials/generic/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/internal/wire/valuebinding"
)

// A credential is added by the upstream filters of the service's cluster. Those filters run after authorization and
// after the Host rewrite, and again for each retry. They also belong to the same resource as the server's address and
// TLS settings, so no order of updates can combine a value with another destination.

// The reasons that a proxy reports in a 503 response if it cannot add a credential.
const (
	ReasonCredentialMissing     = "credential-missing"     // the proxy has no value
	ReasonCredentialUnsupported = "credential-unsupported" // the proxy cannot receive a value of this type
)

// credentialTimeout limits how long a new cluster waits for its credential. It matters only if the agent or the
// server does not respond, because they send an empty secret for a missing value.
const credentialTimeout = 5 * time.Second

// forHost returns the credential with the binding for one host entry of its service. The receiver may be nil.
func (c *Credential) forHost(host string) *Credential {
	if c == nil {
		return nil
	}
	own := *c
	own.Binding = valuebinding.ForHost(c.Binding, host)
	return &own
}

// addCredential makes the cluster for a host entry add the service's credential, if it has one, to every request, and
// check for the service's client certificate. The cluster must already have its HTTP options.
func (b *builder) addCredential(c *clusterv3.Cluster, e *Egress, host string) {
	if e.Credential == nil && e.ClientCertificate == nil {
		return
	}
	b.changeHTTPOptions(c, func(o *upstreamhttpv3.HttpProtocolOptions) {
		if e.ClientCertificate != nil {
			b.requireCertificate(o, e.ClientCertificate.forHost(host))
		}
		if e.Credential != nil {
			o.HttpFilters = append(o.HttpFilters, b.credentialFilters(e.Credential.forHost(host))...)
		}
		o.HttpFilters = append(o.HttpFilters, b.httpFilter("envoy.filters.http.upstream_codec", &codecv3.UpstreamCodec{}))
	})
}

// credentialFilters returns filters that remove the credential's header, add it again if the proxy has a value, and
// respond with a 503 if the header is then missing.
//
// The injector could reject the request itself, but only with a 401. Changing that status would take a response
// mapper in every listener, and adding one would drain the listener.
func (b *builder) credentialFilters(c *Credential) []*hcmv3.HttpFilter {
	if fix := b.cannotHold(c); fix != "" {
		return []*hcmv3.HttpFilter{b.httpFilter("unsupported", unavailable(ReasonCredentialUnsupported,
			"the request was not sent, because this proxy cannot add the Credential "+c.Name+"; "+fix))}
	}
	header, flags := "authorization", ""
	if c.Type == HeaderCredential {
		header = c.Header
	} else if c.Type == ClientCertificateCredential {
		header, flags = presenceHeader, " --cert FILE --key FILE"
	}
	var filters []*hcmv3.HttpFilter
	if c.Type == AWSCredential {
		filters = b.signingFilters(c)
	} else {
		filters = []*hcmv3.HttpFilter{b.httpFilter("remove", removeHeaders(header)), b.httpFilter("inject", &injectorv3.CredentialInjector{
			Overwrite: true, AllowRequestWithoutCredential: true,
			Credential: b.filterConfig("envoy.http.injected_credentials.generic", &genericv3.Generic{
				Header: header, Credential: sdsSecret(CredentialSecretName(c.Name, c.Binding), b.credentialSource()),
			}),
		})}
	}
	missing := unavailable(ReasonCredentialMissing, "the request was not sent, because the proxy has no value for the Credential "+c.Name+
		"; run `ztctl credential list` to see why, or `ztctl credential set "+c.Name+flags+"` to provide a value")
	present := b.matches(b.headerInput(header), fullMatch(`\C+`))
	return append(filters, b.httpFilter("missing", b.skipIf(present, "missing", missing)))
}

// cannotHold returns an empty string if the proxy can receive the credential's value. Otherwise it returns the fix.
func (b *builder) cannotHold(c *Credential) string {
	switch {
	case b.host.Secrets == FromAgent && !b.host.Holds(c.Type):
		return "upgrade ztagent on this host"
	case b.host.Secrets != FromAgent && c.Type != HeaderCredential && c.Type != ClientCertificateCredential:
		return "run the proxy with ztagent, or send the service's calls through an egress gateway with `via`"
	}
	return ""
}

// Holds reports whether an agent with these features serves the values of a type of credential.
func (f Features) Holds(t CredentialType) bool {
	return f.HoldsCredentials && (t != ClientCertificateCredential || f.HoldsCertificates)
}

// credentialSource returns the config source for the values of credentials.
func (b *builder) credentialSource() *corev3.ConfigSource {
	source := b.host.Secrets.source()
	source.InitialFetchTimeout = durationpb.New(credentialTimeout)
	return source
}

// unavailable returns a filter that responds to every request with a 503. The arguments must be printable ASCII.
func unavailable(reason, message string) proto.Message {
	return luaFilter(fmt.Sprintf(`function envoy_on_request(handle)
  handle:respond({[":status"] = "503", [%q] = %q, ["content-type"] = "text/plain"}, %q)
end
`, ReasonHeader, reason, message+"\n"))
}

// credentialRoutes returns the routes of an external service, adapted to the service's credential if it has one.
func (b *builder) credentialRoutes(e *Egress, routes []*routev3.Route) []*routev3.Route {
	if e.Credential == nil || e.Credential.Type != AWSCredential {
		return routes
	}
	return signingRoutes(e.Credential, routes)
}

const credentialSecretPrefix = "credential/"

// CredentialSecretName returns the name of the SDS secret that holds the value of a credential such as "shop/pay".
func CredentialSecretName(credential, binding string) string {
	return credentialSecretPrefix + credential + "/" + binding
}

// IsCredentialSecret reports whether a secret's name is a result of CredentialSecretName.
func IsCredentialSecret(name string) bool { return strings.HasPrefix(name, credentialSecretPrefix) }

// CredentialSecret returns the secret with the given name, which is a result of CredentialSecretName. The value is
// the complete value of the header. An empty value makes the proxy respond with status 503.
//
// Serve an empty secret for a value that is missing or withdrawn. Envoy keeps using a secret that the server removes,
// and it accepts no further clusters while it waits for a secret that never arrives.
//
// The revision must change whenever the value changes, and it must not be derived from the value. The resource's
// version is computed from the revision, because Envoy's admin interface displays the version.
func CredentialSecret(name, revision string, value []byte) *Resource {
	r := mustResource(name, &tlsv3.Secret{
		Name: name,
		Type: &tlsv3.Secret_GenericSecret{GenericSecret: &tlsv3.GenericSecret{Secret: inlineBytes(value)}},
	})
	if len(value) > 0 {
		r.Version = version([]byte(name + "\x00" + revision))
	}
	return r
}

// CredentialOf returns the credential in a result of CredentialSecretName.
func CredentialOf(secret string) string {
	name := strings.TrimPrefix(secret, credentialSecretPrefix)
	return name[:max(0, strings.LastIndexByte(name, '/'))]
}

// CredentialSecretOf returns the result of CredentialSecretName on which an SDS secret or a signing filter depends.
func CredentialSecretOf(resource string) string {
	secret, _, _ := strings.Cut(resource, signerInfix)
	return strings.TrimSuffix(secret, certificateSuffix)
}
