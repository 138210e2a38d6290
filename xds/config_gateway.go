package xds

import (
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"

	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/net/http01"
)

// This file declares and validates the settings of an edge gateway, which the API calls its ingress, and the gateway
// access of a served port.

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
	Targets      []Target            `yaml:"targets,omitempty"` // the external services among the backends and the tunnels
	Login        *GatewayLogin       `yaml:"login,omitempty"`
	// ACMEThumbprint identifies the gateway's ACME account. It is empty while the gateway has no account.
	ACMEThumbprint string `yaml:"acmeThumbprint,omitempty"`
	// LoadBalancers has the sorted CIDR ranges of each port that accepts connections only from its load balancers.
	LoadBalancers map[uint32][]string `yaml:"loadBalancers,omitempty"`
	// Boundaries has further hosts and wildcards within the wildcards of the Sites. A site's wildcard does not serve the hosts
	// of a more specific name, whether that is listed here or in a site.
	Boundaries []string `yaml:"boundaries,omitempty"`
	// RevealPortNames is true if clients without a user may list the ports of the Tunnels.
	RevealPortNames bool `yaml:"revealPortNames,omitempty"`
}

// PublicPort is a port on which a gateway accepts connections.
type PublicPort struct {
	Port          uint32 `yaml:"port"`
	ProxyProtocol bool   `yaml:"proxyProtocol,omitempty"`
	TrustedHops   uint32 `yaml:"trustedHops,omitempty"`
	Plain         bool   `yaml:"plain,omitempty"` // the port accepts plain HTTP instead of HTTPS, and may be the HTTPPort
}

// PublicCertificate is a certificate that a gateway presents on one port.
type PublicCertificate struct {
	Name  string   `yaml:"name"` // "credential/corp-wildcard" or "acme/shop.example"; ports may share a name
	Port  uint32   `yaml:"port"`
	Hosts []string `yaml:"hosts"` // the server names that select the certificate; an entry may be a wildcard
	// Ready is true if the servers have the certificate. Otherwise, the gateway rejects handshakes for the hosts.
	Ready bool `yaml:"ready,omitempty"`
}

// PublicHost is a host or a wildcard that a gateway serves under one scheme.
type PublicHost struct {
	Host       string `yaml:"host"`
	Port       uint32 `yaml:"port"`       // the port on which the gateway listens
	PublicPort uint32 `yaml:"publicPort"` // the port that clients dial
	Plain      bool   `yaml:"plain,omitempty"`
	OtherPort  uint32 `yaml:"otherPort,omitempty"` // the PublicPort for the other scheme; zero means the default
	Wildcard   string `yaml:"wildcard,omitempty"`  // the route's wildcard, if the route does not list the exact host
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
	// APIHosts has the other hosts that a login covers, for each of the Hosts that has any.
	APIHosts map[string][]string `yaml:"apiHosts,omitempty"`
	// Forwarded has the claims of a login that the backends receive, as sorted results of logintoken.ListKey.
	Forwarded []string `yaml:"forwarded,omitempty"`
	// Routes is set if several routes share the hosts. The site then has neither a rate limit nor a CORS policy, and
	// Route is the name of the first one.
	Routes []SiteRoute `yaml:"routes,omitempty"`
}

// SiteRule handles the requests that match it. It has either a Redirect, or at least one of Backends and Statuses.
type SiteRule struct {
	Paths    []Path    `yaml:"paths,omitempty"`   // nil matches all
	Methods  []string  `yaml:"methods,omitempty"` // nil matches all
	Headers  []Header  `yaml:"headers,omitempty"`
	Query    []Header  `yaml:"query,omitempty"`
	Backends []Backend `yaml:"backends,omitempty"`
	// Idle lists backends that receive no requests, but whose clusters stay loaded. Those of a gateway may have the weight 0.
	// The share of a positive weight goes to the Backends, in proportion to their weights.
	Idle     []Backend `yaml:"idle,omitempty"`
	Redirect *Redirect `yaml:"redirect,omitempty"`
	Rewrite  *Rewrite  `yaml:"rewrite,omitempty"`
	// Statuses maps the status code of each direct response to its weight, which is positive.
	Statuses map[uint32]uint32 `yaml:"statuses,omitempty"`
	// Challenge is the response to an ACME challenge. The rule's only status is then 200.
	Challenge string `yaml:"challenge,omitempty"`

	Timeout time.Duration `yaml:"timeout,omitempty"` // zero selects the port's timeout
	Retry   *Retry        `yaml:"retry,omitempty"`   // nil selects the default retry

	RequestHeaders    HeaderChanges `yaml:"requestHeaders,omitempty"`
	ResponseHeaders   HeaderChanges `yaml:"responseHeaders,omitempty"`
	RequestsPerMinute uint32        `yaml:"requestsPerMinute,omitempty"` // zero selects the Site's limit
	MaxBodyBytes      uint32        `yaml:"maxBodyBytes,omitempty"`      // zero means no limit

	Merged *MergedRule `yaml:"merged,omitempty"` // set if the site has Routes
}

