package why

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/protoprobe"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	"github.com/ztmesh/ztmesh/internal/wire/recentcalls"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// application is the evidence about the application behind one port of one instance. Why, Check and the status differ
// only in how they collect it.
type application struct {
	workload spec.Ref
	port     policy.Port
	address  string                  // where the proxy reaches the application
	refused  string                  // the reason why the application accepts no connections, or ""
	report   *ztv1.ApplicationReport // may be nil
	calls    *ztv1.RecentCalls       // may be nil
}

// fault returns the most fundamental problem of the application.
func (a application) fault(now time.Time) fault {
	if a.refused != "" {
		return faultf(codeApplicationDown, fmt.Sprintf(`start the application, or correct the port's "target" in Workload %s`, a.workload),
			"cannot connect to the application at %s, the target of port %s: %s", a.address, a.port.Name, a.refused)
	}
	if f := a.protocolFault(); f.found() {
		return f
	}
	if n := a.report.GetUnaccepted(); n > 0 && (a.port.Protocol == policy.TCP || !a.hasWorked(now)) {
		f := faultf(codeApplicationStalled, "the application is frozen or all of its workers are busy; check its process and its log",
			"reports that the application at %s listens on port %s but does not accept connections (%d waiting)", a.address, a.port.Name, n)
		f.traffic = true
		return f
	}
	if a.report.GetNotReady() {
		return faultf(codeApplicationNotReady, "check the application's log, or correct healthPath in Workload "+a.workload.String(),
			"reports that the application at %s is not ready, because the health check path %s does not return status 200", a.address, a.port.HealthPath)
	}
	if !recentcalls.IsProblem(a.calls) {
		return fault{}
	}
	var f fault
	switch which := describeCalls(a.calls, a.port.Protocol == policy.TCP, now); a.calls.Cause {
	case recentcalls.Timeout:
		f = faultf(codeApplicationTimeout, "the application hangs, or is slower than its callers' timeouts; check its log and the services that it depends on",
			"received no response in time from the application at %s for %s", a.address, which)
		if a.port.Protocol == policy.TCP {
			f.hint = "the application hangs, or closes connections without an answer; check its log"
		}
	case recentcalls.Reset:
		f = faultf(codeApplicationReset, "the application closes connections or crashes; check its log",
			"received no valid response from the application at %s for %s", a.address, which)
	case recentcalls.Refused:
		f = faultf(codeApplicationDown, fmt.Sprintf(`start the application, or correct the port's "target" in Workload %s`, a.workload),
			"could not connect to the application at %s, the target of port %s, for %s", a.address, a.port.Name, which)
	case recentcalls.Overflow:
		f = faultf(codeConnectionLimit, fmt.Sprintf("raise maxConnections in Workload %s, add instances, or find out why calls stay open", a.workload),
			"has reached the limit of concurrent calls on port %s, and rejected %s", a.port.Name, which)
	default:
		f = faultf(codeApplicationErrors, "calls reach the application, so check the application's log",
			"received %s from the application at %s for %s", cmp.Or(a.calls.Status, "an error"), a.address, which)
	}
	f.traffic = true
	f.partial, f.tentative = a.calls.State == recentcalls.Degraded, a.calls.Failed < recentcalls.MinStreak
	if a.calls.Cause == recentcalls.Timeout && (f.partial || a.port.Protocol == policy.TCP) { // these may be long polls or one-way messages
		f.tentative = true
	}
	return f
}

// hasWorked reports whether the application has just completed calls successfully.
func (a application) hasWorked(now time.Time) bool {
	const lately = 15 * time.Second
	all := a.report.GetCalls()
	return all.GetTotal() > all.GetFailed() && now.Sub(all.GetLast().AsTime()) < lately
}

