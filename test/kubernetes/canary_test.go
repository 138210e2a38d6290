//go:build kubernetes

package kubernetes_test

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
)

const (
	canaryObjects      = " -n store -f " + testdata + "/canary.yaml"
	stableAnswer       = `200 orders-[^c]\S* as orders|200 orders-c[^a]\S* as orders` // generated names have no vowels
	canaryAnswer       = `200 orders-canary-\S+ as orders`
	bothCanariesAnswer = "^200 orders-canary-.*\n200 orders-canary-.*$"
)

// onlyOutcomes returns a pattern for lines that all match outcome, after an optional count.
func onlyOutcomes(outcome string) string { return `^((\d+ )?(` + outcome + `)(\n|$))+$` }

// canary follows the guide to canary releases under load. The canary's pods start at the weight 0, and then take over all calls.
func canary(t *testing.T) {
	const controllers = " $(cat /run/kube/controllers.pid)"
	route := func(percent int) string {
		return document("ServiceRoute", "store/orders", fmt.Sprintf(
			"{service: orders, ports: [http], rules: [{to: [{service: orders, weight: %d}, {service: orders, subset: orders-canary, weight: %d}]}]}", 100-percent, percent))
	}
	setWeight := func(percent int) {
		run(t, piped("kubectl apply -f -", route(percent))+"kubectl -n store wait serviceroutes.ztmesh.dev/orders --for condition=Enforced --timeout 5m")
	}
	calls, direct := outcomes("deploy/web", "GET http://orders/orders/7"), outcomes("deploy/web", "GET http://orders-canary/orders/7")

	stop := underLoad(t)
	setWeight(0)
	finish := start(t, inPod("deploy/web")+"load 20ms 'GET http://orders/orders/7'")
	run(t, "kubectl apply"+canaryObjects+"; kubectl -n store rollout status deployment/orders-canary --timeout 5m")
	eventually(t, direct, bothCanariesAnswer)

	// A pod stays in its subset while it is not ready.
	pod, _ := podOf(t, "orders,track=canary")
	inCanary := testdata + "/enter.sh " + pod + " /bin/"
	run(t, inCanary+"touch /dev/shm/unready")
	eventually(t, direct+" | grep -c "+pod, "^0$")
	expect(t, "ztctl status | grep -F "+pod, `\sorders-canary(\s|$)`)
	run(t, inCanary+"rm /dev/shm/unready")
	eventually(t, direct, bothCanariesAnswer)

	// It also stays there while only the EndpointSlices of the stable Service list it.
	run(t, "kill -STOP"+controllers+"; kubectl -n store delete endpointslices -l kubernetes.io/service-name=orders-canary")
	eventually(t, direct, "^503 ")
	expect(t, calls, onlyOutcomes(stableAnswer))
	run(t, "kill -CONT"+controllers)
	eventually(t, direct, bothCanariesAnswer)
	if got := finish(); !regexp.MustCompile(onlyOutcomes(stableAnswer)).MatchString(got) {
		t.Errorf("FAILED: at the weight 0, want only responses of the stable pods, got:\n%s", got)
	}

	setWeight(50)
	eventually(t, calls, "(?s)"+canaryAnswer+".*("+stableAnswer+")|("+stableAnswer+").*"+canaryAnswer)
	setWeight(100)
	expect(t, calls, onlyOutcomes(canaryAnswer))
	expect(t, outcomes("deploy/web", "GET http://10.88.0.2:30080/orders/7"), onlyOutcomes(strings.Replace(canaryAnswer, "as orders", `as \S+`, 1)))
	_, web := podOf(t, "web")
	why := "ztctl why -n store " + web + " 'GET http://orders/orders/7'"
	eventually(t, why+" && echo passes", "(?s)100% of these requests to the subset orders-canary.*passes$")
	setWeight(0)
	expect(t, calls, onlyOutcomes(stableAnswer))

	run(t, "kubectl delete --cascade=foreground"+canaryObjects)
	run(t, piped("kubectl delete -f -", route(0)))
	eventually(t, why+" | grep -c ServiceRoute", "^0$") // the next step's change must get a revision of its own
	eventually(t, "ztctl status", "connected, 5 pods")
	stop()
}
