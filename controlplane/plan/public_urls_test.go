package plan_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/plan"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const canary = "Workload shop/canary {serves: [{name: http, port: 80, protocol: http}]}"

// routeWith returns a route for shop.corp.example. In the rules, TO stands for the backend orders.
func routeWith(rules ...string) string {
	text := strings.ReplaceAll(strings.Join(rules, "}, {"), "TO", "to: [{service: orders}]")
	return "EdgeRoute shop/orders {gateways: [edge/public], hosts: [shop.corp.example], rules: [{" + text + "}]}"
}

func openGrant(name, to, more string) string {
	return "Grant shop/" + name + " {from: {gateways: [edge/public], anonymous: true}, to: {" + to + "}, " + more + "}"
}

// publicLines returns a line for each set of a plan, followed by the lines for its published sets.
func publicLines(p *plan.Plan) (out []string) {
	describe := func(r plan.Requests) string {
		parts := slices.Concat([]string{r.Destination() + " " + r.Words.Requests}, r.Words.Conditions)
		for _, x := range r.Words.Exceptions {
			parts = append(parts, "except "+x)
		}
		if r.May {
			parts = append(parts, "may")
		}
		if r.Public != nil && r.Public.Unrouted != "" {
			parts = append(parts, r.Public.Unrouted)
		}
		for _, b := range r.Blocks {
			parts = append(parts, "block "+b.Name)
		}
		text := strings.Join(slices.Concat(parts, []string{r.Witness.Request, strings.Join(r.Witness.Flags, " ")}, r.Witness.Notes), "; ")
		return strings.NewReplacer("shop/", "", ".corp.example", "", "https://", "", ":http", "", "any request except WebSockets", "any").Replace(strings.TrimSuffix(text, "; "))
	}
	for i, sets := range [][]plan.Requests{p.Allowed, p.Denied} {
		for _, r := range sets {
			out = append(out, "+-"[i:i+1]+" "+describe(r))
			for _, public := range r.Published {
				out = append(out, "  as "+describe(public))
			}
		}
	}
	return out
}

