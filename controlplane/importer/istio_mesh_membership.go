package importer

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// The labels that determine whether and how pods join an Istio mesh.
const (
	injectNamespace    = "istio-injection"
	injectPod          = "sidecar.istio.io/inject"
	revision           = "istio.io/rev"
	dataplaneMode      = "istio.io/dataplane-mode"
	useWaypoint        = "istio.io/use-waypoint"
	ingressUseWaypoint = "istio.io/ingress-use-waypoint"
	gatewayName        = "gateway.networking.k8s.io/gateway-name"
)

// The annotations that select the ports on which a sidecar receives calls.
const (
	includeInbound = "traffic.sidecar.istio.io/includeInboundPorts"
	excludeInbound = "traffic.sidecar.istio.io/excludeInboundPorts"
)

// findMembers detects whether the input uses namespace labels to opt in to the Istio mesh. If the labels do
// not show whether some pod is in the mesh, the import assumes that every pod is a member unless it opts out,
// and findMembers adds a note about that assumption.
func (is *istio) findMembers() {
	for _, n := range is.namespaces {
		is.optIn = is.optIn || n.labels[injectNamespace] == "enabled" || n.labels[revision] != "" || n.labels[dataplaneMode] == "ambient"
	}
	if i := slices.IndexFunc(is.pods, func(p *pod) bool { return p.owner != spec.Key{} && is.membership(p) == maybe }); i >= 0 {
		is.note(is.pods[i].at, Assumed, "all pods that do not opt out are in the mesh",
			"the Namespace labels in the input do not show the mesh membership of every pod", addManifests)
	}
}

// noteRevision adds a note if a policy applies to only one revision of Istio's control plane.
func (is *istio) noteRevision(d *document) {
	if n := d.root.get("metadata", "labels", revision); n != nil {
		is.note(n.place(), Assumed, d.label+" applies to all pods that it selects",
			fmt.Sprintf("the policy is limited to Istio revision %q, but the import ignores revisions", n.text()),
			"import the policies and pods of one revision at a time")
	}
}

func (p *pod) isGateway() bool {
	return p.labels.known["istio"] != "" || p.labels.known[gatewayName] != ""
}

// injection reports whether a pod has a sidecar or is itself a proxy.
func (is *istio) injection(p *pod) truth {
	own, ns := p.labels.known, is.namespaces[p.namespace].labels
	switch {
	case p.hasProxy, p.isGateway():
		return yes
	case is.optsOut(p):
		return no
	case own[injectPod] == "true", cmp.Or(own[revision], ns[revision], ns[injectNamespace]) != "":
		return yes
	case ns != nil && is.optIn:
		return no
	}
	return maybe
}

// optsOut reports whether a pod or its namespace explicitly turns off sidecar injection.
func (is *istio) optsOut(p *pod) bool {
	return cmp.Or(p.labels.known[injectPod], p.annotations[injectPod]) == "false" ||
		cmp.Or(is.namespaces[p.namespace].labels[injectNamespace], "enabled") != "enabled"
}

// bypassesSidecar reports whether a pod's annotations exclude a port from interception.
func (p *pod) bypassesSidecar(at port) bool {
	lists := func(ports string) bool {
		return slices.ContainsFunc(strings.Split(ports, ","), func(s string) bool { return strings.TrimSpace(s) == fmt.Sprint(at.number) })
	}
	if included, set := p.annotations[includeInbound]; set && included != "*" {
		return !lists(included)
	}
	return lists(p.annotations[excludeInbound])
}

// skipsSidecar reports whether the import ignores the policies of a pod's port because no sidecar enforces them.
// Ignoring a policy widens the grants, so it requires Options.DefaultAllow and an explicit opt-out. In the other
// cases, the import applies the policies and notes that callers may lose access.
func (is *istio) skipsSidecar(to *pod, p port) bool {
	why, explicit := "the pods have no sidecar", is.optsOut(to)
	switch {
	case to.owner == spec.Key{}, is.isAmbient(to):
		return false
	case is.injection(to) == no:
	case to.bypassesSidecar(p):
		why, explicit = fmt.Sprintf("port %d bypasses the sidecar", p.number), true
	default:
		return false
	}
	if !slices.ContainsFunc(is.authorizationsOf(to), func(a *authorization) bool { return a.targets == nil && is.applies(a.scope, to, p) != no }) {
		return false
	}
	name, fix := to.workload.ref.String(), "write grants for the workload's other callers"
	if explicit && is.DefaultAllow {
		is.noteUnread(to.at, "the AuthorizationPolicies that select "+name+" deny nothing", why,
			"to enforce those policies in ztmesh, import without --default-allow")
		return true
	}
	if explicit {
		fix += ", or import with --default-allow"
	}
	is.note(to.at, LeftOut, "calls to "+name+" that the policies do not allow but that work in Istio", why+", so Istio does not enforce the policies there", fix)
	return false
}

func (is *istio) isAmbient(p *pod) bool {
	return cmp.Or(p.labels.known[dataplaneMode], is.namespaces[p.namespace].labels[dataplaneMode]) == "ambient"
}

func (is *istio) membership(p *pod) truth { return max(is.injection(p), truthOf(is.isAmbient(p))) }

// hasIdentity returns a condition that is true if a caller is in the Istio mesh. The check is needed because
// a pod outside the Istio mesh has no identity there, but would have one in ztmesh and could then gain access
// that Istio denies.
func (is *istio) hasIdentity(from *pod) *cond {
	if from.owner == (spec.Key{}) || is.membership(from) != no {
		return always
	}
	return noSidecar(from)
}

// usesWaypoints returns the condition that a caller's requests pass through the callee's Istio waypoint
// proxy. Callers in ambient mode use the waypoint. Callers with a sidecar bypass the waypoint and call the
// pod directly. Gateways also bypass it, unless a label on the callee's namespace or Service tells them to
// use it.
func (is *istio) usesWaypoints(from, to *pod) *cond {
	switch {
	case from.isGateway():
		asks := func(s *service) bool { return s.labels[ingressUseWaypoint] == "true" && s.selects(to) == yes }
		return constant(is.namespaces[to.namespace].labels[ingressUseWaypoint] == "true" || slices.ContainsFunc(is.servicesOf(to), asks))
	case is.injection(from) == yes:
		return never
	case is.isAmbient(from):
		return always
	case from.isStranger():
		return undecided
	}
	return unknown(from.at, "calls from "+from.workload.ref.String()+" that are allowed only through a waypoint",
		"the input does not show that the caller is in ambient mode", addManifests)
}

// waypointsOf returns the waypoints in front of a pod's port. A zero port selects all of the pod's ports.
// Each Service can have a different waypoint. A zero Ref in the result means that some traffic uses no
// waypoint.
func (is *istio) waypointsOf(p *pod, at port) []spec.Ref {
	waypoint := func(serviceLabels map[string]string) spec.Ref {
		for _, l := range []map[string]string{serviceLabels, p.labels.known, is.namespaces[p.namespace].labels} {
			if l[useWaypoint] == "none" {
				break
			} else if l[useWaypoint] != "" {
				return spec.Ref{Namespace: cmp.Or(l[useWaypoint+"-namespace"], p.namespace), Name: l[useWaypoint]}
			}
		}
		return spec.Ref{}
	}
	var out []spec.Ref
	for _, s := range is.servicesOf(p) {
		if s.leadsTo(p, at) == yes && !slices.Contains(out, waypoint(s.labels)) {
			out = append(out, waypoint(s.labels))
		}
	}
	if out == nil {
		return []spec.Ref{waypoint(nil)}
	}
	return out
}
