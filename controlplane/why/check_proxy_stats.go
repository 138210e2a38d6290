package why

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// maxAsked is the maximum number of proxies that are queried per workload.
const maxAsked = 50

// maxSkew is the largest tolerated difference between the clocks of two machines. It is one minute because
// certificates are backdated by one minute.
const maxSkew = time.Minute

// Question is a query to one proxy for the state of some of its Envoy clusters.
type Question struct {
	Instance string
	Clusters []string
}

// readProxies queries the proxies at both ends of the call for the state of the Envoy clusters that the call
// uses.
func (w *trace) readProxies() {
	var questions []Question
	add := func(all []*Instance, clusters ...string) {
		asked := 0
		for _, i := range preferring(all, func(i *Instance) bool { return !i.Withdrawn }) {
			if i.Connected && asked < maxAsked {
				asked++
				// An instance can be at both ends of the call.
				at := slices.IndexFunc(questions, func(q Question) bool { return q.Instance == i.Instance })
				if at < 0 {
					at, questions = len(questions), append(questions, Question{i.Instance, []string{xds.InterceptionReading}})
				}
				questions[at].Clusters = append(questions[at].Clusters, clusters...)
			}
		}
	}
	add(w.callers, slices.Concat(w.callerClusters(), w.gatewayClusters(), w.terminationReadings())...)
	if _, instances := w.gateway(); instances != nil {
		add(instances, w.failureReadings()...)
	}
	if w.external != nil {
		query, instances := w.externalQuery()
		add(instances, query, xds.HostLookupsReading(w.service.String()))
	}
	for _, c := range w.callees {
		add(c.instances, xds.AppCluster(w.portName), xds.AuthorizerCluster, applicationQuery(w.portOf(c.workload, w.portName)), w.callerQuery(w.portName))
	}
	if len(questions) > 0 {
		w.readings = w.Read(w.caller, w.service, questions)
	}
}

// callerClusters returns the names of the Envoy clusters that the caller's proxy uses to reach the service.
func (w *trace) callerClusters() []string {
	if w.external == nil {
		return []string{cmp.Or(w.cluster, xds.ClusterName(w.service.String(), w.portName))}
	}
	if w.external.Via != (spec.Ref{}) {
		return []string{xds.GatewayCluster(w.service.String(), w.external.Via.String(), w.isTCP(w.path))}
	}
	out := w.failureReadings()
	if !w.hasOwnEndpoints() {
		return out
	}
	for _, h := range w.external.Hosts {
		out = append(out, xds.ExternalCluster(w.service.String(), h))
	}
	return out
}

// clusterOf returns the state of an Envoy cluster in an instance's proxy, or nil if the state is unknown.
func (w *trace) clusterOf(i *Instance, name string) *ztv1.ClusterReading {
	for _, c := range w.readings[i.Instance].GetClusters() {
		if c.Name == name {
			return c
		}
	}
	return nil
}

// whyNoReading returns the reason why an instance's proxy state is unavailable, or "" if it is available.
func (w *trace) whyNoReading(i *Instance) string {
	r := w.readings[i.Instance]
	if r == nil {
		return "the proxy was not queried"
	}
	return r.Error
}

// checkRules checks that Envoy responds and that the interception rules are loaded on the hosts at both ends of the call.
func (w *trace) checkRules() {
	w.checkEach("caller", w.caller, w.callers, func(i *Instance) fault {
		if w.transport != intercepted {
			return w.envoyFault(i)
		}
		return cmp.Or(w.envoyFault(i), w.rulesFault(i))
	}, func(int) {})
	for _, c := range w.callees {
		w.checkEach("callee", c.workload, c.instances, func(i *Instance) fault { return cmp.Or(w.envoyFault(i), w.rulesFault(i)) }, func(int) {})
	}
}

func (w *trace) rulesFault(i *Instance) fault {
	cause := i.InterceptionError
	for _, h := range w.clusterOf(i, xds.InterceptionReading).GetHosts() {
		cause = h.Refused // more recent than the agent's report
	}
	if cause == "" {
		return fault{}
	}
	return faultf(codeInterception, "check the agent's log on "+i.Address, "lacks its interception rules: %s", cause)
}

// envoyFault returns a fault if an instance's agent has responded, but its Envoy has not.
func (w *trace) envoyFault(i *Instance) fault {
	if pinnedtext.ReadingFailure(w.readings[i.Instance]) != ztv1.ReadingFailure_READING_FAILURE_ENVOY_UNRESPONSIVE {
		return fault{}
	}
	return faultf(codeProxyFrozen, fmt.Sprintf("check whether Envoy on %s is stopped or starved of CPU time, and restart ztagent if it does not recover", i.Address),
		"does not respond to its own agent")
}

