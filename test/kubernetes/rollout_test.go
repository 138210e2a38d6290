//go:build kubernetes

package kubernetes_test

import (
	"strings"
	"testing"
)

const cartRolledOut = "kubectl -n store rollout status deployment/cart --timeout 5m"

// declareCart returns a script that applies a Workload for the pods of cart, and a Grant for web.
func declareCart(account string, ports ...string) string {
	var names, serves []string
	for _, port := range ports {
		names, serves = append(names, "http-"+port), append(serves, "{name: http-"+port+", port: "+port+", protocol: http}")
	}
	return piped("kubectl apply -f -", document("Grant", "store/"+account, "{from: {workloads: [web]}, to: {services: ["+account+"], ports: ["+strings.Join(names, ", ")+"]}}")+
		document("Workload", "store/"+account, "{attest: {kubernetes: {cluster: main}}, serves: ["+strings.Join(serves, ", ")+"]}"))
}

// startCart starts the Deployment that the other steps of the group change.
func startCart(t *testing.T) {
	run(t, declareCart("cart", "8080")+"kubectl -n store apply -f "+testdata+"/cart.yaml; "+cartRolledOut)
	eventually(t, call("deploy/web", "GET http://cart/"), "^200 cart-")
}

// expectStall makes a change that must stall the rollout of cart with the given event. The fix must complete the rollout.
func expectStall(t *testing.T, change, event, fix string) {
	old, _ := podOf(t, "cart")
	run(t, change)
	eventually(t, "kubectl -n store get events --field-selector source=ztmesh", event)
	eventually(t, "kubectl -n store logs -l app=cart -c ztmesh", "stays unready.*port 80 of the Service cart")
	eventually(t, "kubectl -n store get pods -l app=cart", `1/2 +Running`)
	expect(t, "kubectl -n store rollout status deployment/cart --timeout 5s", "timed out") // covers two readiness probes
	expect(t, "ztctl status", "new pods in namespace store stay unready")
	expect(t, call("deploy/web", "GET http://cart/"), "^200 "+old)
	run(t, fix+"\n"+cartRolledOut)
	settle(t, "store")
}

// newAccount gives cart a service account that no Workload selects.
func newAccount(t *testing.T) {
	preview := func(strategy, pod string) string {
		return `kubectl -n store patch deployment cart --dry-run=server -p '{"spec": {` + strategy + `"template": {"spec": {` + pod + `}}}}' 2>&1`
	}
	const recreate, account = `"strategy": {"type": "Recreate", "rollingUpdate": null}, `, `"serviceAccountName": "basket"`
	expect(t, preview(recreate, account), "^Warning: .*port 8080, because no Workload selects the service account store/basket.*Recreate")
	expect(t, preview(recreate, `"terminationGracePeriodSeconds": 77`), "^deployment.apps/cart patched")
	expect(t, preview("", account), "^deployment.apps/cart patched")

	expectStall(t, "kubectl -n store set serviceaccount deployment/cart basket",
		"NoWorkload.*stays unready.*store/basket.*port: 8080, protocol: http", declareCart("basket", "8080"))
	eventually(t, call("deploy/web", "GET http://cart/"), "^200 cart-")
}

// newPort changes the port behind the named targetPort of cart.
func newPort(t *testing.T) {
	const entry = "{name: http-8081, port: 8081, protocol: http}"
	const change = `kubectl -n store patch deployment cart --type json \
		-p '[{"op": "replace", "path": "/spec/template/spec/containers/0/ports/0/containerPort", "value": 8081}]'`
	expectStall(t, change, "UndeclaredPort.*Workload store/basket: ."+entry, declareCart("basket", "8080", "8081"))
	eventually(t, call("deploy/web", "GET http://cart/"), "^200 cart-.* on its own address")
}

// notHeld checks the pods that the rollout check must leave alone.
func notHeld(t *testing.T) {
	run(t, `ztctl block store/basket --reason test; kubectl -n store delete ztgrants/basket
		kubectl -n store rollout restart deployment/cart; `+cartRolledOut+"; ztctl unblock store/basket")
	settle(t, "store")

	// Helm charts often give their Jobs the labels of a Service.
	run(t, piped("kubectl -n store apply -f -", `{apiVersion: batch/v1, kind: Job, metadata: {name: migrate}, spec: {template: {metadata: {labels: {app: cart}},
  spec: {restartPolicy: Never, containers: [{name: app, image: "test.local/app:1", args: [sleep, "1"], ports: [{name: web, containerPort: 8080}]}]}}}}`)+
		"kubectl -n store wait job/migrate --for condition=Complete --timeout 5m; kubectl -n store delete job/migrate --cascade=foreground")

	// A running pod loses its port while another pod serves it, and then its sidecar restarts.
	pod, _ := podOf(t, "cart")
	run(t, `kubectl -n store run cart-plain --image test.local/app:1 -l app=cart,ztmesh.dev/inject=false --override-type strategic \
		--overrides '{"spec": {"containers": [{"name": "cart-plain", "ports": [{"name": "web", "containerPort": 8080}]}]}}'
		kubectl -n store wait pod/cart-plain --for condition=Ready --timeout 5m; `+declareCart("basket", "8080")+
		"kubectl -n store wait ztmesh --all --for condition=Enforced --timeout 5m; kill -KILL "+pidOf(t, "store", pod, "ztmesh"))
	eventually(t, "kubectl -n store get pod "+pod, `2/2 +Running +1 `)

	// The annotation releases a pod that is already held.
	run(t, "kubectl -n store scale deployment/cart --replicas 2")
	eventually(t, "ztctl status", "new pods in namespace store stay unready")
	run(t, "kubectl -n store annotate pods -l app=cart ztmesh.dev/rollout-check=false; "+cartRolledOut+"; kubectl -n store delete pod/cart-plain")
}

func removeCart(t *testing.T) {
	run(t, "kubectl -n store delete -f "+testdata+"/cart.yaml; kubectl -n store delete ztgrants,ztworkloads cart basket")
	eventually(t, "ztctl status", "connected, 5 pods")
	settle(t, "store")
}
