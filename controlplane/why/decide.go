package why

import (
	"net/netip"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/xds"
)

// decide evaluates the call from an instance along a path. The instance may be nil. If the path leads to a Service
// and any member denies the call, decide returns the first denial.
func (w *trace) decide(ix *policy.Index, p path, from *Instance) (d policy.Decision, err error) {
	r, err := w.requestOf(p, from)
	if err != nil {
		return d, err
	}
	members := w.members(p)
	if members == nil {
		members = []spec.Ref{p.service}
	}
	for _, r.Service = range members {
		if d = ix.Decide(r); !d.Allowed && r.Authority != "" && !ix.AcceptsHost(r.Service, r.Port, r.Authority) && w.acceptsInKubernetes(r.Service, p) {
			withOwnName := r
			withOwnName.Authority = ""
			if d.Reason == policy.ReasonHost || d.Reason == policy.ReasonForm {
				d = ix.Decide(withOwnName)
			}
		}
		if !d.Allowed {
			break
		}
	}
	return d, nil
}

func (w *trace) requestOf(p path, from *Instance) (policy.Request, error) {
	r, err := w.Index.RequestOf(w.Namespace, w.testOf(p, from), w.Now)
	if !r.TCP {
		r.Authority = p.authority
	}
	if p.transport == plaintext {
		if r.CallerID, r.Plaintext = "", true; w.Network.Sources != nil {
			r.Instances = w.Network.Sources(r.Source)
		}
	}
	return r, err
}

// acceptsInKubernetes reports whether a workload accepts the call's Host for a reason that the spec does not show.
// Ports accept the names of their Kubernetes Services. If the mesh routes by name, pods also accept IP addresses.
func (w *trace) acceptsInKubernetes(workload spec.Ref, p path) bool {
	host := w.target.hostName()
	if a, err := netip.ParseAddr(host); err == nil && a.Is4() && !w.Index.RoutesByAddress() && len(p.only) > 0 && p.only[0].Pod != "" {
		return true
	}
	callee := &xds.Config{Workload: workload.String(), Inbound: make([]xds.Inbound, 1)}
	compile.AddKubernetes(callee, "", slices.Values(w.Network.Services))
	return slices.ContainsFunc(callee.Inbound[0].KubernetesHosts, func(h string) bool {
		suffix, wild := strings.CutPrefix(h, "*")
		return h == host || wild && strings.HasSuffix(host, suffix)
	})
}

// isTCP reports whether a path ends at a TCP port, or carries a connection that the proxy cannot inspect to an external
// service.
func (w *trace) isTCP(p path) bool {
	if e, external := w.Index.External(p.service); external {
		return e.Protocol == policy.TCP || !w.target.isHTTP()
	}
	members := w.members(p)
	return len(members) > 0 && w.portOf(members[0], p.portName).Protocol == policy.TCP
}

// checkProtocol checks a call to an HTTP port that is not described as an HTTP request. It reports whether that
// settles the policy check.
func (w *trace) checkProtocol() bool {
	switch {
	case w.target.scheme != "" && w.target.scheme != "tcp":
		w.add("policy", wrong, `call the port with http://, or set "protocol: tcp" on the port`,
			"port %s of %s accepts only HTTP without the application's own TLS, but the call uses %s", w.portName, w.service, w.target.scheme)
	case w.transport != plaintext && w.caller != (spec.Ref{}) && !w.mayCall(w.service):
		w.add("policy", wrong, "describe the call as a URL to see the Grant that would allow it", "no grant allows the call")
	default:
		w.allowed = w.transport != plaintext && w.mayCall(w.service)
		w.add("policy", unknown, "describe the call as a URL", "port %s of %s accepts only HTTP, and the result depends on each request", w.portName, w.service)
	}
	return true
}

// explainPlaintext explains why the callee rejects a call that arrives without TLS. If the call lacks a grant as well,
// it returns that denial for the caller to report. Otherwise, it reports the problem and returns the zero Decision.
func (w *trace) explainPlaintext(denial policy.Decision, from *Instance) (policy.Decision, error) {
	if w.nonMesh.IsValid() {
		r, err := w.requestOf(w.path, from)
		if members := w.members(w.path); len(members) > 0 {
			r.Service = members[0]
		}
		hints, _ := w.Index.RemedyOutside(r)
		w.add("policy", wrong, strings.Join(hints, "; "), "%s", strings.Join(denial.Hints, "; "))
		return policy.Decision{}, err
	}
	meshed := w.path
	meshed.transport, meshed.authority = intercepted, ""
	if d, err := w.decide(w.Index, meshed, from); err != nil || !d.Allowed {
		return d, err
	}
	w.add("route", wrong, w.route.hint, "%s, so the callee's proxy rejects it", w.route.message)
	return policy.Decision{}, nil
}