// protocolFault compares the protocols that the agent has observed with the port's declaration.
func (a application) protocolFault() fault {
	speaks := func(protocol string) bool { return slices.Contains(a.report.GetSpeaks(), protocol) }
	mismatch := func(what, fix string) fault {
		return faultf(codeProtocolMismatch, fmt.Sprintf("on port %s in Workload %s, %s", a.port.Name, a.workload, fix),
			"expects the protocol %s on port %s, but the application at %s %s", a.port.Protocol, a.port.Name, a.address, what)
	}
	switch p := a.port.Protocol; {
	case p == policy.TCP && !a.port.ServerFirst && speaks(protoprobe.ServerFirst):
		return faultf(codeServerFirst, fmt.Sprintf(`set "serverFirst: true" on port %s in Workload %s`, a.port.Name, a.workload),
			"waits for the client's first data on port %s, but the application at %s sends first, so connections hang", a.port.Name, a.address)
	case p == policy.TCP: // an SSH greeting is no proof, because only some SSH clients wait for it
	case speaks(protoprobe.TLS):
		return mismatch("uses TLS", `set "protocol: tcp", or turn off TLS in the application, because the mesh already encrypts the calls`)
	case p != policy.HTTP && speaks(protoprobe.HTTP) && !speaks(protoprobe.HTTP2):
		return mismatch("speaks only HTTP/1", `set "protocol: http", or enable HTTP/2 without TLS in the application`)
	case p == policy.HTTP && !a.port.GRPC && speaks(protoprobe.HTTP2) && !speaks(protoprobe.HTTP):
		return mismatch("speaks only HTTP/2", `set "protocol: grpc" or "protocol: http2"`)
	case speaks(protoprobe.Other):
		return mismatch("does not respond with HTTP", `set "protocol: tcp"; if the application does use HTTP, check its log, because it drops every connection`)
	}
	return fault{}
}

// describeCalls returns a phrase for the failed calls, such as "the last 3 requests, most recently 5s ago".
func describeCalls(c *ztv1.RecentCalls, tcp bool, now time.Time) string {
	noun := "request"
	if tcp {
		noun = "connection"
	}
	which := fmt.Sprintf("the last %d %ss", c.Total, noun)
	if c.Failed < c.Total {
		which = fmt.Sprintf("%d of %s", c.Failed, which)
	} else if c.Total == 1 {
		which = "the last " + noun
	}
	return fmt.Sprintf("%s, most recently %s ago", which, age(c, now))
}

func age(c *ztv1.RecentCalls, now time.Time) time.Duration { return since(c.GetLast().AsTime(), now) }

func since(t, now time.Time) time.Duration { return max(0, now.Sub(t)).Round(time.Second) }

// applicationQuery returns the query for the state of the application behind a port.
func applicationQuery(p policy.Port) string {
	return recentcalls.Query{Port: p.Name, Greeting: p.Protocol == policy.TCP && !p.ServerFirst}.Reading()
}

// applicationOf returns the evidence in the reading of an instance's agent.
func (w *trace) applicationOf(i *Instance, port string) application {
	a := application{workload: i.workload(), port: w.portOf(i.workload(), port)}
	a.address, a.report = a.port.Target, w.clusterOf(i, applicationQuery(a.port)).GetApplication()
	a.calls = a.report.GetCalls()
	for _, h := range w.clusterOf(i, xds.AppCluster(port)).GetHosts() {
		if a.address, a.refused = h.Address, h.Refused; a.report == nil { // the agent is older
			a.report = &ztv1.ApplicationReport{NotReady: h.Unhealthy}
		}
	}
	return a
}

// nowOf returns the time on an instance's host, to which the times in its reading refer.
func (w *trace) nowOf(i *Instance) time.Time {
	if now := w.readings[i.Instance].GetNow(); now != nil {
		return now.AsTime()
	}
	return w.Now
}

// calledApplication is like applicationOf, for the port and the caller of the call.
func (w *trace) calledApplication(i *Instance) application {
	const outdated = 30 * time.Second
	a := w.applicationOf(i, w.portName)
	if a.report.GetNotReady() && !w.balancesLoad() { // such calls ignore the health check
		a.report = &ztv1.ApplicationReport{Calls: a.report.Calls, Speaks: a.report.Speaks, Unaccepted: a.report.Unaccepted}
	}
	// The caller's own calls decide, unless other callers have more recent evidence of a change.
	own := w.clusterOf(i, w.callerQuery(w.portName)).GetCalls()
	lag := a.calls.GetLast().AsTime().Sub(own.GetLast().AsTime())
	if own.GetLast() != nil && (lag == 0 || lag < outdated && a.calls.GetState() != recentcalls.Failing) {
		a.calls = own
	}
	return a
}

