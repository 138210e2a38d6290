package learn_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
)

// each formats a request once for each word.
func each(format, words string) []string {
	var out []string
	for word := range strings.FieldsSeq(words) {
		out = append(out, fmt.Sprintf(format, word))
	}
	return out
}

// suggestFrom learns from requests in the format of the request function. The suffix " 404" marks a missing path.
func suggestFrom(t *testing.T, j *learn.Judge, o learn.Options, texts []string) (*learn.Suggestion, *learn.Proof) {
	t.Helper()
	learner := learn.NewLearner(j, o)
	var requests []traffic.Request
	for _, text := range texts {
		r := request(text)
		r.NotFound = strings.HasSuffix(text, " 404")
		learner.Add(r)
		requests = append(requests, r)
	}
	s := learner.Suggest(now)
	proof := learn.NewProof(j, s)
	for _, r := range requests {
		if err := proof.Add(r); err != nil {
			t.Error(err)
		}
	}
	return s, proof
}

// endpointsOf lists what the suggested grants allow, as "CALLER METHOD PATTERN".
func endpointsOf(s *learn.Suggestion) []string {
	var out []string
	for _, c := range s.Changes {
		for _, d := range c.Grants {
			g := d.GetGrant()
			for _, caller := range g.From.Workloads {
				for _, method := range g.To.Methods {
					out = append(out, each(caller+" "+method+" %s", strings.Join(g.To.Paths, " "))...)
					if g.To.Paths == nil {
						out = append(out, caller+" "+method)
					}
				}
			}
		}
	}
	slices.Sort(out)
	return out
}

func TestValuesAndRoutes(t *testing.T) {
	products := numbered("web GET orders /products/mug-%s", 40)
	for name, test := range map[string]struct {
		grant    string
		isNew    bool
		requests [][]string
		want     []string
	}{
		"IDs by their spelling": {
			requests: [][]string{{
				"web GET orders /a/1.24.3", "web GET orders /b/OPS-17", "web GET orders /c/cus_NfRRfeUfNV2Hib", "web GET orders /d/main.3f2a9c1b.js",
				"web GET orders /e/index-BxK3d9aF.js", "web GET orders /f/17.json", "web GET orders /g/42-red-mug", "web GET orders /h/2026-03-01",
			}},
			want: each("web GET /%s/*", "a b c d e f g h"),
		},
		"routes that resemble IDs": {
			requests: [][]string{each("web GET orders /a/%s", "v1beta1 oauth2 getUserByID s3 jquery-carousel.js")},
			want:     each("web GET /a/%s", "getUserByID jquery-carousel.js oauth2 s3 v1beta1"),
		},
		"a rare method shares the values of a frequent one": {
			requests: [][]string{products, {"batch DELETE orders /products/lamp", "web POST orders /products/cap/reviews"}},
			want:     []string{"batch DELETE /products/*", "web GET /products/*", "web POST /products/*/reviews"},
		},
		"routes beside the values stay": {
			requests: [][]string{products, {"web POST orders /products/import"}, slices.Repeat([]string{"web PUT orders /products/pricelist"}, 5)},
			want:     []string{"web GET /products/*", "web POST /products/import", "web PUT /products/pricelist"},
		},
		"a few names that never repeat": {
			requests: [][]string{each("web GET orders /users/%s/avatar", "ada ben kofi")},
			want:     []string{"web GET /users/*/avatar"},
		},
		"a few names that repeat": {
			requests: [][]string{slices.Repeat(each("web GET orders /reports/%s", "churn revenue cohorts"), 9)},
			want:     each("web GET /reports/%s", "churn cohorts revenue"),
		},
		"a caller with one tenant": {
			requests: [][]string{numbered("web GET orders /tenants/%s/jobs", 20), slices.Repeat([]string{"batch GET orders /tenants/acme/jobs"}, 9)},
			want:     []string{"batch GET /tenants/acme/jobs", "web GET /tenants/*/jobs"},
		},
		"many operations are not values": {
			requests: [][]string{numbered("web POST orders /api/get-%s", 40)},
			want:     slices.Sorted(slices.Values(numbered("web POST /api/get-%s", 40))),
		},
		"gRPC methods stay exact, also on an HTTP port": {
			requests: [][]string{numbered("web POST stock /shop.v1.Stock/X%s", 40), {"batch POST orders /shop.v1.Orders/Report2026"}},
			want:     slices.Sorted(slices.Values(append(numbered("web shop.v1.Stock/X%s", 40), "batch POST /shop.v1.Orders/Report2026"))),
		},
		"a tree of files": {
			requests: [][]string{each("web GET orders /static/%s", "app.js css/a.css img/x/b.png img/c.png"), {"web POST orders /static/upload"}},
			want:     []string{"web GET /static/**", "web POST /static/upload"},
		},
		"more names than fit in memory": {
			requests: [][]string{numbered("web GET orders /users/x%s/cart", 5000)},
			want:     []string{"web GET /users/*/cart"},
		},
		"the existing patterns are the limit": {
			grant:    "Grant shop/g {from: {workloads: [web]}, to: {services: [orders], paths: [/users/ada, /users/ben, /users/kofi, /tags/*]}}",
			requests: [][]string{each("web GET orders /users/%s", "ada ben kofi")},
			want:     each("web GET /users/%s", "ada ben kofi"),
		},
		"requests without a grant do not widen a grant": {
			grant: "Grant shop/g {from: {workloads: [batch]}, to: {services: [orders]}}", isNew: true,
			requests: [][]string{products, {"batch GET orders /products/lamp"}},
			want:     []string{"batch GET /products/lamp", "web GET /products/*"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			grants := []string{test.grant}
			if test.grant == "" {
				grants = []string{"Grant shop/g {from: {namespaces: [shop]}, to: {services: [orders]}}", "Grant shop/h {from: {namespaces: [shop]}, to: {services: [stock]}}"}
			}
			s, _ := suggestFrom(t, shop(t, grants...), learn.Options{Passed: test.isNew}, slices.Concat(test.requests...))
			if diff := cmp.Diff(test.want, endpointsOf(s)); diff != "" {
				t.Errorf("(-want +got):\n%s", diff)
			}
		})
	}
}

