package policy

import (
	"net/url"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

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
