package xds

import (
	_ "embed" // egress_links.lua
	"slices"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
)

// A server to which the proxy adds TLS responds with https:// links, which an application that calls http:// cannot
// follow. The caller's proxy therefore rewrites these links, even if the service has a gateway, because only that proxy
// sees the application's scheme and all ports of the host.
//
// The script is part of EgressPolicy, because a change to the listener would drain its connections.

// linksKey is the filter state key in which a route describes the request to linksScript.
const linksKey = "zt.links"

//go:embed egress_links.lua
var linksScript string

// needsPlainLinks reports whether the workload can reach the service's TLS ports only with http:// URLs.
func (e *Egress) needsPlainLinks() bool { return !e.Plaintext && !e.allowsConnections() }

// linkFilters returns the filter that rewrites links, if any service needs it.
func (b *builder) linkFilters() []*corev3.TypedExtensionConfig {
	if !slices.ContainsFunc(b.c.Egress, func(e Egress) bool { return e.needsPlainLinks() }) {
		return nil
	}
	return []*corev3.TypedExtensionConfig{b.filterConfig("links", luaFilter(linksScript))}
}

// rewriteLinks makes the routes of a virtual host rewrite the links to its own host. See externalHost for the entries.
//
// The service of the link's port decides, instead of the service that has responded. For example, the redirect from a
// server's plaintext port to its TLS port changes only if the proxy adds TLS on that port.
func (b *builder) rewriteLinks(routes []*routev3.Route, fallback hostEntry, matching []hostEntry) {
	if len(b.c.Forwarded()) > 0 {
		return
	}
	// An intercepted call to port 80 goes to any service that lists this port.
	portless := fallback.Port == 443 && !slices.ContainsFunc(slices.Concat(b.c.Egress, b.c.UngrantedEgress), func(e Egress) bool {
		return e.hasPort(defaultHTTPPort) && slices.ContainsFunc(matching, func(h hostEntry) bool { return slices.Contains(e.Hosts, h.host) })
	})
	ports, seen := "", map[uint32]bool{}
	for _, h := range matching {
		for _, port := range h.ports() {
			if !seen[port] && h.granted && h.needsPlainLinks() {
				if ports += " " + portText(port) + "="; port != 443 || !portless {
					ports += ":" + portText(port)
				}
			}
			seen[port] = true
		}
	}
	if ports != "" {
		forwarding := slices.DeleteFunc(slices.Clone(routes), func(r *routev3.Route) bool { return r.GetRoute() == nil })
		b.addRouteState(forwarding, filterStateValue(linksKey, "%REQ(:SCHEME)% %REQ(:AUTHORITY)%"+ports))
	}
}
