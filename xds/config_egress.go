package xds

import (
	"net/netip"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/net/egressaddr"
)

// This file declares and validates the settings for external services, their credentials, the forward proxy and egress
// gateways.

// Egress describes one external service. External services have no proxy, so the calling workload's proxy
// enforces their rules. The rules apply only to calls from the workload that this Config describes.
type Egress struct {
	Service          string   `yaml:"service"` // "shop/stripe"
	Hosts            []string `yaml:"hosts"`   // host names in lowercase; "*.a.example" matches every subdomain of a.example
	Port             uint32   `yaml:"port"`    // the port for a request that names none of Ports
	Protocol         Protocol `yaml:"protocol"`
	CA               string   `yaml:"ca,omitempty"`        // CA certificates as PEM; if empty, the host's public roots are used
	Plaintext        bool     `yaml:"plaintext,omitempty"` // connect without TLS, as allowed by an Exception
	ProtectedHeaders []string `yaml:"headers,omitempty"`   // see Inbound
	EncodedSlashes   bool     `yaml:"slashes,omitempty"`   // see Inbound
	Rules            []Rule   `yaml:"rules,omitempty"`     // HTTP only
	Blocks           []Block  `yaml:"blocks,omitempty"`
	Shadow           *Shadow  `yaml:"shadow,omitempty"`
	// ExplicitOnly limits the service to calls that the application addresses to the proxy's EgressPort. The
	// proxy denies intercepted and tunneled calls to the service's hosts. The field is unused for TCP.
	ExplicitOnly bool `yaml:"explicitOnly,omitempty"`

	// Ports lists every port, including Port. It may be empty if Port is the only one.
	Ports []uint32 `yaml:"ports,omitempty"`
	// PortRanges holds further ports of a TCP service. If the service has no other ports, Port is one of these.
	PortRanges names.PortSet `yaml:"portRanges,omitempty"`
	// Addresses lists the CIDR ranges of a service that has no Hosts. Its Protocol is TCP.
	Addresses []string `yaml:"addresses,omitempty"`
	// AllowedAddresses lists the CIDR ranges of the reserved addresses that an Exception allows for this service.
	AllowedAddresses []string `yaml:"allowedAddresses,omitempty"`
	// Passthrough is true if applications may use TLS themselves. The proxy then adds no TLS to a forwarded
	// connection. It still adds TLS to the plain requests for an HTTP service.
	Passthrough bool `yaml:"passthrough,omitempty"`
	// ServerFirst is true if the server sends data first. It is used only for TCP.
	ServerFirst bool `yaml:"serverFirst,omitempty"`
	// ConnectionGrant names a grant that allows connections that the proxy cannot inspect. If it is empty, an HTTP
	// service accepts only plain requests. A TCP service is listed only if the workload has a grant.
	ConnectionGrant string `yaml:"connectionGrant,omitempty"`
	// TerminateTLS is true if the proxy terminates the application's TLS, and handles the requests like plain ones. It
	// takes precedence over Passthrough on the proxies that have Features.TerminatesTLS, and requires Config.InstanceCA.
	TerminateTLS bool `yaml:"terminateTLS,omitempty"`
	// Credential is added to every request. It is nil if there is none, or if Gateway adds it.
	Credential *Credential `yaml:"credential,omitempty"`
	// ClientCertificate is presented when the proxy adds TLS. It is nil if there is none, or if Gateway presents it.
	ClientCertificate *Credential `yaml:"clientCertificate,omitempty"`
	// Gateway is the egress gateway through which calls leave, or nil if the proxy connects directly.
	Gateway *GatewayRoute `yaml:"gateway,omitempty"`

	Limits `yaml:",inline"` // applied separately by each calling proxy
}

// ports returns every port of the service, apart from PortRanges.
func (e *Egress) ports() []uint32 {
	if len(e.Ports) == 0 {
		return []uint32{e.Port}
	}
	return e.Ports
}

// upgrades returns the upgrades that a grant for the service can allow.
func (e *Egress) upgrades() []string {
	if e.Protocol != HTTP {
		return nil
	}
	return []string{"websocket"}
}

// isWildcard reports whether an entry of Egress.Hosts matches subdomains.
func isWildcard(host string) bool { return strings.HasPrefix(host, "*.") }

// InstanceCA holds the settings of the CA that an agent creates for its own instance. The agent signs the certificates
// with which its proxy terminates the application's TLS.
type InstanceCA struct {
	AdditionalRoots string `yaml:"additionalRoots,omitempty"` // CA certificates as PEM, for the application's trust bundles
}

// CredentialType is the way in which a proxy adds a credential to a request.
type CredentialType string