// Backend is the port of a service that receives a share of a rule's requests. If Config.Destinations lacks the port,
// no grant names the gateway, and the gateway denies those requests.
type Backend struct {
	Service string `yaml:"service"` // "wiki/wiki"
	Port    string `yaml:"port"`    // "http"
	Weight  uint32 `yaml:"weight"`  // positive
	// Anonymous is true if a grant may allow a request without a user. Otherwise, the gateway requires a valid token.
	Anonymous bool `yaml:"anonymous,omitempty"`
	// Subset selects some of the service's instances. If it is empty, the backend has those outside the route's subsets.
	Subset string `yaml:"subset,omitempty"`
	// Without names those subsets, sorted and separated by commas. It is empty if Subset is set.
	Without string `yaml:"without,omitempty"`
}

// Rewrite changes the path of a request, or the path to which a rule redirects. Exactly one of Path and Prefix is set.
type Rewrite struct {
	Path   string   `yaml:"path,omitempty"`   // replaces the whole path
	Prefix string   `yaml:"prefix,omitempty"` // replaces the element of From with which the path starts
	From   []string `yaml:"from,omitempty"`   // sorted prefixes without a final slash; each path of the rule starts with one
}

// Redirect is a redirect to another URL.
type Redirect struct {
	Plain  bool   `yaml:"plain,omitempty"` // the URL has the scheme http instead of https
	Host   string `yaml:"host,omitempty"`  // empty keeps the host, and also the port unless Port is set or the scheme changes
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

// Tunnel is a TCP port in Config.Destinations, or a Target, that clients outside the mesh can reach with CONNECT.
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
	// and wildcards of the HTTPS routes that lead to the port, and the port serves them. For a TCP port, they are its
	// services' mesh names.
	Hosts []string `yaml:"hosts,omitempty"`
	// IdleHosts lists the hosts of the routes that name the port with the weight 0. The port serves them, but accepts their
	// login tokens only because the servers list them in Hosts too.
	IdleHosts []string `yaml:"idleHosts,omitempty"`
	// LoginProvider is the provider of the gateway's login, or empty if the gateway has none. Config.Providers lists it.
	LoginProvider string `yaml:"loginProvider,omitempty"`
	// AnyPathHosts lists those Hosts and IdleHosts of an HTTP port whose routes do not depend on the path.
	AnyPathHosts []string `yaml:"anyPathHosts,omitempty"`
	// PlainHosts and AnyPathPlainHosts are like IdleHosts and AnyPathHosts for the plain HTTP routes.
	PlainHosts        []string `yaml:"plainHosts,omitempty"`
	AnyPathPlainHosts []string `yaml:"anyPathPlainHosts,omitempty"`
	// Namespace is set if Hosts has wildcards. The port accepts the login tokens for their hosts only if they name this namespace.
	Namespace string `yaml:"namespace,omitempty"`
	// Wildcards replaces Namespace if routes of other namespaces lead to the port. It has the wildcards of Hosts, by the
	// namespace that their login tokens must name.
	Wildcards map[string][]string `yaml:"wildcards,omitempty"`
	// Anonymous is true if an enforced rule of an HTTP port allows the gateway's requests without a user, other than CORS
	// preflights.
	Anonymous bool `yaml:"anonymous,omitempty"`
}

