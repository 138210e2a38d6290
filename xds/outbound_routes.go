package xds

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"unique"

	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"
)

// addOutboundRoutes adds the outbound route configuration: virtual hosts with the exact host names of the
// destinations, and a catch-all virtual host. The catch-all never forwards a call. It responds with a 403 that
// explains the missing grant, instead of Envoy's bare 404.
func (b *builder) addOutboundRoutes(services []*serviceCatalog) {
	own := b.encodeShared("outbound routes", b.keepExternalHosts, func(b *builder) proto.Message {
		rc := newOutboundRoutes("")
		rc.VirtualHosts = b.forwardTunnels(append(b.externalHosts(), b.noGrantHost()))
		return rc
	})
	if !b.sharesHosts(len(b.c.Destinations)) {
		names := strings.Join(fromServices(b, services, "names", b.c.routeSettings(), (*builder).interceptedHosts), "")
		metadata := encodeSharedFor(b, "agent metadata", names, func(c *Config, h *holes) string {
			b.keepEgress(c)
			b.keepDisplacingCalls(c)
			c.Interception.Served = b.c.Interception.Served
			return h.ofText(names)
		}, func(b *builder, names string) proto.Message { return b.agentMetadata(names) })
		b.addRoutes(OutboundHTTP, b.separateHostsOf(services, byName), own, metadata)
		return
	}
	list := fromCatalog(b, b.catalogs.destinations, OutboundHTTP, b.c.routeSettings(), func(b *builder) namedTable { return b.namedTable(services) })
	rc := b.agentMetadata("")
	var metadata []byte
	if list.names > 0 {
		metadata = b.openHostsMetadata(rc.Metadata, list.names)
	} else {
		metadata = b.encode(rc)
	}
	b.addRoutesWithTail(OutboundHTTP, append(slices.Clip(own), metadata), list.tail)
}

// agentMetadata returns a route configuration that has only the metadata of the OutboundHTTP routes.
func (b *builder) agentMetadata(hosts string) *routev3.RouteConfiguration {
	rc := &routev3.RouteConfiguration{Metadata: b.interceptionMetadata(hosts)}
	b.listOpenServices(rc)
	b.describeInstanceCA(rc)
	return rc
}

// namedTable is the end of the OutboundHTTP routes for a long list.
type namedTable struct {
	tail  *sharedTail
	names int // the length of the value of interceptHosts, with which the tail starts
}

// namedEntry holds the part of a namedTable that belongs to one service.
type namedEntry struct {
	names string
	hosts []*tableHost
}

func (b *builder) namedTable(services []*serviceCatalog) namedTable {
	entries := fromServices(b, services, "named hosts", b.c.routeSettings(), func(b *builder, ports []Destination) *namedEntry {
		e := &namedEntry{names: b.interceptedHosts(ports)}
		for _, h := range b.serviceHosts(ports) {
			host := b.newTableHost(h.plan())
			if numbers := h.numbers(); numbers != nil {
				host.numbered = &numberedHost{h, unique.Make(h.shape()), fmt.Sprint(numbers), len(fmt.Sprint(h.names, numbers))}
			}
			e.hosts = append(e.hosts, host)
		}
		return e
	})
	names, hosts := make([]string, len(entries)), make([]*tableHost, 0, 2*len(entries))
	size := 0
	for i, e := range entries {
		names[i], hosts, size = e.names, append(hosts, e.hosts...), size+len(e.names)
	}
	batchHosts(hosts)
	return namedTable{b.joinHosts(names, "", hosts), size}
}

// noGrantHost returns the virtual host that denies the requests that no other virtual host matches.
func (b *builder) noGrantHost() *routev3.VirtualHost {
	return &routev3.VirtualHost{Name: ReasonNoGrant, Domains: []string{"*"}, Routes: []*routev3.Route{b.noGrant()}}
}

