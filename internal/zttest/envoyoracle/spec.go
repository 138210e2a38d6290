package envoyoracle

import (
	"cmp"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/reqgen"
	"github.com/ztmesh/ztmesh/internal/zttest/script"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	"github.com/ztmesh/ztmesh/xds"
)

// Spec is a spec together with its index. The index excludes expired Blocks and expired Exceptions.
type Spec struct {
	Docs      []*spec.Document
	Index     *policy.Index
	Instances []policy.Instance // the instances in the mesh; must match the Instances field of the requests
}

// NewSpec returns a Spec for documents that have passed spec.Check.
func NewSpec(trustDomain string, docs []*spec.Document) *Spec {
	ix, _ := policy.New(trustDomain, docs).WithoutExpired(time.Now())
	return &Spec{Docs: docs, Index: ix}
}

// The protocols that a probe can use.
const (
	HTTP1 = "HTTP/1.1"
	HTTP2 = "HTTP/2"
	TCP   = "tcp"
)

// Probe is a request and the protocol over which it is sent.
type Probe struct {
	reqgen.Request
	Protocol string
	Reduced  bool // the login token has only the values that servers put into a large token
}

func (q Probe) String() string {
	return fmt.Sprintf("%s %+v target %q authorization %q login %+v %+v reduced %t", q.Protocol, q.Request.Request, q.Target, q.Authorization, q.Token.Login, q.Login, q.Reduced)
}

// ProxyFor returns the workload whose proxy authorizes a request. That is normally the destination workload.
// For a request to an external service, it is the calling workload.
func (s *Spec) ProxyFor(r policy.Request) (spec.Ref, bool) {
	if d := s.external(r.Service); d != nil {
		if !hasFixedServers(d) || r.TCP != (spec.ExternalProtocol(d.GetService().GetExternal()) == policy.TCP) || r.Port != "" && r.Port != spec.ExternalPort {
			return spec.Ref{}, false
		}
		namespace, name, ok := strings.Cut(strings.TrimPrefix(r.CallerID, "spiffe://"+s.Index.TrustDomain()+"/ns/"), "/sa/")
		ref := spec.Ref{Namespace: namespace, Name: name}
		w, declared := s.Index.Workload(ref)
		if !ok || !declared || w.ID != r.CallerID || s.Index.IsGateway(ref) {
			return spec.Ref{}, false
		}
		if s.routedElsewhere(ref, r) {
			return spec.Ref{}, false
		}
		// A workload can call a TCP service only if it declares a local port for that service.
		return ref, !r.TCP || slices.ContainsFunc(w.TCPCalls, func(c policy.TCPCall) bool { return c.Service == r.Service })
	}
	_, ok := s.port(r)
	return r.Service, ok
}

// hasFixedServers reports whether the harness can point an external service at its application. It cannot if the proxy
// would resolve names itself, or would choose among several ports.
func hasFixedServers(d *spec.Document) bool {
	e := d.GetService().GetExternal()
	return e.GetPort() != 0 && len(e.GetAddresses()) == 0 && !slices.ContainsFunc(e.GetHosts(), spec.IsWildcard)
}

// routedElsewhere reports whether a request to an external service has a host that the caller's proxy routes
// to another service, and the evaluator agrees that the request does not reach the external service.
func (s *Spec) routedElsewhere(caller spec.Ref, r policy.Request) bool {
	if r.TCP {
		return false
	}
	authority := cmp.Or(r.Authority, s.external(r.Service).GetService().GetExternal().GetHosts()[0])
	if to, _, ok := s.Index.ServiceOfCall(caller, authority); ok && s.external(to) != nil && !hasFixedServers(s.external(to)) {
		return true
	}
	if s.Index.Decide(r).Allowed {
		return false
	}
	var hosts []string
	externals := s.Index.Externals(caller)
	for _, e := range externals {
		if e.Service != r.Service {
			hosts = append(hosts, e.Hosts...)
		}
	}
	hosts = append(hosts, slices.Concat(policy.OtherNames(s.Index.Destinations(caller), externals)...)...)
	host, _, _ := strings.Cut(strings.ToLower(r.Authority), ":")
	return slices.Contains(hosts, strings.TrimSuffix(host, "."))
}