// Ingress returns the requests that the proxies accept from outside the mesh, or nil if they accept none.
func (c *Config) Ingress() *GatewayIngress {
	if c.Gateway == nil {
		return nil
	}
	return c.Gateway.Ingress
}

// key identifies a host and its scheme. A plain host sorts after the same host with HTTPS.
func (h PublicHost) key() string {
	if h.Plain {
		return h.Host + " (http)"
	}
	return h.Host
}

func isHostOrWildcard(name string) bool {
	return name == hostpattern.Any || names.Host(strings.TrimPrefix(strings.TrimPrefix(name, "**."), "*."))
}

// chain returns the name of the certificate's filter chain.
func (c *PublicCertificate) chain() string { return PublicRoutes(c.Port) + "/" + c.Name }

var redirectCodes = map[uint32]routev3.RedirectAction_RedirectResponseCode{
	301: routev3.RedirectAction_MOVED_PERMANENTLY, 302: routev3.RedirectAction_FOUND, 303: routev3.RedirectAction_SEE_OTHER,
	307: routev3.RedirectAction_TEMPORARY_REDIRECT, 308: routev3.RedirectAction_PERMANENT_REDIRECT,
}

func (v *validation) edgeGateway(c *Config) {
	in := c.Ingress()
	if in == nil {
		return
	}
	v.location = location{"gateway", c.Workload, ""}
	v.check(len(in.Ports) > 0, "at least one public port is required")
	v.check(len(c.Inbound)+len(c.Egress)+len(c.TCPCalls) == 0, "a gateway must not serve ports or make calls of its own")
	v.check(in.HTTPPort < 65536, "HTTP port %d is out of range", in.HTTPPort)
	v.check(isBase64URL(in.ACMEThumbprint), "ACME thumbprint %q must be in base64url", in.ACMEThumbprint)
	ports, plain := map[uint32]bool{}, map[uint32]bool{}
	for _, p := range in.Ports {
		v.check(p.Port > 0 && p.Port < 65536, "port %d is out of range", p.Port)
		v.check(!ports[p.Port] && (p.Port != in.HTTPPort || p.Plain), "port %d appears twice", p.Port)
		ports[p.Port], plain[p.Port] = true, p.Plain
		for _, s := range in.LoadBalancers[p.Port] {
			_, err := netip.ParsePrefix(s)
			v.checkText(err == nil, "load balancer range %q is not a CIDR range", s)
		}
	}
	certified := map[string]bool{}
	v.distinct(len(in.Certificates), func(i int) string { return in.Certificates[i].chain() })
	for _, cert := range in.Certificates {
		v.check(cert.Name != "" && ports[cert.Port] && !plain[cert.Port], "certificate %q needs a name and a public port", cert.Name)
		for _, h := range cert.Hosts {
			v.checkText(isHostOrWildcard(h), "host %q is not a valid DNS name or wildcard", h)
			v.unique(certified, PublicRoutes(cert.Port)+"/"+h)
		}
	}
	host := func(h PublicHost) {
		v.checkText(isHostOrWildcard(h.Host) && ports[h.Port] && h.PublicPort > 0 && h.PublicPort < 65536, "host %q needs a DNS name and valid ports", h.Host)
		v.checkText(h.Plain == plain[h.Port] && h.OtherPort < 65536, "host %q must have the scheme of its port", h.Host)
	}
	for _, name := range in.Boundaries {
		v.checkText(isHostOrWildcard(name), "host %q is not a valid DNS name or wildcard", name)
	}
	if in.Login != nil {
		host(in.Login.PublicHost)
		v.check(!in.Login.Plain && !hostpattern.Is(in.Login.Host), "the login needs an exact host and HTTPS")
		v.check(names.Label(in.Login.Provider), "login provider %q must be a DNS label", in.Login.Provider)
	}
	for _, t := range in.Tunnels {
		v.checkText(isRef(t.Service) && names.Label(t.Port), "tunnel to %q has an invalid service or port", t.Service)
	}
	served := map[string]bool{}
	v.distinct(len(in.Sites), func(i int) string { return in.Sites[i].Route + in.Sites[i].firstHost() })
	for i := range in.Sites {
		s := &in.Sites[i]
		v.location = location{"route", s.Route, ""}
		v.checkText(isRef(s.Route), "the name must have the form namespace/name")
		for _, h := range s.Hosts {
			host(h)
			v.unique(served, h.key())
		}
		for j := range s.Rules {
			v.siteRule(&s.Rules[j])
			v.mergedRule(s, s.Rules[j].Merged)
		}
	}
	v.location = location{}
	v.targets(c)
}

