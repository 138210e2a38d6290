package gatewayapi

import (
	"bytes"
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
	unit   Unit
	routes []childRoute              // oldest first
	ports  map[string]*spec.Document // by the name of the workloads' port
}

type childRoute struct {
	*route
	parents []*Parent // the route's references to the Service
}

func (t *translator) translateServiceRoutes(routes []*route) {
	children := map[spec.Key][]childRoute{}
	for source := range t.units {
		if source.Kind == kindService {
			children[source] = nil
		}
	}
	for _, r := range routes {
		for _, p := range r.parents {
			switch {
			case p.Key.Kind != kindService:
			case p.Key.Namespace != r.key.Namespace:
				p.rejected = faultf(gwv1.RouteReasonUnsupportedValue, "only a Service's owners can route its calls; move the route to namespace %s", p.Key.Namespace)
			default:
				list := children[p.Key]
				if len(list) == 0 || list[len(list)-1].route != r {
					list = append(list, childRoute{route: r})
				}
				last := &list[len(list)-1]
				p.Source, last.parents, children[p.Key] = p.Key, append(last.parents, p), list
			}
		}
	}
	for service, list := range children {
		(&routedService{translator: t, unit: Unit{Source: service, Namespace: service.Namespace}, routes: list}).translate()
	}
}

// translate proposes the changes of all routes. If they are rejected together, it proposes those of one route at a time.
func (s *routedService) translate() {
	if s.propose(s.unit, s.merge(func(*route) bool { return true })) == "" {
		return
	}
	none := func(*route) bool { return false }
	unchanged := s.merge(none) // but without what the rejected routes have removed
	s.retained[s.unit] = true
	for _, c := range s.routes {
		docs := s.merge(func(r *route) bool { return r == c.route })
		if slices.EqualFunc(docs, unchanged, func(a, b *spec.Document) bool { return bytes.Equal(spec.Canonical(a), spec.Canonical(b)) }) {
			continue
		}
		if why := s.propose(s.unit, docs); why != "" {
			c.reject(cmp.Or(c.parents[0].rejected, faultf(gwv1.RouteReasonUnsupportedValue, "%s", why)))
			unchanged = s.merge(none)
		}
	}
	if s.retained[s.unit] {
		s.wanted[s.unit] = unchanged
	}
}

// reject sets or clears the rejection of all of the route's references, which are accepted together.
func (c childRoute) reject(f *fault) {
	for _, p := range c.parents {
		p.rejected = f
	}
}

func (r *route) is(k spec.Key) bool { return k == r.key }

// merge returns the documents with the current version of the selected routes, and the stored version of the others.
func (s *routedService) merge(selected func(*route) bool) []*spec.Document {
	s.ports = map[string]*spec.Document{}
	s.keepRules(func(k spec.Key) bool {
		return s.isUnknown(k) && !slices.ContainsFunc(s.routes, func(c childRoute) bool { return c.is(k) })
	}, nil)
	for _, c := range s.routes {
		if selected(c.route) && !s.isUnknown(c.key) {
			before := maps.Clone(s.ports)
			var f *fault
			for i := 0; i < len(c.parents) && f == nil; i++ {
				f = s.add(c.route, c.parents[i])
			}
			if c.reject(f); f == nil {
				continue
			}
			s.ports = before
		}
		s.keepRules(c.is, func(port string, rules []*ztv1.RouteRule) bool {
			return c.parents[0].rejected == nil || s.narrow(c, port, rules)
		})
	}
	return slices.SortedFunc(maps.Values(s.ports), byKey)
}

// add merges the rules of a route, or returns the reason why it cannot.
func (s *routedService) add(r *route, p *Parent) *fault {
	if r.invalid != nil {
		return r.invalid
	}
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
		services := servicesAt(b.Port, own, rules)
		if s.including(services) == "" { // the pods of a previous service account stay in a Service while they terminate
			for _, rule := range rules {
				rule.To = withoutIdle(rule.To)
			}
			services = servicesAt(b.Port, withoutIdle(own), rules)
		}
		for _, name := range services {
			ref, _ := spec.ParseRef(name, "")
			p.callees = append(p.callees, callee{ref, b.Port})
		}
		d := s.with(b.Port, services, rules)
		if d.GetServiceRoute().GetService() == "" {
			return faultf(gwv1.RouteReasonUnsupportedValue, "the parent and the backends have several identities (%s); "+
				"list their Workloads in one Service of the API group ztmesh.dev, in the route's namespace", strings.Join(services, ", "))
		}
		if !s.isStored(d) {
			if problem := validate(d); problem != "" {
				return faultf(gwv1.RouteReasonUnsupportedValue, "%s", problem)
			}
		}
		merged[b.Port] = d
	}
	if len(merged) == 0 {
		return faultf(gwv1.RouteReasonUnsupportedValue, "a call keeps its port; give all backends a port with the same target as the port of %s", p.Key)
	}
	maps.Copy(s.ports, merged)
	return nil
}