// checkConnections checks whether the callers' proxies can connect to the service.
func (w *trace) checkConnections() {
	if w.transport == plaintext {
		w.add("connection", note, "", "no proxy observes the network between the caller and %s, so firewalls were not checked", w.service)
		return
	}
	if len(w.callees) == 0 && w.plainPods > 0 {
		return
	}
	why := ""
	if len(w.callers) == 0 {
		why = "the caller belongs to another mesh"
	}
	w.checkEach("connection", w.caller, w.callers, func(i *Instance) fault {
		if reason := cmp.Or(w.whyNoReading(i), w.whyNoHealth(i)); reason != "" {
			why = reason
			return fault{}
		}
		why = cmp.Or(why, w.whyNoFailures(i))
		return w.connectionFault(i)
	}, func(int) {
		if via, _ := w.gateway(); why == "" && via != (spec.Ref{}) {
			w.add("connection", ok, "", "the proxy of %s can reach the gateway %s", w.caller, via)
			return
		} else if why == "" && w.external != nil {
			w.add("connection", ok, "", "the proxy of %s reports no failed connection to %s", w.caller, w.service)
			return
		} else if why == "" {
			w.add("connection", ok, "", "the proxy of %s can reach %s", w.caller, w.service)
			return
		}
		w.add("connection", unknown, "", "could not check whether the proxy of %s can reach %s: %s", w.caller, w.service, why)
	})
}

// endpoints returns the state of the endpoints that the calls of an instance may reach.
func (w *trace) endpoints(from *Instance) (out []*ztv1.HostReading) {
	for _, name := range w.callerClusters() {
		for _, h := range w.clusterOf(from, name).GetHosts() {
			if address := w.addressOf(h); !w.byAddress || slices.ContainsFunc(w.only, func(i *Instance) bool { return i.Address == address || i.Instance == address }) {
				out = append(out, h)
			}
		}
	}
	return out
}

// whyNoHealth explains why the caller's health checks cannot be used to judge the connection. It returns "" if they can.
// Calls by address have no health checks, so the service's checks are used.
func (w *trace) whyNoHealth(from *Instance) string {
	switch {
	case w.external == nil && w.clusterOf(from, w.callerClusters()[0]) == nil:
		return "the proxy is still loading the port"
	case !w.byAddress:
	case len(w.endpoints(from)) < len(w.only):
		return "the proxy reports no health checks of the instance"
	case slices.ContainsFunc(w.only, w.failsHealthCheck):
		return "the application fails its health check, which does not affect calls by address"
	}
	return ""
}

// connectionFault returns the reason why a caller's proxy cannot connect to the service.
func (w *trace) connectionFault(i *Instance) fault {
	if w.external != nil && w.external.Via == (spec.Ref{}) {
		if f := w.connectFailure(i); f.found() || !w.hasOwnEndpoints() {
			return f
		}
	}
	var hosts, bad []string
	ejected := false
	for _, h := range w.endpoints(i) {
		hosts = append(hosts, h.Address)
		if w.reportsNoListener(w.addressOf(h)) { // the proxy does respond, and checkApplications has reported the cause
			continue
		}
		if out := h.Ejected && w.balancesLoad(); out || h.Unhealthy {
			bad, ejected = append(bad, w.endpointName(h)), ejected || out
		}
	}
	switch {
	case len(hosts) == 0:
		return faultf(codeUnreachable, "wait a few seconds and try again", "has no endpoints for %s", w.service)
	case len(bad) == 0:
		return fault{}
	case len(bad) < len(hosts) && w.balancesLoad() && (w.external == nil || w.external.Via != spec.Ref{}):
		w.add("connection", note, fmt.Sprintf("check those instances, and that firewalls allow connections from %s", i.Address),
			"calls avoid %s, because health checks or earlier calls failed", strings.Join(bad, ", ")).Code = codeUnreachable
		return fault{}
	case !slices.ContainsFunc(w.endpoints(i), func(h *ztv1.HostReading) bool { return !h.Unhealthy }) && w.routeFault(i, "").found():
		return w.routeFault(i, strings.Join(bad, ", "))
	case ejected:
		return faultf(codeUnreachable, "check the application's log; the application may be returning status 502 to 504 or dropping connections",
			"has temporarily removed %s from load balancing because of failed calls", strings.Join(bad, ", "))
	}
	return faultf(codeUnreachable, fmt.Sprintf("check that firewalls allow connections from %s to those endpoints", i.Address),
		"receives no health check responses from %s", strings.Join(bad, ", "))
}

// checkClocks checks the clock and the certificate of each proxy that responded.
func (w *trace) checkClocks() {
	all := slices.Clone(w.callers)
	for _, c := range w.callees {
		all = append(all, c.instances...)
	}
	for _, i := range all {
		w.checkClock(i)
	}
}

func (w *trace) checkClock(i *Instance) {
	r := w.readings[i.Instance]
	if r.GetNow() == nil {
		return
	}
	now := r.Now.AsTime()
	if skew := now.Sub(w.Now).Round(time.Second); skew.Abs() > maxSkew {
		w.add("clock", wrong, synchronizeClocks,
			"the clock on %s (%s) is %s %s the servers' clock", i.Address, i.Workload, skew.Abs(), aheadOrBehind(skew)).Code = codeClockSkew
	}
	if end := r.SvidNotAfter; end != nil && now.After(end.AsTime()) {
		w.add("certificate", wrong, "check the agent's log to find out why the certificate was not renewed",
			"the certificate of %s (instance %s) expired at %s", i.Workload, i.Instance, end.AsTime().Format(time.RFC3339)).Code = codeCertificateExpired
	}
}

const synchronizeClocks = "synchronize the clocks of all hosts, for example with NTP"

func aheadOrBehind(skew time.Duration) string {
	if skew > 0 {
		return "ahead of"
	}
	return "behind"
}
