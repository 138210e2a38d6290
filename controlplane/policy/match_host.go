package policy

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
)

// anyHost is the host pattern that matches every Host header.
const anyHost = "*"

// hostPatterns returns the patterns of the Host headers that a port accepts. The first element is always one
// of the port's .mesh names.
func (ix *Index) hostPatterns(c *callee, port string) []string {
	if ix.acceptsAnyHost(c, port) {
		return append(c.acceptedHosts(port), anyHost)
	}
	return slices.Concat(c.acceptedHosts(port), c.workload.listed[port], ix.routedHosts(c, port))
}

func (ix *Index) acceptsAnyHost(c *callee, port string) bool {
	return c.external != nil || c.workload.listed[port] == nil && ix.RoutesByAddress()
}

// AcceptsHost reports whether a workload's port accepts a Host header. It does not know the names of
// Kubernetes Services, which ports also accept.
func (ix *Index) AcceptsHost(workload spec.Ref, port, authority string) bool {
	c, p := ix.port(workload, port)
	return p != nil && hasHost(ix.hostPatterns(c, port), authority)
}

// checkHost denies a request whose authority the port does not accept. An open stream keeps the host that its
// proxy has accepted.
func (e *evaluation) checkHost() *Decision {
	if e.request.TCP || e.request.isOpen() || hasHost(e.acceptedHosts, e.request.Authority) {
		return nil
	}
	hint := fmt.Sprintf("port %s of %s accepts the host %s, not %q", e.port.Name, e.target.ref, strings.Join(e.acceptedHosts, " or "), e.request.Authority)
	switch {
	case e.callee == nil:
		return deny(ReasonForm, hint)
	case e.index.RoutesByAddress():
		return deny(ReasonHost, hint+": "+listHostHint(e.request.Authority))
	case e.callee.workload.listed[e.port.Name] != nil:
		return deny(ReasonForm, hint+": "+listHostHint(e.request.Authority))
	}
	return deny(ReasonForm, hint+`: add the host to the port's hosts, or set "routing: address" in the Mesh to accept any host`)
}

// HostHints returns the hints for a request that a workload's proxy denied with ReasonHost.
func (ix *Index) HostHints(workload spec.Ref, port, authority string) []string {
	c, p := ix.port(workload, port)
	if p == nil {
		return []string{fmt.Sprintf("%s no longer has the port %s", workload, port)}
	}
	e := evaluation{index: ix, request: Request{Authority: authority}, callee: c, target: c.target, port: p, acceptedHosts: ix.hostPatterns(c, port)}
	if d := e.checkHost(); d != nil {
		return d.Hints
	}
	return []string{"the current spec accepts this host"}
}

// listHostHint returns the change to a port's hosts that would accept an authority.
func listHostHint(authority string) string {
	if isAddressHost(bareHost(authority)) {
		return fmt.Sprintf("add the address to the port's hosts, or add %q to accept every IP address", names.AnyAddress)
	}
	return "add the host to the port's hosts"
}

// splitAuthority splits an authority at the colon that starts its port.
func splitAuthority(authority string) (host, port string) {
	if i := strings.LastIndexByte(authority, ':'); i > strings.LastIndexByte(authority, ']') {
		return authority[:i], authority[i+1:]
	}
	return authority, ""
}

// bareHost returns an authority without its port and one trailing dot.
func bareHost(authority string) string {
	host, _ := splitAuthority(authority)
	return strings.TrimSuffix(host, ".")
}

// isAuthority reports whether s is a single host, with or without a port.
func isAuthority(s string) bool {
	host, port := splitAuthority(s)
	return (!strings.ContainsAny(host, ":,@") || names.IPv6Host(host)) && strings.Trim(port, "0123456789") == ""
}

// hasHost reports whether an authority matches one of the patterns, ignoring the port, a trailing dot, and
// letter case (RFC 3986, section 3.2.2).
func hasHost(patterns []string, authority string) bool {
	host := strings.ToLower(bareHost(authority))
	return slices.ContainsFunc(patterns, func(p string) bool {
		suffix, wild := hostpattern.Suffix(p), hostpattern.Is(p)
		switch {
		case p == anyHost:
			return true
		case p == names.AnyAddress:
			return isAddressHost(host)
		case wild:
			return len(host) > len(suffix) && strings.HasSuffix(host, suffix)
		}
		return p == host
	})
}

var ipv4Host = regexp.MustCompile(`^\d+\.\d+\.\d+\.\d+$`)

// isAddressHost reports whether a host has the form of an IP address.
func isAddressHost(host string) bool { return ipv4Host.MatchString(host) || names.IPv6Host(host) }

func isWildcardHost(pattern string) bool { return strings.HasPrefix(pattern, "*") }

// sampleHosts returns sample authorities for evaluating clauses: each host that the clauses name, and for each
// wildcard, a host that no narrower pattern matches.
func sampleHosts(clauses []Clause) []string {
	patterns := valuesOf(clauses)
	var exact, wild []string
	for _, p := range patterns {
		if !isWildcardHost(p) {
			exact = append(exact, p)
			continue
		}
		format := "other%d" + p[1:]
		switch p {
		case anyHost:
			format = "other%d"
		case names.AnyAddress:
			format = "192.0.2.%d"
		}
		for n := 1; ; n++ {
			if host := fmt.Sprintf(format, n); !slices.Contains(patterns, host) {
				wild = append(wild, host)
				break
			}
		}
	}
	return append(exact, wild...)
}

// hostsOnlyIn returns the requests whose host matches one of the patterns in b but none in a. The result is
// nil if a obviously covers b.
func hostsOnlyIn(b, a []string) Match {
	hosts := slices.DeleteFunc(slices.Clone(b), func(h string) bool {
		return slices.Contains(a, h) || slices.Contains(a, anyHost) || !isWildcardHost(h) && hasHost(a, h)
	})
	switch {
	case len(hosts) == 0:
		return nil
	case slices.ContainsFunc(hosts, isWildcardHost):
		return Match{stringClause(FieldHost, a...).negated()}
	}
	return Match{stringClause(FieldHost, hosts...)}
}
