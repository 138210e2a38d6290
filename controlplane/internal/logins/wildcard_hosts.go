package logins

import (
	"slices"

	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/xds"
)

// Clients choose the hosts of a wildcard, so a gateway keeps its settings by the wildcard, and nothing grows with the number
// of such hosts.

// maxSessionHosts is the number of a session's hosts above which it lists the wildcards of further hosts instead.
const maxSessionHosts = 50

// regionOf returns the key of a host in the gateway's maps, or "" if the host has no login.
//
// A login ends with a redirect to its host, so whoever controls that host's DNS record can take the login. A wildcard therefore
// has logins only for the hosts that its certificate covers, although "*" matches anybody's domain.
func (g *gateway) regionOf(host string) string {
	name := hostpattern.Region(host, func(name string) bool { return g.names[name] })
	if hostpattern.Is(name) && (hostpattern.Is(host) || !g.view.Index.HasCertificateFor(g.ref, host)) {
		return ""
	}
	return name
}

// originOf returns the origin of a host, such as "https://wiki.corp.example", or "" if the host has no login.
func (g *gateway) originOf(host string) string {
	name := g.regionOf(host)
	if name != host && g.origins[name] != "" {
		return origin(xds.PublicHost{Host: host, PublicPort: g.sitePorts[name]})
	}
	return g.origins[name]
}

// addHost lists a token's host in a session, and reports whether the list has changed.
func (g *gateway) addHost(e *entry, host string) bool {
	if name := g.regionOf(host); hostpattern.Is(name) && len(e.Hosts) >= maxSessionHosts && !slices.Contains(e.Hosts, host) {
		host = name
	}
	if slices.Contains(e.Hosts, host) {
		return false
	}
	e.Hosts = append(e.Hosts, host)
	return true
}

// setNamespace records the namespace that now has a token's host.
func (g *gateway) setNamespace(t *Token) {
	region := g.regionOf(t.Host)
	t.namespace, t.wildcard = g.namespaces[region], g.scopes[region] == logintoken.ScopeWildcard
}

// accepts reports whether a token is still valid for its host, which may have moved to another namespace. It mirrors in_scope in
// xds/gateway_login_request_csrf.lua. Any other token needs a new login, because a renewal would let the former namespace use it.
func (g *gateway) accepts(t *Token) bool {
	region := g.regionOf(t.Host)
	switch scope := g.scopes[region]; {
	case scope == "" && !t.wildcard:
		return true
	case t.namespace == "":
		return scope == logintoken.ScopeCovered
	}
	return t.namespace == g.namespaces[region]
}

// hostNeed returns a page's need of a login at an API host. It mirrors listNeeds in package xds.
func (g *gateway) hostNeed(host string) string {
	return logintoken.HostNeed(host, g.namespaces[hostpattern.Region(host, func(name string) bool { return g.namespaces[name] != "" })])
}
