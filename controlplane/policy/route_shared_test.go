package policy_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// sharingRoute returns a second route for the namespace shop, or "".
func (g routedSpecs) sharingRoute() string {
	if g.IntN(2) == 0 {
		return ""
	}
	cors := g.sometimes(2, "cors: {origins: ['https://app.example']}, ", "cors: {origins: ['https://app.example'], credentials: true}, ")
	rules := g.shopRule() + g.sometimes(2, ", "+g.shopRule())
	return fmt.Sprintf("EdgeRoute shop/%s {gateways: [edge/a], hosts: [%s.corp.example], %srules: [%s]}", g.pick("q", "s"), g.pick("one", "one", "two"), cors, rules)
}

// sharedPaths has the paths of TestSharedHost, from the most specific to the least. The paths of one element are equally specific.
var sharedPaths = [][]string{
	{"/", "/a", "/a/b", "/c/b"}, {"/a/b/**"}, {"/a/*/c"}, {"/a/*"}, {"/a/**", "/c/**"}, {"/*/b"}, {"/*/*/**"}, {"/**"},
}

// sharedRule is a random rule.
type sharedRule struct {
	paths                   []string
	methods, headers, query []string
	action                  string
}

func (r sharedRule) String() string {
	text := fmt.Sprintf("{paths: [%s], methods: [%s], ", strings.Join(r.paths, ", "), strings.Join(r.methods, ", "))
	text += fmt.Sprintf("headers: {%s}, query: {%s}, ", strings.Join(r.headers, ", "), strings.Join(r.query, ", "))
	return strings.NewReplacer("paths: [/**], ", "", "methods: [], ", "", "headers: {}, ", "", "query: {}, ", "").Replace(text) + r.action + "}"
}

// sharedRoute is a random route.
type sharedRoute struct {
	name, cors string
	rules      []sharedRule
	origin     int // a position in sharedOrigins
}

// sharedOrigins has the origins of routes in the order of their precedence.
var sharedOrigins = []*ztv1.DerivedFrom{
	nil,
	{Namespace: "z", Name: "z", Created: &timestamppb.Timestamp{Seconds: 1}},
	{Namespace: "a", Name: "z", Created: &timestamppb.Timestamp{Seconds: 2}},
	{Namespace: "b", Name: "a", Created: &timestamppb.Timestamp{Seconds: 2}},
	{Namespace: "a", Name: "a"},
	{Namespace: "a", Name: "a", Fallback: 1},
	{Namespace: "a", Name: "a", Fallback: 2, Created: &timestamppb.Timestamp{Seconds: 1}},
}

func (g routedSpecs) sharedRoute(name string) sharedRoute {
	some := func(n int, options ...string) (out []string) {
		for _, option := range options {
			if g.IntN(n) == 0 {
				out = append(out, option)
			}
		}
		return out
	}
	for {
		r := sharedRoute{name: name, cors: g.sometimes(3, "cors: {origins: ['https://app.example']}, ", "cors: {origins: ['https://evil.example']}, ")}
		r.origin = g.IntN(2) * g.IntN(len(sharedOrigins))
		for range 1 + g.IntN(4) {
			all := slices.Concat(sharedPaths...)
			r.rules = append(r.rules, sharedRule{
				paths: slices.Compact([]string{g.pick(all...), g.pick(all...)}[:1+g.IntN(2)]), methods: some(5, "GET", "POST", "OPTIONS"),
				headers: some(5, "x-tier: ["+g.pick("gold", "tin", "gold, tin")+"]", "x-team: [red]"), query: some(6, "v: ["+g.pick("'1'", "'2'", "'1', '2'")+"]"),
				action: g.pick("to: [{service: v1}]", "to: [{service: v1}]", "redirect: {host: elsewhere.example}", "to: [{status: 500}]"),
			})
		}
		if sharedIndex(r) != nil {
			return r
		}
	}
}

