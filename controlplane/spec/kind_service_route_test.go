package spec_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// TestServiceRouteLimits checks the limits that keep one namespace from overloading the proxies of the others.
func TestServiceRouteLimits(t *testing.T) {
	list := func(n int, format string) string {
		items := make([]string, n)
		for i := range items {
			items[i] = fmt.Sprintf(format, i)
		}
		return "[" + strings.Join(items, ", ") + "]"
	}
	document := func(kind, name, body string) string {
		return fmt.Sprintf("---\napiVersion: %s\nkind: %s\nmetadata: {namespace: shop, name: %s}\nspec: %s\n", spec.APIVersion, kind, name, body)
	}
	var ports []string
	for i := range 25 {
		ports = append(ports, fmt.Sprintf("{name: p%d, port: %d, protocol: http}", i, 8000+i))
	}
	web := document("Workload", "web", "{serves: ["+strings.Join(ports, ", ")+"]}")
	// routes returns several routes with the same rules for all ports.
	routes := func(n int, rules string) (text string) {
		for i := range n {
			text += document("ServiceRoute", fmt.Sprint("r", i), fmt.Sprintf("{service: web, kubernetesService: k%d, rules: %s}", i, rules))
		}
		return text
	}
	edgeRoutes := func(n int) string {
		text := document("EdgeGateway", "public", "{listeners: [{host: '*.shop.example', acme: true}], acme: {directory: 'https://ca.example/dir'}}")
		for i := range n {
			text += document("EdgeRoute", fmt.Sprint("r", i), fmt.Sprintf("{gateways: [public], hosts: [h%d.shop.example], rules: [{to: %s}]}", i, list(16, "{service: web, port: p0, subset: s%d}")))
		}
		return text
	}
	paths, subsets := "[{paths: "+list(50, "/%d")+"}]", "[{to: "+list(15, "{service: web, subset: s%d}")+"}]"
	for name, c := range map[string]struct{ text, want string }{
		"paths at the limit":    {routes(4, paths), ""},
		"paths":                 {routes(5, paths), "6250 combinations of a port and a path"},
		"backends at the limit": {routes(5, subsets), ""},
		"backends":              {routes(6, subsets), "2400 combinations of a port and a backend"},
		"bytes":                 {routes(1, "[{paths: "+list(8, "/%d"+strings.Repeat("x", 2000))+"}]"), "bytes of settings"},
		"header values":         {routes(1, "[{headers: {x-a: "+list(900, "value%d")+"}}]"), `the values of "x-a" have`},
		"a long path":           {routes(1, "[{paths: [/"+strings.Repeat("x", 2048)+"]}]"), "the path has 2049 bytes"},
		"subsets at the limit":  {edgeRoutes(250), ""},
		"subsets on a gateway":  {edgeRoutes(251), "4016 backends in routes with subsets"},
	} {
		docs, problems := spec.Parse([]spec.File{{Name: "a.yaml", Content: []byte(web + c.text)}})
		problems = spec.Join(problems, spec.Check(docs, ""))
		if c.want == "" && len(problems) > 0 || c.want != "" && (len(problems) == 0 || !strings.Contains(problems[0].Message, c.want)) {
			t.Errorf("%s: got the problems %v, want %q", name, problems[:min(1, len(problems))], c.want)
		}
	}
}

// TestRoutesOfOneKubernetesService checks which routes may apply to the Kubernetes Service of the same name.
func TestRoutesOfOneKubernetesService(t *testing.T) {
	document := func(kind, name, body string) string {
		return fmt.Sprintf("---\n{apiVersion: %s, kind: %s, metadata: {namespace: shop, name: %s}, spec: {%s}}\n", spec.APIVersion, kind, name, body)
	}
	const ports = "serves: [{name: http, port: 80, protocol: http}, {name: admin, port: 81, protocol: http}]"
	services := document("Workload", "v1", ports) + document("Workload", "v2", ports) + document("Workload", "v3", ports) +
		document("Service", "reviews", "workloads: [v1, v2]") + document("Service", "newer", "workloads: [v2, v3]")
	for _, c := range []struct {
		a, b     string
		conflict bool
	}{
		{"reviews", "v1, kubernetesService: reviews", true},
		{"reviews", "newer, kubernetesService: reviews", true},
		{"reviews, kubernetesService: k", "newer, kubernetesService: k", true},
		{"reviews, kubernetesService: v1", "v1, kubernetesService: v1", true},
		{"reviews, kubernetesService: v1", "v1", false},
		{"reviews", "reviews, kubernetesService: reviews", false},
		{"reviews", "v3, kubernetesService: reviews", false},
		{"reviews, ports: [http]", "v1, ports: [admin], kubernetesService: reviews", false},
	} {
		for _, names := range [][2]string{{"a", "b"}, {"b", "a"}} {
			text := services + document("ServiceRoute", names[0], "service: "+c.a+", rules: [{timeout: 1s}]") + document("ServiceRoute", names[1], "service: "+c.b+", rules: [{timeout: 1s}]")
			docs, problems := spec.Parse([]spec.File{{Name: "a.yaml", Content: []byte(text)}})
			problems = spec.Join(problems, spec.Check(docs, ""))
			if c.conflict && (len(problems) != 1 || problems[0].Code != "ZT2875") || !c.conflict && len(problems) > 0 {
				t.Errorf("routes for %q and %q: got the problems %v, want a conflict: %v", c.a, c.b, problems, c.conflict)
			}
		}
	}
}
