package plan_test

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/plan"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

var now = time.Date(2030, 3, 4, 12, 0, 0, 0, time.UTC)

// parse parses one document per line, in the form "Grant shop/g {…}".
func parse(t testing.TB, lines ...string) []*spec.Document {
	t.Helper()
	var text strings.Builder
	for _, line := range lines {
		parts := strings.SplitN(line, " ", 3)
		ns, name, _ := strings.Cut(parts[1], "/")
		fmt.Fprintf(&text, "---\napiVersion: %s\nkind: %s\nmetadata: {namespace: %s, name: %s}\nspec: %s\n", spec.APIVersion, parts[0], ns, name, parts[2])
	}
	docs, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(text.String())}})
	if problems != nil {
		t.Fatal(problems)
	}
	return docs
}

var common = []string{
	"Workload shop/web {}", "Workload shop/batch {}",
	"Workload shop/orders {serves: [{name: http, port: 80, protocol: http, upgrades: [websocket]}]}",
	"Workload shop/stock {serves: [{name: rpc, port: 80, protocol: grpc}]}",
	"Workload shop/db {serves: [{name: pg, port: 5432, protocol: tcp}]}",
	"Service shop/pay {external: {hosts: [pay.example], port: 443}}",
}

func provider(audience string) string {
	return "IdentityProvider mesh/corp {issuer: corp, audiences: [" + audience + "], jwks: {uri: 'https://corp.example/keys'}, claims: [{name: groups, kind: list}]}"
}

// tenantAt returns a provider that reads the tenant claim from the given JWT field.
func tenantAt(field string) string {
	return strings.Replace(provider("a"), "{name: groups, kind: list}", "{name: tenant, path: ["+field+"]}", 1)
}

// grant returns a grant from web to orders.
func grant(name, to, more string) string {
	return "Grant shop/" + name + " {from: {workloads: [web]}, to: {services: [orders], " + to + "}, " + more + "}"
}

func userGrant(name, users, to string) string {
	return "Grant shop/" + name + " {from: {workloads: [web], users: {provider: corp, " + users + "}}, to: {services: [orders], " + to + "}}"
}

func makePlan(t *testing.T, before, after []string) *plan.Plan {
	t.Helper()
	c := plan.Change{TrustDomain: "td.example", Stored: parse(t, append(before, common...)...), Written: parse(t, append(after, common...)...), Now: now}
	if problems := c.Problems(); problems != nil {
		t.Fatal(problems)
	}
	p, err := plan.Make(c, func() error { return nil })
	if err != nil {
		t.Fatal(err)
	}
	return p
}

func lines(p *plan.Plan) (out []string) {
	for i, sets := range [][]plan.Requests{p.Allowed, p.Denied} {
		for _, r := range sets {
			line := fmt.Sprintf("%c %s > %s: %s", "+-"[i], strings.Join(r.Words.Callers, ", "), r.Service, r.Words.Requests)
			for _, c := range r.Words.Conditions {
				line += "; if " + c
			}
			for _, x := range r.Words.Exceptions {
				line += "; except " + x
			}
			if r.May {
				line += " (may)"
			}
			out = append(out, strings.ReplaceAll(line, "shop/", ""))
		}
	}
	for _, port := range p.Uncalled {
		out = append(out, "uncalled "+port)
	}
	return out
}

