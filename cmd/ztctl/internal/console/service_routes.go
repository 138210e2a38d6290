package console

import (
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/controlplane/plan"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// serviceRoutesTo describes the ServiceRoutes of a workload or Service, and those of the Services that include it.
func (s *snapshot) serviceRoutesTo(ref spec.Ref) (out []*consolev1.CallRouting) {
	for _, key := range s.index.ServiceRoutesTo([]spec.Ref{ref}) {
		route, _ := s.index.ServiceRoute(spec.Ref{Namespace: key.Namespace, Name: key.Name})
		calls, rules := plan.DescribeServiceRoute(route)
		out = append(out, &consolev1.CallRouting{Name: route.Ref.String(), Calls: calls, Rules: rules, Yaml: spec.YAML(s.byKey[key])})
	}
	return out
}
