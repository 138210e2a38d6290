package policy

import (
	"fmt"
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/internal/calimits"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

const hintWildcardCertificate = "Give the listener a wildcard certificate, for example from cert-manager."

// A domainUse identifies the certificates that one namespace needs in a registered domain. The empty namespace stands
// for all namespaces.
type domainUse struct{ domain, namespace string }

// certificatesIn returns the number of certificates from Let's Encrypt that all gateways together need for a use. It
// returns that number only once, so that each cause has one warning.
func (l *linter) certificatesIn(use domainUse) int {
	if l.certificates == nil {
		l.certificates = map[domainUse]int{}
		l.ix.Gateways(func(g *Gateway) bool {
			for host, domain := range l.ix.limitedHosts(g) {
				l.certificates[domainUse{domain, ""}]++
				l.certificates[domainUse{domain, l.ix.CertificateOwner(g.Ref, host)}]++
			}
			return true
		})
	}
	defer delete(l.certificates, use)
	return l.certificates[use]
}

// limitedHosts returns the registered domain of each host for which a gateway needs a certificate from Let's Encrypt.
func (ix *Index) limitedHosts(g *Gateway) map[string]string {
	domains := map[string]string{}
	for _, c := range ix.Certificates(g.Ref) {
		if domain := g.limitedDomain(c.Hosts[0]); domain != "" {
			domains[c.Hosts[0]] = domain
		}
	}
	return domains
}

func (g *Gateway) limitedDomain(host string) string {
	if !g.listeners.For(host).GetAcme() {
		return ""
	}
	return calimits.Domain(g.document.GetAcme().GetDirectory(), host)
}

// routeCertificates warns if a route's namespace needs more certificates than it can get in a week.
func (l *linter) routeCertificates(r *route, g *Gateway, served []string) {
	for _, host := range served {
		domain := g.limitedDomain(host)
		if domain == "" || !spec.OrdersCertificates(g.listeners.For(host)) {
			continue
		}
		if n := l.certificatesIn(domainUse{domain, r.ref.Namespace}); n > calimits.Share(0) {
			l.add(spec.WarnCertificateLimit, spec.KindEdgeRoute, r.ref, "spec.hosts",
				fmt.Sprintf("namespace %s needs %d certificates from Let's Encrypt in %s, but gets at most %d new ones a week", r.ref.Namespace, n, domain, calimits.Share(0)),
				hintWildcardCertificate)
		}
	}
}

// gatewayCertificates warns if a gateway has hosts in a domain that needs more certificates than the CA issues in a week.
func (l *linter) gatewayCertificates(g *Gateway) {
	if g.document.GetAcme() == nil {
		return
	}
	for _, domain := range slices.Compact(slices.Sorted(maps.Values(l.ix.limitedHosts(g)))) {
		if n := l.certificatesIn(domainUse{domain, ""}); n > calimits.PerDomain {
			l.add(spec.WarnCertificateLimit, spec.KindEdgeGateway, g.Ref, "spec.acme",
				fmt.Sprintf("the gateways need %d certificates in %s, but Let's Encrypt issues only %d new ones a week for a domain, to all accounts together", n, domain, calimits.PerDomain),
				hintWildcardCertificate)
		}
	}
}
