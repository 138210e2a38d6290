package policy_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// withReviews returns a spec in which shop/web may send GET requests to both workloads of a Service, and POST requests only
// to the first. Further documents replace those of the same name.
func withReviews(t *testing.T, more ...string) ([]*spec.Document, *policy.Index) {
	t.Helper()
	const http = "{serves: [{name: http, port: 80, protocol: http}]}"
	docs, problems := documentsOf(
		"Workload shop/web {}", "Workload shop/batch {}", "Workload shop/v1 "+http, "Workload shop/v2 "+http, "Workload shop/other "+http, "Service shop/reviews {workloads: [v1, v2]}",
		"Grant shop/read {from: {workloads: [web]}, to: {services: [reviews], methods: [GET]}}", "Grant shop/write {from: {workloads: [web]}, to: {services: [v1], methods: [POST]}}")
	added, others := documentsOf(more...)
	if problems = append(problems, others...); problems != nil {
		t.Fatal(problems)
	}
	docs = append(docs, added...)
	return docs, policy.New("td.example", docs)
}

func reviewsRoute(rules string) string {
	return "ServiceRoute shop/r {service: reviews, rules: [" + rules + "]}"
}

// TestInvalidServiceRoute checks that a stored route never leads out of its service.
func TestInvalidServiceRoute(t *testing.T) {
	toV2 := reviewsRoute("{to: [{service: v2}]}")
	for name, c := range map[string]struct {
		docs []string
		want string
	}{
		"a valid route":         {[]string{toV2}, "shop/v2"},
		"another workload":      {[]string{reviewsRoute("{to: [{service: other}, {service: v1}]}")}, "shop/v1"},
		"only idle ones remain": {[]string{reviewsRoute("{to: [{service: other}, {service: v2, weight: 0}]}")}, "shop/reviews"},
		"a former member":       {[]string{toV2, "Service shop/reviews {workloads: [v1]}"}, "shop/reviews"},
		"a member without port": {[]string{toV2, "Workload shop/v2 {serves: [{name: web, port: 81, protocol: http}]}"}, "shop/reviews"},
		"an external service":   {[]string{toV2, "Service shop/reviews {external: {hosts: [a.example], port: 443}}"}, ""},
		"a TCP port":            {[]string{toV2, "Service shop/reviews {workloads: [v2]}", "Workload shop/v2 {serves: [{name: http, port: 80, protocol: tcp}]}"}, ""},
		"perConnection":         {[]string{toV2, "Service shop/reviews {workloads: [v2]}", "Workload shop/v2 {serves: [{name: http, port: 80, protocol: http, perConnection: true}]}"}, ""},
	} {
		_, ix := withReviews(t, c.docs...)
		var got []string
		if r := ix.RouteOfPort(reviews, "http", ""); r != nil {
			for _, b := range r.Rules[0].Backends {
				got = append(got, b.Service.String())
			}
		}
		if strings.Join(got, " ") != c.want {
			t.Errorf("%s: got the backends %q, want %q", name, got, c.want)
		}
	}
}

func TestAssertionsWithServiceRoutes(t *testing.T) {
	const post = "tests: [{as: {workload: web}, request: POST reviews /, want: %s}]"
	toV1, toV2 := reviewsRoute("{to: [{service: v1}]}"), reviewsRoute("{to: [{service: v2}]}")
	for name, c := range map[string]struct{ route, assertion, failure string }{
		"allowed where it is routed": {toV1, fmt.Sprintf(post, "allow"), ""},
		"denied where it is routed":  {toV2, fmt.Sprintf(post, "allow"), "got deny"},
		"the weight 0":               {reviewsRoute("{to: [{service: v1}, {service: v2, weight: 0}]}"), fmt.Sprintf(post, "allow"), "the weight 0 counts too"},
		"no matching rule":           {reviewsRoute("{paths: [/a], to: [{service: v1}]}"), fmt.Sprintf(post, "allow"), "at shop/v2"},
		"allowed directly":           {toV2, fmt.Sprintf(post, "deny"), "can also call shop/v1 directly"},
		"only a status":              {reviewsRoute("{to: [{status: 500}]}"), fmt.Sprintf(post, "allow"), "got deny (status)"},
		"a status for a share":       {reviewsRoute("{to: [{status: 500}, {service: v1}]}"), fmt.Sprintf(post, "allow"), ""},
		"a status protects nothing":  {reviewsRoute("{to: [{status: 404}]}"), fmt.Sprintf(post, "deny"), "directly"},
		"never":                      {toV2, "never: [{from: {workloads: [web]}, to: {services: [reviews], methods: [POST]}}]", "POST shop/v1:http"},
		"always":                     {toV1, "always: [{from: {workloads: [web]}, to: {services: [reviews], methods: [POST]}}]", "POST shop/v2:http"},
	} {
		docs, ix := withReviews(t, c.route, "Assertion shop/a {"+c.assertion+"}")
		got := ""
		if p := policy.RunTests(ix, docs, routedNow)[0].Problem; p != nil {
			got = p.Message + " " + p.Hint
		}
		if !strings.Contains(got, c.failure) || (got == "") != (c.failure == "") {
			t.Errorf("%s: got the failure %q, want %q", name, got, c.failure)
		}
	}
}

