package policy_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

const (
	// fromAPI follows a name in the arguments of documentsOf, and marks the document as derived.
	fromAPI = `,"derivedFrom":{"kind":"Any","namespace":"any","name":"any"}`

	forShop    = " {listeners: [{host: '*', scheme: http, namespaces: [shop]}]}"
	forOwners  = " {listeners: [{host: '*', scheme: http}]}"
	webAndDB   = "Workload shop/web {serves: [{name: http, port: 80, protocol: http}, {name: db, port: 5432, protocol: tcp}]}"
	throughAll = "Grant shop/all {from: {gateways: [edge/*], anonymous: true}, to: {services: [web], ports: [http, db]}}"
)

func checkedDocuments(t *testing.T, lines ...string) []*spec.Document {
	t.Helper()
	docs, problems := documentsOf(lines...)
	if problems = append(problems, spec.Check(docs, "td.example")...); len(problems) > 0 {
		t.Fatal(problems)
	}
	return docs
}

func TestGatewaysOfGrants(t *testing.T) {
	named := strings.Replace(throughAll, "*", "a", 1)
	for _, tt := range []struct {
		name          string
		docs          []string
		want, warning string
	}{
		{"no gateway", []string{throughAll}, "", ""},
		{"workload", []string{throughAll, "Workload edge/a {}"}, "", ""},
		{"egress", []string{throughAll, "EdgeGateway edge/a {egress: {namespaces: [shop]}}"}, "", ""},
		{"admitted", []string{throughAll, "EdgeGateway edge/a" + forShop, "EdgeGateway edge/b" + forOwners, "EdgeGateway edges/a" + forShop}, "edge/a:http edge/a:db", ""},
		{"derived", []string{throughAll, "EdgeGateway edge/a" + fromAPI + forOwners}, "edge/a:http", "offers no TCP tunnels"},
		{"derived by name", []string{named, "EdgeGateway edge/a" + fromAPI + forOwners}, "edge/a:http", "offers no TCP tunnels"},
		{"no listeners", []string{named, "EdgeGateway edge/a" + fromAPI + " {httpPort: 0}"}, "", "has no listeners"},
		{"Block", []string{throughAll, "EdgeGateway edge/a" + forShop, "Block mesh/b {workloads: [edge/a], reason: test}"}, "", ""},
		{"unnamed in a Segment", []string{throughAll, "EdgeGateway edge/a" + forShop, "Segment mesh/s {namespaces: [shop, edge]}"}, "", "that a Segment names"},
		{"named in a Segment", []string{throughAll, "EdgeGateway edge/a" + forShop, "Segment mesh/s {namespaces: [shop], workloads: [edge/a]}"}, "edge/a:http edge/a:db", ""},
	} {
		ix := policy.New("td.example", checkedDocuments(t, append(tt.docs, webAndDB)...))
		var got []string
		ix.WorkloadsAndGateways(func(w *policy.Workload) bool {
			for _, port := range []string{"http", "db"} {
				if ix.Decide(policy.Request{CallerID: w.ID, Service: shopWeb, Port: port, TCP: port == "db", Method: "GET", Path: "/", Time: routedNow}).Allowed {
					got = append(got, w.Ref.String()+":"+port)
				}
			}
			return true
		})
		warnings := append(ix.LintOf([]spec.Key{{Kind: spec.KindGrant, Namespace: "shop", Name: "all"}}), ix.NewOpenings(policy.New("td.example", nil))...)
		if strings.Join(got, " ") != tt.want || (len(warnings) == 0) != (tt.warning == "") || !strings.Contains(fmt.Sprint(warnings), tt.warning) ||
			strings.Contains(fmt.Sprint(warnings), spec.CodeSegmentGateway) {
			t.Errorf("%s: got %q and the warnings %v, want %q and %q", tt.name, got, warnings, tt.want, tt.warning)
		}
		if strings.HasPrefix(tt.name, "derived") && ix.Inbound(hostsGateway).Ingress.Tunnels != nil {
			t.Errorf("%s: the gateway has tunnels, want none", tt.name)
		}
	}
}

// TestGatewayWildcardChanges checks that adding or removing a gateway has the same effect as editing a list of names.
func TestGatewayWildcardChanges(t *testing.T) {
	docs := checkedDocuments(t, webAndDB, throughAll, "Assertion shop/a {never: [{from: {anonymous: true}, to: {services: [web], ports: [http]}}]}")
	gateway := checkedDocuments(t, "EdgeGateway edge/a"+forShop)
	before, changed := policy.New("td.example", docs), []spec.Key{gateway[0].Key()}
	after := before.With(gateway, nil)
	byName := policy.New("td.example", checkedDocuments(t, webAndDB, strings.Replace(throughAll, "*", "a", 1), "EdgeGateway edge/a"+forShop))
	for _, pair := range [][2]*policy.Index{{after, byName}, {after.With(nil, changed), before}} {
		if diff := cmp.Diff(fmt.Sprint(pair[1].Inbound(shopWeb)), fmt.Sprint(pair[0].Inbound(shopWeb))); diff != "" {
			t.Errorf("the callee's policy differs (-want +got):\n%s", diff)
		}
	}
	if got := after.Touched(before, changed); !slices.Equal(got, []spec.Ref{hostsGateway, shopWeb}) {
		t.Errorf("the change touched %v, want the gateway and the callee", got)
	}
	if changes, err := policy.DiffWithRoutes(before, after, changed, routedNow, notCanceled); err != nil || len(changes) != 2 {
		t.Errorf("got the changes %s and the error %v, want one change for each port", describeChanges(changes), err)
	}
	if policy.RunTests(after, docs, routedNow)[0].Problem == nil {
		t.Error("the never statement holds, want a failure")
	}
}

