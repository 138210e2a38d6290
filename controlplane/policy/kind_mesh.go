package policy

import (
	"cmp"
	"encoding/pem"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/certcheck"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Settings holds a workload's effective settings. Values from its Segment override values from the Mesh,
// which override the defaults.
type Settings struct {
	SVIDTTL          time.Duration
	MaxConnectionAge time.Duration
	OutageTarget     time.Duration // how long workloads should survive a control plane outage; 0 means no target
	RequireUser      string        // the provider whose JWT is required when a grant lists no users; may be empty
	SPIRE            bool          // SPIRE issues the workload's certificates on hosts that run SPIRE
	SamplePercent    uint32        // percentage of allowed requests that proxies report; 0 means the default
	AccessLog        string        // spec.AccessLogErrors or spec.AccessLogOff; empty if proxies log everything
	Continuous       bool          // HTTP ports are continuous by default
}

// Trust lists the trust domains whose certificates the mesh accepts.
type Trust struct {
	Domain    string
	Aliases   []string            // former names of Domain; sorted
	Federated []string            // other trust domains; sorted
	Bundles   map[string][][]byte // DER-encoded CA certificates for Federated and for some Aliases
}

// BundleEndpoint is where a federated trust domain publishes its current bundle.
type BundleEndpoint struct {
	TrustDomain string
	URL         string
	ID          string         // the endpoint's SPIFFE ID; empty if it presents a certificate for the URL's host
	Allowed     []netip.Prefix // reserved addresses that an Exception allows; sorted
	Proxy       *ForwardProxy  // nil if connections are direct
}

// JWTSettings holds the settings for JWT-SVIDs.
type JWTSettings struct {
	Issuer string // an HTTPS URL; may be empty
	TTL    time.Duration
}

// mesh is the parsed Mesh document.
type mesh struct {
	ref       spec.Ref // zero if the spec has no Mesh
	settings  Settings
	trust     Trust
	identity  string           // the default issuer of workload certificates
	spire     *ztv1.SPIRE      // nil if the mesh does not use SPIRE
	endpoints []BundleEndpoint // without Allowed; sorted by trust domain
	naming    naming
	routing   string // empty if the Mesh does not set a routing mode
	jwt       JWTSettings
	logins    []*ztv1.AdminLogin
	learn     []string // namespaces, or "*"; sorted

	forwardProxy  *ForwardProxy // nil if connections to hosts outside the mesh are direct
	tracing       *Tracing      // nil if proxies create no spans
	envoyStats    string        // empty if the Mesh does not set it
	clusterDomain string        // completes a collector's name that ends in ".svc"
	networks      []*Network    // see Index.Networks
}

func newMesh(trustDomain string, ref spec.Ref, m *ztv1.Mesh) *mesh {
	out := &mesh{
		ref:      ref,
		settings: Settings{SVIDTTL: spec.DefaultSVIDTTL, MaxConnectionAge: spec.DefaultMaxConnectionAge},
		trust:    Trust{Domain: trustDomain, Bundles: map[string][][]byte{}},
		naming:   newNaming(m),
		identity: m.GetIdentity(), spire: m.GetSpire(), logins: m.GetAdminLogins(), routing: m.GetRouting(),
		jwt: JWTSettings{Issuer: m.GetJwtIssuer(), TTL: spec.DefaultJWTTTL},
	}
	if d := m.GetJwtTtl(); d != nil {
		out.jwt.TTL = d.AsDuration()
	}
	if d := m.GetSvidTtl(); d != nil {
		out.settings.SVIDTTL = d.AsDuration()
	}
	if d := m.GetMaxConnectionAge(); d != nil {
		out.settings.MaxConnectionAge = d.AsDuration()
	}
	out.settings.OutageTarget = m.GetOutageTarget().AsDuration()
	out.settings.SamplePercent, out.learn = m.GetDecisions().GetSamplePercent(), sortedSet(m.GetDecisions().GetLearn())
	out.settings.AccessLog, out.settings.Continuous = accessLogOf(m.GetAccessLog()), m.GetContinuous()
	out.forwardProxy, out.envoyStats = newForwardProxy(m.GetForwardProxy()), m.GetEnvoyStats()
	out.tracing, out.clusterDomain, out.networks = newTracing(m.GetTracing()), clusterDomain(m), newNetworks(m)
	for _, alias := range sortedSet(m.GetTrustDomainAliases()) {
		if alias != trustDomain {
			out.trust.Aliases = append(out.trust.Aliases, alias)
		}
	}
	for _, f := range m.GetFederation() {
		domain := f.GetTrustDomain()
		if domain == trustDomain {
			continue // the mesh issues the certificates of its own trust domain
		}
		if _, twice := out.trust.Bundles[domain]; twice {
			continue
		}
		out.trust.Bundles[domain] = decodePEM(f.GetBundle())
		if slices.Contains(out.trust.Aliases, domain) {
			continue // a bundle publisher must not be able to issue identities for the mesh's own workloads
		}
		out.trust.Federated = append(out.trust.Federated, domain)
		if e := f.GetEndpoint(); e != nil {
			out.endpoints = append(out.endpoints, BundleEndpoint{TrustDomain: domain, URL: e.GetUrl(), ID: e.GetSpiffeId()})
		}
	}
	slices.Sort(out.trust.Federated)
	slices.SortFunc(out.endpoints, func(a, b BundleEndpoint) int { return strings.Compare(a.TrustDomain, b.TrustDomain) })
	return out
}

func (c *change) addMesh(d *spec.Document) {
	m := newMesh(c.trustDomain, d.Ref(), d.GetMesh())
	c.meshes.Insert(key(d.Ref()), m)
	c.addNetworkGateways(d.GetMesh(), m)
}

func (c *change) removeMesh(ref spec.Ref) {
	if m, ok := c.meshes.Delete(key(ref)); ok {
		c.removeNetworkGateways(m)
	}
}

// decodePEM returns the DER certificates in PEM text that spec.Check has accepted.
func decodePEM(text string) (der [][]byte) {
	for rest := []byte(text); ; {
		var block *pem.Block
		if block, rest = pem.Decode(rest); block == nil {
			return der
		}
		der = append(der, block.Bytes)
	}
}

// Mesh returns the mesh-wide settings.
func (ix *Index) Mesh() Settings { return ix.mesh.settings }

// SPIREServer returns the address of the mesh's SPIRE server, or "" if there is none.
func (ix *Index) SPIREServer() string { return ix.mesh.spire.GetServer() }

// Entry returns a workload's SPIRE registration entry. It returns nil if the workload has no entry, or if the
// workload's namespace is not allowed to use the entry's parent.
func (ix *Index) Entry(w *Workload) *Entry {
	if w.entry == nil || !spec.MayUseParent(ix.mesh.spire, w.Ref.Namespace, w.entry.Parent) {
		return nil
	}
	return w.entry
}

// JWTSettings returns the settings for JWT-SVIDs.
func (ix *Index) JWTSettings() JWTSettings { return ix.mesh.jwt }

// Trust returns the trust domains whose certificates the mesh accepts. The caller must not modify the result.
func (ix *Index) Trust() Trust { return ix.mesh.trust }

func (ix *Index) trust() *Trust { return &ix.mesh.trust }

// TrustsSPIRE reports whether the mesh accepts certificates that SPIRE issues for its trust domain.
func (ix *Index) TrustsSPIRE() bool { return ix.mesh.spire != nil }

// BundleEndpoints returns the endpoints from which servers fetch federated bundles, sorted by trust domain.
func (ix *Index) BundleEndpoints() []BundleEndpoint {
	out := slices.Clone(ix.mesh.endpoints)
	for i := range out {
		out[i].Allowed, out[i].Proxy = ix.AllowedAddresses(ix.mesh.ref), ix.ForwardProxy()
	}
	return out
}

// domains returns the trust domain and its aliases.
func (ix *Index) domains() []string { return append([]string{ix.trustDomain}, ix.trust().Aliases...) }

// Settings returns a workload's effective settings. The workload does not have to be declared.
func (ix *Index) Settings(ref spec.Ref) Settings {
	out := ix.Mesh()
	for i, s := range ix.segments.segmentsOf(ref) {
		// In a valid spec, a workload has at most one Segment. If it has several, the shortest durations
		// apply.
		if d := s.settings.SVIDTTL; d != 0 && (i == 0 || d < out.SVIDTTL) {
			out.SVIDTTL = d
		}
		if d := s.settings.MaxConnectionAge; d != 0 && (i == 0 || d < out.MaxConnectionAge) {
			out.MaxConnectionAge = d
		}
		if s.settings.RequireUser != "" {
			out.RequireUser = s.settings.RequireUser
		}
		out.Continuous = out.Continuous || s.settings.Continuous
	}
	if ix.learns(ref) {
		out.SamplePercent = 100
	}
	if w, ok := ix.Workload(ref); ok {
		out.SPIRE = ix.Entry(w) != nil && cmp.Or(w.identity, ix.mesh.identity) == spec.IssuerSPIRE
		out.AccessLog = accessLogOf(w.accessLog, out.AccessLog)
	}
	return out
}

// BasicEnvoyStats reports whether proxies omit Envoy's own statistics about responses. A cluster that an earlier version
// created keeps them by default, because its users may collect them.
func (ix *Index) BasicEnvoyStats() bool {
	return ix.mesh.envoyStats == "basic" || ix.mesh.envoyStats == "" && ix.isNewCluster()
}

// WithDefaultRouting returns a copy of the index that uses the given routing mode while the Mesh does not set
// one. Each cluster records its own default. An empty mode means spec.RoutingName, which is also the default of
// a new Index.
func (ix *Index) WithDefaultRouting(mode string) *Index {
	next := *ix
	next.defaultRouting = mode
	return &next
}

// DefaultRouting returns the routing mode that applies while the Mesh does not set one.
func (ix *Index) DefaultRouting() string { return cmp.Or(ix.defaultRouting, spec.RoutingName) }

// isNewCluster reports whether the cluster was created with log format 5 or later, which is when its default routing mode
// is spec.RoutingAddress. Some other settings have different defaults in older clusters too.
func (ix *Index) isNewCluster() bool { return ix.defaultRouting == spec.RoutingAddress }

// RoutesByAddress reports whether the routing mode in effect is spec.RoutingAddress.
func (ix *Index) RoutesByAddress() bool {
	return cmp.Or(ix.mesh.routing, ix.defaultRouting) == spec.RoutingAddress
}

// Tracing holds the mesh's tracing settings.
type Tracing struct {
	spec.Collector
	CA            string  // PEM; empty means the public root CAs
	SamplePercent float64 // the percentage of new traces to sample
}

// newTracing returns nil if the Mesh has no valid collector.
func newTracing(t *ztv1.Tracing) *Tracing {
	c, err := spec.ParseCollector(t)
	if err != nil {
		return nil
	}
	ca, _ := safeCAs(t.GetCa()) // "ztctl status" reports the problem
	return &Tracing{Collector: c, CA: ca, SamplePercent: spec.TracePercent(t)}
}

// Tracing returns the tracing settings, or nil if proxies create no spans. The caller must not modify the result.
func (ix *Index) Tracing() *Tracing { return ix.mesh.tracing }

// CollectorHost returns the host that servers must resolve so that proxies can reach the collector. It returns
// false if there is no collector, or if the collector has a mesh name.
func (ix *Index) CollectorHost() (ExternalHost, bool) {
	t, ref := ix.Tracing(), ix.mesh.ref
	if t == nil || t.InMesh() {
		return ExternalHost{}, false
	}
	host := t.Host
	if name, _, domain := (spec.Collector{Host: host}).KubernetesService(); name != "" && domain == "" {
		host += "." + ix.mesh.clusterDomain // servers do not use DNS search domains
	}
	return ExternalHost{
		Subject: spec.Key{Kind: spec.KindMesh, Namespace: ref.Namespace, Name: ref.Name}, Host: host, Port: t.Port, Allowed: ix.AllowedAddresses(ref),
	}, true
}

// clusterDomain returns the DNS domain of the first Kubernetes cluster that sets one, or the default domain.
func clusterDomain(m *ztv1.Mesh) string {
	var name, domain string
	for _, c := range m.GetKubernetes() {
		if c.GetDomain() != "" && (name == "" || c.GetName() < name) {
			name, domain = c.GetName(), c.GetDomain()
		}
	}
	return cmp.Or(domain, "cluster.local")
}

// receivesSpans reports whether a workload serves the collector's mesh name.
func (ix *Index) receivesSpans(ref spec.Ref) bool {
	t := ix.Tracing()
	return t != nil && t.InMesh() && t.Service.Namespace == ref.Namespace && slices.Contains(ix.Resolve(t.Service), ref)
}

// accessLogOf returns the first accessLog value that is set. It returns "" instead of spec.AccessLogAll.
func accessLogOf(modes ...string) string {
	if mode := cmp.Or(modes...); mode != spec.AccessLogAll {
		return mode
	}
	return ""
}

// collector warns if the collector has a mesh name, but spans cannot reach it. These are not errors, because the
// collector's namespace could otherwise invalidate the Mesh.
func (l *linter) collector() {
	t := l.ix.Tracing()
	if t == nil || !t.InMesh() {
		return
	}
	warn := func(message, hint string) {
		l.add(spec.WarnCollector, spec.KindMesh, l.ix.mesh.ref, "spec.tracing.collector", message, hint)
	}
	ports := l.ix.portsBy(t.Service)
	i := slices.IndexFunc(ports, func(p Port) bool { return t.Selects(p.Name, p.Number) })
	switch {
	case i < 0:
		warn(fmt.Sprintf("proxies drop all spans, because no service %s has the port that the collector's URL refers to", t.Service),
			"Declare the collector as a Workload, and put the number of its OTLP port in the URL.")
		return
	case t.Protocol == spec.OTLPGRPC && ports[i].Protocol == HTTP && !ports[i].GRPC, t.Protocol == spec.OTLPHTTP && ports[i].Protocol == GRPC:
		warn(fmt.Sprintf("spans are sent with the protocol %s, but port %s of %s has the protocol %s", t.Protocol, ports[i].Name, t.Service, ports[i].Protocol),
			"Set tracing.protocol in the Mesh, or correct the port's protocol.")
	}
	if refs := l.ix.withoutAccess(t.Service, ports[i].Name); refs != nil {
		warn(fmt.Sprintf("the spans of %s are dropped, because no grant allows calls to port %s of %s", phrase.List(refs, 3), ports[i].Name, t.Service),
			fmt.Sprintf("Add a Grant for that port in namespace %s, for example with \"from: {anyWorkload: true}\".", t.Service.Namespace))
	}
}

// withoutAccess returns the workloads that may not connect to a port of a service, except for its own workloads.
func (ix *Index) withoutAccess(service spec.Ref, port string) (out []string) {
	members := ix.Resolve(service)
	ix.Workloads(func(w *Workload) bool {
		reached := ix.destinationsOf(edge{caller: principal{workload: w.Ref, domain: ix.trustDomain}, callee: service})
		if !slices.Contains(members, w.Ref) && !slices.ContainsFunc(reached, func(d Destination) bool { return d.Port.Name == port }) {
			out = append(out, w.Ref.String())
		}
		return true
	})
	return out
}

// safeCAs returns the form of a document's ca field that proxies receive, and the field's first problem. A
// document that an earlier version stored may contain certificates that Envoy rejects, so those certificates
// are left out. The result is empty, which selects the public roots, only if the field is empty.
func safeCAs(text string) (string, error) {
	if text == "" {
		return "", nil
	}
	return certcheck.CAs(text)
}

// UnusableCAs calls f, in sorted order, for each external service whose tls.ca field contains something that
// proxies do not receive.
func (ix *Index) UnusableCAs(f func(service spec.Ref, problem error)) {
	walk(ix.services, nil, func(s *service) bool {
		if s.caProblem != nil {
			f(s.ref, s.caProblem)
		}
		return true
	})
}
