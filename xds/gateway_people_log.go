package xds

import (
	"bytes"
	"cmp"
	"strings"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	grpclogv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/access_loggers/grpc/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	tracingv3 "github.com/envoyproxy/go-control-plane/envoy/type/tracing/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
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
func (r PersonRequest) withVerdict(crossSite, statuses, reason string) PersonRequest {
	if r.Login && crossSite == "true" && r.DecisionID == "" {
		return PersonRequest{}
	}
	// A callee states its reason only with the status 403 (see explainDenial and identifyDenial).
	status, grpcStatus, _ := strings.Cut(statuses, " ")
	switch {
	case r.DecisionID == "" || !r.Answered:
	case reason != "":
		r.Details = reason
	case status == "401" || grpcStatus == "16":
		r.Details = "jwt_authn_access_denied"
	default:
		r.Details = "ext_authz_denied"
	}
	return r
}
