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

var shopWeb = spec.Ref{Namespace: "shop", Name: "web"}

func oneDocument(kind, ref, body string) string {
	namespace, name, _ := strings.Cut(ref, "/")
	return fmt.Sprintf("---\n{apiVersion: ztmesh.dev/v1alpha1, kind: %s, metadata: {namespace: %s, name: %s}, spec: {%s}}\n", kind, namespace, name, body)
}

func grantToWeb(ref string) string {
	return oneDocument("Grant", ref, "from: {workloads: [shop/web]}, to: {services: ["+ref+"]}")
}

func servingWorkload(ref, aliases string) string {
	body := "serves: [{name: http, port: 8080, protocol: http}]"
	if aliases != "" {
		body += ", aliases: [" + aliases + "]"
	}
	return oneDocument("Workload", ref, body)
}

func externalHost(ref, host string, port int) string {
	return oneDocument("Service", ref, fmt.Sprintf("external: {hosts: [%s], port: %d}", host, port))
}

// routeOf returns the service that the proxy of shop/web routes a host to, or "" if there is none. The result
// ends in " explicitly" if the route excludes intercepted calls.
func routeOf(ix *policy.Index, host string) string {
	var found []string
	reached, externals := ix.Destinations(shopWeb), ix.Externals(shopWeb)
	for i, names := range policy.OtherNames(reached, externals) {
		if slices.Contains(names, host) {
			found = append(found, reached[i].Service.String())
		}
	}
	for _, e := range externals {
		if e.Protocol != policy.TCP && slices.Contains(e.Hosts, host) {
			found = append(found, e.Service.String()+map[bool]string{true: " explicitly"}[e.ExplicitOnly])
		}
	}
	return strings.Join(found, " and ")
}