// sharedIndex returns an index in which routes share one.corp.example, or nil if one of them is invalid.
func sharedIndex(routes ...sharedRoute) *policy.Index {
	lines := []string{
		"EdgeGateway edge/a {listeners: [{host: '*.corp.example', namespaces: [shop], acme: true}], acme: {directory: 'https://ca.example/dir'}}",
		"Workload shop/v1 {serves: [{name: http, port: 80, protocol: http}]}",
	}
	for _, r := range routes {
		rules := make([]string, len(r.rules))
		for i, rule := range r.rules {
			rules[i] = rule.String()
		}
		lines = append(lines, fmt.Sprintf("EdgeRoute shop/%s {gateways: [edge/a], hosts: [one.corp.example], %srules: [%s]}", r.name, r.cors, strings.Join(rules, ", ")))
	}
	docs, problems := documentsOf(lines...)
	if problems != nil {
		return nil
	}
	for _, r := range routes {
		docs[slices.IndexFunc(docs, func(d *spec.Document) bool { return d.Ref().Name == r.name })].Metadata.DerivedFrom = sharedOrigins[r.origin]
	}
	return policy.New("td.example", docs)
}

// twoSteps is the definition of a shared host. It evaluates each path of each rule, and each route, in an index of its own.
type twoSteps struct {
	alone   map[string]*policy.Index
	entries []twoStepsEntry // from the most specific to the least
	cors    string          // the first route with a CORS policy
}

type twoStepsEntry struct {
	route string
	rank  []int
	index *policy.Index
}

func newTwoSteps(routes []sharedRoute) twoSteps {
	d := twoSteps{alone: map[string]*policy.Index{}}
	for _, r := range routes {
		if d.alone[r.name] = sharedIndex(r); d.cors == "" && r.cors != "" {
			d.cors = r.name
		}
		for _, rule := range r.rules {
			for _, path := range rule.paths {
				rank := []int{slices.IndexFunc(sharedPaths, func(paths []string) bool { return slices.Contains(paths, path) }), -min(1, len(rule.methods)), -len(rule.headers), -len(rule.query)}
				rank = slices.Concat([]int{int(sharedOrigins[r.origin].GetFallback())}, rank, []int{r.origin})
				one := rule
				one.paths = []string{path}
				d.entries = append(d.entries, twoStepsEntry{r.name, rank, sharedIndex(sharedRoute{name: r.name, rules: []sharedRule{one}})})
			}
		}
	}
	slices.SortStableFunc(d.entries, func(a, b twoStepsEntry) int { return slices.Compare(a.rank, b.rank) })
	return d
}

// visit returns the outcome at the route that gets a request.
func (d twoSteps) visit(r clientRequest) policy.Visit {
	actual := r.Request
	asks := slices.IndexFunc(r.Headers, func(h policy.Header) bool { return h.Name == "access-control-request-method" })
	preflight := d.cors != "" && r.Method == "OPTIONS" && asks >= 0 && slices.ContainsFunc(r.Headers, func(h policy.Header) bool { return h.Name == "origin" })
	if preflight {
		actual.Method = r.Headers[asks].Value
	}
	for _, e := range d.entries {
		for _, request := range []policy.Request{r.Request, actual} {
			if _, err := e.index.Route(r.gateway, request); err == nil {
				return r.visit(d.alone[e.route])
			}
		}
	}
	if preflight {
		return r.visit(d.alone[d.cors])
	}
	return policy.Visit{Status: 404}
}

