package spec

import (
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/identity/names"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (r *documentChecker) checkMesh(m *ztv1.Mesh) {
	foreign := func(path, td string) bool {
		switch {
		case !names.TrustDomain(td):
			r.report(codeBadName, path, trustDomainHint, "%s is not a trust domain", quote(td))
		case td == m.GetTrustDomain():
			r.report(codeForeignDomain, path, "", "%s is the mesh's own trust domain", td)
		case strings.HasPrefix(td, controlPrefix):
			r.report(codeForeignDomain, path, "", "%s is the trust domain of a control plane", td)
		default:
			return true
		}
		return false
	}
	aliases := map[string]bool{}
	for i, td := range m.GetTrustDomainAliases() {
		path := itemPath("spec.trustDomainAliases", i)
		if foreign(path, td) && aliases[td] {
			r.report(codeForeignDomain, path, "", "%s appears twice", td)
		}
		aliases[td] = true
	}
	federated := map[string]bool{}
	for i, f := range m.GetFederation() {
		path := itemPath("spec.federation", i)
		if foreign(path+".trustDomain", f.GetTrustDomain()) && federated[f.GetTrustDomain()] {
			r.report(codeForeignDomain, path+".trustDomain", "", "%s appears twice", f.GetTrustDomain())
		}
		federated[f.GetTrustDomain()] = true
		if f.GetBundle() != "" || f.GetEndpoint() == nil {
			r.checkCA(path+".bundle", f.GetBundle())
		}
		r.checkBundleEndpoint(path, f, aliases[f.GetTrustDomain()])
	}
	r.checkNames(m)
	r.checkSPIRE(m)
	r.checkClusters(m)
	for i, l := range m.GetAdminLogins() {
		r.checkAdminLogin(itemPath("spec.adminLogins", i), l)
	}
	r.checkJWTIssuer(m.GetJwtIssuer())
}

// checkJWTIssuer checks the `iss` of JWT-SVIDs. Others append a path to it, and compare it as a text.
func (r *documentChecker) checkJWTIssuer(issuer string) {
	if issuer == "" {
		return
	}
	u, err := parseURL(issuer)
	switch {
	case err != nil:
		r.report(codeURL, "spec.jwtIssuer", "", "%v", err)
	case u.Scheme != "https" || strings.HasSuffix(issuer, "/") || strings.Contains(issuer, "?"):
		r.report(codeJWTIssuer, "spec.jwtIssuer", "", "%s cannot be the issuer of tokens", quote(issuer))
	}
}

// checkBundleEndpoint checks where a federated trust domain publishes its bundle.
func (r *documentChecker) checkBundleEndpoint(path string, f *ztv1.FederatedTrustDomain, isAlias bool) {
	e, at := f.GetEndpoint(), path+".endpoint"
	if e == nil {
		return
	}
	if isAlias {
		r.report(codeNoUse, at, "Write its CA certificates in bundle.", "endpoint has no effect, because %s is a former name of the mesh: nobody else may vouch for its workloads", f.GetTrustDomain())
	}
	if u, err := parseURL(e.GetUrl()); err != nil {
		r.report(codeURL, at+".url", "", "%v", err)
	} else if u.Scheme != "https" {
		r.report(codeURL, at+".url", "", "%s is not https", quote(e.GetUrl()))
	}
	if e.GetSpiffeId() == "" {
		return
	}
	switch td, _, err := parseID(e.GetSpiffeId()); {
	case err != nil:
		r.report(codeSPIFFEID, at+".spiffeID", "", "%v", err)
	case td != f.GetTrustDomain():
		r.report(codeSPIFFEID, at+".spiffeID", "", "%s does not belong to %s", quote(e.GetSpiffeId()), f.GetTrustDomain())
	case f.GetBundle() == "":
		r.report(codeMissing, path+".bundle", "Add the CA certificates that verify the endpoint at first.", "bundle is missing")
	}
}

