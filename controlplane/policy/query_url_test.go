package policy_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// TestVisitServiceWithoutGrant checks a route to a Service whose Grant names only its members. The gateway has no
// destination for the Service, so Visit, Lint and a plan must all report a denial.
func TestVisitServiceWithoutGrant(t *testing.T) {
	const ports = "serves: [{name: http, port: 8080, protocol: http}]"
	site := oneDocument("Workload", "wiki/v1", ports) + oneDocument("Workload", "wiki/v2", ports) + oneDocument("Service", "wiki/wiki", "workloads: [v1, v2]") +
		oneDocument("EdgeRoute", "wiki/wiki", "gateways: [edge/public], hosts: [wiki.corp.example], rules: [{to: [{service: wiki}]}]")
	var sides []*policy.Index
	for _, services := range []string{"wiki", "v1, v2"} {
		_, ix := edgeSpec(t, site, oneDocument("Grant", "wiki/all", throughPublic+"anonymous: true}, to: {services: ["+services+"]}"))
		routed := slices.ContainsFunc(ix.Destinations(publicGateway), func(d policy.Destination) bool { return d.Service.Name == "wiki" })
		v := ix.VisitWith(publicGateway, policy.PublicRequest{Host: "wiki.corp.example"}, pageRequest("/", policy.Token{}))
		hinted := strings.Contains(strings.Join(v.Hints, "\n"), "add the Service")
		warned := slices.ContainsFunc(ix.Lint(), func(w policy.Warning) bool { return strings.Contains(w.Message, "only the Service's members") })
		if want := services == "wiki"; routed != want || v.Allowed != want || hinted == want || warned == want {
			t.Errorf("a Grant for %s: got %+v, destination %t and warning %t", services, v.Decision, routed, warned)
		}
		sides = append(sides, ix)
	}
	for i := range sides {
		changed := []spec.Key{{Kind: spec.KindGrant, Namespace: "wiki", Name: "all"}}
		changes, err := policy.DiffWithRoutes(sides[1-i], sides[i], changed, edgeNow, func() error { return nil })
		if err != nil || !slices.ContainsFunc(changes, func(c policy.Change) bool { return c.Public != nil && c.Allowed == (i == 0) }) {
			t.Errorf("the plan for side %d has the changes %v and the error %v, want a change of the URL", i, changes, err)
		}
	}
}
