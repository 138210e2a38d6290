package plan_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/plan"
)

func withReviews(docs ...string) []string {
	const http = " {serves: [{name: http, port: 80, protocol: http}]}"
	return slices.Concat([]string{
		"Workload shop/v1" + http, "Workload shop/v2" + http, "Service shop/reviews {workloads: [v1, v2]}",
		"Grant shop/read {from: {workloads: [web]}, to: {services: [reviews], methods: [GET]}}",
	}, slices.DeleteFunc(docs, func(d string) bool { return d == "" }))
}

func splitReviews(percent int) string {
	return fmt.Sprintf("ServiceRoute shop/r {service: reviews, rules: [{to: [{service: v1, weight: %d}, {service: v2, weight: %d}]}]}", 100-percent, percent)
}

func asIs(text string) string { return text }

func TestServiceRouteLines(t *testing.T) {
	const subset = "ServiceRoute shop/r {service: reviews, ports: [http], rules: [{headers: {x-canary: [always]}, to: [{service: reviews, subset: new}]}]}"
	for _, c := range []struct{ before, after, want string }{
		{"", subset, `ServiceRoute shop/r now routes the calls to shop/reviews at port http.
  after:  /** with x-canary=always to shop/reviews subset new
  after:  all other requests to shop/reviews`},
		{splitReviews(0), "", `ServiceRoute shop/r no longer routes the calls to shop/reviews.
  before: /** to shop/v1 (100%) and shop/v2 (0%)`},
		{splitReviews(0), splitReviews(5), `ServiceRoute shop/r changes only the weights for the calls to shop/reviews, which changes no verdict.
  before: /** to shop/v1 (100%) and shop/v2 (0%)
  after:  /** to shop/v1 (95%) and shop/v2 (5%)`},
		{subset, strings.Replace(subset, "new", "next", 1), `ServiceRoute shop/r changes its rules for the calls to shop/reviews at port http.
  before: /** with x-canary=always to shop/reviews subset new
  after:  /** with x-canary=always to shop/reviews subset next`},
		{
			subset, strings.Replace(subset, "ports: [http]", "kubernetesService: k", 1),
			"ServiceRoute shop/r routes the calls to shop/reviews through the Kubernetes Service k instead of the calls to shop/reviews at port http.",
		},
	} {
		p := makePlan(t, withReviews(c.before), withReviews(c.after))
		if got := strings.Join(p.ServiceRouteLines(asIs), "\n"); got != c.want || lines(p) != nil {
			t.Errorf("got the sets %q and the lines\n%s\nwant no sets and\n%s", lines(p), got, c.want)
		}
	}
	retried := strings.Replace(splitReviews(5), "{to:", "{timeout: 7s, retry: {attempts: 4}, to:", 1)
	if c := makePlan(t, withReviews(splitReviews(5)), withReviews(retried)).ServiceRoutes; len(c) != 1 || c[0].OnlyWeights || !strings.Contains(c[0].After[0], "7s") || !strings.Contains(c[0].After[0], "4") {
		t.Errorf("adding a timeout and retries has the changes %+v, want a rule that shows both", c)
	}
}

func TestCallsMoveToBlockedWorkload(t *testing.T) {
	const block = "Block shop/b {services: [v2], reason: broken}"
	p := makePlan(t, withReviews(block, splitReviews(0)), withReviews(block, splitReviews(100)))
	if got, want := lines(p), []string{"- web > reviews: GET"}; !slices.Equal(got, want) {
		t.Fatalf("got the sets %q, want %q", got, want)
	}
	r := p.Denied[0]
	if want := "they go to shop/v2 instead of shop/v1 (ServiceRoute shop/r)"; !slices.Equal(r.Moved.Lines(asIs), []string{want}) || len(r.Blocks) != 1 || len(p.Uncalled) > 0 {
		t.Errorf("got %+v with %q and the uncalled ports %q, want the Block, %q and no ports", r, r.Moved.Lines(asIs), p.Uncalled, want)
	}
	if got := p.ServiceRouteLines(asIs)[0]; !strings.Contains(got, "different verdicts") {
		t.Errorf("got the line %q, want it to mention the verdicts", got)
	}
}

func TestSubsetsOfEdgeRoutes(t *testing.T) {
	withSubset := func(weight int) []string {
		return withGateway(strings.Replace(route, "{service: orders}", fmt.Sprintf("{service: orders}, {service: orders, subset: new, weight: %d}", weight), 1))
	}
	for want, c := range map[string][2][]string{
		"The list of subsets of shop.corp.example on edge/public is added: shop/orders subset new.": {withGateway(route), withSubset(0)},
		"shop/orders:http (50%) and shop/orders:http subset new (50%)":                              {withSubset(0), withSubset(1)},
	} {
		if got := makePlan(t, c[0], c[1]).EdgeLines(asIs); !slices.ContainsFunc(got, func(line string) bool { return strings.Contains(line, want) }) {
			t.Errorf("got the lines %q, want %q", got, want)
		}
	}
}

// TestSavedPlanSurvivesWeights changes a route between saving a plan and applying it.
func TestSavedPlanSurvivesWeights(t *testing.T) {
	edge := func(percent int, backend string) string {
		return strings.Replace(route, "{service: orders}", fmt.Sprintf("{service: v1, weight: %d}, {service: %s, weight: %d}", 100-percent, backend, percent), 1)
	}
	const elsewhere, beside = "Workload bank/pay {}", "Workload shop/new {}"
	for name, c := range map[string]struct {
		planned, now, written string
		merge                 bool
		want                  error
	}{
		"another namespace":         {splitReviews(0), splitReviews(50), elsewhere, false, nil},
		"merged into the namespace": {splitReviews(0), splitReviews(50), beside, true, nil},
		"the route is removed":      {splitReviews(0), splitReviews(50), beside, false, plan.ErrMoved},
		"the route is overwritten":  {splitReviews(0), splitReviews(50), splitReviews(5), true, plan.ErrMoved},
		"more than weights":         {splitReviews(0), strings.Replace(splitReviews(0), "{to:", "{timeout: 1s, to:", 1), elsewhere, false, plan.ErrMoved},
		"an EdgeRoute":              {edge(5, "v2"), edge(50, "v2"), elsewhere, false, nil},
		"a subset at a gateway":     {edge(0, "v1, subset: new"), edge(100, "v1, subset: new"), elsewhere, false, nil},
		"a new public backend":      {edge(0, "v2"), edge(5, "v2"), elsewhere, false, plan.ErrMoved},
	} {
		change := plan.Change{Stored: parse(t, withReviews(c.planned)...), Written: parse(t, c.written), Merge: c.merge, Now: now}
		saved := plan.Save(change, nil, "")
		change.Stored = parse(t, withReviews(c.now)...)
		if err := saved.Verify(change); !errors.Is(err, c.want) {
			t.Errorf("%s: Verify returned %v, want %v", name, err, c.want)
		}
		if change.Stored = change.Result(); !errors.Is(saved.Verify(change), plan.ErrApplied) && c.want == nil {
			t.Errorf("%s: after the apply, Verify returned %v, want %v", name, saved.Verify(change), plan.ErrApplied)
		}
	}
}
