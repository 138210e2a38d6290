package policy

import (
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/egressaddr"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// The forward proxy would refuse a call from a proxy that lacks its Credential. Such a call is therefore denied by the
// policy, so that plans, queries and proxies agree about it.

// notHolderHint is the hint for the calls to an external service from a workload that is not a holder.
const notHolderHint = "set the Service's via field to a listed gateway, or ask an admin to add the caller to the Mesh's forwardProxy.holders"

// limitsHolders reports whether the Mesh lists the holders of the proxy's Credential. The receiver may be nil.
func (p *ForwardProxy) limitsHolders() bool { return p != nil && p.Holders != nil }

// MayHold reports whether a workload or gateway may receive the value of the proxy's Credential. The receiver may be nil.
func (p *ForwardProxy) MayHold(ref spec.Ref) bool {
	return !p.limitsHolders() || p.Holders.contains(principal{workload: ref})
}

// needsHolder reports whether only the listed holders can connect to an external service, because one of its
// destinations or its token endpoint is behind the forward proxy.
func (ix *Index) needsHolder(e *External) bool {
	p := ix.ForwardProxy()
	return p.limitsHolders() && (slices.ContainsFunc(e.Hosts, p.Covers) || ix.ProxiesTokenRequests(e.Credential) ||
		len(egressaddr.Subtract(e.Addresses, egressaddr.Parse(p.NoProxy))) > 0)
}

// lacksProxyCredential reports whether a workload or gateway cannot connect to an external service, because it is not a holder.
func (ix *Index) lacksProxyCredential(ref spec.Ref, e *External) bool {
	return !ix.ForwardProxy().MayHold(ref) && ix.needsHolder(e)
}

// notHolder explains the result of lacksProxyCredential.
func notHolder(who string, service spec.Ref) string {
	return fmt.Sprintf("%s is behind the forward proxy, and the Mesh's forwardProxy.holders does not list %s", service, who)
}

// onlyHolders removes the callers that cannot connect to an external service from its rules.
func (ix *Index) onlyHolders(e *External, rules []Rule) (out []Rule) {
	if e.Via != (spec.Ref{}) || !ix.needsHolder(e) {
		return rules
	}
	for _, r := range rules {
		if r.Callers = r.Callers.intersect(*ix.ForwardProxy().Holders); !r.Callers.empty() {
			out = append(out, r)
		}
	}
	return out
}

// deniedNonHolders returns the workloads whose grants for an external service have no effect, because they are not holders.
func (ix *Index) deniedNonHolders(s *service) (out []string) {
	if s.external.Via != (spec.Ref{}) || !ix.needsHolder(s.external) {
		return nil
	}
	var granted Callers
	for _, r := range ix.grantedExternalRules(s, true) {
		granted = granted.union(r.Callers)
	}
	for _, p := range ix.expand(granted) {
		if !ix.ForwardProxy().MayHold(p.workload) {
			out = append(out, p.workload.String())
		}
	}
	return out
}

// nonHolders warns if some callers of an external service are not holders.
func (l *linter) nonHolders(s *service) {
	if denied := l.ix.deniedNonHolders(s); denied != nil {
		l.add(spec.WarnNotHolder, spec.KindService, s.ref, "spec.external",
			"some granted calls are denied, because "+notHolder(phrase.List(denied, 3), s.ref), "To allow them, "+notHolderHint+".")
	}
}

// anonymousFetches returns the hosts that the proxies of a workload or gateway call through the forward proxy without
// its Credential.
func (ix *Index) anonymousFetches(ref spec.Ref) []string {
	if ix.ForwardProxy().MayHold(ref) {
		return nil
	}
	return ix.ownProxiedHosts(ref)
}

// ownFetches warns about a workload that is not a holder, but needs key sets or a collector behind the forward proxy.
func (l *linter) ownFetches(ref spec.Ref) {
	if hosts := l.ix.anonymousFetches(ref); hosts != nil {
		l.warnAnonymous(spec.KindWorkload, ref, "spec", []string{ref.String()}, hosts)
	}
}

func (l *linter) warnAnonymous(kind string, ref spec.Ref, path string, who, hosts []string) {
	l.add(spec.WarnNotHolder, kind, ref, path,
		fmt.Sprintf("the proxies of %s connect to %s without the forward proxy's credential, so they may deny all JWTs of that provider or drop their spans",
			phrase.List(who, 3), phrase.List(sortedSet(hosts), 3)),
		"An admin must add them to the Mesh's forwardProxy.holders, add the hosts to noProxy, or let the forward proxy reach the hosts without authentication.")
}

// holders tells the admins what their list of holders cuts off in all namespaces.
func (l *linter) holders() {
	if !l.ix.ForwardProxy().limitsHolders() {
		return
	}
	const path = "spec.forwardProxy.holders"
	var calls, who, hosts []string
	walk(l.ix.services, nil, func(declared *service) bool {
		s, ok := l.ix.externalService(declared.ref)
		if !ok {
			return true
		}
		denied := l.ix.deniedNonHolders(s)
		if via := s.external.Via; l.ix.IsGateway(via) && l.ix.lacksProxyCredential(via, s.external) {
			denied = []string{via.String()}
		}
		for _, from := range denied {
			calls = append(calls, from+" to "+s.ref.String())
		}
		return true
	})
	if calls != nil {
		l.add(spec.WarnNotHolder, spec.KindMesh, l.ix.mesh.ref, path, "the calls from "+phrase.List(calls, 5)+" are denied, because only the listed holders can use the forward proxy",
			"List the callers, or set the via field of each Service to a listed gateway.")
	}
	l.ix.WorkloadsAndGateways(func(w *Workload) bool {
		if own := l.ix.anonymousFetches(w.Ref); own != nil {
			who, hosts = append(who, w.Ref.String()), append(hosts, own...)
		}
		return true
	})
	if who != nil {
		l.warnAnonymous(spec.KindMesh, l.ix.mesh.ref, path, who, hosts)
	}
}
