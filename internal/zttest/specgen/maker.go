package specgen

import (
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// maker generates the documents of one spec. It remembers the generated documents, so that most references in
// later documents are valid.
type maker struct {
	t        *rapid.T
	docs     []*spec.Document
	ports    map[spec.Ref][]*ztv1.Port // the ports of serving workloads and of services
	external map[spec.Ref]bool
	gateway  *ztv1.GatewayEgress // nil if the spec has no gateway
	called   []spec.Ref          // the keys of the ports map, in creation order

	ingresses []ingress
	entered   []spec.Ref // the services of the grants for gateways

	// The names that generated references may use.
	workloads, providers, segments, foreign []string
}

// generators has one row for each document kind except Assertion. The Document function picks a row at
// random, in proportion to the row's weight. Whole specs are built separately, so a new kind must be added
// both here and to the addEverythingElse method.
var generators = []struct {
	weight int
	add    func(*maker)
}{
	{1, (*maker).addMesh},
	{3, func(m *maker) { m.addWorkload(m.ref(names)) }},
	{1, func(m *maker) { m.addProvider(m.pick(Providers())) }},
	{1, func(m *maker) { m.addSegment(m.pick(segments)) }},
	{1, func(m *maker) { m.addService(m.pick(namespaces)) }},
	{1, func(m *maker) { m.addPatternExternal(m.pick(namespaces)) }},
	{1, (*maker).addGateway},
	{1, func(m *maker) { m.addIngress(rapid.SampledFrom(ingressRefs()).Draw(m.t, "gateway")) }},
	{1, func(m *maker) { m.addRoute(m.ref(names), m.pick(portNames)) }},
	{1, func(m *maker) { m.addServiceRoute(m.ref(append(names[:2:2], "all"))) }},
	{3, (*maker).addGatewayGrant},
	{1, func(m *maker) { m.addCredential(m.pick(namespaces)) }},
	{2, (*maker).addBlock},
	{1, func(m *maker) { m.addException(m.ref(names), m.pick(portNames)) }},
	{10, (*maker).addGrant},
}

// newMaker returns a maker whose documents may refer to any name.
func newMaker(t *rapid.T) *maker {
	m := &maker{t: t, ports: map[spec.Ref][]*ztv1.Port{}, external: map[spec.Ref]bool{}}
	m.providers, m.segments, m.foreign = Providers(), segments, foreignIDs
	m.gateway = &ztv1.GatewayEgress{Namespaces: namespaces}
	m.assumeIngresses()
	for _, ns := range namespaces {
		for _, name := range names {
			m.workloads = append(m.workloads, ns+"/"+name)
		}
	}
	return m
}

func (m *maker) oneIn(n int) bool          { return rapid.IntRange(1, n).Draw(m.t, "chance") == 1 }
func (m *maker) pick(list []string) string { return rapid.SampledFrom(list).Draw(m.t, "pick") }
func (m *maker) ref(names []string) spec.Ref {
	return spec.Ref{Namespace: m.pick(namespaces), Name: m.pick(names)}
}

func (m *maker) some(list []string) []string {
	return rapid.SliceOfNDistinct(rapid.SampledFrom(list), 1, min(3, len(list)), rapid.ID[string]).Draw(m.t, "some")
}

// add adds a document to the spec.
func (m *maker) add(kind string, at spec.Ref, d *ztv1.Document) {
	d.ApiVersion, d.Kind, d.Metadata = spec.APIVersion, kind, &ztv1.Metadata{Namespace: at.Namespace, Name: at.Name}
	if m.oneIn(8) {
		d.Metadata.Labels = map[string]string{"team": m.pick(names)}
	}
	m.docs = append(m.docs, &spec.Document{Document: d})
}

// addEverythingElse generates all documents except grants and Blocks. Documents that are generated later
// choose their references from these documents.
func (m *maker) addEverythingElse() {
	m.workloads, m.providers, m.segments, m.foreign, m.gateway, m.ingresses = nil, nil, nil, nil, nil, nil
	if m.oneIn(2) {
		m.addGateway()
	}
	for _, ns := range namespaces {
		for _, name := range names {
			if !m.oneIn(5) {
				m.addWorkload(spec.Ref{Namespace: ns, Name: name})
				m.workloads = append(m.workloads, ns+"/"+name)
			}
		}
	}
	if !m.oneIn(3) {
		m.addMesh()
	}
	public := m.oneIn(2)
	for i, p := range Providers() {
		if m.oneIn(2) || public && i == 0 {
			m.providers = append(m.providers, p)
			m.addProvider(p)
		}
	}
	for i, ref := range ingressRefs() {
		if public && (i > 0 || m.oneIn(2)) {
			m.addIngress(ref)
		}
	}
	if m.oneIn(3) {
		m.segments = m.some(segments)
	}
	for _, s := range m.segments {
		m.addSegment(s)
	}
	for _, ns := range namespaces {
		if m.oneIn(3) {
			m.addService(ns)
		}
		if m.oneIn(5) {
			m.addPatternExternal(ns)
		}
		if m.oneIn(3) {
			m.addCredential(ns)
			if m.oneIn(2) {
				m.addClientCertificate(ns)
			}
		}
	}
	if m.rarely(6) {
		m.addUnservedRoute()
	}
	if m.oneIn(6) && len(m.called) > 0 {
		ref := rapid.SampledFrom(m.called).Draw(m.t, "plain")
		if !m.external[ref] {
			m.addException(ref, m.ports[ref][0].GetName())
		}
	}
}

func (m *maker) addMesh() {
	mesh := &ztv1.Mesh{TrustDomain: TrustDomain}
	if m.oneIn(2) {
		mesh.MaxConnectionAge = durationpb.New(time.Duration(rapid.IntRange(10, 12).Draw(m.t, "age")) * time.Second)
	}
	if m.oneIn(2) {
		mesh.SvidTtl = m.ttl()
	}
	if m.oneIn(4) {
		mesh.OutageTarget = m.ttl()
	}
	if m.oneIn(3) {
		mesh.TrustDomainAliases = []string{Alias}
	}
	if m.oneIn(4) {
		mesh.VirtualCidr, mesh.Continuous = "10.77.0.0/16", mesh.SvidTtl != nil
	}
	if m.oneIn(3) {
		mesh.DnsSuffixes = []*ztv1.DNSSuffix{{Suffix: "corp.example", Namespace: m.pick(namespaces)}}
	}
	if m.oneIn(2) {
		bundle, _, _ := ForeignCA()
		mesh.Federation = []*ztv1.FederatedTrustDomain{{TrustDomain: Foreign, Bundle: bundle}}
		m.foreign = foreignIDs
	}
	if m.oneIn(4) {
		m.addSPIRE(mesh)
	}
	mesh.AcceptExternal, mesh.AccessLog, mesh.Tracing = m.accepted(), m.accessLog(), m.tracing()
	mesh.ForwardProxy, mesh.VaultPaths = m.forwardProxy(), m.vaultPaths()
	mesh.Routing = m.pick([]string{spec.RoutingAddress, "", spec.RoutingAddress, spec.RoutingName})
	mesh.EnvoyStats = m.pick([]string{"", "basic", "full"})
	if mesh.EnvoyStats == "full" { // without a random choice of its own, so that every seed keeps its other documents
		mesh.RefuseWithoutWorkload = []string{"shop", "team-*"}
	}
	m.add(spec.KindMesh, spec.Ref{Namespace: spec.MeshNamespace, Name: "mesh"}, &ztv1.Document{Spec: &ztv1.Document_Mesh{Mesh: mesh}})
}

// addSPIRE configures SPIRE in the mesh and for some of the previously generated workloads.
func (m *maker) addSPIRE(mesh *ztv1.Mesh) {
	const hosts = "spiffe://" + TrustDomain + "/hosts/"
	mesh.Identity = m.pick([]string{"", "ztmesh"})
	mesh.Spire = &ztv1.SPIRE{Server: "spire.example:8081"}
	for _, ns := range namespaces {
		mesh.Spire.Parents = append(mesh.Spire.Parents, &ztv1.SPIREParents{Namespace: ns, Parents: []string{hosts + ns + "/*"}})
	}
	for _, d := range m.docs {
		if w := d.GetWorkload(); w != nil && m.oneIn(2) {
			w.Attest = &ztv1.Attest{Spire: &ztv1.SPIREEvidence{
				Parent: hosts + d.Ref().Namespace + "/1", Selectors: []string{"unix:user:" + d.Ref().Name},
			}}
			w.Identity = m.pick([]string{"", "ztmesh", "spire"})
		}
	}
}

func (m *maker) ttl() *durationpb.Duration {
	return durationpb.New(time.Duration(rapid.IntRange(1, 3).Draw(m.t, "ttl")) * time.Hour)
}

// limits returns random timeouts and connection limits that are too high to affect a test.
func (m *maker) limits(protocol string) (timeout, idle *durationpb.Duration, most uint32) {
	if protocol != "tcp" && m.oneIn(6) {
		timeout = m.ttl()
	}
	if m.oneIn(6) {
		idle = m.ttl()
	}
	if m.oneIn(6) {
		most = uint32(rapid.IntRange(1000, 1002).Draw(m.t, "most"))
	}
	return timeout, idle, most
}

func (m *maker) addWorkload(ref spec.Ref) {
	w := &ztv1.Workload{}
	for i := range rapid.SampledFrom([]int{0, 1, 1, 1, 2, 3}).Draw(m.t, "ports") {
		p := &ztv1.Port{
			Name: portNames[i], Port: uint32(8000 + 10*rapid.IntRange(0, 1).Draw(m.t, "number") + i), Protocol: m.pick(protocols),
		}
		switch p.Protocol {
		case "http":
			if m.oneIn(3) {
				p.Upgrades = []string{"websocket"}
			}
			p.AllowEncodedPaths = m.oneIn(6)
		case "http2":
			p.AllowEncodedPaths = m.oneIn(6)
		case "tcp":
			p.ServerFirst = m.oneIn(4)
		}
		p.Timeout, p.IdleTimeout, p.MaxConnections = m.limits(p.Protocol)
		p.EncodedSlashes = m.slashes(p.Protocol)
		if p.Protocol != "tcp" && m.oneIn(3) {
			p.Hosts = m.some(portHosts)
		}
		p.Continuous = p.Protocol != "tcp" && m.rarely(6)
		p.AuthorizeOnce = p.Hosts != nil && !p.Continuous
		m.sessions(p)
		w.Serves = append(w.Serves, p)
	}
	for i := range rapid.SampledFrom([]int{0, 0, 1, 2}).Draw(m.t, "calls") {
		if to, ok := m.tcpService(); ok {
			w.TcpCalls = append(w.TcpCalls, &ztv1.TCPCall{Service: to, LocalPort: uint32(5000 + i)})
		}
	}
	if len(w.Serves) > 0 {
		m.serve(ref, w.Serves)
		if slices.ContainsFunc(w.Serves, func(p *ztv1.Port) bool { return p.GetProtocol() != "tcp" }) && m.oneIn(6) {
			w.ExternalAuthorizer = m.authorizer()
		}
		if m.oneIn(8) {
			w.AddressCidrs = []string{"10.0.0.0/8"}
		}
		w.Aliases = m.aliases(ref)
	}
	if w.Intercept = m.pick([]string{"", "", "off", "mesh", "all"}); w.Intercept == "all" {
		w.OtherDestinations = m.pick([]string{"", "pass", "refuse"})
	}
	if w.OtherDestinations == "refuse" && m.oneIn(2) {
		w.DnsServers = m.some([]string{"10.0.0.53", "fd00::53"})
	}
	m.udp(w)
	if m.oneIn(8) { // give each workload its own user, because two workloads must not accept the same machines
		w.Attest = &ztv1.Attest{User: ref.Namespace + "-" + ref.Name, Aws: []*ztv1.AWSEvidence{{Accounts: []string{"111122223333"}}}}
	}
	w.AcceptExternal, w.AccessLog = m.accepted(), m.accessLog()
	w.Oauth2ProxyHeaders = map[string]string{spec.AccessLogAll: "x-forwarded", spec.AccessLogOff: "x-auth-request"}[w.AccessLog] // keeps the seed's other choices
	if w.Oauth2ProxyHeaders != "" {
		w.Oauth2ProxyProvider = Providers()[len(ref.Name)/2]
	}
	m.terminateTLS(w)
	m.add(spec.KindWorkload, ref, &ztv1.Document{Spec: &ztv1.Document_Workload{Workload: w}})
}

// sessions sets a port's affinity and per-connection mode in some cases.
func (m *maker) sessions(p *ztv1.Port) {
	switch n := rapid.IntRange(0, 15).Draw(m.t, "sessions"); {
	case n == 15:
		p.Affinity = &ztv1.Affinity{Caller: true}
	case p.Protocol == "tcp":
	case n == 14:
		p.Affinity = &ztv1.Affinity{Cookie: "SESSION", Opaque: m.oneIn(2)}
	case n == 13:
		p.Affinity = &ztv1.Affinity{Header: "x-team"}
	case n == 12:
		p.PerConnection = true
	}
}

// accessLog returns a random value for an accessLog field.
func (m *maker) accessLog() string {
	return m.pick([]string{"", "", "", "", spec.AccessLogAll, spec.AccessLogErrors, spec.AccessLogOff})
}

// tracing returns random tracing settings, or nil. A collector in the mesh does not always exist.
func (m *maker) tracing() *ztv1.Tracing {
	if rapid.IntRange(0, 3).Draw(m.t, "tracing") < 3 {
		return nil
	}
	inMesh := m.pick(names) + "." + m.pick(namespaces) + spec.HostSuffix
	t := &ztv1.Tracing{Collector: m.pick([]string{
		"http://" + portNames[0] + "." + inMesh, "http://" + inMesh + ":8000/v1/traces", "https://otel.example", "http://192.0.2.1:4318",
	})}
	switch {
	case strings.HasPrefix(t.Collector, "https:"):
		bundle, _, _ := ForeignCA()
		t.Ca = m.pick([]string{bundle, bundle, ""})
	case strings.HasSuffix(t.Collector, ":4318"):
		t.Protocol = m.pick([]string{"grpc", "http", ""})
	}
	if m.oneIn(2) {
		t.SamplePercent = new(rapid.SampledFrom([]float64{0, 0.25, 1, 100}).Draw(m.t, "percent"))
	}
	return t
}

// accepted returns a random value for an acceptExternal field.
func (m *maker) accepted() []string {
	if !m.oneIn(4) {
		return nil
	}
	return []string{m.pick(namespaces) + "/" + m.pick([]string{"ext", "*"})}
}

// The aliases method returns random aliases for a service. An alias may collide with the short name of
// another service or with an external host.
func (m *maker) aliases(ref spec.Ref) []string {
	switch rapid.IntRange(1, 8).Draw(m.t, "alias") {
	case 1:
		return []string{ref.Name + ".corp.example"}
	case 2:
		return []string{ref.Name + "." + m.pick(namespaces) + "x"}
	case 3:
		return []string{ref.Name + "-" + ref.Namespace, ref.Name + "." + m.pick(namespaces)}
	}
	return nil
}

func (m *maker) slashes(protocol string) string {
	if protocol == "tcp" {
		return ""
	}
	return m.pick([]string{"", "refuse", "allow"})
}

func (m *maker) authorizer() *ztv1.ExternalAuthorizer {
	a := &ztv1.ExternalAuthorizer{Target: "127.0.0.1:9191"}
	if m.oneIn(2) {
		a.Timeout = durationpb.New(time.Second)
		a.MaxBodyBytes, a.Headers = 1024, []string{"x-scope"}
	}
	return a
}

func (m *maker) serve(ref spec.Ref, ports []*ztv1.Port) {
	if m.ports[ref] == nil {
		m.called = append(m.called, ref)
	}
	m.ports[ref] = ports
}

// tcpService returns a reference to a TCP port that a workload can call.
func (m *maker) tcpService() (service string, ok bool) {
	var all []string
	for _, ref := range m.called {
		for _, p := range m.ports[ref] {
			if p.GetProtocol() == "tcp" && ref.Name != patternService {
				all = append(all, ref.String()+":"+p.GetName())
			}
		}
	}
	if len(all) == 0 {
		return "", false
	}
	return m.pick(all), true
}

// claims lists the claims that each provider declares.
var claims = map[string][]*ztv1.Claim{
	"corp": {
		{Name: "groups", Kind: "list"},
		{Name: "team"},
		{Name: "admin", Kind: "boolean"},
		{Name: "tier", Path: []string{"org", "tier"}, Kind: "string"},
		{Name: "scope"}, // defaults to the kind "words"
		{Name: "https://corp.example/level", Kind: "number"},
	},
	"partner": {
		{Name: "roles", Kind: "list", Path: []string{"realm", "roles"}},
		{Name: "team", Kind: "string"},
		{Name: "may", Kind: "words"},
	},
}

// ClaimValues returns the values that generated grants use for a claim of the given kind.
func ClaimValues(kind string) []string {
	switch kind {
	case "boolean":
		return []string{"true", "false"}
	case "number":
		return []string{"0", "5", "-7"}
	case "words":
		return []string{"red", "blue", "sre", "red blue"}
	}
	return []string{"red", "blue", "sre"}
}

func (m *maker) addProvider(name string) {
	p := &ztv1.IdentityProvider{
		Issuer: Issuer(name), Audiences: []string{Audience}, Jwks: &ztv1.JWKS{Inline: JWKS(name)}, Claims: claims[name],
	}
	if m.oneIn(3) {
		p.Audiences = append(p.Audiences, name)
	}
	if m.oneIn(4) {
		p.AudienceClaim = "azp"
	}
	if m.oneIn(3) {
		p.SubjectClaim = rapid.SampledFrom([]string{"oid", "https://corp.example/id"}).Draw(m.t, "subjectClaim")
	}
	if m.oneIn(2) {
		p.ClockSkew = durationpb.New(time.Duration(rapid.IntRange(1, 60).Draw(m.t, "skew")) * time.Second)
	}
	if m.oneIn(2) {
		p.Forward = &ztv1.Forward{Token: m.oneIn(2), Headers: map[string]string{"x-" + name + "-user": "sub", "x-" + name + "-team": "team"}}
		if p.Forward.Token { // keeps the seed's other choices
			p.Forward.Namespaces = namespaces[:1]
		} else {
			list := claims[name][0].GetName()
			p.Forward.GroupsClaim, p.Forward.Headers["x-"+name+"-groups"] = list, list
		}
	}
	m.add(spec.KindIdentityProvider, spec.Ref{Namespace: spec.MeshNamespace, Name: name}, &ztv1.Document{Spec: &ztv1.Document_IdentityProvider{IdentityProvider: p}})
}

func (m *maker) addSegment(name string) {
	s := &ztv1.Segment{}
	// Give each Segment document its own pool of namespaces and workloads to choose from, so that no workload
	// belongs to two Segments.
	i := slices.Index(segments, name)
	if m.oneIn(2) {
		s.Namespaces = []string{namespaces[i]}
	} else {
		for _, w := range []string{namespaces[2] + "/" + names[i], namespaces[2] + "/" + names[i+2]} {
			if slices.Contains(m.workloads, w) {
				s.Workloads = append(s.Workloads, w)
			}
		}
		if i == 0 && len(m.ingresses) > 0 && !m.rarely(3) {
			s.Workloads = append(s.Workloads, ingressRefs()[1].String())
		}
	}
	if !m.oneIn(3) {
		s.Admits = m.some(m.segments)
	}
	if m.oneIn(4) && len(m.providers) > 0 {
		s.RequireUser, s.AllowPreflight = m.pick(m.providers), m.oneIn(2)
	}
	if m.oneIn(3) {
		s.SvidTtl, s.Continuous = m.ttl(), s.Admits != nil
	}
	if m.oneIn(3) {
		s.MaxConnectionAge = durationpb.New(time.Duration(rapid.IntRange(10, 12).Draw(m.t, "age")) * time.Second)
	}
	m.add(spec.KindSegment, spec.Ref{Namespace: spec.MeshNamespace, Name: name}, &ztv1.Document{Spec: &ztv1.Document_Segment{Segment: s}})
}

// addService adds either a service that groups several workloads or an external service. Each namespace has
// its own external host.
func (m *maker) addService(ns string) {
	if m.oneIn(2) {
		m.addExternal(ns)
		return
	}
	s, ref := &ztv1.Service{}, spec.Ref{Namespace: ns, Name: "all"}
	var ports []*ztv1.Port
	for _, name := range m.some(names) {
		own := m.ports[spec.Ref{Namespace: ns, Name: name}]
		fits := !slices.ContainsFunc(own, func(p *ztv1.Port) bool {
			i := slices.IndexFunc(ports, func(o *ztv1.Port) bool { return o.GetName() == p.GetName() })
			return i >= 0 && (ports[i].GetPort() != p.GetPort() || ports[i].GetProtocol() != p.GetProtocol() || ports[i].GetServerFirst() != p.GetServerFirst() ||
				ports[i].GetPerConnection() != p.GetPerConnection() || !proto.Equal(ports[i].GetAffinity(), p.GetAffinity()))
		})
		if len(m.called) > 0 && (len(own) == 0 || !fits) {
			continue
		}
		s.Workloads = append(s.Workloads, name)
		for _, p := range own {
			if !slices.ContainsFunc(ports, func(o *ztv1.Port) bool { return o.GetName() == p.GetName() }) {
				ports = append(ports, p)
			}
		}
	}
	if len(s.Workloads) == 0 {
		m.addExternal(ns)
		return
	}
	s.Aliases = m.aliases(ref)
	if len(ports) > 0 {
		m.serve(ref, ports)
	}
	m.add(spec.KindService, ref, &ztv1.Document{Spec: &ztv1.Document_Service{Service: s}})
}

func (m *maker) addExternal(ns string) {
	ref := spec.Ref{Namespace: ns, Name: "ext"}
	e := &ztv1.External{Hosts: []string{hosts[slices.Index(namespaces, ns)]}, Port: 8443, Protocol: m.pick([]string{"", "http", "http2", "grpc", "tcp"})}
	if e.Protocol != "tcp" && m.oneIn(2) { // a second host that may be a short name or an alias of another service
		e.Hosts = append(e.Hosts, m.pick(names)+m.pick([]string{"", ".corp.example", "." + m.pick(namespaces)}))
	}
	protocol := e.Protocol
	if protocol == "" {
		protocol = "http"
	}
	e.Timeout, e.IdleTimeout, e.MaxConnections = m.limits(protocol)
	e.EncodedSlashes = m.slashes(protocol)
	m.serve(ref, externalPorts(e.Port, protocol))
	m.external[ref] = true
	m.via(ns, e)
	m.add(spec.KindService, ref, &ztv1.Document{Spec: &ztv1.Document_Service{Service: &ztv1.Service{External: e}}})
}

func (m *maker) addException(ref spec.Ref, port string) {
	e := &ztv1.Exception{
		Finding: spec.FindingPlaintext, Subject: ref.Name + ":" + port, Peers: m.some(cidrs), Owner: "ops", Reason: "it cannot do TLS", Until: m.until(),
	}
	m.add(spec.KindException, spec.Ref{Namespace: ref.Namespace, Name: m.pick(grants)}, &ztv1.Document{Spec: &ztv1.Document_Exception{Exception: e}})
}

func (m *maker) until() *timestamppb.Timestamp {
	if m.oneIn(3) {
		return timestamppb.New(past)
	}
	return timestamppb.New(future)
}