// TestSets checks that the descriptions of request sets stay short. TestDiff in package policy checks that
// they are correct.
func TestSets(t *testing.T) {
	type list = []string
	const office = "when: {windows: [{zone: %s, start: '%s', end: '%s'}]}"
	for name, test := range map[string]struct{ before, after, want list }{
		"split and renamed": {
			list{grant("a", "methods: [GET, PUT], paths: [/a/**, /b]", "")},
			list{grant("b", "methods: [GET], paths: [/a/**, /b]", ""), grant("c", "methods: [PUT], paths: [/a/**]", ""), grant("d", "methods: [PUT], paths: [/b]", "")},
			nil,
		},
		"covered already": {list{grant("a", "paths: [/a/**]", "")}, list{grant("a", "paths: [/a/**]", ""), grant("b", "paths: [/a/*/c]", "")}, nil},
		"shadow":          {nil, list{grant("a", "", "mode: shadow")}, nil},
		"ended":           {nil, list{grant("a", "", "until: 2030-01-01T00:00:00Z")}, nil},
		"a method more":   {list{grant("a", "methods: [GET], paths: [/a]", "")}, list{grant("a", "methods: [GET, PUT], paths: [/a]", "")}, list{"+ web > orders: PUT /a"}},
		"all methods":     {list{grant("a", "methods: [GET]", "")}, list{grant("a", "", "")}, list{"+ web > orders: any request except WebSockets; except GET"}},
		"wider path":      {list{grant("a", "paths: [/a/*]", "")}, list{grant("a", "paths: [/a/**]", "")}, list{"+ web > orders: /a/**; except /a/*"}},
		"joined": {
			nil,
			list{grant("a", "methods: [GET], paths: [/a]", ""), grant("b", "methods: [GET], paths: [/b]", ""), grant("c", "methods: [PUT], paths: [/a, /b]", "")},
			list{"+ web > orders: GET, PUT /a, /b"},
		},
		"a narrow one beside a wide one": {nil, list{grant("a", "paths: [/a/b]", ""), grant("b", "paths: [/a/**]", "")}, list{"+ web > orders: /a/**"}},
		"last caller":                    {list{grant("a", "", "")}, nil, list{"- web > orders: any request except WebSockets", "uncalled shop/orders:http"}},
		"whole namespace": {
			nil, list{"Grant shop/a {from: {namespaces: [shop]}, to: {services: [db]}}"}, list{"+ all 5 workloads > db: any connection"},
		},
		"websocket": {nil, list{grant("a", "paths: [/chat], upgrades: [websocket]", "")}, list{"+ web > orders: WebSocket /chat"}},
		"grpc": {
			list{"Grant shop/a {from: {workloads: [web]}, to: {services: [stock], methods: [s.S/Get]}}"},
			list{"Grant shop/a {from: {workloads: [web]}, to: {services: [stock], methods: [s.S/Get, s.S/Put]}}"},
			list{"+ web > stock: gRPC s.S/Put"},
		},
		"except": {
			list{grant("a", "", "")},
			list{grant("a", "except: [{paths: [/admin]}]", "")},
			list{"- web > orders: any request except WebSockets; if the path contains //, ; or a character that needs percent-encoding, such as | or [; except /admin/** (in any letter case)", "- web > orders: /admin/** (in any letter case)"},
		},
		"another grant makes up for one spelling of an exception": {
			list{grant("a", "paths: [/admin]", "")},
			list{grant("a", "paths: [/admin]", ""), grant("b", "paths: [/Admin, /admin], except: [{methods: [PUT]}]", "")},
			list{"+ web > orders: /Admin; except PUT (in any letter case)"},
		},
		"encoded slashes tell two grants from one": {
			list{"Grant shop/a {from: {workloads: [web]}, to: {services: [pay], paths: [/*]}}", "Grant shop/b {from: {workloads: [web]}, to: {services: [pay], paths: [/*/*]}}"},
			list{"Grant shop/a {from: {workloads: [web]}, to: {services: [pay], paths: [/*, /*/*]}}"},
			list{"+ web > pay: /*, /*/*; except /*; except /*/*"},
		},
		"a condition less": {
			list{grant("a", "", "when: {headers: {x-a: [b]}}")}, list{grant("a", "", "")}, list{"+ web > orders: any request except WebSockets; if header x-a is not b"},
		},
		"ranges that add up": {
			list{grant("a", "", "when: {sourceCIDRs: [10.0.0.0/8]}")}, list{grant("a", "", "when: {sourceCIDRs: [10.0.0.0/9, 10.128.0.0/9]}")}, nil,
		},
		"zones that never differ": {
			list{grant("a", "", fmt.Sprintf(office, "UTC", "09:00", "17:00"))}, list{grant("a", "", fmt.Sprintf(office, "Asia/Kolkata", "14:30", "22:30"))}, nil,
		},
		"zones that differ in summer": {
			list{grant("a", "", fmt.Sprintf(office, "UTC", "09:00", "17:00"))},
			list{grant("a", "", fmt.Sprintf(office, "UTC", "09:00", "17:00")), grant("b", "", fmt.Sprintf(office, "Europe/London", "09:00", "17:00"))},
			list{"+ web > orders: any request except WebSockets; if the time is within 09:00-17:00 Europe/London; if the time is outside 09:00-17:00 UTC"},
		},
		"cel": {
			list{grant("a", "", `when: {cel: 'request.query == ""'}`)},
			list{grant("a", "", "")},
			list{`+ web > orders: any request except WebSockets; if (request.query == "") is not true (may)`},
		},
		"a block": {
			list{grant("a", "methods: [GET]", "")},
			list{grant("a", "methods: [GET]", ""), "Block shop/b {workloads: [web], reason: r, until: 2031-01-01T00:00:00Z}"},
			list{"- web > orders: GET; if the time is before 2031-01-01T00:00:00Z", "uncalled shop/orders:http"},
		},
		"plaintext": {
			nil,
			list{"Exception shop/e {finding: plaintext, subject: 'db:pg', peers: [10.0.0.0/8], owner: o, reason: r, until: 2031-01-01T00:00:00Z}"},
			list{"+ callers without TLS > db: any connection; if the source address is in 10.0.0.0/8; if the time is before 2031-01-01T00:00:00Z"},
		},
		"the first user makes the proxy read tokens": {
			list{provider("a"), grant("a", "paths: [/a]", "")},
			list{provider("a"), grant("a", "paths: [/a]", ""), userGrant("b", "claims: {groups: [sre]}", "paths: [/b]")},
			list{"+ web > orders: /b; if the request has a valid JWT from corp; if the user's groups claim matches sre", "- web > orders: /a; if the request has a JWT that is invalid or is not from corp"},
		},
		"own path of one user": {
			list{provider("a"), userGrant("a", "subjects: [ada]", "paths: [/users/ada]")},
			list{provider("a"), userGrant("a", "subjects: [ada]", "userPaths: ['/users/{sub}']")},
			nil,
		},
		"own path instead of all": {
			list{provider("a"), userGrant("a", "", "paths: ['/users/{sub}']")},
			list{provider("a"), userGrant("a", "", "userPaths: ['/users/{sub}']")},
			list{"- web > orders: /users/*; if the request has a valid JWT from corp; except /users/{sub}"},
		},
		"own paths where slashes may be encoded": {
			list{provider("a"), "Workload shop/files {serves: [{name: http, port: 80, protocol: http, encodedSlashes: allow}]}"},
			list{
				provider("a"), "Workload shop/files {serves: [{name: http, port: 80, protocol: http, encodedSlashes: allow}]}",
				"Grant shop/a {from: {workloads: [web], users: {provider: corp}}, to: {services: [files], userPaths: ['/{sub}/**', '/*/{sub}']}}",
			},
			list{"+ web > files: /*/{sub}, /{sub}/**; if the request has a valid JWT from corp"},
		},
		"a redefined claim in a path": {
			list{tenantAt("a"), userGrant("a", "", "paths: [/pub], userPaths: ['/t/{tenant}/**', '/u/{sub}']")},
			list{tenantAt("b"), userGrant("a", "", "paths: [/pub], userPaths: ['/t/{tenant}/**', '/u/{sub}']")},
			list{
				"+ web > orders: /t/{tenant}/** (as defined after the change); if the request has a valid JWT from corp; except /t/{tenant}/** (as defined before the change)",
				"- web > orders: /t/{tenant}/** (as defined before the change); if the request has a valid JWT from corp; except /t/{tenant}/** (as defined after the change)",
			},
		},
		"a plain path beside a redefined claim": {
			list{tenantAt("a"), userGrant("a", "subjects: [ada]", "paths: [/t/**]")},
			list{tenantAt("b"), userGrant("a", "subjects: [ada]", "paths: [/t/**]"), userGrant("b", "subjects: [ada]", "paths: [/pub], userPaths: ['/t/{tenant}']")},
			list{"+ web > orders: /pub; if the request has a valid JWT from corp; if the user's sub claim matches ada"},
		},
		"a WebSocket grant remains": {
			list{grant("a", "", ""), grant("b", "upgrades: [websocket]", "")},
			list{grant("b", "upgrades: [websocket]", "")},
			list{"- web > orders: any request except WebSockets"},
		},
		"excepted calls on a port without WebSockets": {
			nil,
			list{"Grant shop/a {from: {workloads: [web]}, to: {services: [stock], except: [{methods: [pkg.Admin/*, s.S/Put]}]}}"},
			list{"+ web > stock: any request; except if the path contains //, ; or a character that needs percent-encoding, such as | or [; except gRPC pkg.admin/*, s.s/put (in any letter case)"},
		},
		"another audience": {
			list{provider("a"), userGrant("a", "", "")},
			list{provider("b"), userGrant("a", "", "")},
			list{
				"+ web > orders: any request except WebSockets; if the request has a valid JWT from corp (as defined after the change); if the request has no valid JWT from corp (as defined before the change) (may)",
				"- web > orders: any request except WebSockets; if the request has a valid JWT from corp (as defined before the change); if the request has no valid JWT from corp (as defined after the change) (may)",
			},
		},
	} {
		t.Run(name, func(t *testing.T) {
			if diff := cmp.Diff(test.want, lines(makePlan(t, test.before, test.after))); diff != "" {
				t.Errorf("(-want +got):\n%s", diff)
			}
		})
	}
}

