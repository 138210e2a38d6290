package xds

import (
	"net/netip"
	"strings"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	celv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/access_loggers/filters/cel/v3"
	grpclogv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/access_loggers/grpc/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	tracingv3 "github.com/envoyproxy/go-control-plane/envoy/type/tracing/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// Settings for the access log (ALS) in which a proxy reports authorization decisions to the control plane.
const (
	DecisionLog = "ztmesh.decisions" // the access log's log_name

	// DefaultSamplePercent is the default percentage of allowed requests that proxies log.
	DefaultSamplePercent = 1

	decisionBuffer = 256 << 10 // maximum unsent bytes; further entries are dropped
	decisionFlush  = time.Second

	methodTag    = "method"
	pathTag      = "path" // without the query
	authorityTag = "authority"
	detailsTag   = "details"
	idTag        = "id"
	upgradeTag   = "upgrade"
	statusTag    = "status"  // the HTTP status and the gRPC status, separated by a space
	chainTag     = "chain"   // the name of the filter chain
	clusterTag   = "cluster" // set only in entries for TCP connections
	statedTag    = "stated"  // the ReasonHeader of the response
	closedTag    = "closed"  // see closedLog
)

// rbacMetadata is the metadata namespace for the results of policy filters.
const rbacMetadata = "envoy.filters.http.rbac"

// decisionLog returns the access log that reports requests to the control plane. The log includes:
//   - requests that the proxy denied, or refused for another reason
//   - requests that shadow rules would have denied
//   - requests that exceeded a limit
//   - a sample of all other requests
//
// Logging never blocks a request; entries that cannot be sent are dropped.
//
// Envoy's HTTP access log would include queries and referrers, which may contain secrets. decisionLog
// therefore uses the TCP access log and describes the request in custom tags.
func (b *builder) decisionLog(tags ...*tracingv3.CustomTag) *accesslogv3.AccessLog {
	const unauthenticated = accesslogv3.GrpcStatusFilter_UNAUTHENTICATED
	selected := anyFilter(
		// Check the status first, because it is the cheapest way to rule out most requests.
		allFilters(grpcStatus(unauthenticated, accesslogv3.GrpcStatusFilter_PERMISSION_DENIED), anyFilter(
			// Log every 401, even if the application sent it. Readers of the log must use the entry's
			// response code details to tell the proxy's 401 responses from the application's.
			grpcStatus(unauthenticated),
			metadataFilter(tokenMetadata, &typematcherv3.ValueMatcher{
				MatchPattern: &typematcherv3.ValueMatcher_PresentMatch{PresentMatch: true},
			}, failureKey, "message"),
			rbacResult(RBACStatPrefix+"enforced_engine_result", "denied"),
			rbacResult(blockStatPrefix+"enforced_engine_result", "denied"),
			rbacResult(userBlockStatPrefix+"enforced_engine_result", "denied"),
			rbacResult(RBACStatPrefix+"enforced_effective_policy_id", ReasonNoGrant),
			// Log any other 403 that the proxy generated, such as for an unsupported upgrade. This check
			// comes last because it is the most expensive.
			b.celFilter(`response.code_details != "`+reason.DetailsUpstream+`"`),
		)),
		// Log requests that exceeded Limits.MaxConnections, and requests that the external authorizer
		// denied. Match on response flags, because the authorizer may respond with any status.
		responseFlags("UAEX", "UO"),
		rbacResult(RBACStatPrefix+"shadow_engine_result", "denied"),
		// Log a sample of the requests that this proxy's own policy allowed. Outbound calls to other mesh
		// workloads are not sampled here, because the callee's proxy authorizes and logs them.
		allFilters(sampled(), rbacResult(RBACStatPrefix+"enforced_engine_result", "allowed")),
	)
	if b.host.RecordsRefusals {
		selected.GetOrFilter().Filters = append(selected.GetOrFilter().Filters, b.refusedLocally())
		tags = append(tags, customTag(statedTag, "%RESP("+ReasonHeader+")%"))
	}
	return b.grpcLog(allFilters(
		&accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_NotHealthCheckFilter{
			NotHealthCheckFilter: &accesslogv3.NotHealthCheckFilter{},
		}},
		selected,
	), &grpclogv3.CommonGrpcAccessLogConfig{
		LogName:             DecisionLog,
		GrpcService:         grpcService(XDSCluster),
		BufferFlushInterval: durationpb.New(decisionFlush),
		BufferSizeBytes:     wrapperspb.UInt32(decisionBuffer),
		CustomTags: append([]*tracingv3.CustomTag{
			customTag(methodTag, "%REQ(:METHOD)%"),
			customTag(pathTag, "%PATH(NQ:PATH)%"),
			customTag(authorityTag, "%REQ(:AUTHORITY)%"),
			customTag(detailsTag, "%RESPONSE_CODE_DETAILS%"),
			customTag(idTag, "%RESP("+DecisionHeader+")%"),
			customTag(upgradeTag, "%REQ(UPGRADE)%"),
			customTag(statusTag, "%RESPONSE_CODE% %GRPC_STATUS_NUMBER%"),
			customTag(chainTag, "%FILTER_CHAIN_NAME%"),
		}, tags...),
	})
}

