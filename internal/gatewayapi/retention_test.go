package gatewayapi

import (
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// rejections maps the causes of a rejection to a rule that has this cause, and that matches no request of the tests.
var rejections = map[string]string{
	"unsupported": below("/other", "sessionPersistence: {}"),
	"banned":      below("/banned", toV1),
}

func regex(pattern, action string) string {
	return "{matches: [{path: {type: RegularExpression, value: '" + pattern + "'}}], " + action + "}"
}

func TestRejectedRouteLosesRemovedRules(t *testing.T) {
	const (
		both     = "backendRefs: [{name: v1, port: 80, weight: 3}, {name: v2, port: 80}]"
		redirect = "filters: [{type: RequestRedirect, requestRedirect: {scheme: https}}]"
		v1, v2   = "shop/web:v1", "shop/web:v2"
	)
	type list = []string
	root, api := below("/", toV1), below("/api", toV1)
	for name, c := range map[string]struct{ before, after, want list }{
		"path":                {list{api, below("/pub", toV1)}, list{below("/pub", toV1)}, list{"/api", "404", "/pub", v1}},
		"specific rule":       {list{below("/api", toV2), root}, list{root}, list{"/api", "404", "/", v1}},
		"wide rule":           {list{api, root}, list{api}, list{"/api", v1, "/", "404"}},
		"widened":             {list{api}, list{root}, list{"/api", v1, "/", "404"}},
		"narrowed":            {list{root}, list{api}, list{"/", "404"}},
		"similar prefix":      {list{below("/apis", toV1)}, list{api}, list{"/apis", "404"}},
		"method":              {list{root}, list{"{matches: [{method: PUT}], " + toV1 + "}"}, list{"/", "404"}},
		"header":              {list{root}, list{"{matches: [{headers: [{name: a, value: b}]}], " + toV1 + "}"}, list{"/", "404"}},
		"query":               {list{root}, list{"{matches: [{queryParams: [{name: a, value: b}]}], " + toV1 + "}"}, list{"/", "404"}},
		"one backend":         {list{below("/", both)}, list{root}, list{"/", v1}},
		"only backend":        {list{root}, list{below("/", toV2)}, list{"/", "404"}},
		"idle backend":        {list{below("/", strings.Replace(both, "3", "0", 1))}, list{root}, list{"/", "404"}},
		"swapped backends":    {list{below("/api", toV2), root}, list{api, below("/", toV2)}, list{"/api", "404", "/", "404"}},
		"weights":             {list{below("/", both)}, list{below("/", strings.Replace(both, "3", "0", 1))}, list{"/", v1 + "=3 " + v2 + "=1"}},
		"filter":              {list{api}, list{below("/api", toV1+", filters: [{type: ExtensionRef}]")}, list{"/api", v1}},
		"header expression":   {list{root}, list{"{matches: [{headers: [{type: RegularExpression, name: a, value: b}]}], " + toV1 + "}"}, list{"/", v1}},
		"expression":          {list{api, root}, list{regex("(?i)^/api(/|$)(.*)", toV1), regex("/", toV1)}, list{"/api", v1, "/", v1}},
		"narrow expression":   {list{api, root}, list{regex("/api/v[0-9]+", toV1)}, list{"/api/v1", v1, "/", "404"}},
		"expression, removal": {list{api, below("/admin", toV1), root}, list{regex("/api.*", toV1)}, list{"/api", v1, "/admin", "404", "/", "404"}},
		"redirect":            {list{below("/a", redirect), below("/b", redirect), root}, list{below("/a", redirect), root}, list{"/a", "redirect", "/b", "404"}},
	} {
		for cause, rule := range rejections {
			t.Run(name+"/"+cause, func(t *testing.T) {
				w, parents := newWorld(t), strings.Replace(onHTTP, "}]", "}, {group: '', kind: Service, name: web}]", 1)
				if name == "redirect" {
					parents = onHTTP
				}
				w.put(httpRoute("shop/r", parents, "'*.example'", c.before...), httpRoute("shop/exact", onHTTP, "b.example", below("/exact", toV2)))
				w.banned = "/banned"
				w.put(httpRoute("shop/r", parents, "'*.example'", append(slices.Clip(c.after), rule)...))
				w.wantStatus("HTTPRoute shop/r", "Accepted=True", "PartiallyInvalid=True UnsupportedValue Fall Back: ")
				for pair := range slices.Chunk(c.want, 2) {
					w.wantRouted("http://a.example"+pair[0], pair[1], "http://b.example"+pair[0], pair[1])
				}
				byKind := map[string]string{}
				for _, d := range w.docs {
					for _, rule := range rulesOf(d) {
						if !unitOf(d).Fallback && strings.HasPrefix(rule.Name, "HTTPRoute r ") {
							for _, b := range rule.To {
								byKind[d.Kind] += pathOf(rule) + " " + b.Subset + "; "
							}
						}
					}
				}
				if parents != onHTTP && byKind[spec.KindEdgeRoute] != byKind[spec.KindServiceRoute] {
					t.Errorf("the parents keep different rules: %v", byKind)
				}
			})
		}
	}
}

func TestRejectedRouteLosesRemovedHosts(t *testing.T) {
	const v1 = "shop/web:v1"
	for name, c := range map[string]struct {
		before, parents, after string
		want                   []string
	}{
		"host":     {"a.example, b.example", onPublic, "a.example", []string{"https://a.example/", v1, "https://b.example/", "404"}},
		"listener": {"a.example", onHTTPS, "a.example", []string{"https://a.example/", v1, "http://a.example/", "404"}},
		"widened":  {"a.example", onPublic, "", []string{"https://a.example/", v1, "https://b.example/", "404"}},
		"narrowed": {"", onPublic, "a.example, bank.example", []string{"https://a.example/", v1, "https://b.example/", "404", "https://bank.example/", "bank/web:v1"}},
		"all":      {"a.example", onPublic, "b.example", []string{"https://a.example/", "404", "https://b.example/", "404"}},
	} {
		for cause, rule := range rejections {
			t.Run(name+"/"+cause, func(t *testing.T) {
				w := newWorld(t)
				w.put(httpRoute("shop/r", onPublic, c.before, below("/", toV1)), httpRoute("bank/r", onPublic, "bank.example", below("/", toV1)))
				w.banned = "/banned"
				w.put(httpRoute("shop/r", c.parents, c.after, below("/", toV1), rule))
				w.wantStatus("HTTPRoute shop/r", map[bool]string{true: "Accepted=False", false: "PartiallyInvalid=True"}[name == "all"])
				w.wantRouted(c.want...)
			})
		}
	}
}

func TestRejectedRouteLosesRemovedPort(t *testing.T) {
	w := newWorld(t)
	w.put("Workload shop/two {attest: {kubernetes: {cluster: main}}, serves: [{name: a, port: 81, protocol: http}, {name: b, port: 82, protocol: http}]}",
		"Service shop/two {ports: [{port: 81}, {port: 82}]}", httpRoute("shop/r", onHTTP, "", "{backendRefs: [{name: two, port: 81}]}"))
	w.put(httpRoute("shop/r", onHTTP, "", "{backendRefs: [{name: two, port: 82}]}", rejections["unsupported"]))
	w.wantRouted("http://a.example/", "404")
}

// TestRejectedRedirectTakesNoHost checks that a removed rule does not turn a route that joins a host into one that claims it.
func TestRejectedRedirectTakesNoHost(t *testing.T) {
	const redirect = "filters: [{type: RequestRedirect, requestRedirect: {scheme: https}}]"
	w := newWorld(t)
	w.put(httpRoute("edge/tls", onHTTP, "a.example", below("/a", redirect), below("/b", redirect)), httpRoute("shop/r", onHTTPS, "a.example", below("/", toV1)))
	w.put(httpRoute("edge/tls", onHTTP, "a.example", below("/a", redirect+", sessionPersistence: {}")))
	w.wantRouted("https://a.example/", "shop/web:v1", "http://a.example/a", "redirect", "http://a.example/b", "404")
}

func TestRejectedGatewayLosesRemovedListeners(t *testing.T) {
	const v1 = "shop/web:v1"
	named := func(name, host string) string {
		return strings.NewReplacer("name: https", "name: "+name+", hostname: '"+host+"'", "name: one", "name: "+name).Replace(tlsListener)
	}
	type list = []string
	a := named("a", "a.example")
	for name, c := range map[string]struct {
		before, after, want list
		secrets             string
	}{
		"HTTPS":         {list{plainListener, tlsListener}, list{plainListener}, list{"http://a.example/", v1, "https://a.example/", "404"}, ""},
		"HTTP":          {list{plainListener, tlsListener}, list{tlsListener}, list{"http://a.example/", "404", "https://a.example/", v1}, "one"},
		"host":          {list{a, named("b", "b.example")}, list{a}, list{"https://a.example/", v1, "https://b.example/", "404"}, "a"},
		"renamed":       {list{a}, list{named("b", "a.example")}, list{"https://a.example/", v1}, "a"},
		"widened":       {list{a}, list{named("a", "*.example")}, list{"https://a.example/", v1, "https://b.example/", "404"}, "a"},
		"unsupported":   {list{a}, list{strings.Replace(a, "HTTPS", "TLS", 1)}, list{"https://a.example/", v1}, "a"},
		"same heir":     {list{a, tlsListener}, list{tlsListener}, list{"https://a.example/", v1}, "one"},
		"another heir":  {list{a, tlsListener}, list{named("b", "*.example"), tlsListener}, list{"https://a.example/", "404", "https://a.test/", v1}, "one"},
		"all listeners": {list{a, tlsListener}, nil, list{"https://a.example/", "404", "https://a.test/", "404"}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			w.put(public(c.before...), httpRoute("shop/r", onPublic, "", below("/", toV1)))
			w.put(strings.Replace(public(c.after...), "listeners:", "tls: {backend: {}}, listeners:", 1))
			w.wantStatus("Gateway edge/public", "Accepted=True", "PartiallyInvalid=True Invalid Fall Back: ")
			w.wantRouted(c.want...)
			var secrets string
			for _, d := range w.docs {
				secrets += d.GetCredential().GetSource().GetKubernetes().GetSecret()
			}
			if secrets != c.secrets {
				t.Errorf("the gateway uses the Secrets %q, want %q", secrets, c.secrets)
			}
			if _, problems := w.objects.Translate(w.docs, func(string) bool { return true }); !slices.ContainsFunc(problems, func(p spec.Problem) bool {
				return p.Code == spec.CodeGatewayObject && p.Document.Kind == KindGateway
			}) {
				t.Errorf("the files have the problems %v, want an error for the Gateway", problems)
			}
		})
	}
}