// TestManyGrants removes one broad grant that overlaps 500 narrow grants, and adds 500 grants that each
// require a different tenant.
func TestManyGrants(t *testing.T) {
	var narrow, tenants []string
	for i := range 500 {
		narrow = append(narrow, grant(fmt.Sprint("g", i), fmt.Sprintf("paths: [/r%d/*]", i), ""))
		tenants = append(tenants, grant(fmt.Sprint("t", i), "", fmt.Sprintf("when: {headers: {x-tenant: [t%d]}}", i)))
	}
	if p := makePlan(t, append(narrow, grant("all", "", "")), narrow); len(p.Denied) != 1 || len(p.Denied[0].Except) != 1 || len(p.Denied[0].Except[0][0].Values) != 500 {
		t.Errorf("%.300s", lines(p))
	}
	if p := makePlan(t, nil, tenants); len(p.Allowed) != 1 || len(p.Allowed[0].By) != 500 {
		t.Errorf("%.300s", lines(p))
	}
}

func TestTrust(t *testing.T) {
	p := makePlan(t, []string{provider("a")}, []string{provider("b"), "Workload shop/new {attest: {noJoinTokens: true, aws: [{accounts: ['123456789012']}]}}", "Workload shop/plain {}"})
	got := map[string][]string{}
	for _, d := range p.Documents {
		got[d.Name] = d.Trust
	}
	if diff := cmp.Diff(map[string][]string{"corp": {"audiences"}, "new": {"attest"}, "plain": nil}, got); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}