// TestWhoFollowsServiceRoutes checks that a route does not apply to the callers whose proxies do not receive it.
func TestWhoFollowsServiceRoutes(t *testing.T) {
	_, ix := withReviews(t, reviewsRoute("{to: [{service: v1}]}"),
		"EdgeGateway shop/public {listeners: [{host: shop.example, acme: true}], acme: {directory: 'https://ca.example/dir'}}",
		"Grant shop/visitors {from: {gateways: [public], anonymous: true}, to: {services: [reviews]}}", "Grant shop/member {from: {workloads: [batch]}, to: {services: [v1]}}")
	for caller, want := range map[string]bool{"shop/web": true, "shop/public": false, "shop/batch": false} {
		if got := policy.CanRoute(ix, "shop", &ztv1.Test{As: ix.SubjectNamed(caller, nil), Request: "GET reviews /"}, routedNow); (got != nil) != want {
			t.Errorf("a call from %s has the route %v, want one: %v", caller, got, want)
		}
	}
}

// TestWhoCanWithServiceRoutes compares WhoCan with the verdicts for single requests.
func TestWhoCanWithServiceRoutes(t *testing.T) {
	g := splitSpecs{routedSpecs{Rand: rand.New(rand.NewPCG(trial.Seed(t), 0))}}
	for range trial.Length(t, "ZT_ROUTE_SPECS", 100, 1000) {
		docs := g.pair()[0]
		ix := policy.New("td.example", docs)
		for _, query := range []string{"/a", "/a/b", "/c/**", "/a/*", "/**"} {
			method := g.pick("GET", "POST")
			resp, err := policy.WhoCan(ix, "shop", method+" reviews "+query, routedNow, notCanceled)
			if err != nil {
				t.Fatal(err)
			}
			web := &ztv1.CallerAccess{}
			if i := slices.IndexFunc(resp.Callers, func(a *ztv1.CallerAccess) bool { return a.Caller == "shop/web" }); i >= 0 {
				web = resp.Callers[i]
			}
			decide := func(path string, headers ...policy.Header) policy.Decision {
				return ix.DecideCall(policy.Request{
					CallerID: policy.ID("td.example", spec.Ref{Namespace: "shop", Name: "web"}), Service: reviews, Method: method, Path: path, Headers: headers, Time: routedNow,
				}, "")
			}
			can := func(path string) bool { return decide(path).Allowed }
			denied := func(d policy.Decision) bool { return !d.Allowed && d.Reason != policy.ReasonStatus }
			path := strings.NewReplacer("**", g.pick("b", "a", "a/b", "c/b"), "*", g.pick("b", "z")).Replace(query)
			problem := ""
			switch {
			case web.All && !web.Conditional && (denied(decide(path)) || denied(decide(path, policy.Header{Name: "x-tier", Value: "gold"}))):
				problem = "denies " + path
			case !web.All && path == query && can(path):
				problem = "allows the request"
			case web.Except != "" && resp.Blocked == nil && can(strings.Fields(web.Except)[2]):
				problem = "allows the exception"
			}
			if problem != "" {
				t.Fatalf("WhoCan(%s %s) has %v, but Can %s\n%s", method, query, web, problem, specText(docs))
			}
		}
	}
}