func TestRejectedRouteOfGatewayOwners(t *testing.T) {
	const redirect = "filters: [{type: RequestRedirect, requestRedirect: {scheme: https}}]"
	bad := rejections["unsupported"]

	w := newWorld(t) // a site that loses its backend does not begin to join the hosts of others
	w.put(httpRoute("edge/r", onHTTP, "", below("/old", redirect), below("/", toV1)), httpRoute("shop/r", onPublic, "a.example", below("/x", toV1)))
	w.put(httpRoute("edge/r", onHTTP, "", below("/old", redirect), below("/", toV2), bad))
	w.wantRouted("http://a.example/old", "404", "http://b.example/old", "redirect")

	w = newWorld(t) // a retained redirect does not keep a new site from its host
	w.put(httpRoute("edge/r", onHTTP, "a.example", below("/", redirect)))
	w.put(httpRoute("edge/r", onHTTP, "a.example", below("/", redirect), bad))
	w.put(httpRoute("shop/r", onHTTPS, "a.example", below("/", toV1)))
	w.wantRouted("https://a.example/", "shop/web:v1")
}

func TestRejectedGatewayAffectsOnlySelectedListeners(t *testing.T) {
	w := newWorld(t) // the second parent never has the route's host
	other, both := strings.Replace(tlsListener, "name: https", "name: https, hostname: b.example", 1), strings.Replace(onHTTP, "}]", "}, {namespace: edge, name: public, sectionName: https}]", 1)
	w.put(public(plainListener, other), httpRoute("shop/r", both, "a.example", below("/", toV1)))
	w.banned = "banned.example"
	w.put(public(plainListener, other, "{name: new, protocol: HTTP, port: 80, hostname: banned.example}"))
	w.put(httpRoute("shop/r", both, "a.example", below("/", toV2)))
	w.wantRouted("http://a.example/", "shop/web:v2")

	w = newWorld(t)
	w.put(httpRoute("shop/r", onPublic, "a.example", below("/", toV1)))
	w.banned = "renamed"
	w.put(public(plainListener, strings.Replace(tlsListener, "name: https", "name: renamed", 1)), httpRoute("shop/r", strings.Replace(onHTTPS, "https", "renamed", 1), "a.example", below("/", toV1)))
	w.wantRouted("https://a.example/", "shop/web:v1", "http://a.example/", "404")
}

func TestDeletedParentServiceIsNotAccepted(t *testing.T) {
	w := newWorld(t)
	w.put(httpRoute("shop/r", "parentRefs: [{group: '', kind: Service, name: web}]", "", below("/", toV1)))
	w.put("Service shop/web")
	w.wantStatus("HTTPRoute shop/r", "Accepted=False")
}
