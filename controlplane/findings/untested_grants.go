package findings

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// untestedGrants reports the grants that do not match the request of any passing test.
func (a *auditor) untestedGrants() {
	// Run each Assertion's tests, but skip its "never" and "always" statements. Statements do not exercise
	// grants, and they are the slowest part to check.
	var tests []*spec.Document
	for _, d := range a.Docs {
		if t := d.GetAssertion().GetTests(); t != nil {
			only := &ztv1.Document_Assertion{Assertion: &ztv1.Assertion{Tests: t}}
			tests = append(tests, &spec.Document{Document: &ztv1.Document{Kind: d.Kind, Metadata: d.Metadata, Spec: only}})
		}
	}
	for _, key := range policy.UntestedGrants(policy.RunTests(a.Index, tests, a.Now), a.grants) {
		d := a.byKey[key]
		a.addAt(untestedGrant, d, "metadata.name", Finding{
			Message:  "no passing test uses this grant",
			Evidence: []string{opens(a.openings[d.Ref()])},
			Fix:      a.edit(d, "add a test to an Assertion: %s", cmp.Or(a.testFor(d), "use a request that the grant allows")),
		})
	}
}

// testFor returns the YAML of a passing test that exercises a grant. It returns "" if the grant has
// conditions that the simplest request does not meet.
func (a *auditor) testFor(grant *spec.Document) string {
	ports := a.openings[grant.Ref()]
	if len(ports) == 0 || len(ports[0].Callers.Workloads)+len(ports[0].Callers.Gateways) == 0 {
		return ""
	}
	t := &ztv1.Test{As: &ztv1.Subject{}, Request: simplestRequest(grant.GetGrant().To, ports[0])}
	field, caller := "workload", &t.As.Workload
	if ports[0].Callers.Gateways != nil {
		field, caller = "gateway", &t.As.Gateway
	}
	*caller = slices.Concat(ports[0].Callers.Workloads, ports[0].Callers.Gateways)[0].String()
	if d, err := policy.Can(a.Index, grant.Ref().Namespace, t, a.Now); err != nil || !d.Allowed || !slices.Contains(d.Grants, grant.Ref()) {
		return ""
	}
	return fmt.Sprintf("{as: {%s: %s}, request: %q, want: allow, by: %s}", field, *caller, t.Request, grant.Ref())
}

// simplestRequest returns a request that uses the grant's first method and first path.
func simplestRequest(to *ztv1.Target, o opening) string {
	first := func(list []string, otherwise string) string {
		if len(list) == 0 {
			return otherwise
		}
		return slices.Min(list)
	}
	concrete := strings.NewReplacer("**", "x", "*", "x", "{", "", "}", "").Replace
	switch {
	case o.port.Protocol == policy.TCP:
		return "TCP " + o.name()
	case o.port.Protocol == policy.GRPC:
		return "GRPC " + o.name() + " " + concrete(first(to.Methods, "pkg.Service/Method"))
	case len(to.Upgrades) > 0:
		return "WS " + o.name() + " " + concrete(first(to.Paths, "/"))
	}
	return first(to.Methods, "GET") + " " + o.name() + " " + concrete(first(to.Paths, "/"))
}