// TestFormat1 loads a plan that the first version of "ztctl plan" saved against an empty spec.
func TestFormat1(t *testing.T) {
	text, err := os.ReadFile("testdata/plan-format-1.json")
	if err != nil {
		t.Fatal(err)
	}
	saved, err := plan.Load(text)
	if err != nil {
		t.Fatal(err)
	}
	docs, problems := spec.Parse(saved.SpecFiles())
	if problems != nil || len(docs) == 0 {
		t.Fatal(len(docs), problems)
	}
	for want, c := range map[error]plan.Change{
		nil:             {Written: docs},
		plan.ErrApplied: {Written: docs, Stored: docs},
		plan.ErrMoved:   {Written: docs, Stored: docs[1:]},
		plan.ErrEdited:  {Written: docs[1:]},
	} {
		if err := saved.Verify(c); !errors.Is(err, want) {
			t.Errorf("got %v, want %v", err, want)
		}
	}
}

// TestReleasedPlan loads a plan that release c678d4a8 saved against a spec with routes. The plan stays valid if a
// route's weights change, but not if the route changes in another way.
func TestReleasedPlan(t *testing.T) {
	text, err := os.ReadFile("testdata/c678d4a8/plan.json")
	stored, specErr := os.ReadFile("testdata/c678d4a8/spec.yaml")
	saved, loadErr := plan.Load(text)
	if err := errors.Join(err, specErr, loadErr); err != nil {
		t.Fatal(err)
	}
	for edit, want := range map[[2]string]error{{"", ""}: nil, {"weight: 90", "weight: 50"}: nil, {"timeout: 5s", "timeout: 6s"}: plan.ErrMoved} {
		edited := strings.Replace(string(stored), edit[0], edit[1], 1)
		before, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(edited)}})
		written, others := spec.Parse(saved.SpecFiles())
		if problems != nil || others != nil || !strings.Contains(edited, edit[1]) {
			t.Fatal(edit, problems, others)
		}
		if err := saved.Verify(plan.Change{TrustDomain: "shop.example", Stored: before, Written: written}); !errors.Is(err, want) {
			t.Errorf("after the edit %q: got %v, want %v", edit, err, want)
		}
	}
}