// routeAction returns an action that forwards requests for the destination to the given cluster.
func (d *Destination) routeAction(cluster string) *routev3.RouteAction {
	action := &routev3.RouteAction{ClusterSpecifier: &routev3.RouteAction_Cluster{Cluster: cluster}}
	d.setTimeouts(action)
	for _, u := range d.Upgrades {
		action.UpgradeConfigs = append(action.UpgradeConfigs, &routev3.RouteAction_UpgradeConfig{UpgradeType: u})
	}
	return action
}

// The routes of OutboundHTTP select a service's port by the request's Host:
//
//	metrics.api.shop.mesh     the named port, whatever number follows
//	api.shop.mesh:9090        the port with that number, if the service declares it; likewise for short names and aliases
//	api.shop.mesh             the default port, which is the lowest HTTP port; likewise with any other number
//
// Envoy ignores the number when it chooses a virtual host, so the routes of the service's virtual host compare it.

const (
	// numberedLoop is like loopCluster, but passes tunnelPortKey on to the requests inside a tunnel.
	numberedLoop = "out/loop/port"
	// tunnelPortKey is the filter state key that holds the name of the port that a CONNECT request selected.
	tunnelPortKey = "zt.tunnel_port"

	// maxBatchText limits the length of the names and numbers in a batch, so that Envoy accepts its regular expressions.
	maxBatchText = maxExpression / 16
)

// namedHost describes the virtual host for some names of a service.
type namedHost struct {
	names     []string
	byDefault *Destination   // receives the requests whose number selects no port; nil denies them
	http, tcp []*Destination // the other ports that the workload may call
	ungranted []uint32

	// The batch is nil, or lists the hosts that share their routes although their numbers differ. It includes this host.
	batch []*namedHost
}

// hostsByName returns the virtual hosts for the names of one service.
func (b *builder) hostsByName(ports []Destination) (planned []plannedHost) {
	for _, h := range b.serviceHosts(ports) {
		planned = append(planned, h.plan())
	}
	return planned
}

// serviceHosts returns the virtual hosts for the destinations of one service.
func (b *builder) serviceHosts(destinations []Destination) (hosts []*namedHost) {
	service, plain := &namedHost{}, TunnelHost(destinations[0].Service)
	for i := range destinations {
		if d := &destinations[i]; !d.Protocol.IsHTTP() {
			service.tcp, plain = append(service.tcp, d), d.Host
		}
	}
	for i := range destinations {
		switch d := &destinations[i]; {
		case !d.Protocol.IsHTTP():
		case d.HasName(plain):
			service.byDefault, service.ungranted = d, d.Ungranted
		default:
			service.http, service.names = append(service.http, d), append(service.names, d.ServiceNames...)
			hosts = append(hosts, &namedHost{names: d.names(), byDefault: d})
		}
	}
	switch d := service.byDefault; {
	case d != nil:
		service.names = d.names()
		if i := slices.Index(service.names, d.Port+"."+plain); i >= 0 {
			hosts = append(hosts, &namedHost{names: []string{service.names[i]}, byDefault: d, tcp: service.tcp})
			service.names = slices.Delete(service.names, i, i+1)
		}
	case service.tcp != nil && (service.http != nil || b.host.InternalListeners):
		service.names = service.tcp[0].names()
	case service.names == nil:
		return hosts
	}
	return append(hosts, service)
}

// numbers returns the sets of port numbers that the routes compare: one for each TCP port, one for each HTTP port, and
// then the ungranted ports, if there are any.
func (h *namedHost) numbers() (sets [][]uint32) {
	for _, d := range slices.Concat(h.tcp, h.http) {
		sets = append(sets, []uint32{d.PortNumber})
	}
	if len(h.ungranted) > 0 {
		sets = append(sets, h.ungranted)
	}
	return sets
}

// shape returns what the routes depend on, apart from the numbers.
func (h *namedHost) shape() hostShape {
	kind := fmt.Sprint(len(h.tcp), len(h.ungranted) > 0)
	for _, d := range h.http {
		kind += fmt.Sprintf(" %#v", d.hostShape(d.Port))
	}
	if h.byDefault == nil {
		return hostShape{kind: kind}
	}
	return h.byDefault.hostShape(kind)
}

