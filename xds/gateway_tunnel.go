package xds

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// The headers of a CONNECT request to a gateway and of its response.
const (
	// TunnelPortHeader selects a port by name. It applies only if the port in the request's authority is 0. The name
	// lacks the prefix x-ztmesh-, because a gateway removes such headers from its clients' requests.
	TunnelPortHeader = "ztmesh-port"
	// TunnelInstanceHeader selects one instance of a service, or one host of an external service.
	TunnelInstanceHeader = "ztmesh-instance"
	// TunnelSelectedHeader repeats TunnelInstanceHeader in the response of a gateway that has honored it. Earlier releases
	// ignore the selection, so a client must close a tunnel whose response lacks this header.
	TunnelSelectedHeader = "x-ztmesh-instance"
	// TunnelErrorHeader explains a 404 response.
	TunnelErrorHeader = "x-ztmesh-tunnel-error"
	// TunnelPortsHeader lists the ports that a client can select, as in "admin=9000,pg=5432".
	TunnelPortsHeader = "x-ztmesh-ports"
)

// The values of TunnelErrorHeader.
const (
	TunnelUnknownService  = "unknown-service" // no grant names the gateway for a TCP port of the service
	TunnelUnknownPort     = "unknown-port"
	TunnelSeveralPorts    = "several-ports" // the request must select a port
	TunnelUnknownInstance = "unknown-instance"
	TunnelSeveralHosts    = "several-hosts" // the request must select a host of an external service
)

// tunnelHosts returns the virtual hosts for a gateway's CONNECT requests. It calls protect for each route that forwards
// a tunnel, so that the caller can add the settings that verify the user. Only a user learns which services and ports exist,
// unless all ports of the service are open to anyone or rejectOnlyUsers makes an exception.
func (b *builder) tunnelHosts(tunnels []Tunnel, protect func(r *routev3.Route, anonymous bool)) []*routev3.VirtualHost {
	anonymous := make(map[string]bool, len(tunnels)) // by cluster
	for _, t := range tunnels {
		anonymous[ClusterName(t.Service, t.Port)] = t.Anonymous
	}
	ports := map[string][]*Destination{} // by service
	for i := range b.c.Destinations {
		d := &b.c.Destinations[i]
		if _, listed := anonymous[d.Cluster()]; listed && d.Protocol == TCP {
			ports[d.Service] = append(ports[d.Service], d)
		}
	}
	var hosts []*routev3.VirtualHost
	for _, service := range slices.Sorted(maps.Keys(ports)) {
		routes := tunnelRoutes(ports[service], func(r *routev3.Route) { protect(r, anonymous[r.GetRoute().GetCluster()]) })
		routes = b.selectInstances(routes)
		if slices.ContainsFunc(ports[service], func(d *Destination) bool { return !anonymous[d.Cluster()] }) {
			b.rejectOnlyUsers(routes...)
		}
		hosts = append(hosts, &routev3.VirtualHost{Name: "tunnel/" + service, Domains: hostDomains(TunnelHost(service)), Routes: routes})
	}
	return append(hosts, &routev3.VirtualHost{
		Name:    "tunnel/unknown",
		Domains: hostDomains("*" + meshSuffix),
		Routes:  b.rejectOnlyUsers(rejectTunnel(TunnelUnknownService, "", connectMatch())),
	})
}

// rejectOnlyUsers makes the results of rejectTunnel among the routes answer a request without a user with 401, as an existing
// tunnel does. Agents of release 624cc9fd keep the public list of ports, because their logins cannot select a port by name
// without it.
//
// RevealPortNames keeps the list public for the ztctl of that release. That client requests the list without any credential,
// even if it is logged in, and never sends the name that it looks for. The gateway can therefore neither tell it from an
// anonymous client nor resolve the name later.
func (b *builder) rejectOnlyUsers(routes ...*routev3.Route) []*routev3.Route {
	for _, r := range routes {
		if r.GetDirectResponse() != nil && b.leasesResponses() && !b.c.Ingress().RevealPortNames {
			b.enable(r, usersFilter)
		}
	}
	return routes
}

// tunnelRoutes returns the routes that select one of a service's ports by number, by name, or because it is the only one.
func tunnelRoutes(ports []*Destination, protect func(*routev3.Route)) []*routev3.Route {
	var routes []*routev3.Route
	forward := func(d *Destination, headers ...*routev3.HeaderMatcher) {
		r := tunnelRoute(d, headers...)
		protect(r)
		routes = append(routes, r)
	}
	var listed []string
	for _, d := range ports {
		forward(d, authorityPort(d.PortNumber))
		forward(d, authorityPort(0), headerMatches(TunnelPortHeader, d.Port)) // a DNS label matches only itself
		listed = append(listed, fmt.Sprintf("%s=%d", d.Port, d.PortNumber))
	}
	choices, unnamed := strings.Join(listed, ","), headerPresent(TunnelPortHeader, false)
	if len(ports) == 1 {
		forward(ports[0], authorityPort(0), unnamed)
	} else {
		routes = append(routes, rejectTunnel(TunnelSeveralPorts, choices, connectMatch(authorityPort(0), unnamed)))
	}
	return append(routes, rejectTunnel(TunnelUnknownPort, choices, connectMatch()))
}

// tunnelRoute returns a route that forwards the CONNECT requests with the given headers to a destination.
func tunnelRoute(d *Destination, headers ...*routev3.HeaderMatcher) *routev3.Route {
	return &routev3.Route{Name: d.Cluster(), Match: connectMatch(headers...), Action: &routev3.Route_Route{Route: &routev3.RouteAction{
		ClusterSpecifier:  &routev3.RouteAction_Cluster{Cluster: d.Cluster()},
		UpgradeConfigs:    []*routev3.RouteAction_UpgradeConfig{{UpgradeType: "CONNECT"}},
		Timeout:           durationpb.New(0),
		IdleTimeout:       durationpb.New(d.IdleTimeout),
		MaxStreamDuration: &routev3.RouteAction_MaxStreamDuration{MaxStreamDuration: durationpb.New(0)},
	}}}
}

// rejectTunnel returns a route that responds with 404 and an explanation. Such a route cannot enable CONNECT, so the
// connection manager must do so.
func rejectTunnel(problem, ports string, match *routev3.RouteMatch) *routev3.Route {
	headers := []*corev3.HeaderValueOption{setHeader(TunnelErrorHeader, problem)}
	if ports != "" {
		headers = append(headers, setHeader(TunnelPortsHeader, ports))
	}
	return &routev3.Route{
		Name: problem, Match: match, ResponseHeadersToAdd: headers,
		Action: &routev3.Route_DirectResponse{DirectResponse: &routev3.DirectResponseAction{Status: 404}},
	}
}

// carryTunnels converts the cluster of a TCP destination to one that forwards CONNECT requests. Its health checks use
// the same protocol, because a gateway cannot connect to the callee's other filter chains.
func (b *builder) carryTunnels(c *clusterv3.Cluster, d *Destination) {
	tls := b.clientContext(d)
	tls.CommonTlsContext.AlpnProtocols = []string{tunnelProtocol}
	c.TransportSocket, c.TransportSocketMatches = b.tlsSocket(tls), nil
	c.PerConnectionBufferLimitBytes = wrapperspb.UInt32(bufferLimit)
	for _, check := range c.HealthChecks {
		check.TransportSocketMatchCriteria = nil
		check.GetHttpHealthCheck().CodecClientType = typev3.CodecClientType_HTTP1
	}
	c.TypedExtensionProtocolOptions = b.httpOptions(http1(), b.retryUnsent, b.postTunnels)
}