// LoggedLocalAddress returns the address that the client of an entry has dialed, or the zero value.
func LoggedLocalAddress(common *accesslogdatav3.AccessLogCommon) netip.AddrPort {
	local := common.GetDownstreamLocalAddress().GetSocketAddress()
	address, _ := netip.ParseAddr(local.GetAddress()) // an error yields the zero value
	return netip.AddrPortFrom(address.Unmap(), uint16(local.GetPortValue()))
}

// allowedConnectionLog returns the access log that reports a sample of allowed TCP connections to the control
// plane. Connections are logged when they open and then periodically, because some stay open for weeks. For
// denied connections, see terminationLog.
func (b *builder) allowedConnectionLog() *accesslogv3.AccessLog {
	return b.grpcLog(allFilters(connectionOpen(), sampled()), &grpclogv3.CommonGrpcAccessLogConfig{
		LogName:             DecisionLog,
		GrpcService:         grpcService(XDSCluster),
		BufferFlushInterval: durationpb.New(decisionFlush),
		BufferSizeBytes:     wrapperspb.UInt32(decisionBuffer),
		CustomTags:          []*tracingv3.CustomTag{customTag(clusterTag, "%UPSTREAM_CLUSTER%")},
	})
}

// sampled returns a filter that matches a random sample of log entries.
func sampled() *accesslogv3.AccessLogFilter {
	return &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_RuntimeFilter{
		RuntimeFilter: &accesslogv3.RuntimeFilter{
			RuntimeKey:               decisionKey,
			PercentSampled:           &typev3.FractionalPercent{Numerator: DefaultSamplePercent, Denominator: typev3.FractionalPercent_HUNDRED},
			UseIndependentRandomness: true,
		},
	}}
}

func (b *builder) celFilter(expression string) *accesslogv3.AccessLogFilter {
	return &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_ExtensionFilter{
		ExtensionFilter: &accesslogv3.ExtensionFilter{
			Name:       "envoy.access_loggers.extension_filters.cel",
			ConfigType: &accesslogv3.ExtensionFilter_TypedConfig{TypedConfig: b.any(&celv3.ExpressionFilter{Expression: expression})},
		},
	}}
}

// grpcLog returns a TCP access log that sends its entries to a gRPC access log service (ALS).
func (b *builder) grpcLog(filter *accesslogv3.AccessLogFilter, common *grpclogv3.CommonGrpcAccessLogConfig) *accesslogv3.AccessLog {
	common.TransportApiVersion = corev3.ApiVersion_V3
	return &accesslogv3.AccessLog{
		Name:       "envoy.access_loggers.tcp_grpc",
		Filter:     filter,
		ConfigType: &accesslogv3.AccessLog_TypedConfig{TypedConfig: b.any(&grpclogv3.TcpGrpcAccessLogConfig{CommonConfig: common})},
	}
}

func customTag(name, format string) *tracingv3.CustomTag {
	return &tracingv3.CustomTag{Tag: name, Type: &tracingv3.CustomTag_Value{Value: format}}
}

// rbacResult returns an access log filter. The filter matches requests for which an RBAC filter has stored
// the given metadata key and value.
func rbacResult(key, value string) *accesslogv3.AccessLogFilter {
	return metadataFilter(rbacMetadata, stringValue(value), key)
}