// checkNames checks the settings for names and virtual addresses.
func (r *documentChecker) checkNames(m *ztv1.Mesh) {
	if s := m.GetVirtualCidr(); s != "" {
		p, err := ParseCIDR(s)
		switch {
		case err != nil:
			r.report(codeCIDR, "spec.virtualCIDR", "", "%v", err)
		case !p.Addr().Is4() || p.Bits() < 8 || p.Bits() > 22 || p.Addr().IsLoopback() || p.Addr().IsMulticast() || p.Addr().IsUnspecified():
			// On loopback, a call that nothing catches would reach any application of the host.
			r.report(codeVirtualRange, "spec.virtualCIDR", "", "%s cannot be used for virtual addresses", s)
		}
	}
	owners := map[string]string{}
	for i, d := range m.GetDnsSuffixes() {
		path := itemPath("spec.dnsSuffixes", i)
		if !isAlias(d.GetSuffix()) {
			r.report(codeHostAlias, path+".suffix", "", "%s is not a DNS suffix", quote(d.GetSuffix()))
		} else if owner, twice := owners[d.GetSuffix()]; twice {
			r.report(codeSuffixTwice, path+".suffix", "", "%s is already given to %s", d.GetSuffix(), owner)
		}
		owners[d.GetSuffix()] = d.GetNamespace()
		r.checkLabel(path+".namespace", d.GetNamespace())
	}
}

// controlPrefix begins the trust domain of the control plane, administrators and nodes.
const controlPrefix = "control."

func (r *documentChecker) checkSegment(s *ztv1.Segment) {
	r.checkLabels("spec.namespaces", s.GetNamespaces())
	for i, w := range s.GetWorkloads() {
		if _, err := ParseRef(w, ""); err != nil {
			r.report(codeReference, itemPath("spec.workloads", i), "Write namespace/name.", "%v", err)
		}
	}
	r.checkLabels("spec.admits", s.GetAdmits())
	if s.GetRequireUser() != "" {
		r.checkLabel("spec.requireUser", s.GetRequireUser())
	}
}

func (r *documentChecker) checkProvider(p *ztv1.IdentityProvider) {
	r.rejectEmpty("spec.audiences", p.GetAudiences())
	r.checkJWKS(p.GetJwks())
	r.checkLoginClient(p)
	declared := map[string]string{"sub": "string"}
	for i, c := range p.GetClaims() {
		path := itemPath("spec.claims", i)
		_, twice := declared[c.GetName()]
		switch {
		case slices.Contains([]string{"sub", "acr", "amr"}, c.GetName()):
			r.report(codeClaimTwice, path+".name", "Remove it; grants have a field for it.", "%s needs no declaration", c.GetName())
		case twice:
			r.report(codeClaimTwice, path+".name", "", "the claim %s is declared twice", c.GetName())
		}
		declared[c.GetName()] = c.GetKind()
		r.rejectEmpty(path+".path", c.GetPath())
	}
	for _, name := range sortedKeys(p.GetForward().GetHeaders()) {
		path, claim := keyPath("spec.forward.headers", name), p.GetForward().GetHeaders()[name]
		if why := headerProblem(name, true); why != "" {
			r.report(codeHeader, path, "", "%s %s", quote(name), why)
		}
		switch kind, ok := declared[claim]; {
		case !ok:
			r.report(codeForward, path, didYouMean(claim, sortedKeys(declared)), "no claim %s is declared", quote(claim))
		case kind == "list":
			r.report(codeForward, path, "", "the claim %s is a list", quote(claim))
		}
	}
}

func (r *documentChecker) checkJWKS(j *ztv1.JWKS) {
	if j == nil {
		return
	}
	const path = "spec.jwks"
	r.requireOne(codeJWKSOne, path, false, field{"uri", j.GetUri() != ""}, field{"inline", j.GetInline() != ""})
	if j.GetUri() != "" {
		if _, err := parseURL(j.GetUri()); err != nil {
			r.report(codeURL, path+".uri", "", "%v", err)
		}
	}
	if j.GetInline() != "" {
		if err := jwksProblem(j.GetInline()); err != nil {
			r.report(codeJWKS, path+".inline", "", "%v", err)
		}
	}
	if j.GetCa() != "" {
		r.checkCA(path+".ca", j.GetCa())
		if j.GetUri() == "" || strings.HasPrefix(j.GetUri(), "http:") {
			r.report(codeNoUse, path+".ca", "", "ca has no effect, because the keys are not fetched by https")
		}
	}
}

