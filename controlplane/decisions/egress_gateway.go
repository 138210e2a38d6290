package decisions

import (
	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// Both the caller's proxy and the gateway authorize a call through an egress gateway. The gateway records the calls
// that reach it, so that the records do not depend on the caller's host. The caller's proxy records only its denials.

// unlessForwarded returns a function that passes every record to keep, except for a caller's record of an allowed call
// that a gateway records.
func (r *Receiver) unlessForwarded(keep func(*ztv1.DecisionRecord)) func(*ztv1.DecisionRecord) {
	return func(record *ztv1.DecisionRecord) {
		if record.ByCaller && record.Allowed {
			service, _ := spec.ParseRef(record.Service, "") // an invalid name has no gateway
			if _, forwarded := r.cfg.Index().GatewayOf(service); forwarded {
				return
			}
		}
		keep(record)
	}
}

// recordAtGateway handles an entry about a call that an egress gateway received, and reports whether the entry is one.
func (r *Receiver) recordAtGateway(who Reporter, e *accesslogv3.TCPAccessLogEntry) bool {
	common := e.GetCommonProperties()
	tunnel, isTunnel := xds.ReadForwardedConnection(common)
	port := tunnel.Port
	if !isTunnel {
		port = xds.GatewayPortOf(common.GetTlsProperties().GetTlsSniHostname())
	}
	if port == "" || r.cfg.Index == nil || r.cfg.Index() == nil {
		return isTunnel
	}
	ix := r.cfg.Index()
	gateway, _ := spec.ParseRef(who.Workload, "") // an invalid name is not a gateway
	if !ix.IsGateway(gateway) {
		return isTunnel
	}
	service, overTCP, _ := policy.ParseGatewayPort(port)
	request := xds.LoggedRequest(e)
	if !isTunnel && request == nil && (common.GetConnectionTerminationDetails() == xds.CutByAgent || e.GetConnectionProperties().GetSentBytes() > 0) {
		r.recordCut(who, common, port) // the service may have left the gateway, which is why the connection has ended
		return true
	}
	// A gateway must not report on the services of other gateways.
	if external, ok := ix.External(service); !ok || external.Via != gateway {
		return true
	}
	d := Denial{Service: service.String(), Port: xds.ExternalPort, Caller: truncate(callerOf(common), MaxText)}
	switch action, byGate := reason.DeniedAction(common.GetConnectionTerminationDetails()); {
	case isTunnel:
		d.Caller, d.Host, d.Reason = truncate(tunnel.Caller, MaxText), truncate(tunnel.Host, MaxText), reason.FromAction(tunnel.Action)
		r.recordForwardedConnection(who, common, d, true, tunnel.Allowed)
	case request != nil:
		r.recordForwardedRequest(who, request, d)
	case byGate && !r.omitsHealthCheck(who, common, port):
		d.Reason = reason.FromAction(action)
		r.recordForwardedConnection(who, common, d, overTCP, false)
	}
	return true
}

// recordForwardedRequest records a request to a gateway. The Denial has the request's service and caller.
func (r *Receiver) recordForwardedRequest(who Reporter, e *accesslogv3.HTTPAccessLogEntry, d Denial) {
	if e.GetCommonProperties().GetResponseFlags().GetUpstreamOverflow() {
		r.overflows.WithLabelValues(who.Workload).Inc()
	}
	var denied bool
	if d.Reason, d.Detail, denied = denialReason(who.Workload, e); denied {
		d.Host = e.GetRequest().GetAuthority()
		d.describe(e)
		r.addDenial(who, d, 1)
	}
	r.keepForwarded(who, e, d.Service)
}

// recordForwardedConnection records a connection to a gateway. The Denial describes it, even if it was allowed.
func (r *Receiver) recordForwardedConnection(who Reporter, common *accesslogv3.AccessLogCommon, d Denial, tcp, allowed bool) {
	if !allowed {
		r.addDenial(who, d, 1)
	}
	p, ok := r.newReport(who, common)
	if !ok {
		return
	}
	p.Service, p.Port, p.Caller, p.Host, p.Reason = d.Service, d.Port, d.Caller, d.Host, d.Reason
	p.Plaintext, p.Tcp, p.Allowed = false, tcp, allowed
	if allowed {
		p.StillOpen = stillOpen(common)
		p.sampled()
	}
	r.cfg.Keep(bounded(p.DecisionRecord))
}