// external returns the external service with the given name, or nil if there is none.
func (s *Spec) external(ref spec.Ref) *spec.Document {
	i := slices.IndexFunc(s.Docs, func(d *spec.Document) bool { return d.GetService().GetExternal() != nil && d.Ref() == ref })
	if i < 0 {
		return nil
	}
	return s.Docs[i]
}

// port returns the port that a request targets. It returns false if the port does not exist or uses a
// different protocol, in which case no proxy evaluates the request.
func (s *Spec) port(r policy.Request) (policy.Port, bool) {
	w, ok := s.Index.Workload(r.Service)
	if !ok {
		return policy.Port{}, false
	}
	for _, p := range w.Ports {
		if p.Name == r.Port || r.Port == "" && len(w.Ports) == 1 {
			return p, r.TCP == (p.Protocol == policy.TCP)
		}
	}
	return policy.Port{}, false
}

// methods are the methods that Envoy's HTTP/1.1 parser accepts.
var methods = []string{"GET", "POST", "DELETE", "HEAD", "OPTIONS", "PUT", "PATCH", "TRACE", "CONNECT"}

// Probes returns one probe for each protocol that can carry the given request. The result is empty if no
// proxy evaluates the request, or if the test cannot send from the request's source address.
func (s *Spec) Probes(r reqgen.Request) []Probe {
	if _, ok := s.ProxyFor(r.Request); !ok {
		return nil
	}
	if r.Source.IsValid() && !s.FromGateway(r.Request) && (!r.Source.Is4() || !r.Source.IsLoopback()) {
		return nil
	}
	// The harness runs proxies without an agent, which ignore the Exceptions of a server-first port.
	if p, _ := s.port(r.Request); r.Plaintext && p.ServerFirst && s.Index.Plaintext(r.Service, p.Name) != nil {
		return nil
	}
	if r.TCP {
		return s.withReduced([]Probe{{Request: r, Protocol: TCP}})
	}
	// Skip upgrade requests to the health path, because they would never receive a response. Envoy's health
	// check filter waits until a request is complete, and an upgrade request stays open.
	if r.Upgrade != "" && r.Path == policy.HealthPath {
		return nil
	}
	var out []Probe
	// Omit the HTTP/2 probe for requests that HTTP/2 cannot express. HTTP/2 sends an upgrade as an extended
	// CONNECT, so an upgrade request cannot have a method of its own. A plain CONNECT request cannot have a
	// path.
	if r.Target == "" && r.Method != "CONNECT" && (r.Upgrade == "" || r.Method == "GET") {
		out = append(out, Probe{Request: r, Protocol: HTTP2})
	}
	// In HTTP/1.1, the proxies ignore requests to upgrade to any protocol other than WebSocket.
	if slices.Contains(methods, r.Method) && (r.Upgrade == "" || strings.EqualFold(r.Upgrade, "websocket")) {
		out = append(out, Probe{Request: r, Protocol: HTTP1})
	}
	return s.withReduced(out)
}

// withReduced adds a probe with a reduced login token for each probe whose token the reduction changes.
func (s *Spec) withReduced(probes []Probe) []Probe {
	for _, q := range probes {
		reduced := q
		if reduced.Reduced = true; q.Login != nil && !reflect.DeepEqual(s.loginClaims(q), s.loginClaims(reduced)) {
			probes = append(probes, reduced)
		}
	}
	return probes
}

// ClosesSlowly reports whether a probe is malformed according to HTTP/2 (RFC 9113, section 8.3.1; RFC 8441,
// section 4). Envoy sends no response to such a request and closes the connection after one second.
func (s *Spec) ClosesSlowly(q Probe) bool {
	p, _ := s.port(q.Request.Request)
	takes := q.Upgrade == "" || p.WebSocket && strings.EqualFold(q.Upgrade, "websocket")
	return q.Protocol == HTTP2 && (!takes || !strings.HasPrefix(q.Path, "/") || strings.ContainsAny(q.Authority, "@"))
}

