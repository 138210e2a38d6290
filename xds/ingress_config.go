package xds

import "time"

// PortalCluster is the static cluster through which a gateway reaches the pages that its agent serves.
const PortalCluster = "zt_portal"

// GatewayIngress describes the requests that enter the mesh through a gateway. The services are in Config.Destinations,
// and the providers of bearer tokens are in Config.Providers.
type GatewayIngress struct {
	Ports        []PublicPort        `yaml:"ports"`
	HTTPPort     uint32              `yaml:"httpPort,omitempty"` // for redirects and ACME challenges; 0 if there is none
	AllAddresses bool                `yaml:"allAddresses,omitempty"`
	Certificates []PublicCertificate `yaml:"certificates,omitempty"`
	Sites        []Site              `yaml:"sites,omitempty"`
	Tunnels      []Tunnel            `yaml:"tunnels,omitempty"`
	Login        *GatewayLogin       `yaml:"login,omitempty"`
	// ACMEThumbprint identifies the gateway's ACME account. It is empty while the gateway has no account.
	ACMEThumbprint string `yaml:"acmeThumbprint,omitempty"`
	// LoadBalancers has the sorted CIDR ranges of each port that accepts connections only from its load balancers.
	LoadBalancers map[uint32][]string `yaml:"loadBalancers,omitempty"`
}

// PublicPort is a port on which a gateway accepts HTTPS connections.
type PublicPort struct {
	Port          uint32 `yaml:"port"`
	ProxyProtocol bool   `yaml:"proxyProtocol,omitempty"`
	TrustedHops   uint32 `yaml:"trustedHops,omitempty"`
}

// PublicCertificate is a certificate that a gateway presents on one port.
type PublicCertificate struct {
	Name  string   `yaml:"name"` // "credential/corp-wildcard" or "acme/shop.example"; ports may share a name
	Port  uint32   `yaml:"port"`
	Hosts []string `yaml:"hosts"` // the server names that select the certificate; an entry may start with "*."
	// Ready is true if the servers have the certificate. Otherwise, the gateway rejects handshakes for the hosts.
	Ready bool `yaml:"ready,omitempty"`
}

// PublicHost is an exact host that a gateway serves.
type PublicHost struct {
	Host       string `yaml:"host"`
	Port       uint32 `yaml:"port"`       // the port on which the gateway listens
	PublicPort uint32 `yaml:"publicPort"` // the port that clients dial
}

// GatewayLogin describes the login of people at a gateway.
type GatewayLogin struct {
	Provider   string `yaml:"provider"`
	PublicHost `yaml:",inline"`
}

// Site is an EdgeRoute as one gateway serves it.
type Site struct {
	Route string       `yaml:"route"` // "wiki/wiki"
	Hosts []PublicHost `yaml:"hosts"`
	Rules []SiteRule   `yaml:"rules"` // the order is significant
	// RequestsPerMinute is shared by the rules that have no limit of their own. Zero means no limit.
	RequestsPerMinute uint32 `yaml:"requestsPerMinute,omitempty"`
	CORS              *CORS  `yaml:"cors,omitempty"`
}

// SiteRule handles the requests that match it. Exactly one of Backends and Redirect is set.
type SiteRule struct {
	Paths    []Path    `yaml:"paths,omitempty"`   // nil matches all
	Methods  []string  `yaml:"methods,omitempty"` // nil matches all
	Headers  []Header  `yaml:"headers,omitempty"`
	Backends []Backend `yaml:"backends,omitempty"`
	Redirect *Redirect `yaml:"redirect,omitempty"`

	RequestHeaders    HeaderChanges `yaml:"requestHeaders,omitempty"`
	ResponseHeaders   HeaderChanges `yaml:"responseHeaders,omitempty"`
	RequestsPerMinute uint32        `yaml:"requestsPerMinute,omitempty"` // zero selects the Site's limit
	MaxBodyBytes      uint32        `yaml:"maxBodyBytes,omitempty"`      // zero means no limit
}

// Backend is the port of a service that receives a share of a rule's requests. If Config.Destinations lacks the port,
// no grant names the gateway, and the gateway denies those requests.
type Backend struct {
	Service string `yaml:"service"` // "wiki/wiki"
	Port    string `yaml:"port"`    // "http"
	Weight  uint32 `yaml:"weight"`  // positive
	// Anonymous is true if a grant may allow a request without a user. Otherwise, the gateway requires a valid token.
	Anonymous bool `yaml:"anonymous,omitempty"`
}

// Redirect is a redirect to an https URL.
type Redirect struct {
	Host   string `yaml:"host,omitempty"` // empty keeps the host and the port
	Port   uint32 `yaml:"port,omitempty"`
	Path   string `yaml:"path,omitempty"` // empty keeps the path
	Status uint32 `yaml:"status"`
	// MatchesCleanPath makes the rule ignore repeated slashes and ";" parameters in a request's path.
	MatchesCleanPath bool `yaml:"matchesCleanPath,omitempty"`
}

// HeaderChanges lists changes to headers. The names are lowercase, and the values are literal text.
type HeaderChanges struct {
	Set    map[string]string `yaml:"set,omitempty"`
	Add    map[string]string `yaml:"add,omitempty"`
	Remove []string          `yaml:"remove,omitempty"`
}

// CORS is the cross-origin policy of a site, with all defaults applied.
type CORS struct {
	Origins       []string      `yaml:"origins"` // exact origins, or "*"
	Methods       []string      `yaml:"methods"`
	Headers       []string      `yaml:"headers,omitempty"`
	ExposeHeaders []string      `yaml:"exposeHeaders,omitempty"`
	Credentials   bool          `yaml:"credentials,omitempty"`
	MaxAge        time.Duration `yaml:"maxAge"`
}

// Tunnel is a TCP port in Config.Destinations that clients outside the mesh can reach with CONNECT.
type Tunnel struct {
	Service   string `yaml:"service"` // "shop/db"
	Port      string `yaml:"port"`    // "pg"
	Anonymous bool   `yaml:"anonymous,omitempty"`
}

// Entrance is a gateway through which calls reach a port.
type Entrance struct {
	Gateway string   `yaml:"gateway"` // "edge/public"
	IDs     []string `yaml:"ids"`     // the gateway's SPIFFE IDs in the trust domain and its aliases
	// Hosts lists the hosts whose login tokens the port accepts from this gateway. For an HTTP port, they are the hosts
	// of the routes that lead to the port, and the port serves them. For a TCP port, they are its services' mesh names.
	Hosts []string `yaml:"hosts,omitempty"`
	// IdleHosts lists the hosts of the routes that name the port with the weight 0. The port serves them, but does not
	// accept their login tokens. They appear only in the port's routes, so a change to them drains no listener.
	IdleHosts []string `yaml:"idleHosts,omitempty"`
	// LoginProvider is the provider of the gateway's login, or empty if the gateway has none. Config.Providers lists it.
	LoginProvider string `yaml:"loginProvider,omitempty"`
}
