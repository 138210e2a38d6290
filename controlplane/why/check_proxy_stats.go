package why

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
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
	add(w.callers, w.callerClusters()...)
	if _, instances := w.gateway(); instances != nil {
		add(instances, w.failureReadings()...)
	}
	for _, c := range w.callees {
		add(c.instances, xds.AppCluster(w.portName), xds.AuthorizerCluster)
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

// checkRules checks that the interception rules are loaded on the hosts at both ends of the call.
func (w *trace) checkRules() {
	check := func(side string, ref spec.Ref, all []*Instance) {
		w.checkEach(side, ref, all, func(i *Instance) (problem, hint string) {
			for _, h := range w.clusterOf(i, xds.InterceptionReading).GetHosts() {
				if h.Refused != "" {
					return "lacks its interception rules: " + h.Refused, "check the agent's log on " + i.Address
				}
			}
			return "", ""
		}, func(int) {})
	}
	if w.transport == intercepted {
		check("caller", w.caller, w.callers)
	}
	for _, c := range w.callees {
		check("callee", c.workload, c.instances)
	}
}

// failsHealthCheck reports whether an instance's application fails the check of the port's healthPath, or fails its
// callers' health checks because it is not listening.
func (w *trace) failsHealthCheck(i *Instance) bool {
	return slices.ContainsFunc(w.clusterOf(i, xds.AppCluster(w.portName)).GetHosts(), (*ztv1.HostReading).GetUnhealthy)
}

// isNotListening reports whether an instance is removed from load balancing because its application is not listening.
func (w *trace) isNotListening(i *Instance) bool {
	return slices.ContainsFunc(w.clusterOf(i, xds.AppCluster(w.portName)).GetHosts(), func(h *ztv1.HostReading) bool { return h.Unhealthy && h.Refused != "" })
}

// reportsNoListener reports whether isNotListening holds for the called instance at an address.
func (w *trace) reportsNoListener(address string) bool {
	for _, c := range w.callees {
		if slices.ContainsFunc(c.instances, func(i *Instance) bool { return i.Address == address && w.isNotListening(i) }) {
			return true
		}
	}
	return false
}

// balancesLoad reports whether the caller's proxy chooses among the instances, and therefore avoids unhealthy ones.
func (w *trace) balancesLoad() bool { return w.transport != plaintext && !w.byAddress }

// checkApplications checks whether the application instances of a called workload respond.
func (w *trace) checkApplications(ref spec.Ref, all []*Instance) {
	all = preferring(all, func(i *Instance) bool { return !i.Withdrawn })
	if listening := preferring(all, func(i *Instance) bool { return !w.isNotListening(i) }); len(listening) < len(all) && w.balancesLoad() {
		stopped := all[slices.IndexFunc(all, w.isNotListening)]
		w.add("application", note, "start the application on "+stopped.Address, "%d of %d instances of %s are not listening on port %s and receive no calls",
			len(all)-len(listening), len(all), ref, w.portName)
		all = listening
	}
	if ready := preferring(all, func(i *Instance) bool { return !w.failsHealthCheck(i) }); len(ready) < len(all) && w.balancesLoad() {
		w.add("application", note, "check the application's log", "%d of %d instances of %s fail their health check and receive no calls", len(all)-len(ready), len(all), ref)
		all = ready
	}
	why := ""
	w.checkEach("application", ref, all, func(i *Instance) (problem, hint string) {
		if reason := w.whyNoReading(i); reason != "" {
			why = reason
			return "", ""
		}
		if len(w.clusterOf(i, xds.AppCluster(w.portName)).GetHosts()) == 0 {
			why = "its proxy reports no address for the application"
		}
		return w.applicationProblem(ref, i)
	}, func(n int) {
		if why == "" {
			w.add("application", ok, "", "%s accepts connections%s", w.clusterOf(all[0], xds.AppCluster(w.portName)).Hosts[0].Address, w.failures(all))
			return
		}
		w.add("application", unknown, fmt.Sprintf("on the application's host, check that the application responds at %s", w.portOf(ref, w.portName).Target),
			"could not check whether the application of %s responds: %s", ref, why)
	})
}

// portOf returns the port of a workload with the given name.
func (w *trace) portOf(ref spec.Ref, name string) policy.Port {
	if of, declared := w.Index.Workload(ref); declared {
		for _, p := range of.Ports {
			if p.Name == name {
				return p
			}
		}
	}
	return policy.Port{}
}

// applicationProblem returns a problem with an instance's application or external authorizer, and a hint for
// fixing it. Both are empty if there is no problem.
func (w *trace) applicationProblem(ref spec.Ref, i *Instance) (problem, hint string) {
	for _, h := range w.clusterOf(i, xds.AppCluster(w.portName)).GetHosts() {
		switch requests, errors := w.requestCounts(i, h); {
		case h.Refused != "":
			return fmt.Sprintf("cannot connect to the application at %s, the target of port %s: %s", h.Address, w.portName, h.Refused),
				fmt.Sprintf(`start the application, or correct the port's "target" in Workload %s`, ref)
		case h.Unhealthy && w.balancesLoad():
			return fmt.Sprintf("reports that the application at %s is not ready, because the health check path %s does not return status 200", h.Address, w.portOf(ref, w.portName).HealthPath),
				"check the application's log, or correct healthPath in Workload " + ref.String()
		case requests > 0 && errors == requests:
			return fmt.Sprintf("received an error or no response from the application at %s for every request (%d in total)", h.Address, requests),
				"calls reach the application, so check the application's log"
		}
	}
	for _, h := range w.clusterOf(i, xds.AuthorizerCluster).GetHosts() {
		if h.Refused != "" {
			return fmt.Sprintf("denies all requests because it cannot connect to the external authorizer at %s: %s", h.Address, h.Refused),
				"start the external authorizer, or correct externalAuthorizer in Workload " + ref.String()
		}
	}
	return "", ""
}

// requestCounts returns the number of requests that an instance's application has finished, and how many of them failed.
// With basic statistics, Envoy counts gRPC errors but no HTTP errors, so every unsuccessful HTTP request counts as failed.
func (w *trace) requestCounts(i *Instance, h *ztv1.HostReading) (requests, failed uint64) {
	failed = h.Errors
	if p := w.portOf(i.workload(), w.portName).Protocol; w.Index.BasicEnvoyStats() && (p == policy.HTTP || p == policy.HTTP2) {
		failed = max(failed, h.Unsuccessful)
	}
	return h.Requests - h.Errors + failed, failed
}

// The failures method returns a message suffix with the number of error responses from the applications. It
// returns "" if there were none.
func (w *trace) failures(all []*Instance) string {
	requests, errors := uint64(0), uint64(0)
	for _, i := range all {
		for _, h := range w.clusterOf(i, xds.AppCluster(w.portName)).GetHosts() {
			all, failed := w.requestCounts(i, h)
			requests, errors = requests+all, errors+failed
		}
	}
	if errors == 0 {
		return ""
	}
	return fmt.Sprintf("; %d of %d requests have failed since the proxy started", errors, requests)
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
	w.checkEach("connection", w.caller, w.callers, func(i *Instance) (problem, hint string) {
		if reason := cmp.Or(w.whyNoReading(i), w.whyNoHealth(i)); reason != "" {
			why = reason
			return "", ""
		}
		why = cmp.Or(why, w.whyNoFailures(i))
		return w.connectionProblem(i)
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
			if address := addressOf(h); !w.byAddress || slices.ContainsFunc(w.only, func(i *Instance) bool { return i.Address == address }) {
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

// connectionProblem returns the reason why a caller's proxy cannot connect to the service, and a hint for
// fixing it. Both are empty if the proxy can connect.
func (w *trace) connectionProblem(i *Instance) (problem, hint string) {
	if w.external != nil && w.external.Via == (spec.Ref{}) {
		if problem, hint = w.connectFailure(i); problem != "" || !w.hasOwnEndpoints() {
			return problem, hint
		}
	}
	var hosts, bad []string
	ejected := false
	for _, h := range w.endpoints(i) {
		hosts = append(hosts, h.Address)
		if w.reportsNoListener(addressOf(h)) { // the proxy does respond, and checkApplications has reported the cause
			continue
		}
		if out := h.Ejected && w.balancesLoad(); out || h.Unhealthy {
			bad, ejected = append(bad, h.Address), ejected || out
		}
	}
	switch {
	case len(hosts) == 0:
		return fmt.Sprintf("has no endpoints for %s", w.service), "wait a few seconds and try again"
	case len(bad) == 0:
		return "", ""
	case len(bad) < len(hosts) && w.balancesLoad() && (w.external == nil || w.external.Via != spec.Ref{}):
		w.add("connection", note, "", "calls avoid %s, because health checks or earlier calls failed", strings.Join(bad, ", "))
		return "", ""
	case ejected:
		return "has temporarily removed " + strings.Join(bad, ", ") + " from load balancing because of failed calls",
			"check the application's log; the application may be returning status 502 to 504 or dropping connections"
	}
	return "receives no health check responses from " + strings.Join(bad, ", "),
		fmt.Sprintf("check that firewalls allow connections from %s to those endpoints", i.Address)
}

// checkClocks checks the clock and the certificate of each proxy that responded.
func (w *trace) checkClocks() {
	all := slices.Clone(w.callers)
	for _, c := range w.callees {
		all = append(all, c.instances...)
	}
	for _, i := range all {
		r := w.readings[i.Instance]
		if r.GetNow() == nil {
			continue
		}
		now := r.Now.AsTime()
		if skew := now.Sub(w.Now).Round(time.Second); skew.Abs() > maxSkew {
			w.add("clock", wrong, "synchronize the clocks of all hosts, for example with NTP",
				"the clock on %s (%s) is %s %s the servers' clock", i.Address, i.Workload, skew.Abs(), aheadOrBehind(skew))
		}
		if end := r.SvidNotAfter; end != nil && now.After(end.AsTime()) {
			w.add("certificate", wrong, "check the agent's log to find out why the certificate was not renewed",
				"the certificate of %s (instance %s) expired at %s", i.Workload, i.Instance, end.AsTime().Format(time.RFC3339))
		}
	}
}

func aheadOrBehind(skew time.Duration) string {
	if skew > 0 {
		return "ahead of"
	}
	return "behind"
}
