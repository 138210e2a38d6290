package xds

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
)

// A gateway's public listeners contain only ports and certificates. Everything that a namespace can change is in the
// routes (ingress_routes.go), so that no namespace can drain the connections of another. The filters (ingressFilters)
// are ECDS resources that do not depend on the routes. Each route enables the optional filters that it needs.

// publicPrefix starts the names of all resources for requests from outside the mesh.
const publicPrefix = "edge/"

// allAddressesSuffix ends the name of a public listener that binds to all addresses.
const allAddressesSuffix = "/all"

// PublicRoutes returns the name of the route configuration (RDS) of a gateway's public port.
func PublicRoutes(port uint32) string { return publicPrefix + strconv.FormatUint(uint64(port), 10) }

// IsPublicListener reports whether a listener or a filter chain accepts connections from outside the mesh.
func IsPublicListener(name string) bool { return strings.HasPrefix(name, publicPrefix) }

// RoutesOfPublicListener returns the name of the route configuration that a public listener uses.
func RoutesOfPublicListener(name string) string { return strings.TrimSuffix(name, allAddressesSuffix) }

// Ingress returns the requests that the proxies accept from outside the mesh, or nil if they accept none.
func (c *Config) Ingress() *GatewayIngress {
	if c.Gateway == nil {
		return nil
	}
	return c.Gateway.Ingress
}

// ingressParts returns the parts for a gateway's public ports. The common parameter holds the settings that all parts
// share.
func ingressParts(c *Config, common Config) []part {
	in := c.Ingress()
	if in == nil {
		return nil
	}
	with := func(base Config, in GatewayIngress) *Config {
		base.Gateway = &Gateway{Ingress: &in}
		return &base
	}
	filters := with(common, GatewayIngress{Login: in.Login, Certificates: in.Certificates})
	common.Providers, common.LoginKeys = nil, ""
	routes := with(common, *in)
	routes.Destinations = c.Destinations
	all := []part{
		{"public listeners", with(common, GatewayIngress{
			Ports: in.Ports, HTTPPort: in.HTTPPort, AllAddresses: in.AllAddresses, Certificates: in.Certificates, LoadBalancers: in.LoadBalancers,
		}), (*builder).publicListeners},
		{"public filters", filters, (*builder).ingressFilterResources},
		{"public routes", routes, (*builder).publicRouteResources},
	}
	for i := range c.Destinations {
		one := common
		one.Destinations = c.Destinations[i : i+1]
		all = append(all, part{"backend " + one.Destinations[0].Cluster(), &one, (*builder).backendCluster})
	}
	return all
}

// backendCluster builds the cluster through which a gateway reaches the only destination of a part.
func (b *builder) backendCluster() {
	d := &b.c.Destinations[0]
	b.add(d.Cluster(), b.entranceCluster(d))
}

// destination returns the destination of a cluster in a canonical configuration, or nil if no grant allows calling it.
func (c *Config) destination(cluster string) *Destination {
	i, ok := slices.BinarySearchFunc(c.Destinations, cluster, func(d Destination, name string) int {
		return strings.Compare(d.Cluster(), name)
	})
	if !ok {
		return nil
	}
	return &c.Destinations[i]
}

// canonical returns a copy of in with every list in canonical order. The receiver may be nil.
func (in *GatewayIngress) canonical() *GatewayIngress {
	if in == nil {
		return nil
	}
	out := *in
	out.Ports = sortedSetBy(in.Ports, func(a, b PublicPort) int { return cmp.Compare(a.Port, b.Port) })
	out.Certificates = slices.SortedFunc(slices.Values(in.Certificates), func(a, b PublicCertificate) int {
		return cmp.Or(cmp.Compare(a.Port, b.Port), strings.Compare(a.Name, b.Name))
	})
	for i := range out.Certificates {
		out.Certificates[i].Hosts = sortedSet(out.Certificates[i].Hosts)
	}
	out.Tunnels = sortedSetBy(in.Tunnels, func(a, b Tunnel) int {
		return cmp.Or(strings.Compare(a.Service, b.Service), strings.Compare(a.Port, b.Port))
	})
	out.Sites = slices.SortedFunc(slices.Values(in.Sites), func(a, b Site) int { return strings.Compare(a.Route, b.Route) })
	for i := range out.Sites {
		s := &out.Sites[i]
		s.Hosts = sortedSetBy(s.Hosts, func(a, b PublicHost) int { return strings.Compare(a.Host, b.Host) })
		s.Rules = slices.Clone(s.Rules)
		for j := range s.Rules {
			s.Rules[j] = s.Rules[j].canonical()
		}
		if s.CORS != nil {
			c := *s.CORS
			c.Origins, c.Methods, c.Headers, c.ExposeHeaders = sortedSet(c.Origins), sortedSet(c.Methods), sortedSet(c.Headers), sortedSet(c.ExposeHeaders)
			s.CORS = &c
		}
	}
	return &out
}

func (r SiteRule) canonical() SiteRule {
	match := Rule{Paths: r.Paths, Methods: r.Methods, Conditions: Conditions{Headers: r.Headers}}.canonical()
	r.Paths, r.Methods, r.Headers = match.Paths, match.Methods, match.Headers
	r.Backends = slices.SortedFunc(slices.Values(r.Backends), func(a, b Backend) int {
		return cmp.Or(strings.Compare(a.Service, b.Service), strings.Compare(a.Port, b.Port), cmp.Compare(a.Weight, b.Weight))
	})
	r.RequestHeaders.Remove, r.ResponseHeaders.Remove = sortedSet(r.RequestHeaders.Remove), sortedSet(r.ResponseHeaders.Remove)
	return r
}
