package why

import (
	"cmp"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/recentcalls"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// reportDelay is how long after a call the traffic history may date it.
const reportDelay = 30 * time.Second

// externalQuery returns the query for the calls to the external service, and the instances whose proxies count them.
func (w *trace) externalQuery() (string, []*Instance) {
	if w.Index.IsGateway(w.caller) {
		return w.callerQuery(xds.TargetPort(w.service.String())), w.callers
	}
	if via, instances := w.gateway(); via != (spec.Ref{}) {
		return w.callerQuery(policy.GatewayPort(w.service, w.isTCP(w.path))), instances
	}
	return recentcalls.Query{Peer: w.service.String()}.Reading(), w.callers
}

// observedCalls returns the agents' summaries of the caller's calls to the service, with the age of each summary's last
// call. It omits the instances whose agents have not responded or are too old.
func (w *trace) observedCalls() map[*ztv1.RecentCalls]time.Duration {
	query, instances := w.callerQuery(w.portName), []*Instance(nil)
	for _, c := range w.callees {
		instances = append(instances, c.instances...)
	}
	if w.external != nil {
		query, instances = w.externalQuery()
	}
	out := map[*ztv1.RecentCalls]time.Duration{}
	for _, i := range instances {
		if calls := w.clusterOf(i, query).GetCalls(); calls != nil {
			out[calls] = age(calls, w.nowOf(i))
		}
	}
	return out
}

// workedSince reports whether an agent has seen a call from the caller to the service succeed after a time.
func (w *trace) workedSince(t time.Time) bool {
	for calls, age := range w.observedCalls() {
		if calls.State == recentcalls.Working && w.Now.Add(-age).After(t) {
			return true
		}
	}
	return false
}

// isLatestCall reports whether a denial at the given time still describes the caller's calls. An allowed call outdates the
// denial only after a few seconds, because the caller may send both kinds of requests.
func (w *trace) isLatestCall(denied time.Time) bool {
	const overlap = 10 * time.Second
	observed, elapsed := w.observedCalls(), w.Now.Sub(denied)
	for calls, age := range observed {
		if calls.Last != nil && age < elapsed {
			return elapsed < overlap
		}
	}
	return elapsed < reportDelay || len(observed) > 0 && elapsed < recentcalls.Window
}

// checkExternalCalls checks how the external service has responded.
func (w *trace) checkExternalCalls() {
	query, instances := w.externalQuery()
	if len(instances) == 0 {
		return
	}
	w.checkEach("traffic", instances[0].workload(), instances, func(i *Instance) fault {
		calls := w.clusterOf(i, query).GetCalls()
		if !recentcalls.IsProblem(calls) {
			return fault{}
		}
		got := map[string]string{recentcalls.Error: calls.Status, recentcalls.Timeout: "no response in time"}[calls.Cause]
		f := faultf(codeExternalErrors, "check the status of the external service with its operator; then repeat the call",
			"received %s from %s for %s", cmp.Or(got, "no valid response"), w.service, describeCalls(calls, w.isTCP(w.path), w.nowOf(i)))
		f.partial = calls.State == recentcalls.Degraded
		return f
	}, func(int) {
		if len(w.observedCalls()) > 0 && !w.workedSince(time.Time{}) {
			w.add("traffic", unknown, "repeat the call, and run this command again",
				"could not check how %s responds, because %s has no successful call among its latest calls", w.service, w.caller)
		}
	})
}

// historyOf converts the points of a time series, which may come from several rows.
func historyOf(points []*ztv1.TrafficPoint) (h recentcalls.History) {
	for _, p := range slices.SortedFunc(slices.Values(points), func(a, b *ztv1.TrafficPoint) int { return a.Time.AsTime().Compare(b.Time.AsTime()) }) {
		if len(h) == 0 || !h[len(h)-1].At.Equal(p.Time.AsTime()) {
			h = append(h, recentcalls.Interval{At: p.Time.AsTime()})
		}
		succeeded, failed := outcomes(p.Counts)
		h[len(h)-1].Succeeded += succeeded
		h[len(h)-1].Failed += failed
	}
	return h
}

// outcomes returns how many of the allowed requests and connections reached a working application, and how many failed.
func outcomes(c *ztv1.TrafficCounts) (succeeded, failed uint64) {
	return c.GetSucceeded() + c.GetClientErrors() + c.GetConnections() - c.GetFailedConnections() - c.GetDeniedConnections(),
		c.GetServerErrors() + c.GetFailedConnections()
}
