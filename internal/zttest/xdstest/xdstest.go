// Package xdstest provides the sample configurations that the tests in xds and in test/xds share. It does not start Envoy.
package xdstest

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/internal/net/egressaddr"
	"github.com/ztmesh/ztmesh/internal/zttest/xdscheck"
	"github.com/ztmesh/ztmesh/xds"
)

// Instance is a proxy without an agent.
var Instance = xds.Instance{ID: "i-1", Address: "127.0.0.21", Egress: "127.0.0.11", Secrets: xds.FromADS}

// MustBuild builds the resources of Instance and checks that they are consistent.
func MustBuild(t testing.TB, c *xds.Config) *xds.Resources {
	t.Helper()
	r, err := xds.Build(c, Instance)
	Check(t, err)
	Check(t, xdscheck.Consistent(r))
	return r
}

// WithHash wraps an arbitrary message in a resource with the correct version hash.
func WithHash(t *testing.T, name string, m proto.Message) *xds.Resource {
	t.Helper()
	body, err := anypb.New(m)
	Check(t, err)
	sum := sha256.Sum256(body.GetValue())
	return &xds.Resource{Type: body.GetTypeUrl(), Name: name, Version: hex.EncodeToString(sum[:16]), Body: body}
}

// WebConfig returns a workload that may call every port of orders.
func WebConfig() *xds.Config {
	dest := func(port, host string, n uint32, p xds.Protocol, aliases ...string) xds.Destination {
		return xds.Destination{Service: "shop/orders", Port: port, ID: ID("shop/orders"), Protocol: p, Host: host, Aliases: aliases, PortNumber: n}
	}
	return &xds.Config{
		TrustDomain: TrustDomain, Workload: "shop/web", ID: ID("shop/web"), MaxConnectionAge: 30 * time.Minute,
		Destinations: []xds.Destination{
			dest("http", "orders.shop.mesh", 8080, xds.HTTP, "http.orders.shop.mesh"),
			dest("grpc", "grpc.orders.shop.mesh", 9090, xds.GRPC),
			dest("tcp", "tcp.orders.shop.mesh", 7000, xds.TCP),
		},
		TCPCalls: []xds.TCPCall{
			{LocalPort: 15432, Service: "shop/orders", Port: "tcp"},
			{LocalPort: 15433, Service: "shop/other", Port: "tcp"}, // no grant, so no listener
		},
	}
}

// TrustDomain is the trust domain of every sample.
const TrustDomain = "shop.example"

// Check ends the test if err is not nil.
func Check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// GRPCContentType is a header line, and ClosedPort is an address on which nothing listens.
const (
	GRPCContentType = "Content-Type: application/grpc"
	ClosedPort      = "127.0.0.1:1"
)

// ManyPeers returns peers whose addresses sort both before and after loopback addresses.
func ManyPeers(n int, target string) (out []xds.Peer) {
	for i := range n {
		address := netip.AddrFrom4([4]byte{[]byte{10, 192}[i%2], byte(i >> 16), byte(i >> 8), byte(i)})
		out = append(out, xds.Peer{Address: netip.AddrPortFrom(address, 8080), Target: target})
	}
	return out
}

// Edge gateways, and the sites that they publish for the workload of OrdersConfig.
const (
	PublicGateway = "edge/public"
	OtherGateway  = "edge/other"
	OrdersSite    = "orders.corp.example"
	SecondSite    = "second.corp.example"
)

// AddGatewayAccess lets a gateway with a login at provider "one" connect to a port.
func AddGatewayAccess(in *xds.Inbound, gateway string, hosts ...string) {
	in.Gate = append(slices.Clone(in.Gate), xds.GateEntry{ID: ID(gateway), Key: "zt." + gateway})
	in.Entrances = append(in.Entrances, xds.Entrance{Gateway: gateway, IDs: []string{ID(gateway)}, Hosts: hosts, LoginProvider: "one"})
}

