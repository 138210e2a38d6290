package policy_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

func redirectRoute(name, host, fields string) string {
	return oneDocument("EdgeRoute", name, "gateways: [edge/public], hosts: ["+host+".corp.example], "+fields+"rules: [{redirect: {host: other.example}}]")
}

func wildcardRoute(name, fields string) string {
	return strings.Replace(redirectRoute(name, "*", fields), "*.corp.example", `"*.corp.example"`, 1)
}

const (
	acceptsPage = `cors: {origins: ["https://page.corp.example"], credentials: true}, `
	listsAPI    = "apiHosts: [api.corp.example], "
)

// TestAPIHosts checks that the routes of two namespaces must both agree, and that Lint names the side that has not.
func TestAPIHosts(t *testing.T) {
	for name, tt := range map[string]struct {
		page, apiRoute, api string
		covered             bool
		warning             string
	}{
		"one namespace":  {"", "shop/api", acceptsPage, true, ""},
		"both agree":     {listsAPI, "wiki/api", acceptsPage, true, ""},
		"neither agrees": {"", "wiki/api", "", false, ""},
		"only the API":   {"", "wiki/api", acceptsPage, false, "does not list the host"},
		"only the page":  {listsAPI, "wiki/api", "", false, "does not accept the page's origin"},
		"no credentials": {listsAPI, "wiki/api", strings.Replace(acceptsPage, "true", "false", 1), false, "does not accept the page's origin"},
		"another port":   {listsAPI, "wiki/api", strings.Replace(acceptsPage, ".example", ".example:444", 1), false, "does not accept the page's origin"},
		"misspelled":     {"apiHosts: [apy.corp.example], ", "wiki/api", "", false, "has no route for it"},
		"login host":     {"apiHosts: [login.corp.example], ", "wiki/api", "", false, "it is the login host"},
	} {
		_, ix := edgeSpec(t, redirectRoute("shop/page", "page", tt.page), redirectRoute(tt.apiRoute, "api", tt.api))
		var hosts, warnings []string
		for _, s := range ix.Inbound(spec.Ref{Namespace: "edge", Name: "public"}).Ingress.Sites {
			hosts = append(hosts, s.APIHosts["page.corp.example"]...)
		}
		for _, w := range ix.Lint() {
			if w.Code == spec.WarnAPIHost {
				warnings = append(warnings, w.Message)
			}
		}
		if slices.Equal(hosts, []string{"api.corp.example"}) != tt.covered || (warnings == nil) != (tt.warning == "") || !strings.Contains(strings.Join(warnings, ""), tt.warning) {
			t.Errorf("%s: got the API hosts %q and the warnings %q, want covered %t and %q", name, hosts, warnings, tt.covered, tt.warning)
		}
	}
}

// TestAPIHostOfWildcard checks that Lint asks for an entry in apiHosts even within one namespace.
func TestAPIHostOfWildcard(t *testing.T) {
	for page, want := range map[string]bool{"": true, listsAPI: false} {
		_, ix := edgeSpec(t, redirectRoute("shop/page", "page", page), wildcardRoute("shop/api", acceptsPage))
		got := false
		for _, w := range ix.Lint() {
			got = got || w.Code == spec.WarnAPIHost && strings.Contains(w.Message, "no host of the wildcard *.corp.example")
		}
		if got != want {
			t.Errorf("with %q in the page's route, Lint warns: %t, want %t", page, got, want)
		}
	}
}