// LoggedRequest returns the HTTP request that a decision log entry describes, or nil if the entry describes a
// TCP connection.
func LoggedRequest(e *accesslogdatav3.TCPAccessLogEntry) *accesslogdatav3.HTTPAccessLogEntry {
	common := e.GetCommonProperties()
	tags := common.GetCustomTags()
	if _, connection := tags[clusterTag]; connection || len(tags) == 0 {
		return nil
	}
	path := loggedValue(tags[pathTag])
	if tags[methodTag] == "CONNECT" && path == tunnelPath { // the client of a tunnel sent no path
		path = ""
	}
	return &accesslogdatav3.HTTPAccessLogEntry{
		CommonProperties: common,
		Request: &accesslogdatav3.HTTPRequestProperties{
			RequestMethod: corev3.RequestMethod(corev3.RequestMethod_value[tags[methodTag]]),
			Path:          path,
			Authority:     loggedValue(tags[authorityTag]),
			RequestId:     common.GetStreamId(),
		},
		Response: &accesslogdatav3.HTTPResponseProperties{ResponseCodeDetails: tags[detailsTag]},
	}
}

// InDecisionLog reports whether an entry describes a request in the DecisionLog. Such an entry may have the tags of the
// EgressLog as well.
func InDecisionLog(e *accesslogdatav3.TCPAccessLogEntry) bool {
	_, ok := e.GetCommonProperties().GetCustomTags()[statusTag]
	return ok
}

// LoggedMethod returns the HTTP method of an entry returned by LoggedRequest, including methods that Envoy's
// RequestMethod enum lacks.
func LoggedMethod(e *accesslogdatav3.HTTPAccessLogEntry) string {
	if method := loggedTag(e.GetCommonProperties(), methodTag); method != "" {
		return method
	}
	if m := e.GetRequest().GetRequestMethod(); m != corev3.RequestMethod_METHOD_UNSPECIFIED {
		return m.String()
	}
	return ""
}

// Logged holds the details of a decision log entry that do not fit in Envoy's HTTPAccessLogEntry fields.
type Logged struct {
	ID       string // the decision ID; set only if the proxy itself generated a denial response
	Upgrade  string
	Outbound bool // the caller's proxy logged the entry
	Always   bool // the proxy logs every request with this outcome, not just a sample
	Tunnel   bool // the request opens a tunnel from a gateway to a TCP port
	// NotFound is true if the application responded with the status 404 or the gRPC status UNIMPLEMENTED.
	NotFound bool
	// Stated is the reason in the proxy's own response, if the proxy records refusals.
	Stated string
	// StillOpen is true if the entry is a periodic report about a request that has not ended.
	StillOpen bool
	// Provider and Subject identify the user if the request had a verified JWT, or the JWT of a blocked user.
	Provider, Subject string
}

// ReadLogged extracts the additional details from an entry returned by LoggedRequest.
func ReadLogged(e *accesslogdatav3.HTTPAccessLogEntry) Logged {
	common := e.GetCommonProperties()
	tag := func(name string) string { return strings.TrimPrefix(common.GetCustomTags()[name], "-") } // Envoy logs "-" for a missing value
	status, grpcStatus, _ := strings.Cut(tag(statusTag), " ")
	out := Logged{
		Upgrade:  strings.ToLower(tag(upgradeTag)),
		Outbound: common.GetDownstreamLocalAddress().GetSocketAddress().GetPortValue() == EgressPort,
		Always:   status == "401" || grpcStatus == "16" || common.GetResponseFlags().GetUpstreamOverflow(),
	}
	if original := tag(clientUpgradeTag); original != "" && out.Upgrade != "" {
		out.Upgrade = readUpgrade(original)
	}
	if chain := tag(chainTag); chain != "" { // connections that were opened before the listener logged this tag do not have the tag
		out.Outbound = !strings.HasPrefix(chain, InboundListener(""))
		out.Tunnel = !out.Outbound && strings.HasSuffix(strings.TrimPrefix(chain, InboundListener("")), tunnelChainSuffix)
		out.Always = out.Always || out.Tunnel
	}
	if e.GetResponse().GetResponseCodeDetails() != reason.DetailsUpstream {
		out.ID, out.Stated = tag(idTag), tag(statedTag)
	} else {
		out.NotFound = status == "404" || grpcStatus == "12"
	}
	out.StillOpen = common.GetAccessLogType() == accesslogdatav3.AccessLogType_DownstreamPeriodic
	for key, payload := range loggedPayloads(e) {
		if provider, ok := strings.CutPrefix(key, payloadKey("")); ok {
			out.Provider, out.Subject = provider, payload.GetStructValue().GetFields()["sub"].GetStringValue()
		}
	}
	return out
}