// TestNamesOfOtherNamespaces checks where shop/web's calls to a host go after another namespace claims the
// host. It also checks that Touched, Decide, Diff and ServiceOfCall agree with the route.
func TestNamesOfOtherNamespaces(t *testing.T) {
	served := func(ref, aliases string) string { return servingWorkload(ref, aliases) + grantToWeb(ref) }
	external := func(ref, host string, port int) string { return externalHost(ref, host, port) + grantToWeb(ref) }
	mesh := func(body string) string { return oneDocument("Mesh", "mesh/mesh", "trustDomain: shop.example, "+body) }
	suffix := func(name, namespace string) string {
		return mesh("dnsSuffixes: [{suffix: " + name + ", namespace: " + namespace + "}]")
	}
	accepting := func(list string) string { return oneDocument("Workload", "shop/web", "acceptExternal: ["+list+"]") }
	const pay = "api.pay.example"
	for name, c := range map[string]struct {
		host, before string
		change       string // defaults to the external service other/x with the host
		want         string
	}{
		"an unused host":           {pay, "", "", "other/x explicitly"},
		"accepted by name":         {pay, accepting("other/x"), "", "other/x"},
		"accepted by namespace":    {pay, accepting("other/*"), "", "other/x"},
		"accepted by the Mesh":     {pay, mesh("acceptExternal: [other/x]"), "", "other/x"},
		"another service accepted": {pay, accepting("other/y, othe/*"), "", "other/x explicitly"},
		"accepted later":           {pay, external("other/x", pay, 1), accepting("other/x"), "other/x"},
		"accepted later in Mesh":   {pay, external("other/x", pay, 1), mesh("acceptExternal: [other/*]"), "other/x"},
		"accepting ends a dispute": {pay, external("other/x", pay, 1) + external("pay/api", pay, 443), accepting("pay/api"), "pay/api"},

		"own name":                  {"stock", served("shop/stock", ""), "", "shop/stock"},
		"own short name":            {"stock.shop", served("shop/stock", ""), "", "shop/stock"},
		"own alias":                 {"s.corp.example", served("shop/stock", "s.corp.example"), "", "shop/stock"},
		"own name, accepted":        {"stock", served("shop/stock", "") + accepting("other/x"), "", "shop/stock"},
		"own alias, accepted":       {"s.corp.example", served("shop/stock", "s.corp.example") + accepting("other/x"), "", "shop/stock"},
		"own name without a grant":  {"stock", servingWorkload("shop/stock", ""), "", ""},
		"own name declared later":   {"stock", external("other/x", "stock", 1), servingWorkload("shop/stock", ""), ""},
		"own alias declared later":  {"a.b.example", external("other/x", "a.b.example", 1), servingWorkload("shop/stock", "a.b.example"), ""},
		"own host":                  {pay, external("shop/pay", pay, 443), "", "shop/pay"},
		"own host without a grant":  {pay, externalHost("shop/pay", pay, 443), "", ""},
		"own host declared later":   {pay, external("other/x", pay, 1), externalHost("shop/pay", pay, 443), ""},
		"a third short name":        {"ledger.bank", served("bank/ledger", ""), "", "bank/ledger"},
		"an alias under a suffix":   {"l.corp.example", served("bank/ledger", "l.corp.example") + suffix("corp.example", "bank"), "", "bank/ledger"},
		"a host under a suffix":     {pay, external("pay/api", pay, 443) + suffix("pay.example", "pay"), "", "pay/api explicitly"},
		"a Kubernetes name":         {"orders.bank.svc.cluster.local", "", "", ""},
		"an own Kubernetes name":    {"db-0.db.shop.svc.east.example", "", "", ""},
		"the owner's own cluster":   {"db.other.svc.cluster.local", "", "", "other/x explicitly"},
		"a public name with svc":    {"api.eu.svc.pay.example", "", "", "other/x explicitly"},
		"an accepted host":          {pay, external("pay/api", pay, 443) + accepting("pay/api"), "", "pay/api"},
		"accepted, the same server": {pay, external("pay/api", pay, 1) + accepting("pay/api"), "", "pay/api"},
		"accepted, two rivals":      {pay, external("pay/api", pay, 443) + external("aaa/x", pay, 2) + accepting("pay/api"), "", "pay/api"},
		"a TCP host": {
			"stock", served("shop/stock", "") + accepting("other/x"),
			oneDocument("Service", "other/x", "external: {hosts: [stock], port: 1, protocol: tcp}") + grantToWeb("other/x"), "shop/stock",
		},

		"a short name":                   {"x.other", "", served("other/x", ""), "other/x"},
		"a short name that is an alias":  {"x.other", served("shop/stock", "x.other"), served("other/x", ""), "shop/stock"},
		"an ungranted namesake":          {"x.other", served("shop/stock", "x.other"), servingWorkload("other/x", ""), "shop/stock"},
		"an alias hides a short name":    {"x.other", served("other/x", ""), servingWorkload("shop/stock", "x.other"), ""},
		"a short name that is a host":    {"x.other", externalHost("shop/pay", "x.other", 443), served("other/x", ""), ""},
		"an alias of the suffix's owner": {"s.corp.example", served("shop/s", "s.corp.example") + suffix("corp.example", "other"), served("other/x", "s.corp.example"), "shop/s"},
		"a public name":                  {"stripe.com", "", served("com/stripe", ""), ""},
		"a public name with a host":      {"stripe.com", external("other/x", "stripe.com", 1), served("com/stripe", ""), "other/x explicitly"},
		"a common domain that is given":  {"orders.test", suffix("test", "test"), served("test/orders", ""), "test/orders"},
		"a domain that is withheld":      {"pkg.dev", suffix("dev", "mesh"), served("dev/pkg", ""), ""},
	} {
		t.Run(name, func(t *testing.T) {
			if c.change == "" {
				c.change = external("other/x", c.host, 1)
			}
			old := policy.New("shop.example", parseAll(t, oneDocument("Workload", "shop/web", "")+c.before))
			puts := parseAll(t, c.change)
			var keys []spec.Key
			for _, d := range puts {
				keys = append(keys, d.Key())
			}
			ix := old.With(puts, nil)
			got := routeOf(ix, c.host)
			if got != c.want {
				t.Fatalf("calls to %s go to %q, want %q", c.host, got, c.want)
			}
			if got != routeOf(old, c.host) && !slices.Contains(ix.Touched(old, keys), shopWeb) {
				t.Error("the route changes, but Touched omits shop/web")
			}
			target := strings.TrimSuffix(got, " explicitly")
			if ref, _, _ := ix.ServiceOfCall(shopWeb, c.host); got != "" && ref.String() != target {
				t.Errorf("ServiceOfCall returns %s", ref)
			}
			r := policy.Request{
				CallerID: policy.ID("shop.example", shopWeb), Service: spec.Ref{Namespace: "other", Name: "x"}, Port: spec.ExternalPort,
				Method: "GET", Path: "/", Authority: c.host, Time: at(t, "2026-06-01T12:00:00Z"),
			}
			if e, ok := ix.External(r.Service); !ok || e.Protocol == policy.TCP {
				return
			}
			allowed := ix.Decide(r).Allowed
			if allowed != (target == "other/x") {
				t.Errorf("Decide allows the call to other/x: %v", allowed)
			}
			changes, err := policy.Diff(old, ix, keys, r.Time, func() error { return nil })
			if err != nil {
				t.Fatal(err)
			}
			if listed := slices.ContainsFunc(changes, func(c policy.Change) bool { return c.Contains(r) }); listed != (allowed != old.Decide(r).Allowed) {
				t.Errorf("Diff lists the call to other/x: %v", listed)
			}
		})
	}
}

