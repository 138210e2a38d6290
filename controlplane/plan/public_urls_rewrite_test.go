package plan_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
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
