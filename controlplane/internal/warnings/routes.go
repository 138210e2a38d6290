package warnings

import (
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/internal/networks"
	"github.com/ztmesh/ztmesh/controlplane/internal/splits"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/why"
	"github.com/ztmesh/ztmesh/internal/manual"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The codes of the warnings about the routing mode.
const (
	warnRoutingByName = "routing-by-name"
	warnOldAgents     = "routing-old-agents"
)

// maxOldAgents is the number of instances that a warning names.
const maxOldAgents = 10

// routingWarnings returns a warning if the mesh routes by name although no admin chose that mode, or if the
// mesh routes by address but some agents or sidecars cannot.
func routingWarnings(s *Snapshot) []*ztv1.Warning {
	var old []string
	for _, p := range s.Proxies {
		if p.Connected && intercepts(p) && !transparent.In(p) {
			old = append(old, fmt.Sprintf("%s (%s)", p.Instance, p.Workload))
		}
	}
	switch byAddress := s.View.Index.RoutesByAddress(); {
	case !byAddress && s.View.Mesh().GetRouting() == "":
		return []*ztv1.Warning{{
			Code:    warnRoutingByName,
			Message: "the mesh routes calls by their Host header, because the cluster was created by an earlier version",
			Hint: `after upgrading all servers and agents, set "routing: address" in the Mesh (see ` + manual.URL("docs/operations/upgrades.md") + "), " +
				`or set "routing: name" to keep the current behavior`,
		}}
	case byAddress && old != nil:
		return []*ztv1.Warning{{
			Code:    warnOldAgents,
			Message: phrase.Count(len(old), "agent or sidecar is", "agents or sidecars are") + " too old to route by address: " + phrase.List(old, maxOldAgents),
			Hint:    "upgrade ztagent on these hosts and recreate these pods; until then, they " + transparent.Without,
		}}
	}
	return nil
}

// warnRouteBypassed is the code of the warning about a ServiceRoute that no Kubernetes Service follows.
const warnRouteBypassed = "route-bypassed"

// bypassWarnings returns a warning for each route that the pods' calls bypass.
func bypassWarnings(s *Snapshot) (out []*ztv1.Warning) {
	ix := s.View.Index
	for _, w := range splits.FindBypassed(ix, ix.Splits(""), splits.IndexServices(s.State.KubernetesServices())) {
		if r, ok := ix.ServiceRoute(spec.Ref{Namespace: w.Key.Namespace, Name: w.Key.Name}); ok {
			warning := &ztv1.Warning{Code: warnRouteBypassed, Subject: r.Service.String(), Message: w.Message, Hint: w.Hint}
			out = append(out, about(warning, nameOf(w.Key), warning.Subject))
		}
	}
	return out
}

// warnBackendMoved is the code of the warning about a backend whose share the other backends of its rule receive.
const warnBackendMoved = "backend-moved"

// backendWarnings returns a warning for each backend that has a positive weight, but has no ready instance. It uses only
// documents and the status of proxies, which every editor may read.
func backendWarnings(s *Snapshot) (out []*ztv1.Warning) {
	ix := s.View.Index
	status := func(instance string) *ztv1.Proxy {
		held := s.Held(instance)
		return &ztv1.Proxy{Connected: held.GetProxy().GetConnected(), NotListening: splits.UnreadyPorts(held)}
	}
	for _, e := range splits.FindEmpty(ix, ix.Splits(""), splits.InState(s.State, status), splits.IndexServices(s.State.KubernetesServices())) {
		w := &ztv1.Warning{Code: why.WarnBackendDown, Subject: e.Backend.Service.String(), Message: e.Message(e.Rule), Hint: e.Hint}
		if e.Moved {
			w.Code = warnBackendMoved
		} else if e.Avoidable {
			w.Code = why.WarnBackendEmpty
		}
		related := []string{nameOf(e.Route)}
		if r, ok := ix.ServiceRoute(spec.Ref{Namespace: e.Route.Namespace, Name: e.Route.Name}); ok && e.Route.Kind == spec.KindServiceRoute {
			related = append(related, r.Service.String())
		}
		out = append(out, about(w, w.Subject, related...))
	}
	return out
}

// networkGatewayWarnings returns a warning for each network gateway that has instances to forward to but none of its own.
func networkGatewayWarnings(s *Snapshot) (out []*ztv1.Warning) {
	ix, _ := s.View.Index.WithoutExpired(s.Now)
	for _, n := range ix.Networks() {
		if n.Gateway == nil {
			continue
		}
		name := n.Gateway.Ref.String()
		running := slices.ContainsFunc(s.Proxies, func(p *ztv1.Proxy) bool { return p.Workload == name && p.Connected && !p.Withdrawn })
		if !running && slices.ContainsFunc(s.Proxies, func(p *ztv1.Proxy) bool { return p.Network == n.Name && p.Workload != name }) {
			out = append(out, about(&ztv1.Warning{
				Code: warnGatewayDown, Subject: name, Hint: networks.StartHint(n),
				Message: fmt.Sprintf("the gateway of network %s has no connected instance in service, so calls from other networks may fail", n.Name),
			}, name))
		}
	}
	return out
}

const warnUnreachable = "network-unreachable"

// unreachableWarnings returns a warning for each port that granted callers cannot reach. The callers' namespaces share
// that warning, so an editor gets it without the callers that are private to other namespaces.
func unreachableWarnings(s *Snapshot) (out []*ztv1.Warning) {
	ix, _ := s.View.Index.WithoutExpired(s.Now)
	for _, g := range networks.Gaps(s.State, ix, s.reportedProxy, s.sees) {
		w := &ztv1.Warning{Code: warnUnreachable, Subject: g.Service.String(), Message: g.Message(), Hint: g.Hint}
		for _, ref := range append(g.Callers, g.Service) {
			w.Namespaces, w.Resources = append(w.Namespaces, ref.Namespace), append(w.Resources, ref.String())
		}
		out = append(out, w)
	}
	return out
}

const warnNoConsent = "consent-missing"

// consentWarnings returns a warning for each document that depends on another namespace's consent and lacks it.
func consentWarnings(s *Snapshot) (out []*ztv1.Warning) {
	for _, w := range s.View.ConsentWarnings(s.Now) {
		warning := &ztv1.Warning{Code: warnNoConsent, Subject: nameOf(w.Key), Message: w.Key.String() + ": " + w.Message, Hint: w.Hint}
		out = append(out, aboutAccess(warning, s.View, w.Key))
	}
	return out
}
