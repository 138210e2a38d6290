package plan_test

import (
	"fmt"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/plan"
)

func TestRemovedAssertions(t *testing.T) {
	type list = []string
	const (
		statement = "[{from: {workloads: [web]}, to: {services: [db]}}]"
		never     = "never: " + statement
		tests     = "tests: [{as: {workload: web}, request: GET orders /, want: deny}]"
		both      = "Assertion shop/a {" + never + ", " + tests + "}"
		open      = "Grant shop/db {from: {workloads: [web]}, to: {services: [db]}}"
	)
	for name, test := range map[string]struct{ after, want list }{
		"unchanged":       {list{both}, nil},
		"split":           {list{"Assertion shop/b {" + never + "}", "Assertion shop/c {" + tests + "}"}, nil},
		"removed":         {nil, list{"shop/a true 2 0"}},
		"to open a port":  {list{open}, list{"shop/a true 2 1"}},
		"one test less":   {list{"Assertion shop/a {" + tests + "}"}, list{"shop/a false 1 0"}},
		"never to always": {list{open, "Assertion shop/a {always: " + statement + ", " + tests + "}"}, list{"shop/a false 1 1"}},
	} {
		var got list
		for _, r := range makePlan(t, list{both}, test.after).Assertions.Removed {
			got = append(got, fmt.Sprintf("%s %t %d %d", r.Name, r.Whole, r.Tests, len(r.Failing)))
		}
		if diff := cmp.Diff(test.want, got); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}

// TestRemovedAssertionAboutOtherNamespace checks that a removed test is evaluated with the grants that it refers to.
func TestRemovedAssertionAboutOtherNamespace(t *testing.T) {
	teller := parse(t, "Workload bank/teller {}")
	stored := parse(t, append([]string{
		"Workload bank/teller {}", "Grant shop/db {from: {workloads: [bank/teller]}, to: {services: [db]}}",
		"Assertion bank/a {tests: [{as: {workload: teller}, request: TCP shop/db, want: allow}]}",
	}, common...)...)
	p, err := plan.Make(plan.Change{TrustDomain: "td.example", Stored: stored, Written: teller, Now: now}, t.Context().Err)
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff([]plan.RemovedAssertion{{Name: "bank/a", Whole: true, Tests: 1, Failing: []string{}}}, p.Assertions.Removed); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}