func TestEveryWildcardIsExplained(t *testing.T) {
	s, _ := suggestFrom(t, shop(t, "Grant shop/g {from: {workloads: [web]}, to: {services: [orders]}}"), learn.Options{}, slices.Concat(
		each("web GET orders /%s", "orders/7 users/ada users/ben tags/rust health"), each("web GET orders /files/%s", "a.go b/c.go b/d.go e/f/g.go")))
	want := []learn.Wildcard{
		{Grant: "shop/g", Pattern: "/files/**", Replaces: learn.ReplacesPaths},
		{Grant: "shop/g", Pattern: "/orders/*", Replaces: learn.ReplacesIDs},
		{Grant: "shop/g", Pattern: "/users/*", Replaces: learn.ReplacesNames},
	}
	if diff := cmp.Diff(want, s.Changes[0].Wildcards); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
	if notes := s.Changes[0].Notes; len(notes) != 2 || !strings.HasSuffix(notes[0], "not used: /files/**, /users/*") || !strings.HasSuffix(notes[1], "with *: /tags/rust") {
		t.Errorf("notes: %q", notes)
	}
}

func TestNotFoundCreatesNoPattern(t *testing.T) {
	j := shop(t, "Grant shop/g {from: {namespaces: [shop]}, to: {services: [orders]}}")
	s, proof := suggestFrom(t, j, learn.Options{Passed: true}, slices.Concat(
		numbered("web GET orders /v1/%s 404", 1500),
		[]string{"web GET orders /v1/orders/7", "web GET orders /v1/orders/8 404", "web GET orders //etc/passwd 404"},
		each("web GET orders /v1/overrides/%s 404", "1 2 3"),
		[]string{"batch GET orders / 404", "batch GET orders / 404", "web POST stock /shop.v1.Stock/Gone 404"},
	))
	if got := endpointsOf(s); !slices.Equal(got, []string{"web GET /v1/orders/*"}) {
		t.Errorf("the grants allow %q", got)
	}
	want := []learn.NotFoundRequest{{Request: "shop/web: GET shop/orders /v1/overrides/*", Count: 3}, {Request: "shop/batch: GET shop/orders /", Count: 2}}
	if diff := cmp.Diff(want, proof.NotFound.Requests[:2]); diff != "" || proof.NotFound.Count != 1507 || proof.Kept != 2 {
		t.Errorf("%d uncovered, %d kept; (-want +got):\n%s", proof.NotFound.Count, proof.Kept, diff)
	}
	if got := proof.NotFound.Ports(); !slices.Equal(got, []string{"shop/batch to shop/orders:http", "shop/web to shop/stock:rpc"}) {
		t.Errorf("ports without a grant: %q", got)
	}

	// A grant that only ever led to 404 is left alone, like a grant without requests.
	if s, proof := suggestFrom(t, j, learn.Options{}, []string{"web GET orders /a 404"}); len(s.Changes) > 0 || proof.NotFound.Count > 0 {
		t.Errorf("changes %v, uncovered %v", s.Changes, proof.NotFound)
	}
}
