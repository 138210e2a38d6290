//go:build nodes

package kubernetes_test

import (
	"fmt"
	"strings"
	"testing"
)

// TestNodes tests the chart on a dual-stack cluster with two nodes. It also needs the build tag "kubernetes", for the
// helpers. Run it with `make test-nodes`.
//
// The subtests share one cluster, and each can run alone, as in -run TestNodes/services/node_ports. The subtest
// "upgrade" comes first, because it needs a cluster without the chart.
//
// Unlike a production cluster, this one has no load balancer, and its nodes share a kernel, so a power failure loses no
// unsynced writes. kube-proxy runs only in nftables mode.
func TestNodes(t *testing.T) {
	if !onTwoNodes(t) {
		return
	}
	var c twoNodes
	runSteps(t,
		step{"upgrade", func(t *testing.T) { c.upgrade(t, latestRelease) }},
		step{"drain", c.drain},
		step{"power failure", c.powerFailure},
		step{"services", c.services},
	)
}

// TestOlderChartUpgrade repeats the subtest "upgrade" of TestNodes for the release before the latest one, on a new cluster.
func TestOlderChartUpgrade(t *testing.T) {
	if onTwoNodes(t) {
		new(twoNodes).upgrade(t, olderRelease)
	}
}

// onTwoNodes is like onNode for a cluster with two nodes.
func onTwoNodes(t *testing.T) bool {
	if !onNode(t, "--two-nodes") {
		return false
	}
	t.Setenv("ZTCTL_CONFIG", "/run/ada.yaml")
	t.Cleanup(func() {
		if t.Failed() {
			out, _ := try("ztctl status; ztctl denied")
			t.Log(out)
		}
	})
	return true
}

// UPGRADE_FROM in the Makefile lists these commits, whose charts and images it builds.
const latestRelease, olderRelease = "c678d4a8", "624cc9fd"

const (
	node2     = "tools/kubernetes/node2.sh "
	nodesData = testdata + "/nodes/"

	// These namespaces have the same applications.
	withoutMesh = "plain"
	withMesh    = "meshed"
)

var bothNamespaces = []string{withoutMesh, withMesh}

// twoNodes records whether an earlier subtest of TestNodes has installed the chart and the applications.
type twoNodes struct{ installed bool }

// needApplications ensures that the current chart is installed and that the applications are running.
func (c *twoNodes) needApplications(t *testing.T) {
	if !c.installed {
		c.install(t, "deploy/helm/ztmesh", "test")
	}
}

// install installs a chart, with ztd-0 on node2 and the majority of the servers on node1. It then starts the applications.
func (c *twoNodes) install(t *testing.T, chart, tag string) {
	volumes := ""
	for i, node := range []string{"node2", "node1", "node1"} {
		volumes += fmt.Sprintf(`---
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-%d}
spec:
  capacity: {storage: 10Gi}
  accessModes: [ReadWriteOnce]
  claimRef: {namespace: ztmesh, name: data-ztd-%[1]d}
  local: {path: /var/lib/volumes/%[1]d}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [%s]}]}]}}
`, i, node)
	}
	onBothNodes(t, "mkdir -p /var/lib/volumes/{0..2}")
	run(t, piped("kubectl apply -f -", volumes)+"helm install ztmesh "+chart+" -n ztmesh --create-namespace --wait "+
		"--set trustDomain=shop.example,image.registry=test.local,image.tag="+tag+",owns={"+withMesh+"}")
	addAdmin(t)
	run(t, fmt.Sprintf(`kubectl create namespace %s; kubectl create namespace %s
		kubectl label namespace %[2]s ztmesh.dev/inject=true
		kubectl -n %[2]s apply -f %[3]spolicy.yaml`, withoutMesh, withMesh, nodesData))
	kubectlInBoth(t, "apply -f "+nodesData+"applications.yaml")
	expectHealthyCluster(t)
	c.installed = true
}

// expectHealthyCluster waits until all servers vote, all proxies have the current policy, and calls pass between the nodes.
func expectHealthyCluster(t *testing.T) {
	t.Helper()
	run(t, serversReady)
	allVote(t)
	settleBoth(t)
	eventually(t, "ztctl status | awk '/main.meshed/ {print $4}' | xargs", "^current( current){4}$")
	expect(t, nodesOfServer2, "^node2 node2$")
	compareCalls(t, reach{everyClient, clusterIPsOf("ipv4"), bothServers})
}

const nodesOfServer2 = "kubectl get pods -A -l name=server-2 -o 'jsonpath={.items[*].spec.nodeName}'"

func onBothNodes(t *testing.T, command string) {
	t.Helper()
	run(t, command+"\n"+node2+"run "+command)
}

func kubectlInBoth(t *testing.T, arguments string) {
	t.Helper()
	for _, namespace := range bothNamespaces {
		run(t, "kubectl -n "+namespace+" "+arguments)
	}
}

func settleBoth(t *testing.T) {
	t.Helper()
	for _, namespace := range bothNamespaces {
		settle(t, namespace)
	}
}

// inDeployment returns the beginning of a command that runs in the pod of a Deployment in testdata/nodes.
func inDeployment(namespace, name string) string {
	enter := testdata + "/enter.sh deploy/" + name + " "
	if strings.HasSuffix(name, "-2") {
		enter = node2 + "run " + enter
	}
	return "POD_NAMESPACE=" + namespace + " " + enter
}

// execInBoth runs a command in a Deployment's pod in both namespaces.
func execInBoth(t *testing.T, deployment, command string) {
	t.Helper()
	for _, namespace := range bothNamespaces {
		run(t, inDeployment(namespace, deployment)+command)
	}
}
