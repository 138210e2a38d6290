package xds

import (
	_ "embed"
	"fmt"
	"slices"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	awsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/common/aws/v3"
	signingv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/aws_request_signing/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// Envoy cannot receive an AWS key by SDS. The agent therefore serves the entire signing filter by ECDS, with the key
// inside. A watched file would need a writable tmpfs on every host, and Envoy would keep using a key whose file is
// emptied or removed.

const (
	// signerInfix separates the secret's name from the AWS service and region in the name of a signing filter.
	signerInfix = "@aws/"
	// maxSignedBody is the size of the largest request body that a proxy buffers to sign or decode it.
	maxSignedBody = 64 << 20
	// maxKeyFile is Envoy's limit for the data of its file provider. With more data, the provider would silently read
	// the credentials file in the home directory instead.
	maxKeyFile = 4096

	payloadHeader = "x-amz-content-sha256"
	// chunkedHeader marks a request whose body signingScript decodes. A retry has the original body, but the headers of
	// the previous attempt.
	chunkedHeader = "x-ztmesh-aws-chunked"
	// unsignablePath matches a :path that has a signature in its query, or percent-encoding that a server would
	// normalize before it verifies the signature.
	unsignablePath = `[^?]*%([a-f].|.[a-f]|2[DE]|3[0-9]|[46][1-9A-F]|[57][0-9A]|5F|7E)\C*|\C*[?&](X-Amz-)?Signature=\C*`
)

// signingScript removes the parts of a request that depend on the application's own signature.
//
//go:embed egress_credentials_aws.lua
var signingScript string

// AWSKey is an AWS access key. Its fields must not contain spaces or control characters.
type AWSKey struct {
	ID, Secret   string
	SessionToken string // may be empty
}

// signingFilters returns the filters that replace a request's AWS signature. If the proxy has no key, the request
// leaves these filters without an Authorization header.
// An aws-chunked body is buffered instead of streamed, because Lua's setBytes overwrites Content-Length.
func (b *builder) signingFilters(c *Credential) []*hcmv3.HttpFilter {
	needsScript := anyOf(
		b.matches(b.headerInput(payloadHeader), beginsWith("STREAMING-")),
		b.matches(b.headerInput(chunkedHeader), equals("true")),
		b.matches(b.headerInput(":path"), fullMatch(unsignablePath)),
	)
	return []*hcmv3.HttpFilter{
		b.httpFilter("prepare", b.skipIf(not(needsScript), "prepare", luaFilter(signingScript))),
		b.httpFilter("remove", removeHeaders("authorization", "x-amz-date", "x-amz-security-token", "x-amz-region-set")),
		{
			Name: CredentialSecretName(c.Name, c.Binding) + signerInfix + c.AWSService + "/" + c.AWSRegion,
			ConfigType: &hcmv3.HttpFilter_ConfigDiscovery{ConfigDiscovery: &corev3.ExtensionConfigSource{
				ConfigSource:  b.credentialSource(),
				DefaultConfig: b.any(removeHeaders()),
				TypeUrls:      []string{typeURL(removeHeaders()), typeURL(&signingv3.AwsRequestSigning{})},
			}},
		},
	}
}

// signingRoutes raises the buffer limit for the requests whose body the proxy must hold. Other requests keep the
// default limit, because the router also uses the buffer for retries.
// A held request gets no "100 Continue", so a client that expects one sends its body only after its own timeout.
func signingRoutes(c *Credential, routes []*routev3.Route) []*routev3.Route {
	var out []*routev3.Route
	for _, r := range routes {
		buffered := proto.CloneOf(r)
		buffered.RequestBodyBufferLimit = wrapperspb.UInt64(maxSignedBody)
		out = append(out, buffered)
		if acceptsUnsignedPayload(c.AWSService) {
			buffered.Match.Headers = append(buffered.Match.Headers, headerMatches(payloadHeader, "STREAMING-.*"))
			out = append(out, r)
		}
	}
	return out
}

// acceptsUnsignedPayload reports whether an AWS service accepts a signature that does not cover the body. VPC Lattice
// accepts no other signature.
func acceptsUnsignedPayload(service string) bool {
	return slices.Contains([]string{"s3", "s3-object-lambda", "s3-outposts", "s3express", "vpc-lattice-svcs"}, service)
}

// CredentialSigner returns the ECDS resource with the given name, which signs requests with an AWS key. If the key is
// nil, the proxy responds with status 503. See CredentialSecret for the revision.
func CredentialSigner(name, revision string, key *AWSKey) (*Resource, error) {
	filter := removeHeaders()
	if key != nil {
		_, scope, _ := strings.Cut(name, signerInfix)
		service, region, _ := strings.Cut(scope, "/")
		if service == "" || region == "" {
			return nil, fmt.Errorf("%q is not the name of a signing filter", name)
		}
		filter = &signingv3.AwsRequestSigning{
			ServiceName: service, Region: region, UseUnsignedPayload: acceptsUnsignedPayload(service), CredentialProvider: key.provider(),
			// Envoy always signs the host. A load balancer in front of the server may change other headers.
			MatchIncludedHeaders: []*typematcherv3.StringMatcher{hasPrefix("x-amz"), hasPrefix("content-md5"), hasPrefix("content-type")},
		}
	}
	packed, err := pack(filter)
	if err != nil {
		return nil, err
	}
	r, err := newResource(name, &corev3.TypedExtensionConfig{Name: name, TypedConfig: packed})
	if err == nil && key != nil {
		r.Version = version([]byte(name + "\x00" + revision))
	}
	return r, err
}

// provider returns a credential provider that has only this key, and therefore never queries a metadata service. It
// prefers the file provider, because Envoy's admin interface displays the key ID of an inline provider.
func (k *AWSKey) provider() *awsv3.AwsCredentialProvider {
	p := &awsv3.AwsCredentialProvider{CustomCredentialProviderChain: true}
	file := "[default]\naws_access_key_id=" + k.ID + "\naws_secret_access_key=" + k.Secret + "\n"
	if k.SessionToken != "" {
		file += "aws_session_token=" + k.SessionToken + "\n"
	}
	if len(file) > maxKeyFile {
		p.InlineCredential = &awsv3.InlineCredentialProvider{AccessKeyId: k.ID, SecretAccessKey: k.Secret, SessionToken: k.SessionToken}
	} else {
		p.CredentialsFileProvider = &awsv3.CredentialsFileCredentialProvider{Profile: "default", CredentialsDataSource: inlineBytes([]byte(file))}
	}
	return p
}