// CallersNamed returns the callers with the given "namespace/name" references.
func CallersNamed(refs ...string) (c xds.Callers) {
	for _, ref := range refs {
		c.IDs = append(c.IDs, ID(ref))
	}
	return c
}

// ID returns the SPIFFE ID for a "namespace/name" reference.
func ID(ref string) string {
	ns, name, _ := strings.Cut(ref, "/")
	return "spiffe://" + TrustDomain + "/ns/" + ns + "/sa/" + name
}

// AccountPrefix returns the prefix of all SPIFFE IDs in a namespace.
func AccountPrefix(ns string) string { return "spiffe://" + TrustDomain + "/ns/" + ns + "/sa/" }

// OrdersConfig returns the configuration of a callee whose rules overlap in every possible way.
func OrdersConfig(target, tcpTarget string) *xds.Config {
	gate := []xds.GateEntry{}
	for _, ref := range []string{"shop/web", "shop/cart", "ops/probe", "far/stranger"} {
		gate = append(gate, xds.GateEntry{ID: ID(ref), Key: "zt." + strings.ReplaceAll(ref, "/", "-")})
	}
	exact := func(p string) xds.Path { return xds.Path{Value: p, Kind: xds.Exact} }
	rest := func(p string) xds.Path { return xds.Path{Value: p, Kind: xds.Rest} }
	web := xds.Callers{IDs: []string{ID("shop/web")}}
	shop := xds.Callers{Prefixes: []string{AccountPrefix("shop")}}
	anyone := xds.Callers{Any: true}
	return &xds.Config{
		TrustDomain: TrustDomain, Workload: "shop/orders", ID: ID("shop/orders"), MaxConnectionAge: 30 * time.Minute,
		Inbound: []xds.Inbound{
			{Name: "http", Port: 8080, Target: target, Protocol: xds.HTTP, Hosts: []string{"orders.shop.mesh", "http.orders.shop.mesh"}, Gate: gate, Rules: []xds.Rule{
				{Grant: "shop/a-read", Callers: web, Methods: []string{"GET"}, Paths: []xds.Path{rest("/orders")}},
				{Grant: "shop/b-deep", Callers: web, Methods: []string{"PUT"}, Paths: []xds.Path{rest("/orders/deep"), exact("/one")}},
				{Grant: "shop/c-shop", Callers: shop, Methods: []string{"POST", "DELETE"}, Paths: []xds.Path{exact("/orders"), rest("/orders/deep")}},
				{Grant: "shop/d-public", Callers: anyone, Methods: []string{"GET"}, Paths: []xds.Path{exact("/public")}},
				{Grant: "shop/e-ops", Callers: xds.Callers{IDs: []string{ID("ops/probe")}}},
				{Grant: "shop/f-patch", Callers: anyone, Methods: []string{"PATCH"}},
				{Grant: "shop/g-all", Callers: shop, Paths: []xds.Path{exact("/all")}},
			}},
			{Name: "grpc", Port: 9090, Target: target, Protocol: xds.GRPC, Hosts: []string{"grpc.orders.shop.mesh"}, Gate: gate, Rules: []xds.Rule{
				{Grant: "shop/h-grpc", Callers: web, Methods: []string{"POST"}, Paths: []xds.Path{{Value: "/pkg.S/", Kind: xds.OneSegment}}},
				{Grant: "shop/i-rest", Callers: web, Methods: []string{"PUT"}, Paths: []xds.Path{rest("/pkg.S")}},
			}},
			{Name: "tcp", Port: 7000, Target: tcpTarget, Protocol: xds.TCP, Gate: gate[:1], Rules: []xds.Rule{
				{Grant: "shop/t-tcp", Callers: web},
			}},
		},
	}
}

// The host names of the ports in OrdersConfig.
const (
	OrdersHost = "orders.shop.mesh"
	GRPCHost   = "grpc.orders.shop.mesh"
)

// The wildcards in these tests end in .localhost, because Envoy resolves such names to the loopback addresses without
// a DNS server.

