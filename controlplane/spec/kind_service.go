package spec

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/net/wellknown"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// serviceKind implements kindRules for Service documents.
type serviceKind struct{}

func (serviceKind) validate(r *documentChecker, d *Document) { r.checkService(d.GetService()) }

func (serviceKind) index(c *setChecker, d *Document) {
	c.services[d.Ref()] = d
	c.addHosts(d)
}

func (serviceKind) check(c *setChecker, d *Document) { c.checkService(d, d.GetService()) }

func (serviceKind) mentions(m *mentions, d *Document) {
	m.add(MentionName, d.Ref().String())
	m.names(d.GetService().GetWorkloads())
	e := d.GetService().GetExternal()
	m.hosts(e.GetHosts())
	m.hosts(addressRanges(e))
	m.name(e.GetCredential())
	m.name(e.GetTls().GetClientCertificate())
	m.name(e.GetVia())
	m.hosts(d.GetService().GetAliases())
}

func (serviceKind) dependents(k Key, _, _ *Document) ([]Mention, []Key) {
	return []Mention{{MentionName, Ref{k.Namespace, k.Name}.String()}}, nil
}

func (serviceKind) canonicalize(d *ztv1.Document) {
	if e := d.GetService().GetExternal(); len(e.GetPorts()) > 0 {
		e.Ports = ExternalPorts(e)
	}
}

func (serviceKind) summary(d *Document, _ time.Time) string {
	if e := d.GetService().GetExternal(); e != nil {
		return externalSummary(e)
	}
	return shortList(d.GetService().GetWorkloads())
}

func (serviceKind) trustChanges(before, after *Document) []string {
	a, b := before.GetService().GetExternal(), after.GetService().GetExternal()
	if a == nil || b == nil {
		return nil
	}
	return changedFields(a, b, "addresses", "credential", "hosts", "port", "portRanges", "ports", "tls", "via")
}

func (r *documentChecker) checkService(s *ztv1.Service) {
	r.requireOne(codeServiceOne, "spec", false, field{"workloads", len(s.GetWorkloads()) > 0}, field{"external", s.GetExternal() != nil})
	for i, w := range s.GetWorkloads() {
		path := itemPath("spec.workloads", i)
		ref, err := ParseRef(w, r.namespace)
		switch {
		case err != nil:
			r.report(codeReference, path, "", "%v", err)
		case ref.Namespace != r.namespace:
			r.report(codeForeignMember, path, "", "workload %s must be in the same namespace as the Service", ref)
		}
	}
	if e := s.GetExternal(); e != nil {
		r.checkExternal(e)
		if len(s.GetAliases()) > 0 {
			r.report(codeNoUse, "spec.aliases", "Add the names to external.hosts instead, if the server's certificate is valid for them.", "an external service cannot have aliases")
		}
	}
	r.checkAliases(s.GetAliases())
}

func (r *documentChecker) checkAliases(aliases []string) {
	for i, a := range aliases {
		if !isAlias(a) {
			r.report(codeHostAlias, itemPath("spec.aliases", i), "", "%s is not a valid alias", quote(a))
		} else if slices.Contains(aliases[:i], a) {
			r.report(codeHostTwice, itemPath("spec.aliases", i), "", "alias %s is listed twice", a)
		}
	}
}

// checkService checks a Service against other documents.
func (c *setChecker) checkService(d *Document, s *ztv1.Service) {
	if w := c.workloads[d.Ref()]; w != nil && len(w.GetWorkload().GetServes()) > 0 {
		change, keep := c.resolveClash(d, w)
		c.report(change, codeServiceName, "metadata.name", "", "a Service cannot share its name with a workload that serves ports; the name is also used by %s", keep.Key())
	}
	c.checkExternal(d, s.GetExternal())
	c.checkCredentialUse(d, s.GetExternal())
	ports := map[string]*ztv1.Port{}
	for i, name := range s.GetWorkloads() {
		path := itemPath("spec.workloads", i)
		ref, err := ParseRef(name, d.Ref().Namespace)
		if err != nil || ref.Namespace != d.Ref().Namespace {
			continue
		}
		w := c.workloads[ref]
		switch {
		case w == nil:
			c.report(d, codeNoWorkload, path, c.similarName(ref, c.workloads), "workload %s does not exist", ref)
		case w.hasProblemNear("spec"):
		case len(w.GetWorkload().GetServes()) == 0:
			c.report(d, codeNoService, path, "", "workload %s serves no ports", ref)
		}
		for _, p := range w.knownPorts() {
			other := ports[p.GetName()]
			if other == nil {
				ports[p.GetName()] = p
			} else if other.GetPort() != p.GetPort() || other.GetProtocol() != p.GetProtocol() || other.GetServerFirst() != p.GetServerFirst() {
				c.report(d, codeMemberPorts, path, "", "port %s of %s is %d (%s), but another workload of the Service defines it as %d (%s)",
					p.GetName(), ref, p.GetPort(), p.GetProtocol(), other.GetPort(), other.GetProtocol())
			} else if field := sessionConflict(p, other); field != "" {
				c.report(d, codeMemberSessions, path, "", "port %s of %s has a different %s setting than the same port in another workload of the Service", p.GetName(), ref, field)
			}
		}
	}
}

