package why

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// addUndecided reports a call that is denied unless its user has claims that are unknown.
func (w *trace) addUndecided(hint string) {
	c := w.add("policy", unknown, hint, "a grant may allow the call, but it depends on claims that are unknown or that your role may not read")
	c.Undecided = true
}

// checkPolicy checks whether the spec allows the call. The callee's proxy normally enforces this decision.
// For an external service, the caller's proxy enforces it.
func (w *trace) checkPolicy() error {
	var from *Instance
	if len(w.callers) > 0 {
		from = w.callers[0]
	}
	if w.transport == local {
		w.allowed = true
		return nil
	}
	if !w.target.isHTTP() && !w.isTCP(w.path) && (w.target.service == "" || w.transport == intercepted) && w.checkProtocol() {
		return nil
	}
	if w.plainPods > 0 && len(w.callees) == 0 && w.route.state != wrong {
		w.allowed = true
		w.add("policy", ok, "", "allowed by a grant and a plaintext Exception; no ready pod has a sidecar, so the grant's conditions are not enforced")
		return nil
	}
	d, err := w.decide(w.Index, w.path, from)
	if err != nil {
		return err
	}
	if !d.Allowed && w.transport == plaintext && (d.Reason == policy.ReasonTransport || d.Reason == policy.ReasonIntercepts) {
		if d, err = w.explainPlaintext(d, from); err != nil || d.Reason == "" {
			return err
		}
	}
	if w.allowed = d.Allowed; d.Allowed {
		c := w.add("policy", ok, "", "allowed by %s", strings.Replace(d.Reason, ":", " ", 1))
		if d.Asks != (spec.Ref{}) {
			c.Message += fmt.Sprintf(", provided that the external authorizer of %s also allows the call", d.Asks)
		}
		return nil
	}
	hint := strings.Join(d.Hints, "; ")
	switch name, blocked := d.BlockedBy(); {
	case blocked:
		w.add("policy", wrong, fmt.Sprintf("to remove the Block, run \"ztctl unblock %s\"; if a spec file defines the Block, remove it from that file instead", name), "%s", hint)
	case d.Undecided:
		w.addUndecided(hint)
	case d.Reason == policy.ReasonDefault:
		c := w.add("policy", wrong, hint, "no grant allows the call")
		c.Grant = w.missingGrant(from)
	default:
		w.add("policy", wrong, hint, "denied (%s)", d.Reason)
	}
	return nil
}

// addDenials adds a note about the most recent denied HTTP request from the caller to the service. The note
// helps when the described call is allowed but the real request differed from it, for example in its path or
// by having an expired JWT. Denials of whole connections are skipped, because most of them are health checks
// that ran before the caller was granted access.
func (w *trace) addDenials() {
	if w.nonMesh.IsValid() {
		return
	}
	denied := w.Denied(w.caller, w.service)
	i := slices.IndexFunc(denied, func(d *ztv1.Denial) bool { return d.Method != "" })
	if i < 0 {
		return
	}
	d := denied[i]
	if f := dependencyFault(d); f.found() && w.isLatestCall(d.Last.AsTime()) {
		w.add("denied", wrong, f.hint+"; then repeat the call", "the proxy of %s %s", d.Service, f.problem).Code = f.code
		return
	}
	reason := d.Reason
	if d.Detail != "" {
		reason += ": " + d.Detail
	}
	w.add("denied", note, "run \"ztctl denied\" to list all denials", "the most recent denied request from %s to this service was %s %s, %s ago (%s)",
		w.caller, d.Method, cmp.Or(d.LastPath, d.Path), w.Now.Sub(d.Last.AsTime()).Round(time.Second), reason)
}

// missingGrant returns the YAML of a Grant that would allow the call. It returns "" if adding a Grant would
// not be enough to allow the call. It also returns "" if the caller already has a grant for the service,
// because the denial's hints already explain why that grant does not match.
func (w *trace) missingGrant(from *Instance) string {
	to := w.service
	if w.caller == (spec.Ref{}) || w.mayCall(to) {
		return ""
	}
	request, err := spec.ParseRequest(w.testOf(w.path, from).Request, w.Namespace)
	if err != nil {
		return ""
	}
	caller := w.caller.String()
	if w.caller.Namespace == to.Namespace {
		caller = w.caller.Name
	}
	target := &ztv1.Target{Services: []string{to.Name}}
	if w.external == nil && len(w.Index.Backends(to)) > 1 {
		target.Ports = []string{w.portName}
	}
	path, _, _ := strings.Cut(request.Path, "?")
	switch {
	case request.TCP:
	case request.GRPC:
		target.Methods = []string{strings.TrimPrefix(path, "/")}
	case request.Upgrade != "":
		target.Paths, target.Upgrades = []string{path}, []string{request.Upgrade}
	default:
		target.Methods, target.Paths = []string{request.Method}, []string{path}
	}
	name := spec.Ref{Namespace: to.Namespace, Name: w.caller.Name + "-calls-" + to.Name}
	for n := 2; w.Taken(name); n++ {
		name.Name = fmt.Sprintf("%s-calls-%s-%d", w.caller.Name, to.Name, n)
	}
	text := spec.YAML(&spec.Document{Document: &ztv1.Document{
		ApiVersion: spec.APIVersion, Kind: spec.KindGrant,
		Metadata: &ztv1.Metadata{Namespace: name.Namespace, Name: name.Name},
		Spec:     &ztv1.Document_Grant{Grant: &ztv1.Grant{From: &ztv1.Caller{Workloads: []string{caller}}, To: target}},
	}})
	docs, problems := spec.Parse([]spec.File{{Content: []byte(text)}})
	if len(problems) > 0 {
		return ""
	}
	meshed := w.path
	meshed.transport = intercepted
	if d, err := w.decide(w.Index.With(docs, nil), meshed, from); err != nil || !d.Allowed {
		return ""
	}
	return text
}

// mayCall reports whether any grant allows the caller to send at least some requests to a service.
func (w *trace) mayCall(service spec.Ref) bool {
	if w.external != nil && w.entered == nil {
		return slices.ContainsFunc(w.Index.Externals(w.caller), func(e policy.External) bool { return e.Service == service })
	}
	return slices.ContainsFunc(w.Index.Destinations(w.caller), func(d policy.Destination) bool {
		return d.Service == service && d.Port.Name == w.portName
	})
}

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
		if r.CallerID, r.Plaintext, r.ToFurther = "", true, p.further; w.Network.SourcesAt != nil {
			r.Instances = w.Network.SourcesAt(r.Service, r.Source)
		} else if w.Network.Sources != nil {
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
