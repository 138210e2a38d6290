//go:build nodes

package kubernetes_test

import "testing"

// TestGatewayControllerLosesNode cuts the power of a node that runs both replicas of the gateway controller. With the defaults of
// Kubernetes, their replacement would take longer than the test waits. The test accepts the Gateway in place of the servers.
func TestGatewayControllerLosesNode(t *testing.T) {
	if !onNode(t, "--two-nodes") {
		return
	}
	const nodesOfReplicas = "kubectl -n ztmesh get pods -l app.kubernetes.io/name=ztd-gateway-controller -o 'jsonpath={.items[*].spec.nodeName}'"
	run(t, installGatewayCRDs+`
		kubectl create namespace edge; kubectl wait node/node2 --for condition=Ready --timeout 5m; kubectl cordon node1
		helm install ztmesh deploy/helm/ztmesh -n ztmesh --create-namespace \
			--set image.registry=test.local,image.tag=test,servers.replicas=0,webhook.url=https://127.0.0.1:7443,gatewayAPI.enabled=true
		kubectl -n ztmesh wait deployment/ztd-gateway-controller --for 'jsonpath={.status.readyReplicas}=2' --timeout 5m; kubectl uncordon node1`)
	expect(t, nodesOfReplicas, "^node2 node2$")

	run(t, node2+"off")
	putGateway(t, "edge", "web", "True", "listeners: ["+plainListener+"]")
	eventually(t, objectsOfGateway("web"), "^5$")

	// The pods of the lost node never finish terminating, which must not hold up an upgrade.
	run(t, upgradeChart("--set gatewayAPI.replicas=3"))
	eventually(t, "kubectl -n edge get deployment web-ztmesh -o jsonpath={.spec.replicas}", "^3$")
}
