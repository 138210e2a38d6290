package xds

import (
	"cmp"
	"strings"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	tracingv3 "github.com/envoyproxy/go-control-plane/envoy/type/tracing/v3"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// These tags of the DecisionLog name the backend of a request that a gateway denied.
const (
	backendServiceTag = "backend_service"
	backendPortTag    = "backend_port"
)

// subjectTag is the tag of the DecisionLog that has the value of subjectStateKey.
const subjectTag = "subject"

// edgeAccessLog returns the access log of a public port. Like every access log, it has no queries, cookies or tokens.
func (b *builder) edgeAccessLog() []*accesslogv3.AccessLog {
	user := edgeSubject
	if b.host.OptimizesEdge {
		user = edgeSubjectWithoutCEL
	}
	return b.accessLogWith("http", map[string]string{
		"client": clientAddress,
		"route":  "%ROUTE_NAME%",
		"user":   user,
	})
}

// deniedByEdge matches the requests that the gateway itself denied.
func deniedByEdge() *accesslogv3.AccessLogFilter {
	return rbacResult(RBACStatPrefix+"enforced_engine_result", "denied")
}

// plainTag marks the denials of a plain HTTP port.
const plainTag = "plain"

// edgeDecisionLog returns the log of the gateway's own denials. The callee logs the requests that reach it.
func (b *builder) edgeDecisionLog(scheme string) *accesslogv3.AccessLog {
	tags := []*tracingv3.CustomTag{
		customTag(backendServiceTag, routeMetadata("service")), customTag(backendPortTag, routeMetadata("port")),
		customTag(subjectTag, "%FILTER_STATE("+subjectStateKey+":PLAIN)%"),
	}
	if scheme == "http" {
		tags = append(tags, customTag(plainTag, "true"))
	}
	log := b.decisionLog(tags...)
	if log.Filter = deniedByEdge(); b.host.RecordsRefusals {
		log.Filter = anyFilter(log.Filter, b.refusedLocally())
	}
	return log
}

// IngressDenial holds the details of a request that a gateway denied before it reached a service.
type IngressDenial struct {
	Service, Port string // empty if the request has no backend, or the gateway was still starting
	Client        string // the client's IP address
	Provider      string // set only if the request had a verified login token
	Subject       string // the subject of any verified token
	PlainHTTP     bool   // a plain HTTP listener received the request
	Redirected    bool   // the gateway sent the client to the login or to a denial page
}

// ReadIngressDenial reports whether an entry of the DecisionLog comes from a gateway's public port.
func ReadIngressDenial(common *accesslogdatav3.AccessLogCommon) (IngressDenial, bool) {
	if _, ok := common.GetCustomTags()[backendServiceTag]; !ok {
		return IngressDenial{}, false
	}
	user := common.GetMetadata().GetFilterMetadata()[tokenMetadata].GetFields()[IngressUserKey].GetStructValue().GetFields()
	provider, isLogin := strings.CutPrefix(user["iss"].GetStringValue(), logintoken.Issuer(""))
	if !isLogin {
		provider = ""
	}
	return IngressDenial{
		Service: withoutSubset(loggedTag(common, backendServiceTag)), Port: loggedTag(common, backendPortTag),
		Client:   common.GetDownstreamRemoteAddress().GetSocketAddress().GetAddress(),
		Provider: provider, Subject: cmp.Or(loggedTag(common, subjectTag), user["sub"].GetStringValue()),
		PlainHTTP: loggedTag(common, plainTag) != "", Redirected: strings.HasPrefix(loggedTag(common, statusTag), "302"),
	}, true
}

// countEdgeRequests makes a gateway count the requests for services that their proxies may not have counted, as countCalls
// does. The route names the service, because Envoy selects no cluster for a request that a filter answers.
func (b *builder) countEdgeRequests(hcm *hcmv3.HttpConnectionManager) {
	if !b.host.CountsTraffic {
		return
	}
	c := Counted{Side: SideCaller, Peer: routeMetadata("service"), Port: routeMetadata("port"), Sent: "%UPSTREAM_PROTOCOL%"}
	b.countRequests(hcm, c, anyFilter(
		responseFlags(), // any flag, including the rate limit's
		deniedByEdge(),
		httpStatus(413),
		grpcStatus(accesslogv3.GrpcStatusFilter_PERMISSION_DENIED, accesslogv3.GrpcStatusFilter_UNAVAILABLE, accesslogv3.GrpcStatusFilter_RESOURCE_EXHAUSTED),
	), b.celFilter("'service' in xds.route_metadata.filter_metadata['"+IngressMetadata+"']"))
}