// parseAll parses documents without checking them against each other. A document may appear several times.
func parseAll(t *testing.T, text string) (out []*spec.Document) {
	t.Helper()
	for _, one := range strings.Split(text, "---\n")[1:] {
		docs, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(one)}})
		if err := problems.Err(); err != nil {
			t.Fatal(err)
		}
		out = append(out, docs...)
	}
	return out
}

// TestUnacceptedIsExplained checks the lint warning and the hint for an external service that is not accepted.
func TestUnacceptedIsExplained(t *testing.T) {
	base := oneDocument("Workload", "shop/web", "") + servingWorkload("bank/ledger", "") + externalHost("other/x", "ledger.bank", 443) + grantToWeb("other/x")
	warnings := func(more string) (out []string) {
		for _, w := range policy.New("shop.example", parseAll(t, base+more)).Lint() {
			if w.Code == spec.WarnNotAccepted {
				out = append(out, w.Key.String()+": "+strings.SplitN(w.Message, ",", 2)[0])
			}
		}
		return out
	}
	if diff := cmp.Diff([]string{"Grant other/x: the external service other/x is not accepted by shop/web"}, warnings("")); diff != "" {
		t.Errorf("warnings (-want +got):\n%s", diff)
	}
	for _, remedy := range []string{
		oneDocument("Workload", "shop/web", "acceptExternal: [other/x]"),
		oneDocument("Block", "shop/b", "namespaces: [shop], services: [other/x], reason: unwanted"),
	} {
		if got := warnings(remedy); got != nil {
			t.Errorf("warnings %q with %s", got, remedy)
		}
	}
	gateway := oneDocument("EdgeGateway", "edge/public", "listeners: [{host: x.example, certificate: c}], destinations: [{hosts: [ledger.bank], ports: [443]}]") +
		oneDocument("Grant", "other/gateway", "from: {gateways: [edge/public], anonymous: true}, to: {services: [x]}")
	if diff := cmp.Diff(warnings(""), warnings(gateway)); diff != "" {
		t.Errorf("a gateway, which has no acceptExternal, changed the warnings (-want +got):\n%s", diff)
	}
	d := policy.New("shop.example", parseAll(t, base)).Decide(policy.Request{
		CallerID: policy.ID("shop.example", shopWeb), Service: spec.Ref{Namespace: "other", Name: "x"}, Method: "GET", Path: "/",
	})
	want := []string{"shop/web cannot call other/x with the host ledger.bank, because it is a name of bank/ledger; " +
		"to accept the service, add other/x to acceptExternal in Workload shop/web or in the Mesh"}
	if diff := cmp.Diff(want, d.Hints); diff != "" {
		t.Errorf("hints (-want +got):\n%s", diff)
	}
}
