// Package gatewayapi translates the objects of the Kubernetes Gateway API into spec documents and status conditions.
// The leader translates a cluster's objects, and ztctl translates files, with the same function.
//
// The translation never creates a Grant, because whoever may write a route could then allow access.
package gatewayapi

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The kinds of Kubernetes objects from which documents are derived.
const (
	KindGateway   = "Gateway"
	KindHTTPRoute = "HTTPRoute"
	KindGRPCRoute = "GRPCRoute"
	kindService   = "Service"
)

// The kinds of other objects that a translation depends on.
const (
	kindSecret         = "Secret"
	kindNamespace      = "Namespace"
	kindReferenceGrant = "ReferenceGrant"
)

// Objects holds the Gateway API objects of one cluster, in any order.
type Objects struct {
	Classes         []*gwv1.GatewayClass
	Gateways        []*gwv1.Gateway
	HTTPRoutes      []*gwv1.HTTPRoute
	GRPCRoutes      []*gwv1.GRPCRoute
	ReferenceGrants []*gwv1.ReferenceGrant
}

// Input is everything that a translation depends on.
type Input struct {
	Objects
	Origin     string                       // the value of spec.OriginAnnotation, which starts with the cluster's name
	Documents  []*spec.Document             // the current spec, including the results of the last translation
	Namespaces map[string]map[string]string // the labels of each namespace
	// ServerNamespace is set if the servers run in the cluster.
	ServerNamespace string

	// Service returns a Kubernetes Service, or nil if it does not exist.
	Service func(spec.Ref) *Service
	// Owns reports whether the cluster may write the documents of a namespace.
	Owns func(namespace string) bool
	// HasValue reports whether the servers have read the certificate of a Credential from its current source.
	HasValue func(credential spec.Ref) bool
	// Rejection returns the reason why the servers have rejected these documents, or "". It may be nil.
	Rejection func([]*spec.Document) string
	// Unknown reports whether the input lacks the version of an object that counts. Its documents then stay. It may be nil.
	Unknown func(spec.Key) bool
}

// Unit identifies the documents that are accepted or rejected together.
type Unit struct {
	Source    spec.Key
	Namespace string // of the documents
	Fallback  bool
}

func unitOf(d *spec.Document) Unit {
	from := d.GetMetadata().GetDerivedFrom()
	return Unit{spec.Key{Kind: from.GetKind(), Namespace: from.GetNamespace(), Name: from.GetName()}, d.Ref().Namespace, from.GetFallback() > 0}
}

// SourcesOf returns the Gateway or the routes from which a document was derived, possibly with duplicates.
func SourcesOf(d *spec.Document) (out []spec.Key) {
	if d.GetServiceRoute() == nil {
		return []spec.Key{unitOf(d).Source}
	}
	for _, rule := range rulesOf(d) {
		if route, ok := routeOfRule(rule, d.Ref().Namespace); ok {
			out = append(out, route)
		}
	}
	return out
}

// Change is the difference between the stored and the translated documents of a unit.
type Change struct {
	Unit
	Documents []*spec.Document // all of the unit's documents
	Deletes   []spec.Key
	// Withdrawal is true if the change only removes documents or parts of them. The owners of the documents
	// must not be able to prevent that, for example with an Assertion.
	Withdrawal bool
	// Follows is true if the documents depend on the hosts of other routes, whose changes may still be rejected.
	Follows bool

	revokes bool // the stored documents have a reference that is no longer permitted
}

// Result is the output of Translate. The conditions have neither a time nor a generation.
type Result struct {
	Documents []*spec.Document // all derived documents
	Changes   []Change         // in the order in which to apply them one by one
	Classes   map[string]gwv1.GatewayClassStatus
	Gateways  map[spec.Key]*gwv1.GatewayStatus // without the addresses and the condition Programmed
	Routes    map[spec.Key][]*Parent
	// Assumptions lists the facts that the input lacked, for each object.
	Assumptions map[spec.Key][]string
}

type translator struct {
	Input
	out       Result
	cluster   string
	listed    []string // see NamespacesAnnotation; nil means every namespace
	documents map[spec.Key]*spec.Document
	services  map[string][]*spec.Document // the Workloads and Services, by namespace
	stored    map[Unit][]*spec.Document
	units     map[spec.Key][]Unit // the keys of stored, by source and without fallbacks
	wanted    map[Unit][]*spec.Document
	retained  map[Unit]bool
	unchanged map[*spec.Document]bool // the results of isStored
	gateways  map[spec.Key]*gateway
	routes    map[spec.Key]*route
	holders   map[gatewayHost]string       // the namespace that has each host
	subsets   map[spec.Ref][]storedBackend // the stored backends for each Kubernetes Service

	answersChallenges bool // see SolversAnnotation
}