// EgressConfig returns a workload that has a grant for the given services and for nothing else.
func EgressConfig(services ...xds.Egress) *xds.Config {
	c := WebConfig()
	c.Destinations, c.TCPCalls, c.Egress, c.ForbiddenAddresses = nil, nil, services, egressaddr.Format(egressaddr.ReservedRanges())
	for i := range services {
		if e := &services[i]; e.Protocol.IsHTTP() {
			e.Rules = []xds.Rule{{Grant: e.Service, Callers: xds.Callers{IDs: []string{c.ID}}}}
		} else {
			e.ConnectionGrant = e.Service
		}
	}
	return c
}

// LookalikeNamespace sorts before the namespaces of real destinations, so a lookalike is the model of each shared virtual host.
const LookalikeNamespace = "aaa"

// WithLookalikes returns a copy of a configuration with so many similar destinations that they share virtual hosts.
// No lookalike gets the virtual address with the reserved number.
func WithLookalikes(conf *xds.Config, reserved uint32) *xds.Config {
	out := *conf
	for i := range 60 {
		name := fmt.Sprint("s", i)
		d := xds.Destination{
			Service: LookalikeNamespace + "/" + name, Port: "http", ID: ID(LookalikeNamespace + "/" + name), Protocol: xds.HTTP,
			Host: name + "." + LookalikeNamespace + ".mesh", PortNumber: 80, Number: uint32(1 + i),
		}
		if d.Number == reserved || slices.ContainsFunc(conf.Destinations, func(o xds.Destination) bool { return o.Number == d.Number }) {
			continue
		}
		out.Destinations = append([]xds.Destination{d}, out.Destinations...)
		out.Kubernetes.Calls = append([]xds.KubernetesCall{{
			Name: "kubernetes/main/" + d.Service + "/80", Addresses: []string{fmt.Sprint("10.96.0.", i)}, Port: 80, To: d,
			Via: xds.ViaEndpoints, Host: name, Hosts: []string{name}, ClusterIP: true,
		}}, out.Kubernetes.Calls...)
	}
	return &out
}

// The hosts and ports of PublicConfig.
const (
	WikiHost    = "wiki.corp.example" // requires a user
	BlogHost    = "blog.corp.example" // accepts anonymous requests
	LimitedHost = "limited.corp.example"
	LoginHost   = "login.corp.example"
	TunnelHost  = "wiki.wiki.mesh"
	StoreHost   = "store.example" // has a certificate of its own

	HTTPSPort, ProxiedPort, BalancedPort, PlainPort = 8443, 8444, 8445, 8480
)

// PublicHosts returns the given hosts on one port of an edge gateway.
func PublicHosts(port uint32, hosts ...string) (out []xds.PublicHost) {
	for _, h := range hosts {
		out = append(out, xds.PublicHost{Host: h, Port: port, PublicPort: 443})
	}
	return out
}

