package isolation

import "strings"

// serviceRoute returns a ServiceRoute. All namespaces route services with the same names to subsets with the same names.
// The rival also tries to route the services of "shop", to send calls there, and to claim its Kubernetes Services.
func (g *generator) serviceRoute(name string) string {
	service, backend := name, name
	if name == "front" {
		backend = g.pick("front", "web")
	}
	if g.rival && g.chance(15) {
		service = shop + "/" + service
	} else if g.rival && g.chance(15) {
		backend = shop + "/" + backend
	}
	subset := g.claim(claimSubset, g.pick("canary", "web"))
	rules := []string{
		"{headers: {x-team: [" + g.namespace + "]}, to: [{service: " + backend + ", subset: " + subset + "}], responseHeaders: {set: {x-by: " + g.namespace + "}}}",
		mapping("to: [{service: "+name+", weight: 9}, {service: "+name+", subset: "+subset+"}]", g.maybe(50, "timeout: 1s, retry: {attempts: %d}", 1+g.IntN(3))),
	}
	g.claim(claimRouted, name)
	return mapping("service: "+service, g.maybe(50, "ports: [http]"), g.maybe(25, "kubernetesService: %s", g.pick(name, name+"-pods")),
		"rules: ["+strings.Join(rules[g.IntN(2):], ", ")+"]")
}