// clientMetadata is the metadata namespace in which the callee of a tunnel stores the client's address.
const clientMetadata = "zt.client"

// LoggedClient returns the address of the client for which a gateway sent a request or opened a tunnel. The entry must
// be a result of LoggedRequest from the callee's proxy, and its caller must be a gateway.
func LoggedClient(e *accesslogdatav3.HTTPAccessLogEntry) string {
	common := e.GetCommonProperties()
	if ReadLogged(e).Tunnel {
		return common.GetMetadata().GetFilterMetadata()[clientMetadata].GetFields()["address"].GetStringValue()
	}
	return common.GetDownstreamRemoteAddress().GetSocketAddress().GetAddress() // from the gateway's X-Forwarded-For
}

// Envoy marks a request as a health check only if it reaches the health filter, and a Block denies it earlier. The next two
// functions recognize such a request. It must have passed a gate, so its caller has a grant, and it must ask for exactly
// what the health filter would have provided. If the server name shows that the connection carries the calls of an
// application, the request is not a health check.

// notPeerHealthCheck returns an access log filter for a gated connection manager that excludes denied health checks.
func (b *builder) notPeerHealthCheck() *accesslogv3.AccessLogFilter {
	otherPath := healthResponder().Headers[0] // spares ordinary requests the expression
	otherPath.InvertMatch = true
	return anyFilter(
		&accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_HeaderFilter{HeaderFilter: &accesslogv3.HeaderFilter{Header: otherPath}}},
		b.celFilter("!has(request.path) || 'upgrade' in request.headers || "+
			isCountingCaller+" && !connection.requested_server_name.startsWith('"+healthCaller+"')"),
	)
}

// LoggedHealthCheck reports whether an entry returned by LoggedRequest would describe a peer's health check, provided
// that the request was denied.
func LoggedHealthCheck(e *accesslogdatav3.HTTPAccessLogEntry) bool {
	tls := e.GetCommonProperties().GetTlsProperties()
	sni := tls.GetTlsSniHostname()
	return e.GetRequest().GetPath() == HealthPath && tls.GetPeerCertificateProperties() != nil && ReadLogged(e).Upgrade == "" &&
		(IsHealthServerName(sni) || !strings.HasPrefix(sni, countingCaller))
}

// LoggedConnection reports whether a log entry describes a TCP connection that the proxy allowed. If the
// connection went to an external service, LoggedConnection also returns the name of that service. Otherwise,
// the name is empty.
func LoggedConnection(e *accesslogdatav3.TCPAccessLogEntry) (external string, ok bool) {
	cluster, ok := e.GetCommonProperties().GetCustomTags()[clusterTag]
	return externalServiceOf(cluster), ok
}

// externalServiceOf extracts the service name from a cluster name built by ExternalCluster. It returns "" for
// any other cluster name.
func externalServiceOf(cluster string) string {
	rest, external := strings.CutPrefix(cluster, "ext/")
	if i := strings.LastIndexByte(rest, '/'); external && i >= 0 {
		return rest[:i]
	}
	return ""
}

// LoggedWithoutGrant returns the dialed address of an entry returned by LoggedRequest. It returns false unless the
// caller's proxy routed the request by that address and denied it for lack of a grant.
func LoggedWithoutGrant(e *accesslogdatav3.HTTPAccessLogEntry) (netip.AddrPort, bool) {
	if e.GetResponse().GetResponseCodeDetails() != reason.DetailsDirect {
		return netip.AddrPort{}, false
	}
	return LoggedByAddress(e)
}

// LoggedByAddress is like LoggedWithoutGrant for a request with any outcome.
func LoggedByAddress(e *accesslogdatav3.HTTPAccessLogEntry) (netip.AddrPort, bool) {
	common := e.GetCommonProperties()
	if !routesByAddress(common.GetCustomTags()[chainTag]) {
		return netip.AddrPort{}, false
	}
	dialed := LoggedLocalAddress(common)
	return dialed, dialed.IsValid()
}