// TestPublicSets checks that the descriptions stay short. TestDiffWithRoutes in package policy checks that they are correct.
func TestPublicSets(t *testing.T) {
	type list = []string
	var (
		all     = openGrant("g", "services: [orders]", "")
		both    = openGrant("g", "services: [orders, canary]", "")
		onlyPub = openGrant("g", "services: [orders], methods: [GET], paths: [/pub/**]", "")
		gold    = openGrant("g", "services: [orders]", "when: {headers: {x-tier: [gold]}}")
		cel     = func(text string) string { return openGrant("g", "services: [orders]", "when: {cel: '"+text+"'}") }
		setGold = routeWith("requestHeaders: {set: {x-tier: gold}}, TO")
		inside  = "Grant shop/inside {from: {workloads: [orders, canary]}, to: {services: [orders, canary]}}"
		split   = func(weight int) string {
			return routeWith(fmt.Sprintf("to: [{service: orders, weight: %d}, {service: canary, weight: %d}]", 100-weight, weight))
		}
		withCORS = func(settings string) string { return strings.Replace(route, "rules", "cors: {"+settings+"}, rules", 1) }
		users    = "Grant shop/g {from: {gateways: [edge/public], users: {provider: corp}}, to: {services: [orders], methods: [POST]}}"
	)
	for name, tt := range map[string]struct{ shared, before, after, want list }{
		"widened": {list{all}, list{routeWith("paths: [/a], TO")}, list{route}, list{
			"+ orders any at shop; except /a; route; GET shop/",
		}},
		"narrowed": {list{onlyPub}, list{route}, list{routeWith("paths: [/pub/a/**], TO")}, list{
			"- orders GET /pub/** at shop; except /pub/a/**; route; GET shop/pub",
		}},
		"widened beyond a grant": {list{onlyPub}, list{routeWith("paths: [/pub/**], TO")}, list{route}, nil},
		"split and reordered":    {list{all}, list{routeWith("paths: [/a, /b/**], TO")}, list{routeWith("paths: [/b/**], TO", "paths: [/a], TO")}, nil},
		"a host without a grant": {list{onlyPub}, nil, list{routeWith("paths: [/other], TO")}, nil},
		"a new host": {list{onlyPub}, nil, list{route}, list{
			"+ orders GET /pub/** at shop; route; GET shop/pub",
		}},
		"redirected": {list{all}, list{route}, list{routeWith("paths: [/old/**], redirect: {path: /new}", "TO")}, list{
			"- orders /old/** (also with // or ; parameters) at shop; redirect; GET shop/old",
		}},
		"a header match": {list{all}, list{route}, list{routeWith("methods: [GET], headers: {x-beta: ['1']}, TO")}, list{
			"- orders any at shop; except GET if header x-beta is 1; route; GET shop/",
		}},
		"a header is set": {list{gold}, list{route}, list{setGold}, list{
			"+ orders any at shop; header x-tier is not gold; GET shop/",
		}},
		"a header is added": {list{gold}, list{route}, list{routeWith("requestHeaders: {add: {x-tier: gold}}, TO")}, list{
			"+ orders any at shop; header x-tier is absent; GET shop/",
			"- orders any at shop; header x-tier is gold; GET shop/; --header x-tier=gold",
		}},
		"a header is removed": {list{gold}, list{route}, list{routeWith("requestHeaders: {remove: [x-tier]}, TO")}, list{
			"- orders any at shop; header x-tier is gold; GET shop/; --header x-tier=gold",
		}},
		"an untested header": {list{all}, list{route}, list{setGold}, nil},
		"a decided expression": {list{cel(`request.headers["x-tier"] == "gold"`)}, list{routeWith("requestHeaders: {remove: [x-tier]}, TO")}, list{setGold}, list{
			"+ orders any at shop; GET shop/",
		}},
		"an example for an expression": {
			list{cel(`request.headers["x-tier"] == "gold" && request.method == "PUT"`)},
			nil,
			list{route},
			list{`+ orders any at shop; (request.headers["x-tier"] == "gold" && request.method == "PUT") is true; may; route; PUT shop/; --header x-tier=gold`},
		},
		"an undecided expression": {list{cel(`request.headers["x-tier"] == request.query`)}, nil, list{setGold}, list{
			`+ orders any at shop; (request.headers["x-tier"] == request.query) is true after the route sets header x-tier to "gold"; may; route; GET shop/`,
		}},
		"a grant behind a route": {list{routeWith("paths: [/pub/a, /b], TO")}, nil, list{onlyPub}, list{
			"+ orders GET /pub/**; GET orders /pub",
			"  as orders GET /pub/a at shop; GET shop/pub/a",
		}},
		"an unpublished grant": {list{routeWith("paths: [/b], TO")}, list{onlyPub}, nil, list{
			"- orders GET /pub/**; GET orders /pub",
		}},
		"rules that make no difference": {
			list{routeWith("paths: [/pub/a], TO", "paths: [/pub/b/**], methods: [GET], TO", "headers: {x-beta: ['1']}, TO", "TO")}, nil, list{onlyPub}, list{
				"+ orders GET /pub/**; GET orders /pub",
				"  as orders GET /pub/** at shop; GET shop/pub",
			},
		},
		"a grant with its route": {nil, nil, list{onlyPub, route}, list{
			"+ orders GET /pub/**; GET orders /pub",
			"  as orders GET /pub/** at shop; route; GET shop/pub",
		}},
		"a canary starts":     {list{both, inside}, list{split(0)}, list{split(10)}, nil},
		"a canary takes over": {list{both, inside}, list{split(50)}, list{split(100)}, nil},
		"a canary without grants": {list{all}, list{split(0)}, list{split(10)}, list{
			"- orders any at shop; GET shop/",
		}},
		"only one backend allows": {list{all}, nil, list{split(10)}, list{
			"+ canary, orders any at shop; may; route; GET shop/",
		}},
		"a blocked backend": {
			list{both, "Block shop/b {services: [canary], reason: broken}"}, list{route}, list{routeWith("to: [{service: canary}]")}, list{
				"- orders any at shop; block b; GET shop/",
			},
		},
		"preflights": {list{users}, list{route}, list{withCORS("origins: ['https://a.example']")}, list{
			"+ the gateway itself any request at shop; the request is a CORS preflight; header origin is a.example; OPTIONS shop/; --header access-control-request-method=GET --header origin=a.example",
		}},
		"credentials": {
			list{users}, list{withCORS("origins: ['https://a.example']")}, list{withCORS("origins: ['https://a.example'], credentials: true")}, list{
				"+ orders POST at shop; the request has a valid JWT from corp; header origin is a.example; POST shop/; --user corp --header origin=a.example",
			},
		},
		"gRPC": {
			list{openGrant("g", "services: [stock], methods: [shop.Stock/Get]", "")}, nil, list{routeWith("to: [{service: stock}]")}, list{
				"+ stock:rpc gRPC shop.Stock/Get at shop; route; POST shop/shop.Stock/Get",
			},
		},
		"WebSockets": {list{openGrant("g", "services: [orders], upgrades: [websocket]", "")}, nil, list{routeWith("paths: [/ws], TO")}, list{
			"+ orders WebSocket /ws at shop; route; WS shop/ws",
		}},
	} {
		shared := withGateway(append(tt.shared, canary)...)
		if diff := cmp.Diff(tt.want, publicLines(makePlan(t, slices.Concat(shared, tt.before), slices.Concat(shared, tt.after)))); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}

func TestListenerPort(t *testing.T) {
	docs := []string{corp, route, openGrant("g", "services: [orders], paths: [/a]", "")}
	got := publicLines(makePlan(t, append(docs, gateway), append(slices.Clip(docs), strings.Replace(gateway, "acme: true", "acme: true, port: 8443", 1))))
	want := []string{"+ orders /a at shop on port 8443; listener; GET shop:8443/a", "- orders /a at shop on port 443; listener; GET shop:443/a"}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("the plan for another port (-want +got):\n%s", diff)
	}
	got = publicLines(makePlan(t, []string{corp, docs[2], gateway}, append(slices.Clip(docs), strings.Replace(gateway, "acme: true", "acme: true, port: 8443", 1))))
	want = []string{"+ orders /a at shop; route; GET shop/a", "+ orders /a at shop on port 8443; listener; GET shop:8443/a"}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("the plan for another port and a new route (-want +got):\n%s", diff)
	}
}

