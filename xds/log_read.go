package xds

import (
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
)

// LoggedRequest returns the HTTP request that a decision log entry describes, or nil if the entry describes a
// TCP connection.
func LoggedRequest(e *accesslogdatav3.TCPAccessLogEntry) *accesslogdatav3.HTTPAccessLogEntry {
	common := e.GetCommonProperties()
	tags := common.GetCustomTags()
	if _, connection := tags[clusterTag]; connection || len(tags) == 0 {
		return nil
	}
	path := tags[pathTag]
	if tags[methodTag] == "CONNECT" && path == tunnelPath { // the client of a tunnel sent no path
		path = ""
	}
	return &accesslogdatav3.HTTPAccessLogEntry{
		CommonProperties: common,
		Request: &accesslogdatav3.HTTPRequestProperties{
			RequestMethod: corev3.RequestMethod(corev3.RequestMethod_value[tags[methodTag]]),
			Path:          path,
			Authority:     tags[authorityTag],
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
	if method := e.GetCommonProperties().GetCustomTags()[methodTag]; method != "" {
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
	if chain := tag(chainTag); chain != "" { // connections that were opened before the listener logged this tag do not have the tag
		out.Outbound = !strings.HasPrefix(chain, InboundListener(""))
		out.Tunnel = !out.Outbound && strings.HasSuffix(strings.TrimPrefix(chain, InboundListener("")), tunnelChainSuffix)
		out.Always = out.Always || out.Tunnel
	}
	if e.GetResponse().GetResponseCodeDetails() != viaUpstream {
		out.ID = tag(idTag)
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
