package gatewayapi

import (
	"cmp"
	"encoding/json"
	"slices"
	"strings"

	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/ingress"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// SharedHostsAnnotation lists the hostnames of a Gateway that the routes of several namespaces may share.
	SharedHostsAnnotation = "ztmesh.dev/shared-hosts"
	// attachmentAnnotation holds an attachmentRules in a derived EdgeGateway. With it, routes can attach to the last
	// accepted version of a Gateway, and to a Gateway that is not in the files of a plan.
	attachmentAnnotation = "kubernetes.ztmesh.dev/attachment"

	everyNamespace = "*"
	maxNamespaces  = 1024 // in a listener
)

// attachmentRules has the settings of a Gateway for which an EdgeGateway has no field.
type attachmentRules struct {
	Sections    map[string]section `json:"sections"` // by sectionKey
	SharedHosts []string           `json:"sharedHosts,omitempty"`
}

type section struct {
	Name  string   `json:"name"`
	Kinds []string `json:"kinds"`
}

func sectionKey(l *ztv1.GatewayListener) string { return l.GetScheme() + "://" + l.GetHost() }

func newAttachmentRules(g *gwv1.Gateway) attachmentRules {
	shared := strings.Fields(strings.ReplaceAll(g.Annotations[SharedHostsAnnotation], ",", " "))
	return attachmentRules{map[string]section{}, convertAll(shared, hostEntry)}
}

func (r attachmentRules) annotate(d *spec.Document) {
	encoded, _ := json.Marshal(r) // strings always have an encoding
	d.Metadata.Annotations[attachmentAnnotation] = string(encoded)
}

func (r attachmentRules) shares(host string) bool {
	return slices.ContainsFunc(r.SharedHosts, func(entry string) bool { return hostpattern.Covers(entry, host) })
}

// hostEntry converts a hostname of the Gateway API, whose wildcards match any number of labels.
func hostEntry(hostname string) string {
	switch {
	case hostname == "":
		return hostpattern.Any
	case strings.HasPrefix(hostname, "*."):
		return "*" + hostname
	}
	return hostname
}

// gateway is an EdgeGateway to which routes can attach.
type gateway struct {
	*spec.Document
	attachmentRules
	listeners spec.Listeners
	rejected  []gwv1.Listener // of a newer version that is not accepted
}

// gateway returns the active version of a Gateway or an EdgeGateway, or nil.
func (t *translator) gateway(parent spec.Key) *gateway {
	if g := t.gateways[parent]; g != nil {
		return g
	}
	d := t.documents[parent]
	if d != nil && d.IsDerived() {
		return nil
	}
	for _, derived := range t.wanted[Unit{Source: parent, Namespace: parent.Namespace}] {
		if derived.GetEdgeGateway() != nil {
			d = derived
		}
	}
	if d == nil {
		return nil
	}
	g := &gateway{Document: d, listeners: spec.NewListeners(d.Ref(), d.GetEdgeGateway().GetListeners()).WithLogin(d.GetEdgeGateway().GetLogin())}
	if d.IsDerived() && json.Unmarshal([]byte(d.GetMetadata().GetAnnotations()[attachmentAnnotation]), &g.attachmentRules) != nil {
		return nil
	}
	t.gateways[parent] = g
	return g
}

// gatewayAt returns the active version of the gateway that an EdgeRoute names, or nil.
func (t *translator) gatewayAt(ref spec.Ref) *gateway {
	key := spec.Key{Kind: spec.KindEdgeGateway, Namespace: ref.Namespace, Name: ref.Name}
	if d := t.documents[key]; d != nil && d.IsDerived() {
		return t.gateway(unitOf(d).Source)
	}
	return cmp.Or(t.gateway(key), t.gateway(spec.Key{Kind: KindGateway, Namespace: ref.Namespace, Name: ref.Name}))
}

// sectionName returns the name by which routes select a listener. Those of an ordinary EdgeGateway go by their scheme.
func (g *gateway) sectionName(l *ztv1.GatewayListener) string {
	if g.IsDerived() {
		return g.Sections[sectionKey(l)].Name
	}
	return spec.Scheme(spec.IsPlainListener(l))
}

