package why

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (w *trace) checkCallerProxies() {
	if w.caller == (spec.Ref{}) {
		w.add("caller", unknown, "ask the operators of its trust domain", "the caller's proxy is not of this mesh")
		return
	}
	w.checkProxies("caller", w.caller, w.callers)
}

// checkProxies checks the proxies of a workload at one end of the call, and reports whether some
// of them let calls through.
func (w *trace) checkProxies(side string, ref spec.Ref, all []*Instance) (pass bool) {
	if len(all) == 0 {
		w.add(side, wrong, fmt.Sprintf("make a token (ztctl token create --workload %s) and start ztagent beside the application with it", ref),
			"no instance of %s is enrolled, so it has no proxy", ref)
		return false
	}
	return w.checkEach(side, ref, all, func(i *Instance) (problem, hint string) { return w.proxyProblem(side, i) }, func(n int) {
		w.add(side, ok, "", "%s up to date%s", counted(n, ref), without(len(all)-n))
	})
}

// checkEach checks every instance of a workload and reports whether calls get through some of
// them. It adds the problem of the first instance that has one, and says how many have. If none
// has, it calls fine. Withdrawn instances get no calls, so they count only if there are no
// others.
func (w *trace) checkEach(part string, ref spec.Ref, all []*Instance, judge func(*Instance) (problem, hint string), fine func(n int)) (pass bool) {
	there := slices.DeleteFunc(slices.Clone(all), func(i *Instance) bool { return i.Withdrawn })
	if len(there) == 0 {
		there = all
	}
	var bad *Instance
	problem, hint, count := "", "", 0
	for _, i := range there {
		if p, h := judge(i); p != "" {
			if count++; bad == nil {
				bad, problem, hint = i, p, h
			}
		}
	}
	switch {
	case count == 0:
		fine(len(there))
	case count == len(there):
		w.add(part, wrong, hint, "the proxy of %s (instance %s) %s%s", ref, bad.Instance, problem, others(count-1))
		return false
	default:
		w.add(part, partly, hint, "%d of %d proxies of %s: that of instance %s %s", count, len(there), ref, bad.Instance, problem)
	}
	return true
}

func counted(n int, of spec.Ref) string {
	if n == 1 {
		return fmt.Sprintf("the proxy of %s is", of)
	}
	return fmt.Sprintf("the %d proxies of %s are", n, of)
}

func without(withdrawn int) string {
	if withdrawn == 0 {
		return ""
	}
	return fmt.Sprintf("; %d more withdrawn, without calls", withdrawn)
}

func others(n int) string {
	if n == 0 {
		return ""
	}
	return fmt.Sprintf("; %d more with problems", n)
}

// listProxies lists proxies in the answer.
func (w *trace) listProxies(side string, all []*Instance) {
	for _, i := range all {
		if len(w.answer.Proxies) == maxProxies {
			return
		}
		p := &ztv1.WayProxy{Instance: i.Instance, Workload: i.Workload, Side: side}
		if i.Connected {
			p.Reported = cmp.Or(w.readings[i.Instance].GetNow(), i.AckedAt, i.ConnectedSince)
		}
		w.answer.Proxies = append(w.answer.Proxies, p)
	}
}

// proxyProblem returns what the servers know to be wrong with a proxy, and what to do about it;
// empty if it works.
func (w *trace) proxyProblem(side string, i *Instance) (problem, hint string) {
	if !i.Connected {
		if len(w.Unreachable) > 0 {
			return fmt.Sprintf("is connected to no server that answers; %s does not", strings.Join(w.Unreachable, ", ")),
				"see ztctl members, and whether its agent runs: ztagent status"
		}
		return "is not connected to any server",
			fmt.Sprintf("see on %s whether ztagent and its Envoy run, and reach the node port of a server: ztagent status", i.Address)
	}
	for _, n := range i.Nacks {
		if w.concerns(side, n.Resource) {
			return fmt.Sprintf("refuses its configuration (%s): %s", cmp.Or(n.Resource, "several resources"), n.Message),
				"fix what it names, or take the change back: ztctl history, ztctl rollback"
		}
	}
	switch {
	case i.Withdrawn && side == "callee" && i.Pod != "":
		return "is the pod " + i.Pod + ", which is not ready, and takes no calls", "kubectl describe pod says why"
	case i.Withdrawn && side == "callee":
		return "is stopping, or has just come back, and takes no calls", "wait until ztctl status shows it as current"
	case i.AckedRevision < w.Revision:
		return fmt.Sprintf("has not applied revision %d yet", w.Revision), fmt.Sprintf("ztctl receipt %d --wait shows when it has", w.Revision)
	case i.Agent && i.EnforcedRevision < w.Revision && len(i.Differs) > 0:
		return "still waits for " + strings.Join(i.Differs, ", "), "its Envoy's log says what for"
	}
	return "", ""
}

// concerns reports whether the call needs a resource that a proxy has rejected. Every listener is
// for one port.
func (w *trace) concerns(side, resource string) bool {
	switch port, in := strings.CutPrefix(resource, "in/"); {
	case in:
		return side == "callee" && port == w.port.Port
	case strings.HasPrefix(resource, "out/"):
		return side == "caller" && strings.HasPrefix(resource, "out/tcp/") == w.request.TCP
	}
	return true
}
