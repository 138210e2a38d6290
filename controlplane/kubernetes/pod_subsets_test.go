package kubernetes

import (
	"fmt"
	"testing"
)

// TestPodSubsets checks that a pod's subsets depend neither on its readiness nor on the EndpointSlice controller.
func TestPodSubsets(t *testing.T) {
	const selector, unready = clusterIP + `, "selector": {"track": "canary"}`, `"ready": false`
	for _, tt := range []struct{ name, subset, service, manager, entries, want string }{
		{"no slice yet", "s", selector, sliceController, "", "[s] []"},
		{"not ready", "s", selector, sliceController, entry(meshedA, meshedA, unready), "[s] []"},
		{"a hand-written slice", "s", clusterIP, "", entry(meshedB, 0, unready), "[] [s]"},
		{"no selector", "s", clusterIP, "", "", "[] []"},
		{"an ExternalName", "s", `"selector": {"track": "canary"}`, sliceController, "", "[] []"},
		{"another subset", "other", selector, sliceController, ready(meshedA), "[] []"},
		{"no route", "", selector, sliceController, ready(meshedA), "[] []"},
	} {
		c := newShop(t)
		c.pods.get("shop", fmt.Sprint(meshedA)).Labels = map[string]string{"track": "canary"}
		if tt.subset != "" {
			c.declare("ServiceRoute", "shop", "r", "{service: app, rules: [{to: [{service: app}, {service: app, subset: "+tt.subset+", weight: 0}]}]}")
		}
		c.describe(tt.service, tt.manager, map[int]string{8080: tt.entries})
		expect(t, tt.name, fmt.Sprint(c.members[fmt.Sprint(meshedA)].facts.Subsets, c.members[fmt.Sprint(meshedB)].facts.Subsets), tt.want)
	}
}

func TestSubsetOfPodWithoutSidecar(t *testing.T) {
	c := newShop(t)
	c.pods.get("shop", fmt.Sprint(plain)).Labels = map[string]string{"track": "canary"}
	c.declare("ServiceRoute", "shop", "r", "{service: app, rules: [{to: [{service: app}, {service: app, subset: canary, weight: 0}]}]}")
	cacheObject(t, c.services, `"metadata": {"namespace": "shop", "name": "canary"}, "spec": {"clusterIPs": ["198.51.100.2"], "selector": {"track": "canary"}}`)
	c.describe(clusterIP, sliceController, map[int]string{8080: ready(meshedA, plain)})
	s, _ := c.st.KubernetesService("east", "shop", "s")
	expect(t, "the subsets", fmt.Sprint(s.Ports[0].Endpoints[0].Subsets), "[canary]")
}

// TestUnroutedPorts checks the message for a Service that has too many ports for its route.
func TestUnroutedPorts(t *testing.T) {
	c := newCachedCluster(t)
	c.addPod("shop", "192.0.2.1", "192.0.2.1")
	c.putService("shop", "app", "198.51.100.1", 1, 2, 3, 4, 5)
	c.putService("shop", "other", "198.51.100.2", 1, 2, 3, 4, 5)
	ports := map[string]string{"shop/app": "1 2 3 4 5", "shop/other": "1 2 3 4 5"}
	c.sync("no route", ports)
	c.declare("ServiceRoute", "shop", "r", "{service: app, rules: [{timeout: 1s}]}")
	c.sync("a route", ports, "the Service shop/app has more than 3 ports with the same target, so its ServiceRoute does not apply to the calls to 4")
}