// TestBlockEnds checks that a saved plan can be applied whether or not a Block created by "ztctl block" has
// expired.
func TestBlockEnds(t *testing.T) {
	block := parse(t, "Block shop/b {workloads: [batch], reason: r, until: 2030-03-04T13:00:00Z}")[0]
	block.Metadata.Annotations = map[string]string{spec.OperatorAnnotation: spec.OperatorValue}
	written, later := parse(t, append([]string{grant("a", "", "")}, common...)...), now.Add(2*time.Hour)
	for _, at := range []time.Time{{}, later} {
		c := plan.Change{TrustDomain: "td.example", Stored: append(parse(t, common...), block), Written: written, Now: now, At: at}
		if p, err := plan.Make(c, func() error { return nil }); err != nil || len(p.Documents) != 1 {
			t.Fatalf("at %v: want only the grant to change: %+v, %v", at, p, err)
		}
		saved := plan.Save(c, nil, "")
		for _, c.Now = range []time.Time{now, later} {
			c.At = time.Time{}
			applied, edited := c, c
			applied.Stored, edited.Written = c.Result(), append(written[:len(written):len(written)], block)
			for want, c := range map[error]plan.Change{nil: c, plan.ErrApplied: applied, plan.ErrEdited: edited} {
				if err := saved.Verify(c); !errors.Is(err, want) {
					t.Errorf("at %v, applied at %v: got %v, want %v", at, c.Now, err, want)
				}
			}
		}
	}
}

// TestProblemsOfOtherNamespaces checks that another namespace's problems neither fail a plan nor hide the plan's
// own problems, even if there are more of them than a check reports.
func TestProblemsOfOtherNamespaces(t *testing.T) {
	var deleted []string
	for i := range 1000 {
		deleted = append(deleted, fmt.Sprint("shop/gone", i))
	}
	c := plan.Change{TrustDomain: "td.example", Written: parse(t, common...), Now: now, Stored: parse(t,
		"Workload bank/api {serves: [{name: http, port: 80, protocol: http}]}",
		"Grant bank/g {from: {workloads: ["+strings.Join(deleted, ", ")+"]}, to: {services: [api]}}")}
	if problems := c.Problems(); len(problems) > 0 {
		t.Errorf("a valid change has problems: %v", problems)
	}
	c.Written = append(c.Written, parse(t, "Grant shop/g {from: {workloads: [missing]}, to: {services: [orders]}}")...)
	if problems := c.Problems(); len(problems) != 1 || problems[0].Document.Namespace != "shop" {
		t.Errorf("got %v, want one problem in shop", problems)
	}
}

