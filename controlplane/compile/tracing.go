package compile

import (
	"fmt"
	"iter"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// tracing returns the tracing settings of a workload that may call the given destinations.
//
// Only a name below ".mesh" selects a mesh service here. Aliases, short names and external services are ignored,
// because any namespace can declare them and could then receive the spans of other namespaces.
func tracing(t *policy.Tracing, destinations []xds.Destination, receivesSpans bool) *xds.Tracing {
	if t == nil {
		return nil
	}
	out := &xds.Tracing{
		SamplePercent: t.SamplePercent, IsCollector: receivesSpans,
		Protocol: xds.Protocol(t.Protocol), Host: t.Host, Port: t.Port, Path: t.Path, TLS: t.TLS, CA: t.CA,
	}
	if !t.InMesh() {
		out.Cluster = ExternalCollector(t)
	}
	collector := t.Service.String()
	for i := range destinations {
		if d := &destinations[i]; d.Service == collector && t.InMesh() && t.Selects(d.Port, d.PortNumber) {
			out.Cluster, out.To = xds.CollectorCluster(d.Cluster()), collectorPort(*d)
		}
	}
	return out
}

// collectorPort returns the parts of a destination that apply to spans.
func collectorPort(d xds.Destination) *xds.Destination {
	return &xds.Destination{Service: d.Service, Port: d.Port, ID: d.ID, IDs: slices.Sorted(slices.Values(d.IDs)), Protocol: d.Protocol, Host: d.Host, PortNumber: d.PortNumber}
}

// ExternalCollector returns the name of the cluster and endpoint set for a collector outside the mesh.
func ExternalCollector(t *policy.Tracing) string {
	scheme := "http"
	if t.TLS {
		scheme = "https"
	}
	return xds.CollectorCluster(fmt.Sprintf("%s/%s:%d", scheme, t.Host, t.Port))
}

// KubernetesCollector returns the name of the cluster and endpoint set for a collector behind a Kubernetes Service.
func KubernetesCollector(s *logv1.KubernetesService, port uint32) string {
	return xds.CollectorCluster(EndpointsName(s, &logv1.KubernetesPort{Port: port}))
}

// CollectorServices returns the Kubernetes Services that have the collector's name and route to meshed pods. Each
// Kubernetes cluster has at most one. If there is none, the collector is outside the mesh or has a mesh name.
func CollectorServices(t *policy.Tracing, services iter.Seq[*logv1.KubernetesService]) (out []*logv1.KubernetesService) {
	if t == nil {
		return nil
	}
	name, namespace, domain := t.KubernetesService()
	if name == "" {
		return nil
	}
	for s := range services {
		if s.Name == name && s.Namespace == namespace && (domain == "" || domain == s.Domain) && len(s.Backends) > 0 {
			out = append(out, s)
		}
	}
	return out
}

// AddCollector makes a workload send its spans through the mesh if the collector is a Kubernetes Service with meshed
// pods. The services parameter is the result of CollectorServices.
//
// A workload prefers the Service in its own cluster. It uses another cluster's Service only if the Service's pods
// belong to the mesh namespace that appears in the collector's name. Otherwise, a team that owns a Kubernetes namespace
// of that name in any cluster could receive the spans of all other clusters.
func AddCollector(c *xds.Config, cluster string, services []*logv1.KubernetesService) {
	if len(services) == 0 {
		return
	}
	t := c.Tracing
	t.Cluster = ""
	t.IsCollector = slices.ContainsFunc(services, func(s *logv1.KubernetesService) bool {
		return slices.ContainsFunc(s.Backends, func(b *logv1.KubernetesBackend) bool { return b.Workload == c.Workload })
	})
	i := slices.IndexFunc(services, func(s *logv1.KubernetesService) bool { return s.Cluster == cluster })
	if i < 0 {
		i = slices.IndexFunc(services, func(s *logv1.KubernetesService) bool {
			return strings.HasPrefix(s.Backends[0].Workload, s.Namespace+"/")
		})
	}
	if i < 0 {
		return
	}
	// Spans take the same route as a pod's own calls to the Service.
	s, pod := services[i], *c
	pod.Kubernetes = xds.Kubernetes{}
	if k := (&kubernetes{Config: &pod}); s.Address == "" {
		k.addHeadless(s, k.isOwn(s))
	} else {
		k.addClusterIP(s)
	}
	if i := slices.IndexFunc(pod.Kubernetes.Calls, func(call xds.KubernetesCall) bool { return call.Port == t.Port }); i >= 0 {
		call := pod.Kubernetes.Calls[i]
		t.Cluster, t.To, t.Authority = KubernetesCollector(s, t.Port), collectorPort(call.To), call.Host
		c.Kubernetes.Excluded = append(c.Kubernetes.Excluded, pod.Kubernetes.Excluded...)
	}
}
