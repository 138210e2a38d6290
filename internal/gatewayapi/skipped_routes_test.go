package gatewayapi

import (
	"strings"
	"testing"
	"time"

	"k8s.io/apimachinery/pkg/api/meta"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// TestSkippedRoutes checks that lint and the status of both routes report the same cases.
func TestSkippedRoutes(t *testing.T) {
	const (
		service = "{group: '', kind: Service, name: web}"
		toWeb   = "backendRefs: [{name: web, port: 80}]"
		split   = "backendRefs: [{name: v1, port: 80, weight: 100}, {name: v2, port: 80, weight: 0}]"
		shared  = "backendRefs: [{name: web, port: 80, weight: 9}, {name: v2, port: 80}]"
		testers = "{matches: [{headers: [{name: x-tester, value: a}]}], " + toV2 + "}"
		rewrite = ", filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /a}}}]"
		headers = ", filters: [{type: ResponseHeaderModifier, responseHeaderModifier: {remove: [server]}}]"
	)
	all := func(action string) string { return below("/", action) }
	identities := []string{workload("shop/next"), deployment("shop", "v2", "next"), "MeshService shop/all {workloads: [web, next]}"}
	for name, c := range map[string]struct {
		public, inner string
		others        []string
		want          string
	}{
		"a canary": {
			all(toWeb), all(split), nil,
			"service shop/web, so the requests of HTTPRoute public spec.rules[0] skip the backends of HTTPRoute inner spec.rules[0]. List the same matches and backendRefs",
		},
		"a canary with another identity": {all(toWeb), all(split), identities, "add the Gateway to the parentRefs"},
		"the layout of Flagger":          {all(split), all(split), nil, ""},
		"one version":                    {all(toV1), all(split), nil, ""},
		"the parent as a backend":        {all(shared), all(shared), nil, ""},
		"an idle parent":                 {all("backendRefs: [{name: web, port: 80, weight: 0}, {name: v1, port: 80}]"), all(split), nil, ""},
		"one rule lacks the backends":    {below("/a", split) + ", " + all(toWeb), all(split), nil, "public spec.rules[1] skip the backends"},
		"a header":                       {all(toWeb), testers + ", " + all(toWeb), nil, "skip the backends"},
		"the same header":                {testers + ", " + all(toWeb), testers + ", " + all(toWeb), nil, ""},
		"another path":                   {below("/b", toWeb), below("/a", split), nil, ""},
		"a rewritten path":               {below("/b", toWeb+rewrite), below("/a", split), nil, "skip the backends"},
		"an exempt path":                 {below("/a/b", toWeb), below("/a", toWeb) + ", " + all(split), nil, ""},
		"a timeout":                      {all(toWeb), "{timeouts: {request: 1s}}", nil, "skip the timeout"},
		"its own timeout":                {all(toWeb + ", timeouts: {request: 2s}"), "{timeouts: {request: 1s}}", nil, ""},
		"response headers":               {all(toWeb), all(toWeb + headers), nil, "skip the response headers"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			w.put(append(c.others, httpRoute("shop/public", onHTTPS, "", c.public), httpRoute("shop/inner", "parentRefs: ["+service+"]", "", c.inner),
				httpRoute("shop/bystander", "parentRefs: [{group: '', kind: Service, name: v2}]", "", all(toV2)))...)
			w.wantSkipped(c.want, "public", "inner")
			if got := w.skippedIn("bystander"); got != "" {
				t.Errorf("the route of another Service has the condition %q", got)
			}
			w.put("HTTPRoute shop/public", httpRoute("shop/inner", "parentRefs: [{namespace: edge, name: public}, "+service+"]", "", c.inner))
			w.wantSkipped("", "inner")
		})
	}

	t.Run("a ServiceRoute", func(t *testing.T) {
		w := newWorld(t)
		w.put(httpRoute("shop/public", onHTTPS, "", all(toWeb)), "ServiceRoute shop/r {service: web, rules: [{to: [{service: web}, {service: web, subset: v2, weight: 0}]}]}")
		w.wantSkipped("skip the backends of ServiceRoute shop/r spec.rules[0]", "public")
	})
	t.Run("an EdgeRoute", func(t *testing.T) {
		w := newWorld(t)
		w.put(httpRoute("shop/inner", "parentRefs: ["+service+"]", "", all(split)),
			"EdgeRoute shop/e {gateways: [edge/public], hosts: [shop.example], rules: [{to: [{service: web}]}]}")
		w.wantSkipped("the requests of EdgeRoute shop/e spec.rules[0] skip", "inner")
	})
}

// skippedIn returns the messages about skipped routes in the status of an HTTPRoute, which must be accepted.
func (w *world) skippedIn(route string) (text string) {
	w.t.Helper()
	for _, p := range w.result.Routes[parseKey("HTTPRoute shop/"+route)] {
		conditions := p.Conditions(w.index, time.Now())
		if !meta.IsStatusConditionTrue(conditions, Accepted) {
			w.t.Fatalf("%s is not accepted: %v", route, conditions)
		}
		if c := meta.FindStatusCondition(conditions, "ztmesh.dev/ServiceRouteFollowed"); c != nil {
			text += string(c.Status) + " " + c.Message
		}
	}
	return text
}

// wantSkipped checks that the warnings and the status of each route contain a text, or that none exist if the text is empty.
func (w *world) wantSkipped(want string, routes ...string) {
	w.t.Helper()
	describe := func(warnings []policy.Warning) (text string) {
		for _, warning := range warnings {
			if warning.Code == spec.WarnUnfollowedRoute {
				text += warning.Message + ". " + warning.Hint
			}
		}
		return text
	}
	var serviceRoutes []spec.Key
	for _, d := range w.docs {
		if d.GetServiceRoute() != nil {
			serviceRoutes = append(serviceRoutes, d.Key())
		}
	}
	got := map[string]string{"lint": describe(w.index.Lint()), "lint of the ServiceRoutes": describe(w.index.LintOf(serviceRoutes))}
	for _, route := range routes {
		got["the status of "+route] = w.skippedIn(route)
	}
	for where, text := range got {
		if !strings.Contains(text, want) || want == "" && text != "" {
			w.t.Fatalf("%s says %q, want %q", where, text, want)
		}
	}
}