// Translate returns the documents and the status for a cluster's objects. An invalid object keeps what it still lists
// of its stored documents.
func Translate(in Input) *Result {
	t := newTranslator(in)
	t.translateClasses()
	for _, g := range in.Gateways {
		t.translateGateway(g)
	}
	t.retainUnknown(KindGateway, nil)
	for _, kind := range []string{KindHTTPRoute, KindGRPCRoute} {
		t.retainUnknown(kind, func(d *spec.Document) bool {
			ref, _ := gatewayOf(d)
			g := t.gatewayAt(ref)
			return g != nil && g.mayKeep(d)
		})
	}
	routes := t.readRoutes()
	t.translateEdgeRoutes(routes)
	t.translateServiceRoutes(routes)
	t.compare()
	return &t.out
}

func newTranslator(in Input) *translator {
	t := &translator{
		Input: in, cluster: clusterOf(in.Origin), documents: map[spec.Key]*spec.Document{}, services: map[string][]*spec.Document{},
		stored: map[Unit][]*spec.Document{}, units: map[spec.Key][]Unit{}, wanted: map[Unit][]*spec.Document{}, retained: map[Unit]bool{},
		gateways: map[spec.Key]*gateway{}, holders: map[gatewayHost]string{}, subsets: map[spec.Ref][]storedBackend{},
		unchanged: map[*spec.Document]bool{}, routes: map[spec.Key]*route{},
		out: Result{
			Classes: map[string]gwv1.GatewayClassStatus{}, Gateways: map[spec.Key]*gwv1.GatewayStatus{},
			Routes: map[spec.Key][]*Parent{}, Assumptions: map[spec.Key][]string{},
		},
	}
	t.Documents = slices.SortedFunc(slices.Values(in.Documents), byKey)
	for _, d := range t.Documents {
		t.documents[d.Key()] = d
		if d.GetWorkload() != nil || d.GetService() != nil {
			t.services[d.Ref().Namespace] = append(t.services[d.Ref().Namespace], d)
		}
		if IsDerivedIn(d, t.cluster) {
			u := unitOf(d)
			if t.stored[u] == nil && !u.Fallback {
				t.units[u.Source] = append(t.units[u.Source], u)
			}
			t.stored[u] = append(t.stored[u], d)
			t.addSubsets(d)
		}
	}
	return t
}

func byKey(a, b *spec.Document) int { return a.Key().Compare(b.Key()) }

func keyOf(kind string, o metav1.Object) spec.Key {
	return spec.Key{Kind: kind, Namespace: o.GetNamespace(), Name: o.GetName()}
}

func refOf(k spec.Key) spec.Ref { return spec.Ref{Namespace: k.Namespace, Name: k.Name} }

func clusterOf(origin string) string {
	name, _, _ := strings.Cut(origin, "/")
	return name
}

// IsDerivedIn reports whether a document was derived from an object of the named cluster.
func IsDerivedIn(d *spec.Document, cluster string) bool {
	return d.IsDerived() && clusterOf(d.GetMetadata().GetAnnotations()[spec.OriginAnnotation]) == cluster
}

func (t *translator) isUnknown(k spec.Key) bool { return t.Unknown != nil && t.Unknown(k) }

func (t *translator) assume(object spec.Key, format string, args ...any) {
	if text := fmt.Sprintf(format, args...); !slices.Contains(t.out.Assumptions[object], text) {
		t.out.Assumptions[object] = append(t.out.Assumptions[object], text)
	}
}

// newDocument returns a derived document without a spec.
func (t *translator) newDocument(k, source spec.Key) *spec.Document {
	return &spec.Document{Document: &ztv1.Document{ApiVersion: spec.APIVersion, Kind: k.Kind, Metadata: &ztv1.Metadata{
		Namespace: k.Namespace, Name: k.Name, Annotations: map[string]string{spec.OriginAnnotation: t.Origin},
		DerivedFrom: &ztv1.DerivedFrom{Kind: source.Kind, Namespace: source.Namespace, Name: source.Name},
	}}}
}

func clone(d *spec.Document) *spec.Document {
	return &spec.Document{Document: proto.CloneOf(d.Document)}
}

// isStored reports whether a complete document equals the stored one.
func (t *translator) isStored(d *spec.Document) bool {
	same, known := t.unchanged[d]
	if stored := t.documents[d.Key()]; !known && stored != nil {
		same = proto.Equal(stored.Document, d.Document) || bytes.Equal(spec.Canonical(stored), spec.Canonical(d))
		t.unchanged[d] = same
	}
	return same
}

// FileOf returns a document as a spec file, whose name is the document's key.
func FileOf(d *spec.Document) spec.File {
	return spec.File{Name: d.Key().String(), Content: []byte(spec.YAML(d))}
}

