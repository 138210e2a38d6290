package decisions

import (
	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
	"github.com/ztmesh/ztmesh/xds"
)

// These constants are the metadata keys under which Envoy's RBAC filters store the verdicts of the enforced
// policy and the shadow policy. The filter that evaluates the shadow policy runs before the filter that
// evaluates the enforced policy.
const (
	metadata       = "envoy.filters.http.rbac"
	enforcedResult = xds.RBACStatPrefix + "enforced_engine_result"
	enforcedPolicy = xds.RBACStatPrefix + "enforced_effective_policy_id"
	shadowResult   = xds.RBACStatPrefix + "shadow_engine_result"
	shadowPolicy   = xds.RBACStatPrefix + "shadow_effective_policy_id"

	allowed = "allowed"
)

// target identifies a request's destination by two values: the proxy port that accepted the request, and the
// request's host. The upstream cluster is not used, because Envoy logs it only for requests that it forwards.
type target struct {
	port      uint32
	authority string
	external  string // set instead of the port if a gateway has evaluated its client's request for an external service
}

// difference extracts a Difference from an access log entry, leaving the service and port unset. The boolean
// result is false if no shadow policy evaluated the request, because the request was denied earlier or because
// its destination has no shadow rules.
func difference(e *accesslogv3.HTTPAccessLogEntry) (Difference, target, bool) {
	common, request := e.GetCommonProperties(), e.GetRequest()
	rbac := common.GetMetadata().GetFilterMetadata()[metadata].GetFields()
	would := rbac[shadowResult].GetStringValue()
	if would == "" || rbac[shadowPolicy].GetStringValue() == xds.ActionMesh {
		return Difference{}, target{}, false
	}
	d := Difference{
		Caller: peerURI(common.GetTlsProperties()),
		Method: xds.LoggedMethod(e), Path: request.GetPath(),
		Allowed: rbac[enforcedResult].GetStringValue() == allowed, Reason: rbac[enforcedPolicy].GetStringValue(),
		WouldAllow: would == allowed, WouldReason: rbac[shadowPolicy].GetStringValue(),
	}
	// The filter that denied the request may leave its metadata empty, so read the reason from the response
	// code details.
	if action, ok := reason.DeniedAction(e.GetResponse().GetResponseCodeDetails()); ok && !d.Allowed {
		d.Reason = action
	}
	return d, targetOf(e), true
}

// targetOf returns the target of a request. For an intercepted call, Envoy logs the port that the application
// connected to, so targetOf substitutes the proxy's own port.
func targetOf(e *accesslogv3.HTTPAccessLogEntry) target {
	if service, host, ok := xds.LoggedTarget(e); ok {
		return target{authority: host, external: service}
	}
	if xds.ReadLogged(e).Outbound {
		return target{port: xds.EgressPort, authority: e.GetRequest().GetAuthority()}
	}
	return target{port: localPort(e), authority: e.GetRequest().GetAuthority()}
}

func localPort(e *accesslogv3.HTTPAccessLogEntry) uint32 {
	return e.GetCommonProperties().GetDownstreamLocalAddress().GetSocketAddress().GetPortValue()
}

// callerOf returns the caller's SPIFFE ID, or its IP address if the connection does not use TLS.
func callerOf(common *accesslogv3.AccessLogCommon) string {
	if xds.LoggedWithoutTLS(common) {
		return common.GetDownstreamDirectRemoteAddress().GetSocketAddress().GetAddress()
	}
	return peerURI(common.GetTlsProperties())
}

// peerURI returns the URI in the caller's certificate.
func peerURI(t *accesslogv3.TLSProperties) string {
	names := t.GetPeerCertificateProperties().GetSubjectAltName()
	if len(names) != 1 {
		return ""
	}
	return names[0].GetUri()
}
