package gatewayapi

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"
	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// translateEdgeRoutes translates the routes for their parents that are gateways.
func (t *translator) translateEdgeRoutes(routes []*route) {
	t.addStoredClaims()
	for _, last := range []bool{false, true} {
		for _, r := range routes {
			if onlyRedirectsOrChallenges(r.rules) == last { // such a route may join the hosts of the others
				t.translateEdgeRoute(r)
			}
		}
	}
	t.addFallbacks()
}

func (t *translator) translateEdgeRoute(r *route) {
	var attached []attachment
	for _, p := range r.parents {
		if p.key.Kind != kindService {
			attached = append(attached, t.attach(r, p)...)
		}
	}
	defer t.countAttached(attached)
	if t.isUnknown(r.key) {
		return
	}
	stillAttached := func(d *spec.Document) bool {
		return slices.ContainsFunc(attached, func(a attachment) bool { return a.gateway.mayKeep(d) })
	}
	if r.invalid != nil {
		f := r.invalid.retaining(t.retainAll(r.key, stillAttached))
		for _, a := range attached {
			a.parent.rejected = f
		}
		return
	}
	byNamespace := t.edgeRoutesOf(r, attached)
	for _, namespace := range slices.Sorted(maps.Keys(byNamespace)) {
		u, docs := Unit{Source: r.key, Namespace: namespace}, byNamespace[namespace]
		why := t.propose(u, docs)
		if why == "" {
			for _, d := range docs {
				t.addNewClaims(d)
			}
			continue
		}
		active := t.retain(u, stillAttached)
		for _, from := range t.units[r.key] { // the route may have tried to move to a shared host's namespace
			if byNamespace[from.Namespace] == nil && !slices.ContainsFunc(docs, isJoining) {
				active = t.retain(from, stillAttached) || active
			}
		}
		f := faultf(gwv1.RouteReasonUnsupportedValue, "%s", why).retaining(active)
		for _, p := range r.parents {
			if slices.ContainsFunc(p.documents, func(d spec.Ref) bool { return d.Namespace == namespace }) {
				p.rejected = f
			}
		}
	}
}

// edgeRoutesOf returns an EdgeRoute for each gateway, scheme and port, by namespace.
func (t *translator) edgeRoutesOf(r *route, attached []attachment) map[string][]*spec.Document {
	out := map[string][]*spec.Document{}
	for _, a := range attached {
		namespace, ok := t.namespaceFor(r, a)
		if !ok {
			note := fmt.Sprintf("namespace %s has the host %s; use another hostname, or ask the Gateway's owners to list it in the annotation %s", namespace, a.host, SharedHostsAnnotation)
			if !slices.Contains(a.parent.notes, note) {
				a.parent.notes = append(a.parent.notes, note)
			}
			continue
		}
		name := hashedLabel(r.key.Name, r.key, a.gateway.Ref(), spec.IsPlainListener(a.listener), publicPort(a.listener))
		key := spec.Key{Kind: spec.KindEdgeRoute, Namespace: namespace, Name: name}
		i := slices.IndexFunc(out[namespace], func(d *spec.Document) bool { return d.Key() == key })
		if i < 0 {
			i, out[namespace] = len(out[namespace]), append(out[namespace], t.newEdgeRoute(key, r, a))
		}
		d := out[namespace][i]
		if e := d.GetEdgeRoute(); !slices.Contains(e.Hosts, a.host) {
			e.Hosts = append(e.Hosts, a.host)
		}
		if !slices.Contains(a.parent.documents, d.Ref()) {
			a.parent.documents = append(a.parent.documents, d.Ref())
		}
	}
	for _, a := range attached {
		if a.parent.documents == nil {
			a.parent.rejected = faultf("HostnameConflict", "%s", a.parent.notes[0])
		}
	}
	return out
}

// newEdgeRoute returns an EdgeRoute without hosts.
func (t *translator) newEdgeRoute(key spec.Key, r *route, a attachment) *spec.Document {
	scheme := spec.Scheme(spec.IsPlainListener(a.listener))
	e := proto.CloneOf(&ztv1.EdgeRoute{Gateways: []string{a.gateway.Ref().String()}, Schemes: []string{scheme}, Rules: r.rules, Cors: r.cors})
	for _, rule := range e.Rules {
		switch to := rule.GetRedirect(); {
		case to == nil && rule.To == nil:
			rule.To = []*ztv1.RouteBackend{{Status: statusInvalid}}
		case to == nil:
		case to.Scheme == "":
			to.Scheme, to.Port = scheme, cmp.Or(to.Port, publicPort(a.listener))
		default:
			to.Port = cmp.Or(to.Port, spec.SchemePort(spec.IsPlainRedirect(to)))
		}
	}
	d := t.newDocument(key, r.key)
	d.Spec, d.Metadata.DerivedFrom.Created = &ztv1.Document_EdgeRoute{EdgeRoute: e}, r.created
	return d
}