// The config method returns the configuration for a workload's proxies. It redirects every target address to
// the corresponding server in the harness.
func (s *Spec) config(c *Harness, ref spec.Ref) (*xds.Config, error) {
	conf, err := compile.Workload(s.Index, nil, ref)
	if err != nil {
		return nil, err
	}
	compile.RefusePlaintext(conf, s.Index, ref, func() []policy.Instance { return s.Instances })
	for i := range conf.Inbound {
		conf.Inbound[i].Target = c.app.listener.Addr().String()
		if conf.Inbound[i].ServerFirst {
			conf.Inbound[i].Target = c.app.greeter.Addr().String()
		}
	}
	behindGateway := slices.ContainsFunc(conf.Inbound, func(in xds.Inbound) bool { return len(in.Entrances) > 0 })
	for i := range conf.Providers {
		switch p := &conf.Providers[i]; {
		case p.InlineKeys == noKeys:
		case behindGateway && i%2 == 0: // fetched keys have a token cache of their own
			p.InlineKeys, p.KeysURI, p.CA = "", "http://keys.test/"+p.Name, ""
		default:
			p.InlineKeys, p.KeysURI, p.CA = specgen.JWKS(p.Name), "", ""
		}
	}
	if a := conf.Authorizer; a != nil {
		a.Target, a.Timeout = c.authorizer.address, authorizerTimeout
	}
	for i := range conf.Egress {
		// The harness has neither gateways nor credential values, so allowed requests would otherwise fail with a 503.
		e := &conf.Egress[i]
		e.CA, e.Credential, e.ClientCertificate, e.Gateway = "", nil, nil, nil
	}
	conf.ForwardProxy, conf.LoginKeys = nil, specgen.JWKS(loginSigner)
	return conf, nil
}

const (
	noKeys            = `{"keys":[]}`
	authorizerTimeout = 10 * time.Second // generous, so that a slow machine does not cause denials
)

// endpoints points every external host at the application, and every provider at the key server.
func (c *Harness) endpoints(conf *xds.Config) {
	at := c.app.listener.Addr().String()
	host, port, _ := strings.Cut(at, ":")
	var number uint32
	_, _ = fmt.Sscan(port, &number)
	clusters := map[string]*xds.Assignment{}
	for _, e := range conf.Egress {
		for _, h := range e.Hosts {
			name := xds.ExternalCluster(e.Service, h)
			clusters[name] = xds.NewAssignment(name, []xds.Endpoint{{Address: host, Port: number}})
		}
	}
	for _, p := range conf.Providers {
		name := xds.JWKSCluster(p.Name)
		clusters[name] = xds.NewAssignment(name, []xds.Endpoint{{Address: c.keys.Addr().String(), Port: uint32(c.keys.Port())}})
	}
	c.fleet.SetEndpoints(clusters)
}

// ScriptProbes returns the test requests (probes) for a line of a decision script. It returns no probes for a
// line that specifies a request time, because a real proxy always evaluates a request at the current time.
func (s *Spec) ScriptProbes(l script.Line) []Probe {
	if l.Timed {
		return nil
	}
	r := reqgen.Request{Request: l.Request, Authorization: s.scriptAuthorization(l)}
	if l.Request.Token.Login != nil {
		r.Login, r.Authorization = &reqgen.Login{Provider: l.Claimed.Provider, Claims: l.Claimed.Claims, Defect: l.Token}, nil
	}
	SetTime(&r, time.Now())
	return s.Probes(r)
}

// SetTime changes the time of a request, and shifts the user's login time by the same amount.
func SetTime(r *reqgen.Request, now time.Time) {
	shift := func(claims map[string]any) map[string]any {
		if at, ok := claims["auth_time"].(float64); ok && !r.Time.IsZero() {
			claims = maps.Clone(claims)
			claims["auth_time"] = at + float64(now.Unix()-r.Time.Unix())
		}
		return claims
	}
	r.Token.Claims = shift(r.Token.Claims)
	if l := r.Login; l != nil {
		r.Login = &reqgen.Login{Provider: l.Provider, Claims: shift(l.Claims), Defect: l.Defect}
	}
	r.Time = now
}

// YAML returns the documents as YAML, for messages.
func (s *Spec) YAML() string {
	var out []string
	for _, d := range s.Docs {
		out = append(out, spec.YAML(d))
	}
	return strings.Join(out, "---\n")
}
