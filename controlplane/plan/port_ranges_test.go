package plan_test

import (
	"fmt"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/plan"
)

// TestPortRanges checks that changing a range appears as access that callers gain or lose.
func TestPortRanges(t *testing.T) {
	documents := func(ranges, others string) []string {
		return []string{
			"Service shop/ftp {external: {hosts: [ftp.example], port: 21, portRanges: [" + ranges + "], tls: {passthrough: true}}}",
			"Service shop/other {external: {hosts: [ftp.example], portRanges: [" + others + "], tls: {passthrough: true}}}",
			"Grant shop/g {from: {workloads: [web]}, to: {services: [ftp, other]}}",
		}
	}
	p := makePlan(t, documents("50000-50100", "50101-50200"), documents("50000-50150, 60000-60010", "50151-50200"))
	var got []string
	for sign, sets := range [][]plan.Requests{p.Allowed, p.Denied} {
		for _, r := range sets {
			got = append(got, fmt.Sprint("+-"[sign:sign+1], r.Callers, r.By, r.Words.Conditions, " ", r.Witness.Request))
		}
	}
	for _, r := range p.Rerouted {
		got = append(got, r.Called+" -> "+r.After)
	}
	want := []string{
		"+[shop/web] [grant:shop/g] [the port is 50101-50150 or 60000-60010] TCP shop/ftp:50101",
		"-[shop/web] [grant:shop/g] [the port is 50101-50150] TCP shop/other:50101",
		"ftp.example:50101-50150 -> shop/ftp",
		"shop/ftp:external -> ftp.example at port 21 or 50000-50150 or 60000-60010 with the application's own TLS",
		"shop/other:external -> ftp.example at port 50151-50200 with the application's own TLS",
	}
	if diff := cmp.Diff(want, got); diff != "" || len(p.Uncalled) > 0 {
		t.Errorf("-want +got:\n%s\nuncalled: %v", diff, p.Uncalled)
	}
}

// TestPortRangeBesideUnacceptedService checks that no call moves between a range and an unaccepted service with a port in it.
func TestPortRangeBesideUnacceptedService(t *testing.T) {
	documents := func(services string) []string {
		return []string{
			"Service shop/ftp {external: {hosts: [ftp.example], portRanges: [1024-65535], tls: {passthrough: true}}}",
			"Service other/api {external: {hosts: [ftp.example], port: 8443}}",
			"Grant other/g {from: {workloads: [shop/web]}, to: {services: [api]}}",
			"Grant shop/g {from: {workloads: [web]}, to: {services: [" + services + "]}}",
		}
	}
	if p := makePlan(t, documents("ftp"), documents("ftp, pay")); len(p.Rerouted) > 0 {
		t.Errorf("got the reroutes %v, want none", p.Rerouted)
	}
}