// numberedHost holds what batchHosts needs to know about a host whose routes compare port numbers.
type numberedHost struct {
	*namedHost
	family  unique.Handle[hostShape] // the result of shape
	numbers string
	size    int // counts against maxBatchText
}

// batchHosts limits the number of virtual hosts in a mesh where most services have port numbers of their own. The routes of
// a batch compare the name together with the number, which takes a small part of the memory of separate virtual hosts.
// The function replaces the members of batches with copies.
func batchHosts(hosts []*tableHost) {
	groups := map[unique.Handle[hostShape]][]**tableHost{}
	for i, h := range hosts {
		if h.numbered != nil {
			groups[h.numbered.family] = append(groups[h.numbered.family], &hosts[i])
		}
	}
	for _, group := range groups {
		distinct := map[string]bool{}
		for i := 0; i < len(group) && len(distinct) <= maxUnshared; i++ {
			distinct[(*group[i]).numbered.numbers] = true
		}
		for len(distinct) > maxUnshared && len(group) > 0 {
			group = startBatch(group)
		}
	}
}

// startBatch puts as many of the first hosts into a batch as fit, and returns the others. It skips a host that is too large.
func startBatch(hosts []**tableHost) (rest []**tableHost) {
	var members []*namedHost
	for size := 0; len(members) < len(hosts); {
		h := (*hosts[len(members)]).numbered
		if size += h.size; size > maxBatchText {
			break
		}
		members = append(members, h.namedHost)
	}
	if members == nil {
		return hosts[1:]
	}
	first := *members[0]
	first.batch = members
	planned := first.plan()
	shape := unique.Make(planned.shape)
	for _, h := range hosts[:len(members)] {
		*h = new(**h)
		(*h).shape, (*h).build = shape, planned.build // only the first member is built
	}
	return hosts[len(members):]
}

// hasNumber returns the matcher for the requests whose Host has a number from the given element of h.numbers.
func (h *namedHost) hasNumber(set int) *routev3.HeaderMatcher {
	own := h.numbers()[set]
	switch {
	case h.batch == nil && len(own) == 1:
		return authorityPort(own[0]) // needs less memory than a regular expression
	case h.batch == nil:
		return headerMatches(":authority", ".*:"+anyExpr(own, portText))
	}
	return headerMatches(":authority", "(?i)"+anyExpr(h.batch, func(member *namedHost) string {
		return anyExpr(member.names, regexp.QuoteMeta) + `\.?:` + anyExpr(member.numbers()[set], portText)
	}))
}

// anyExpr returns a regular expression that matches any of the values.
func anyExpr[T any](values []T, expression func(T) string) string {
	parts := make([]string, len(values))
	for i, v := range values {
		parts[i] = expression(v)
	}
	return "(?:" + strings.Join(parts, "|") + ")"
}

func (h *namedHost) plan() plannedHost {
	var clusters []string
	for _, d := range slices.Concat([]*Destination{h.byDefault}, h.tcp, h.http) {
		if d != nil {
			clusters = append(clusters, d.Cluster())
		}
	}
	shape := h.shape()
	if h.batch != nil {
		shape.kind += h.batch[0].names[0]
	} else {
		shape.kind += fmt.Sprint(h.numbers())
	}
	return plannedHost{shape, hostDomains(h.names...), clusters, func(b *builder) *routev3.VirtualHost {
		return &routev3.VirtualHost{Name: clusters[0], Routes: append(b.connectRoutes(h), b.requestRoutes(h)...), TypedPerFilterConfig: b.skipEgressFilters()}
	}}
}