// routingChange returns a change to the Mesh's routing field and to a port's hosts. Each pair holds the fields
// before and after the change.
func routingChange(t *testing.T, clusterDefault string, routing, hosts [2]string) plan.Change {
	t.Helper()
	docs := func(i int) []*spec.Document {
		return parse(t, "Mesh mesh/mesh {trustDomain: shop.example, "+routing[i]+"}", "Workload shop/web {}",
			"Workload shop/orders {serves: [{name: http, port: 80, protocol: http, "+hosts[i]+"}]}", grant("all", "", ""))
	}
	return plan.Change{TrustDomain: "shop.example", DefaultRouting: clusterDefault, Stored: docs(0), Written: docs(1), Now: now}
}

// TestRoutingAndHosts checks that a plan shows the Hosts that a change adds and removes, given the cluster's
// default routing mode.
func TestRoutingAndHosts(t *testing.T) {
	optIn, list := [2]string{"", "routing: address"}, [2]string{"", "hosts: ['*.shop.test']"}
	for name, tt := range map[string]struct {
		clusterDefault  string
		routing, hosts  [2]string
		allowed, denied string // the host of the example request
	}{
		"opting in":              {routing: optIn, allowed: "other1"},
		"stating the default":    {clusterDefault: "address", routing: optIn},
		"opting out":             {clusterDefault: "address", routing: [2]string{"", "routing: name"}, denied: "other1"},
		"hosts in name mode":     {hosts: list, allowed: "other1.shop.test"},
		"hosts in address mode":  {clusterDefault: "address", hosts: list, denied: "other1"},
		"a narrower wildcard":    {hosts: [2]string{list[1], "hosts: ['*.eu.shop.test']"}, denied: "other1.shop.test"},
		"a host that is covered": {hosts: [2]string{list[1], "hosts: ['*.shop.test', www.shop.test]"}},
	} {
		p, err := plan.Make(routingChange(t, tt.clusterDefault, tt.routing, tt.hosts), func() error { return nil })
		if err != nil {
			t.Fatal(err)
		}
		check := func(verdict string, got []plan.Requests, host string) {
			if host == "" && len(got) > 0 || host != "" && (len(got) != 1 || !strings.Contains(fmt.Sprint(got[0]), "for the host "+host+"]")) {
				t.Errorf("%s: %s %+v, want the host %q", name, verdict, got, host)
			}
		}
		check("allowed", p.Allowed, tt.allowed)
		check("denied", p.Denied, tt.denied)
		if changed := tt.routing[0] != tt.routing[1]; changed != slices.Contains(p.Documents[0].Trust, "routing") {
			t.Errorf("%s: the trust-sensitive fields are %v", name, p.Documents[0].Trust)
		}
	}
}

// TestSavedPlanAssumesRouting checks that a plan that was computed from files cannot be applied to a cluster
// whose default routing mode changes the plan's effect.
func TestSavedPlanAssumesRouting(t *testing.T) {
	list, explicit := [2]string{"", "hosts: [www.shop.test]"}, [2]string{"routing: address", "routing: address"}
	for name, tt := range map[string]struct {
		change plan.Change
		ok     bool
	}{
		"hosts":                     {routingChange(t, "address", [2]string{}, list), false},
		"removing the field":        {routingChange(t, "address", [2]string{"routing: name", ""}, [2]string{}), false},
		"hosts on an older cluster": {routingChange(t, "name", [2]string{}, list), true},
		"hosts with the field":      {routingChange(t, "address", explicit, list), true},
		"another change":            {routingChange(t, "address", [2]string{}, [2]string{"", "timeout: 1s"}), true},
	} {
		if err := plan.Save(tt.change, nil, "").Verify(tt.change); (err == nil) != tt.ok {
			t.Errorf("%s: %v", name, err)
		}
	}
}
