//go:build kubernetes

package kubernetes_test

import (
	"regexp"
	"strings"
	"testing"
	"time"
)

// TestChart installs the Helm chart as described in the manual, and then tests the installation through its
// whole lifecycle.
//
// The groups share one cluster. Each group sets up its own prerequisites, so -run and -skip can select any of them,
// as in -run TestChart/egress. The order matters in two places: "tutorial" needs a cluster without the chart, and
// "upgrade" needs an installation that has not been upgraded.
func TestChart(t *testing.T) {
	if !onNode(t) {
		return
	}
	t.Setenv("ZTCTL_CONFIG", "/run/ada.yaml")
	provision(t)
	var c cluster
	runSteps(t,
		group("tutorial", startSample,
			step{"plain restart", plainRestart},
			step{"page", c.page},
			step{"guide", guide}, // continues where the page ends
		),
		group("calls", c.needStore,
			step{"names", calls},
			step{"addresses", addresses},
			step{"services", services},
			step{"canary", canary},
			step{"closed", closed},
			step{"outside callers", outsideCallers},
			step{"migration", migration},
			step{"impostor", impostor},
		),
		group("injection", c.needStore,
			step{"webhook", injection},
			step{"readiness", readiness},
			step{"job", job},
			step{"unusual pod", unusualPod},
		),
		group("rollouts", c.needStore,
			step{"start", startCart},
			step{"new service account", newAccount},
			step{"new port", newPort},
			step{"pods that are not held", notHeld},
			step{"remove", removeCart},
		),
		group("adoption", c.needStore,
			step{"late Workload", lateWorkload},
			step{"helm wait", helmWait},
		),
		group("egress", c.needStore, step{"external services", egress}),
		group("restarts", c.needStore,
			step{"crashed agent", crashedAgent},
			step{"restarted sidecar", restartedSidecar},
			step{"new root and new network", newRootAndNetwork},
		),
		group("cost", c.needStore, step{"idle sidecar", cost}),
		group("failover", c.needStore, step{"roll without leader", rollWithoutLeader}),
		group("upgrade", c.needStore,
			step{"roll and upgrade", c.rollAndUpgrade},
			step{"traffic token", trafficToken},
			step{"restricted", restricted},
		),
		group("gateway", c.needUpgrade,
			step{"public route", publicGateway},
			step{"Gateway API", gatewayAPI},
		),
		group("vm", c.needUpgrade, step{"both directions", vm}),
		group("outages", c.needStore,
			step{"no servers", noServers},
			step{"lost volume", lostVolume},
			step{"no API server", noAPIServer},
		),
		group("revocation", c.needStore,
			step{"blocked pod", blockedPod},
			step{"removed grant", removedGrant}, // deletes a Grant that the other groups need
		),
	)
}

// group returns a step that calls setUp and then runs steps. A step may depend on the earlier steps of its own group.
func group(name string, setUp func(*testing.T), steps ...step) step {
	return step{name, func(t *testing.T) {
		if setUp(t); !t.Failed() {
			runSteps(t, steps...)
		}
	}}
}

// cluster records the prerequisites that the earlier groups of TestChart have set up.
type cluster struct{ installed, hasStore, upgraded bool }

// install installs the chart with the tutorial's command.
func (c *cluster) install(t *testing.T) {
	followTutorial(t, readTutorial(t).install)
	c.installed = true
}

// addAdmin creates the credential that the test's ztctl commands use.
func addAdmin(t *testing.T) {
	run(t, `umask 077 && kubectl -n ztmesh exec ztd-0 -- ztctl admin add ada --role admin \
		--server $(kubectl -n ztmesh get service ztd -o jsonpath={.spec.clusterIP}):7400 --out - >$ZTCTL_CONFIG`)
}

// needStore ensures that the chart is installed and that the applications in testdata/store.yaml are running.
func (c *cluster) needStore(t *testing.T) {
	if !c.installed {
		c.install(t)
		addAdmin(t)
	}
	if !c.hasStore {
		applications(t)
		c.hasStore = true
	}
}

