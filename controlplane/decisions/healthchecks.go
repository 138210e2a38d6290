package decisions

import (
	"slices"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	"github.com/ztmesh/ztmesh/xds"
)

// omitsHealthCheck reports whether a connection that a gate has denied stays out of the denials and the records.
//
// A gate denies health checks while two proxies disagree about a change, although the calling application has done nothing.
// Only the server name marks such a connection, and any caller can send that name. The name therefore counts only for a
// caller that has recently had access, or whose proxy keeps sending health checks because its grant is only blocked or
// inactive.
func (r *Receiver) omitsHealthCheck(who Reporter, common *accesslogv3.AccessLogCommon, port string) bool {
	if !xds.IsHealthServerName(common.GetTlsProperties().GetTlsSniHostname()) {
		return false
	}
	ix, caller, now := r.index(), callerOf(common), r.cfg.Now()
	callee, err := spec.ParseRef(who.Workload, "")
	if ix == nil || err != nil {
		return false
	}
	return r.cfg.AdmittedRecently(ix, callee, port, caller, now) || ix.HasGrant(callee, port, caller)
}

// isBlockedHealthCheck reports whether an entry describes a health check that a Block has denied. No other policy applies
// to health checks, so any other entry with their path describes a real request.
func isBlockedHealthCheck(who Reporter, e *accesslogv3.HTTPAccessLogEntry) bool {
	if !xds.LoggedHealthCheck(e) {
		return false
	}
	why, _, _ := denialReason(who.Workload, e)
	return reason.Parse(why).Kind == reason.Block
}

// isStalledHandshake reports whether refused connections probably come from a proxy that health-checks the port.
//
// If either proxy is short of CPU time, a health check can time out before the callee has read its server name. The
// connection then looks like that of a silent caller outside the mesh, and only its address shows otherwise.
func (r *Receiver) isStalledHandshake(who Reporter, refused xds.Refused) bool {
	ix := r.index()
	callee, err := spec.ParseRef(who.Workload, "")
	if refused.Sent != xds.SentNothing || r.cfg.InstancesAt == nil || ix == nil || err != nil {
		return false
	}
	return slices.ContainsFunc(r.cfg.InstancesAt(refused.Address), func(i policy.Instance) bool {
		caller, isProxy := ix.SilentCaller(i, callee, refused.Port)
		return isProxy && r.cfg.AdmittedRecently(ix, callee, refused.Port, caller, r.cfg.Now())
	})
}
