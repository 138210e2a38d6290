package importer_test

import (
	"cmp"
	"slices"
	"testing"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/intstr"

	"github.com/ztmesh/ztmesh/controlplane/importer"
)

type kubePolicy struct {
	namespace       string
	PodSelector     metav1.LabelSelector
	PolicyTypes     []string
	Ingress, Egress []kubeRule
}

type kubeRule struct {
	From, To []struct{ PodSelector, NamespaceSelector *metav1.LabelSelector }
	Ports    []struct {
		Protocol string
		Port     *intstr.IntOrString
		EndPort  uint32
	}
}

// kubeOriginal is the test oracle for NetworkPolicies. It models a network plugin for which an ipBlock never
// matches a pod, and it uses the Kubernetes libraries to evaluate selectors.
type kubeOriginal struct {
	*world
	t         *testing.T
	policies  []*kubePolicy
	selectors map[*metav1.LabelSelector]labels.Selector
}

func readNetworkPolicies(t *testing.T, w *world, _ importer.Options) original {
	o := &kubeOriginal{world: w, t: t, selectors: map[*metav1.LabelSelector]labels.Selector{}}
	for _, object := range w.objects {
		if object.Kind == "NetworkPolicy" {
			p := &kubePolicy{namespace: object.Metadata.Namespace}
			if convert(t, object.raw["spec"], p); len(p.PolicyTypes) == 0 {
				p.PolicyTypes = []string{"Ingress", "Egress"}[:1+count(len(p.Egress) > 0)]
			}
			o.policies = append(o.policies, p)
		}
	}
	return o
}

func (o *kubeOriginal) selects(s *metav1.LabelSelector, set map[string]string) bool {
	if o.selectors[s] == nil {
		selector, err := metav1.LabelSelectorAsSelector(s)
		if err != nil {
			o.t.Fatal(err)
		}
		o.selectors[s] = selector
	}
	return o.selectors[s].Matches(labels.Set(set))
}

func (o *kubeOriginal) decide(c call) verdict {
	in, out := o.end(c, "Ingress", c.to, c.from), o.end(c, "Egress", c.from, c.to)
	if in == denied || out == denied {
		return denied
	}
	return max(in, out)
}

func (o *kubeOriginal) end(c call, direction string, own, other *pod) verdict {
	result := allowedByDefault
	for _, p := range o.policies {
		if p.namespace != own.namespace || !slices.Contains(p.PolicyTypes, direction) || !o.selects(&p.PodSelector, own.labels) {
			continue
		}
		result = denied
		for _, rule := range map[string][]kubeRule{"Ingress": p.Ingress, "Egress": p.Egress}[direction] {
			if o.hasPeer(rule, p.namespace, other) && rule.hasPort(c) {
				return allowed
			}
		}
	}
	return result
}

func (o *kubeOriginal) hasPeer(rule kubeRule, namespace string, other *pod) bool {
	ofNamespace := labels.Merge(o.namespaces[other.namespace], labels.Set{"kubernetes.io/metadata.name": other.namespace})
	peers := slices.Concat(rule.From, rule.To)
	for _, peer := range peers {
		inNamespace := peer.PodSelector != nil && other.namespace == namespace
		if peer.NamespaceSelector != nil {
			inNamespace = o.selects(peer.NamespaceSelector, ofNamespace)
		}
		if inNamespace && (peer.PodSelector == nil || o.selects(peer.PodSelector, other.labels)) {
			return true
		}
	}
	return len(peers) == 0
}

func (rule kubeRule) hasPort(c call) bool {
	for _, p := range rule.Ports {
		if cmp.Or(p.Protocol, "TCP") != "TCP" {
			continue
		}
		if p.Port == nil {
			return true
		}
		first := cmp.Or(uint32(p.Port.IntVal), c.to.ports[p.Port.StrVal])
		if first <= c.port.GetPort() && c.port.GetPort() <= cmp.Or(p.EndPort, first) {
			return true
		}
	}
	return len(rule.Ports) == 0
}
