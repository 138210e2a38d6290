package policy

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// Any namespace can declare any external host and grant it to any workload. This file limits what such a
// service can do to a caller that has not accepted it.

// ReasonNotAccepted is the reason that a proxy reports when it denies an intercepted call to an external
// service that the caller has not accepted. Decide returns this reason only for connections, because it
// evaluates requests to external services as calls to the explicit proxy port.
const ReasonNotAccepted = reason.NotAccepted

// Unaccepted reports whether service is an external service of another namespace that neither the caller's Workload
// nor the Mesh lists in acceptExternal. It returns false for a TCP service that is meant to be called through a local
// port, because a workload agrees to such calls by listing the service in its own tcpCalls.
func (ix *Index) Unaccepted(caller, service spec.Ref) bool {
	s, ok := ix.externalService(service)
	if !ok || ix.accepts(caller, service) {
		return false
	}
	w, declared := ix.Workload(caller)
	listed := declared && slices.ContainsFunc(w.TCPCalls, func(c TCPCall) bool { return c.Service == service })
	return !s.external.local || s.external.Passthrough && !listed
}

// accepts reports whether an external service may receive a caller's intercepted calls.
func (ix *Index) accepts(caller, service spec.Ref) bool {
	if service.Namespace == caller.Namespace || service.Namespace == spec.MeshNamespace {
		return true
	}
	w, declared := ix.Workload(caller)
	return listsService(ix.mesh.naming.accepted, service) || declared && listsService(w.accepted, service)
}

// listsService reports whether a sorted acceptExternal list includes a service.
func listsService(accepted []string, service spec.Ref) bool {
	_, byName := slices.BinarySearch(accepted, service.String())
	_, byNamespace := slices.BinarySearch(accepted, service.Namespace+"/*")
	return byName || byNamespace
}

// AcceptHint explains how a caller can accept an external service.
func AcceptHint(caller, service spec.Ref) string {
	return fmt.Sprintf("to accept the service, add %s to acceptExternal in Workload %s or in the Mesh", service, caller)
}

// notAccepted explains why a caller's connections do not reach an external service.
func notAccepted(caller, service spec.Ref) string {
	return fmt.Sprintf("%s has not accepted the external service %s, so its connections do not go to that service; %s", caller, service, AcceptHint(caller, service))
}

// NotAcceptedHint explains a denial with ReasonNotAccepted, given the host that the caller requested.
func (ix *Index) NotAcceptedHint(caller spec.Ref, host string) string {
	service, _, ok := ix.ServiceOfCall(caller, host)
	if !ok || !ix.Unaccepted(caller, service) {
		return fmt.Sprintf("%s had not accepted the external service for the host %s; the spec has changed since then", caller, host)
	}
	return fmt.Sprintf("%s has not accepted the external service %s, so it can call the service only through the proxy's port %d; %s",
		caller, service, spec.EgressPort, AcceptHint(caller, service))
}

// UnacceptedCallers returns the declared workloads among callers that have not accepted an external service,
// sorted. It omits the workloads whose calls to the service are blocked at the given time. It also omits gateways, which
// reach external services through their own destinations.
func (ix *Index) UnacceptedCallers(service spec.Ref, callers Callers, now time.Time) []spec.Ref {
	s, ok := ix.externalService(service)
	if !ok {
		return nil
	}
	blocks := ix.activeBlocks(s.target(), now)
	var out []spec.Ref
	for _, p := range ix.expand(callers) {
		blocked := slices.ContainsFunc(blocks, func(b Block) bool { return b.Users == nil && b.denies(p) })
		if p.isWorkload() && !blocked && !ix.IsGateway(p.workload) && ix.Unaccepted(p.workload, service) {
			out = append(out, p.workload)
		}
	}
	return sortedRefs(out)
}

// unaccepted warns if a grant allows calls to an external service from callers that have not accepted it.
func (l *linter) unaccepted(g *grant) {
	const mostListed = 5
	for _, service := range g.services {
		if callers := l.ix.UnacceptedCallers(service, l.ix.resolveCallers(g.callers), time.Time{}); callers != nil {
			l.add(spec.WarnNotAccepted, spec.KindGrant, g.ref, "spec.from",
				fmt.Sprintf("the external service %s is not accepted by %s, so it receives only calls to the proxy's port %d, and only for hosts that have no other use",
					service, phrase.List(stringsOf(callers, spec.Ref.String), mostListed), spec.EgressPort),
				fmt.Sprintf("Ask the callers' owners to add %s to acceptExternal in their Workloads, or ask an administrator to add it in the Mesh.", service))
		}
	}
}

// usableHosts returns the hosts of an external service that are not reserved for another use by a caller.
func (ix *Index) usableHosts(caller spec.Ref, e *External) []string {
	if e.Service.Namespace == caller.Namespace {
		return e.Hosts
	}
	return slices.DeleteFunc(slices.Clone(e.Hosts), func(host string) bool { return ix.reservation(caller, e.Service, host) != "" })
}

// reservation describes why an external service of another namespace cannot use a host name for a caller, as
// in "it is a name of shop/stock". It returns "" if the service can use the name.
//
// The result does not depend on grants. Otherwise, the external service would start to receive the caller's
// requests when the grant for the name's real owner expires or is removed.
func (ix *Index) reservation(caller, service spec.Ref, host string) (why string) {
	if service.Namespace == caller.Namespace {
		return ""
	}
	unaccepted := !ix.accepts(caller, service)
	if unaccepted && spec.IsWildcard(host) {
		return "a wildcard applies only to callers that have accepted the service"
	}
	if named, ok := ix.meshServiceNamed(caller.Namespace, host); ok && (unaccepted || named.Namespace == caller.Namespace) {
		return "it is a name of " + named.String()
	}
	if !unaccepted {
		return ""
	}
	if ns, ok := kubernetesNamespace(host, caller.Namespace); ok && ns != service.Namespace {
		return "it is the name of a Kubernetes Service in namespace " + ns
	}
	suffixOwner := ix.mesh.naming.owner(host)
	for _, other := range ix.externalsMatching(host) {
		if ns := other.Service.Namespace; other.Protocol != TCP && ns != service.Namespace && (ns == suffixOwner || ix.accepts(caller, other.Service)) {
			return "it is a host of " + other.Service.String()
		}
	}
	return ""
}

// kubernetesNamespace returns the namespace in a host of the form <service>.<namespace>.svc.<cluster domain>.
// The spec does not list cluster domains. To avoid matching unrelated DNS names, the domain must be empty or
// the default, unless the namespace is the caller's own.
func kubernetesNamespace(host, caller string) (string, bool) {
	name, domain, ok := strings.Cut(host+".", ".svc.")
	i := strings.LastIndexByte(name, '.')
	if !ok || i < 0 {
		return "", false
	}
	namespace := name[i+1:]
	return namespace, namespace == caller || domain == "" || domain == "cluster.local."
}

// mayBeReserved reports whether reservation could reserve a host for some caller, apart from the case that
// several external services declare the host.
func (ix *Index) mayBeReserved(host string) bool {
	return spec.IsWildcard(host) || strings.Count(host, ".") < 2 || strings.Contains(host+".", ".svc.") || isListed(ix.byAlias, host)
}
