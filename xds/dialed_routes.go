package xds

import (
	"slices"
	"strconv"

	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
)

// targetHeader selects the virtual host of an intercepted request. It consists of the connection's target and
// the request's Host, as in "http/240.77.0.5||orders.shop.mesh". The proxy overwrites a client's header, and
// removes the header before it forwards the request.
const targetHeader = "x-ztmesh-target"

// targetPrefix returns the part of targetHeader that precedes the Host.
func targetPrefix(target string) string { return target + "||" }

// anyHost returns the domain that matches every request for a target. The domain includes only one of the two
// separators, because a wildcard must match at least one character, and the Host may be empty.
func anyHost(target string) string { return target + "|*" }

// namedHosts returns the domains that match the requests for a target that have one of the given hosts.
func namedHosts(target string, hosts ...string) []string {
	domains := hostDomains(hosts...)
	for i, d := range domains {
		domains[i] = targetPrefix(target) + d
	}
	return domains
}

// missingHost marks an HTTP/1.0 request that has no Host. The routes replace it with the service's name, which
// the listener cannot know.
const missingHost = "no-host.invalid"

// newTargetRoutes returns a route configuration whose virtual hosts match targetHeader.
func newTargetRoutes(name string) *routev3.RouteConfiguration {
	rc := newOutboundRoutes(name)
	rc.VhostHeader, rc.RequestHeadersToRemove = targetHeader, append(rc.RequestHeadersToRemove, targetHeader)
	return rc
}

// addRoutesByTarget adds the routes of dialedListener.
func (b *builder) addRoutesByTarget() {
	rc := newTargetRoutes(dialedRoutes)
	if !b.host.Pod {
		rc.VirtualHosts = b.externalHostsAtNobody()
	}
	rc.VirtualHosts = append(rc.VirtualHosts, b.noGrantHost())
	addRoutes(b, b.catalogs.destinations, len(b.c.Destinations), rc, (*builder).hostsByTarget)
}

// namesIfNeeded is like namedHosts for a target that also has the domain from anyHost. If the mesh routes by address, that
// domain leads to the same virtual host, so a long list omits the names.
func (b *builder) namesIfNeeded(length int, target string, hosts []string) []string {
	if b.c.ByAddress && b.sharesHosts(length) {
		return nil
	}
	return namedHosts(target, hosts...)
}

// hostsByTarget returns the virtual hosts for the instances and virtual addresses of all destinations.
//
// The routes to virtual addresses exist in both routing modes, because an open connection keeps its target when
// the mode changes.
func (b *builder) hostsByTarget() []plannedHost {
	count := len(b.c.Destinations)
	hosts := make([]plannedHost, 0, 2*count)
	add := func(d *Destination, cluster string, named, others []string) {
		named, others = append(named, b.namesIfNeeded(count, httpTarget+cluster, d.names())...), append(others, anyHost(httpTarget+cluster))
		toPeer := cluster == d.peerCluster()
		hosts = append(hosts, b.hostsTo(d, cluster, d.Host, named, others, strconv.FormatBool(toPeer), func(host *routev3.VirtualHost) {
			host.Name, host.TypedPerFilterConfig = cluster+"/"+host.Name, b.skipEgressFilters()
			b.setReconnect(host, toPeer)
		})...)
	}
	for i := range b.c.Destinations {
		if d := &b.c.Destinations[i]; d.Protocol.IsHTTP() && d.PeerTarget() != "" {
			add(d, d.peerCluster(), nil, nil)
		}
	}
	if !b.host.Pod { // pods use ClusterIPs instead of virtual addresses
		for _, h := range b.c.virtualHosts() {
			for _, d := range h.ports {
				if target := addressTarget(h.address); d == h.defaultPort() {
					add(d, d.Cluster(), b.namesIfNeeded(count, target, d.names()), []string{anyHost(target)})
				} else if d.Protocol.IsHTTP() {
					add(d, d.Cluster(), namedHosts(target, d.names()...), nil)
				}
			}
		}
	}
	return hosts
}

// externalHostsAtNobody returns the virtual hosts for intercepted calls to external services. These services have
// no virtual addresses, so the Host selects them at the one address that belongs to no service.
func (b *builder) externalHostsAtNobody() (out []*routev3.VirtualHost) {
	nobody := addressTarget(b.c.nobody())
	out = b.externalHosts()
	for _, host := range out {
		for i, domain := range host.Domains {
			host.Domains[i] = targetPrefix(nobody) + domain
		}
	}
	return out
}

// hostsTo returns virtual hosts that forward requests for a destination to a cluster. The named domains
// match the hosts that the callee always serves, and the other domains match the remaining requests. If the mesh
// routes by name, the callee would reject the remaining requests, so their Host is replaced with the given host.
//
// The finish function completes each virtual host. Calls with the same kind must complete them in the same way.
func (b *builder) hostsTo(d *Destination, cluster, host string, named, others []string, kind string, finish func(*routev3.VirtualHost)) []plannedHost {
	plan := func(name string, domains []string, routes func() []*routev3.Route) plannedHost {
		return plannedHost{d.hostShape(name + " " + kind), domains, []string{cluster}, func() *routev3.VirtualHost {
			out := &routev3.VirtualHost{Name: name, Routes: routes()}
			finish(out)
			return out
		}}
	}
	unchanged := func() []*routev3.Route { return b.destinationRoutes(d, d.routeAction(cluster)) }
	if b.c.ByAddress {
		return []plannedHost{plan("any", slices.Concat(named, others), func() []*routev3.Route {
			return append(b.missingHostRoutes(d, cluster, host), unchanged()...)
		})}
	}
	return []plannedHost{plan("known", named, unchanged), plan("other", others, func() []*routev3.Route {
		rewritten := d.actionWithHost(cluster, host)
		rewritten.AppendXForwardedHost = true
		return append(b.missingHostRoutes(d, cluster, host), b.destinationRoutes(d, rewritten)...)
	})}
}

// actionWithHost is like routeAction, but replaces the request's Host.
func (d *Destination) actionWithHost(cluster, host string) *routev3.RouteAction {
	action := d.routeAction(cluster)
	action.HostRewriteSpecifier = &routev3.RouteAction_HostRewriteLiteral{HostRewriteLiteral: host}
	return action
}

// missingHostRoutes returns the route that replaces missingHost with the given host.
func (b *builder) missingHostRoutes(d *Destination, cluster, host string) []*routev3.Route {
	if !b.host.Transparent {
		return nil
	}
	match := everyPath()
	match.Headers = []*routev3.HeaderMatcher{{Name: ":authority", HeaderMatchSpecifier: &routev3.HeaderMatcher_StringMatch{
		StringMatch: &typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Exact{Exact: missingHost}},
	}}}
	return []*routev3.Route{{Name: cluster, Match: match, Action: &routev3.Route_Route{Route: d.actionWithHost(cluster, host)}}}
}

// names returns all host names of the destination.
func (d *Destination) names() []string { return append([]string{d.Host}, d.Aliases...) }
