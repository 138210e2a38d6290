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
func TestChart(t *testing.T) {
	if !onNode(t) {
		return
	}
	t.Setenv("ZTCTL_CONFIG", "/run/ada.yaml")
	runSteps(t,
		step{"sample", startSample},
		step{"plain restart", plainRestart},
		step{"page", page},
		step{"guide", guide},
		step{"applications", applications},
		step{"calls", calls},
		step{"addresses", addresses},
		step{"services", services},
		step{"closed", closed},
		step{"outside callers", outsideCallers},
		step{"migration", migration},
		step{"impostor", impostor},
		step{"injection", injection},
		step{"late Workload", lateWorkload},
		step{"helm wait", helmWait},
		step{"readiness", readiness},
		step{"job", job},
		step{"egress", egress},
		step{"restarted sidecar", restartedSidecar},
		step{"new root and new network", newRootAndNetwork},
		step{"cost", cost},
		step{"roll and upgrade", rollAndUpgrade},
		step{"traffic token", trafficToken},
		step{"restricted", restricted},
		step{"public gateway", publicGateway},
		step{"vm", vm},
		step{"no servers", noServers},
		step{"lost volume", lostVolume},
		step{"no API server", noAPIServer},
		step{"removed grant", removedGrant},
	)
}

const serversReady = "kubectl -n ztmesh rollout status statefulset/ztd --timeout 5m"

// allVote waits until all three servers are reachable voters.
func allVote(t *testing.T) {
	t.Helper()
	eventually(t, `ztctl members list -o json | grep -cE '"id":|"(voter|reachable)": +true'`, "^9$")
}

func rollAndUpgrade(t *testing.T) {
	allVote(t)
	stop := underLoad(t)
	run(t, `kubectl -n store rollout restart deployment/orders
		kill -KILL `+pidOf(t, "ztmesh", "ztd-0", "ztd")+` # ztd-0 is the leader
		kubectl -n store rollout status deployment/orders --timeout 5m`)
	allVote(t)
	foreignNetwork(t)
	run(t, `for name in server agent; do ctr -n k8s.io images tag test.local/ztmesh-$name:{test,next}; done
		helm upgrade ztmesh deploy/helm/ztmesh -n ztmesh --reuse-values \
			--set image.tag=next,webhook.port=9443,trafficMetrics.enabled=true,servers.expose=NodePort,cni.enabled=true,cni.binDir=/var/lib/cni/bin,cni.confDir=/run/kube/cni`)
	eventually(t, "cat /run/kube/cni/*", "ztmesh-cni")
	run(t, `kubectl -n store rollout restart deployment/orders
		kubectl -n store rollout status deployment/orders --timeout 5m; `+serversReady)
	stop()
	expect(t, newPod("", "")+"{.spec.initContainers[*].image}", "^test.local/ztmesh-agent:next$")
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
	replicate := "nsenter -a -t " + pidOf(t, "store", "db-0", "app") + " /bin/app call 'TCP primary:5432'"
	run(t, "cp /proc/$(cat /run/kube/apiserver.pid)/cmdline /run/apiserver; kill -KILL $(cat /run/kube/apiserver.pid)")
	eventually(t, "ztctl status", "Kubernetes main: not connected, 5 pods\n.*running pods are unaffected")
	expect(t, replicate, "^hello db-1$")
	run(t, "ztctl block store/db --reason test")
	expect(t, replicate, "^failed")
	<-minute
	run(t, `xargs -0 -a /run/apiserver env >>"$NODE_DIR/out/apiserver.log" 2>&1 &`)
	eventually(t, "ztctl status", "Kubernetes main: connected, 5 pods")
	stop()
}