func (v *validation) siteRule(r *SiteRule) {
	v.check((len(r.Backends)+len(r.Statuses) > 0) != (r.Redirect != nil) || r.Redirect == nil && r.Merged != nil && r.Merged.Preflight, "a rule must have either backends or a redirect")
	for _, p := range r.Paths {
		v.checkText(p.valid(), "path %q is not a canonical path of kind %q", p.Value, string(p.Kind))
	}
	for _, m := range r.Methods {
		v.checkText(names.Token(m), "%q is not a method", m)
	}
	for _, h := range r.Headers {
		v.checkText(names.Token(h.Name) && len(h.Values) > 0, "header %q needs a valid name and a value", h.Name)
	}
	for _, p := range r.Query {
		v.checkText(p.Name != "" && len(p.Values) > 0, "query parameter %q needs a name and a value", p.Name)
	}
	if w := r.Rewrite; w != nil {
		v.checkText((w.Path == "") != (w.Prefix == "") && (w.Prefix == "") == (len(w.From) == 0) && Path{Value: w.Path + w.Prefix, Kind: Exact}.valid(),
			"the rewrite to %q needs either a canonical path, or a canonical prefix and the prefixes that it replaces", w.Path+w.Prefix)
	}
	for _, to := range r.Backends {
		v.checkText(isRef(to.Service) && names.Label(to.Port) && to.Weight > 0, "backend %q needs a valid service, port and weight", to.Service)
	}
	for status, weight := range r.Statuses {
		v.check((status >= 400 && status < 600 || status == 200 && http01.IsResponse(r.Challenge)) && weight > 0, "status %d must be an error and have a positive weight", status)
	}
	for _, to := range slices.Concat(r.Backends, r.Idle) {
		v.selection(to)
	}
	if r.Redirect != nil {
		_, known := redirectCodes[r.Redirect.Status]
		v.check(known, "%d is not the status of a redirect", r.Redirect.Status)
	}
	for _, c := range [...]HeaderChanges{r.RequestHeaders, r.ResponseHeaders} {
		for _, name := range c.names() {
			v.checkText(names.Token(name) && !strings.EqualFold(name, "host"), "header %q cannot be changed", name)
		}
	}
}

// The names method returns the sorted names of the changed headers.
func (c HeaderChanges) names() []string {
	return sortedSet(slices.Concat(slices.Collect(maps.Keys(c.Set)), slices.Collect(maps.Keys(c.Add)), c.Remove))
}

// isBase64URL reports whether s has only characters of the URL-safe base64 alphabet.
func isBase64URL(s string) bool {
	for i := range len(s) {
		if !alnum(s[i]) && s[i] != '-' && s[i] != '_' {
			return false
		}
	}
	return true
}