// PublicConfig returns a gateway's configuration. Its backend wiki/ungranted has no destination.
func PublicConfig() *xds.Config {
	users, anyone := []xds.Backend{{Service: "wiki/wiki", Port: "http", Weight: 1}}, []xds.Backend{{Service: "wiki/wiki", Port: "http", Weight: 1, Anonymous: true}}
	ungranted := xds.Backend{Service: "wiki/ungranted", Port: "http", Weight: 1}
	cors := &xds.CORS{Origins: []string{"https://app.example"}, Methods: []string{"GET", "POST"}, Credentials: true, MaxAge: time.Minute}
	all := []xds.SiteRule{{Backends: anyone}}
	return &xds.Config{
		TrustDomain: TrustDomain, Workload: PublicGateway, ID: ID(PublicGateway), MaxConnectionAge: 30 * time.Minute,
		Destinations: []xds.Destination{{
			Service: "wiki/wiki", Port: "http", ID: ID("wiki/wiki"), Protocol: xds.HTTP, Host: "wiki.wiki.mesh", PortNumber: 8080, Upgrades: []string{"websocket"},
		}, {
			Service: "wiki/wiki", Port: "pg", ID: ID("wiki/wiki"), Protocol: xds.TCP, Host: TunnelHost, PortNumber: 5432,
		}},
		Gateway: &xds.Gateway{Ingress: &xds.GatewayIngress{
			Ports:    []xds.PublicPort{{Port: HTTPSPort}, {Port: ProxiedPort, ProxyProtocol: true}, {Port: BalancedPort, TrustedHops: 1}},
			HTTPPort: PlainPort, ACMEThumbprint: "thumb-print",
			Certificates: []xds.PublicCertificate{
				{Name: "credential/corp", Port: HTTPSPort, Hosts: []string{"*.corp.example"}, Ready: true},
				{Name: "acme/" + StoreHost, Port: HTTPSPort, Hosts: []string{StoreHost}},
				{Name: "acme/new.corp.example", Port: HTTPSPort, Hosts: []string{"new.corp.example"}},
				{Name: "credential/corp", Port: ProxiedPort, Hosts: []string{"proxied.corp.example"}, Ready: true},
				{Name: "credential/corp", Port: BalancedPort, Hosts: []string{"balanced.corp.example"}, Ready: true},
			},
			Tunnels: []xds.Tunnel{{Service: "wiki/wiki", Port: "pg"}},
			Login:   &xds.GatewayLogin{Provider: "one", PublicHost: xds.PublicHost{Host: LoginHost, Port: HTTPSPort, PublicPort: 4443}},
			Sites: []xds.Site{
				{Route: "wiki/wiki", Hosts: PublicHosts(HTTPSPort, WikiHost), CORS: cors, Rules: []xds.SiteRule{
					{Paths: Patterns("/ungranted"), Backends: []xds.Backend{ungranted}},
					{Paths: Patterns("/canary"), Backends: []xds.Backend{anyone[0], ungranted}},
					{Paths: Patterns("/old"), Redirect: &xds.Redirect{Path: "/new", Status: 302}},
					{Backends: users},
				}},
				{Route: "wiki/blog", Hosts: PublicHosts(HTTPSPort, BlogHost, StoreHost), Rules: []xds.SiteRule{
					{Paths: Patterns("/old/**"), Redirect: &xds.Redirect{Path: "/new", Status: 301}},
					{Paths: Patterns("/moved"), Redirect: &xds.Redirect{Host: "other.example", Port: 443, Status: 307}},
					{Paths: Patterns("/upload", "/users/*/avatar"), Methods: []string{"POST", "PUT"}, Backends: anyone, MaxBodyBytes: 1000},
					{
						Headers: []xds.Header{{Name: "x-beta", Values: []string{"a.b", "yes"}}}, Backends: anyone,
						RequestHeaders:  xds.HeaderChanges{Set: map[string]string{"x-tier": "100% %PROTOCOL%"}, Remove: []string{"x-beta"}},
						ResponseHeaders: xds.HeaderChanges{Add: map[string]string{"x-served": "beta"}},
					},
					{Methods: []string{"GET", "HEAD", "POST"}, Backends: anyone},
				}},
				{Route: "wiki/limited", Hosts: PublicHosts(HTTPSPort, LimitedHost), CORS: cors, RequestsPerMinute: 1, Rules: []xds.SiteRule{
					{Paths: Patterns("/own"), Backends: anyone, RequestsPerMinute: 1}, all[0],
				}},
				{Route: "wiki/proxied", Hosts: PublicHosts(ProxiedPort, "proxied.corp.example"), Rules: all},
				{Route: "wiki/balanced", Hosts: PublicHosts(BalancedPort, "balanced.corp.example"), Rules: all},
			},
		}},
	}
}

// RulesConfig returns a port with these rules and an open gate.
func RulesConfig(target string, rules ...xds.Rule) *xds.Config {
	c := OrdersConfig(target, "127.0.0.1:1")
	c.Inbound = c.Inbound[:1]
	c.Inbound[0].Rules = rules
	return c
}

