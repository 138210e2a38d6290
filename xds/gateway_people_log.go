package xds

import (
	"bytes"
	"cmp"
	"strings"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	grpclogv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/access_loggers/grpc/v3"
	otellogv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/access_loggers/open_telemetry/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	tracingv3 "github.com/envoyproxy/go-control-plane/envoy/type/tracing/v3"
	commonv1 "go.opentelemetry.io/proto/otlp/common/v1"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// A gateway reports every request that has a verified user to its agent, which counts them. The callees take no part,
// because they see a retried request twice, and never see a request that the gateway denies. The log has a stream of its
// own, so anonymous traffic cannot delay it.

const (
	peopleLog = "ztmesh.people" // the access log's log_name

	// PeopleLogInterval is how often a gateway reports each running request of a person.
	PeopleLogInterval = 10 * time.Second

	personTag      = "person" // marks the entries of the peopleLog
	crossSiteTag   = "cross_site"
	targetHostTag  = "target_host"
	tunnelErrorTag = "tunnel_error"
	// denialMetadata is the namespace in which gateway_login_response_denial_page.lua saves the ReasonHeader.
	denialMetadata = "zt.denial"
)

// logPeople adds the peopleLog to a gateway's connection manager. Call it after all other logs are set up.
func (b *builder) logPeople(hcm *hcmv3.HttpConnectionManager) {
	if !b.host.RecordsPeople || b.host.Secrets != FromAgent {
		return
	}
	hcm.AccessLogOptions = &hcmv3.HttpConnectionManager_HcmAccessLogOptions{
		AccessLogFlushInterval: durationpb.New(PeopleLogInterval), FlushLogOnTunnelSuccessfullyEstablished: true,
	}
	for _, l := range hcm.AccessLog { // these logs need exactly one entry for each request
		if ended := logType(accesslogdatav3.AccessLogType_DownstreamEnd); l.Filter == nil {
			l.Filter = ended
		} else {
			l.Filter = allFilters(ended, l.Filter)
		}
	}
	filter := hasVerifiedUser()
	if b.host.OptimizesEdge && b.holdsLeases() {
		var short *accesslogv3.AccessLog
		short, filter = b.splitPeopleLog()
		hcm.AccessLog = append(hcm.AccessLog, short)
	}
	hcm.AccessLog = append(hcm.AccessLog, b.grpcLog(filter, &grpclogv3.CommonGrpcAccessLogConfig{
		LogName:             peopleLog,
		GrpcService:         grpcService(AgentCluster),
		BufferFlushInterval: durationpb.New(connectionFlush),
		BufferSizeBytes:     wrapperspb.UInt32(decisionBuffer),
		CustomTags: []*tracingv3.CustomTag{
			customTag(personTag, "true"),
			customTag(crossSiteTag, "%REQ("+logintoken.CrossSiteHeader+")%"),
			customTag(targetHostTag, "%REQ("+leasecall.TargetHostHeader+")%"),
			customTag(tunnelErrorTag, "%RESP("+TunnelErrorHeader+")%"),
			customTag(backendServiceTag, routeMetadata("service")),
			customTag(backendPortTag, routeMetadata("port")),
			customTag(subjectTag, "%FILTER_STATE("+subjectStateKey+":PLAIN)%"),
			customTag(methodTag, "%REQ(:METHOD)%"),
			customTag(pathTag, "%PATH(NQ:PATH)%"),
			customTag(authorityTag, "%REQ(:AUTHORITY)%"),
			customTag(upgradeTag, "%REQ(UPGRADE)%"),
			customTag(detailsTag, "%RESPONSE_CODE_DETAILS%"),
			customTag(idTag, "%RESP("+DecisionHeader+")%"),
			customTag(statusTag, "%RESPONSE_CODE% %GRPC_STATUS_NUMBER%"),
		},
	}))
}

// ReportsPeople reports whether an encoded listener has the peopleLog. To stay cheap for large listeners, it searches for
// the first fields of the log's configuration instead of decoding the listener.
func ReportsPeople(listener *discoveryv3.Resource) bool {
	start, err := proto.Marshal(&grpclogv3.CommonGrpcAccessLogConfig{LogName: peopleLog, GrpcService: grpcService(AgentCluster)})
	return err == nil && bytes.Contains(listener.GetResource().GetValue(), start)
}

func hasVerifiedUser() *accesslogv3.AccessLogFilter {
	present := &typematcherv3.ValueMatcher{MatchPattern: &typematcherv3.ValueMatcher_PresentMatch{PresentMatch: true}}
	return metadataFilter(tokenMetadata, present, IngressUserKey, "iss")
}

// PersonRequest describes a request that had a verified token at a gateway.
type PersonRequest struct {
	Issuer, Subject string
	Login           bool   // the token is a login token, which may have the next two fields
	Email, Username string // the email address is verified
	Client          string // the client's IP address

	Service, Port               string // empty if the request's route has no backend
	Method, Host, Path, Upgrade string
	Tunnel                      bool
	Ended                       bool // false if the request is still running

	// A tunnel has the IP address at which the gateway reached the instance, or the instance's ID if it passed a network gateway.
	// For an external service, InstanceAddress is the selected host, which can be a DNS name.
	InstanceAddress, Instance string

	// DecisionID is set if the gateway or the callee has denied the request. Callees remove the header with this ID from
	// their applications' responses.
	DecisionID string
	Answered   bool   // the callee's proxy has started a response, other than the rejection of a tunnel's host
	Details    string // the response code details of the proxy that denied the request, or else those of the gateway
}

// ReadPersonRequest reports whether an entry describes the request of a person at a gateway. The result has no Subject if
// a page of another origin sent the request with a login, unless the request was denied. The service received such a
// request without the person.
func ReadPersonRequest(common *accesslogdatav3.AccessLogCommon) (PersonRequest, bool) {
	tag := func(name string) string { return loggedTag(common, name) }
	if tag(personTag) == "" {
		return PersonRequest{}, false
	}
	metadata := common.GetMetadata().GetFilterMetadata()
	claims := metadata[tokenMetadata].GetFields()[IngressUserKey].GetStructValue().GetFields()
	r := PersonRequest{
		Issuer: claims["iss"].GetStringValue(), Subject: cmp.Or(tag(subjectTag), claims["sub"].GetStringValue()),
		Client:  common.GetDownstreamRemoteAddress().GetSocketAddress().GetAddress(),
		Service: withoutSubset(tag(backendServiceTag)), Port: tag(backendPortTag),
		Method: tag(methodTag), Host: tag(authorityTag), Path: tag(pathTag), Upgrade: strings.ToLower(tag(upgradeTag)),
		Ended: ConnectionEnded(common), DecisionID: tag(idTag), Answered: common.GetTimeToFirstUpstreamRxByte() != nil, Details: tag(detailsTag),
	}
	// The method does not identify a tunnel, because connectToPost changes it.
	r.Tunnel = common.GetRouteName() == ClusterName(r.Service, r.Port)
	if to := common.GetUpstreamRemoteAddress(); r.Tunnel {
		r.InstanceAddress = cmp.Or(tag(targetHostTag), to.GetSocketAddress().GetAddress())
		_, r.Instance, _, _ = ReadTunnelName(to.GetEnvoyInternalAddress().GetEndpointId())
		if problem := tag(tunnelErrorTag); problem != "" && r.DecisionID == "" {
			r.Answered, r.Details = false, problem
		}
	}
	if r.Login = strings.HasPrefix(r.Issuer, logintoken.Issuer("")); r.Login {
		r.Email, r.Username = claims[logintoken.EmailClaim].GetStringValue(), claims[logintoken.UsernameClaim].GetStringValue()
	}
	return r.withVerdict(tag(crossSiteTag), tag(statusTag), metadata[denialMetadata].GetFields()["reason"].GetStringValue()), true
}

// withVerdict completes a request from the logged values of its cross-site header, its statuses and its ReasonHeader.
func (r PersonRequest) withVerdict(crossSite, statuses, stated string) PersonRequest {
	// A callee states the reason for every refusal, except those of identifyDenial.
	status, grpcStatus, _ := strings.Cut(statuses, " ")
	switch {
	case r.DecisionID == "" || !r.Answered:
	case stated != "":
		r.Details = stated
	case status == "401" || grpcStatus == "16":
		r.Details = reason.DetailsJWT
	default:
		r.Details = reason.DetailsAuthorizerDenied
	}
	if _, denied := reason.ParseDetails(r.Details); !denied && status != "403" { // a limit or a missing route is no verdict on the person
		r.DecisionID = ""
	}
	if r.Login && crossSite == "true" && r.DecisionID == "" {
		return PersonRequest{}
	}
	return r
}

// An entry of the peopleLog has all of a request's metadata, addresses and timings, which take a quarter of a gateway's time.
// With Features.OptimizesEdge, a short request is instead reported as two strings in an OTLP log. Its batches are separate
// calls that the agent may handle in any order, so a request that can have several entries stays in the peopleLog.

// ShortRequest is the longest duration of a request that a gateway is certain to report only once.
const ShortRequest = PeopleLogInterval - time.Second

// The lines of an entry's first string. Only the last one can contain a line break itself.
//
// The second string has a login's email address and user name. It is separate because a bearer token may have claims with
// the same names and any content.
const (
	shortClient = iota
	shortService
	shortPort
	shortMethod
	shortHost
	shortPath
	shortCrossSite
	shortDecision
	shortStatus
	shortAnswered
	shortDetails
	shortReason
	shortIssuer
	shortSubject
	shortSubjectClaim // the value of subjectStateKey
)

// splitPeopleLog returns the log for the short requests of people, and the filter that leaves all others to the peopleLog.
// The filters are written in pairs, because Envoy cannot negate one.
func (b *builder) splitPeopleLog() (short *accesslogv3.AccessLog, others *accesslogv3.AccessLogFilter) {
	header := func(m *routev3.HeaderMatcher, invert bool) *accesslogv3.AccessLogFilter {
		m.InvertMatch, m.TreatMissingHeaderAsEmpty = invert, m.GetStringMatch() != nil
		return &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_HeaderFilter{HeaderFilter: &accesslogv3.HeaderFilter{Header: m}}}
	}
	subject := func(expr string, missing bool) *accesslogv3.AccessLogFilter { // Envoy accepts only a string as the subject
		f := metadataFilter(tokenMetadata, stringMatch(&typematcherv3.StringMatcher{
			MatchPattern: &typematcherv3.StringMatcher_SafeRegex{SafeRegex: &typematcherv3.RegexMatcher{Regex: expr}},
		}), IngressUserKey, "sub")
		f.GetMetadataFilter().MatchIfKeyNotFound = wrapperspb.Bool(missing)
		return f
	}
	running := logType(accesslogdatav3.AccessLogType_DownstreamEnd)
	running.GetLogTypeFilter().Exclude = true
	var all, some []*accesslogv3.AccessLogFilter
	for _, pair := range [][2]*accesslogv3.AccessLogFilter{
		{subject(`[^\n-][^\n]*`, false), subject(`(?s)|-.*|.*\n.*`, true)}, // Envoy logs "-" for a missing value
		{logType(accesslogdatav3.AccessLogType_DownstreamEnd), running},
		{header(headerPresent("upgrade", false), false), header(headerPresent("upgrade", true), false)},
		{header(headerEquals(":method", "CONNECT"), true), header(headerEquals(":method", "CONNECT"), false)},
		{header(headerEquals(":path", tunnelPath), true), header(headerEquals(":path", tunnelPath), false)},
		{
			durationFilter(accesslogv3.ComparisonFilter_LE, ShortRequest-time.Millisecond, "zt_log.people.short"),
			durationFilter(accesslogv3.ComparisonFilter_GE, ShortRequest, "zt_log.people.long"),
		},
	} {
		all, some = append(all, pair[0]), append(some, pair[1])
	}
	command := func(claim string) string {
		return "%DYNAMIC_METADATA(" + tokenMetadata + ":" + IngressUserKey + ":" + claim + ")"
	}
	claim := func(name string) string { return command(name) + "%" }
	request := strings.Join([]string{
		shortClient: clientAddress, shortService: routeMetadata("service"), shortPort: routeMetadata("port"),
		shortMethod: "%REQ(:METHOD)%", shortHost: "%REQ(:AUTHORITY)%", shortPath: "%PATH(NQ:PATH)%",
		shortCrossSite: "%REQ(" + logintoken.CrossSiteHeader + ")%", shortDecision: "%RESP(" + DecisionHeader + ")%",
		shortStatus: "%RESPONSE_CODE% %GRPC_STATUS_NUMBER%", shortAnswered: "%RESPONSE_DURATION%", shortDetails: "%RESPONSE_CODE_DETAILS%",
		shortReason: "%DYNAMIC_METADATA(" + denialMetadata + ":reason)%", shortIssuer: claim("iss"), shortSubject: claim("sub"),
		shortSubjectClaim: "%FILTER_STATE(" + subjectStateKey + ":PLAIN)%",
	}, "\n")
	// A value that is cut to length 0 is empty unless it is missing, which distinguishes the user name "-" from none.
	login := claim(logintoken.EmailClaim) + "\n" + command(logintoken.UsernameClaim) + ":0%\n" + claim(logintoken.UsernameClaim)
	return &accesslogv3.AccessLog{
		Name: "envoy.access_loggers.open_telemetry", Filter: allFilters(all...),
		ConfigType: &accesslogv3.AccessLog_TypedConfig{TypedConfig: b.any(&otellogv3.OpenTelemetryAccessLogConfig{
			GrpcService:         grpcService(LeaseCluster), // has no limits, so the calls wait while the agent stalls
			BufferFlushInterval: durationpb.New(connectionFlush), BufferSizeBytes: wrapperspb.UInt32(decisionBuffer), DisableBuiltinLabels: true,
			Body: &commonv1.AnyValue{Value: &commonv1.AnyValue_ArrayValue{ArrayValue: &commonv1.ArrayValue{Values: []*commonv1.AnyValue{
				{Value: &commonv1.AnyValue_StringValue{StringValue: request}}, {Value: &commonv1.AnyValue_StringValue{StringValue: login}},
			}}}},
		})},
	}, allFilters(anyFilter(some...), hasVerifiedUser())
}

