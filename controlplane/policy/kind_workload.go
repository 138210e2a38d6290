package policy

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The protocols of a port.
const (
	HTTP  = "http"
	HTTP2 = "http2"
	GRPC  = "grpc"
	TCP   = "tcp"
)

// webSocket is the only supported upgrade protocol.
const webSocket = "websocket"

// The values of encodedSlashes.
const (
	allowSlashes  = "allow"
	refuseSlashes = "refuse"
)

// Workload is a declared identity and the ports that it serves. It is immutable.
type Workload struct {
	Ref        spec.Ref
	ID         string      // "spiffe://shop.example/ns/shop/sa/web"
	Ports      []Port      // sorted by Number, then Name
	TCPCalls   []TCPCall   // sorted by LocalPort
	Authorizer *Authorizer // nil if the workload has none
	Aliases    []string    // existing host names that callers already use; sorted
	Intercept  Interception
	DNSServers []string // DNS servers that may be queried although other destinations are refused; sorted
	// UDPDestinations lists the destinations that are exempt if Index.RefusesUDP is true; sorted.
	UDPDestinations []string
	// Addresses lists the further addresses of the workload's hosts, as single addresses and ranges; sorted.
	Addresses []netip.Prefix
	// InstanceCA is nil unless the workload's instances have CAs of their own.
	InstanceCA *InstanceCA

	oauth2Proxy, oauth2Provider string // the OAuth2ProxyHeaders and the OAuth2ProxyProvider of all HTTP ports

	inPods    bool                // the instances are pods, so Kubernetes Services can select them
	otherUDP  string              // empty means the cluster's default
	accessLog string              // empty means the Mesh default
	accepted  []string            // the acceptExternal field; sorted
	consent   Consent             // the acceptAddresses field
	identity  string              // the issuer of the workload's certificates; empty means the Mesh default
	entry     *Entry              // nil if the workload has no SPIRE registration entry
	hosts     [][]string          // parallel to Ports
	listed    map[string][]string // the hosts field of each port that sets it, by port name; lowercase and sorted
	forPeers  []Port              // a copy of Ports without the fields that are not sent to calling proxies
}

// Port is a port that a workload serves.
type Port struct {
	Name           string
	Number         uint32 // the port that callers connect to
	Target         string // the application's address, such as "127.0.0.1:8080"; defaults to Number on 127.0.0.1
	Protocol       string // HTTP, HTTP2, GRPC or TCP
	WebSocket      bool   // accepts WebSocket upgrades; HTTP only
	GRPC           bool   // also serves gRPC; HTTP only
	ServerFirst    bool   // the application sends data first; TCP only
	EncodedSlashes bool   // paths may contain encoded slashes; unused for TCP
	RefusesSlashes bool   // the spec denies encoded slashes explicitly, so they do not pass through a gateway either
	HealthPath     string // returns 200 when the application is ready; empty disables checks; HTTP and HTTP2 only
	FixedTarget    bool   // the spec sets Target, so the proxy dials exactly that address
	PerConnection  bool   // each client connection gets its own connection to the application; unused for TCP
	Continuous     bool   // the agent authorizes open streams again; unused for TCP; see Index.IsContinuous
	AuthorizeOnce  bool   // the port is not continuous by default; unused for TCP
	Affinity       Affinity
	// OAuth2ProxyHeaders and OAuth2ProxyProvider are the workload's fields of these names. They are empty for TCP.
	OAuth2ProxyHeaders, OAuth2ProxyProvider string
	Limits
}

// Affinity defines which calls go to the same instance. At most one of Cookie, Header and Caller is set.
type Affinity struct {
	Cookie string
	Header string // lowercase
	Caller bool
	Opaque bool // the proxy's cookie does not hold the instance's address
}