// propose makes documents the result for a unit, unless they are invalid. It then returns the reason.
func (t *translator) propose(u Unit, docs []*spec.Document) (rejection string) {
	slices.SortFunc(docs, byKey)
	changed := slices.DeleteFunc(slices.Clone(docs), t.isStored)
	for _, d := range changed {
		if other := t.documents[d.Key()]; other != nil && unitOf(other).Source != u.Source {
			return fmt.Sprintf("%s already exists; rename or delete one of the two", d.Key())
		}
		if problem := validate(d); problem != "" {
			return problem
		}
	}
	if t.Rejection != nil && (len(changed) > 0 || len(docs) != len(t.stored[u])) {
		rejection = t.Rejection(docs)
	}
	if rejection == "" {
		t.wanted[u], t.retained[u] = docs, false
	}
	return rejection
}

// validate returns the first problem that a document has by itself, or "".
func validate(d *spec.Document) string {
	if _, problems := spec.Parse([]spec.File{FileOf(d)}); len(problems) > 0 {
		return Describe(problems[0], []*spec.Document{d})
	}
	return ""
}

// Describe formats a problem. If it is in a rule of one of the documents, the text names the object's rule, because
// the translation reorders the rules.
func Describe(p spec.Problem, docs []*spec.Document) string {
	where := strings.TrimSpace(p.File + " " + p.Path)
	for _, d := range docs {
		for i, rule := range rulesOf(d) {
			if p.File == d.Key().String() && rule.GetName() != "" && strings.HasPrefix(p.Path, fmt.Sprintf("spec.rules[%d]", i)) {
				where = rule.GetName()
			}
		}
	}
	return strings.TrimSuffix(strings.TrimSpace(fmt.Sprintf("%s: %s: %s. %s", where, p.Code, p.Message, p.Hint)), ".")
}

// retain keeps the stored documents of a unit that pass a filter, which may be nil and may change them.
func (t *translator) retain(u Unit, keep func(*spec.Document) bool) {
	t.wanted[u], t.retained[u] = nil, true
	for _, d := range t.stored[u] {
		d = t.withoutRevoked(d)
		if r := t.routes[u.Source]; r != nil {
			joining := isJoining(d)
			if r.narrow(rulesOf(d), spec.Ref{}); joining { // its responses with 404 would apply to other routes' hosts
				e := d.GetEdgeRoute()
				if e.Rules = slices.DeleteFunc(e.Rules, func(rule *ztv1.RouteRule) bool { return cmp.Or(rule.To...).GetStatus() == statusNoRule }); len(e.Rules) == 0 {
					continue
				}
			}
		}
		if keep == nil || keep(d) {
			t.wanted[u] = append(t.wanted[u], d)
		}
	}
}

// retainAll is like retain for all units of an object.
func (t *translator) retainAll(source spec.Key, keep func(*spec.Document) bool) {
	for _, u := range t.units[source] {
		t.retain(u, keep)
	}
}

func (t *translator) retainUnknown(kind string, keep func(*spec.Document) bool) {
	for source := range t.units {
		if source.Kind == kind && t.isUnknown(source) {
			t.retainAll(source, keep)
		}
	}
}

// compare fills in the documents and the changes of the result.
func (t *translator) compare() {
	all := maps.Clone(t.stored)
	maps.Copy(all, t.wanted)
	for u := range all {
		c := Change{Unit: u, Documents: t.wanted[u], Withdrawal: t.retained[u] || t.wanted[u] == nil}
		for _, d := range t.stored[u] {
			if _, kept := slices.BinarySearchFunc(c.Documents, d, byKey); !kept {
				c.Deletes = append(c.Deletes, d.Key())
			}
		}
		if c.Deletes != nil || slices.ContainsFunc(c.Documents, func(d *spec.Document) bool { return !t.isStored(d) }) {
			c.Follows = u.Fallback || slices.ContainsFunc(slices.Concat(c.Documents, t.stored[u]), isJoining)
			c.revokes = slices.ContainsFunc(t.stored[u], func(d *spec.Document) bool { return !t.isStored(t.withoutRevoked(d)) })
			t.out.Changes = append(t.out.Changes, c)
		}
		t.out.Documents = append(t.out.Documents, c.Documents...)
	}
	slices.SortFunc(t.out.Documents, byKey)
	slices.SortFunc(t.out.Changes, func(a, b Change) int {
		return cmp.Or(trueFirst(a.Source.Kind == KindGateway, b.Source.Kind == KindGateway), trueFirst(a.revokes, b.revokes),
			trueFirst(b.Withdrawal, a.Withdrawal), trueFirst(b.Fallback, a.Fallback), a.Source.Compare(b.Source), cmp.Compare(a.Namespace, b.Namespace))
	})
}

// trueFirst is a comparison that sorts true before false.
func trueFirst(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return -1
	}
	return 1
}

// text returns an optional string field or its default. Files lack the defaults that the API server fills in.
func text[T ~string](field *T, otherwise string) string {
	if field == nil {
		return otherwise
	}
	return string(*field)
}
