package xds

import (
	"cmp"
	_ "embed" // outbound_routes_hosttable.lua
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	luaspecifierv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/router/cluster_specifiers/lua/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
)

// addOutboundRoutes adds the outbound route configuration: virtual hosts with the exact host names of the
// destinations, and a catch-all virtual host. The catch-all never forwards a call. It responds with a 403 that
// explains the missing grant, instead of Envoy's bare 404.
func (b *builder) addOutboundRoutes() {
	rc := newOutboundRoutes(OutboundHTTP)
	rc.VirtualHosts = b.forwardTunnels(append(b.externalHosts(), b.noGrantHost()))
	if !b.sharesHosts(len(b.c.Destinations)) {
		rc.VirtualHosts, rc.Metadata = append(separateHosts(b.hostsByName()), rc.VirtualHosts...), b.interceptionMetadata(b.interceptedHosts())
		b.listOpenServices(rc)
		b.describeInstanceCA(rc)
		b.add(OutboundHTTP, rc)
		return
	}
	type listed struct {
		tail  sharedTail
		names int // the length of the value of interceptHosts, with which the tail starts
	}
	l := fromCatalog(b, b.catalogs.destinations, OutboundHTTP, b.c.routeSettings(), func(b *builder) listed {
		names := []byte(b.interceptedHosts())
		return listed{newSharedTail(slices.Concat(names, b.encodeHosts("", (*builder).hostsByName))), len(names)}
	})
	rc.Metadata = b.interceptionMetadata("")
	b.listOpenServices(rc)
	b.describeInstanceCA(rc)
	var metadata []byte
	if l.names > 0 {
		metadata, rc.Metadata = b.openHostsMetadata(rc.Metadata, l.names), nil
	}
	b.addWithTail(RouteType, OutboundHTTP, slices.Concat(b.encode(rc), metadata), l.tail)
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

// hostsByName returns the virtual hosts for the names of all destinations.
func (b *builder) hostsByName() []plannedHost {
	var hosts []*namedHost
	for rest := b.c.Destinations; len(rest) > 0; {
		n := 1
		for n < len(rest) && rest[n].Service == rest[0].Service {
			n++
		}
		hosts, rest = append(hosts, b.serviceHosts(rest[:n])...), rest[n:]
	}
	if b.sharesHosts(len(b.c.Destinations)) {
		batchHosts(hosts)
	}
	planned := make([]plannedHost, len(hosts))
	for i, h := range hosts {
		planned[i] = b.planHost(h)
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

// batchHosts limits the number of virtual hosts in a mesh where most services have port numbers of their own. The routes of
// a batch compare the name together with the number, which takes a small part of the memory of separate virtual hosts.
func batchHosts(hosts []*namedHost) {
	groups := map[hostShape][]*namedHost{}
	for _, h := range hosts {
		if h.numbers() != nil {
			shape := h.shape()
			groups[shape] = append(groups[shape], h)
		}
	}
	for _, group := range groups {
		distinct := map[string]bool{}
		for _, h := range group {
			distinct[fmt.Sprint(h.numbers())] = true
		}
		for len(distinct) > maxUnshared && len(group) > 0 {
			group = startBatch(group)
		}
	}
}

// startBatch puts as many of the first hosts into a batch as fit, and returns the others. It skips a host that is too large.
func startBatch(hosts []*namedHost) (rest []*namedHost) {
	n := 0
	for size := 0; n < len(hosts); n++ {
		if size += len(fmt.Sprint(hosts[n].names, hosts[n].numbers())); size > maxBatchText {
			break
		}
	}
	for _, h := range hosts[:n] {
		h.batch = hosts[:n]
	}
	return hosts[max(n, 1):]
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

func (b *builder) planHost(h *namedHost) plannedHost {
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
	return plannedHost{shape, hostDomains(h.names...), clusters, func() *routev3.VirtualHost {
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
			r, port := all[len(all)-1], &typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Exact{Exact: d.Port}}
			r.Match.FilterState = []*typematcherv3.FilterStateMatcher{{Key: tunnelPortKey, Matcher: &typematcherv3.FilterStateMatcher_StringMatch{StringMatch: port}}}
			inTunnels = append(inTunnels, r)
		}
	}
	routes = append(routes, inTunnels...)
	if d := h.byDefault; d != nil {
		return append(routes, b.destinationRoutes(d, d.routeAction(d.Cluster()))...)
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
		return b.destinationRoutes(d, d.routeAction(d.Cluster()))
	}
	action := d.actionWithHost(d.Cluster(), d.Host)
	action.AppendXForwardedHost = true
	return b.destinationRoutes(d, action)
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
		routes = append(routes, tunnel(d.Cluster(), h.hasNumber(i)))
	}
	for i, d := range h.http {
		r := tunnel(numberedLoop, h.hasNumber(len(h.tcp)+i))
		b.addRouteState([]*routev3.Route{r}, shared(filterStateValue(tunnelPortKey, d.Port)))
		routes = append(routes, r)
	}
	switch {
	case h.byDefault == nil: // the egress policy denies a CONNECT request that has no route
		return routes
	case len(h.ungranted) == 0:
		return append(routes, tunnel(loopCluster))
	}
	granted := h.hasNumber(len(h.tcp) + len(h.http))
	granted.InvertMatch = true
	return append(routes, tunnel(loopCluster, granted))
}

// addNumberedLoop adds numberedLoop if a route may need it, which is the case if an HTTP port is not a default port.
func (b *builder) addNumberedLoop() {
	if slices.ContainsFunc(b.c.Destinations, func(d Destination) bool { return d.Protocol.IsHTTP() && !d.HasName(TunnelHost(d.Service)) }) {
		b.add(numberedLoop, b.internalCluster(numberedLoop, loopListener))
	}
}

// Under a wide grant, most destinations have the same routes apart from their cluster. If such a proxy loads ports on
// demand, these destinations share one virtual host, and a script finds the cluster in a table with one line for each.
// Envoy still matches the domains itself, so a call without a grant never reaches the script.
//
// Loading virtual hosts on demand (VHDS) is not an alternative. Envoy chooses a request's filters and upgrades before it
// asks for the virtual host, and it asks by Host, which does not identify the destination of an intercepted request.

//go:embed outbound_routes_hosttable.lua
var hostTableScript string

// sharedRoute is the name of the routes in a shared virtual host. The egress policy recognizes mesh routes by this prefix.
const sharedRoute = "svc/"

// hostShape holds everything that a virtual host depends on, except for its domains, its clusters and the Host that it sets.
type hostShape struct {
	kind          string // distinguishes the virtual hosts that one destination can have
	protocol      Protocol
	upgrades      string
	limits        Limits
	perConnection bool
	cookie        string
}

func (d *Destination) hostShape(kind string) hostShape {
	s := hostShape{kind: kind, protocol: d.Protocol, upgrades: strings.Join(d.Upgrades, " "), limits: d.Limits, perConnection: d.PerConnection}
	if d.Affinity.Cookie != "" && !d.Affinity.Opaque {
		s.cookie = d.sessionCookie()
	}
	return s
}

// plannedHost describes a virtual host that leads to mesh destinations.
type plannedHost struct {
	shape    hostShape
	domains  []string // results of hostDomains, namedHosts and anyHost
	clusters []string // the destinations' clusters; hosts with the same shape list them in corresponding order
	// The build function returns the virtual host without its domains. If a route sets the Host, the route's cluster
	// must have that name in its metadata (see markOnDemand), or no other host may have the same shape.
	build func() *routev3.VirtualHost
}

func (h *plannedHost) virtualHost() *routev3.VirtualHost {
	out := h.build()
	out.Domains = h.domains
	return out
}

// separateHosts returns one virtual host for each planned host.
func separateHosts(hosts []plannedHost) (out []*routev3.VirtualHost) {
	for i := range hosts {
		out = append(out, hosts[i].virtualHost())
	}
	return out
}

// addSharedHosts adds one virtual host for each shape. The header parameter is the VhostHeader of the route configuration.
func (b *builder) addSharedHosts(rc *routev3.RouteConfiguration, header string, hosts []plannedHost) {
	groups := map[hostShape][]*plannedHost{}
	for i := range hosts {
		groups[hosts[i].shape] = append(groups[hosts[i].shape], &hosts[i])
	}
	var tables clusterTables
	for i := range hosts {
		switch h, group := &hosts[i], groups[hosts[i].shape]; {
		case len(group) < 2:
			rc.VirtualHosts = append(rc.VirtualHosts, h.virtualHost())
		case h == group[0]:
			rc.VirtualHosts = append(rc.VirtualHosts, tables.share(group))
		}
	}
	for i, entries := range tables {
		script := fmt.Sprintf("header = %q\nentries = %q", cmp.Or(header, ":authority"), entries) + hostTableScript
		rc.ClusterSpecifierPlugins = append(rc.ClusterSpecifierPlugins, &routev3.ClusterSpecifierPlugin{
			Extension: b.filterConfig(tableName(i), &luaspecifierv3.LuaConfig{
				SourceCode:     &corev3.DataSource{Specifier: &corev3.DataSource_InlineString{InlineString: script}},
				DefaultCluster: noCluster,
			}),
		})
	}
}

// clusterTables has one table for each position in plannedHost.clusters. Each line has a cluster and its domains.
type clusterTables [][]byte

func tableName(position int) string { return "table/" + strconv.Itoa(position) }

// share returns one virtual host for a group with the same shape, and adds the group's clusters to the tables.
func (t *clusterTables) share(group []*plannedHost) *routev3.VirtualHost {
	out := group[0].build()
	out.Name = "like/" + out.Name
	for _, r := range out.Routes {
		action := r.GetRoute()
		position := slices.Index(group[0].clusters, action.GetCluster())
		if position < 0 {
			continue
		}
		r.Name, action.ClusterSpecifier = sharedRoute, &routev3.RouteAction_ClusterSpecifierPlugin{ClusterSpecifierPlugin: tableName(position)}
		if action.HostRewriteSpecifier != nil {
			action.HostRewriteSpecifier = &routev3.RouteAction_HostRewrite{HostRewrite: clusterHost}
		}
	}
	for len(*t) < len(group[0].clusters) {
		*t = append(*t, nil)
	}
	for _, h := range group {
		out.Domains = append(out.Domains, h.domains...)
		for i, cluster := range h.clusters {
			(*t)[i] = appendTableLine((*t)[i], cluster, h.domains)
		}
	}
	return out
}

// appendTableLine appends the line of a cluster. The script needs no entry for a domain with a trailing dot, or for a
// target that names the cluster.
func appendTableLine(table []byte, cluster string, domains []string) []byte {
	line := append(table, cluster...)
	for _, domain := range domains {
		target, _, _ := strings.Cut(domain, "|")
		if _, named, _ := strings.Cut(target, "/"); named != cluster && !strings.HasSuffix(domain, ".") {
			line = append(append(line, ' '), strings.ToLower(domain)...)
		}
	}
	if len(line) == len(table)+len(cluster) {
		return table
	}
	return append(line, '\n')
}

// encodeHosts returns the encoded virtual hosts and tables for a route configuration that matches the given header.
func (b *builder) encodeHosts(header string, plan func(*builder) []plannedHost) []byte {
	anonymous := &builder{c: new(*b.c), host: b.host, cache: b.cache}
	anonymous.c.Workload = "this workload" // appears in denials
	rc := &routev3.RouteConfiguration{}
	anonymous.addSharedHosts(rc, header, plan(anonymous))
	b.errs = append(b.errs, anonymous.errs...)
	return b.encode(rc)
}

// addRoutes adds a route configuration, together with the planned virtual hosts for a list with the given length.
func addRoutes[L any](b *builder, k *catalog[L], length int, rc *routev3.RouteConfiguration, plan func(*builder) []plannedHost) {
	if !b.sharesHosts(length) {
		rc.VirtualHosts = append(separateHosts(plan(b)), rc.VirtualHosts...)
		b.add(rc.Name, rc)
		return
	}
	b.addWithTail(RouteType, rc.Name, b.encode(rc), fromCatalog(b, k, "routes "+rc.Name, b.c.routeSettings(), func(b *builder) sharedTail {
		return newSharedTail(b.encodeHosts(rc.VhostHeader, plan))
	}))
}
