package gatewayapi

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"
	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// translateEdgeRoutes translates the routes for their parents that are gateways.
func (t *translator) translateEdgeRoutes(routes []*route) {
	t.addStoredClaims()
	for _, last := range []bool{false, true} {
		for _, r := range routes {
			if (r.invalid != nil || onlyRedirectsOrChallenges(r.rules)) == last { // such a route, or its stored version, may join the hosts of the others
				t.translateEdgeRoute(r)
			}
		}
	}
	t.addFallbacks()
}

func (t *translator) translateEdgeRoute(r *route) {
	var attached []attachment
	pending := t.isUnknown(r.key) && !slices.ContainsFunc(t.units[r.key], func(u Unit) bool { return len(t.wanted[u]) < len(t.stored[u]) })
	invalid := r.invalid
	for _, p := range r.parents {
		if p.Key.Kind == kindService {
			continue
		}
		own := t.attach(r, p)
		if own == nil {
			if own = t.attachAsRejected(r, p); len(own) > 0 {
				invalid = cmp.Or(invalid, faultf(gwv1.RouteReasonPending, "the latest version of %s is rejected, and the route does not fit its last accepted version; check its status", p.Key))
			}
		}
		attached = append(attached, own...)
	}
	defer t.countAttached(attached)
	if pending { // a route does not wait if its Gateway has changed so that the stored version no longer fits
		return
	}
	for _, u := range t.units[r.key] {
		delete(t.wanted, u)
	}
	stillAttached := func(d *spec.Document) bool { return t.keepHosts(d, attached) }
	if invalid != nil {
		t.retainAll(r.key, stillAttached)
		for _, a := range attached {
			a.parent.rejected = invalid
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
		t.retain(u, stillAttached)
		for _, from := range t.units[r.key] { // the route may have tried to move to a shared host's namespace
			if byNamespace[from.Namespace] == nil && !slices.ContainsFunc(docs, isJoining) {
				t.retain(from, stillAttached)
			}
		}
		for _, p := range r.parents {
			if slices.ContainsFunc(p.documents, func(d spec.Ref) bool { return d.Namespace == namespace }) {
				p.rejected = faultf(gwv1.RouteReasonUnsupportedValue, "%s", why)
			}
		}
	}
}

// attachAsRejected returns the hosts that the last accepted version of a rejected Gateway is serving for a route, on the
// listeners that the route selects in the rejected version.
func (t *translator) attachAsRejected(r *route, p *Parent) (out []attachment) {
	for _, a := range t.attach(r, &Parent{Key: p.Key}) {
		plain := spec.IsPlainListener(a.listener)
		selected := slices.ContainsFunc(a.gateway.rejected, func(l gwv1.Listener) bool {
			return text(p.Ref.SectionName, string(l.Name)) == string(l.Name) && number(p.Ref.Port, uint32(l.Port)) == uint32(l.Port) &&
				spec.IsPlainListener(newListener(l)) == plain && hostpattern.Covers(newListener(l).Host, a.host)
		})
		serves := func(d *spec.Document) bool {
			return a.gateway.mayKeep(d) && spec.RouteHasScheme(d.GetEdgeRoute(), plain)
		}
		if a.parent = p; selected && slices.ContainsFunc(t.units[r.key], func(u Unit) bool { return slices.ContainsFunc(t.stored[u], serves) }) {
			out = append(out, a)
		}
	}
	return out
}

// edgeRoutesOf returns an EdgeRoute for each gateway, scheme and port, by namespace.
func (t *translator) edgeRoutesOf(r *route, attached []attachment) map[string][]*spec.Document {
	out := map[string][]*spec.Document{}
	for _, a := range attached {
		namespace, ok := t.namespaceFor(r, a)
		note := t.hidesWildcard(r, a)
		if !ok {
			note = fmt.Sprintf("namespace %s has the host %s; use another hostname, or ask the Gateway's owners to list it in the annotation %s", namespace, a.host, SharedHostsAnnotation)
		}
		if note != "" {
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
		case to == nil && rule.To == nil && rule.AcmeThumbprint == "":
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
