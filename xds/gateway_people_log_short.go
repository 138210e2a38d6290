package xds

import (
	"cmp"
	"strings"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	otellogv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/access_loggers/open_telemetry/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	commonv1 "go.opentelemetry.io/proto/otlp/common/v1"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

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
