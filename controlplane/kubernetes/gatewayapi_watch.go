package kubernetes

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"
	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/gatewayapi"
	"github.com/ztmesh/ztmesh/store/state"
)

// gatewayObjects holds the caches for the Gateway API. The group has no informers unless the API is enabled.
type gatewayObjects struct {
	group
	classes         objects[gwv1.GatewayClass]
	gateways        objects[gwv1.Gateway]
	httpRoutes      objects[gwv1.HTTPRoute]
	grpcRoutes      objects[gwv1.GRPCRoute]
	referenceGrants objects[gwv1.ReferenceGrant]
	namespaces      objects[metadata]

	used atomic.Pointer[sync.Map] // the Services that the last translation has read, as keys of the type spec.Ref
}

func gatewayResource(plural string) schema.GroupVersionResource {
	return schema.GroupVersionResource{Group: gwv1.GroupName, Version: "v1", Resource: plural}
}

func (g *gatewayObjects) enable() {
	g.classes = follow[gwv1.GatewayClass](&g.group, gatewayResource("gatewayclasses"), selection{})
	g.gateways = follow[gwv1.Gateway](&g.group, gatewayResource("gateways"), selection{})
	g.httpRoutes = follow[gwv1.HTTPRoute](&g.group, gatewayResource("httproutes"), selection{})
	g.grpcRoutes = follow[gwv1.GRPCRoute](&g.group, gatewayResource("grpcroutes"), selection{})
	g.referenceGrants = follow[gwv1.ReferenceGrant](&g.group, gatewayResource("referencegrants"), selection{})
	g.namespaces = follow[metadata](&g.group, corev1.SchemeGroupVersion.WithResource("namespaces"), selection{})
}

func (g *gatewayObjects) enabled() bool { return g.classes.store != nil }

func (g *gatewayObjects) list() gatewayapi.Objects {
	if !g.enabled() {
		return gatewayapi.Objects{}
	}
	return gatewayapi.Objects{
		Classes: slices.Collect(g.classes.all), Gateways: slices.Collect(g.gateways.all), ReferenceGrants: slices.Collect(g.referenceGrants.all),
		HTTPRoutes: slices.Collect(g.httpRoutes.all), GRPCRoutes: slices.Collect(g.grpcRoutes.all),
	}
}

// observeService wakes the translation if it depends on a changed Service or EndpointSlice.
func (g *gatewayObjects) observeService(object any) {
	var ref spec.Ref
	switch o := object.(type) {
	case *serviceObject:
		ref = spec.Ref{Namespace: o.Namespace, Name: o.Name}
	case *sliceObject:
		ref = spec.Ref{Namespace: o.Namespace, Name: o.Labels[serviceLabel]}
	}
	if used := g.used.Load(); used != nil {
		if _, ok := used.Load(ref); ok {
			g.Send()
		}
	}
}

// serviceReader looks up the Services that Gateway API objects depend on.
type serviceReader struct {
	*sliceReader
	used  sync.Map
	found map[spec.Ref]*gatewayapi.Service
}

func (c *cluster) newServiceReader() *serviceReader {
	return &serviceReader{
		sliceReader: &sliceReader{cluster: c, byService: c.slicesByService(), byAddress: sync.OnceValue(c.podsByAddress)},
		found:       map[spec.Ref]*gatewayapi.Service{},
	}
}

func (r *serviceReader) get(ref spec.Ref) (*serviceObject, []*sliceObject) {
	r.used.Store(ref, nil)
	return r.services.get(ref.Namespace, ref.Name), r.byService[[2]string{ref.Namespace, ref.Name}]
}

func (r *serviceReader) service(ref spec.Ref) *gatewayapi.Service {
	s, endpointSlices := r.get(ref)
	if s == nil || r.found[ref] != nil {
		return r.found[ref]
	}
	out := &gatewayapi.Service{Placeholder: len(s.Spec.Selector)+len(endpointSlices) == 0, ExternalName: s.Spec.Type == corev1.ServiceTypeExternalName}
	out.Manual = len(s.Spec.Selector) == 0 && slices.ContainsFunc(endpointSlices, func(s *sliceObject) bool { return len(s.Endpoints) > 0 })
	for _, p := range s.Spec.Ports {
		if p.Protocol != corev1.ProtocolTCP {
			continue
		}
		port := gatewayapi.ServicePort{Name: p.Name, Port: uint32(p.Port), Target: p.TargetPort}
		for _, slice := range endpointSlices {
			for _, entry := range slice.Endpoints {
				uid, name := r.podOf(slice, entry)
				if pod, target := r.pods.get(s.Namespace, name), (endpoint{slice: slice}).target(p.Name); pod.is(uid) && target != 0 {
					account := spec.ServiceAccount{Cluster: r.name, Namespace: s.Namespace, Name: pod.Spec.ServiceAccountName}
					unreachable := !pod.hasSidecar() && r.migrations[account].ports == nil
					port.Pods = append(port.Pods, gatewayapi.Pod{ServiceAccount: account.Name, Port: target, Ready: entry.isReady(), Unreachable: unreachable})
					out.Challenge = cmp.Or(out.Challenge, pod.challenge())
				}
			}
		}
		out.Ports = append(out.Ports, port)
	}
	r.found[ref] = out
	return out
}

