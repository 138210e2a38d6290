package specgen

import (
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// idleSubset is the subset that generated routes name. It always has the weight 0, because the instances of a test are in
// no subset.
const idleSubset = "canary"

// addServiceRoutes adds routes for most Services with workloads, and for a few workloads.
func (m *maker) addServiceRoutes() {
	for _, ref := range m.called {
		if !m.external[ref] && m.routablePorts(ref) != nil && (m.membersOf(ref) != nil && !m.rarely(3) || m.rarely(12)) {
			m.addServiceRoute(ref)
		}
	}
}

func (m *maker) routablePorts(service spec.Ref) (out []string) {
	for _, p := range m.ports[service] {
		if p.Protocol != policy.TCP && !p.PerConnection {
			out = append(out, p.Name)
		}
	}
	return out
}

// membersOf returns the names of the workloads of a generated Service.
func (m *maker) membersOf(service spec.Ref) []string {
	for _, d := range m.docs {
		if d.GetService() != nil && d.Ref() == service {
			return d.GetService().GetWorkloads()
		}
	}
	return nil
}

// addServiceRoute adds a route that has the name of its service.
func (m *maker) addServiceRoute(service spec.Ref) {
	r, ports := &ztv1.ServiceRoute{Service: service.Name}, m.routablePorts(service)
	if len(ports) > 0 && (len(ports) < len(m.ports[service]) || m.oneIn(2)) {
		ports = m.some(ports)
		r.Ports = ports
	}
	if m.rarely(8) {
		r.KubernetesService = m.pick([]string{service.Name, service.Name + "-pods"})
	}
	targets := []string{service.Name}
	for _, name := range m.membersOf(service) {
		served := m.routablePorts(spec.Ref{Namespace: service.Namespace, Name: name})
		if !slices.ContainsFunc(ports, func(p string) bool { return !slices.Contains(served, p) }) {
			targets = append(targets, name)
		}
	}
	// Each rule matches some request that the earlier rules do not.
	if m.oneIn(2) {
		r.Rules = append(r.Rules, &ztv1.RouteRule{
			Headers: map[string]*ztv1.Strings{m.pick(headers): {Values: m.some(values)}}, To: m.routedBackends(targets), ResponseHeaders: m.headerChanges(),
		})
	}
	if m.oneIn(4) {
		r.Rules = append(r.Rules, &ztv1.RouteRule{Query: map[string]*ztv1.Strings{"q": {Values: m.some(values)}}, To: m.routedBackends(targets)})
	}
	if m.oneIn(2) {
		rule := &ztv1.RouteRule{Paths: m.some(slices.DeleteFunc(slices.Clone(paths), func(p string) bool { return p == "/**" })), To: m.routedBackends(targets)}
		if m.oneIn(2) {
			rule.Methods = m.some(methods)
		}
		r.Rules = append(r.Rules, rule)
	}
	if len(r.Rules) == 0 || m.oneIn(2) {
		r.Rules = append(r.Rules, &ztv1.RouteRule{Timeout: m.ttl(), Retry: m.retry()})
		if !m.rarely(4) {
			r.Rules[len(r.Rules)-1].To = m.routedBackends(targets)
		}
	}
	m.add(spec.KindServiceRoute, service, &ztv1.Document{Spec: &ztv1.Document_ServiceRoute{ServiceRoute: r}})
}

// routedBackends returns backends for some of the names. The first one has a positive weight.
func (m *maker) routedBackends(names []string) (out []*ztv1.RouteBackend) {
	for i, name := range m.some(names) {
		if out = append(out, &ztv1.RouteBackend{Service: name}); i > 0 {
			out[i].Weight = new(uint32(rapid.IntRange(0, 2).Draw(m.t, "weight")))
		}
	}
	if m.oneIn(3) {
		out = append(out, &ztv1.RouteBackend{Service: m.pick(names), Subset: idleSubset, Weight: new(uint32(0))})
	}
	return out
}

// retry returns settings that repeat no request of a test, or nil.
func (m *maker) retry() *ztv1.RouteRetry {
	if !m.oneIn(2) {
		return nil
	}
	return &ztv1.RouteRetry{
		Attempts: new(uint32(1)), Statuses: []uint32{599}, GrpcStatuses: []string{"resource-exhausted"}, NonIdempotent: true,
		AttemptTimeout: durationpb.New(10 * time.Minute), Backoff: durationpb.New(time.Millisecond), BudgetPercent: 50,
	}
}