// ExternalPorts returns the ports of an external service, sorted and without duplicates. It omits ExternalPortRanges.
func ExternalPorts(e *ztv1.External) []uint32 {
	if len(e.GetPorts()) == 0 && (e.GetPort() != 0 || len(e.GetPortRanges()) == 0) {
		return []uint32{e.GetPort()}
	}
	return slices.Compact(slices.Sorted(slices.Values(e.GetPorts())))
}

// DefaultExternalPort returns the port that receives a request that names none of the given sorted ports, or 0 if
// there are no ports.
func DefaultExternalPort(ports []uint32) uint32 {
	const https = 443
	if len(ports) == 0 {
		return 0
	}
	if slices.Contains(ports, https) {
		return https
	}
	return ports[0]
}

// PortsOverlap reports whether two lists have a port in common.
func PortsOverlap(a, b []uint32) bool {
	return slices.ContainsFunc(a, func(port uint32) bool { return slices.Contains(b, port) })
}

// ExternalProtocol returns the protocol of an external service, with the default filled in.
func ExternalProtocol(e *ztv1.External) string {
	if len(e.GetAddresses())+len(e.GetPortRanges()) > 0 || e.GetTls().GetPassthrough() && slices.ContainsFunc(ExternalPorts(e), wellknown.LateTLS) {
		return cmp.Or(e.GetProtocol(), "tcp")
	}
	return cmp.Or(e.GetProtocol(), "http")
}

// IsWildcard reports whether an entry of an external service's hosts stands for the subdomains of a name.
func IsWildcard(host string) bool { return strings.HasPrefix(host, "*.") }

// HostCovers reports whether an entry of an external service's hosts matches a host. If the host is itself a wildcard,
// the entry must match all of the names that the host matches.
func HostCovers(entry, host string) bool {
	return entry == host || IsWildcard(entry) && len(host) >= len(entry) && strings.HasSuffix(host, entry[1:])
}

// ParseAddresses parses an entry of an external service's addresses, which is an IP address or a CIDR range.
func ParseAddresses(s string) (netip.Prefix, error) {
	if strings.Contains(s, "/") {
		return ParseCIDR(s)
	}
	a, err := netip.ParseAddr(s)
	switch {
	case err != nil || a.Zone() != "":
		return netip.Prefix{}, fmt.Errorf("%s is not an IP address or a CIDR range such as 10.0.0.0/8", quote(s))
	case a.Unmap().String() != s:
		return netip.Prefix{}, fmt.Errorf("%s is not in canonical form; use %s", quote(s), a.Unmap())
	}
	return netip.PrefixFrom(a, a.BitLen()), nil
}

// addressRanges returns the valid entries of an external service's addresses, each as a CIDR range.
func addressRanges(e *ztv1.External) []string {
	var out []string
	for _, s := range e.GetAddresses() {
		if p, err := ParseAddresses(s); err == nil {
			out = append(out, p.String())
		}
	}
	return out
}

// isOneServer reports whether an external service has exactly one exact host and one port. Only such a service can be
// reached through a local port, which conveys neither a host nor a port.
func isOneServer(e *ztv1.External) bool {
	return len(e.GetHosts()) == 1 && !IsWildcard(e.GetHosts()[0]) && len(ExternalPorts(e)) == 1 && len(e.GetPortRanges()) == 0
}

// hostsNeedEgressFormat reports whether a server that predates wildcards would misread an external service's hosts.
func hostsNeedEgressFormat(e *ztv1.External) bool {
	return slices.ContainsFunc(e.GetHosts(), IsWildcard) || e.GetProtocol() == "tcp" && len(e.GetHosts()) > 1
}

func externalSummary(e *ztv1.External) string {
	var ports []string
	for _, p := range ExternalPorts(e) {
		ports = append(ports, strconv.Itoa(int(p)))
	}
	noun := "port"
	if ports = append(ports, e.GetPortRanges()...); len(ports) > 1 || len(e.GetPortRanges()) > 0 {
		noun = "ports"
	}
	words := []string{shortList(slices.Concat(e.GetHosts(), e.GetAddresses())), noun, shortList(ports) + "/" + ExternalProtocol(e)}
	if e.GetTls().GetPassthrough() {
		words = append(words, "passthrough")
	}
	if e.GetCredential() != "" {
		words = append(words, "credential", e.GetCredential())
	}
	if name := e.GetTls().GetClientCertificate(); name != "" {
		words = append(words, "clientCertificate", name)
	}
	if e.GetVia() != "" {
		words = append(words, "via", e.GetVia())
	}
	return strings.Join(words, " ")
}

