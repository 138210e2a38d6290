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
		"paths at the limit":    {routes(8, paths), ""},
		"paths":                 {routes(9, paths), "11250 combinations of a port and a path"},
		"backends at the limit": {routes(10, subsets), ""},
		"backends":              {routes(11, subsets), "4400 combinations of a port and a backend"},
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
