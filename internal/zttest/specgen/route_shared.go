package specgen

import (
	"slices"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// addSharingRoutes sometimes adds routes that share the first host of a route. Their names sort before and after its name.
func (m *maker) addSharingRoutes(ref spec.Ref, with *ztv1.EdgeRoute, service spec.Ref, own *ztv1.RouteBackend) {
	for _, name := range []string{"0-" + ref.Name, ref.Name + "-0"} {
		if !m.rarely(4) {
			continue
		}
		// The less specific rule comes first. Neither has the match of a rule of the other routes, which use other conditions.
		method := map[bool]string{true: "GET", false: "POST"}[name < ref.Name]
		wide := &ztv1.RouteRule{Methods: []string{method, "PUT"}, Headers: map[string]*ztv1.Strings{m.pick(headers): {Values: m.some(values)}}}
		narrow := &ztv1.RouteRule{Methods: []string{method, "DELETE", "PUT"}, Paths: m.some(paths)}
		r := proto.CloneOf(&ztv1.EdgeRoute{Gateways: with.Gateways, Hosts: with.Hosts[:1], Schemes: with.Schemes})
		for _, rule := range []*ztv1.RouteRule{wide, narrow} {
			rule.To = m.backends(service, own)
			m.addTimeoutAndRetry(service.Namespace, rule)
			r.Rules = append(r.Rules, rule)
		}
		if m.oneIn(3) {
			r.RequestsPerMinute, r.Cors = 3_000_000, m.cors()
		}
		m.add(spec.KindEdgeRoute, spec.Ref{Namespace: ref.Namespace, Name: name}, &ztv1.Document{Spec: &ztv1.Document_EdgeRoute{EdgeRoute: r}})
	}
}

// addTimeoutAndRetry sometimes gives a rule a timeout and retries, which no test's request reaches.
func (m *maker) addTimeoutAndRetry(namespace string, rule *ztv1.RouteRule) {
	if m.oneIn(3) {
		rule.Timeout = durationpb.New(time.Hour)
	}
	perConnection := slices.ContainsFunc(rule.To, func(b *ztv1.RouteBackend) bool {
		return slices.ContainsFunc(m.ports[spec.Ref{Namespace: namespace, Name: b.Service}], (*ztv1.Port).GetPerConnection)
	})
	switch {
	case m.oneIn(2):
	case perConnection || m.oneIn(3):
		rule.Retry = &ztv1.RouteRetry{Attempts: new(uint32(0))}
	case m.oneIn(2):
		rule.Retry = &ztv1.RouteRetry{}
	default:
		rule.Retry = &ztv1.RouteRetry{
			Attempts: new(uint32(1)), Statuses: []uint32{500}, GrpcStatuses: []string{"internal"}, NonIdempotent: true,
			AttemptTimeout: durationpb.New(time.Minute), Backoff: durationpb.New(time.Millisecond), BudgetPercent: 50,
		}
	}
}
