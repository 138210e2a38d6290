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
	if w.nonMesh.IsValid() {
		w.add("caller", note, "", "%s is treated as a caller outside the mesh", w.nonMesh)
		return
	}
	if w.caller == (spec.Ref{}) {
		w.add("caller", unknown, "ask the operators of the caller's trust domain to check the caller's proxy",
			"could not check the caller's proxy because it belongs to another mesh")
		return
	}
	w.checkProxies("caller", w.caller, w.callers)
}

// checkCallees checks the proxies and applications that the call may reach.
func (w *trace) checkCallees() {
	if !w.checkSubset() {
		return
	}
	running := slices.ContainsFunc(w.callees, func(c calledWorkload) bool { return len(c.instances) > 0 })
	ready := slices.ContainsFunc(w.callees, calledWorkload.isReady)
	for _, c := range w.callees {
		switch {
		case len(c.instances) == 0 && running, ready && !c.isReady():
			w.add("callee", note, "", "%s has no ready instances, so the other workloads of %s receive all calls", c.workload, w.service)
		case w.checkProxies("callee", c.workload, c.instances) && w.allowed:
			w.checkApplications(c.workload, withoutAway(c.instances))
		}
	}
	if w.plainPods > 0 && w.allowed {
		w.add("application", unknown, "check these pods with kubectl", "could not check the pods without a sidecar that receive calls under an Exception (%d in total)", w.plainPods)
	}
}

// checkProxies checks the proxies of the workload at one end of the call. It reports whether at least one of
// them can handle calls.
func (w *trace) checkProxies(side string, ref spec.Ref, all []*Instance) (pass bool) {
	if len(all) == 0 {
		where := "next to the application"
		if side == "gateway" {
			where = "on the gateway's host"
		}
		w.add(side, wrong, fmt.Sprintf("create a join token (ztctl token create --workload %s) and use it to start ztagent %s", ref, where),
			"%s has no proxy because none of its instances is enrolled", ref).Code = codeNoInstance
		return false
	}
	if all = w.excuseDisconnected(side, ref, all); len(all) == 0 {
		return false
	}
	return w.checkEach(side, ref, all, func(i *Instance) fault { return w.proxyFault(side, i) }, func(n int) {
		w.add(side, ok, "", "%s up to date%s", counted(n, ref), without(len(all)-n))
	})
}

// checkEach runs a check on every instance of a workload and reports whether at least one instance can handle
// calls. It records the first problem found and the number of instances with problems. If there are no
// problems, it invokes the success callback.
//
// Instances that have been removed from load balancing receive no calls, so they are checked only if the
// workload has no other instances.
func (w *trace) checkEach(part string, ref spec.Ref, all []*Instance, check func(*Instance) fault, fine func(n int)) (pass bool) {
	there := preferring(all, func(i *Instance) bool { return !i.Withdrawn })
	var bad *Instance
	first, count, partial := fault{}, 0, false
	for _, i := range there {
		if f := check(i); f.found() {
			if count++; bad == nil {
				bad, first = i, f
			}
			partial = partial || f.partial
		}
	}
	switch first.partial = partial; count {
	case 0:
		fine(len(there))
	case len(there):
		w.add(part, first.state(), first.hint, "%s%s", first.of(bad), others(count-1)).Code = first.code
		return partial
	default:
		w.add(part, partly, first.hint, "%d of %d proxies of %s have a problem; the proxy of instance %s %s", count, len(there), ref, bad.Instance, first.problem).Code = first.code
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
	return fmt.Sprintf("; this excludes %d removed from load balancing", withdrawn)
}

func others(n int) string {
	if n == 0 {
		return ""
	}
	return fmt.Sprintf("; %d more with problems", n)
}

// listProxies adds the proxies of the given instances to the response, up to maxProxies in total.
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

// proxyFault returns a problem with a proxy that affects one side of the call. If the side is empty, every problem counts.
func (w *trace) proxyFault(side string, i *Instance) fault {
	if i.BlockedBy != "" {
		return faultf(codeWithdrawn, `if the instance can be trusted again, run "ztctl unblock `+i.BlockedBy+`"`,
			"can neither call nor be called because of the Block %s", i.BlockedBy)
	}
	if !i.Connected {
		if len(w.Unreachable) > 0 {
			return faultf(codeDisconnected, `check the servers with "ztctl members", and check that the agent is running with "ztagent status"`,
				"is not connected to any reachable server (unreachable: %s)%s", strings.Join(w.Unreachable, ", "), standbyState(i))
		}
		return faultf(codeDisconnected, fmt.Sprintf(`run "ztagent status" on %s to check that ztagent and Envoy are running and can reach a server's node port`, i.Address),
			"is not connected to any server%s", standbyState(i))
	}
	for _, n := range i.Nacks {
		if side == "" || w.affectsCall(side, n.Resource) {
			return faultf(codeRejected, `fix the reported error, or revert the change with "ztctl history" and "ztctl rollback"`,
				"rejected its configuration (%s): %s", cmp.Or(n.Resource, "several resources"), n.Message)
		}
	}
	ownNamespace, _, _ := strings.Cut(i.Workload, "/")
	if side != "" && slices.ContainsFunc(i.Withheld, func(document string) bool { return strings.Contains(document, " "+ownNamespace+"/") }) {
		return faultf(codeRejected, `run "ztctl status" for the remedy`, "lacks documents that would need too much memory: %s", strings.Join(i.Withheld, ", "))
	}
	const envoyLog = "check the proxy's Envoy log for the cause"
	idle := i.Withdrawn && side != "caller" && !w.selects // an address also selects an instance that is not ready
	switch {
	case idle && i.Pod != "":
		return faultf(codeWithdrawn, `run "kubectl describe pod" to find out why the pod is not ready`, "receives no calls because its pod %s is not ready", i.Pod)
	case idle:
		return faultf(codeWithdrawn, `wait until "ztctl status" shows the proxy as current`, "receives no calls because it is stopping or has just come back online")
	case i.AckedRevision < w.Revision && len(i.Differs) > 0:
		return faultf(codeBehind, envoyLog, "has not applied revision %d yet, because it is waiting for %s", w.Revision, strings.Join(i.Differs, ", "))
	case i.AckedRevision < w.Revision:
		return faultf(codeBehind, fmt.Sprintf(`run "ztctl receipt %d --wait" to wait until the proxy has applied the revision`, w.Revision),
			"has not applied revision %d yet", w.Revision)
	case i.Agent && i.EnforcedRevision < w.Revision && len(i.Differs) > 0 && i.InterceptionError == "": // see rulesFault
		return faultf(codeBehind, envoyLog, "is still waiting for %s", strings.Join(i.Differs, ", "))
	}
	return fault{}
}

// affectsCall reports whether the call depends on a resource that a proxy has rejected. Each listener serves
// a single port, so rejected listeners for other ports are irrelevant.
func (w *trace) affectsCall(side, resource string) bool {
	switch port, in := strings.CutPrefix(resource, "in/"); {
	case in:
		return side == "callee" && port == w.portName || side == "gateway"
	case strings.HasPrefix(resource, "out/"):
		return side == "caller" && strings.HasPrefix(resource, "out/tcp/") == (w.transport == explicit && w.isTCP(w.path))
	}
	return true
}
