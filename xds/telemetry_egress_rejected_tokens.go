package xds

import (
	"strings"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	tracingv3 "github.com/envoyproxy/go-control-plane/envoy/type/tracing/v3"
	"google.golang.org/protobuf/types/known/structpb"
)

// The FailureLog also tells the agent when an external server rejects an OAuth access token. Only a cluster's metadata
// shows that the cluster adds a token, so the listeners do not change with the Credentials.

const (
	// oauthMetadata is the namespace of the cluster metadata that names the secret with the cluster's access token.
	oauthMetadata = "zt.oauth"

	tokenSecretTag = "token_secret"
	tokenStatusTag = "token_status" // the HTTP status and the gRPC status
)

// reportRejectedTokens makes the FailureLog include the rejected requests of a cluster that adds the access token in a secret.
func (b *builder) reportRejectedTokens(c *clusterv3.Cluster, secret string) {
	if !b.agentCollectsEgress() || !b.host.ReplacesTokens {
		return
	}
	if c.Metadata == nil {
		c.Metadata = &corev3.Metadata{FilterMetadata: map[string]*structpb.Struct{}}
	}
	c.Metadata.FilterMetadata[oauthMetadata] = &structpb.Struct{Fields: map[string]*structpb.Value{
		"secret": structpb.NewStringValue(secret),
	}}
}

// tokenRejected matches status 401 and the gRPC status UNAUTHENTICATED in the clusters that add an access token. Other
// responses do not reach the CEL expression.
func (b *builder) tokenRejected() *accesslogv3.AccessLogFilter {
	return allFilters(
		grpcStatus(accesslogv3.GrpcStatusFilter_UNAUTHENTICATED),
		b.celFilter("'"+oauthMetadata+"' in xds.cluster_metadata.filter_metadata"),
	)
}

// tokenTags returns the tags that ReadRejectedToken reads.
func tokenTags() []*tracingv3.CustomTag {
	return []*tracingv3.CustomTag{
		customTag(tokenSecretTag, "%CLUSTER_METADATA("+oauthMetadata+":secret)%"),
		customTag(tokenStatusTag, "%RESPONSE_CODE% %GRPC_STATUS_NUMBER%"),
	}
}

// RejectedToken describes a request whose OAuth access token an external server has rejected.
type RejectedToken struct {
	Secret  string // a result of CredentialSecretName
	Service string // namespace/name
	Started time.Time
}

// ReadRejectedToken reports whether an access log entry describes a rejected access token. A response that the proxy has
// generated does not count.
func ReadRejectedToken(common *accesslogdatav3.AccessLogCommon) (RejectedToken, bool) {
	secret := loggedTag(common, tokenSecretTag)
	status, grpc, _ := strings.Cut(loggedTag(common, tokenStatusTag), " ")
	cluster := strings.SplitN(loggedTag(common, attemptTag), "/", 4)
	// The response code details cannot show who responded, because they change if the application disconnects early.
	if secret == "" || status != "401" && grpc != "16" || common.GetTimeToFirstUpstreamRxByte() == nil || len(cluster) < 4 {
		return RejectedToken{}, false
	}
	return RejectedToken{Secret: secret, Service: cluster[1] + "/" + cluster[2], Started: common.GetStartTime().AsTime()}, true
}
