package spec

import (
	"net/netip"
	"slices"
	"strings"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// checkForwardProxy validates the Mesh's forwardProxy, which may be nil.
func (r *documentChecker) checkForwardProxy(p *ztv1.ForwardProxy) {
	if p == nil {
		return
	}
	const at, urlHint = "spec.forwardProxy", "Use the form http://host:port or https://host:port."
	switch u, err := parseURL(p.GetUrl()); {
	case err != nil && strings.Contains(p.GetUrl(), "@"): // the error would repeat the password
		r.report(codeURL, at+".url", "Store the password in a Credential in namespace \"mesh\", and set forwardProxy.credential to its name.",
			"the forward proxy's URL must not contain a user name or password")
	case err != nil:
		r.report(codeURL, at+".url", urlHint, "%v", err)
	case u.Path != "" && u.Path != "/" || strings.Contains(p.GetUrl(), "?"):
		r.report(codeURL, at+".url", urlHint, "the forward proxy's URL %s must not have a path or a query", quote(p.GetUrl()))
	case p.GetCa() != "" && u.Scheme == "http":
		r.report(codeNoUse, at+".ca", "Use an https URL. If the proxy inspects TLS, put its CA in the tls.ca field of each external service instead.",
			"the ca field has no effect, because the connection to the forward proxy does not use TLS")
	case p.GetCa() != "":
		r.checkCA(at+".ca", p.GetCa())
	}
	for i, entry := range p.GetNoProxy() {
		r.checkNoProxy(itemPath(at+".noProxy", i), entry)
		if slices.Contains(p.GetNoProxy()[:i], entry) {
			r.report(codeNoUse, itemPath(at+".noProxy", i), "Remove one of the entries.", "%s is listed twice", quote(entry))
		}
	}
	if p.GetCredential() != "" {
		r.checkLabel(at+".credential", p.GetCredential())
	}
	if h := p.GetHolders(); h != nil {
		r.checkHolders(at+".holders", h, p.GetCredential())
	}
}

// checkHolders validates the holders of the forward proxy's Credential. They need not exist, so that the Mesh never
// prevents a namespace from deleting a workload.
func (r *documentChecker) checkHolders(at string, h *ztv1.ForwardProxyHolders, credential string) {
	if credential == "" {
		r.report(codeNoUse, at, "Set forwardProxy.credential, or remove the holders.", "the holders field has no effect, because connections to the forward proxy are anonymous")
	}
	r.checkLabels(at+".namespaces", h.GetNamespaces())
	for i, name := range h.GetWorkloads() {
		if _, err := ParseRef(name, ""); err != nil {
			r.report(codeReference, itemPath(at+".workloads", i), "Write the workload or gateway as namespace/name.", "%v", err)
		}
	}
}

// checkNoProxy validates an entry of noProxy. It suggests the equivalent of the forms that NO_PROXY variables use.
func (r *documentChecker) checkNoProxy(path, entry string) {
	name := strings.TrimLeft(entry, "*.")
	switch a, err := netip.ParseAddr(entry); {
	case err == nil:
		r.report(codeCIDR, path, "Write "+netip.PrefixFrom(a, a.BitLen()).String()+".", "%s is an IP address instead of a CIDR range", entry)
	case strings.Contains(entry, "/"):
		if _, err := ParseCIDR(entry); err != nil {
			r.report(codeCIDR, path, "", "%v", err)
		}
	case name != entry && isExternalHost(name):
		r.report(codeExternalHost, path, "Write "+name+", which also matches all of its subdomains.", "%s is not a DNS name", quote(entry))
	case !isExternalHost(entry):
		r.report(codeExternalHost, path, "Use a lowercase DNS name without a port, or a CIDR range.", "%s is not a valid noProxy entry", quote(entry))
	}
}

// checkProxyCredential checks the Credential that authenticates to the forward proxy.
func (c *setChecker) checkProxyCredential(d *Document) {
	const path = "spec.forwardProxy.credential"
	p := d.GetMesh().GetForwardProxy()
	ref := Ref{MeshNamespace, p.GetCredential()}
	u, err := parseURL(p.GetUrl())
	switch used := c.credentials[ref]; {
	case !isLabel(ref.Name) || err != nil:
	case used == nil:
		c.report(d, codeNoCredential, path, "Declare a header Credential with this name in namespace \"mesh\".", "credential %s does not exist", ref)
	case used.hasProblemNear("spec.hosts"):
	case !slices.Contains(used.GetCredential().GetHosts(), u.Hostname()):
		c.report(d, codeCredentialHost, path, "Add the host to the Credential.", "credential %s does not list the forward proxy's host %s", ref, u.Hostname())
	}
}
