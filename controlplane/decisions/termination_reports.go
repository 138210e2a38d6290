package decisions

import (
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	"github.com/ztmesh/ztmesh/xds"
)

// Cut describes a connection that was terminated because its caller lost access.
type Cut struct {
	Port           string // a port of the reporting proxy's workload
	Caller         string // SPIFFE ID
	Opened, Closed time.Time
}

// recordConnection handles the access log entry for a plaintext call or a terminated connection. Terminations
// are reported by Envoy if one of its connection gates closed the connection, and by the agent otherwise.
//
// A connection that a gate closed before the client received any data is recorded as denied, not as
// terminated.
func (r *Receiver) recordConnection(who Reporter, e *accesslogv3.TCPAccessLogEntry) {
	common := e.GetCommonProperties()
	if isPlaintextCall(common) {
		r.recordPlaintext(who, common)
		return
	}
	details := common.GetConnectionTerminationDetails()
	action, byGate := reason.DeniedAction(details)
	if !byGate && details != xds.CutByAgent {
		return
	}
	caller := truncate(callerOf(common), MaxText)
	service, port, ok := r.cfg.ServiceFor(who.Workload, common.GetDownstreamLocalAddress().GetSocketAddress().GetPortValue(), "")
	if !ok || service != who.Workload || caller == "" {
		return
	}
	if xds.LoggedWithoutTLS(common) { // Envoy denied a plaintext connection, but does not report why the Exceptions did not match
		r.addDenial(who, Denial{Service: service, Port: port, Caller: caller, Reason: reason.Transport}, 1)
		r.keepDeniedConnection(who, common, port, reason.Transport, "")
		return
	}
	if byGate && e.GetConnectionProperties().GetSentBytes() == 0 {
		if r.omitsHealthCheck(who, common, port) {
			return
		}
		why := r.gateReason(service, port, caller, action)
		r.addDenial(who, Denial{Service: service, Port: port, Caller: caller, Reason: why}, 1)
		r.keepDeniedConnection(who, common, port, why, "")
		return
	}
	r.recordCut(who, common, port)
}

// gateReason returns the reason for a connection that a gate has denied. A gate lists only the callers that it admits,
// so it cannot report that a Block has overridden the caller's grant.
func (r *Receiver) gateReason(service, port, caller, action string) string {
	callee, _ := spec.ParseRef(service, "") // an invalid name has no grants
	if ix := r.index(); ix != nil && ix.HasGrant(callee, port, caller) {
		for _, call := range []policy.Request{{TCP: true}, {Method: "GET", Path: "/"}} { // only one fits the port's protocol
			call.CallerID, call.Service, call.Port, call.Time = caller, callee, port, r.cfg.Now()
			if block, blocked := ix.Decide(call).BlockedBy(); blocked {
				return reason.ByBlock(block)
			}
		}
	}
	return reason.FromAction(action)
}

// recordCut reports a connection to a port that was terminated after it had been in use.
func (r *Receiver) recordCut(who Reporter, common *accesslogv3.AccessLogCommon, port string) {
	duration := common.GetDuration().AsDuration()
	opened := common.GetStartTime().AsTime()
	closed := opened.Add(duration)
	// Ignore a report with invalid timestamps. The timestamps would appear in WatchReceipt responses, which
	// then could not be encoded as JSON.
	if duration < 0 || !timestamppb.New(opened).IsValid() || !timestamppb.New(closed).IsValid() {
		return
	}
	r.cfg.OnCut(who, Cut{Port: port, Caller: truncate(callerOf(common), MaxText), Opened: opened, Closed: closed})
}