// forPeers returns p without the fields that are not sent to calling proxies. It keeps GRPC for the ports of Services.
func (p Port) forPeers() Port {
	p.Target, p.EncodedSlashes, p.HealthPath, p.MaxConnections = "", false, "", 0
	p.FixedTarget, p.Continuous, p.RefusesSlashes, p.OAuth2ProxyHeaders, p.OAuth2ProxyProvider = false, false, false, "", ""
	p.AuthorizeOnce = false
	return p
}

// Entry is a SPIRE registration entry.
type Entry struct {
	Parent    string   // the SPIFFE ID of a SPIRE agent or a node alias
	Selectors []string // "type:value"; sorted
}

// Authorizer is an external authorizer that runs on the workload's host.
type Authorizer struct {
	Target       string // a loopback address and port
	Timeout      time.Duration
	MaxBodyBytes uint32
	Headers      []string // headers that the authorizer may set; lowercase and sorted
}

// TCPCall is a TCP service that a workload calls through a local port. If the Port field is empty,
// Index.Calls fills it in.
type TCPCall struct {
	Service   spec.Ref
	Port      string // empty means the service's only TCP port
	LocalPort uint32
}

func newWorkload(trustDomain string, ref spec.Ref, w *ztv1.Workload) *Workload {
	out := &Workload{Ref: ref, ID: ID(trustDomain, ref), Aliases: sortedSet(w.GetAliases()), Intercept: interceptionOf(w), identity: w.GetIdentity()}
	out.accepted, out.DNSServers = sortedSet(w.GetAcceptExternal()), sortedSet(w.GetDnsServers())
	out.accessLog, out.InstanceCA = w.GetAccessLog(), newInstanceCA(ref.Namespace, w)
	out.Addresses, out.consent = hostAddresses(w.GetAddresses()), newConsent(w.GetAcceptAddresses())
	out.otherUDP, out.UDPDestinations = w.GetOtherUdp(), sortedSet(w.GetUdpDestinations())
	out.inPods = w.GetAttest().GetKubernetes() != nil
	if e := w.GetAttest().GetSpire(); e != nil {
		out.entry = &Entry{Parent: e.GetParent(), Selectors: sortedSet(e.GetSelectors())}
	}
	for _, p := range w.GetServes() {
		out.Ports = append(out.Ports, Port{
			Name: p.GetName(), Number: p.GetPort(), Protocol: p.GetProtocol(),
			Target:         cmp.Or(p.GetTarget(), fmt.Sprintf("127.0.0.1:%d", p.GetPort())),
			WebSocket:      p.GetProtocol() == HTTP && slices.Equal(sortedSet(p.GetUpgrades()), []string{webSocket}),
			GRPC:           p.GetProtocol() == HTTP && p.GetGrpc() && !p.GetPerConnection(),
			ServerFirst:    p.GetProtocol() == TCP && p.GetServerFirst(),
			HealthPath:     p.GetHealthPath(),
			EncodedSlashes: p.GetProtocol() != TCP && p.GetEncodedSlashes() == allowSlashes,
			RefusesSlashes: p.GetProtocol() != TCP && p.GetEncodedSlashes() == refuseSlashes,
			FixedTarget:    p.GetTarget() != "",
			PerConnection:  p.GetProtocol() != TCP && p.GetPerConnection(),
			Continuous:     p.GetProtocol() != TCP && p.GetContinuous(),
			AuthorizeOnce:  p.GetProtocol() != TCP && p.GetAuthorizeOnce(),
			Affinity:       Affinity{Cookie: p.GetAffinity().GetCookie(), Header: strings.ToLower(p.GetAffinity().GetHeader()), Caller: p.GetAffinity().GetCaller(), Opaque: p.GetAffinity().GetOpaque()},
			Limits:         limitsOf(p),
		})
		if p.GetProtocol() != TCP {
			out.oauth2Proxy, out.oauth2Provider = w.GetOauth2ProxyHeaders(), w.GetOauth2ProxyProvider()
			last := &out.Ports[len(out.Ports)-1]
			last.OAuth2ProxyHeaders, last.OAuth2ProxyProvider = out.oauth2Proxy, out.oauth2Provider
		}
		if len(p.GetHosts()) > 0 {
			if out.listed == nil {
				out.listed = map[string][]string{}
			}
			out.listed[p.GetName()] = lowercaseSet(p.GetHosts())
		}
	}
	slices.SortFunc(out.Ports, comparePorts)
	for _, p := range out.Ports {
		out.hosts = append(out.hosts, hosts(ref, out.Ports, p.Name))
		out.forPeers = append(out.forPeers, p.forPeers())
	}
	for _, c := range w.GetTcpCalls() {
		// Skip invalid calls.
		if service, port, err := spec.ParseServicePort(c.GetService(), ref.Namespace); err == nil {
			out.TCPCalls = append(out.TCPCalls, TCPCall{Service: service, Port: port, LocalPort: c.GetLocalPort()})
		}
	}
	slices.SortFunc(out.TCPCalls, func(a, b TCPCall) int {
		return cmp.Or(cmp.Compare(a.LocalPort, b.LocalPort), a.Service.Compare(b.Service), cmp.Compare(a.Port, b.Port))
	})
	if a := w.GetExternalAuthorizer(); a != nil {
		out.Authorizer = &Authorizer{Target: a.GetTarget(), Timeout: spec.DefaultAuthorizerTimeout, MaxBodyBytes: a.GetMaxBodyBytes()}
		if t := a.GetTimeout(); t != nil {
			out.Authorizer.Timeout = t.AsDuration()
		}
		out.Authorizer.Headers = lowercaseSet(a.GetHeaders())
	}
	return out
}

