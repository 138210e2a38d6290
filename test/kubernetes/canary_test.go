//go:build kubernetes

package kubernetes_test

import (
	"fmt"
	"testing"
)

// canary moves the calls to a Kubernetes Service to a subset and back, under load. The subset's Service selects one pod by a label.
func canary(t *testing.T) {
	pod, _ := podOf(t, "orders")
	const service = "{apiVersion: v1, kind: Service, metadata: {name: orders-canary}, spec: {selector: {track: canary}, ports: [{port: 80, targetPort: web}]}}"
	route := func(percent int) string {
		return document("ServiceRoute", "store/orders", fmt.Sprintf(
			"{service: orders, ports: [http], rules: [{to: [{service: orders, weight: %d}, {service: orders, subset: orders-canary, weight: %d}]}]}", 100-percent, percent))
	}
	calls, response := outcomes("deploy/web", "GET http://orders/orders/7"), `200 orders-.*`
	stop := underLoad(t)
	run(t, piped("kubectl -n store apply -f -", service))
	run(t, "kubectl -n store label pod "+pod+" track=canary")
	run(t, piped("kubectl apply -f -", route(0)))
	eventually(t, calls+" | grep -c "+pod, "^0$")
	run(t, piped("kubectl apply -f -", route(50)))
	eventually(t, calls, "^"+response+"\n"+response+"$")
	run(t, piped("kubectl apply -f -", route(100)))
	eventually(t, calls, "^200 "+pod+".*$")
	run(t, piped("kubectl delete -f -", route(100)))
	eventually(t, calls, "^"+response+"\n"+response+"$")
	stop()
	run(t, "kubectl -n store label pod "+pod+" track-")
	run(t, piped("kubectl -n store delete -f -", service))
}
