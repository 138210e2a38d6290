//go:build kubernetes

package kubernetes_test

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
)

const (
	installGatewayCRDs = "kubectl apply --server-side -f .bin/kubernetes/gateway-api.yaml; kubectl wait crd --all --for condition=Established --timeout 5m"
	enableGatewayAPI   = "gatewayAPI.enabled=true,gatewayAPI.replicas=1,gatewayAPI.drainSeconds=1,gatewayAPI.service.type=ClusterIP"
)

// gatewayObject returns an object of the Gateway API in the namespace "store".
func gatewayObject(kind, name, spec string) string {
	return strings.Replace(document(kind, "store/"+name, spec), "ztmesh.dev/v1alpha1", "gateway.networking.k8s.io/v1", 1)
}

// canaryRoutes returns two HTTPRoutes that send a percentage of the requests to the canary. The parent of "public" is a
// Gateway, and the parent of "internal" is a Service.
func canaryRoutes(pathType string, percent int) string {
	rules := fmt.Sprintf("rules: [{matches: [{path: {type: %s, value: /}}], backendRefs: [{name: orders-stable, port: 80, weight: %d}, {name: orders-canary, port: 80, weight: %d}]}]",
		pathType, 100-percent, percent)
	return gatewayObject("HTTPRoute", "public", "{parentRefs: [{name: front}], "+rules+"}") +
		gatewayObject("HTTPRoute", "internal", `{parentRefs: [{group: "", kind: Service, name: orders, port: 80}], `+rules+"}")
}

// routeCondition returns a script that prints the status, the reason and the message of an HTTPRoute's condition.
func routeCondition(route, condition string) string {
	return "kubectl -n store get httproute " + route +
		` -o 'jsonpath={range .status.parents[0].conditions[?(@.type=="` + condition + `")]}{.status} {.reason} {.message}{end}'`
}

// gatewayAPI publishes orders through a Gateway, and releases a canary with HTTPRoutes under load. startUpgrade has enabled
// the Gateway API, which saves another restart of the servers.
func gatewayAPI(t *testing.T) {
	const (
		apply   = "kubectl apply -f -"
		gateway = " gateways.gateway.networking.k8s.io/front"
	)
	grant := document("Grant", "store/front", "{from: {gateways: [front], anonymous: true}, to: {services: [orders], ports: [http]}}")
	expect(t, "kubectl auth can-i create deployments -n store --as system:serviceaccount:ztmesh:$(kubectl -n ztmesh get pod ztd-0 -o jsonpath={.spec.serviceAccountName})", "^no$")

	settle(t, "store")
	run(t, "kubectl -n store label pods -l app=orders track=stable; kubectl apply"+canaryObjects+"\n"+
		piped(apply, "---\n{apiVersion: v1, kind: Service, metadata: {namespace: store, name: orders-stable}, spec: {selector: {track: stable}, ports: [{port: 80, targetPort: web}]}}\n"+
			gatewayObject("Gateway", "front", "{gatewayClassName: ztmesh, listeners: [{name: http, port: 80, protocol: HTTP}]}")+canaryRoutes("PathPrefix", 0))+
		"kubectl -n store wait --for condition=Programmed --timeout 5m"+gateway+`
		kubectl -n store rollout status deployment/orders-canary deployment/front-ztmesh --timeout 5m`)
	public := "GET http://" + run(t, "kubectl -n store get -o 'jsonpath={.status.addresses[0].value}'"+gateway) + "/orders/7 orders"
	requests := map[string]string{"plain": public, "deploy/web": "GET http://orders/orders/7"} // the pod "plain" has no sidecar

	eventually(t, routeCondition("public", "ztmesh.dev/Granted"), `^False \w+ .*orders`)
	eventually(t, call("plain", public), "^403 ")
	run(t, piped(apply, grant))
	eventually(t, routeCondition("public", "ztmesh.dev/Granted"), "^True ")
	eventually(t, outcomes("deploy/web", "GET http://orders-canary/orders/7"), bothCanariesAnswer)
	for pod, request := range requests {
		eventually(t, outcomes(pod, request), onlyOutcomes(stableAnswer))
	}

	stop, finish := underLoad(t), start(t, inPod("plain")+"load 50ms '"+public+"'")
	for _, stage := range []struct {
		percent int
		of200   string
	}{{25, `^[3-6]\d$`}, {100, "^200$"}} {
		run(t, piped(apply, canaryRoutes("PathPrefix", stage.percent)))
		for pod, request := range requests {
			eventually(t, call(pod, slices.Repeat([]string{request}, 200)...)+" | grep -c '^200 orders-canary-'", stage.of200)
		}
	}

	// An unsupported change leaves the last accepted rules active, and does not delay a revocation.
	run(t, piped(apply, canaryRoutes("RegularExpression", 0)))
	for _, route := range []string{"public", "internal"} {
		eventually(t, routeCondition(route, "PartiallyInvalid"), "^True UnsupportedValue Fall Back: ")
		expect(t, routeCondition(route, "Accepted"), "^True ")
	}
	expect(t, outcomes("plain", public), onlyOutcomes(canaryAnswer))
	if got := finish(); !regexp.MustCompile(onlyOutcomes(stableAnswer + "|" + canaryAnswer)).MatchString(got) {
		t.Errorf("FAILED: want only successful requests through the Gateway, got:\n%s", got)
	}
	run(t, piped("kubectl delete -f -", grant))
	eventually(t, outcomes("plain", public), onlyOutcomes("403 .*"))
	expect(t, outcomes("deploy/web", requests["deploy/web"]), onlyOutcomes(canaryAnswer))
	stop()

	run(t, "kubectl -n store delete httproute/public httproute/internal service/orders-stable"+gateway+"; kubectl delete"+canaryObjects+`
		kubectl -n store label pods -l track=stable track-
		kubectl -n store wait deployment/front-ztmesh --for delete --timeout 5m`)
	eventually(t, "ztctl status", "connected, 5 pods")
	eventually(t, outcomes("deploy/web", requests["deploy/web"]), onlyOutcomes(stableAnswer))
}