// selects reports whether a reference selects a listener. At an ordinary EdgeGateway, plain HTTP must be explicit.
func (g *gateway) selects(ref gwv1.ParentReference, l *ztv1.GatewayListener) bool {
	if ref.SectionName == nil && ref.Port == nil {
		return g.IsDerived() || !spec.IsPlainListener(l)
	}
	return (ref.SectionName == nil || string(*ref.SectionName) == g.sectionName(l)) && (ref.Port == nil || uint32(*ref.Port) == publicPort(l))
}

func (g *gateway) admits(l *ztv1.GatewayListener, route spec.Key) bool {
	listed := ingress.ListsNamespace(l, route.Namespace)
	if g.IsDerived() {
		return listed && slices.Contains(g.Sections[sectionKey(l)].Kinds, route.Kind)
	}
	return listed || route.Namespace == g.Ref().Namespace
}

// intersect returns the names that two lists have in common. The entry "*" stands for all names.
func intersect(a, b []string) []string {
	if slices.Contains(a, everyNamespace) {
		return b
	}
	return slices.DeleteFunc(a, func(name string) bool { return !slices.Contains(b, name) && !slices.Contains(b, everyNamespace) })
}

func publicPort(l *ztv1.GatewayListener) uint32 {
	return cmp.Or(l.GetPublicPort(), spec.ListenerPort(l))
}

// attachment is a host that a route may serve on a listener.
type attachment struct {
	parent   *Parent
	gateway  *gateway
	listener *ztv1.GatewayListener
	host     string
}

// attach returns the hosts that a route may serve at one of its parents. If there are none, it rejects the parent.
func (t *translator) attach(r *route, p *Parent) (out []attachment) {
	g := t.gateway(p.Key)
	if g == nil {
		p.rejected = faultf(gwv1.RouteReasonNoMatchingParent, "%s does not exist or is not accepted; check its status", p.Key)
		return nil
	}
	selected := slices.DeleteFunc(slices.Clone(g.GetEdgeGateway().GetListeners()), func(l *ztv1.GatewayListener) bool { return !g.selects(p.Ref, l) })
	admitting := slices.DeleteFunc(slices.Clone(selected), func(l *ztv1.GatewayListener) bool { return !g.admits(l, r.key) })
	for _, l := range admitting {
		listeners := g.listeners.WithScheme(spec.IsPlainListener(l))
		for _, host := range r.hosts {
			if hostpattern.Covers(host, l.GetHost()) {
				host = l.GetHost()
			}
			if listeners.For(host) == l && listeners.AdmitAt(host, r.key.Namespace) {
				out = append(out, attachment{p, g, l, host})
			}
		}
	}
	switch {
	case len(selected) == 0:
		p.rejected = faultf(gwv1.RouteReasonNoMatchingParent, "no valid listener of %s matches the reference; check its sectionName and port", p.Key)
	case len(admitting) == 0:
		p.rejected = faultf(gwv1.RouteReasonNotAllowedByListeners, "the listeners of %s do not admit the %ss of namespace %s; ask its owners to allow them", p.Key, r.key.Kind, r.key.Namespace)
	case out == nil:
		p.rejected = faultf(gwv1.RouteReasonNoMatchingListenerHostname, "the route's hostnames match none of the listeners of %s that it may use, "+
			"or belong to a more specific listener; check spec.hostnames and sectionName", p.Key)
	}
	return out
}

// countAttached adds a route to the counts of the listeners that have accepted it.
func (t *translator) countAttached(attached []attachment) {
	counted := map[*ztv1.GatewayListener]bool{}
	for _, a := range attached {
		status := t.out.Gateways[a.parent.Key]
		if status == nil || !a.parent.isAccepted() || counted[a.listener] {
			continue
		}
		counted[a.listener] = true
		for i, l := range status.Listeners {
			if string(l.Name) == a.gateway.sectionName(a.listener) {
				status.Listeners[i].AttachedRoutes++
			}
		}
	}
}
