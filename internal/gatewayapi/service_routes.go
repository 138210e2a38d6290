package gatewayapi

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// routedService merges the routes that have the same Service as their parent, because a port has only one ServiceRoute.
type routedService struct {
	*translator
	unit    Unit
	parents []*Parent
	ports   map[string]*spec.Document // by the name of the workloads' port
}

func (t *translator) translateServiceRoutes(routes []*route) {
	services := map[spec.Key]*routedService{}
	for _, r := range routes {
		for _, p := range r.parents {
			if p.key.Kind != kindService {
				continue
			}
			if p.key.Namespace != r.key.Namespace {
				p.rejected = faultf(gwv1.RouteReasonUnsupportedValue, "only a Service's owners can route its calls; move the route to namespace %s", p.key.Namespace)
				continue
			}
			s := services[p.key]
			if s == nil {
				s = &routedService{translator: t, unit: Unit{Source: p.key, Namespace: p.key.Namespace}, ports: map[string]*spec.Document{}}
				services[p.key] = s
				s.keepRules(t.isUnknown)
			}
			if p.Source, p.rejected = p.key, r.invalid; p.rejected == nil {
				p.rejected = s.add(r, p)
			}
			if p.rejected != nil {
				p.rejected = p.rejected.retaining(s.keepRules(func(k spec.Key) bool { return k == r.key }))
			}
			s.parents = append(s.parents, p)
		}
	}
	for _, s := range services {
		s.finish()
	}
}

// add merges the rules of a route, or returns the reason why it cannot.
func (s *routedService) add(r *route, p *Parent) *fault {
	if r.cors != nil {
		return faultf(gwv1.RouteReasonUnsupportedValue, "a route for a Service cannot have a CORS filter; use a separate route for the Gateway")
	}
	own, f := s.backendsOfParent(r, p)
	if f != nil {
		return f
	}
	merged := map[string]*spec.Document{}
	for _, b := range own {
		rules, ok := rulesForPort(r.rules, b.Port, own)
		if !ok || merged[b.Port] != nil {
			continue
		}
		var services []string
		for _, to := range slices.Concat(own, backendsIn(rules)) {
			if ref, err := spec.ParseRef(to.Service, ""); err == nil && cmp.Or(to.Port, b.Port) == b.Port {
				services, p.callees = append(services, to.Service), append(p.callees, callee{ref, b.Port})
			}
		}
		d := s.with(b.Port, services, rules)
		if d.GetServiceRoute().GetService() == "" {
			return faultf(gwv1.RouteReasonUnsupportedValue, "the parent and the backends have several identities (%s); "+
				"list their Workloads in one Service of the API group ztmesh.dev, in the route's namespace", strings.Join(slices.Compact(slices.Sorted(slices.Values(services))), ", "))
		}
		if !s.isStored(d) {
			if problem := validate(d); problem != "" {
				return faultf(gwv1.RouteReasonUnsupportedValue, "%s", problem)
			}
		}
		merged[b.Port] = d
	}
	if len(merged) == 0 {
		return faultf(gwv1.RouteReasonUnsupportedValue, "a call keeps its port; give all backends a port with the same target as the port of %s", p.key)
	}
	maps.Copy(s.ports, merged)
	return nil
}

// backendsOfParent returns the workloads and ports behind the selected ports of the Service.
func (s *routedService) backendsOfParent(r *route, p *Parent) (out []*ztv1.RouteBackend, _ *fault) {
	ref, numbers := spec.Ref{Namespace: p.key.Namespace, Name: p.key.Name}, []uint32{number(p.Ref.Port, 0)}
	if service := s.Service(ref); service != nil {
		numbers = nil
		for _, port := range service.Ports {
			if number(p.Ref.Port, port.Port) == port.Port && text(p.Ref.SectionName, port.Name) == port.Name {
				numbers = append(numbers, port.Port)
			}
		}
	}
	why := "the reference selects no port of " + p.key.String() + " that leads to a Workload; check its port and sectionName, and the Service's selector"
	for _, n := range numbers {
		backends, f := s.resolve(r.key, ref, n)
		if f != nil {
			why = f.message
		}
		out = append(out, slices.DeleteFunc(backends, func(b *ztv1.RouteBackend) bool { return b.Service == "" })...)
	}
	if len(out) == 0 {
		return nil, faultf(gwv1.RouteReasonNoMatchingParent, "%s", why)
	}
	return out, nil
}