// gatewayAccess checks a port's gateways, and the rules and Blocks of its tunnels.
func (v *validation) gatewayAccess(in *Inbound) {
	v.distinct(len(in.Entrances), func(i int) string { return in.Entrances[i].Gateway })
	for _, e := range in.Entrances {
		v.checkText(isRef(e.Gateway), "gateway %q must have the form namespace/name", e.Gateway)
		v.checkText(len(e.IDs) > 0, "gateway %s: at least one identity is required", e.Gateway)
		for _, id := range e.IDs {
			v.checkText(v.isKnownID(id), "gateway %s: %q is not in a known trust domain", e.Gateway, id)
		}
		for _, h := range slices.Concat(e.Hosts, e.IdleHosts, e.AnyPathHosts, e.PlainHosts, e.AnyPathPlainHosts) {
			v.checkText(isHostOrWildcard(h), "gateway %s: host %q is not a valid DNS name", e.Gateway, h)
		}
		for _, wildcards := range e.Wildcards {
			isUnlisted := func(name string) bool { return !slices.Contains(e.Hosts, name) }
			v.checkText(e.Namespace == "" && len(wildcards) > 0 && !slices.ContainsFunc(wildcards, isUnlisted),
				"gateway %s: wildcards must list some of the hosts, and cannot be combined with namespace", e.Gateway)
		}
		v.checkText(e.LoginProvider == "" || v.providerNames[e.LoginProvider], "gateway %s: provider %q is not configured", e.Gateway, e.LoginProvider)
	}
	v.check(in.Protocol == TCP || len(in.TunnelRules)+len(in.TunnelBlocks) == 0, "only a TCP port supports tunnels")
	v.tunnelRules(in.TunnelRules, in)
	for _, rules := range [...][]Rule{in.Rules, in.TunnelRules} {
		for i := range rules {
			r := &rules[i]
			v.checkText(r.Clients == nil || in.onlyGateways(r.Callers), "grant %s: only a rule for gateways can list clients", r.Grant)
		}
	}
	v.checkText(slices.Contains([]string{"", "x-forwarded", "x-auth-request"}, in.OAuth2ProxyHeaders), "%q is not a prefix of oauth2-proxy's headers", in.OAuth2ProxyHeaders)
	v.distinct(len(in.TunnelBlocks), func(i int) string { return in.TunnelBlocks[i].Name })
	for i := range in.TunnelBlocks {
		v.block(&in.TunnelBlocks[i], HTTP) // a tunnel has a user, like an HTTP request
	}
}

func (v *validation) tunnelRules(rules []Rule, in *Inbound) {
	for i := range rules {
		r := &rules[i]
		v.rule(r)
		v.checkText(len(in.gatewayRules(rules[i:i+1])) > 0, "grant %s: a rule for tunnels must name one of the port's gateways", r.Grant)
		v.checkText(r.Methods == nil && r.Paths == nil && r.Upgrades == nil && r.Except == nil && r.Headers == nil && r.CEL == "" && !r.Preflight,
			"grant %s: a tunnel does not support methods, paths, upgrades, headers or cel", r.Grant)
	}
}

// SiteRoute is one of the routes that share the hosts of a Site. Its fields are those of the Site that it would have alone.
type SiteRoute struct {
	Route             string     `yaml:"route"`
	Rules             []SiteRule `yaml:"rules"`
	RequestsPerMinute uint32     `yaml:"requestsPerMinute,omitempty"`
	CORS              *CORS      `yaml:"cors,omitempty"`
}

// MergedRule holds the fields that only the rules of a Site with Routes have. Such a rule has at most one path. If it has
// neither backends nor a redirect, the gateway responds with the CORS policy of the rule's route, or with 404 if that has none.
type MergedRule struct {
	Route int `yaml:"route"` // the position in Site.Routes
	Rule  int `yaml:"rule"`  // the position of the written rule in that route
	// Partial is true if the rule has only some of the requests for its path of the written rule.
	Partial bool `yaml:"partial,omitempty"`
	// Within is a second path that a request must match, or nil. WithinClean is its Redirect.MatchesCleanPath.
	Within      *Path `yaml:"within,omitempty"`
	WithinClean bool  `yaml:"withinClean,omitempty"`
	Preflight   bool  `yaml:"preflight,omitempty"` // the rule matches only CORS preflights
}

// routeOf returns the route that one of a site's rules belongs to.
func (s *Site) routeOf(rule *SiteRule) SiteRoute {
	if rule.Merged == nil {
		return SiteRoute{s.Route, s.Rules, s.RequestsPerMinute, s.CORS}
	}
	return s.Routes[rule.Merged.Route]
}

// firstHost tells apart the sites that have the same Route.
func (s *Site) firstHost() string {
	if len(s.Routes) == 0 || len(s.Hosts) == 0 {
		return ""
	}
	return slices.MinFunc(s.Hosts, func(a, b PublicHost) int { return strings.Compare(a.key(), b.key()) }).key()
}

func (v *validation) mergedRule(s *Site, m *MergedRule) {
	v.check((m != nil) == (s.Routes != nil), "a rule must be merged exactly if its site has routes")
	if m != nil {
		v.check(m.Route >= 0 && m.Route < len(s.Routes) && m.Rule >= 0 && m.Rule < len(s.Routes[m.Route].Rules), "a rule must belong to one of the site's routes")
		v.check(m.Within == nil || m.Within.valid(), "the second path of a rule must be canonical")
	}
}

