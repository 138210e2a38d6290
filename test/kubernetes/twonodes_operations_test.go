//go:build nodes

package kubernetes_test

import (
	"strings"
	"testing"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// upgrade installs the chart and the images of a release, upgrades the chart, and then replaces the sidecars.
// No call may fail. The load uses IPv4, because the sidecars of 624cc9fd cannot call a Service over IPv6.
func (c *twoNodes) upgrade(t *testing.T, release string) {
	kit := `"$KIT"/released/` + release
	for _, image := range []string{"ztmesh-server", "ztmesh-agent"} {
		onBothNodes(t, "ctr -n k8s.io images import --base-name test.local/"+image+" "+kit+"/"+image+"_released.oci.tar")
	}
	c.install(t, kit+"/chart", "released")
	const serverImages = "kubectl -n ztmesh get pods -o 'jsonpath={.items[*].spec.containers[0].image}'"
	expect(t, serverImages, `^(\S+:released ?){3}$`)

	service := dnsNameOf("dual") // clients prefer IPv4 to the cluster's unique local IPv6 addresses
	stop1 := startLoad(t, reach{client1, service, bothServers}, nil)
	stop2 := startLoad(t, reach{client2, service, bothServers}, nil)
	run(t, "helm upgrade ztmesh deploy/helm/ztmesh -n ztmesh --reset-then-reuse-values --set image.tag=test")
	expectHealthyCluster(t)
	expect(t, serverImages, `^(\S+:test ?){3}$`)
	compareCalls(t, reach{everyClient, headlessNameOf("server-2"), server2})
	grantAndRevoke(t)
	expectSidecars(t, "released", "client-1", "client-2", "server-1", "server-2", "stranger-1")

	// An old and a new client each call an old and a new server.
	stop2()
	replaceSidecars(t, "client-2", "server-1")
	stop2 = startLoad(t, reach{client2, service, bothServers}, nil)
	compareCalls(t,
		reach{everyClient, service, bothServers},
		reach{client2, clusterIPsOf("dual"), bothServers})
	expectSidecars(t, "released", "client-1", "server-2")

	stop1()
	replaceSidecars(t, "client-1", "server-2", "stranger-1")
	expectHealthyCluster(t)
	stop2()
}

// replaceSidecars restarts Deployments in the mesh, and checks that they get the current sidecar.
func replaceSidecars(t *testing.T, deployments ...string) {
	t.Helper()
	run(t, "kubectl -n "+withMesh+" rollout restart deployment "+strings.Join(deployments, " "))
	settle(t, withMesh)
	expectSidecars(t, "test", deployments...)
}

// expectSidecars checks that the sidecars of Deployments have an image tag, and that they have never restarted.
func expectSidecars(t *testing.T, tag string, deployments ...string) {
	t.Helper()
	for _, name := range deployments {
		image, restarts := "", int32(0)
		for _, pod := range listPods(t, withMesh, metav1.ListOptions{LabelSelector: "name=" + name}) {
			for _, container := range pod.Status.InitContainerStatuses {
				if container.Name == "ztmesh" {
					image, restarts = container.Image, container.RestartCount
				}
			}
		}
		if !strings.HasSuffix(image, ":"+tag) || restarts > 0 {
			t.Errorf("FAILED: the sidecar of %s has the image %q and %d restarts, want the tag %q and no restart", name, image, restarts, tag)
		}
	}
}

// grantAndRevoke checks that policy changes reach the sidecars, with calls to the server on node1.
func grantAndRevoke(t *testing.T) {
	t.Helper()
	to := headlessNameOf("server-1")
	calls := to(t, withMesh)
	run(t, piped("kubectl apply -f -", document("Grant", withMesh+"/stranger", "{from: {workloads: [stranger]}, to: {services: [server], ports: [http, tcp]}}")))
	if err := awaitAnswers(withMesh, "stranger-1", calls, server1); err != nil {
		t.Fatal("FAILED: after adding a Grant: ", err)
	}
	run(t, "kubectl -n "+withMesh+" delete ztgrants/stranger")
	eventually(t, inDeployment(withMesh, "stranger-1")+"/bin/app call '"+calls[0]+"' '"+calls[1]+" plaintext'", "^(403|503|failed).*\nfailed")
	expectStrangerDenied(t, to)
}

// drain evicts a ztmesh server, a client and an application server from node2, and then brings them back. No call may fail.
func (c *twoNodes) drain(t *testing.T) {
	c.needApplications(t)
	load := reach{client1, clusterIPsOf("dual"), bothServers}
	compareCalls(t, load)
	stop := startLoad(t, load, nil)

	run(t, "kubectl drain node2 --delete-emptydir-data --timeout 5m")
	expect(t, "kubectl get pods -A --field-selector spec.nodeName=node2", "^No resources")
	kubectlInBoth(t, "rollout status deployment/server-2 --timeout 5m")
	expect(t, nodesOfServer2, "^node1 node1$")
	compareCalls(t, load, reach{client1, clusterIPsOf("internal-local"), bothServers})

	run(t, "kubectl uncordon node2")
	eventually(t, "kubectl get node node2 -o jsonpath={.spec.taints}", "^$")
	kubectlInBoth(t, "rollout restart deployment/server-2")
	expectHealthyCluster(t)
	stop()
}

// powerFailure cuts the power of node2 while it runs the leader of the ztmesh servers, and reboots the node after
// Kubernetes has noticed.
func (c *twoNodes) powerFailure(t *testing.T) {
	c.needApplications(t)
	run(t, "ztctl members transfer ztd-0")
	load := reach{client1, clusterIPsOf("dual"), bothServers}
	compareCalls(t, load)
	// Each loop can lose the call that the node was handling. Envoy can also choose the dead pod for both attempts of a TCP
	// connection. That happens at most three times, because five consecutive failures eject the pod.
	stop := startLoad(t, load, map[string]int{"GET": 1, "TCP": 1 + 3})
	compareCalls(t, load) // also gives the load time to reach both pods

	// Without the mesh, a call to the dead pod leaves a conntrack entry that sends a later call from the same source port
	// there too. The comparison therefore waits until kube-proxy has removed the pod.
	const rulesForNode2 = `nft list ruleset | grep -cE 'dnat .*(10\.89\.1\.|fd00:89:1::)'`
	expect(t, rulesForNode2, "^[1-9]")
	run(t, node2+"off; kubectl wait node/node2 --for condition=Ready=Unknown --timeout 5m")
	eventually(t, rulesForNode2, "^0$")
	compareCalls(t, reach{client1, load.to, server1})
	stop()

	// The remaining servers admit new pods and change the policy.
	stop = startLoad(t, load, nil)
	run(t, "kubectl -n "+withMesh+" delete pod -l name=stranger-1; kubectl -n "+withMesh+" rollout status deployment/stranger-1 --timeout 5m")
	grantAndRevoke(t)

	run(t, node2+"on")
	expectHealthyCluster(t)
	compareCalls(t, load, reach{everyClient, podIPsOf("server-2"), server2}) // the pod has new addresses
	stop()
}
