package policy

import (
	"fmt"
	"net/url"
	"slices"
	"strconv"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/egressaddr"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// ForwardProxy is the HTTP proxy through which connections leave for hosts outside the mesh.
type ForwardProxy struct {
	URL        string
	Host       string
	Port       uint32
	TLS        bool
	CA         string   // PEM; empty means the public root CAs
	NoProxy    []string // DNS names and CIDR ranges; sorted
	Credential spec.Ref // zero if connections to the proxy are anonymous
	Holders    *Callers // the workloads and gateways that may receive the Credential's value; nil if all may
}

func newForwardProxy(d *ztv1.ForwardProxy) *ForwardProxy {
	if d == nil {
		return nil
	}
	p := &ForwardProxy{URL: d.GetUrl(), Host: "invalid", Port: 80, CA: d.GetCa(), NoProxy: sortedSet(d.GetNoProxy())}
	if u, err := url.Parse(p.URL); err == nil && u.Hostname() != "" { // otherwise, connections fail instead of being direct
		if p.Host, p.TLS = u.Hostname(), u.Scheme == "https"; p.TLS {
			p.Port = 443
		}
		if n, err := strconv.ParseUint(u.Port(), 10, 16); err == nil {
			p.Port = uint32(n)
		}
	}
	if name := d.GetCredential(); name != "" {
		p.Credential = spec.Ref{Namespace: spec.MeshNamespace, Name: name}
		if h := d.GetHolders(); h != nil {
			p.Holders = &Callers{Namespaces: sortedSet(h.GetNamespaces()), Workloads: references(h.GetWorkloads(), spec.MeshNamespace)}
		}
	}
	return p
}

// ForwardProxy returns the mesh's forward proxy, or nil if there is none. The caller must not modify the result.
func (ix *Index) ForwardProxy() *ForwardProxy { return ix.mesh.forwardProxy }

// Covers reports whether connections to a host use the proxy. The receiver may be nil.
func (p *ForwardProxy) Covers(host string) bool {
	return p != nil && !egressaddr.Bypasses(p.NoProxy, host)
}

// Equal reports whether two proxies have the same settings. Either may be nil.
func (p *ForwardProxy) Equal(o *ForwardProxy) bool { return equal(p, o) }

// ForwardProxyHost returns the host of the forward proxy, or false if there is none. The host needs no Exception for
// a reserved address, because only an admin can set it, and a forward proxy often runs on each machine.
func (ix *Index) ForwardProxyHost() (ExternalHost, bool) {
	p, ref := ix.ForwardProxy(), ix.mesh.ref
	if p == nil {
		return ExternalHost{}, false
	}
	return ExternalHost{
		Subject: spec.Key{Kind: spec.KindMesh, Namespace: ref.Namespace, Name: ref.Name}, Host: p.Host, Port: p.Port,
		Allowed: egressaddr.Parse([]string{"0.0.0.0/0", "::/0"}),
	}, true
}

// HasDynamicHosts reports whether an external service has a wildcard, addresses or port ranges. The proxies choose
// the addresses of such a service themselves.
func (ix *Index) HasDynamicHosts() (found bool) {
	walk(ix.services, nil, func(s *service) bool {
		found = s.external != nil && s.external.HasPatterns()
		return !found
	})
	return found
}

// ForwardProxyCredential describes the Credential that authenticates to the forward proxy. It returns false if the
// Mesh names none, or one that is not a header Credential for the proxy's host.
func (ix *Index) ForwardProxyCredential() (CredentialUse, bool) {
	p := ix.ForwardProxy()
	if p == nil {
		return CredentialUse{}, false
	}
	c, ok := ix.Credential(p.Credential)
	if !ok || c.Type != spec.CredentialHeader || !slices.Contains(c.Hosts, p.Host) {
		return CredentialUse{}, false
	}
	return CredentialUse{Credential: c.Ref, Type: c.Type, Header: c.Header, Token: useToken(c, p.route())}, true
}

// route describes where connections to the forward proxy carry a value.
func (p *ForwardProxy) route() BoundRoute {
	return BoundRoute{Hosts: []string{p.Host}, Ports: []uint32{p.Port}, CAs: certificateHashes(p.CA), Plaintext: !p.TLS}
}

// ProxiesTokenRequests reports whether a Credential has a token endpoint behind the forward proxy.
func (ix *Index) ProxiesTokenRequests(credential spec.Ref) bool {
	c, ok := ix.Credential(credential)
	if !ok || c.Type != spec.CredentialOAuth {
		return false
	}
	endpoint, err := url.Parse(c.OAuth.TokenURL)
	return err == nil && ix.ForwardProxy().Covers(endpoint.Hostname())
}

// isForwardProxyCredential reports whether a Credential authenticates to the forward proxy.
func (ix *Index) isForwardProxyCredential(credential spec.Ref) bool {
	use, ok := ix.ForwardProxyCredential()
	return ok && use.Credential == credential
}

// sameForwardProxy reports whether proxies use the forward proxy in the same way in both indexes.
func sameForwardProxy(old, now *Index) bool {
	before, _ := old.ForwardProxyCredential()
	after, _ := now.ForwardProxyCredential()
	return before == after && old.ForwardProxy().Equal(now.ForwardProxy())
}

// usesForwardProxy reports whether the proxies or agents of a workload or gateway have a destination behind the
// forward proxy at the given time.
func (ix *Index) usesForwardProxy(holder spec.Ref, now time.Time) (uses bool) {
	p := ix.ForwardProxy()
	if _, blocked := ix.BlockOf(holder, now); p == nil || blocked || !p.MayHold(holder) {
		return false
	}
	behind := func(e *External) bool {
		return len(e.Addresses) > 0 || slices.ContainsFunc(e.Hosts, p.Covers) || ix.ProxiesTokenRequests(e.Credential)
	}
	walk(ix.byGateway, key(holder), func(service spec.Ref) bool {
		s, ok := ix.externalService(service)
		uses = ok && behind(s.external) && ix.forwards(holder, service, now)
		return !uses
	})
	for _, service := range ix.Targets(holder) {
		s, _ := ix.externalService(service)
		uses = uses || behind(s.external) && ix.admitsPeople(holder, service, now)
	}
	return uses || ix.ownProxiedHosts(holder) != nil ||
		slices.ContainsFunc(ix.calledAt(holder, now), func(e External) bool { return e.Via == (spec.Ref{}) && behind(&e) })
}

// ownProxiedHosts returns the hosts behind the forward proxy that the proxies of a workload or gateway call for their
// own purposes: the collector, and the servers of key sets.
func (ix *Index) ownProxiedHosts(ref spec.Ref) (hosts []string) {
	if collector, external := ix.CollectorHost(); external && ix.ForwardProxy().Covers(collector.Host) {
		hosts = append(hosts, collector.Host)
	}
	for _, provider := range ix.Providers(ref) {
		if host, _, fetched := provider.jwksHost(); fetched && ix.ForwardProxy().Covers(host) {
			hosts = append(hosts, host)
		}
	}
	return hosts
}

// forwardProxyUsers returns the workloads and gateways that need a Credential in order to use the forward proxy.
func (ix *Index) forwardProxyUsers(credential spec.Ref, now time.Time) []spec.Ref {
	if !ix.isForwardProxyCredential(credential) {
		return nil
	}
	return slices.DeleteFunc(ix.AllWorkloads(ix), func(ref spec.Ref) bool { return !ix.usesForwardProxy(ref, now) })
}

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
// Plans and queries assume that these calls succeed, because the forward proxy may admit them anyway.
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