// The types of credentials.
const (
	HeaderCredential CredentialType = "header" // a fixed value in a header
	OAuthCredential  CredentialType = "oauth"  // an access token that the agent fetches
	AWSCredential    CredentialType = "aws"    // an AWS Signature Version 4

	ClientCertificateCredential CredentialType = "clientCertificate" // only for Egress.ClientCertificate
)

// Credential describes the secret that a proxy adds to the requests for an external service. It does not contain the
// value, which the proxy receives by SDS (see CredentialSecret).
type Credential struct {
	Name   string         `yaml:"name"` // "shop/pay"
	Type   CredentialType `yaml:"type"`
	Header string         `yaml:"header,omitempty"` // in lowercase; only for HeaderCredential
	// Binding identifies the destinations for which the value is valid. It is part of the secret's name, so that a
	// proxy with an outdated configuration never receives a value that was set for other destinations. A list
	// such as "0,a.example=1,b.example=2" gives each host its own secret.
	Binding    string `yaml:"binding,omitempty"`
	AWSService string `yaml:"awsService,omitempty"` // the signing name, such as "s3"
	AWSRegion  string `yaml:"awsRegion,omitempty"`
}

// externalServer is a server outside the mesh.
type externalServer struct {
	host           string // the SNI, for which the server's certificate must be valid; may be an entry of Egress.Hosts
	port           uint32
	dialedPort     bool   // connect to the dialed port instead (see egress_port_ranges.go)
	ca             string // CA certificates as PEM; if empty, the host's public roots are used
	plaintext      bool
	certificate    *Credential // the client certificate, or nil
	protocol       Protocol
	maxConnections uint32 // limit on concurrent requests or TCP connections; 0 means DefaultMaxConnections
}

// ForwardProxy is an HTTP proxy through which connections leave for hosts outside the mesh.
type ForwardProxy struct {
	Host    string   `yaml:"host"` // a DNS name or an IP address
	Port    uint32   `yaml:"port"`
	TLS     bool     `yaml:"tls,omitempty"`
	CA      string   `yaml:"ca,omitempty"`      // CA certificates as PEM; if empty, the host's public roots are used
	NoProxy []string `yaml:"noProxy,omitempty"` // the DNS names and CIDR ranges that are reached directly
	// Credential supplies the Proxy-Authorization header. It is nil if connections to the proxy are anonymous.
	Credential *Credential `yaml:"credential,omitempty"`
	// Withheld lists the results of Config.ProxiedClusters that must not connect, because their hosts resolve only to
	// forbidden addresses.
	Withheld []string `yaml:"withheld,omitempty"`
}

// covers reports whether connections to a host use the forward proxy. For a wildcard, it reports whether any of them
// may do so. The receiver may be nil.
func (p *ForwardProxy) covers(host string) bool {
	return p != nil && !egressaddr.Bypasses(p.NoProxy, host)
}

// GatewayRoute describes how a caller reaches an egress gateway.
type GatewayRoute struct {
	Name string `yaml:"name"` // "edge/out"
	ID   string `yaml:"id"`   // the gateway's exact SPIFFE ID
	// Problem explains why the service cannot use the gateway. If it is not empty, all calls are denied.
	Problem string `yaml:"problem,omitempty"`
}

