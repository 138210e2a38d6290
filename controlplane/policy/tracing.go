package policy

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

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
	case t.Protocol == spec.OTLPGRPC && ports[i].Protocol == HTTP, t.Protocol == spec.OTLPHTTP && ports[i].Protocol == GRPC:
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
