package plan_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// TestRewrittenSets checks that the sets for rewrites and query matches stay short, and that they show both paths.
func TestRewrittenSets(t *testing.T) {
	type list = []string
	var (
		admin   = openGrant("g", "services: [orders], paths: [/admin/**]", "")
		own     = "Grant shop/g {from: {gateways: [edge/public], users: {provider: corp}}, to: {services: [orders], userPaths: ['/users/{sub}/**']}}"
		public  = routeWith("paths: [/public/**], TO")
		rewrite = func(to string) string { return routeWith("paths: [/public/**], rewrite: {" + to + "}, TO") }
	)
	for name, tt := range map[string]struct{ shared, before, after, want list }{
		"added": {list{admin}, list{public}, list{rewrite("prefix: /admin")}, list{
			"+ orders /public/** at shop; GET shop/public", "the route now rewrites /public/** to /admin/**",
		}},
		"removed": {list{admin}, list{rewrite("prefix: /admin")}, list{public}, list{
			"- orders /public/** at shop; GET shop/public", "the route no longer rewrites /public/** to /admin/**",
		}},
		"changed": {list{admin}, list{rewrite("prefix: /admin")}, list{rewrite("prefix: /")}, list{
			"- orders /public/** at shop; except /public/admin/**; GET shop/public", "the route now rewrites /public/** to /** instead of /public/** to /admin/**",
		}},
		"changed within a grant": {list{admin}, list{rewrite("prefix: /admin/a")}, list{rewrite("prefix: /admin/b")}, nil},
		"a grant behind it": {list{rewrite("prefix: /")}, nil, list{admin}, list{
			"+ orders /admin/**; GET orders /admin", "  as orders /public/admin/** at shop; GET shop/public/admin", "the route rewrites /public/** to /**",
		}},
		"a whole path": {list{admin}, list{public}, list{rewrite("path: /admin/a")}, list{
			"+ orders /public/** at shop; GET shop/public", "the route now rewrites the path to /admin/a",
		}},
		"a user's path": {list{own}, list{public}, list{rewrite("prefix: /users/ada")}, list{
			"+ orders /public/** (if {sub} is ada) at shop; the request has a valid JWT from corp; GET shop/public; --user corp:ada",
			"the route now rewrites /public/** to /users/ada/**",
		}},
		"a query match": {list{admin}, list{route}, list{routeWith("query: {v: ['a b', '']}, TO")}, list{
			`- orders /admin/** at shop; query parameter v is not "" or a b; route; GET shop/admin`,
		}},
	} {
		shared := withGateway(tt.shared...)
		p := makePlan(t, slices.Concat(shared, tt.before), slices.Concat(shared, tt.after))
		got := publicLines(p)
		for _, r := range slices.Concat(p.Allowed, p.Denied) {
			for _, set := range append(r.Published, r) {
				for _, line := range set.Public.Lines(func(s string) string { return s }) {
					if i := strings.Index(line, "the route "); i >= 0 {
						got = append(got, line[i:])
					}
				}
			}
		}
		if diff := cmp.Diff(tt.want, got); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}

// TestExposedPaths checks that a plan names the paths of a backend that a changed rewrite makes reachable.
func TestExposedPaths(t *testing.T) {
	type list = []string
	var (
		all    = list{openGrant("g", "services: [orders]", "")}
		some   = list{openGrant("g", "services: [orders], methods: [GET], paths: [/public/**, /admin/status]", "")}
		users  = list{"Grant shop/u {from: {gateways: [edge/public], users: {provider: corp}}, to: {services: [orders], paths: [/admin/**]}}"}
		public = routeWith("rewrite: {prefix: /public}, TO")
		admin  = routeWith("rewrite: {prefix: /admin}, TO")
		app    = "paths: [/app/**], rewrite: {prefix: /admin}, TO"
		other  = strings.Replace(routeWith("paths: [/x/**], rewrite: {prefix: /admin}, TO"), "shop/orders", "shop/other", 1)
	)
	const anybody = "orders spec.rules[0]: anonymous clients "
	for name, tt := range map[string]struct{ grants, before, after, want list }{
		"removed":           {all, list{public}, list{routeWith("TO")}, list{anybody + "(any request; except /public/**), (/public)"}},
		"changed":           {all, list{public}, list{admin}, list{anybody + "(/admin/**; except /admin)"}},
		"a whole path":      {all, list{public}, list{routeWith("rewrite: {path: /admin}, TO")}, list{anybody + "(/admin)"}},
		"narrowed":          {all, list{public}, list{routeWith("rewrite: {prefix: /public/a}, TO")}, nil},
		"added":             {all, list{routeWith("TO")}, list{public}, nil},
		"a new route":       {all, nil, list{public}, nil},
		"a new rule":        {all, list{routeWith(app)}, list{routeWith(app, "paths: [/b/**], TO")}, nil},
		"reachable already": {all, list{routeWith("TO")}, list{routeWith(app, "TO")}, nil},
		"not granted":       {some, list{public}, list{routeWith("rewrite: {prefix: /private}, TO")}, nil},
		"partly granted": {slices.Concat(some, users), list{public}, list{routeWith(app)}, list{
			anybody + "(GET /admin/status)", "orders spec.rules[0]: users (/admin/**; except GET /admin/status)",
		}},
		"an earlier rule is removed": {all, list{routeWith("paths: [/app/keys/**], rewrite: {path: /admin/no}, TO", app)}, list{routeWith(app)}, list{anybody + "(/admin/keys/**)"}},
		"another route of the host":  {all, list{public}, list{public, other}, list{"other spec.rules[0]: anonymous clients (/admin/**)"}},
	} {
		shared := withGateway(tt.grants...)
		p := makePlan(t, slices.Concat(shared, tt.before), slices.Concat(shared, tt.after))
		var got list
		for _, w := range p.RouteWarnings {
			if clients, rest, _ := strings.Cut(w.Message, " of shop.corp.example on edge/public can now reach "); w.Code == spec.WarnRouteExposes {
				sets, _, _ := strings.Cut(rest, " at shop/orders:http by grant shop/")
				got = append(got, strings.TrimPrefix(w.Route, "shop/")+" "+w.Path+": "+clients+" "+sets)
			}
		}
		if diff := cmp.Diff(tt.want, got); diff != "" || p.ExposesPaths() != (tt.want != nil) {
			t.Errorf("%s: ExposesPaths is %t (-want +got):\n%s", name, p.ExposesPaths(), diff)
		}
	}
}