// ByWeb returns the callers that consist of the workload of WebConfig.
func ByWeb() xds.Callers { return xds.Callers{IDs: []string{ID("shop/web")}} }

// Patterns returns a path of the kind Pattern for each value.
func Patterns(list ...string) []xds.Path {
	var out []xds.Path
	for _, p := range list {
		out = append(out, xds.Path{Value: p, Kind: xds.Pattern})
	}
	return out
}

// Claim returns a condition on a claim. Spaces separate the elements of the path.
func Claim(kind xds.ClaimKind, path string, values ...string) xds.Claim {
	return xds.Claim{Path: strings.Split(path, " "), Kind: kind, Values: values}
}

// TokenConfig returns a configuration with one port that verifies JWTs from two providers.
func TokenConfig(target string, one, two xds.Provider) *xds.Config {
	c := OrdersConfig(target, "127.0.0.1:1")
	c.Inbound = c.Inbound[:1]
	c.Inbound[0].Rules = []xds.Rule{{Grant: "shop/all", Callers: xds.Callers{Any: true}}}
	c.Providers = []xds.Provider{one, two}
	c.StripHeaders = []string{"x-user"}
	return c
}

// Provider returns an enforced JWT provider with inline keys.
func Provider(name, keys string) xds.Provider {
	return xds.Provider{
		Name: name, Issuer: "https://" + name + ".example", Audiences: []string{"orders"}, InlineKeys: keys,
		ClockSkew: 5 * time.Minute, Enforced: true, Headers: []xds.ClaimHeader{{Header: "x-user", Path: []string{"sub"}}},
	}
}

// LoadsOnDemand reports whether a resource is a cluster that Envoy loads on demand.
func LoadsOnDemand(r *xds.Resource) bool {
	if r.Type != xds.ClusterType {
		return false
	}
	_, marked := xds.ReadOnDemand(r.Body)
	return marked
}

// AllowPlaintext returns an edit that gives a port one Exception.
func AllowPlaintext(until time.Time, cidrs ...string) func(*xds.Inbound) {
	return func(in *xds.Inbound) {
		in.Plaintext = []xds.Plaintext{{Exception: "shop/old", CIDRs: cidrs, Until: until}}
	}
}

// UserBlock returns a Block for users of a provider, as the control plane compiles it.
func UserBlock(name, provider, subjectClaim string, subjects ...string) xds.Block {
	return xds.Block{Name: "shop/" + name, Issuer: "https://" + provider + ".example", Users: &xds.Users{
		Provider: provider, Claims: []xds.Claim{Claim(xds.StringClaim, subjectClaim, subjects...)},
	}}
}

// WithCrowd adds a set of callers to the gate of each port.
func WithCrowd(c *xds.Config) *xds.Config {
	var set []string
	for i := range 200 {
		set = append(set, ID(fmt.Sprintf("crowd/%s%d", strings.Repeat("w", 1+i%50), i)))
	}
	for i := range c.Inbound {
		c.Inbound[i].GateSet = set
	}
	return c
}

// GreeterConfig returns the configuration of a workload with one server-first TCP port.
func GreeterConfig(target string, callers ...string) *xds.Config {
	c := &xds.Config{
		TrustDomain: TrustDomain, Workload: "shop/greeter", ID: ID("shop/greeter"), MaxConnectionAge: 30 * time.Minute,
		Inbound: []xds.Inbound{{Name: "tcp", Port: 7000, Target: target, Protocol: xds.TCP, ServerFirst: true}},
	}
	in := &c.Inbound[0]
	for _, ref := range callers {
		in.Gate = append(in.Gate, xds.GateEntry{ID: ID(ref), Key: "zt." + ref})
		in.Rules = append(in.Rules, xds.Rule{Grant: "shop/greets", Callers: xds.Callers{IDs: []string{ID(ref)}}})
	}
	return c
}
