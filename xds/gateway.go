package xds

import (
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/identity/names"
)

// GatewayRoute describes how a caller reaches an egress gateway.
type GatewayRoute struct {
	Name string `yaml:"name"` // "edge/out"
	ID   string `yaml:"id"`   // the gateway's exact SPIFFE ID
	// Problem explains why the service cannot use the gateway. If it is not empty, all calls are denied.
	Problem string `yaml:"problem,omitempty"`
}

// Gateway is the configuration that only the proxies of an EdgeGateway have. Each field is one role of the gateway.
type Gateway struct {
	Egress  *GatewayEgress  `yaml:"egress,omitempty"`
	Ingress *GatewayIngress `yaml:"ingress,omitempty"`
}

// GatewayEgress describes the calls that leave the mesh through a gateway. The services are not in Config.Egress, so
// that a process on the gateway's host cannot call them.
type GatewayEgress struct {
	Port     uint32             `yaml:"port"` // the port on which the gateway accepts calls from the mesh
	Services []ForwardedService `yaml:"services,omitempty"`
}

// ForwardedService is an external service whose calls a gateway forwards. Its rules and Blocks apply to all callers.
type ForwardedService struct {
	Egress `yaml:",inline"`
	// RequestGate and TunnelGate list the identities that may connect in order to send requests, and in order to open
	// connections that the gateway cannot inspect.
	RequestGate []GateEntry `yaml:"requestGate,omitempty"`
	TunnelGate  []GateEntry `yaml:"tunnelGate,omitempty"`
	// TunnelRules name the grants behind TunnelGate. Only their callers are set.
	TunnelRules []Rule `yaml:"tunnelRules,omitempty"`
	// Excluded lists the services whose hosts, addresses and ports do not belong to this service, although one of its
	// wildcards or ranges matches them. The most specific entry wins. A TCP service excludes only connections.
	Excluded []Egress `yaml:"excluded,omitempty"`
}

// Each connection to an egress gateway belongs to one service, which the caller names in the SNI:
//
//	requests.pay.shop                 HTTP/2 requests for the service shop/pay
//	tunnel.db.shop.5432.db.example    one TCP connection to db.example:5432
//	health.db.shop                    the health checks of the cluster that carries those connections
//
// The gateway treats a service's requests and its tunnels as two ports, "shop/pay" and "shop/pay/tunnel", each with its
// own gate. A caller that loses one grant therefore loses the connections of that service and no others.
//
// Tunnels do not use CONNECT, because Envoy drops the data that a slow client has not read when the server of an HTTP/2
// tunnel closes its side.
const (
	requestsName = "requests"
	tunnelName   = "tunnel"
	healthName   = "health"

	tunnelPortSuffix = "/tunnel"
	gatewayMark      = "@" // precedes a gateway in the name of a cluster

	// gatewayNameExpr matches the start of those names.
	gatewayNameExpr = "^(" + requestsName + "|" + tunnelName + "|" + healthName + ")[.][a-z0-9-]+[.][a-z0-9-]+([.]|$)"
)

// gatewayServerName returns the start of the SNI for one kind of connection to a service.
func gatewayServerName(kind, service string) string {
	namespace, name, _ := strings.Cut(service, "/")
	return kind + "." + name + "." + namespace
}

// GatewayPortOf returns the port of an egress gateway that an SNI selects, or "" if it selects none.
func GatewayPortOf(sni string) string {
	labels := strings.SplitN(strings.TrimPrefix(sni, countingCaller), ".", 4)
	if len(labels) < 3 || !names.Label(labels[1]) || !names.Label(labels[2]) {
		return ""
	}
	switch service := labels[2] + "/" + labels[1]; labels[0] {
	case requestsName:
		return service
	case tunnelName, healthName:
		return service + tunnelPortSuffix
	}
	return ""
}

// GatewayServerName returns an SNI for which GatewayPortOf returns the given port, or "" if no gateway has such a port.
func GatewayServerName(port string) string {
	switch strings.Count(port, "/") {
	case 1:
		return gatewayServerName(requestsName, port)
	case 2:
		return gatewayServerName(tunnelName, strings.TrimSuffix(port, tunnelPortSuffix))
	}
	return ""
}

// GatewayCluster returns the name of the cluster (CDS) and endpoints (EDS) with which a caller reaches the gateway of an
// external service. For example, the requests for "shop/pay" through "edge/out" use "ext/shop/pay/@out.edge".
func GatewayCluster(service, gateway string, tunnels bool) string {
	namespace, name, _ := strings.Cut(gateway, "/")
	if tunnels {
		namespace += rawSuffix
	}
	return ExternalCluster(service, gatewayMark+name+"."+namespace)
}

