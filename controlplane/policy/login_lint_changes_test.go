package policy_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

func TestExistingLoginWarnings(t *testing.T) {
	provider := func(claims, forwarded string) string {
		return oneDocument("IdentityProvider", "mesh/corp", strings.NewReplacer("claims: [", "claims: ["+claims, "x-team: team", forwarded).Replace(corpProvider))
	}
	scoped := oneDocument("EdgeGateway", "edge/public", gatewayAdmitting("shop, wiki", strings.Replace(corpLogin, "provider:", "scopes: [groups], provider:", 1)))
	page, api := redirectRoute("shop/page", "page", listsAPI), redirectRoute("wiki/api", "api", acceptsPage)
	catchAll := func(name string) string { return strings.Replace(wildcardRoute(name, ""), "*.corp.example", "*", 1) }
	onlyShop := oneDocument("EdgeGateway", "edge/public", gatewayAdmitting("shop", corpLogin))
	elsewhere := oneDocument("EdgeGateway", "edge/public", strings.Replace(gatewayAdmitting("shop, wiki", corpLogin),
		"listeners: [", `listeners: [{host: "*.dev.example", certificate: wild, namespaces: [dev]}, `, 1)) + catchAll("dev/all")
	for name, tt := range map[string]struct{ before, change, want string }{
		"a declared claim":           {"", provider("", "x-groups: groups"), ""},
		"a new claim":                {"", provider("{name: floor}, ", "x-floor: floor"), "mesh spec.claims"},
		"a new claim for Grants":     {provider("", "x-groups: groups"), provider("{name: floor}, ", "x-groups: groups"), ""},
		"a scope":                    {provider("", "x-groups: groups"), scoped, "edge spec.login.scopes"},
		"a scope without forwarding": {strings.Replace(provider("", ""), "headers: {}", "token: true", 1), scoped, ""},
		"a new API":                  {page, api, "wiki spec.cors"},
		"the page's consent":         {redirectRoute("shop/page", "page", "") + api, page, "shop spec.apiHosts"},
		"a new page":                 {api, page, ""},
		"a host of a wildcard":       {wildcardRoute("shop/all", ""), api, "wiki spec.hosts"},
		"a host for a wildcard":      {wildcardRoute("shop/all", "") + api, redirectRoute("wiki/api", "other", ""), "shop spec.hosts, wiki spec.hosts"},
		"a host of its own wildcard": {wildcardRoute("wiki/all", ""), redirectRoute("wiki/api", "api", ""), ""},
		"an API becomes a wildcard":  {redirectRoute("wiki/page", "page", "") + api, wildcardRoute("wiki/api", acceptsPage), "wiki spec.hosts"},
		"a listed API becomes one":   {redirectRoute("wiki/page", "page", listsAPI) + api, wildcardRoute("wiki/api", acceptsPage), ""},
		"a listener drops its owner": {wildcardRoute("shop/all", "") + api, onlyShop, "shop spec.hosts"},
		"a wildcard of many hosts":   {catchAll("shop/all"), catchAll("edge/all"), "edge spec.hosts"},
		"an exact host moves":        {api, redirectRoute("edge/api", "api", ""), ""},
		"it moves below a wildcard":  {elsewhere + api, redirectRoute("edge/api", "api", ""), "edge spec.hosts"},
		"an edited API":              {page + api, redirectRoute("wiki/api", "api", acceptsPage+"maxBodyBytes: 5, "), ""},
	} {
		_, old := edgeSpec(t, slices.DeleteFunc([]string{tt.before}, func(s string) bool { return s == "" })...)
		puts := parseAll(t, tt.change)
		var got []string
		for _, w := range old.With(puts, nil).ExistingLoginWarnings(old, []spec.Key{puts[0].Key()}) {
			got = append(got, w.Key.Namespace+" "+w.Path)
		}
		if strings.Join(got, ", ") != tt.want {
			t.Errorf("%s: got warnings at %q, want %q", name, got, tt.want)
		}
	}
}