func TestRouteWarnings(t *testing.T) {
	const weights = "to: [{service: orders}, {service: canary, weight: 0}]"
	gold := openGrant("g", "services: [orders]", "when: {headers: {x-tier: [gold]}}")
	for name, tt := range map[string]struct{ before, after, want []string }{
		"set":        {[]string{gold}, []string{gold, routeWith("paths: [/a], TO", "requestHeaders: {set: {x-tier: gold}}, TO")}, []string{"ZT3015 spec.rules[1].requestHeaders.set"}},
		"not tested": {[]string{gold}, []string{gold, routeWith("requestHeaders: {set: {x-other: gold}}, TO")}, nil},
		"a grant starts to test it": {
			[]string{routeWith("requestHeaders: {remove: [x-tier]}, TO")},
			[]string{routeWith("requestHeaders: {remove: [x-tier]}, TO"), openGrant("g", "services: [orders]", `when: {cel: '!("x-tier" in request.headers)'}`)},
			[]string{"ZT3015 spec.rules[0].requestHeaders.remove"},
		},
		"a first path rule": {[]string{gold, route}, []string{gold, routeWith("paths: [/a], TO", "TO")}, []string{"ZT3028 spec.rules"}},
		"no more paths":     {[]string{gold, routeWith("paths: [/a], TO", "TO")}, []string{gold, route}, []string{"ZT3028 spec.rules"}},
		"an idle canary":    {nil, []string{gold, routeWith(weights)}, []string{"ZT3016 spec.rules[0].to"}},
		"equal grants":      {nil, []string{gold, strings.NewReplacer("shop/g", "shop/h", "orders", "canary").Replace(gold), routeWith(weights)}, nil},
		"an earlier rule":   {nil, []string{openGrant("g", "services: [orders], paths: [/b]", ""), routeWith("paths: [/b], TO", weights)}, nil},
		"outside the match": {nil, []string{openGrant("g", "services: [orders], paths: [/b]", ""), routeWith("paths: [/a], " + weights)}, nil},
	} {
		var got []string
		for _, w := range makePlan(t, withGateway(append(tt.before, canary)...), withGateway(append(tt.after, canary)...)).RouteWarnings {
			got = append(got, w.Code+" "+w.Path)
		}
		if diff := cmp.Diff(tt.want, got); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}

// TestRepeatedHeaders checks that a plan does not claim to cover the requests that repeat a matched header.
func TestRepeatedHeaders(t *testing.T) {
	const a, b = "headers: {x-tier: [a]}, to: [{service: orders, weight: 5}]", "headers: {x-tier: [b]}, to: [{service: canary}]"
	shared := withGateway(canary, openGrant("g", "services: [orders]", ""))
	for name, tt := range map[string]struct {
		after string
		want  []string
	}{
		"reordered":      {routeWith(b, a), []string{"x-tier"}}, // a request with both values moves to the canary, which denies it
		"another weight": {routeWith(strings.Replace(a, "5", "7", 1), b), nil},
	} {
		p := makePlan(t, append(slices.Clip(shared), routeWith(a, b)), append(slices.Clip(shared), tt.after))
		if omitted := p.OmittedLines(strings.Clone); len(p.Denied) > 0 || !slices.Equal(p.RepeatedHeaders, tt.want) || len(omitted) != len(tt.want) {
			t.Errorf("%s: got the denied sets %v, the headers %q and the lines %q, want only the headers %q", name, p.Denied, p.RepeatedHeaders, omitted, tt.want)
		}
	}
}

// TestAmbiguousPathsUnderWildcards checks that a plan warns about exactly the hosts at which an encoded slash changes its verdict.
func TestAmbiguousPathsUnderWildcards(t *testing.T) {
	const paths, noPaths = "paths: [/a], TO}, {TO", "TO"
	at := func(name, host, rule, service string) string {
		return strings.NewReplacer("shop/orders", "shop/"+name, "shop.corp.example", "'"+host+"'", "service: orders", "service: "+service).Replace(routeWith(rule))
	}
	wide := at("wide", "**.corp.example", noPaths, "orders")
	shared := []string{
		canary, openGrant("g", "services: [orders, canary]", ""), `Credential edge/wild {hosts: ["*.corp.example"], certificate: {}}`,
		`EdgeGateway edge/public {listeners: [{host: "**.corp.example", namespaces: [shop], certificate: wild}]}`,
	}
	for name, tt := range map[string]struct{ narrow, host string }{
		"nested wildcard":  {at("narrow", "*.eu.corp.example", paths, "orders"), "*.eu.corp.example"},
		"exact host":       {at("narrow", "eu.corp.example", paths, "orders"), "eu.corp.example"},
		"other backend":    {at("narrow", "*.eu.corp.example", paths, "canary"), "*.eu.corp.example"},
		"no paths, either": {at("narrow", "*.eu.corp.example", noPaths, "canary"), ""},
	} {
		without, with := append(slices.Clip(shared), wide), append(slices.Clip(shared), wide, tt.narrow)
		for _, host := range []string{"eu.corp.example", "a.eu.corp.example"} {
			ix := policy.New("td.example", parse(t, slices.Concat(with, common)...))
			url := policy.PublicRequest{Method: "GET", Host: host, Path: "/a%2Fb"}
			v, err := ix.Visit(spec.Ref{Namespace: "edge", Name: "public"}, url, &ztv1.Test{As: &ztv1.Subject{Gateway: "edge/public"}}, now)
			if want := strings.Replace(tt.host, "*", "a", 1) != host; err != nil || v.Allowed != want {
				t.Fatalf("%s: visiting %s: got %+v and the error %v, want allowed: %t", name, host, v, err, want)
			}
		}
		for verb, p := range map[string]*plan.Plan{"denied": makePlan(t, without, with), "allowed": makePlan(t, with, without)} {
			var got, want []string
			for _, w := range p.RouteWarnings {
				if _, text, _ := strings.Cut(w.Message, "will be "); w.Code == "ZT3028" {
					got = append(got, text)
				}
			}
			if tt.host != "" {
				want = []string{verb + " at " + tt.host}
			}
			if !slices.Equal(got, want) {
				t.Errorf("%s: got the warnings %q, want %q", name, got, want)
			}
		}
	}
}

// TestAmbiguousPathsOfOtherNamespace checks the warning for a route that the change leaves alone. Its backend stops accepting
// encoded slashes, because it cannot tell its requests from those of the new, wider route.
func TestAmbiguousPathsOfOtherNamespace(t *testing.T) {
	stored := parse(t, append([]string{
		openGrant("g", "services: [orders]", ""), `Credential edge/wild {hosts: ["*.corp.example"], certificate: {}}`,
		`EdgeGateway edge/public {listeners: [{host: "**.corp.example", namespaces: [shop, edge], certificate: wild}]}`,
		strings.Replace(route, "shop.corp.example", "'*.eu.corp.example'", 1),
	}, common...)...)
	wide := parse(t, "EdgeRoute edge/wide {gateways: [public], hosts: ['**.corp.example'], rules: [{paths: [/a], to: [{service: orders}]}]}")
	wide[0].Metadata.DerivedFrom = &ztv1.DerivedFrom{Kind: "HTTPRoute", Namespace: "edge", Name: "wide"}
	wide[0].GetEdgeRoute().Rules[0].To[0].Service = "shop/orders"
	p, err := plan.Make(plan.Change{TrustDomain: "td.example", Stored: stored, Written: wide, Merge: true, Now: now}, t.Context().Err)
	if err != nil {
		t.Fatal(err)
	}
	if !slices.ContainsFunc(p.RouteWarnings, func(w plan.RouteWarning) bool { return strings.HasSuffix(w.Message, "denied at *.eu.corp.example") }) {
		t.Errorf("got the warnings %v, want one about *.eu.corp.example", p.RouteWarnings)
	}
}

// manyRules returns 1,023 rules. In the format, %[1]d is the number of the rule.
func manyRules(format string) (rules []string) {
	for i := range 1023 {
		rules = append(rules, fmt.Sprintf(format, i))
	}
	return rules
}

func TestLargestRoutes(t *testing.T) {
	var hosts []string
	for i := range 256 {
		hosts = append(hosts, fmt.Sprintf("h%d.corp.example", i))
	}
	all, get := openGrant("g", "services: [orders]", ""), openGrant("g", "services: [orders], methods: [GET]", "")
	paths, redirects := manyRules("paths: [/a/%[1]d/**, /b/*/%[1]d], TO"), manyRules("paths: [/a/%[1]d/**, /b/*/%[1]d], redirect: {host: other.example}")
	tenants := manyRules("headers: {x-tenant: [t%d]}, TO")
	var groups []string
	for i := range 100 {
		groups = append(groups, fmt.Sprintf("Grant shop/g%d {from: {gateways: [edge/public], users: {provider: corp, claims: {groups: [g%[1]d]}}}, to: {services: [orders]}}", i))
	}
	reversed := slices.Clone(paths)
	slices.Reverse(reversed)
	wide := func(rules []string) string {
		return strings.Replace(routeWith(rules...), "shop.corp.example", strings.Join(hosts, ", "), 1)
	}
	for name, tt := range map[string]struct {
		before, after   []string
		allowed, denied int
	}{
		"published":          {[]string{all}, []string{all, routeWith(paths...)}, 1, 0},
		"reversed":           {[]string{all, routeWith(paths...)}, []string{all, routeWith(reversed...)}, 0, 0},
		"a rule is removed":  {[]string{all, routeWith(paths...)}, []string{all, routeWith(paths[1:]...)}, 0, 1},
		"a last rule":        {[]string{all, routeWith(redirects...)}, []string{all, routeWith(append(redirects, "TO")...)}, 1, 0},
		"a grant is widened": {[]string{get, routeWith(append(paths, "TO")...)}, []string{all, routeWith(append(paths, "TO")...)}, 1, 0},
		"many grants":        {[]string{routeWith(paths[:50]...)}, append(groups, routeWith(paths[:50]...)), 1, 0},
		"headers":            {[]string{all, routeWith(tenants[:500]...)}, []string{all, routeWith(tenants[400:]...)}, 1, 1},
		"hosts":              {[]string{all, wide(paths[:38])}, []string{all, wide(paths[1:39])}, 1, 1},
	} {
		t.Run(name, func(t *testing.T) {
			p := makePlan(t, withGateway(tt.before...), withGateway(tt.after...))
			if len(p.Allowed) != tt.allowed || len(p.Denied) != tt.denied {
				t.Errorf("the plan has %d allowed and %d denied sets, want %d and %d", len(p.Allowed), len(p.Denied), tt.allowed, tt.denied)
			}
		})
	}
}

// TestGrantBehindLargeRoute checks that an unchanged route cannot make the plan for a Grant fail.
func TestGrantBehindLargeRoute(t *testing.T) {
	rules := manyRules("headers: {x-%d: [a]}, requestHeaders: {set: {x-rule: r%[1]d}}, TO")
	docs := withGateway(routeWith(rules...))
	p := makePlan(t, docs, append(slices.Clip(docs), openGrant("g", "services: [orders]", "")))
	if len(p.Allowed) != 1 || !strings.Contains(p.Allowed[0].PublishedNote(), "not all listed") {
		t.Errorf("the plan has the sets %.500q, want one set that says that its public URLs are not all listed", strings.Join(publicLines(p), "\n"))
	}
}

// TestRoutesTooLarge reverses rules that all overlap and have different outcomes, so that every pair of them matters.
func TestRoutesTooLarge(t *testing.T) {
	rules := manyRules("headers: {x-%d: [a]}, TO")
	for i := 0; i < len(rules); i += 2 {
		rules[i] = strings.Replace(rules[i], "TO", "redirect: {host: other.example}", 1)
	}
	shared := slices.Concat(common, withGateway(openGrant("g", "services: [orders]", "")))
	c := plan.Change{TrustDomain: "td.example", Stored: parse(t, append(shared, routeWith(rules...))...), Now: now}
	slices.Reverse(rules)
	c.Written = parse(t, append(shared, routeWith(rules...))...)
	p, err := plan.Make(c, t.Context().Err)
	if tooLarge, ok := errors.AsType[*policy.RouteError](err); !ok || tooLarge.Host != "shop.corp.example" || p != nil {
		t.Errorf("Make returned the error %v, want no plan and an error that names the host", err)
	}
}
