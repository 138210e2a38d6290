package decisions

import (
	"sync"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/xds"
)

// omitsHealthCheck reports whether a connection that a gate has denied stays out of the denials and the records.
//
// A gate denies health checks while two proxies disagree about a change, although the calling application has done nothing.
// Only the server name marks such a connection, and any caller can send that name. The name therefore counts only for a
// caller that has recently had access. A caller whose grant is blocked or inactive keeps sending health checks, so one of its
// connections is recorded in each healthCheckPeriod.
func (r *Receiver) omitsHealthCheck(who Reporter, common *accesslogv3.AccessLogCommon, port string) bool {
	if !xds.IsHealthServerName(common.GetTlsProperties().GetTlsSniHostname()) {
		return false
	}
	ix, caller, now := r.index(), callerOf(common), r.cfg.Now()
	callee, err := spec.ParseRef(who.Workload, "")
	if ix == nil || err != nil {
		return false
	}
	return r.cfg.AdmittedRecently(ix, callee, port, caller, now) ||
		ix.HasGrant(callee, port, caller) && r.healthChecks.repeats(checkedPort{callee, port, caller}, now)
}

const (
	healthCheckPeriod = time.Minute
	maxCheckedPorts   = 1 << 16
)

type checkedPort struct {
	callee       spec.Ref
	port, caller string
}

// healthChecks remembers which callers have had a denied health check recorded in the current period.
type healthChecks struct {
	mu       sync.Mutex // guards the following fields
	since    time.Time
	recorded map[checkedPort]bool
}

// repeats notes a denied health check, and reports whether the period has had one for the same caller and port.
func (h *healthChecks) repeats(p checkedPort, now time.Time) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.recorded == nil || now.Sub(h.since).Abs() >= healthCheckPeriod {
		h.since, h.recorded = now, map[checkedPort]bool{}
	}
	repeated := h.recorded[p]
	if len(h.recorded) < maxCheckedPorts {
		h.recorded[p] = true
	}
	return repeated
}