func (r *documentChecker) checkBlock(b *ztv1.Block) {
	callers := []field{
		{"workloads", len(b.GetWorkloads()) > 0},
		{"namespaces", len(b.GetNamespaces()) > 0},
		{"trustDomains", len(b.GetTrustDomains()) > 0},
		{"spiffeIDs", len(b.GetSpiffeIds()) > 0},
		{"users", b.GetUsers() != nil},
	}
	r.requireOne(codeBlockOne, "spec", len(b.GetServices()) > 0, callers...)
	r.checkRefs("spec.workloads", b.GetWorkloads())
	r.checkLabels("spec.namespaces", b.GetNamespaces())
	for i, td := range b.GetTrustDomains() {
		if !names.TrustDomain(td) {
			r.report(codeBadName, itemPath("spec.trustDomains", i), trustDomainHint, "%s is not a trust domain", quote(td))
		}
	}
	r.checkIDs("spec.spiffeIDs", b.GetSpiffeIds())
	r.checkRefs("spec.services", b.GetServices())
	if u := b.GetUsers(); u != nil {
		r.checkLabel("spec.users.provider", u.GetProvider())
		r.rejectEmpty("spec.users.subjects", u.GetSubjects())
	}
	if r.namespace != MeshNamespace {
		r.checkBlockNamespace(b)
	}
}

// checkBlockNamespace checks that a Block concerns only services, or only callers, of its own
// namespace.
func (r *documentChecker) checkBlockNamespace(b *ztv1.Block) {
	foreign := func(s string) bool {
		ref, err := ParseRef(s, r.namespace)
		return err == nil && ref.Namespace != r.namespace
	}
	if len(b.GetServices()) > 0 && !slices.ContainsFunc(b.GetServices(), foreign) {
		return
	}
	found := false
	say := func(path, what string) {
		found = true
		r.report(codeForeignBlock, path, "", "%s does not belong to the namespace %s, and neither do all services", what, quote(r.namespace))
	}
	for i, s := range b.GetWorkloads() {
		if foreign(s) {
			say(itemPath("spec.workloads", i), "the workload "+quote(s))
		}
	}
	for i, ns := range b.GetNamespaces() {
		if ns != r.namespace {
			say(itemPath("spec.namespaces", i), "the namespace "+quote(ns))
		}
	}
	for i, id := range b.GetSpiffeIds() {
		_, path, err := parseID(id)
		if ref, ok := workloadOf(path); err == nil && (!ok || ref.Namespace != r.namespace) {
			say(itemPath("spec.spiffeIDs", i), quote(id))
		}
	}
	switch {
	case len(b.GetTrustDomains()) > 0:
		say("spec.trustDomains", "a trust domain")
	case b.GetUsers() != nil:
		say("spec.users", "a user")
	case !found && len(b.GetWorkloads()) == 0 && len(b.GetNamespaces()) == 0 && len(b.GetSpiffeIds()) == 0:
		for i, s := range b.GetServices() {
			if foreign(s) {
				r.report(codeForeignBlock, itemPath("spec.services", i), "", "the service %s does not belong to the namespace %s, and neither do the callers", quote(s), quote(r.namespace))
			}
		}
	}
}

func (r *documentChecker) checkException(e *ztv1.Exception) {
	r.checkCIDRs("spec.peers", e.GetPeers())
	ref, port, err := ParseServicePort(e.GetSubject(), r.namespace)
	inMesh := r.namespace == MeshNamespace
	switch {
	case err != nil:
		r.report(codeSubjectForm, "spec.subject", "", "%v", err)
		return
	case ref.Namespace != r.namespace:
		r.report(codeSubjectForm, "spec.subject", "", "%s belongs to another namespace", ref)
		return
	}
	switch e.GetFinding() {
	case FindingPlaintext:
		if port == "" {
			r.report(codeSubjectForm, "spec.subject", "", "%s names no port", quote(e.GetSubject()))
		}
	case FindingPlaintextJWKS:
		if !inMesh {
			r.report(codeMeshNamespace, "metadata.namespace", "", "an Exception for a provider is in the namespace %s", quote(r.namespace))
		}
	}
	if port != "" && e.GetFinding() != FindingPlaintext {
		r.report(codeSubjectForm, "spec.subject", "", "%s names a port", quote(e.GetSubject()))
	}
	needs := e.GetFinding() == FindingPlaintext || e.GetFinding() == FindingReservedAddress
	switch {
	case needs && len(e.GetPeers()) == 0:
		r.report(codePeers, "spec.peers", "", "there are no peers")
	case !needs && len(e.GetPeers()) > 0:
		r.report(codePeers, "spec.peers", "Remove them.", "peers have no effect for %s", e.GetFinding())
	}
}