// TestSharedHost compares the flattened routes of a host with their definition, and checks the moves that adding a route causes.
func TestSharedHost(t *testing.T) {
	g, counts := routedSpecs{Rand: rand.New(rand.NewPCG(trial.Seed(t), 0))}, map[string]int{}
	for round := 0; round < trial.Length(t, "ZT_ROUTE_SPECS", 60, 1000) || len(counts) < 4; round++ {
		routes := []sharedRoute{g.sharedRoute("p"), g.sharedRoute("q"), g.sharedRoute("r")}[:2+g.IntN(2)]
		added := g.IntN(len(routes))
		ix, old, definition := sharedIndex(routes...), sharedIndex(slices.Delete(slices.Clone(routes), added, added+1)...), newTwoSteps(routes)
		moves, skipped := ix.Moves(old)
		for range 200 {
			r := g.request(nil)
			r.gateway.Name, r.Authority, r.Token = "a", "one.corp.example", policy.Token{}
			r.Path = g.pick(r.Path, r.Path, "/a/b/c", "/a/z/c", "/a//z;x/c") + g.sometimes(2, "?v=1", "?v=2")
			twice := g.IntN(6) == 0
			if twice {
				r.Headers = append(slices.Clip(r.Headers), policy.Header{Name: "x-tier", Value: g.pick("gold", "tin")})
			}
			got, want := r.visit(ix), definition.visit(r)
			if got.Route != want.Route || got.Rule != want.Rule || got.Status != want.Status || got.Allowed != want.Allowed {
				t.Fatalf("round %d: %+v\ngot  %+v\nwant %+v\nroutes: %+v", round, r, got, want, routes)
			}
			counts[fmt.Sprint("status ", min(got.Status, 1), got.Reason == policy.ReasonGateway)]++
			if r.Method == "OPTIONS" || twice || strings.Contains(r.Path, "%2F") {
				continue // the sets treat these requests separately
			}
			var gotMoves, wantMoves []string
			for _, m := range moves {
				if m.Has(r.Request) {
					gotMoves = append(gotMoves, fmt.Sprint(m.From, m.FromRule, m.To, m.ToRule))
				}
			}
			if was := r.visit(old); was.Route != got.Route && was.Route != (spec.Ref{}) {
				wantMoves = append(wantMoves, fmt.Sprint(was.Route, was.Rule, got.Route, got.Rule))
				counts["moved"]++
			}
			if !slices.Equal(gotMoves, wantMoves) || skipped != nil {
				t.Fatalf("round %d: %+v is in the moves %v (skipped %v), want %v\nadded route %d of %+v", round, r, gotMoves, skipped, wantMoves, added, routes)
			}
		}
	}
	t.Log(counts)
}

// TestSharedHostSettings checks what a second route on shop.corp.example changes for the host.
func TestSharedHostSettings(t *testing.T) {
	route := func(ref, host, body string) string {
		return oneDocument("EdgeRoute", ref, "gateways: [edge/public], hosts: ["+host+".corp.example], "+body)
	}
	base := []string{
		route("shop/web", "shop", "rules: [{to: [{service: web}]}]"), oneDocument("Workload", "shop/api", "serves: [{name: http, port: 80, protocol: http, timeout: 5s}]"),
		route("wiki/api", "wiki", "rules: [{redirect: {host: a.example}}], cors: {origins: ['https://shop.corp.example'], credentials: true}"),
		oneDocument("Grant", "shop/api", throughPublic+"users: {provider: corp, claims: {groups: [api]}}}, to: {services: [api]}"),
	}
	_, old := edgeSpec(t, base...)
	docs, _ := edgeSpec(t, append(base, route("shop/zapi", "shop", "apiHosts: [wiki.corp.example], rules: [{paths: [/api/**], methods: [GET], timeout: 6s, to: [{service: api}]}]"),
		route("shop/more", "shop", "rules: [{paths: [/api/**], methods: [GET, PUT], to: [{service: api}]}]"))...)
	added := slices.DeleteFunc(docs, func(d *spec.Document) bool {
		return d.GetEdgeRoute() == nil || d.Ref().Name != "zapi" && d.Ref().Name != "more"
	})
	ix, keys := old.With(added, nil), []spec.Key{added[0].Key(), added[1].Key()}

	served := ix.Inbound(publicGateway).Ingress.Served()
	shared := served[len(served)-1]
	if len(served) != 2 || len(shared.Routes) != 3 || !slices.Equal(shared.APIHosts["shop.corp.example"], []string{"wiki.corp.example"}) {
		t.Errorf("got the sites %+v, want the wiki and a shared site with its API host", served)
	}
	if got := fmt.Sprint(ix.LoginNeeds(publicGateway, "shop.corp.example").Claims); !strings.Contains(got, "api") || !strings.Contains(got, "staff") {
		t.Errorf("the host's logins get the claims %s, want the groups of both backends", got)
	}
	shopWeb := spec.Ref{Namespace: "shop", Name: "web"}
	if was, is := old.Entrances(shopWeb, "http")[0].AnyPathHosts, ix.Entrances(shopWeb, "http")[0].AnyPathHosts; was == nil || is != nil {
		t.Errorf("ambiguous paths pass at %v and then at %v, want them to end with the route that has paths", was, is)
	}
	if touched := ix.Touched(old, keys); !slices.Contains(touched, shopWeb) || !slices.Contains(touched, publicGateway) {
		t.Errorf("the new routes affect %v, want the gateway and the first route's backend", touched)
	}
	var warnings []string
	for _, w := range ix.LintOf(keys) {
		warnings = append(warnings, w.Code+" "+w.Key.Name+" "+w.Path+": "+w.Message)
	}
	slices.Sort(warnings)
	if want := []string{
		"ZT3054 zapi spec.rules[0].timeout: the timeout of 6s has no effect at shop/api:http, whose own timeout is 5s",
		"ZT3055 zapi spec.rules[0]: the rule receives no requests for shop.corp.example on EdgeGateway edge/public, because rule 1 of EdgeRoute shop/more takes precedence",
	}; !slices.Equal(warnings, want) {
		t.Errorf("got the warnings %q, want %q", warnings, want)
	}
	if after := ix.With(nil, keys).Inbound(publicGateway).Ingress; after.Shared != nil || len(after.Sites) != 2 {
		t.Errorf("after the deletion, the gateway has %+v, want the first two sites", after)
	}
}

