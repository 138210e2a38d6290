package xds

import (
	"cmp"
	"strings"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	grpclogv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/access_loggers/grpc/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	tracingv3 "github.com/envoyproxy/go-control-plane/envoy/type/tracing/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// FailureLog is the log_name of the access log (ALS) in which a proxy tells its agent whether its connections to
// external services succeed. Envoy's statistics cannot replace the log, because they tell neither which check of a
// certificate failed nor whether the latest attempt succeeded.
const FailureLog = "ztmesh.failures"

const (
	attemptTag = "attempt" // the cluster
	flagsTag   = "flags"
	serverTag  = "server"

	// Only the entries about HandshakeFailures have these tags.
	handshakeTag = "handshake" // Envoy's description of the failure
	completedTag = "completed" // set if the handshake has completed
	spokenTag    = "spoken"    // set if the application has sent a request
)

// connectFailed matches a connection that failed, a cluster without addresses, and a name that did not resolve.
func connectFailed() *accesslogv3.AccessLogFilter { return responseFlags("UF", "UH", "DF") }

// logConnectFailures makes a TCP proxy that may connect to an external service report the outcome of each attempt.
func (b *builder) logConnectFailures(proxy *tcpproxyv3.TcpProxy) {
	if b.agentCollectsEgress() {
		b.logOutcomes(proxy, upstreamCluster, b.celFilter(toExternal))
	}
}

// logRequestFailures is logConnectFailures for a connection manager. Of the successful requests, it reports only those
// that waited for a new connection and a sample of the others. It also reports the rejected access tokens.
func (b *builder) logRequestFailures(hcm *hcmv3.HttpConnectionManager) {
	hcm.AccessLog = append(hcm.AccessLog, b.requestFailureLogs()...)
}

// requestFailureLogs returns the access logs that report failed requests to the agent, or nil if it collects none.
func (b *builder) requestFailureLogs() []*accesslogv3.AccessLog {
	if !b.agentCollectsEgress() {
		return nil
	}
	reported, tags := anyFilter(connectFailed(), sampled(), b.celFilter(waitedForConnection)), []*tracingv3.CustomTag(nil)
	if b.host.ReplacesTokens {
		reported, tags = anyFilter(connectFailed(), sampled(), b.tokenRejected(), b.celFilter(waitedForConnection)), tokenTags()
	}
	return []*accesslogv3.AccessLog{b.failureLog(allFilters(
		// Calls within the mesh have no result, so this cheap check rules them out.
		rbacResult(RBACStatPrefix+"enforced_engine_result", "allowed"),
		reported,
		b.celFilter(toExternal),
	), upstreamCluster, append(tags, customTag(authorityTag, "%REQ(:AUTHORITY)%"))...)}
}

// logTargetFailures is logConnectFailures for the connection manager of a Target's tunnels.
func (b *builder) logTargetFailures(hcm *hcmv3.HttpConnectionManager) {
	if b.agentCollectsEgress() {
		outcome := anyFilter(connectFailed(), logType(accesslogdatav3.AccessLogType_DownstreamTunnelSuccessfullyEstablished))
		hcm.AccessLog = append(hcm.AccessLog, b.failureLog(allFilters(outcome, b.celFilter(toExternal)), upstreamCluster))
	}
}

// waitedForConnection is a CEL expression that matches the requests that did not reuse a connection.
const waitedForConnection = `upstream.cx_pool_ready_duration > duration('50us')`

// HandshakeFailures is the FailureQuery.Service of the TLS handshakes between the application and its own proxy.
const HandshakeFailures = "-/instance-ca"

// Some clients, such as Git, complete a handshake before they verify the certificate. A connection that ends within
// promptClose and without a request therefore counts as a failed handshake.
const promptClose = 2 * time.Second

// ForwardProxyFailures is the FailureQuery.Service of the tunnels that the forward proxy did not open. The tunnels of
// all services share one listener.
const ForwardProxyFailures = "-/forward-proxy"

// logTunnelFailures is logConnectFailures for the TCP proxy that opens tunnels through the forward proxy. The authority
// is the format of a tunnel's host and port.
func (b *builder) logTunnelFailures(proxy *tcpproxyv3.TcpProxy, authority string) {
	if b.agentCollectsEgress() {
		b.logOutcomes(proxy, ExternalCluster(ForwardProxyFailures, authority))
	}
}

func (b *builder) logOutcomes(proxy *tcpproxyv3.TcpProxy, cluster string, filters ...*accesslogv3.AccessLogFilter) {
	if proxy.AccessLogOptions == nil {
		proxy.AccessLogOptions = openConnectionOptions()
	}
	filter := anyFilter(logType(accesslogdatav3.AccessLogType_TcpUpstreamConnected), allFilters(connectionEnded(), connectFailed()))
	for _, f := range filters {
		filter = allFilters(filter, f)
	}
	proxy.AccessLog = append(proxy.AccessLog, b.failureLog(filter, cluster))
}

const upstreamCluster = "%UPSTREAM_CLUSTER_RAW%"

// toExternal is a CEL expression that matches the calls to external services.
const toExternal = `xds.cluster_name.startsWith('ext/')`

func (b *builder) failureLog(filter *accesslogv3.AccessLogFilter, cluster string, tags ...*tracingv3.CustomTag) *accesslogv3.AccessLog {
	return b.grpcLog(filter, &grpclogv3.CommonGrpcAccessLogConfig{
		LogName:             FailureLog,
		GrpcService:         grpcService(AgentCluster),
		BufferFlushInterval: durationpb.New(connectionFlush),
		CustomTags: append(tags,
			customTag(attemptTag, cluster),
			customTag(flagsTag, "%RESPONSE_FLAGS%"),
			customTag(serverTag, "%FILTER_STATE(envoy.upstream.dynamic_host:PLAIN)%"),
			customTag(detailsTag, "%RESPONSE_CODE_DETAILS%"),
		),
	})
}

// Attempt describes an entry of the FailureLog.
type Attempt struct {
	FailureQuery        // the server; the Port is 0 if the service has only one
	Failure      string // Envoy's response flags and its description of the failure; empty after a success
	Started      time.Time
}

// ReadAttempt reports whether an entry belongs to the FailureLog. The Service is empty if the entry shows neither a
// success nor a failure, for example because the application canceled its call.
func ReadAttempt(common *accesslogdatav3.AccessLogCommon) (a Attempt, ok bool) {
	tag := func(name string) string { return loggedTag(common, name) }
	_, ok = common.GetCustomTags()[attemptTag]
	cluster := strings.SplitN(strings.TrimSuffix(tag(attemptTag), rawSuffix), "/", 4)
	if len(cluster) < 4 || strings.HasPrefix(cluster[3], "@") { // health checks show whether a gateway is reachable
		return Attempt{}, ok
	}
	switch flags := common.GetResponseFlags(); {
	case cluster[1]+"/"+cluster[2] == HandshakeFailures:
		if tag(spokenTag) != "" {
			break
		} else if tag(completedTag) != "" && common.GetDuration().AsDuration() > promptClose {
			return Attempt{}, true // a client may open a connection that it never needs
		}
		a.Failure = cmp.Or(tag(handshakeTag), "closed without a request")
	case tag(stalledTag) != "":
		a.Failure = FailureNoData
	case tag(detailsTag) == reason.DetailsUpstream, common.GetAccessLogType() == accesslogdatav3.AccessLogType_TcpUpstreamConnected,
		common.GetAccessLogType() == accesslogdatav3.AccessLogType_DownstreamTunnelSuccessfullyEstablished:
	case flags.GetUpstreamConnectionFailure(), flags.GetNoHealthyUpstream(), flags.GetDnsResolutionFailure():
		detail := cmp.Or(common.GetUpstreamTransportFailureReason(), tag(detailsTag))
		if detail == "" && common.GetDuration().AsDuration() >= hostTimeout { // a TCP proxy logs no reason for a timeout
			detail = "connection_timeout"
		}
		a.Failure = tag(flagsTag) + " " + detail
	default:
		return Attempt{}, true
	}
	server := ParseDialed(cluster[3])
	a.Service, a.Port, a.Started = cluster[1]+"/"+cluster[2], server.Port, common.GetStartTime().AsTime()
	if server.Host == "" { // the cluster belongs to a wildcard or to addresses
		server = ParseDialed(cmp.Or(tag(serverTag), tag(authorityTag), tag(stalledTag)))
	}
	if a.Host = server.Host; server.Address.IsValid() {
		a.Host = server.Address.String()
	}
	_, a.Requests = common.GetCustomTags()[authorityTag]
	return a, true
}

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
