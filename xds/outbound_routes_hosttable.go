package xds

import (
	"bytes"
	"cmp"
	_ "embed" // outbound_routes_hosttable.lua
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"
	"unique"

	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	luaspecifierv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/router/cluster_specifiers/lua/v3"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// This file joins the virtual hosts of mesh destinations to route configurations. The hosts of each service are built and
// encoded once, whichever lists have the service.
//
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
	retriesByRule bool
	cookie        string
	routed        string // the ServiceRoute.Endpoints of a destination with a route, which shares its virtual hosts with no other
}

func (d *Destination) hostShape(kind string) hostShape {
	s := hostShape{kind: kind, protocol: d.Protocol, upgrades: strings.Join(d.Upgrades, " "), limits: d.Limits, perConnection: d.PerConnection}
	if s.retriesByRule = d.retriesByRule(); d.hashesName() {
		s.cookie = d.sessionCookie()
	}
	if r := d.route(); r != nil {
		s.routed = r.Endpoints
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
	build func(*builder) *routev3.VirtualHost
}

// separateHosts returns one virtual host for each planned host.
func (b *builder) separateHosts(hosts []plannedHost) (out []*routev3.VirtualHost) {
	for _, h := range hosts {
		host := h.build(b)
		host.Domains = h.domains
		out = append(out, host)
	}
	return out
}

// A hostKind selects some of the virtual hosts of a service.
type hostKind string

const (
	byName    hostKind = "hosts by name"    // for the routes of OutboundHTTP
	byPeer    hostKind = "hosts by peer"    // for the addresses of instances
	byVirtual hostKind = "hosts by address" // for the virtual address
)

// servicePorts is the input for the virtual hosts of one service.
type servicePorts struct {
	Ports  []Destination
	Target string // the addressTarget, or "" if the proxy uses no virtual address for the service
}

func (b *builder) servicePorts(ports []Destination, kind hostKind) servicePorts {
	if kind == byVirtual {
		for _, h := range b.c.virtualHostsOf(ports) {
			return servicePorts{ports, addressTarget(h.address)}
		}
	}
	return servicePorts{Ports: ports}
}

// standIn returns a copy of s that has holes for its names, which are related in the same way as the real names.
func (s servicePorts) standIn(h *holes) servicePorts {
	hosts := func(names []string) []string {
		names = slices.Clone(names)
		for i, name := range names {
			names[i] = h.ofLabels(name, ".")
		}
		return names
	}
	out := servicePorts{Ports: slices.Clone(s.Ports)}
	for i := range out.Ports {
		d := &out.Ports[i]
		h.unfit, d.Routes = h.unfit || d.hashesName() || d.route() != nil, nil
		d.Service, d.Port, d.Host = h.ofLabels(d.Service, "/"), h.ofLabels(d.Port, "."), h.ofLabels(d.Host, ".")
		d.Aliases, d.ServiceNames, d.IDs, d.Number = hosts(d.Aliases), hosts(d.ServiceNames), nil, 0
		if d.ID != "" {
			d.ID = "any"
		}
		if len(s.Ports) == 1 && d.Protocol.IsHTTP() && d.HasName(TunnelHost(d.Service)) { // no route compares the number
			d.PortNumber = 0
		}
	}
	out.Target = h.of(s.Target)
	return out
}

// planHosts returns one kind of a service's virtual hosts. The last parameter is the result of sharesHosts.
func (b *builder) planHosts(s servicePorts, kind hostKind, shares bool) []plannedHost {
	switch kind {
	case byName:
		return b.hostsByName(s.Ports)
	case byPeer:
		return b.hostsByPeer(s.Ports, shares)
	default:
		return b.hostsByVirtual(s, shares)
	}
}

// anonymousCaller is the workload's name in the virtual hosts that a service's catalog holds.
const anonymousCaller = "(any)/(caller)"

// separateHostsOf returns one kind of the services' virtual hosts, as the encoded fields of a route configuration.
func (b *builder) separateHostsOf(services []*serviceCatalog, kind hostKind) pieces {
	encode := func(b *builder, ports []Destination) []byte {
		input := b.servicePorts(ports, kind)
		return encodeSharedFor(b, string(kind), input, func(_ *Config, h *holes) servicePorts { return input.standIn(h) }, func(b *builder, s servicePorts) proto.Message {
			return &routev3.RouteConfiguration{VirtualHosts: b.separateHosts(b.planHosts(s, kind, false))}
		}).join()
	}
	settings := b.c.routeSettings()
	settings.Workload = anonymousCaller
	hosts := fromServices(b, services, string(kind), settings, encode)
	for i := range hosts {
		if bytes.Contains(hosts[i], []byte(anonymousCaller)) { // a denial names the caller
			hosts[i] = encode(b, services[i].ports)
		}
	}
	return hosts
}

// These are the numbers of fields in a RouteConfiguration and in a VirtualHost.
const nameField, virtualHostsField, domainsField = 1, 2, 2

// addRoutes adds a route configuration that consists of its name and the given fields.
func (b *builder) addRoutes(name string, fields ...pieces) {
	b.addCached(b.piecedResource(RouteType, name, slices.Concat(append([]pieces{{stringField(nameField, name)}}, fields...)...)))
}

// addRoutesWithTail is like addRoutes, but the virtual hosts of a long list follow the fields.
func (b *builder) addRoutesWithTail(name string, fields pieces, tail *sharedTail) {
	b.addCached(tailedResource(RouteType, name, append(pieces{stringField(nameField, name)}, fields...).join(), tail))
}

// A tableHost is a plannedHost in the form that joinHosts needs. It is immutable.
type tableHost struct {
	shape    unique.Handle[hostShape]
	domains  []byte // encoded
	clusters []string
	lines    []string // the line for each cluster, escaped for a string in Lua
	build    func(*builder) *routev3.VirtualHost
	numbered *numberedHost // may be nil
}

func (b *builder) newTableHost(h plannedHost) *tableHost {
	out := &tableHost{shape: unique.Make(h.shape), clusters: h.clusters, build: h.build}
	for _, domain := range h.domains {
		if strings.ContainsAny(domain, "\x00\r\n") || !utf8.ValidString(domain) { // the rule of VirtualHost.Validate
			b.errs = append(b.errs, fmt.Errorf("%s: %q is not a valid domain", h.clusters[0], domain))
		}
		out.domains = protowire.AppendString(protowire.AppendTag(out.domains, domainsField, protowire.BytesType), domain)
	}
	for _, cluster := range h.clusters {
		quoted := strconv.Quote(string(appendTableLine(nil, cluster, h.domains)))
		out.lines = append(out.lines, quoted[1:len(quoted)-1])
	}
	return out
}

// joinHosts returns the given start, followed by one virtual host for each shape and by the tables for those hosts. The
// header parameter is the VhostHeader of the route configuration.
func (b *builder) joinHosts(start []string, header string, hosts []*tableHost) *sharedTail {
	anonymous := b.with(new(*b.c))
	anonymous.c.Workload = "this workload" // appears in denials
	groups := groupByShape(hosts)
	var tables [][]string // for each position in plannedHost.clusters
	heads, rests := make([][]byte, len(groups)), make([][]byte, len(groups))
	size := 0
	for i, group := range groups {
		domains := 0
		for _, h := range group {
			domains += len(h.domains)
		}
		heads[i], rests[i] = anonymous.encodeGroup(group, domains)
		if size += len(heads[i]) + domains + len(rests[i]); len(group) == 1 {
			continue
		}
		for len(tables) < len(group[0].clusters) {
			tables = append(tables, make([]string, 0, len(group)))
		}
		for _, h := range group {
			for position, line := range h.lines {
				tables[position] = append(tables[position], line)
			}
		}
	}
	plugins, entries := make([]template, len(tables)), make([]string, len(tables))
	for i, lines := range tables {
		plugins[i], entries[i] = anonymous.tablePlugin(header, i), strings.Join(lines, "")
		size += int(plugins[i].measure(entries[i:], nil)[0])
	}
	for _, text := range start {
		size += len(text)
	}
	out := make([]byte, 0, size)
	for _, text := range start {
		out = append(out, text...)
	}
	for i, group := range groups {
		out = append(out, heads[i]...)
		for _, h := range group {
			out = append(out, h.domains...)
		}
		out = append(out, rests[i]...)
	}
	for i, plugin := range plugins {
		out = plugin.appendTo(out, entries[i:])
	}
	b.errs = append(b.errs, anonymous.errs...)
	return newSharedTail(out)
}

// groupByShape returns the hosts that have the same shape, in the order of each group's first host.
func groupByShape(hosts []*tableHost) (groups [][]*tableHost) {
	positions := map[unique.Handle[hostShape]]int{}
	for _, h := range hosts {
		i, ok := positions[h.shape]
		if !ok {
			i, positions[h.shape], groups = len(groups), len(groups), append(groups, nil)
		}
		groups[i] = append(groups[i], h)
	}
	return groups
}

// encodeGroup returns the field of a route configuration that holds the virtual host of a group. The encoded domains,
// which have the given size, belong between the two results.
func (b *builder) encodeGroup(group []*tableHost, domains int) (head, rest []byte) {
	host := group[0].build(b)
	if len(group) > 1 {
		useTables(host, group[0].clusters)
	}
	host.Domains = []string{"*"}
	head, rest = cutField(b.encode(host), domainsField)
	return openField(nil, virtualHostsField, head, domains+len(rest)), rest
}

func tableName(position int) string { return "table/" + strconv.Itoa(position) }

// useTables makes a virtual host look up the given clusters in the table for their position.
func useTables(host *routev3.VirtualHost, clusters []string) {
	host.Name = "like/" + host.Name
	for _, r := range host.Routes {
		action := r.GetRoute()
		position := slices.Index(clusters, action.GetCluster())
		if position < 0 {
			continue
		}
		r.Name, action.ClusterSpecifier = sharedRoute, &routev3.RouteAction_ClusterSpecifierPlugin{ClusterSpecifierPlugin: tableName(position)}
		if action.HostRewriteSpecifier != nil {
			action.HostRewriteSpecifier = &routev3.RouteAction_HostRewrite{HostRewrite: clusterHost}
		}
	}
}

// tablePlugin returns the field of a route configuration that holds the script for a table. The result has a hole for the
// table's lines, because the encoder would copy them once for each enclosing message.
func (b *builder) tablePlugin(header string, position int) template {
	script := fmt.Sprintf("header = %q\nentries = %q", cmp.Or(header, ":authority"), hole(0)) + hostTableScript
	rc := &routev3.RouteConfiguration{ClusterSpecifierPlugins: []*routev3.ClusterSpecifierPlugin{{
		Extension: b.filterConfig(tableName(position), &luaspecifierv3.LuaConfig{SourceCode: inlineText(script), DefaultCluster: noCluster}),
	}}}
	return parseMessage(b.encode(rc), rc.ProtoReflect().Descriptor(), 1)
}

// appendTableLine appends the line that has a cluster and its domains. The script needs no entry for a domain with a trailing dot, or for a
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