func TestLintServiceRoutes(t *testing.T) {
	const (
		same    = "Grant shop/write {from: {workloads: [web]}, to: {services: [reviews], methods: [POST]}}"
		header  = "{headers: {x-canary: [always]}, to: [{service: v2}]}"
		split   = "to: [{service: v1}, {service: v2, weight: 0}]"
		subsets = "{to: [{service: reviews}, {service: reviews, subset: new, weight: 0}]}"
	)
	edge := func(route, rule string) []string {
		return []string{
			same, reviewsRoute(route), "EdgeRoute shop/e {gateways: [public], hosts: [shop.example], rules: [" + rule + "]}",
			"EdgeGateway shop/public {listeners: [{host: shop.example, acme: true}], acme: {directory: 'https://ca.example/dir'}}",
			"Grant shop/visitors {from: {gateways: [public], anonymous: true}, to: {services: [reviews]}}",
		}
	}
	for name, c := range map[string]struct {
		docs []string
		want string
	}{
		"different grants":            {[]string{reviewsRoute("{" + split + "}")}, spec.WarnRoutedSplit},
		"the same grants":             {[]string{reviewsRoute("{" + split + "}"), same}, ""},
		"grants for other requests":   {[]string{reviewsRoute("{methods: [GET], " + split + "}")}, ""},
		"requests of an earlier rule": {[]string{reviewsRoute("{methods: [POST], to: [{service: v1}]}, {" + split + "}")}, ""},
		"a caller of one workload":    {[]string{reviewsRoute("{" + split + "}"), "Grant shop/write {from: {workloads: [batch]}, to: {services: [v1]}}"}, ""},
		"only subsets":                {[]string{reviewsRoute(subsets)}, ""},

		"a shared canary":       {[]string{reviewsRoute(header)}, spec.WarnSharedCanary},
		"a rule with a timeout": {[]string{reviewsRoute(header + ", {timeout: 1s}")}, spec.WarnSharedCanary},
		"a stable workload":     {[]string{reviewsRoute(header + ", {to: [{service: v1}]}")}, ""},
		"shared on purpose":     {[]string{reviewsRoute(header + ", {to: [{service: reviews}]}")}, ""},
		"a choice of versions":  {[]string{reviewsRoute(header + ", {headers: {x-canary: [never]}, to: [{service: v1}]}")}, ""},
		"a header for a subset": {[]string{reviewsRoute("{headers: {x-canary: [always]}, to: [{service: reviews, subset: new}]}")}, ""},

		"a long timeout": {[]string{reviewsRoute("{timeout: 9s}"), "Workload shop/v2 {serves: [{name: http, port: 80, protocol: http, timeout: 1s}]}"}, spec.WarnRouteTimeout},

		"a gateway ignores the split":   {edge("{"+split+"}", "{to: [{service: reviews}]}"), spec.WarnUnfollowedRoute},
		"a gateway repeats the split":   {edge("{"+split+"}", "{"+split+"}"), ""},
		"a gateway ignores a subset":    {edge(subsets, "{to: [{service: reviews}]}"), spec.WarnUnfollowedRoute},
		"a gateway names the subset":    {edge(subsets, subsets), ""},
		"another rule names the subset": {edge(subsets, "{paths: [/a], to: [{service: reviews, subset: new}]}, {to: [{service: reviews}]}"), ""},
		"a gateway has other paths":     {edge("{paths: [/a], "+split+"}", "{paths: [/b], to: [{service: reviews}]}"), ""},
		"a gateway ignores the timeout": {edge("{timeout: 1s}", "{to: [{service: reviews}]}"), spec.WarnUnfollowedRoute},
		"a gateway has its own timeout": {edge("{timeout: 1s}", "{timeout: 2s, to: [{service: reviews}]}"), ""},
	} {
		_, ix := withReviews(t, c.docs...)
		for _, warnings := range [][]policy.Warning{ix.Lint(), ix.LintOf([]spec.Key{{Kind: spec.KindServiceRoute, Namespace: "shop", Name: "r"}})} {
			var got []string
			for _, w := range warnings {
				if w.Code != spec.WarnRoute && w.Code != spec.WarnRouteSplit {
					got = append(got, w.Code)
				}
			}
			if strings.Join(got, " ") != c.want {
				t.Errorf("%s: got the warnings %v, want %q", name, warnings, c.want)
			}
		}
	}
}