// addressesOf returns the addresses of the Service that the gateway controller has created for a Gateway.
func (r *serviceReader) addressesOf(g *gwv1.Gateway) (out []gwv1.GatewayStatusAddress, ready bool) {
	const maxAddresses = 16
	s, endpointSlices := r.get(spec.Ref{Namespace: g.Namespace, Name: gatewayapi.ResourceName(g.Name)})
	if s == nil || !metav1.IsControlledBy(s, g) {
		return nil, false
	}
	for _, in := range s.Status.LoadBalancer.Ingress {
		kind := gwv1.IPAddressType
		if in.IP == "" {
			kind = gwv1.HostnameAddressType
		}
		out = append(out, gwv1.GatewayStatusAddress{Type: &kind, Value: cmp.Or(in.IP, in.Hostname)})
	}
	if s.Spec.Type != corev1.ServiceTypeLoadBalancer {
		for _, ip := range s.Spec.ClusterIPs {
			out = append(out, gwv1.GatewayStatusAddress{Type: new(gwv1.IPAddressType), Value: ip})
		}
	}
	ready = slices.ContainsFunc(endpointSlices, func(s *sliceObject) bool { return slices.ContainsFunc(s.Endpoints, sliceEntry.isReady) })
	return out[:min(len(out), maxAddresses)], ready
}

// input returns the input for a translation against a view.
func (r *serviceReader) input(objects gatewayapi.Objects, st *state.State, v *view.View) gatewayapi.Input {
	owned := map[string]bool{}
	r.migrations = r.cluster.migrations(v)
	in := gatewayapi.Input{
		Objects: objects, Origin: r.origin(), Namespaces: map[string]map[string]string{}, Service: r.service,
		HasValue: func(credential spec.Ref) bool {
			c, ok := v.Index.Credential(credential)
			return ok && credentials.Usable(st, v.Index, credential).GetSetBy() == c.Source.String()
		},
		Owns: func(ns string) bool {
			if _, known := owned[ns]; !known {
				owned[ns] = ownerOf(v, ns) == r.name && spec.PodsBelongTo(v.Mesh(), r.name, ns) == ns
			}
			return owned[ns]
		},
	}
	for _, kind := range append([]string{spec.KindWorkload, spec.KindService}, derivedKinds...) {
		in.Documents = slices.AppendSeq(in.Documents, v.OfKind(kind))
	}
	if r.joining != nil {
		in.ServerNamespace = r.namespace
	}
	if r.gatewayAPI.enabled() {
		for ns := range r.gatewayAPI.namespaces.all {
			in.Namespaces[ns.Name] = ns.Labels
		}
	}
	// A rebuilt cluster leaves its predecessor's documents alone until it has objects in their namespace.
	inherited, withObjects := map[spec.Key]bool{}, namespacesOf(objects)
	for _, d := range in.Documents {
		if gatewayapi.IsDerivedIn(d, r.name) && d.GetMetadata().GetAnnotations()[spec.OriginAnnotation] != in.Origin {
			for _, source := range gatewayapi.SourcesOf(d) {
				inherited[source] = !withObjects[source.Namespace]
			}
		}
	}
	in.Unknown = func(k spec.Key) bool { return inherited[k] }
	return in
}

// namespacesOf returns the namespaces that have Gateways or routes.
func namespacesOf(objects gatewayapi.Objects) map[string]bool {
	out := map[string]bool{}
	for _, g := range objects.Gateways {
		out[g.Namespace] = true
	}
	for _, r := range routeObjects(objects) {
		out[r.meta.Namespace] = true
	}
	return out
}

var derivedKinds = []string{spec.KindCredential, spec.KindEdgeGateway, spec.KindEdgeRoute, spec.KindServiceRoute}

// sources returns the objects of this cluster from which the documents of a view were derived.
func (c *cluster) sources(v *view.View) (out []spec.Key) {
	for _, kind := range derivedKinds {
		for d := range v.OfKind(kind) {
			if gatewayapi.IsDerivedIn(d, c.name) {
				out = append(out, gatewayapi.SourcesOf(d)...)
			}
		}
	}
	return out
}