// callerQuery returns the query for the caller's own calls to a served port.
func (w *trace) callerQuery(port string) string {
	id := w.Test.GetAs().GetSpiffeId()
	if w.caller != (spec.Ref{}) && w.transport != plaintext {
		id = policy.ID(w.Index.TrustDomain(), w.caller)
	}
	return recentcalls.Query{Port: port, Peer: cmp.Or(id, "-")}.Reading()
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
		if slices.ContainsFunc(c.instances, func(i *Instance) bool { return (i.Address == address || i.Instance == address) && w.isNotListening(i) }) {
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
	w.checkEach("application", ref, all, func(i *Instance) fault {
		if reason := w.whyNoReading(i); reason != "" {
			why = reason
			return fault{}
		}
		if len(w.clusterOf(i, xds.AppCluster(w.portName)).GetHosts()) == 0 {
			why = "its proxy reports no address for the application"
		}
		return cmp.Or(w.calledApplication(i).fault(w.nowOf(i)), w.authorizerFault(i))
	}, func(int) {
		if why == "" {
			w.describeResponses(ref, all)
			return
		}
		w.add("application", unknown, fmt.Sprintf("on the application's host, check that the application responds at %s", w.portOf(ref, w.portName).Target),
			"could not check whether the application of %s responds: %s", ref, why)
	})
}

// describeResponses reports the evidence that applications without a fault work, or the lack of that evidence.
func (w *trace) describeResponses(ref spec.Ref, all []*Instance) {
	const repeat = "repeat the call, and run this command again"
	var total, failed uint64
	reported, first := false, w.calledApplication(all[0])
	for _, i := range all {
		a := w.calledApplication(i)
		if a.calls.GetState() == recentcalls.Uncertain {
			w.add("application", unknown, repeat, "the application of %s (instance %s) failed %s, but earlier calls succeeded",
				ref, i.Instance, describeCalls(a.calls, a.port.Protocol == policy.TCP, w.nowOf(i)))
			return
		}
		if doubt := w.waitingRequests(i, a); doubt != "" {
			w.add("application", unknown, waitingHint, "%s", doubt)
			return
		}
		total, failed, reported = total+a.calls.GetTotal(), failed+a.calls.GetFailed(), reported || a.calls != nil
	}
	switch {
	case !reported:
		w.add("application", unknown, "upgrade ztagent on "+all[0].Address, "%s accepts connections, but the agent is too old to report how the application responds", first.address)
	case total > 0:
		w.add("application", ok, "", "%s accepts connections, and the latest calls work (%d of %d recent calls succeeded)", first.address, total-failed, total)
	case w.transport == local:
		w.add("application", ok, "", "%s accepts connections", first.address)
	case !w.othersWereCalled():
		w.add("application", unknown, repeat, "%s accepts connections, but could not be checked further, because no call has reached port %s of %s in the last %.0f minutes",
			first.address, w.portName, ref, recentcalls.Window.Minutes())
	}
}

// othersWereCalled reports whether any workload behind the service has had recent calls.
func (w *trace) othersWereCalled() bool {
	return slices.ContainsFunc(w.callees, func(c calledWorkload) bool {
		return slices.ContainsFunc(c.instances, func(i *Instance) bool { return w.applicationOf(i, w.portName).calls.GetTotal() > 0 })
	})
}

const waitingHint = "unless these are long polls or streams, the application hangs; check its log"

// waitingRequests describes the requests that an application may never respond to. It returns "" if other requests finish.
func (w *trace) waitingRequests(i *Instance, a application) string {
	const patience = 5 * time.Second
	var waiting uint64
	for _, h := range w.clusterOf(i, xds.AppCluster(a.port.Name)).GetHosts() {
		waiting += h.Waiting
	}
	if all := a.report.GetCalls(); waiting == 0 || a.port.Protocol == policy.TCP || all.GetLast() != nil && age(all, w.nowOf(i)) < patience {
		return ""
	}
	return fmt.Sprintf("the application of %s (instance %s) has %s open on port %s, and has finished none in the last %s",
		a.workload, i.Instance, phrase.Count(int(waiting), "request", "requests"), a.port.Name, patience)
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

// authorizerFault returns a problem with the connection to an instance's external authorizer.
func (w *trace) authorizerFault(i *Instance) fault {
	for _, h := range w.clusterOf(i, xds.AuthorizerCluster).GetHosts() {
		if h.Refused != "" {
			return faultf(codeAuthorizerDown, "start the external authorizer, or correct externalAuthorizer in Workload "+i.Workload,
				"denies all requests because it cannot connect to the external authorizer at %s: %s", h.Address, h.Refused)
		}
	}
	return fault{}
}

// dependencyFault interprets a denial that a failed dependency of the callee's proxy has caused.
func dependencyFault(d *ztv1.Denial) fault {
	switch {
	case d.Reason == policy.ReasonToken && strings.HasPrefix(d.Detail, "Jwks remote fetch"):
		return faultf(codeProviderKeys, "check jwks.uri in the IdentityProvider, and that the proxies of "+d.Service+" can reach it",
			"denies requests with a JWT, because it cannot fetch the identity provider's keys")
	case d.Detail == reason.DetailsAuthorizerError:
		return faultf(codeAuthorizerDown, "check the log of the external authorizer of "+d.Service,
			"denies requests, because its external authorizer fails or does not respond in time")
	}
	return fault{}
}