// lowercaseSet returns the distinct values in lowercase, sorted.
func lowercaseSet(values []string) (out []string) {
	for _, v := range values {
		out = append(out, strings.ToLower(v))
	}
	return sortedSet(out)
}

func (c *change) addWorkload(d *spec.Document) {
	ref := d.Ref()
	w := newWorkload(c.trustDomain, ref, d.GetWorkload())
	c.workloads.Insert(key(ref), w)
	for _, call := range w.TCPCalls {
		c.tcpCallers.Insert(pairKey(key(call.Service), ref), ref)
	}
	c.addAliases(ref, w.Aliases)
}

func (c *change) removeWorkload(ref spec.Ref) {
	w, ok := c.workloads.Delete(key(ref))
	if !ok {
		return
	}
	for _, call := range w.TCPCalls {
		c.tcpCallers.Delete(pairKey(key(call.Service), ref))
	}
	c.removeAliases(ref, w.Aliases)
}

// ID returns the SPIFFE ID of a workload.
func ID(trustDomain string, ref spec.Ref) string {
	return IDPrefix(trustDomain, ref.Namespace) + ref.Name
}

// IDPrefix returns the prefix of all SPIFFE IDs in a namespace. No ID from another namespace has this prefix.
func IDPrefix(trustDomain, namespace string) string {
	return "spiffe://" + trustDomain + "/ns/" + namespace + "/sa/"
}

// parseID is the inverse of ID. It accepts only the canonical form.
func parseID(trustDomain, id string) (spec.Ref, bool) {
	rest, ok := strings.CutPrefix(id, "spiffe://"+trustDomain+"/ns/")
	if !ok {
		return spec.Ref{}, false
	}
	namespace, name, ok := strings.Cut(rest, "/sa/")
	if !ok {
		return spec.Ref{}, false
	}
	ref, err := spec.ParseRef(namespace+"/"+name, "")
	return ref, err == nil
}

// Hosts returns the host names of a port, with the primary name first, or nil if the port does not exist. The
// result does not include the names of Services. The caller must not modify it.
//
// If the workload shop/orders has one HTTP port (http, http2, or grpc), the port's name is orders.shop.mesh.
// If it has several, each port is named <port>.orders.shop.mesh, and the lowest-numbered port is also named
// orders.shop.mesh. Every TCP port is named orders.shop.mesh, which is used only as the SNI.
func (w *Workload) Hosts(port string) []string {
	for i := range w.Ports {
		if w.Ports[i].Name == port {
			return w.hosts[i]
		}
	}
	return nil
}

