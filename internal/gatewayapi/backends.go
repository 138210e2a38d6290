package gatewayapi

import (
	"cmp"
	"slices"

	"google.golang.org/protobuf/proto"
	"k8s.io/apimachinery/pkg/util/intstr"
	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The responses for requests that cannot be forwarded.
const (
	statusNoRule  = 404
	statusInvalid = 500
	statusNoPods  = 503
)

const maxWeight = 1_000_000

const enrollBackend = "run the server or a reverse proxy for it as a Workload, and route to a Service that has the Workload's name and port, but no selector or endpoints"

// Service is a Kubernetes Service.
type Service struct {
	Ports []ServicePort // only TCP ports
	// Placeholder is true if the Service has neither a selector nor endpoints. It then stands for the mesh service of the same name.
	Placeholder  bool
	ExternalName bool
	Manual       bool // the Service has endpoints that Kubernetes does not manage
	// Challenge is the response of the Service's pod if that is a solver of cert-manager without a sidecar.
	Challenge string
}

// ServicePort is a port of a Service, with the pods behind it.
type ServicePort struct {
	Name   string
	Port   uint32
	Target intstr.IntOrString
	Pods   []Pod
}

// Pod is an endpoint of a Service's port.
type Pod struct {
	ServiceAccount string
	Port           uint32
	Ready          bool
	Unreachable    bool // the pod has neither a sidecar nor a plaintext Exception
}

// kubernetesServiceOf returns the Service from which a backend was derived, or false if the backend is a fixed response.
func kubernetesServiceOf(b *ztv1.RouteBackend) (spec.Ref, bool) {
	ref, err := spec.ParseRef(b.GetService(), "")
	return spec.Ref{Namespace: ref.Namespace, Name: cmp.Or(b.GetSubset(), ref.Name)}, err == nil
}

// referrer is a route that refers to a Service, and the name of the rule, which is empty for a parent.
type referrer struct {
	spec.Key
	rule string
}

// storedBackend is the service and port to which a stored rule has resolved a Kubernetes Service.
type storedBackend struct{ rule, service, port string }

// addSubsets records the backends of a stored route.
func (t *translator) addSubsets(d *spec.Document) {
	add := func(rule string, b *ztv1.RouteBackend) {
		if service, ok := kubernetesServiceOf(b); ok {
			t.subsets[service] = append(t.subsets[service], storedBackend{rule, b.GetService(), cmp.Or(b.GetPort(), cmp.Or(d.GetServiceRoute().GetPorts()...))})
		}
	}
	for _, rule := range rulesOf(d) {
		for _, b := range rule.GetTo() {
			add(rule.GetName(), b)
		}
	}
	add("", &ztv1.RouteBackend{Service: d.GetServiceRoute().GetService(), Subset: d.GetServiceRoute().GetKubernetesService()})
}

// resolveBackends returns the backends of a rule. An invalid reference keeps its share, which gets an error.
func (t *translator) resolveBackends(r *route, rule string, refs []gwv1.HTTPBackendRef) []*ztv1.RouteBackend {
	const divisible = 60 // lets up to six workloads share a weight exactly
	var all []*ztv1.RouteBackend
	for _, ref := range refs {
		r.services[rule] = append(r.services[rule], spec.Ref{Namespace: text(ref.Namespace, r.key.Namespace), Name: string(ref.Name)})
		parts, f := t.resolveReference(referrer{r.key, rule}, ref.BackendObjectReference)
		if r.unresolved = cmp.Or(r.unresolved, f); parts == nil {
			parts = []*ztv1.RouteBackend{{Status: statusInvalid}}
		}
		weight, sharing := min(number(ref.Weight, 1), maxWeight), totalWeight(parts)
		for _, b := range parts {
			b.Weight = new(spec.BackendWeight(b) * divisible * weight / sharing)
		}
		all = append(all, parts...)
	}
	all = withoutNoPods(mergeBackends(all))
	r.backends = append(r.backends, all...)
	divisor := 1 + totalWeight(all)/maxWeight
	if !slices.ContainsFunc(all, func(b *ztv1.RouteBackend) bool { return b.GetWeight()%divisible != 0 }) {
		divisor = max(divisor, divisible)
	}
	for _, b := range all {
		b.Weight = new((b.GetWeight() + divisor - 1) / divisor)
	}
	if all != nil && totalWeight(all) == 0 { // the services stay listed, so that their streams continue
		return append(slices.DeleteFunc(all, func(b *ztv1.RouteBackend) bool { return b.Status != 0 }), &ztv1.RouteBackend{Status: statusInvalid})
	}
	return all
}

// withoutNoPods gives the share of the Services whose workloads are unknown to the services with a positive weight, if there are
// any. The servers do the same for any other backend without a ready pod.
func withoutNoPods(all []*ztv1.RouteBackend) []*ztv1.RouteBackend {
	at := slices.IndexFunc(all, func(b *ztv1.RouteBackend) bool { return b.Status == statusNoPods })
	services := slices.DeleteFunc(slices.Clone(all), func(b *ztv1.RouteBackend) bool { return b.Status != 0 })
	total := uint64(totalWeight(services))
	if at < 0 || total == 0 {
		return all
	}
	for _, b := range services {
		b.Weight = new(b.GetWeight() + uint32(uint64(b.GetWeight())*uint64(all[at].GetWeight())/total))
	}
	return slices.Delete(all, at, at+1)
}

func totalWeight(list []*ztv1.RouteBackend) (sum uint32) {
	for _, b := range list {
		sum += spec.BackendWeight(b)
	}
	return sum
}

// mergeBackends adds up the weights of equal backends.
func mergeBackends(list []*ztv1.RouteBackend) (out []*ztv1.RouteBackend) {
	for _, b := range list {
		if i := slices.IndexFunc(out, func(o *ztv1.RouteBackend) bool {
			return o.Service == b.Service && o.Port == b.Port && o.Subset == b.Subset && o.Status == b.Status
		}); i >= 0 {
			out[i].Weight = new(spec.BackendWeight(out[i]) + spec.BackendWeight(b))
		} else {
			out = append(out, proto.CloneOf(b))
		}
	}
	return out
}

func (t *translator) resolveReference(route referrer, ref gwv1.BackendObjectReference) ([]*ztv1.RouteBackend, *fault) {
	key := spec.Key{Kind: text(ref.Kind, kindService), Namespace: text(ref.Namespace, route.Namespace), Name: string(ref.Name)}
	switch {
	case !isCoreGroup(text(ref.Group, "")) || key.Kind != kindService:
		return nil, faultf(gwv1.RouteReasonInvalidKind, "the backend %s is not a Kubernetes Service; remove the reference's group and kind", key)
	case !t.permits(route.Key, key):
		return nil, notPermitted(route.Key, key)
	case !t.Owns(key.Namespace): // a ReferenceGrant is the consent of a mesh namespace only if the cluster owns it
		return nil, faultf(gwv1.RouteReasonRefNotPermitted, "%s", notOwned(key.Namespace).message)
	}
	return t.resolve(route, spec.Ref{Namespace: key.Namespace, Name: key.Name}, number(ref.Port, 0))
}

// resolve returns a backend for each workload behind a Service's port. At least one has the weight 1, and the others have 0.
// A backend that cannot answer yet comes with a fault, but keeps its place in the route.
func (t *translator) resolve(route referrer, ref spec.Ref, number uint32) ([]*ztv1.RouteBackend, *fault) {
	service := t.Service(ref)
	if service == nil && t.isUnknown(spec.Key{Kind: kindService, Namespace: ref.Namespace, Name: ref.Name}) {
		if out := t.guess(route, ref, intstr.FromInt32(int32(number)), true); out != nil {
			return out, nil
		}
	}
	if service == nil {
		return nil, faultf(gwv1.RouteReasonBackendNotFound, "the Service %s does not exist; create it, or correct the name", ref)
	}
	if service.ExternalName {
		return nil, faultf(gwv1.RouteReasonInvalidKind, "the Service %s has the type ExternalName, but a backend must be in the mesh; %s", ref, enrollBackend)
	}
	i := slices.IndexFunc(service.Ports, func(p ServicePort) bool { return p.Port == number })
	if i < 0 {
		return nil, faultf(gwv1.RouteReasonBackendNotFound, "the Service %s has no TCP port %d; use one of its ports, and not a targetPort", ref, number)
	}
	port := service.Ports[i]
	if len(port.Pods) > 0 {
		return t.backendsOf(ref, port.Pods)
	}
	if name := portName(t.portsOf(ref), port.Target); service.Placeholder && name != "" {
		return []*ztv1.RouteBackend{{Service: ref.String(), Port: name}}, nil
	}
	out := t.guess(route, ref, port.Target, port.Target.Type == intstr.String)
	var f *fault
	if service.Placeholder || service.Manual {
		f = faultf(gwv1.RouteReasonBackendNotFound, "the Service %s leads neither to a pod nor to the HTTP port %s of a mesh service; give it a selector, or %s", ref, &port.Target, enrollBackend)
	} else if out == nil && port.Target.Type == intstr.Int && t.serving(ref.Namespace, port.Target) == nil {
		f = faultf(gwv1.RouteReasonUnsupportedProtocol, "the Service %s leads to port %s; list that port in the Workload of its pods with the protocol http, http2 or grpc", ref, &port.Target)
	}
	if out == nil {
		t.assume(route.Key, "the Service %s is assumed to have no pods", ref)
		out = []*ztv1.RouteBackend{{Status: statusNoPods}}
	}
	return out, f
}

// backendsOf maps the pods of a Service to their workloads, or to the mesh Service of the same name if that includes them.
func (t *translator) backendsOf(service spec.Ref, pods []Pod) (out []*ztv1.RouteBackend, f *fault) {
	pods = slices.Compact(slices.SortedFunc(slices.Values(pods), func(a, b Pod) int {
		return cmp.Or(cmp.Compare(a.ServiceAccount, b.ServiceAccount), cmp.Compare(a.Port, b.Port), trueFirst(a.Ready, b.Ready))
	}))
	for _, pod := range pods {
		i := slices.IndexFunc(t.services[service.Namespace], func(d *spec.Document) bool {
			account, _ := d.ServiceAccount()
			return account == spec.ServiceAccount{Cluster: t.cluster, Namespace: service.Namespace, Name: pod.ServiceAccount}
		})
		if i < 0 {
			f = faultf(gwv1.RouteReasonBackendNotFound, "the pods of the Service %s are not in the mesh; add a Workload for the service account %s", service, pod.ServiceAccount)
			continue
		}
		workload := t.services[service.Namespace][i].Ref()
		b := &ztv1.RouteBackend{Service: workload.String(), Port: portName(t.portsOf(workload), intstr.FromInt32(int32(pod.Port))), Subset: service.Name}
		if b.Port == "" {
			f = faultf(gwv1.RouteReasonUnsupportedProtocol, "the Service %s leads to port %d; list that port in the Workload %s with the protocol http, http2 or grpc", service, pod.Port, workload)
			continue
		}
		if slices.Contains(t.membersOf(service), workload) {
			b.Service = service.String()
		}
		if !pod.Ready {
			b.Weight = new(uint32(0))
		}
		out = append(out, b)
	}
	if out = mergeBackends(out); out == nil {
		return nil, f
	}
	noneReady := totalWeight(out) == 0
	for _, b := range out {
		if noneReady || spec.BackendWeight(b) > 0 {
			b.Weight = nil
		}
	}
	if !slices.ContainsFunc(pods, func(p Pod) bool { return !p.Unreachable }) {
		return out, faultf(gwv1.RouteReasonBackendNotFound, "the pods of the Service %s have no sidecar; label them or their namespace with ztmesh.dev/inject=true, and restart them", service)
	}
	return out, nil
}

// serving returns the Workloads of a namespace that receive requests on a port.
func (t *translator) serving(namespace string, target intstr.IntOrString) (out []spec.Ref) {
	for _, d := range t.services[namespace] {
		if d.GetWorkload() != nil && portName(t.portsOf(d.Ref()), target) != "" {
			out = append(out, d.Ref())
		}
	}
	return out
}

// guess returns the backend of a Service without known pods, or nil. A route thus stays the same while its backend is
// scaled to zero. A wrong guess sends no request astray, because the subset has only the Service's own pods.
func (t *translator) guess(route referrer, service spec.Ref, target intstr.IntOrString, anyPort bool) []*ztv1.RouteBackend {
	candidates := append(slices.Clip(t.subsets[service]), storedBackend{service: service.String()})
	slices.SortStableFunc(candidates, func(a, b storedBackend) int {
		return trueFirst(a.rule == route.rule && a.port != "", b.rule == route.rule && b.port != "")
	})
	if serving := t.serving(service.Namespace, target); len(serving) == 1 {
		candidates = append(candidates, storedBackend{service: serving[0].String()})
	}
	for _, b := range candidates {
		ref, _ := spec.ParseRef(b.service, "")
		ports := t.portsOf(ref)
		name := portName(ports, target)
		if name == "" && anyPort && len(ports) > 0 {
			name = cmp.Or(portName(ports, intstr.FromString(b.port)), ports[0].GetName())
		}
		if name != "" {
			t.assume(route.Key, "the Service %s is assumed to lead to port %s of %s", service, name, ref)
			return []*ztv1.RouteBackend{{Service: ref.String(), Port: name, Subset: service.Name}}
		}
	}
	return nil
}

// membersOf returns the workloads of a mesh Service, or the reference itself if it names none.
func (t *translator) membersOf(ref spec.Ref) (out []spec.Ref) {
	d := t.documents[spec.Key{Kind: spec.KindService, Namespace: ref.Namespace, Name: ref.Name}]
	if d == nil {
		return []spec.Ref{ref}
	}
	for _, name := range d.GetService().GetWorkloads() {
		if member, err := spec.ParseRef(name, ref.Namespace); err == nil {
			out = append(out, member)
		}
	}
	return out
}

// portsOf returns the ports on which a Workload or a mesh Service receives requests.
func (t *translator) portsOf(ref spec.Ref) (out []*ztv1.Port) {
	for _, member := range t.membersOf(ref) {
		if d := t.documents[spec.Key{Kind: spec.KindWorkload, Namespace: member.Namespace, Name: member.Name}]; d != nil {
			out = append(out, d.GetWorkload().GetServes()...)
		}
	}
	return slices.DeleteFunc(out, func(p *ztv1.Port) bool { return p.GetProtocol() == "tcp" })
}

// portName returns the name of the port with the given number or name, or "".
func portName(ports []*ztv1.Port, target intstr.IntOrString) string {
	for _, p := range ports {
		if p.GetName() == target.StrVal || p.GetPort() == uint32(target.IntVal) {
			return p.GetName()
		}
	}
	return ""
}
