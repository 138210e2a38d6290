package gatewayapi

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// The chart's defaults.
const (
	defaultClass   = "ztmesh"
	defaultCluster = "main"
)

// Translate returns a spec with the documents that the servers would derive from the objects. The function complete
// reports whether the manifests have all Gateway API objects of a namespace. The problems include warnings, which have
// the code spec.WarnGatewayObject.
func (m Manifests) Translate(docs []*spec.Document, complete func(namespace string) bool) ([]*spec.Document, spec.Problems) {
	const maxRounds = 4 // a host that one namespace gives up passes to another in the next round, as it does in a cluster
	in := m.input(docs, complete)
	for round := 1; ; round++ {
		result := Translate(in)
		in.Documents = slices.DeleteFunc(slices.Clone(docs), func(d *spec.Document) bool { return IsDerivedIn(d, clusterOf(in.Origin)) })
		if in.Documents = append(in.Documents, result.Documents...); len(result.Changes) == 0 || round == maxRounds {
			return in.Documents, m.problems(result)
		}
	}
}

func (m Manifests) input(docs []*spec.Document, complete func(namespace string) bool) Input {
	services := m.services()
	in := Input{
		Objects: Objects{
			objectsOf[gwv1.GatewayClass](m), objectsOf[gwv1.Gateway](m), objectsOf[gwv1.HTTPRoute](m), objectsOf[gwv1.GRPCRoute](m), objectsOf[gwv1.ReferenceGrant](m),
		},
		Origin: m.origin(docs), Documents: docs, Namespaces: map[string]map[string]string{},
		Service: func(ref spec.Ref) *Service { return services[ref] },
		Owns:    func(string) bool { return true }, HasValue: func(spec.Ref) bool { return true },
		Unknown: func(k spec.Key) bool {
			_, listed := m[k]
			return !listed && (k.Kind == kindNamespace || k.Kind == kindService || !complete(k.Namespace))
		},
	}
	if _, listed := m[spec.Key{Kind: kindClass, Name: defaultClass}]; !listed {
		in.Classes = append(in.Classes, &gwv1.GatewayClass{ObjectMeta: metav1.ObjectMeta{Name: defaultClass}, Spec: gwv1.GatewayClassSpec{ControllerName: ControllerName}})
	}
	add := func(name string, labels map[string]string) {
		if in.Namespaces[name] == nil {
			in.Namespaces[name] = map[string]string{"kubernetes.io/metadata.name": name}
		}
		maps.Copy(in.Namespaces[name], labels)
	}
	for _, d := range docs {
		add(d.Ref().Namespace, nil)
	}
	for k, at := range m {
		if k.Kind == kindNamespace {
			add(k.Name, at.object.GetLabels())
		} else if k.Namespace != "" {
			add(k.Namespace, nil)
		}
	}
	return in
}

// Namespaces returns the namespaces that have Gateway API objects.
func (m Manifests) Namespaces() map[string]bool {
	out := map[string]bool{}
	for k := range m {
		if newObject(k.Kind) != nil {
			out[k.Namespace] = true
		}
	}
	delete(out, "")
	return out
}

// origin returns the cluster for which the objects are meant, according to the documents of their namespaces.
func (m Manifests) origin(docs []*spec.Document) string {
	var near, far string
	namespaces := m.Namespaces()
	for _, d := range docs {
		account, _ := d.ServiceAccount()
		if far = cmp.Or(far, account.Cluster); namespaces[d.Ref().Namespace] {
			near = cmp.Or(near, account.Cluster)
		}
	}
	cluster := cmp.Or(near, far, defaultCluster)
	if i := slices.IndexFunc(docs, func(d *spec.Document) bool { return IsDerivedIn(d, cluster) }); i >= 0 {
		return docs[i].GetMetadata().GetAnnotations()[spec.OriginAnnotation]
	}
	return cluster
}

// problems converts the false conditions and the assumptions of a result.
func (m Manifests) problems(r *Result) (out spec.Problems) {
	ties := findTies(r.Documents)
	for _, k := range slices.SortedFunc(maps.Keys(m), spec.Key.Compare) {
		report := func(code, message string) {
			cause, fix, _ := strings.Cut(message, "; ")
			p := m[k].problem(code, k.String()+": "+cause, cmp.Or(fix, "correct the object"))
			if p.Document = k; !slices.Contains(out, p) {
				out = append(out, p)
			}
		}
		for _, c := range r.conditionsOf(k) {
			if c.Type == Accepted && c.Status == metav1.ConditionFalse || c.Type == PartiallyInvalid {
				report(spec.CodeGatewayObject, strings.TrimPrefix(c.Message, fallBack))
			} else if c.Message != "" && c.Type != Programmed {
				report(spec.WarnGatewayObject, c.Message)
			}
		}
		for _, text := range r.Assumptions[k] {
			report(spec.WarnGatewayObject, text+"; for an exact result, add the objects that decide this to the files")
		}
		if other, ok := ties[k]; ok {
			report(spec.WarnGatewayObject, fmt.Sprintf("%s has the same match on the same host, and whichever route is created first gets those requests; remove one of the matches", other))
		}
	}
	return out
}

func (r *Result) conditionsOf(k spec.Key) (out []metav1.Condition) {
	if k.Kind == kindClass {
		return r.Classes[k.Name].Conditions
	}
	if g := r.Gateways[k]; g != nil {
		out = slices.DeleteFunc(slices.Clone(g.Conditions), func(c metav1.Condition) bool { return c.Reason == string(gwv1.GatewayReasonListenersNotValid) })
		for _, l := range g.Listeners {
			for _, c := range l.Conditions {
				if c.Message != "" {
					c.Message = fmt.Sprintf("listener %s: %s", l.Name, c.Message)
				}
				out = append(out, c)
			}
		}
	}
	for _, p := range r.Routes[k] {
		out = append(out, p.standardConditions()...)
	}
	return out
}

// findTies returns the routes that have the same match as another route, where the creation times of both are unknown.
func findTies(docs []*spec.Document) map[spec.Key]spec.Key {
	type match struct {
		gatewayHost
		plain bool
		key   string
	}
	ties, first := map[spec.Key]spec.Key{}, map[match]spec.Key{}
	for _, d := range docs {
		if d.GetMetadata().GetDerivedFrom().GetCreated() != nil || unitOf(d).Fallback {
			continue
		}
		gateway, plain := gatewayOf(d)
		for _, host := range d.GetEdgeRoute().GetHosts() {
			for _, rule := range rulesOf(d) {
				m, source := match{gatewayHost{gateway, host}, plain, matchKey(rule)}, unitOf(d).Source
				if first[m] = cmp.Or(first[m], source); first[m] != source {
					ties[source] = first[m]
				}
			}
		}
	}
	return ties
}