const externalPath = "spec.external"

func (r *documentChecker) checkExternal(e *ztv1.External) {
	r.checkExternalPorts(e)
	r.checkPortRanges(e)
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
	r.checkServiceCredential(externalPath+".credential", e.GetCredential())
	r.checkServiceCredential(clientCertificatePath, e.GetTls().GetClientCertificate())
	if e.GetVia() != "" {
		r.checkRef(externalPath+".via", e.GetVia())
	}
}

const clientCertificatePath = externalPath + ".tls.clientCertificate"

// checkServiceCredential checks the name of a Credential in an external service. The name may be empty.
func (r *documentChecker) checkServiceCredential(path, name string) {
	if strings.Contains(name, "/") {
		r.report(codeReference, path, "Write only the name. A service can use only the Credentials of its own namespace.",
			"credential %s must not include a namespace", quote(name))
	} else if name != "" {
		r.checkLabel(path, name)
	}
}

// maxHostPorts limits the pairs of a host and a port in one service, because each pair is a cluster in every caller's proxy.
const maxHostPorts = 256

func (r *documentChecker) checkExternalPorts(e *ztv1.External) {
	const port, ports = externalPath + ".port", externalPath + ".ports"
	switch {
	case r.document.hasProblemNear(port), r.document.hasProblemNear(ports), r.document.hasProblemNear(portRangesPath):
	case e.GetPort() == 0 && r.document.hasValueAt(port):
		r.report(codeBadValue, port, "Use a port from 1 to 65535.", "port cannot be 0")
	case len(e.GetHosts())*len(e.GetPorts()) > maxHostPorts:
		r.report(codeRange, ports, "Split the service, or replace several hosts with a wildcard.",
			"the service has %d combinations of a host and a port; the limit is %d", len(e.GetHosts())*len(e.GetPorts()), maxHostPorts)
	default:
		r.requireOne(codeExternalOne, externalPath, len(e.GetPortRanges()) > 0, field{"port", e.GetPort() != 0}, field{"ports", len(e.GetPorts()) > 0})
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
	if tls.GetClientCertificate() != "" && tls.GetDisabled() {
		r.report(codeNoUse, clientCertificatePath, "Remove tls.disabled or tls.clientCertificate.", "the clientCertificate field has no effect, because TLS is disabled")
	}
	if !tls.GetPassthrough() {
		return
	}
	if tls.GetClientCertificate() != "" {
		r.report(codePassthrough, clientCertificatePath, "Remove tls.passthrough, and make the application call without TLS. The proxy then adds TLS with the certificate.",
			"a passthrough service cannot have a client certificate, because the proxy cannot add one to a connection that the application encrypts")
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

// addHosts indexes the external hosts, address ranges and aliases of d, and reports any that another document in the
// same namespace already uses.
func (c *setChecker) addHosts(d *Document) {
	for _, h := range sortedKeys(hostsOf(d)) {
		scoped, noun := d.Ref().Namespace+"/"+h, "host"
		if strings.Contains(h, "/") {
			noun = "address range"
		}
		rejected := false
		users := slices.DeleteFunc(c.hosts[scoped], func(other *Document) bool {
			if rejected || other == d || mayShareHost(d, other) {
				return false
			}
			change, keep := c.resolveClash(d, other)
			c.add(change, change.newProblem(codeHostTwice, hostsOf(change)[h], overlapHint(d, other), "%s %s is already used by %s", noun, quote(h), keep.Key()))
			rejected = change == d
			return !rejected
		})
		if !rejected {
			users = append(users, d)
		}
		c.hosts[scoped] = users
	}
}

// mayShareHost reports whether both documents are external services that have no port in common.
func mayShareHost(a, b *Document) bool {
	x, y := a.GetService().GetExternal(), b.GetService().GetExternal()
	return x != nil && y != nil && commonPorts(x, y) == nil
}

// hostsOf maps each of a service's external hosts, address ranges and aliases to the field path that declares it.
func hostsOf(d *Document) map[string]string {
	out, e := map[string]string{}, d.GetService().GetExternal()
	for path, hosts := range map[string][]string{
		"spec.aliases": slices.Concat(d.GetWorkload().GetAliases(), d.GetService().GetAliases()), externalPath + ".hosts": e.GetHosts(),
	} {
		for i, h := range slices.Backward(hosts) { // backward, so that the first occurrence wins
			out[h] = itemPath(path, i)
		}
	}
	for i, s := range slices.Backward(e.GetAddresses()) {
		if p, err := ParseAddresses(s); err == nil {
			out[p.String()] = itemPath(externalPath+".addresses", i)
		}
	}
	return out
}