func backendsIn(rules []*ztv1.RouteRule) (out []*ztv1.RouteBackend) {
	for _, rule := range rules {
		out = append(out, rule.GetTo()...)
	}
	return out
}

// rulesForPort returns rules in the form of a ServiceRoute, or false if a backend has another port. A rule without
// backends gets those of the parent.
func rulesForPort(rules []*ztv1.RouteRule, port string, parent []*ztv1.RouteBackend) ([]*ztv1.RouteRule, bool) {
	out := proto.CloneOf(&ztv1.ServiceRoute{Rules: rules}).Rules
	for _, rule := range out {
		if rule.To == nil {
			rule.To = slices.DeleteFunc(mergeBackends(parent), func(b *ztv1.RouteBackend) bool { return b.Port != port })
		}
		for _, b := range rule.To {
			if cmp.Or(b.Port, port) != port {
				return nil, false
			}
			b.Port = ""
		}
	}
	return out, true
}

// keepRules merges the stored rules of the selected routes, and reports whether there are any.
func (s *routedService) keepRules(selected func(route spec.Key) bool) (kept bool) {
	for _, d := range s.stored[s.unit] {
		rules := slices.DeleteFunc(rulesOf(d), func(rule *ztv1.RouteRule) bool {
			route, ok := routeOfRule(rule, s.unit.Namespace)
			return !ok || !selected(route)
		})
		if stored := d.GetServiceRoute(); len(rules) > 0 {
			port := cmp.Or(stored.GetPorts()...)
			s.ports[port], kept = s.with(port, []string{stored.GetService()}, rules), true
		}
	}
	return kept
}

// The with method returns a port's ServiceRoute with further rules. Its service is empty if none includes the given ones.
func (s *routedService) with(port string, services []string, rules []*ztv1.RouteRule) *spec.Document {
	if before := s.ports[port]; before != nil {
		services = append(slices.Clip(services), before.GetServiceRoute().GetService())
		rules = append(slices.DeleteFunc(rulesOf(before), func(rule *ztv1.RouteRule) bool { return rule.GetName() == "" }), rules...)
	}
	parent, unmatched := s.unit.Source, &ztv1.RouteRule{To: []*ztv1.RouteBackend{{Status: statusNoRule}}}
	d := s.newDocument(spec.Key{Kind: spec.KindServiceRoute, Namespace: parent.Namespace, Name: hashedLabel(parent.Name, parent, port)}, parent)
	d.Spec = &ztv1.Document_ServiceRoute{ServiceRoute: &ztv1.ServiceRoute{
		Service: s.including(services), Ports: []string{port}, KubernetesService: parent.Name, Rules: inPrecedence(append(slices.Clip(rules), unmatched)),
	}}
	return d
}

// including returns the smallest Workload or mesh Service that is or has each of the given ones, or "".
func (s *routedService) including(services []string) (best string) {
	size := 0
	for _, d := range s.services[s.unit.Namespace] {
		members := append(s.membersOf(d.Ref()), d.Ref())
		includes := !slices.ContainsFunc(services, func(name string) bool {
			ref, _ := spec.ParseRef(name, "")
			return !slices.Contains(members, ref)
		})
		if n := len(d.GetService().GetWorkloads()); includes && (best == "" || n < size) {
			best, size = d.Ref().String(), n
		}
	}
	return best
}

func (s *routedService) finish() {
	if why := s.propose(s.unit, slices.Collect(maps.Values(s.ports))); why != "" {
		f := faultf(gwv1.RouteReasonUnsupportedValue, "%s", why).retaining(s.retain(s.unit, nil))
		for _, p := range s.parents {
			p.rejected = cmp.Or(p.rejected, f)
		}
	}
}
