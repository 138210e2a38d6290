package spec

import (
	"net/netip"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/identity/names"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// This file validates the Workload fields that control how calls reach an application: a port's hosts, its
// session handling, and the workload's DNS servers.

// checkPortHosts validates the hosts field of an HTTP port.
func (r *documentChecker) checkPortHosts(path string, hosts []string) {
	for i, h := range hosts {
		if hint, valid := checkHostPattern(h); !valid {
			r.report(codePortHost, itemPath(path, i), hint, "%s is not a valid entry in hosts", quote(h))
		}
	}
}

// checkHostPattern reports whether h is a valid entry in a port's hosts. For common mistakes, it also returns
// a hint.
func checkHostPattern(h string) (hint string, valid bool) {
	if a, err := netip.ParseAddr(strings.Trim(h, "[]")); err == nil {
		want := a.WithZone("").String()
		if a.Is6() {
			want = "[" + want + "]"
		}
		return "Write the address as " + quote(want) + ".", h == want
	}
	bare, _, _ := strings.Cut(strings.ToLower(h[strings.LastIndex(h, "/")+1:]), ":")
	bare = strings.TrimSuffix(bare, ".")
	_, err := netip.ParsePrefix(h)
	switch {
	case h == "*":
		return `To accept any Host header, remove the hosts field and set "routing: address" in the Mesh.`, false
	case err == nil:
		return "List the addresses one by one, or use " + quote(names.AnyAddress) + " to accept every IP address.", false
	case bare != h && names.HostPattern(bare):
		return "Use " + quote(bare) + ". An entry matches in any letter case and with any port.", false
	}
	return "", names.HostPattern(h) && !names.IPv6Host(h)
}

// unstableHeaders lists the headers that cannot identify a session, because proxies replace or remove them.
var unstableHeaders = []string{
	"connection", "content-length", "host", "keep-alive", "te", "transfer-encoding", "upgrade", "x-forwarded-client-cert", "x-request-id",
}

// checkAffinity validates the affinity field of a port.
func (r *documentChecker) checkAffinity(path string, p *ztv1.Port) {
	a := p.GetAffinity()
	if a == nil {
		return
	}
	cookie, header := a.GetCookie(), strings.ToLower(a.GetHeader())
	r.requireOne(codeAffinity, path, false, field{"cookie", cookie != ""}, field{"header", header != ""}, field{"caller", a.GetCaller()})
	if a.GetOpaque() && cookie == "" {
		r.report(codeAffinity, path+".opaque", "Remove opaque. Only affinity by cookie reveals an address.", "opaque requires cookie")
	}
	const useCaller = `Use "affinity: {caller: true}" instead.`
	switch {
	case cookie == "" && header == "":
	case p.GetProtocol() == "tcp":
		r.report(codeAffinity, path, useCaller, "a TCP port supports only affinity by caller, because its connections have no cookies or headers")
	case p.GetPerConnection():
		r.report(codeAffinity, path, useCaller, "affinity by cookie or header cannot be combined with perConnection, because the caller's proxy chooses an instance before it reads a request")
	case cookie != "" && !names.Token(cookie):
		r.report(codeAffinity, path+".cookie", "Use only the cookie's name, such as JSESSIONID.", "%s is not a valid cookie name", quote(cookie))
	case header != "" && !names.Token(header):
		r.report(codeAffinity, path+".header", "Use only the header's name, such as x-session-id.", "%s is not a valid header name", quote(a.GetHeader()))
	case slices.Contains(unstableHeaders, header) || strings.HasPrefix(header, "x-envoy-") || strings.HasPrefix(header, "x-ztmesh-"):
		r.report(codeAffinity, path+".header", "Use a header that the application sets, such as x-session-id.", "header %s cannot identify a session, because it is reserved for proxies and protocols", quote(header))
	}
}

// checkDNSServers validates a workload's dnsServers field.
func (r *documentChecker) checkDNSServers(w *ztv1.Workload) {
	const path = "spec.dnsServers"
	for i, s := range w.GetDnsServers() {
		switch a, err := netip.ParseAddr(s); {
		case err != nil || a.Zone() != "" || a.IsUnspecified() || a.IsMulticast():
			r.report(codeDNSServer, itemPath(path, i), "", "%s is not the IP address of a server", quote(s))
		case a.Unmap().String() != s:
			r.report(codeDNSServer, itemPath(path, i), "", "%s is not in canonical form; use %s", quote(s), a.Unmap())
		}
	}
	if len(w.GetDnsServers()) > 0 && w.GetOtherDestinations() != "refuse" {
		r.report(codeNoUse, path, `Set "otherDestinations: refuse", or remove dnsServers.`, "dnsServers has no effect, because the workload may query any DNS server")
	}
}

// sessionConflict returns the name of a field that makes two ports handle sessions differently, or "" if there
// is none. Callers balance across all workloads of a Service, so these fields must agree.
func sessionConflict(p, o *ztv1.Port) string {
	a, b := p.GetAffinity(), o.GetAffinity()
	switch {
	case p.GetPerConnection() != o.GetPerConnection():
		return "perConnection"
	case a.GetCookie() != b.GetCookie() || !strings.EqualFold(a.GetHeader(), b.GetHeader()) || a.GetCaller() != b.GetCaller() || a.GetOpaque() != b.GetOpaque():
		return "affinity"
	}
	return ""
}
