package api

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/why"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	"github.com/ztmesh/ztmesh/internal/wire/recentcalls"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// recentDenials returns the denials in the scope that the admin may read, newest first.
func (c *meshCheck) recentDenials() []*ztv1.Denial {
	q := newDenialQuery(&ztv1.ListDeniedRequest{}, c.view.Index, c.state)
	return slices.DeleteFunc(c.s.cfg.Denials.All(c.ctx, c.s.cfg.Now().Add(-recentcalls.Window)).Denied, func(d *ztv1.Denial) bool {
		q.complete(d)
		caller, _ := c.index.WorkloadOf(d.Caller)
		return d.Passed || !(trafficFilter{c.view.Index, c.sees}).showsDenial(d) || !c.scope.has(d.Service) && !c.scope.has(caller.String())
	})
}

// checkDenials reports the latest denial between each workload and service, if no grant can allow that call now. It
// ignores the other denials, which are routine at gateways and for calls that depend on a user.
func (c *meshCheck) checkDenials(denials []*ztv1.Denial, series map[why.Link][]*ztv1.TrafficPoint) {
	q, call := newDenialQuery(&ztv1.ListDeniedRequest{}, c.view.Index, c.state), c.evidence(c.index)
	began, reported := time.Now(), map[[2]string]bool{}
	for _, d := range denials {
		caller, isWorkload := c.index.WorkloadOf(d.Caller)
		service, _ := spec.ParseRef(d.Service, "") // empty for an unknown host
		pair := [2]string{d.Caller, cmp.Or(d.Service, d.Host)}
		if time.Since(began) > listingTime {
			c.addUnchecked(`run "ztctl denied"`, "did not check all recent denials")
			return
		}
		// The spec does not tell whether a limit or an invalid request is still a problem.
		transient := reason.OutsidePolicy(d.Reason) && d.Reason != reason.Port
		if !isWorkload || transient || c.index.IsGateway(caller) || reported[pair] || len(reported) == maxExplained {
			continue
		}
		l := why.Link{Caller: caller, Service: service, Port: d.Port}
		if d.Service == "" && (d.Dialed == nil || c.dialsExternal(caller, d)) || d.Service != "" && !c.staysDenied(l, d) {
			continue
		}
		reported[pair], d.Hints = true, q.hints(d, call.Now)
		blocked := reason.Parse(d.Reason).NameIf(reason.Block) != "" || c.index.IsBlocked(caller)
		c.add(why.DenialProblem(call, caller.String(), d, d.Service != "" && !blocked && !c.isGranted(l) && why.HasSucceeded(series[l])))
	}
}

func (c *meshCheck) dialsExternal(caller spec.Ref, d *ztv1.Denial) bool {
	_, declared := c.index.ExternalDialed(caller, policy.DialOf(d.Dialed))
	return declared
}

// staysDenied reports whether the current spec denies a call whatever its user and its headers are.
func (c *meshCheck) staysDenied(l why.Link, d *ztv1.Denial) bool {
	if d.Reason == reason.Port { // usually the caller is corrected instead, which only its silence shows
		return !c.index.ServesNumber(l.Service, d.Port) && c.s.cfg.Now().Sub(d.Last.AsTime()) < time.Minute
	}
	if !c.isGranted(l) {
		return true
	}
	if d.Method == "" || d.Reason != policy.ReasonDefault {
		return false
	}
	request := fmt.Sprintf("%s %s:%s %s", d.Method, l.Service, l.Port, d.LastPath)
	who, err := policy.WhoCan(c.index, "", request, c.s.cfg.Now(), c.ctx.Err)
	return err == nil && !slices.ContainsFunc(who.Callers, func(a *ztv1.CallerAccess) bool { return a.Caller == l.Caller.String() })
}

// checkLocalPorts reports the entries of tcpCalls that no grant allows. The proxy does not open their local ports, so
// the failed calls leave no denial.
func (c *meshCheck) checkLocalPorts(series map[why.Link][]*ztv1.TrafficPoint) {
	for name := range c.instances {
		caller, _ := spec.ParseRef(name, "") // the API enrolls only valid workload names
		w, declared := c.view.Index.Workload(caller)
		if !declared || len(w.TCPCalls) == 0 {
			continue
		}
		open := c.index.Calls(caller)
		for _, call := range w.TCPCalls {
			inScope := c.scope.has(name) || c.scope.has(call.Service.String()) && c.sees(caller.Namespace)
			if !inScope || slices.ContainsFunc(open, func(o policy.TCPCall) bool { return o.LocalPort == call.LocalPort }) {
				continue
			}
			used := false
			for l, points := range series {
				used = used || l.Caller == caller && l.Service == call.Service && cmp.Or(call.Port, l.Port) == l.Port && why.HasSucceeded(points)
			}
			c.add(why.ClosedPortProblem(caller, call, used))
		}
	}
}