// needUpgrade is like needStore, but also ensures that the chart has the features that startUpgrade enables.
func (c *cluster) needUpgrade(t *testing.T) {
	c.needStore(t)
	if !c.upgraded {
		c.startUpgrade(t)
		run(t, serversReady)
		allVote(t)
	}
}

// startUpgrade changes the images, their pull secret, and the webhook's port. It also enables the traffic metrics, the
// servers' node ports, the Gateway API, and the CNI plugin. It returns while the servers are still restarting.
func (c *cluster) startUpgrade(t *testing.T) {
	allVote(t)
	foreignNetwork(t)
	run(t, installGatewayCRDs)
	run(t, "for name in server agent; do ctr -n k8s.io images tag test.local/ztmesh-$name:{test,next}; done\n"+
		upgradeChart("--set image.tag=next,webhook.port=9443,trafficMetrics.enabled=true,servers.expose=NodePort,"+
			"image.pullSecrets[0].name=registry,cni.enabled=true,cni.binDir=/var/lib/cni/bin,cni.confDir=/run/kube/cni,"+enableGatewayAPI))
	eventually(t, "cat /run/kube/cni/*", "ztmesh-cni")
	c.upgraded = true
}

const serversReady = "kubectl -n ztmesh rollout status statefulset/ztd --timeout 5m"

// allVote waits until all three servers are reachable voters.
func allVote(t *testing.T) {
	t.Helper()
	eventually(t, `ztctl members list -o json | grep -cE '"id":|"(voter|reachable)": +true'`, "^9$")
}

// rollWithoutLeader replaces the pods of orders under load while the servers elect a new leader.
func rollWithoutLeader(t *testing.T) {
	allVote(t)
	stop := underLoad(t)
	run(t, `kubectl -n store rollout restart deployment/orders
		kill -KILL `+pidOf(t, "ztmesh", "ztd-0", "ztd")+` # ztd-0 is the leader
		kubectl -n store rollout status deployment/orders --timeout 5m`)
	allVote(t)
	settle(t, "store")
	stop()
}

// rollAndUpgrade replaces the pods of orders under load while the chart is upgraded.
func (c *cluster) rollAndUpgrade(t *testing.T) {
	stop := underLoad(t)
	c.startUpgrade(t)
	run(t, `kubectl -n store rollout restart deployment/orders
		kubectl -n store rollout status deployment/orders --timeout 5m; `+serversReady)
	stop()
	expect(t, newPod("", "")+"{.spec.initContainers[*].image}", "^test.local/ztmesh-agent:next$")
	expect(t, newPod("", `, "imagePullSecrets": [{"name": "own"}]`)+"{.spec.imagePullSecrets[*].name}", "^own registry$")
	eventually(t, "ztctl status", "connected, 5 pods")
	run(t, "kubectl -n ztmesh rollout status daemonset/ztmesh-cni --timeout 5m")
	expect(t, "ztctl status | grep -cE 'cannot call the webhook|replaces ClusterIPs'", "^0$")
}

// newRootAndNetwork checks that a pod can enroll again after the root certificate in its arguments has been
// rotated out. The pod enrolls once after it is deregistered, and again after it loses its sandbox, as
// happens when a node restarts.
func newRootAndNetwork(t *testing.T) {
	allVote(t)
	const db = "ztctl status | grep store/db-0"
	run(t, "instance=$("+db+" | awk '{print $2}'); ztctl admin remove admin; ztctl ca rotate --timeout 5m; ztctl deregister $instance")
	eventually(t, db, " current ")
	_, before := podOf(t, "db")
	run(t, `ctr -n k8s.io tasks kill -s KILL $(ctr -n k8s.io containers list -q 'labels."io.kubernetes.pod.name"==db-0,labels."io.cri-containerd.kind"==sandbox')`)
	eventually(t, db+" | grep -vwF "+before, " current ")
	eventually(t, call("deploy/web", "TCP db-0.db:5432"), "^hello db-0")
	expect(t, "ztctl status", "connected, 5 pods")
}