func TestGatewayWildcardValidation(t *testing.T) {
	for line, want := range map[string]string{
		"Grant shop/g {from: {gateways: ['*/*'], anonymous: true}, to: {services: [v1]}}":                                                    "DNS label",
		"Grant shop/g {from: {gateways: [edge/*], anonymous: true}, to: {services: [ext]}}":                                                  "external service shop/ext cannot select",
		"Grant shop/g {from: {gateways: [edge/*], users: {provider: corp}}, to: {services: [v1]}, onRequest: {approvers: {provider: corp}}}": "onRequest cannot select",
		"Assertion shop/a {never: [{from: {gateways: [edge/*]}, to: {services: [v1]}}]}":                                                     "only a Grant",
		"EdgeRoute shop/r {gateways: [edge/*], hosts: [a.example], rules: [" + toV1 + "]}":                                                   "only a Grant",
	} {
		docs, problems := documentsOf(append([]string{line, "Service shop/ext {external: {hosts: [ext.example], port: 443}}"}, hostsBase...)...)
		if got := fmt.Sprint(problems, spec.Check(docs, "td.example")); !strings.Contains(got, want) {
			t.Errorf("%s: got %s, want %q", line, got, want)
		}
	}
	if format, path := checkedDocuments(t, throughAll, webAndDB)[0].Format(); format != 6 {
		t.Errorf("got the format %d because of %s, want 6", format, path)
	}
}

func TestMissingGrants(t *testing.T) {
	const rules = "{paths: [/a], to: [{service: shop/v2, port: http}]}, {to: [{service: shop/v1}, {service: shop/v2}, {service: bank/idle, weight: 0}]}"
	for scheme, want := range map[string]string{"https": "[{edge/a bank/idle http false}]", "http": "[{edge/a bank/idle http true} {edge/a shop/v2 http true}]"} {
		ix := hostsIndex(t, hostsRoute("shop/r"+fromAPI, "a.corp.example", scheme, rules), "Workload bank/idle {serves: [{name: http, port: 80, protocol: http}]}",
			"Grant bank/idle {from: {gateways: [edge/*], anonymous: true}, to: {services: [idle]}, mode: shadow}")
		if got := fmt.Sprint(ix.MissingGrants(spec.Ref{Namespace: "shop", Name: "r"})); got != want {
			t.Errorf("%s: got %s, want %s", scheme, got, want)
		}
	}
}

func TestBackendOfOtherNamespace(t *testing.T) {
	pay, own := spec.Ref{Namespace: "bank", Name: "pay"}, hostsRoute("shop/r"+fromAPI, "'*.corp.example'", "https", "{to: [{service: bank/pay}]}")
	ix := hostsIndex(t, own)
	if reach, err := ix.Reaching(hostsGateway, pay, "http"); err != nil || len(reach) != 1 || ix.Entrances(pay, "http")[0].AnyPathHosts == nil {
		t.Errorf("got the sets %v, the error %v and %+v, want the route with every path", reach, err, ix.Entrances(pay, "http"))
	}
	ix = hostsIndex(t, own, hostsRoute("bank/r", "'**.corp.example'", "https", "{paths: [/a/**], to: [{service: pay}]}"))
	if got := ix.Entrances(pay, "http")[0].AnyPathHosts; got != nil {
		t.Errorf("ambiguous paths pass at %q, although a route with paths may serve some of those hosts", got)
	}
	for namespaces, want := range map[string]int{"shop": 0, "bank": 0, "shop, bank": 1} {
		provider := checkedDocuments(t, strings.Replace(hostsBase[0], "claims:", "forward: {headers: {x-groups: groups}, namespaces: ["+namespaces+"]}, claims:", 1))
		if got := ix.With(provider, nil).LoginNeeds(hostsGateway, "a.corp.example").Lists; len(got) != want {
			t.Errorf("forwarding to %s: the token has the lists %v, want %d", namespaces, got, want)
		}
	}
}

// TestIsolationOnSharedWildcard checks that listener isolation applies only to the derived one of the routes that share a wildcard.
func TestIsolationOnSharedWildcard(t *testing.T) {
	route := func(name, path string) string {
		return hostsRoute(name, "'*.corp.example'", "https", "{paths: ["+path+"], to: [{service: v1}]}")
	}
	ix := hostsIndex(t, route("shop/a"+fromAPI, "/a"), route("shop/b", "/b"), route("shop/c", "/c"))
	for at, want := range map[[2]string]string{{"near", "/a"}: "a", {"near", "/b"}: "b", {"far", "/a"}: "", {"far", "/b"}: "b", {"far", "/c"}: "c"} {
		if got, err := ix.Route(hostsGateway, policy.Request{Method: "GET", Authority: at[0] + ".corp.example", Path: at[1]}); got.Route.Name != want {
			t.Errorf("%s: got the route %q and the error %v, want %q", at, got.Route.Name, err, want)
		}
	}
}