// Target is an external service to which a gateway connects its clients. An HTTP service has exactly one exact host, and
// no service has PortRanges.
type Target struct {
	Egress `yaml:",inline"` // without rules, Blocks and Gateway
	// Access is the port that the service's own proxy would serve for this gateway. Its Name is the result of TargetPort.
	Access Inbound `yaml:"access"`
	// Providers and StripHeaders replace the fields of the Config for that port. Config.Providers lists these providers too.
	Providers    []Provider `yaml:"providers,omitempty"`
	StripHeaders []string   `yaml:"strip,omitempty"`
	// Issuers lists the issuers whose JWTs never reach the service, whether or not they are valid. It is unused for TCP.
	Issuers []string `yaml:"issuers,omitempty"`
	// Excluded is like ForwardedService.Excluded.
	Excluded []Egress `yaml:"excluded,omitempty"`

	retryBudget uint32 // see Destination.RetryBudget
}

const targetPortSuffix = "/target"

// TargetPort returns the name under which a gateway's resources, logs and counts refer to a Target.
func TargetPort(service string) string { return service + targetPortSuffix }

// TargetOfPort is the inverse of TargetPort. It returns false for the name of any other port.
func TargetOfPort(port string) (service string, ok bool) {
	service, ok = strings.CutSuffix(port, targetPortSuffix)
	return service, ok && isRef(service)
}

// Targets returns the external services to which the proxies connect their clients as an edge gateway.
func (c *Config) Targets() []Target {
	if in := c.Ingress(); in != nil {
		return in.Targets
	}
	return nil
}

// The common method returns a copy of c with only the settings that all parts may read.
func (c *Config) common() Config {
	common := *c
	common.Inbound, common.Destinations, common.TCPCalls, common.Egress, common.UngrantedEgress = nil, nil, nil, nil, nil
	common.Gateway, common.Kubernetes, common.InstanceCA, common.Withheld = nil, Kubernetes{}, nil, nil
	return common
}

// asCallee returns the configuration that a Target's own proxy would have, given the settings that all parts share.
func (t *Target) asCallee(common Config) *Config {
	common.Inbound, common.Providers, common.StripHeaders = []Inbound{t.Access}, t.Providers, t.StripHeaders
	common.ByAddress = true // the port accepts any host, because the gateway's routes have selected it
	return &common
}

func canonicalTargets(targets []Target) []Target {
	out := sortedBy(targets, func(a, b Target) int { return strings.Compare(a.Service, b.Service) })
	for i := range out {
		t := &out[i]
		c := t.asCallee(Config{Egress: []Egress{t.Egress}}).canonical()
		t.Egress, t.Access, t.Providers, t.StripHeaders = c.Egress[0], c.Inbound[0], c.Providers, c.StripHeaders
		t.Issuers, t.Excluded = sortedSet(t.Issuers), canonicalEgress(t.Excluded)
	}
	return out
}

func (v *validation) targets(c *Config) {
	targets := c.Targets()
	v.distinct(len(targets), func(i int) string { return targets[i].Service })
	for i := range targets {
		t := &targets[i]
		own := newValidation(t.asCallee(c.common()))
		own.egress(&Config{Egress: []Egress{t.Egress}})
		own.providers(t.Providers)
		own.location = location{"target", t.Service, ""}
		own.check(t.Access.Name == TargetPort(t.Service) && t.Access.Protocol == t.Protocol, "the port must have the service's name and protocol")
		own.check(t.Gateway == nil && !t.hasPortRanges(), "a target supports neither an egress gateway nor port ranges")
		own.check(t.Protocol == TCP || len(t.Hosts) == 1 && !isWildcard(t.Hosts[0]), "an HTTP target needs exactly one exact host")
		own.check(!slices.ContainsFunc(t.Providers, func(p Provider) bool { return p.KeepToken || !v.providerNames[p.Name] }),
			"each provider must be one of the gateway's, and must not forward its tokens")
		own.policy(&t.Access)
		v.errs = append(v.errs, own.errs...)
	}
}