// portsSelected returns the ports of the Service that a reference selects.
func (s *routedService) portsSelected(p *Parent) (numbers []uint32) {
	service := s.Service(refOf(p.Key))
	if service == nil {
		return []uint32{number(p.Ref.Port, 0)}
	}
	for _, port := range service.Ports {
		if number(p.Ref.Port, port.Port) == port.Port && text(p.Ref.SectionName, port.Name) == port.Name {
			numbers = append(numbers, port.Port)
		}
	}
	return numbers
}

// backendsOfParent returns the workloads and ports behind the selected ports of the Service.
func (s *routedService) backendsOfParent(r *route, p *Parent) (out []*ztv1.RouteBackend, _ *fault) {
	why := "the reference selects no port of " + p.Key.String() + " that leads to a Workload; check its port and sectionName, and the Service's selector"
	for _, n := range s.portsSelected(p) {
		backends, f := s.resolve(referrer{Key: r.key}, refOf(p.Key), n)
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

// servicesAt returns the sorted services of the parent and the rules that get the calls to a port.
func servicesAt(port string, parent []*ztv1.RouteBackend, rules []*ztv1.RouteRule) (out []string) {
	for _, rule := range append(slices.Clip(rules), &ztv1.RouteRule{To: parent}) {
		for _, b := range rule.GetTo() {
			if b.Service != "" && cmp.Or(b.Port, port) == port {
				out = append(out, b.Service)
			}
		}
	}
	slices.Sort(out)
	return slices.Compact(out)
}

func withoutIdle(list []*ztv1.RouteBackend) []*ztv1.RouteBackend {
	return slices.DeleteFunc(slices.Clone(list), func(b *ztv1.RouteBackend) bool { return spec.BackendWeight(b) == 0 })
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

// narrow removes what a rejected route no longer lists from its stored rules for a port, and reports whether it still has the port.
func (s *routedService) narrow(c childRoute, port string, rules []*ztv1.RouteRule) (kept bool) {
	c.narrow(rules, refOf(s.unit.Source))
	for _, p := range c.parents {
		own, f := s.backendsOfParent(c.route, p)
		if f != nil && s.portsSelected(p) != nil || slices.ContainsFunc(own, func(b *ztv1.RouteBackend) bool { return b.Port == port }) {
			p.retained, kept = s.Service(refOf(p.Key)) != nil || s.isUnknown(p.Key), true
		}
	}
	return kept
}

// keepRules merges the stored rules of the selected routes, for the ports that pass a filter, which may be nil and may change them.
func (s *routedService) keepRules(selected func(route spec.Key) bool, keep func(port string, rules []*ztv1.RouteRule) bool) {
	for _, d := range s.stored[s.unit] {
		rules := slices.DeleteFunc(rulesOf(clone(d)), func(rule *ztv1.RouteRule) bool {
			route, ok := routeOfRule(rule, s.unit.Namespace)
			return !ok || !selected(route)
		})
		service, port := []string{d.GetServiceRoute().GetService()}, cmp.Or(d.GetServiceRoute().GetPorts()...)
		if len(rules) > 0 && s.including(service) != "" && (keep == nil || keep(port, rules)) {
			s.ports[port] = s.with(port, service, rules)
		}
	}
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
		members := s.membersOf(d.Ref())
		includes := !slices.ContainsFunc(services, func(name string) bool {
			ref, _ := spec.ParseRef(name, "")
			return ref != d.Ref() && (d.GetService() == nil || slices.ContainsFunc(s.membersOf(ref), func(m spec.Ref) bool { return !slices.Contains(members, m) }))
		})
		if n := len(d.GetService().GetWorkloads()); includes && (best == "" || n < size || n == size && slices.Contains(services, d.Ref().String())) {
			best, size = d.Ref().String(), n
		}
	}
	return best
}