// restricted runs a pod under the restricted Pod Security Standard, so the CNI plugin must install its
// interception rules.
func restricted(t *testing.T) {
	run(t, "kubectl label namespace store pod-security.kubernetes.io/enforce=restricted")
	job(t)
	run(t, "kubectl label namespace store pod-security.kubernetes.io/enforce-")

	// If the CNI plugin skips a pod, the pod's application must not start.
	run(t, strings.Replace(newPod("", ""), "jsonpath=", "json", 1)+` | sed 's|"ztmesh.dev/sidecar": "true"|"ztmesh.dev/inject": "false"|' | kubectl create -f -`)
	eventually(t, "kubectl -n store logs trial -c ztmesh", "are not redirected through Envoy")
	expect(t, "kubectl -n store get pod trial -o jsonpath={.status.phase}", "^Pending$")
	run(t, "kubectl -n store delete pod trial --wait=false")
}

func vm(t *testing.T) {
	run(t, ". "+testdata+"/vm.sh")
	const curl = "ip netns exec vm curl -sS -m 30 -x 127.0.0.1:15001 http://orders.store.mesh"
	eventually(t, curl+"/orders/7", "^orders-.* as orders.store.mesh$")
	expect(t, curl+"/admin", "denied")
	eventually(t, call("deploy/web", "GET http://billing/7", "POST http://billing/7"), "^200 paid\n403 ")
}

func noServers(t *testing.T) {
	const readySince = `kubectl -n store get pods -l app -o 'jsonpath={.items[*].status.conditions[?(@.type=="Ready")]}'`
	stop, before := underLoad(t), run(t, readySince)
	run(t, `kubectl -n ztmesh scale statefulset/ztd --replicas 0
		kubectl -n ztmesh wait pods -l app.kubernetes.io/name=ztd --for delete --timeout 5m
		kubectl run unlabelled --image test.local/app:1; kubectl wait pod/unlabelled --for condition=Ready --timeout 5m
		kubectl apply -f `+testdata+"/job.yaml")
	eventually(t, "kubectl -n store get events --field-selector involvedObject.kind=Job", "failed calling webhook")
	expect(t, "kubectl -n store get pods -l job-name", "No resources")
	run(t, "kubectl -n ztmesh scale statefulset/ztd --replicas 3; "+serversReady)
	job(t)
	stop()
	expect(t, readySince, "^"+regexp.QuoteMeta(before)+"$")
}

// lostVolume deletes the first server's volume. The server must rejoin the existing mesh instead of creating
// a new one.
func lostVolume(t *testing.T) {
	run(t, "kubectl -n ztmesh delete pvc/data-ztd-0 pod/ztd-0")
	eventually(t, "kubectl -n ztmesh logs ztd-0 -c prepare", "waiting for a join token")
	run(t, serversReady)
	allVote(t)
	expect(t, "kubectl -n ztmesh get secret ztd-join -o jsonpath={.data}", `^\{"_trust-domain":"[^"]+"\}$`)
}

func noAPIServer(t *testing.T) {
	stop, minute := underLoad(t), time.After(time.Minute)
	replicate := call("db-0", "TCP primary:5432")
	run(t, "cp /proc/$(cat /run/kube/apiserver.pid)/cmdline /run/apiserver; kill -KILL $(cat /run/kube/apiserver.pid)")
	eventually(t, "ztctl status", "Kubernetes main: not connected, 5 pods\n.*running pods are unaffected")
	expect(t, replicate, "^hello db-1$")
	run(t, "ztctl block store/db --reason test")
	expect(t, replicate, "^failed")
	<-minute
	run(t, `xargs -0 -a /run/apiserver env >>"$NODE_DIR/out/apiserver.log" 2>&1 &`)
	eventually(t, "ztctl status", "Kubernetes main: connected, 5 pods")
	stop()
	run(t, "ztctl unblock store/db")
	eventually(t, replicate, "^hello db-1$")
}