// requestRoutes returns the routes for all requests other than CONNECT.
func (b *builder) requestRoutes(h *namedHost) (routes []*routev3.Route) {
	if len(h.ungranted) > 0 {
		routes = onlyIf([]*routev3.Route{b.recordedNoGrant()}, h.hasNumber(len(h.tcp)+len(h.http)))
	}
	if h.byDefault != nil || h.http != nil {
		for i := range h.tcp {
			r := respond("tcp-port", everyPath(), 400, "this is a TCP port; open a tunnel with CONNECT, or add the port to tcpCalls\n")
			routes = append(routes, onlyIf([]*routev3.Route{r}, h.hasNumber(i))...)
		}
	}
	var inTunnels []*routev3.Route // for requests whose Host lacks the number of their tunnel
	for i, d := range h.http {
		routes = append(routes, onlyIf(b.numberedRoutes(d), h.hasNumber(len(h.tcp)+i))...)
		if b.host.InternalListeners {
			all := b.numberedRoutes(d)
			if d.route() == nil {
				all = all[len(all)-1:]
			}
			port := &typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Exact{Exact: d.Port}}
			for _, r := range all {
				r.Match.FilterState = []*typematcherv3.FilterStateMatcher{{Key: tunnelPortKey, Matcher: &typematcherv3.FilterStateMatcher_StringMatch{StringMatch: port}}}
			}
			inTunnels = append(inTunnels, all...)
		}
	}
	routes = append(routes, inTunnels...)
	if d := h.byDefault; d != nil {
		return append(routes, b.callRoutes(d, d.routeAction(d.Cluster()))...)
	}
	return append(routes, b.recordedNoGrant())
}

// recordedNoGrant is noGrant for a virtual host that skips the egress filters. The decision log needs their result.
func (b *builder) recordedNoGrant() *routev3.Route {
	r := b.noGrant()
	b.enable(r, routeFilter)
	b.enable(r, EgressPolicy)
	return r
}

// numberedRoutes returns the routes to a port that a request selects by its number. If the mesh routes by name, the
// callee accepts only the port's own name as the Host.
func (b *builder) numberedRoutes(d *Destination) []*routev3.Route {
	if b.c.ByAddress {
		return b.callRoutes(d, d.routeAction(d.Cluster()))
	}
	action := d.actionWithHost(d.Cluster(), d.Host)
	action.AppendXForwardedHost = true
	return b.callRoutes(d, action)
}

// connectRoutes returns the routes for CONNECT requests. Clients that set http_proxy to this proxy send them to open
// tunnels for WebSockets, gRPC and TCP.
//
// A tunnel to an HTTP port loops back into this proxy, so requests inside the tunnel are authorized like any
// other call.
func (b *builder) connectRoutes(h *namedHost) (routes []*routev3.Route) {
	if !b.host.InternalListeners {
		return nil
	}
	for i, d := range h.tcp {
		routes = append(routes, b.halfClosable(tunnel(d.Cluster(), h.hasNumber(i))))
	}
	for i, d := range h.http {
		r := b.halfClosable(tunnel(numberedLoop, h.hasNumber(len(h.tcp)+i)))
		b.addRouteState([]*routev3.Route{r}, shared(filterStateValue(tunnelPortKey, d.Port)))
		routes = append(routes, r)
	}
	switch {
	case h.byDefault == nil: // the egress policy denies a CONNECT request that has no route
		return routes
	case len(h.ungranted) == 0:
		return append(routes, b.halfClosable(tunnel(loopCluster)))
	}
	granted := h.hasNumber(len(h.tcp) + len(h.http))
	granted.InvertMatch = true
	return append(routes, b.halfClosable(tunnel(loopCluster, granted)))
}

// addNumberedLoop adds numberedLoop if a route may need it, which is the case if an HTTP port is not a default port.
func (b *builder) addNumberedLoop(services []*serviceCatalog) {
	if slices.ContainsFunc(services, func(s *serviceCatalog) bool { return s.numbered }) {
		b.addShared(numberedLoop, nil, func(b *builder) { b.add(numberedLoop, b.internalCluster(numberedLoop, loopListener)) })
	}
}
