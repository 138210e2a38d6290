package xds

import (
	"cmp"
	_ "embed" // hosttable.lua
	"fmt"
	"slices"
	"strconv"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	luaspecifierv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/router/cluster_specifiers/lua/v3"
)

// Under a wide grant, most destinations have the same routes apart from their cluster. If such a proxy loads ports on
// demand, these destinations share one virtual host, and a script finds the cluster in a table with one line for each.
// Envoy still matches the domains itself, so a call without a grant never reaches the script.
//
// Loading virtual hosts on demand (VHDS) is not an alternative. Envoy chooses a request's filters and upgrades before it
// asks for the virtual host, and it asks by Host, which does not identify the destination of an intercepted request.

//go:embed hosttable.lua
var hostTableScript string

// maxUnshared is the largest number of destinations for which a proxy has separate virtual hosts. They are cheaper for
// each request, because they need no script.
const maxUnshared = 50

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
