package gatewayapi

import (
	"cmp"
	"slices"
	"strings"

	"google.golang.org/protobuf/types/known/timestamppb"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// route is an HTTPRoute or a GRPCRoute with a parent that ztmesh implements.
type route struct {
	key     spec.Key
	created *timestamppb.Timestamp // nil if the object does not exist yet
	hosts   []string
	parents []*Parent
	rules   []*ztv1.RouteRule // in the order of precedence; a rule without backendRefs has no backends yet
	cors    *ztv1.CORS

	backends []*ztv1.RouteBackend  // of all rules
	unread   []*ztv1.RouteRule     // the unsupported matches, widened to supported ones
	services map[string][]spec.Ref // the backendRefs, by the name of the rule

	invalid, unresolved *fault
}

// readRoutes returns the routes, oldest first.
func (t *translator) readRoutes() (out []*route) {
	for _, o := range t.HTTPRoutes {
		out = append(out, t.readRoute(KindHTTPRoute, &o.ObjectMeta, o.Spec))
	}
	for _, o := range t.GRPCRoutes {
		out = append(out, t.readRoute(KindGRPCRoute, &o.ObjectMeta, asHTTP(o.Spec)))
	}
	out = slices.DeleteFunc(out, func(r *route) bool { return r == nil })
	slices.SortFunc(out, func(a, b *route) int {
		return cmp.Or(trueFirst(a.created != nil, b.created != nil), a.created.AsTime().Compare(b.created.AsTime()), a.key.Compare(b.key))
	})
	return out
}

func (t *translator) readRoute(kind string, meta *metav1.ObjectMeta, s gwv1.HTTPRouteSpec) *route {
	r := &route{key: keyOf(kind, meta), services: map[string][]spec.Ref{}}
	for _, ref := range s.ParentRefs {
		if key, ours := t.parentOf(r, ref); ours {
			r.parents = append(r.parents, &Parent{Ref: ref, Source: r.key, Key: key, route: r.key})
		} else {
			t.assume(r.key, "the parent %s is assumed to belong to another controller", key)
		}
	}
	if r.parents == nil {
		return nil
	}
	if !meta.CreationTimestamp.IsZero() {
		r.created = timestamppb.New(meta.CreationTimestamp.Time)
	} else if units := t.units[r.key]; units != nil {
		r.created = t.stored[units[0]][0].GetMetadata().GetDerivedFrom().GetCreated()
	}
	for _, name := range s.Hostnames {
		r.hosts = append(r.hosts, hostEntry(string(name)))
	}
	if r.hosts == nil {
		r.hosts = []string{hostpattern.Any}
	}
	if !t.Owns(r.key.Namespace) {
		r.invalid = notOwned(r.key.Namespace)
	}
	t.readRules(r, s.Rules)
	for _, p := range r.parents {
		p.unresolved, p.backends = r.unresolved, r.backends
	}
	t.routes[r.key], t.out.Routes[r.key] = r, r.parents
	return r
}

// parentOf returns the object that a reference names, and whether ztmesh is responsible for it. A Service in a
// namespace without workloads may belong to another mesh.
func (t *translator) parentOf(r *route, ref gwv1.ParentReference) (key spec.Key, ours bool) {
	key = spec.Key{Kind: text(ref.Kind, KindGateway), Namespace: text(ref.Namespace, r.key.Namespace), Name: string(ref.Name)}
	switch group := text(ref.Group, gwv1.GroupName); key.Kind {
	case KindGateway:
		return key, group == gwv1.GroupName && (t.out.Gateways[key] != nil || t.gateway(key) != nil)
	case spec.KindEdgeGateway:
		return key, strings.HasPrefix(spec.APIVersion, group+"/")
	case kindService:
		return key, isCoreGroup(group) && t.services[key.Namespace] != nil
	}
	return key, false
}

// asHTTP converts a GRPCRoute, whose precedence of services and methods is that of the paths /SERVICE/METHOD.
func asHTTP(in gwv1.GRPCRouteSpec) gwv1.HTTPRouteSpec {
	out := gwv1.HTTPRouteSpec{CommonRouteSpec: in.CommonRouteSpec, Hostnames: in.Hostnames}
	for _, rule := range in.Rules {
		to := gwv1.HTTPRouteRule{Name: rule.Name, Filters: asHTTPFilters(rule.Filters), SessionPersistence: rule.SessionPersistence}
		for _, m := range rule.Matches {
			match := gwv1.HTTPRouteMatch{Path: methodPath(m.Method)}
			for _, h := range m.Headers {
				match.Headers = append(match.Headers, gwv1.HTTPHeaderMatch{Type: (*gwv1.HeaderMatchType)(h.Type), Name: gwv1.HTTPHeaderName(h.Name), Value: h.Value})
			}
			to.Matches = append(to.Matches, match)
		}
		for _, b := range rule.BackendRefs {
			to.BackendRefs = append(to.BackendRefs, gwv1.HTTPBackendRef{BackendRef: b.BackendRef, Filters: asHTTPFilters(b.Filters)})
		}
		out.Rules = append(out.Rules, to)
	}
	return out
}

func methodPath(m *gwv1.GRPCMethodMatch) *gwv1.HTTPPathMatch {
	if m == nil {
		return nil
	}
	path := "/" + strings.TrimPrefix(text(m.Service, "*"), ".") + "/" + text(m.Method, "**")
	return &gwv1.HTTPPathMatch{Type: new(gwv1.PathMatchType(text(m.Type, exact))), Value: &path}
}

func asHTTPFilters(list []gwv1.GRPCRouteFilter) (out []gwv1.HTTPRouteFilter) {
	for _, f := range list {
		out = append(out, gwv1.HTTPRouteFilter{
			Type: gwv1.HTTPRouteFilterType(f.Type), RequestHeaderModifier: f.RequestHeaderModifier, ResponseHeaderModifier: f.ResponseHeaderModifier,
		})
	}
	return out
}