// ReadShortRequest is like ReadPersonRequest for the body of an OTLP log entry. It reports whether the body is valid.
func ReadShortRequest(body *commonv1.AnyValue) (PersonRequest, bool) {
	parts := body.GetArrayValue().GetValues()
	if len(parts) != 2 {
		return PersonRequest{}, false
	}
	lines, login := strings.SplitN(parts[0].GetStringValue(), "\n", shortSubjectClaim+1), strings.SplitN(parts[1].GetStringValue(), "\n", 3)
	if len(lines) <= shortSubjectClaim || len(login) < 3 {
		return PersonRequest{}, false
	}
	line := func(i int) string { return loggedValue(lines[i]) }
	r := PersonRequest{
		Issuer: lines[shortIssuer], Subject: cmp.Or(line(shortSubjectClaim), lines[shortSubject]), Client: line(shortClient),
		Service: withoutSubset(line(shortService)), Port: line(shortPort), Method: line(shortMethod), Host: line(shortHost), Path: line(shortPath),
		Ended: true, DecisionID: line(shortDecision), Answered: line(shortAnswered) != "", Details: line(shortDetails),
	}
	if r.Login = strings.HasPrefix(r.Issuer, logintoken.Issuer("")); r.Login {
		if r.Email = loggedValue(login[0]); login[1] == "" {
			r.Username = login[2]
		}
	}
	return r.withVerdict(line(shortCrossSite), line(shortStatus), line(shortReason)), true
}