// Forwarded returns the external services whose calls the proxies forward as an egress gateway.
func (c *Config) Forwarded() []ForwardedService {
	if c.Gateway == nil || c.Gateway.Egress == nil {
		return nil
	}
	return c.Gateway.Egress.Services
}

// canonical returns a copy of g with every list in canonical order. The receiver may be nil.
func (g *Gateway) canonical() *Gateway {
	if g == nil {
		return nil
	}
	out := &Gateway{Ingress: g.Ingress.canonical()}
	if g.Egress == nil {
		return out
	}
	services := slices.SortedFunc(slices.Values(g.Egress.Services), func(a, b ForwardedService) int { return strings.Compare(a.Service, b.Service) })
	for i := range services {
		s := &services[i]
		s.Egress, s.TunnelRules = (&Config{Egress: []Egress{s.Egress}}).canonical().Egress[0], canonicalRules(s.TunnelRules)
		s.Excluded = canonicalEgress(s.Excluded)
		s.TunnelGate = sortedSetBy(s.TunnelGate, func(a, b GateEntry) int { return strings.Compare(a.ID, b.ID) })
	}
	out.Egress = &GatewayEgress{Port: g.Egress.Port, Services: services}
	return out
}

// gatewayParts returns the parts of a gateway's configuration. The common parameter holds the settings that all parts
// share. The listeners do not depend on the services, so that no namespace can drain the connections of another.
func gatewayParts(g *Gateway, common Config) []part {
	if g == nil || g.Egress == nil {
		return nil
	}
	listeners, policy := common, common
	listeners.Gateway, policy.Gateway = &Gateway{Egress: &GatewayEgress{Port: g.Egress.Port}}, &Gateway{Egress: g.Egress}
	all := []part{{"gateway listeners", &listeners, (*builder).gatewayListeners}, {"gateway policy", &policy, (*builder).gatewayPolicy}}
	for _, s := range g.Egress.Services {
		clusters := common
		clusters.Egress = []Egress{s.destination()}
		all = append(all, part{"gateway " + s.Service, &clusters, func(b *builder) { b.externalClusters(&b.c.Egress[0]) }})
	}
	return all
}

// destination returns the service without anything that depends on its callers.
func (s *ForwardedService) destination() Egress {
	e := s.Egress
	e.Rules, e.Blocks, e.Shadow, e.ProtectedHeaders = nil, nil, nil, nil
	if e.Passthrough || e.Protocol == TCP {
		e.ConnectionGrant = tunnelName // the gateway checks each caller's grant separately
	}
	return e
}

func (v *validation) gateway(c *Config) {
	for i := range c.Egress {
		if g := c.Egress[i].Gateway; g != nil {
			v.location = location{"egress", c.Egress[i].Service, ""}
			v.check(isRef(g.Name) && v.isID(g.ID), "gateway %q with the id %q is not in trust domain %s", g.Name, g.ID, v.trustDomain)
			v.check(c.Egress[i].Credential == nil, "only the gateway may have the credential")
		}
	}
	v.location = location{}
	if c.Gateway == nil || c.Gateway.Egress == nil {
		return
	}
	port, services := c.Gateway.Egress.Port, c.Forwarded()
	v.check(port > 0 && port < 65536, "gateway port %d is out of range", port)
	v.check(len(c.Inbound)+len(c.Egress) == 0 && (len(c.Destinations) == 0 || c.Ingress() != nil), "a gateway must not serve ports or make calls of its own")
	v.distinct(len(services), func(i int) string { return services[i].Service })
	for i := range services {
		s := &services[i]
		v.egress(&Config{Egress: []Egress{s.destination()}}) // separately, because services may share a host
		v.location = location{"gateway", s.Service, ""}
		for _, x := range s.Excluded {
			x.Protocol, x.Passthrough = TCP, true // only the destinations matter
			v.check(isRef(x.Service), "an excluded service must have the form namespace/name")
			v.egressDestinations(&x, nil)
		}
		v.check(s.Gateway == nil, "a gateway must connect directly")
		for _, g := range slices.Concat(s.RequestGate, s.TunnelGate) {
			v.checkText(v.isKnownID(g.ID) && strings.HasPrefix(g.Key, "zt."), "gate: %q with the key %q is invalid", g.ID, g.Key)
		}
		v.policy(s.inbound())
	}
	v.location = location{}
}

// The inbound method returns the service's rules in the form of a served port.
func (s *ForwardedService) inbound() *Inbound {
	return &Inbound{Protocol: s.Protocol, Rules: s.Rules, Shadow: s.Shadow, Blocks: s.Blocks, EncodedSlashes: s.EncodedSlashes, ProtectedHeaders: s.ProtectedHeaders}
}