// TestSharedHostOutlivesGrants checks that the expiration of an unrelated Grant does not affect a shared host.
func TestSharedHostOutlivesGrants(t *testing.T) {
	route := func(path string) string {
		return "{gateways: [edge/public], hosts: [" + rewritingHost + "], rules: [{paths: [" + path + "], to: [{service: app}]}]}"
	}
	ix := reachIndex(t, map[string]string{"app": reachGrant("staff", "", "ports: [http]", "")}, zttest.Documents{
		"EdgeRoute a/app": route("/one"), "EdgeRoute a/two": route("/two"), "Workload a/caller": "{}",
		"Grant a/expiring": "{from: {workloads: [caller]}, to: {services: [app]}, until: 2040-01-01T00:00:00Z}",
	})
	later, expired := ix.WithoutExpired(time.Date(2041, 1, 1, 0, 0, 0, 0, time.UTC))
	routed, err := later.Route(reachGateway, rewritingPage("/two"))
	if hosts := later.SharedHosts(reachGateway); len(expired) != 1 || err != nil || routed.Route.Name != "two" || len(hosts) != 1 {
		t.Errorf("after the expiration of %v: got the route %v, the error %v and the shared hosts %v, want the route a/two", expired, routed.Route, err, hosts)
	}
}

// TestChangedPrecedence checks that a change to nothing but a route's origin reaches the gateway and the plan.
func TestChangedPrecedence(t *testing.T) {
	route := func(name, backend string, origin int) *spec.Document {
		docs, problems := documentsOf("EdgeRoute shop/" + name + " {gateways: [edge/public], hosts: [shop.corp.example], rules: [{to: [" + backend + "]}]}")
		if problems != nil {
			t.Fatal(problems)
		}
		docs[0].Metadata.DerivedFrom = sharedOrigins[origin]
		return docs[0]
	}
	_, base := edgeSpec(t)
	was := []*spec.Document{route("web", "{service: web}", 1), route("other", "{status: 500}", 2)}
	old := base.With(was, nil)
	for origin := 3; origin < len(sharedOrigins); origin++ {
		is := []*spec.Document{route("web", "{service: web}", origin)}
		ix, keys := old.With(is, nil), changedKeys(was[:1], is)
		changes, err := policy.DiffWithRoutes(old, ix, keys, routedNow, notCanceled)
		if err != nil || len(changes) == 0 || changes[0].After.Reason != policy.ReasonStatus {
			t.Errorf("origin %d: got the error %v and the sets %s, want requests that now get a status", origin, err, describeChanges(changes))
		}
		if moves, _ := ix.Moves(old); len(moves) != 1 || !slices.Contains(ix.Touched(old, keys), publicGateway) {
			t.Errorf("origin %d: got the moves %v for the proxies %v, want one for the gateway", origin, moves, ix.Touched(old, keys))
		}
	}
}
