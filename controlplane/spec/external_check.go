package spec

import (
	"net/netip"
	"slices"
	"strings"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const externalPath = "spec.external"

func (r *documentChecker) checkExternal(e *ztv1.External) {
	r.checkExternalPorts(e)
	if !r.document.hasProblemNear(externalPath+".hosts") && !r.document.hasProblemNear(externalPath+".addresses") {
		r.requireOne(codeExternalOne, externalPath, false, field{"hosts", len(e.GetHosts()) > 0}, field{"addresses", len(e.GetAddresses()) > 0})
	}
	for i, h := range e.GetHosts() {
		path := itemPath(externalPath+".hosts", i)
		if r.checkExternalHost(path, h) && slices.Contains(e.GetHosts()[:i], h) {
			r.report(codeHostTwice, path, "", "host %s is listed twice", h)
		}
	}
	r.checkExternalAddresses(e)
	r.checkExternalProtocol(e)
	r.checkExternalTLS(e)
	if name := e.GetCredential(); strings.Contains(name, "/") {
		r.report(codeReference, externalPath+".credential", "Write only the name. A service can use only the Credentials of its own namespace.",
			"credential %s must not include a namespace", quote(name))
	} else if name != "" {
		r.checkLabel(externalPath+".credential", name)
	}
	if e.GetVia() != "" {
		r.checkRef(externalPath+".via", e.GetVia())
	}
}

// maxHostPorts limits the pairs of a host and a port in one service, because each pair is a cluster in every caller's proxy.
const maxHostPorts = 256

func (r *documentChecker) checkExternalPorts(e *ztv1.External) {
	const port, ports = externalPath + ".port", externalPath + ".ports"
	switch {
	case r.document.hasProblemNear(port), r.document.hasProblemNear(ports):
	case e.GetPort() == 0 && r.document.hasValueAt(port):
		r.report(codeBadValue, port, "Use a port from 1 to 65535.", "port cannot be 0")
	case len(e.GetHosts())*len(e.GetPorts()) > maxHostPorts:
		r.report(codeRange, ports, "Split the service, or replace several hosts with a wildcard.",
			"the service has %d combinations of a host and a port; the limit is %d", len(e.GetHosts())*len(e.GetPorts()), maxHostPorts)
	default:
		r.requireOne(codeExternalOne, externalPath, false, field{"port", e.GetPort() != 0}, field{"ports", len(e.GetPorts()) > 0})
	}
}

// checkExternalHost reports an invalid entry of an external service's hosts. It returns true if the entry is valid.
func (r *documentChecker) checkExternalHost(path, host string) bool {
	name, wildcard := strings.CutPrefix(host, "*.")
	_, notAddress := ParseAddresses(strings.Trim(host, "[]"))
	switch {
	case notAddress == nil:
		r.report(codeExternalHost, path, "List IP addresses and ranges in the addresses field instead.", "%s is not a valid external host name", quote(host))
	case strings.Contains(name, "*"):
		r.report(codeWildcard, path, "", "%s is not a valid wildcard, because \"*\" must be the whole first label of a name", quote(host))
	case !isExternalHost(name) || wildcard && !isExternalHost("a."+name):
		r.report(codeExternalHost, path, externalHostHint(host), "%s is not a valid external host name", quote(host))
	case wildcard && !strings.Contains(name, "."):
		r.report(codeWildcard, path, "", "wildcard %s is too broad, because it matches a whole top-level domain", host)
	case wildcard && (strings.HasSuffix(host, ".cluster.local") || strings.HasSuffix(host, ".svc")):
		r.report(codeWildcard, path, "List each host by its exact name.", "wildcard %s would capture the names of Kubernetes Services", host)
	default:
		return true
	}
	return false
}

// externalHostHint returns the hint for a host that was written as a URL, with a port, or with a leading dot.
func externalHostHint(host string) string {
	switch {
	case strings.ContainsAny(host, ":/"):
		return "Write only the host name, without a scheme, port or path. Put the port in the port field."
	case strings.HasPrefix(host, ".") && isExternalHost(host[1:]):
		return "To match all subdomains, use \"*" + host + "\"."
	}
	return ""
}

func (r *documentChecker) checkExternalAddresses(e *ztv1.External) {
	seen := map[netip.Prefix]bool{}
	for i, s := range e.GetAddresses() {
		path := itemPath(externalPath+".addresses", i)
		p, err := ParseAddresses(s)
		switch {
		case err != nil && isExternalHost(strings.TrimPrefix(s, "*.")):
			r.report(codeCIDR, path, "List DNS names in the hosts field instead.", "%v", err)
		case err != nil:
			r.report(codeCIDR, path, "", "%v", err)
		case seen[p]:
			r.report(codeHostTwice, path, "", "address %s is listed twice", s)
		}
		seen[p] = true
	}
	if len(e.GetAddresses()) == 0 || len(e.GetHosts()) > 0 {
		return
	}
	if ExternalProtocol(e) != "tcp" {
		r.report(codeExternalAddresses, externalPath+".protocol", "Remove the protocol field, or list the servers by name in hosts.",
			"a service with addresses must have the protocol \"tcp\"")
	}
	if !e.GetTls().GetPassthrough() && !e.GetTls().GetDisabled() {
		r.report(codeExternalAddresses, externalPath+".addresses", "",
			"the proxy cannot add TLS for a service with addresses, because there is no name with which to verify the server")
	}
}

// checkExternalProtocol checks that the service's protocol supports each option that is set.
func (r *documentChecker) checkExternalProtocol(e *ztv1.External) {
	if protocol := ExternalProtocol(e); protocol != "tcp" {
		if e.GetServerFirst() {
			r.report(codePortOption, externalPath+".serverFirst", "Set \"protocol: tcp\", or remove serverFirst.", "serverFirst is not allowed for protocol %s", quote(protocol))
		}
		return
	}
	if e.GetTimeout() != nil {
		r.report(codePortOption, externalPath+".timeout", "", "the timeout field is not allowed for protocol \"tcp\"")
	}
	if e.GetEncodedSlashes() != "" {
		r.report(codePortOption, externalPath+".encodedSlashes", "", "encodedSlashes is not allowed for protocol \"tcp\"")
	}
	if e.GetCredential() != "" && !e.GetTls().GetPassthrough() {
		r.report(codePortOption, externalPath+".credential", "Use an HTTP protocol, or remove the credential field.",
			"a credential is not allowed for protocol \"tcp\", because the proxy can add it only to HTTP requests")
	}
}

func (r *documentChecker) checkExternalTLS(e *ztv1.External) {
	const path = externalPath + ".tls"
	tls := e.GetTls()
	if tls.GetCa() != "" {
		r.checkCA(path+".ca", tls.GetCa())
		if tls.GetDisabled() {
			r.report(codeNoUse, path+".ca", "", "the ca field has no effect, because TLS is disabled")
		} else if tls.GetPassthrough() && ExternalProtocol(e) == "tcp" {
			r.report(codeNoUse, path+".ca", "Remove the ca field, and make the application trust the CA instead.",
				"the ca field has no effect, because the proxy does not verify the servers of a TCP service with passthrough")
		}
	}
	if !tls.GetPassthrough() {
		return
	}
	if tls.GetDisabled() {
		r.report(codePassthrough, path+".passthrough", "Keep passthrough if the application uses TLS itself. Keep disabled if the calls are not encrypted at all.",
			"passthrough cannot be combined with disabled")
	}
	if e.GetCredential() != "" {
		r.report(codePassthrough, externalPath+".credential", "Remove tls.passthrough, and make the application call http:// instead of https://. The proxy then adds both TLS and the credential.",
			"a passthrough service cannot have a credential, because the proxy cannot add one to a connection that the application encrypts")
	}
}

// checkExternal reports disabled TLS and reserved destinations, unless an Exception allows them.
func (c *setChecker) checkExternal(d *Document, e *ztv1.External) {
	c.checkVia(d, e)
	if e.GetTls().GetDisabled() && !c.hasException(FindingPlaintextEgress, d) {
		c.report(d, codeExternalTLS, externalPath+".tls.disabled", "", "TLS is disabled for external service %s, but no Exception allows plaintext calls to the service", d.Ref())
	}
	for i, h := range e.GetHosts() {
		if name := strings.TrimPrefix(h, "*."); isExternalHost(name) && isLocalName(name) && !c.hasException(FindingReservedAddress, d) {
			c.report(d, codeReservedAddress, itemPath(externalPath+".hosts", i), "", "%s refers to the loopback address, which is reserved", h)
		}
	}
	// A range that merely includes reserved addresses is valid. Proxies leave those addresses unreachable.
	for i, s := range e.GetAddresses() {
		if p, err := ParseAddresses(s); err == nil && onlyReserved(p) && !c.rangeExcepted(p, d) {
			c.report(d, codeReservedAddress, itemPath(externalPath+".addresses", i), "", "%s is reserved, and no Exception allows calls to it", s)
		}
	}
}

// checkLocalPortCall reports a tcpCalls entry for an external TCP service that has more than one destination.
func (c *setChecker) checkLocalPortCall(d *Document, path string, service Ref) {
	if e := c.services[service].GetService().GetExternal(); ExternalProtocol(e) == "tcp" && !isOneServer(e) {
		c.report(d, codeCallAmbiguous, path, "", "%s cannot be called through a local port, because it does not have exactly one exact host and one port", service)
	}
}