// plainHost returns the .mesh name of a service without a port name.
func plainHost(ref spec.Ref) string { return ref.Name + "." + ref.Namespace + spec.HostSuffix }

// hosts returns the host names of one port of ref. ports must be sorted by number.
func hosts(ref spec.Ref, ports []Port, port string) []string {
	p := portOf(ports, port)
	if p == nil {
		return nil
	}
	plain := plainHost(ref)
	if p.Protocol == TCP {
		return []string{plain}
	}
	first, count := -1, 0
	for i := range ports {
		if ports[i].Protocol == TCP {
			continue
		}
		count++
		if first < 0 {
			first = i
		}
	}
	switch {
	case count == 1:
		return []string{plain}
	case ports[first].Name == port:
		return []string{port + "." + plain, plain}
	}
	return []string{port + "." + plain}
}

func (w *Workload) port(name string) *Port { return portOf(w.Ports, name) }

func portOf(ports []Port, name string) *Port {
	for i := range ports {
		if ports[i].Name == name {
			return &ports[i]
		}
	}
	return nil
}

func comparePorts(a, b Port) int {
	if a.Number != b.Number {
		return int(a.Number) - int(b.Number)
	}
	return strings.Compare(a.Name, b.Name)
}

// choosePort returns the named port. If the name is empty, it returns the workload's only port. If no port
// qualifies, the returned hint explains why.
func choosePort(w *Workload, name string) (p *Port, hint string) {
	if len(w.Ports) == 0 {
		return nil, fmt.Sprintf("%s serves no ports, so it can only be a caller; to make it a service, add a port to its \"serves\" list", w.Ref)
	}
	if name == "" {
		if len(w.Ports) == 1 {
			return &w.Ports[0], ""
		}
		return nil, fmt.Sprintf("%s has %s; specify which port to call", w.Ref, w.portList())
	}
	if p = w.port(name); p == nil {
		return nil, fmt.Sprintf("%s has no port named %s; it has %s", w.Ref, name, w.portList())
	}
	return p, ""
}

// Limits holds the timeouts and the connection limit of a port. They are the same for all callers.
type Limits struct {
	Timeout        time.Duration // 0 means no limit
	IdleTimeout    time.Duration
	MaxConnections uint32 // 0 means that only the proxy's own limit applies
}

func limitsOf(of interface {
	GetProtocol() string
	GetTimeout() *durationpb.Duration
	GetIdleTimeout() *durationpb.Duration
	GetMaxConnections() uint32
},
) Limits {
	l := Limits{of.GetTimeout().AsDuration(), spec.DefaultIdleTimeout, of.GetMaxConnections()}
	if of.GetProtocol() == TCP {
		l.IdleTimeout = spec.DefaultTCPIdleTimeout
	}
	if idle := of.GetIdleTimeout(); idle != nil {
		l.IdleTimeout = idle.AsDuration()
	}
	return l
}

// wider combines two Limits by choosing the more permissive value of each timeout. If several workloads with
// different Limits serve the same port, the callers' proxies use the combined Limits.
func (l Limits) wider(o Limits) Limits {
	out := Limits{Timeout: max(l.Timeout, o.Timeout), IdleTimeout: max(l.IdleTimeout, o.IdleTimeout)}
	if l.Timeout == 0 || o.Timeout == 0 {
		out.Timeout = 0
	}
	return out
}

// RefusesUDP reports whether agents reject a workload's UDP packets, apart from DNS queries and the packets to
// Workload.UDPDestinations. In a cluster that an earlier version created, the workload must opt in, either with
// otherUDP or by listing destinations.
func (ix *Index) RefusesUDP(w *Workload) bool {
	if w.otherUDP != "" {
		return w.Intercept.RefuseOthers && w.otherUDP == "refuse"
	}
	return w.Intercept.RefuseOthers && (len(w.UDPDestinations) > 0 || ix.isNewCluster())
}