// routesByAddress reports whether the named filter chain routes HTTP requests by their dialed address.
func routesByAddress(chain string) bool {
	return chain == virtualListener+"/http" || chain == podOutbound+"/http" || chain == clusterIPsChain
}

// Envoy logs a request when the request ends, but a WebSocket, a gRPC stream or a stream of server-sent events can stay
// open for weeks. Proxies therefore also report the requests that are still running. Otherwise, a caller whose only
// traffic is such a stream would appear not to need its grant.

const (
	// longRequestInterval is how often Envoy offers a running request to the access logs. It delays the first report of
	// a stream, and the termination of a connection whose first request is still running (see logHTTPConnections).
	longRequestInterval = 3 * time.Second

	// streamRepeatPercent is the chance that a stream is reported again in each later interval, which results in one
	// report every 20 seconds on average. An access log filter has no state, so it cannot select every nth interval.
	streamRepeatPercent = 15
)

// logOpenStreams makes a connection manager report the running requests that its own policy has allowed. The decision
// log gets the same share of them as of the finished requests. Call it after all other logs are set up.
func (b *builder) logOpenStreams(hcm *hcmv3.HttpConnectionManager) {
	if !b.logsOpenStreams() {
		return
	}
	offerLongRequests(hcm)
	l := b.decisionLog()
	l.Filter = allFilters(openStream(), anyFilter(sampled(), rbacResult(RBACStatPrefix+"shadow_engine_result", "denied")))
	hcm.AccessLog = append(hcm.AccessLog, l)
}

// logsOpenStreams is false for the proxies of earlier releases, whose listeners must not change.
func (b *builder) logsOpenStreams() bool { return b.host.CountsTraffic }

// offerLongRequests makes a connection manager run its access logs periodically for each running request. The logs
// that it has so far ignore those entries, because they need exactly one entry for each request.
func offerLongRequests(hcm *hcmv3.HttpConnectionManager) {
	if hcm.AccessLogOptions != nil {
		return
	}
	hcm.AccessLogOptions = &hcmv3.HttpConnectionManager_HcmAccessLogOptions{AccessLogFlushInterval: durationpb.New(longRequestInterval)}
	for _, l := range hcm.AccessLog {
		if l.Filter == nil {
			l.Filter = requestEnded()
		} else {
			l.Filter = allFilters(requestEnded(), l.Filter)
		}
	}
}

// requestEnded matches the entries of a connection manager other than the periodic ones.
func requestEnded() *accesslogv3.AccessLogFilter {
	ended := logType(accesslogdatav3.AccessLogType_DownstreamPeriodic)
	ended.GetLogTypeFilter().Exclude = true
	return ended
}

// openStream matches the first periodic entry of an allowed request, and a sample of the later ones.
func openStream() *accesslogv3.AccessLogFilter {
	return longRequest(rbacResult(RBACStatPrefix+"enforced_engine_result", "allowed"))
}

// longRequest matches the first periodic entry of a request that meets a condition, and a sample of the later ones.
func longRequest(condition *accesslogv3.AccessLogFilter) *accesslogv3.AccessLogFilter {
	first := durationFilter(accesslogv3.ComparisonFilter_LE, 2*longRequestInterval, "zt_log.stream.first")
	again := &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_RuntimeFilter{RuntimeFilter: &accesslogv3.RuntimeFilter{
		RuntimeKey: "zt_log.stream.again", PercentSampled: &typev3.FractionalPercent{Numerator: streamRepeatPercent}, UseIndependentRandomness: true,
	}}}
	return allFilters(logType(accesslogdatav3.AccessLogType_DownstreamPeriodic), condition, anyFilter(first, again))
}

// durationFilter compares the age of a request or connection with a duration.
func durationFilter(op accesslogv3.ComparisonFilter_Op, d time.Duration, runtimeKey string) *accesslogv3.AccessLogFilter {
	return &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_DurationFilter{
		DurationFilter: &accesslogv3.DurationFilter{Comparison: &accesslogv3.ComparisonFilter{
			Op: op, Value: &corev3.RuntimeUInt32{DefaultValue: uint32(d.Milliseconds()), RuntimeKey: runtimeKey},
		}},
	}}
}