// Gateway is the configuration that only the proxies of a gateway have. Each field is one role of the gateway.
type Gateway struct {
	Egress  *GatewayEgress  `yaml:"egress,omitempty"`
	Ingress *GatewayIngress `yaml:"ingress,omitempty"`
	Relay   *Relay          `yaml:"relay,omitempty"`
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

// destination returns the service without anything that depends on its callers.
func (s *ForwardedService) destination() Egress {
	e := s.Egress
	e.Rules, e.Blocks, e.Shadow, e.ProtectedHeaders = nil, nil, nil, nil
	if e.Passthrough || e.Protocol == TCP {
		e.ConnectionGrant = tunnelName // the gateway checks each caller's grant separately
	}
	return e
}

// Forwarded returns the external services whose calls the proxies forward as an egress gateway.
func (c *Config) Forwarded() []ForwardedService {
	if c.Gateway == nil || c.Gateway.Egress == nil {
		return nil
	}
	return c.Gateway.Egress.Services
}

// hostPort is one port of a host entry.
type hostPort struct {
	host string
	port uint32
}

func (v *validation) egress(c *Config) {
	v.distinct(len(c.Egress), func(i int) string { return c.Egress[i].Service })
	served := map[hostPort]bool{}
	for i := range c.Egress {
		e := &c.Egress[i]
		v.location = location{"egress", e.Service, ""}
		v.check(isRef(e.Service), "service must have the form namespace/name")
		v.check(e.Protocol.IsHTTP() || e.Protocol == TCP, "unknown protocol %q", e.Protocol)
		v.check(!e.Plaintext || e.CA == "", "a plaintext service must not specify a CA")
		v.check(!e.Passthrough || e.Credential == nil, "a passthrough service must not have a credential")
		v.check(!e.TerminateTLS || c.InstanceCA != nil && e.Protocol.IsHTTP() && !e.Plaintext && !e.ExplicitOnly,
			"terminating TLS requires an instance CA and an accepted HTTP service that uses TLS")
		if c := e.ClientCertificate; c != nil {
			v.check(c.Type == ClientCertificateCredential && !e.Passthrough && !e.Plaintext, "a client certificate needs its own type, and TLS that the proxy adds")
		}
		v.egressDestinations(e, served)
		if e.Protocol == TCP {
			v.check(!e.EncodedSlashes, "a TCP service does not support encoded slashes in paths")
			v.check(len(e.Rules) == 0 && e.Shadow == nil, "a TCP service does not support rules")
		}
		for _, k := range e.Blocks {
			v.check(k.Users == nil, "block %s: an external service does not support users", k.Name)
		}
		rules := e.Rules
		if e.Shadow != nil {
			rules = slices.Concat(e.Rules, e.Shadow.Rules)
		}
		for j := range rules {
			r := &rules[j]
			v.rule(r)
			v.check(r.Users == nil && r.Sources == nil && r.Clients == nil, "grant %s: an external service does not support users or sources", r.Grant)
			v.upgrades(r.Upgrades, e.Protocol)
			v.check(r.Callers.includes(c, c.ID), "grant %s: the callers do not include workload %s", r.Grant, c.Workload)
		}
	}
	v.location = location{}
	v.prefixes(c.ForbiddenAddresses)
	v.forwardProxy(c.ForwardProxy)
}

// egressDestinations checks a service's hosts, addresses and ports. The served map collects the hosts and ports of
// HTTP services, which must not overlap.
func (v *validation) egressDestinations(e *Egress, served map[hostPort]bool) {
	for _, port := range e.ports() {
		v.check(port > 0 && port < 65536, "port %d is out of range", port)
	}
	for _, r := range e.PortRanges {
		v.check(r.First > 0 && r.First <= r.Last, "port range %s is invalid", r)
		v.check(e.Protocol == TCP && e.ClientCertificate == nil, "only a TCP service without a client certificate supports port ranges")
	}
	v.check(e.hasPort(e.Port), "the ports do not include the default port %d", e.Port)
	v.check(len(e.Hosts)+len(e.Addresses) > 0, "at least one host is required")
	if len(e.Addresses) > 0 {
		v.check(len(e.Hosts) == 0, "a service must not have both hosts and addresses")
		v.check(e.Protocol == TCP && (e.Passthrough || e.Plaintext), "a service with addresses must forward TCP connections without adding TLS")
	}
	v.prefixes(e.Addresses)
	v.prefixes(e.AllowedAddresses)
	for _, h := range e.Hosts {
		name, wildcard := strings.CutPrefix(h, "*.")
		v.checkText(names.Host(name) && (!wildcard || strings.Contains(name, ".")), "host %q is not a valid DNS name", h)
		if !e.Protocol.IsHTTP() {
			continue
		}
		taken := v.usedHosts[h]
		for _, port := range e.ports() {
			taken = taken || served[hostPort{h, port}]
			served[hostPort{h, port}] = true
		}
		v.checkText(!taken, "%q appears twice", h)
	}
}

func (v *validation) prefixes(cidrs []string) {
	for _, cidr := range cidrs {
		_, err := netip.ParsePrefix(cidr)
		v.checkText(err == nil, "%q is not a CIDR range", cidr)
	}
}

func (v *validation) forwardProxy(p *ForwardProxy) {
	if p == nil {
		return
	}
	v.location = location{"forward proxy", p.Host, ""}
	v.check(names.Host(p.Host) || isAddr(p.Host), "the host must be a DNS name or an IP address")
	v.check(p.Port > 0 && p.Port < 65536, "port %d is out of range", p.Port)
	v.location = location{}
}

func (v *validation) egressGateway(c *Config) {
	for i := range c.Egress {
		if g := c.Egress[i].Gateway; g != nil {
			v.location = location{"egress", c.Egress[i].Service, ""}
			v.check(isRef(g.Name) && v.isID(g.ID), "gateway %q with the id %q is not in trust domain %s", g.Name, g.ID, v.trustDomain)
			v.check(c.Egress[i].Credential == nil && c.Egress[i].ClientCertificate == nil, "only the gateway may have the credential")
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
	return &Inbound{
		Protocol: s.Protocol, Upgrades: s.upgrades(), Rules: s.Rules, Shadow: s.Shadow, Blocks: s.Blocks,
		EncodedSlashes: s.EncodedSlashes, ProtectedHeaders: s.ProtectedHeaders,
	}
}
