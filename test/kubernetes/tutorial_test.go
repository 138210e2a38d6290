//go:build kubernetes

package kubernetes_test

import (
	"context"
	"fmt"
	"net"
	"os"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
	convergence "github.com/ztmesh/ztmesh/internal/zttest/settle"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// sections returns the shell commands under each second-level heading of a page in the manual.
func sections(t *testing.T, page string, want int) (scripts []string) {
	t.Helper()
	text, err := os.ReadFile(repository + "/docs/" + page)
	if err != nil {
		t.Fatal(err)
	}
	for section := range strings.SplitSeq(string(text), "\n## ") {
		script := ""
		for _, block := range regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(section, -1) {
			script += block[1]
		}
		if script != "" {
			scripts = append(scripts, script)
		}
	}
	if len(scripts) != want {
		t.Fatalf("%s has %d sections with commands, want %d", page, len(scripts), want)
	}
	return scripts
}

// follow runs commands from the manual as a reader who has no ztctl credential. A trailing comment must appear in the
// output of its own command.
func follow(t *testing.T, script string) (output string) {
	t.Helper()
	return followIn(t, ".", script)
}

// followTutorial is like follow, but runs the commands in a directory that holds only the artifacts of a release.
func followTutorial(t *testing.T, script string) (output string) {
	t.Helper()
	dir := t.TempDir()
	run(t, `cp "$KIT"/artifacts/* `+dir)
	return followIn(t, dir, strings.ReplaceAll(script, "amd64", runtime.GOARCH))
}

func followIn(t *testing.T, dir, script string) (output string) {
	t.Helper()
	reader := "cd " + dir + "; set -o pipefail; unset ZTCTL_CONFIG; REGISTRY=test.local VERSION=test\n"
	if !strings.Contains(script, "  # ") {
		return run(t, reader+script)
	}
	for line := range strings.Lines(script) {
		out := run(t, reader+line)
		if _, want, _ := strings.Cut(strings.TrimSpace(line), "  # "); !strings.Contains(out, want) {
			t.Errorf("%swant %q, got:\n%s", line, want, out)
		}
		output += out + "\n"
	}
	return output
}

// provision provides the volumes that the manual expects a cluster to have.
func provision(t *testing.T) {
	volumes := ""
	for i := range 5 {
		volumes += fmt.Sprintf(`---
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-%d}
spec:
  capacity: {storage: 10Gi}
  accessModes: [ReadWriteOnce]
  local: {path: /var/lib/volumes/%[1]d}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: Exists}]}]}}
`, i)
	}
	run(t, piped("mkdir -p /var/lib/volumes/{0..4}; kubectl apply -f -", volumes))
}

// visits holds the totals of the sample application's visitors.
type visits struct{ requests, failed, disconnects int }

func (v visits) since(earlier visits) visits {
	return visits{v.requests - earlier.requests, v.failed - earlier.failed, v.disconnects - earlier.disconnects}
}

const visitor = "kubectl -n ingress exec deploy/visitors -- shop call "

// visitsSoFar waits for an order and its announcement, so that the requests that were waiting for a restart are
// included, and returns the totals.
func visitsSoFar(t *testing.T) (v visits) {
	t.Helper()
	eventually(t, visitor+"WEBSOCKET http://nginx/live", `^order \d+$`)
	out := run(t, visitor+"GET http://127.0.0.1:8080/totals")
	if _, err := fmt.Sscanf(out, "%d requests, %d failed, %d WebSocket disconnects", &v.requests, &v.failed, &v.disconnects); err != nil {
		t.Fatalf("%s: %v", out, err)
	}
	return v
}

// watchVisits returns a function which checks that no request and no run of the CronJob has failed since the call of
// watchVisits. It ignores the runs that already exist, because they may have started before the shop was ready.
func watchVisits(t *testing.T) (expectNoFailures func()) {
	t.Helper()
	const failedJobs = "kubectl -n shop get events --field-selector reason=BackoffLimitExceeded -o 'jsonpath={.items[*].involvedObject.name}'"
	t.Cleanup(func() {
		if t.Failed() {
			out, _ := try(`set +e; kubectl -n ingress logs deploy/visitors | grep -v ' requests, ' | tail -n 30
				kubectl -n ingress logs deploy/nginx --tail 10; ztctl denied; ztctl plaintext
				for app in web orders report; do kubectl -n shop logs -l app=$app -c $app --prefix --tail 10; done`)
			t.Log(out)
		}
	})
	before := visitsSoFar(t)
	earlier := strings.Fields(run(t, "kubectl -n shop get jobs -o 'jsonpath={.items[*].metadata.name}'; echo; "+failedJobs))
	return func() {
		t.Helper()
		v := visitsSoFar(t).since(before)
		t.Logf("visits: %+v", v)
		if v.failed > 0 || v.requests < 50 {
			causes, _ := try("kubectl -n ingress logs deploy/visitors | grep FAILED | tail -n 10; kubectl -n ingress logs deploy/nginx --tail 10")
			t.Errorf("FAILED: %d of %d requests failed, want 0 of at least 50:\n%s", v.failed, v.requests, causes)
		}
		for job := range strings.FieldsSeq(run(t, failedJobs)) {
			if !slices.Contains(earlier, job) {
				t.Errorf("FAILED: the Job %s did not get its report", job)
			}
		}
	}
}

// settle waits until a namespace's rollouts are complete, its old pods have exited, and the mesh has converged.
func settle(t *testing.T, namespace string) {
	t.Helper()
	run(t, "kubectl -n "+namespace+" rollout status deployments,statefulsets --timeout 5m")
	until(t, "the old pods exit", func() error {
		for _, pod := range listPods(t, namespace, metav1.ListOptions{}) {
			if pod.DeletionTimestamp != nil {
				return fmt.Errorf("%s/%s is terminating", namespace, pod.Name)
			}
		}
		return nil
	})
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	if servers := runningServers(t); servers != nil { // the chart may not be installed yet
		if err := convergence.Wait(ctx, servers); err != nil {
			t.Fatal("FAILED: ", err)
		}
	}
}

// runningServers connects to the pod of each running server, with the credential that addAdmin has created.
func runningServers(t *testing.T) (servers []convergence.Server) {
	t.Helper()
	for _, pod := range listPods(t, "ztmesh", metav1.ListOptions{LabelSelector: "statefulset.kubernetes.io/pod-name"}) {
		if pod.Status.Phase != corev1.PodRunning || pod.DeletionTimestamp != nil {
			continue
		}
		admin := must(fleet.LoadCredential(os.Getenv("ZTCTL_CONFIG")))
		conn := must(fleet.Connect(net.JoinHostPort(pod.Status.PodIP, "7400"), must(admin.TLS(admin.Pair))))
		t.Cleanup(func() { conn.Close() })
		servers = append(servers, convergence.Admin(ztv1.NewAdminServiceClient(conn)))
	}
	return servers
}

// report runs the sample's CronJob ahead of its schedule. It returns when the application has exited. A sidecar needs
// several more seconds to stop, so the Job's completion is checked when the step ends.
func report(t *testing.T, name string) {
	t.Helper()
	run(t, "kubectl -n shop create job "+name+" --from cronjob/report")
	until(t, "the report exits", func() error {
		var state corev1.ContainerState
		for _, pod := range listPods(t, "shop", metav1.ListOptions{LabelSelector: "job-name=" + name}) {
			for _, container := range pod.Status.ContainerStatuses {
				state = container.State
			}
		}
		if state.Terminated == nil {
			return fmt.Errorf("the container of the Job %s has the state %v", name, &state)
		}
		return nil
	})
	expect(t, "kubectl -n shop logs job/"+name+" -c report", `^\d+ orders$`)
	t.Cleanup(func() { eventually(t, "kubectl -n shop get job "+name, "Complete|Failed|NotFound") }) // the CronJob deletes old, finished Jobs
}

// shopCall is a call from a Deployment of the sample application, with its outcomes without the mesh and under the learned
// policy.
type shopCall struct{ from, call, before, after string }

// A caller without any active Grant for a port gets a 503 response if the callee's proxy rejects its connection.
const noGrant = "failed: (403|503 .*connection termination)"

var shopCalls = []shopCall{
	// The application makes these calls, but over connections that were open before the policy changed.
	{"shop/web", "GRPC WatchProducts", "1 2 3", "1 2 3"}, // the only call of web to the catalog is a stream that stays open
	{"shop/web", "NATS nats:4222", "INFO", "INFO"},
	{"shop/orders", "GRPC GetPrice", "4.50", "4.50"},
	{"shop/orders", "NATS nats:4222", "INFO", "INFO"},
	{"shop/orders", "POSTGRES postgres:5432", "PostgreSQL", "PostgreSQL"},

	// The application never makes these calls.
	{"shop/web", "DELETE http://orders/orders/7", "0 deleted", "failed: 403"},
	{"shop/web", "GET http://orders/summary", `\d+ orders`, "failed: 403"}, // only report calls this path
	{"shop/web", "GRPC GetPrice", "4.50", "failed: .*PermissionDenied"},
	{"shop/web", "POSTGRES postgres:5432", "PostgreSQL", "failed"},
	{"shop/orders", "GRPC GetCost", "2.10", "failed: .*PermissionDenied"},
	{"shop/orders", "GET http://web/products", "1 2 3", noGrant},
	{"shop/catalog", "GET http://orders/orders/7", "unknown", noGrant},
	{"shop/catalog", "NATS nats:4222", "INFO", "failed"},
	{"ingress/visitors", "GET http://orders.shop/summary", `\d+ orders`, "failed"},
	{"ingress/visitors", "NATS nats.shop:4222", "INFO", "failed"},
	{"ingress/visitors", "POSTGRES postgres.shop:5432", "PostgreSQL", "failed"},
}

// expectShopCalls makes all shopCalls concurrently, and checks the outcome that the want function selects.
func expectShopCalls(t *testing.T, want func(shopCall) string) {
	var calls sync.WaitGroup
	for _, c := range shopCalls {
		namespace, name, _ := strings.Cut(c.from, "/")
		calls.Go(func() {
			expect(t, fmt.Sprintf("kubectl -n %s exec deploy/%s -c %[2]s -- shop call %s", namespace, name, c.call), "^"+want(c))
		})
	}
	calls.Wait()
}

// tutorial holds the commands of each section of the Kubernetes tutorial.
type tutorial struct{ sample, install, onboard, sidecars, enforce, verify string }

func readTutorial(t *testing.T) tutorial {
	s := sections(t, "getting-started/kubernetes.md", 6)
	return tutorial{s[0], s[1], s[2], s[3], s[4], s[5]}
}

// startSample starts the sample application without the mesh. The namespace shop is emptied when the test ends.
func startSample(t *testing.T) {
	run(t, `ctr -n k8s.io images tag test.local/app:1 docker.io/library/busybox:stable
		printf '%s\n' test.local/shop docker.io/library/{nats,nginx,postgres} |
			xargs -P 4 -n 1 sh -c 'ctr -n k8s.io images import --base-name $0 "$KIT/images/sample/${0##*/}"_*.oci.tar'`)
	t.Cleanup(func() {
		if !t.Failed() {
			run(t, removeSample)
		}
	})
	followTutorial(t, readTutorial(t).sample)
	visitsSoFar(t)
	expectShopCalls(t, func(c shopCall) string { return c.before })
}

// plainRestart checks that the sample application loses no request when it restarts without the mesh. If this step
// passes and the step "page" loses requests, suspect the mesh.
func plainRestart(t *testing.T) {
	expectNoFailures := watchVisits(t)
	run(t, regexp.MustCompile(`kubectl .* rollout restart .*`).FindString(readTutorial(t).sidecars))
	settle(t, "shop")
	report(t, "without-mesh")
	expectNoFailures()
}

// page follows the Kubernetes tutorial while the sample application's visitors send requests. No request may fail.
func (c *cluster) page(t *testing.T) {
	doc := readTutorial(t)
	path := strings.ReplaceAll(doc.install+doc.onboard+doc.sidecars+doc.enforce, "\\\n", "")
	if strings.Count(path, "\n") > 6 || regexp.MustCompile(`<<|;|&&|apiVersion`).MatchString(path) {
		t.Fatalf("want at most six commands and no YAML, got:\n%s", path)
	}
	began := time.Now()
	reached := func(stage string) { t.Logf("%3.0f s: %s", time.Since(began).Seconds(), stage) }
	expectNoFailures := watchVisits(t)

	c.install(t)
	reached("installed")
	followTutorial(t, doc.onboard+doc.sidecars)
	addAdmin(t)
	settle(t, "shop")
	eventually(t, "kubectl -n shop get pods -l '!ztmesh.dev/sidecar' --field-selector status.phase!=Succeeded,status.phase!=Failed", "^No resources")
	reached("restarted with sidecars")
	report(t, "learning")
	eventually(t, "ztctl suggest -n shop", "/summary") // proxies report their calls in batches
	eventually(t, "ztctl suggest -n shop", "WatchProducts")
	learning := visitsSoFar(t)

	t.Log(followTutorial(t, doc.enforce))
	run(t, "kubectl -n shop wait ztmesh --all --for condition=Enforced --timeout 5m")
	reached("enforced")
	report(t, "enforced")
	enforced := visitsSoFar(t)
	if n := enforced.since(learning).disconnects; n > 0 {
		t.Errorf("the learned policy disconnected the open WebSocket %d times", n)
	}
	// A handshake that a sidecar abandons during a restart has the reason "transport". The list "passed" is ignored: calls
	// to postgres pass through after its only pod has exited, until the replacement has enrolled.
	expect(t, `ztctl denied -o json | jq -c '.denied | map(select(.reason != "transport"))'`, `^\[\]$`)
	expect(t, "kubectl -n shop get events | grep -c NoWorkload", "^0$")
	noTemporaryOpenings(t)

	alongside(
		func() { expectShopCalls(t, func(c shopCall) string { return c.after }) },
		func() { followTutorial(t, doc.verify) },
	)
	expectNoFailures()

	// The Exception for nginx must still apply when nginx gets a new address.
	run(t, "kubectl -n ingress delete pod -l app=nginx --grace-period 1; kubectl -n ingress rollout status deployment/nginx --timeout 5m")
	eventually(t, visitor+"GET http://nginx/products/1", "^4.50$")
	reached("verified")
}

// noTemporaryOpenings checks that every temporary document in the namespace shop has ended, that the learned
// grants do not expire, and that only the port behind nginx still admits callers outside the mesh.
func noTemporaryOpenings(t *testing.T) {
	t.Helper()
	out := run(t, `kubectl -n shop get ztgrants,ztexceptions --no-headers -o 'custom-columns=`+
		`K:.kind,N:.metadata.name,T:.metadata.labels.ztmesh\.dev/temporary,U:.spec.until,S:.spec.subject'`)
	var outside []string
	for line := range strings.Lines(out) {
		f := strings.Fields(line)
		kind, temporary, subject := f[0], f[2] == "true", f[4]
		until, err := time.Parse(time.RFC3339, f[3])
		switch {
		case err == nil && until.Before(time.Now()):
		case temporary || kind == "Grant" && err == nil:
			t.Errorf("a temporary document is still active: %s", line)
		case kind == "Exception":
			outside = append(outside, subject)
		}
	}
	if len(outside) != 1 || !strings.HasSuffix(outside[0], ":http") {
		t.Errorf("the ports %q admit callers outside the mesh, want only the port of web:\n%s", outside, out)
	}
}

// removeSample orphans the pods in shop before it deletes them. Otherwise, the garbage collector would delete the pods
// first, and the kubelet would wait for their whole grace period.
const removeSample = `kubectl -n ingress delete deployments,pods --all --grace-period 1 --wait=false
	kubectl -n shop delete cronjobs,deployments,statefulsets --all --cascade=orphan
	kubectl -n shop delete jobs,replicasets --all --cascade=orphan
	kubectl -n shop delete services,pods --all --grace-period 1 --wait=false`

// guide removes the sample application, and follows the guide that adds a service to its namespace.
func guide(t *testing.T) {
	run(t, removeSample+"; kubectl -n shop delete ztmesh --all --wait=false")
	for _, script := range sections(t, "guides/pods.md", 3) {
		follow(t, script)
	}
}
