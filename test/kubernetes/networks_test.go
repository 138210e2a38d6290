//go:build networks

package kubernetes_test

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"
)

// TestNetworks follows the guide to networks on a cluster with a masqueraded pod network and two sites with the same range, one of
// them behind a NAT and 80 ms away. It then breaks gateways, a site and the servers. It also needs the build tag "kubernetes", for
// the helpers. Run it with `make test-networks`. The steps depend on each other.
func TestNetworks(t *testing.T) {
	if !onNode(t) {
		return
	}
	t.Setenv("ZTCTL_CONFIG", "/run/ada.yaml")
	t.Setenv("ZTAGENT_ENVOY", must(filepath.Abs(os.Getenv("ZT_ENVOY"))))
	t.Setenv("ZTAGENT_ENVOY_CONCURRENCY", "1")
	t.Setenv("PGPASSWORD", "secret")
	n := &networks{link: newLink(t, 80*time.Millisecond), guide: readNetworksGuide(t), agents: map[string]*daemon{}}
	t.Cleanup(func() {
		if t.Failed() {
			out, _ := try("ztctl status; ztctl check")
			t.Log(out)
		}
	})
	runSteps(t,
		step{"install", n.install},
		step{"no route", noRoute},
		step{"VMs call pods", n.addCluster},
		step{"second site", n.addSite},
		step{"drain", n.drain},
		step{"killed gateway", n.killGateway},
		step{"lost site", n.loseSite},
		step{"block", blockAcrossNetworks},
		step{"no servers", withoutServers},
		step{"move to pods", n.move},
	)
}

type networks struct {
	link   *link
	guide  networksGuide
	agents map[string]*daemon // by machine
}

// networksGuide holds the blocks of commands in the guide.
type networksGuide struct {
	enable, declareCluster, trace                                        string
	declareSites, gatewayToken, runGateway, stockToken, runStock, status string
	startPods, restart                                                   string
}

func readNetworksGuide(t *testing.T) networksGuide {
	var b []string
	for _, m := range regexp.MustCompile("(?s)( *)```sh\n(.*?) *```").FindAllStringSubmatch(string(must(os.ReadFile(repository+"/docs/guides/networks.md"))), -1) {
		b = append(b, regexp.MustCompile("(?m)^"+m[1]).ReplaceAllString(m[2], ""))
	}
	if len(b) != 11 {
		t.Fatalf("the guide has %d blocks of commands, want 11", len(b))
	}
	return networksGuide{b[0], b[1], b[2], b[3], b[4], b[5], b[6], b[7], b[8], b[9], b[10]}
}

// publish does the work of a cloud's load balancer controller.
func publish(t *testing.T, namespace, service, address string) {
	run(t, fmt.Sprintf(`kubectl -n %s patch service %s --subresource status --type merge -p '{"status": {"loadBalancer": {"ingress": [{"ip": %q}]}}}'`, namespace, service, address))
}

// enroll runs a pair of the guide's commands for a machine, after replacing pairs of strings.
func (n *networks) enroll(t *testing.T, machine, token, agent string, replacements ...string) {
	r := strings.NewReplacer(replacements...)
	run(t, "cd /run/machines/"+machine+"\n"+r.Replace(token))
	n.agents[machine] = startDaemon(on(machine) + r.Replace(agent))
}

// startWorkload starts the test application and its agent on a machine.
func (n *networks) startWorkload(t *testing.T, machine, workload string) {
	replacements := []string{"stock", workload}
	if strings.HasPrefix(machine, "dc") {
		replacements = append(replacements, "10.90.0.10:7401,10.90.0.11:7401", "203.0.113.5:7401")
	}
	startDaemon(asApplication(machine) + "/run/app serve")
	n.enroll(t, machine, n.guide.stockToken, n.guide.runStock, replacements...)
}

func expectCurrent(t *testing.T, workload string, instances int) {
	t.Helper()
	eventually(t, "ztctl status | awk '$1 == \""+workload+"\" {print $4}' | xargs", "^current"+strings.Repeat(" current", instances-1)+"$")
}

// install starts the mesh without networks. It also checks that a gateway of the first installation waits for the webhook.
func (n *networks) install(t *testing.T) {
	provision(t)
	run(t, ". "+networksData+`sites.sh
		ctr -n k8s.io images import --base-name docker.io/library/postgres "$KIT"/images/sample/postgres_*.oci.tar
		kubectl create namespace shop; kubectl label namespace shop ztmesh.dev/inject=true
		helm install ztmesh deploy/helm/ztmesh --namespace ztmesh --create-namespace --set 'gateways[0].namespace=default,gateways[0].name=early' \
			--set trustDomain=shop.example,image.registry=test.local,image.tag=test,servers.expose=LoadBalancer
		`+serversReady)
	publish(t, "ztmesh", "ztd-external", "203.0.113.5")
	addAdmin(t)
	eventually(t, `kubectl get pods -o 'jsonpath={range .items[*]}[{.spec.initContainers[*].name}]{end}'`, `^(\[ztmesh-rules ztmesh\]){2}$`)
	run(t, upgradeChart("--set-json 'gateways=[]'")+"\nztctl apply -f "+networksData+"policy.yaml; kubectl -n shop apply -f "+networksData+`catalog.yaml
		kubectl -n shop wait pod/catalog --for condition=Ready --timeout 5m`)
	run(t, "pid="+pidOf(t, "shop", "catalog", "app")+`; mkdir /run/machines/pod; echo $pid >/run/machines/pod/pid
		cp /proc/$pid/root/etc/resolv.conf /run/machines/pod; cp /proc/$pid/root/bin/app /run/app`)
	startPostgres(t, "dc-app")
	n.startWorkload(t, "dc-app", "billing")
	n.startWorkload(t, "dc-orders", "orders")
	eventually(t, callFrom("pod", "GET http://billing:8080/caller", "GET http://orders:8080/"), "^200 10.90.0.1\n200 dc-orders") // masqueraded
}

func noRoute(t *testing.T) {
	eventually(t, callFrom("dc-app", "GET http://catalog:8080/"), "^503 ")
	const fix = `(?s)from the pods at 10.89.*list cluster main in a network with a gateway.*networkGateway.enabled=true`
	eventually(t, `sleep 1; ztctl why shop/billing "GET catalog:http /"`, fix)
	eventually(t, "sleep 1; ztctl check shop/billing", fix)
}

// servedBy maps the workload in each place to the name of its host.
var servedBy = map[string]struct{ workload, host string }{"pod": {"catalog", "catalog"}, "dc-app": {"billing", "dc-app"}, "branch-app": {"stock", "branch-app"}}

// expectAllProtocols checks the calls in both directions between each pair of places.
func expectAllProtocols(t *testing.T, check func(*testing.T, string, string), places ...string) {
	t.Helper()
	for _, from := range places {
		for _, to := range places {
			if from == to {
				continue
			}
			service, host := servedBy[to].workload, servedBy[to].host
			check(t, callFrom(from, "GET http://"+service+":8080/identity", "GRPC "+service+":9090", "WEBSOCKET "+service+":8080", "TCP "+service+":5432"),
				fmt.Sprintf("^200 %s for spiffe://shop.example/ns/shop/sa/%s\nOK\n%[1]s got ping\nhello %[1]s$", host, servedBy[from].workload))
			check(t, asApplication(from)+"psql -h "+service+` -p 5433 -U postgres -XAtc "select current_setting('cluster_name'), length(repeat('x', 42))"`,
				"^"+strings.TrimPrefix(to, "pod")+`\|42$`)
		}
	}
}

// loadAcross sends requests that no proxy repeats, from each place to a service, until stop is called. None may fail.
func loadAcross(t *testing.T, routes ...[2]string) (stop func() string) {
	var finishers []func() string
	for _, r := range routes {
		finishers = append(finishers, start(t, asApplication(r[0])+"/run/app load 50ms 'POST http://"+r[1]+":8080/'"))
	}
	return func() (all string) {
		t.Helper()
		for i, finish := range finishers {
			out := finish()
			if all += out + "\n"; !regexp.MustCompile(`^(\d+ 200 .*\n?)+$`).MatchString(out) {
				t.Errorf("FAILED: requests from %s to %s failed:\n%s", routes[i][0], routes[i][1], out)
			}
		}
		t.Log(all)
		return all
	}
}

func (n *networks) addCluster(t *testing.T) {
	stop := loadAcross(t, [2]string{"pod", "billing"}, [2]string{"dc-app", "orders"})
	run(t, strings.Replace(n.guide.enable, "./ztmesh-*.tgz", "deploy/helm/ztmesh", 1)) // the chart that install used
	publish(t, "ztmesh-gateway", "ztmesh-gateway", "203.0.113.10")
	run(t, n.guide.declareCluster)
	expectAllProtocols(t, eventually, "pod", "dc-app")
	eventually(t, "sleep 1; "+strings.TrimSpace(n.guide.trace)+" && echo passed", "(?s)calls to network cluster go through its gateway.*passed$")
	stop()
}

func (n *networks) addSite(t *testing.T) {
	stop := loadAcross(t, [2]string{"pod", "billing"}, [2]string{"dc-app", "catalog"}, [2]string{"dc-app", "orders"})
	run(t, n.guide.declareSites)

	// A machine behind the NAT must not be registered with the NAT's address.
	expect(t, "ztctl token create --workload shop/stock --out /run/machines/branch-app/early.token\n"+
		on("branch-app")+"timeout 120 ztagent run --workload shop/stock --server 203.0.113.5:7401 --token-file early.token --data-dir early",
		`comes from 198.51.100.1, which is not an address of this host \(10.90.0.2\).*pass the gateway's address to --server`)

	n.enroll(t, "dc-gateway-1", n.guide.gatewayToken, n.guide.runGateway, "branch", "dc")
	n.enroll(t, "branch-gateway-1", n.guide.gatewayToken, n.guide.runGateway)
	n.enroll(t, "branch-gateway-2", n.guide.gatewayToken, n.guide.runGateway)
	expectCurrent(t, "mesh/branch", 2)
	startPostgres(t, "branch-app")
	n.startWorkload(t, "branch-app", "stock")
	n.startWorkload(t, "branch-orders", "orders")
	expectAllProtocols(t, eventually, "pod", "dc-app", "branch-app")
	expectCurrent(t, "shop/orders", 2)
	expect(t, n.guide.status, `(?s)shop/billing +\w+ +10.90.0.2 [^\n]* dc\b.*shop/stock +\w+ +10.90.0.2 [^\n]* branch\b`)
	stop()
	expect(t, `grep -c "invalid length of startup packet" "$NODE_DIR/out/branch-app.log"`, "^0$") // no tunnel has bypassed the proxy

	// Callers stay in their network. The pod has no instance there, so it uses both others, which have the same address.
	eventually(t, whoServesOrders("pod"), "^branch-orders dc-orders$")
	expect(t, whoServesOrders("dc-app"), "^dc-orders$")
	eventually(t, whoServesOrders("branch-app"), "^branch-orders$")
	eventually(t, "sleep 1; ztctl check && echo passed", "passed$")
}

// whoServesOrders returns a command that prints the hosts that respond to a caller, or the status of a failure.
func whoServesOrders(place string) string {
	return callFrom(place, strings.Split(strings.Repeat(",POST http://orders:8080/", 12), ",")[1:]...) + ` | awk '{print $1 == 200 ? $2 : $1}' | sort -u | xargs`
}

func (n *networks) drain(t *testing.T) {
	stop := loadAcross(t, [2]string{"pod", "stock"}, [2]string{"dc-app", "stock"}, [2]string{"dc-app", "catalog"}, [2]string{"branch-app", "catalog"})
	run(t, n.guide.restart)
	settle(t, "ztmesh-gateway")
	for _, machine := range []string{"branch-gateway-1", "branch-gateway-2"} {
		n.agents[machine].stop()
		n.agents[machine].start()
		expectCurrent(t, "mesh/branch", 2)
	}
	stop()
}

// measureOutage reports how long after a failure the last request from the pod to a service failed. Its timeout is a second.
func measureOutage(t *testing.T, name, service string, goal float64, fail func()) {
	const quiet = 10 * time.Second
	finish := start(t, "TIMEOUT=1s "+asApplication("pod")+"/run/app outage 'POST http://"+service+":8080/'")
	time.Sleep(2 * time.Second) // the pod opens its connections
	failed := time.Now()
	fail()
	time.Sleep(time.Duration(goal)*time.Second + quiet)
	last := time.UnixMilli(must(strconv.ParseInt(finish(), 10, 64)))
	figure(t, name, max(0, last.Sub(failed).Seconds()), "s", goal)
	eventually(t, callFrom("pod", strings.Split(strings.Repeat(",POST http://"+service+":8080/", 12), ",")[1:]...), `^(200 .*\n?){12}$`)
}

func (n *networks) killGateway(t *testing.T) {
	for _, machine := range []string{"branch-gateway-1", "branch-gateway-2"} { // one of them has the pod's connection
		measureOutage(t, "killed-"+machine, "stock", 10, func() { killAll(t, machine) })
		n.agents[machine].start()
		expectCurrent(t, "mesh/branch", 2)
	}
	for _, port := range []string{"to-10", "to-11"} {
		measureOutage(t, "unplugged-gateway-"+port, "stock", 10, func() { run(t, "ip -n branch link set "+port+" nomaster") })
		run(t, "ip -n branch link set "+port+" master branch")
		expectCurrent(t, "mesh/branch", 2)
	}
}

func (n *networks) loseSite(t *testing.T) {
	eventually(t, whoServesOrders("pod"), "^branch-orders dc-orders$")
	measureOutage(t, "lost-site", "orders", 15, func() { n.link.down.Store(true) })
	expect(t, whoServesOrders("branch-app"), "^branch-orders$")
	eventually(t, `sleep 1; ztctl why shop/catalog "GET stock:http /"`, "gateway of network branch")
	n.link.down.Store(false)
	eventually(t, whoServesOrders("pod"), "^branch-orders dc-orders$")
	expectAllProtocols(t, eventually, "pod", "dc-app", "branch-app")
	expectCurrent(t, "shop/stock", 1)
}

func blockAcrossNetworks(t *testing.T) {
	var held []func() string
	for _, mode := range []string{"hold stock", "listen stock", "hold catalog"} {
		held = append(held, start(t, asApplication("dc-app")+"/run/app "+mode+":5432"))
	}
	began := time.Now()
	var ended sync.WaitGroup
	for _, finish := range held {
		ended.Go(func() {
			if out := finish(); strings.Contains(out, "timeout") {
				t.Errorf("FAILED: a connection outlived the Block: %s", out)
			}
		})
	}
	run(t, "ztctl block shop/billing --reason test")
	ended.Wait()
	figure(t, "block", time.Since(began).Seconds(), "s", 5)
	run(t, "ztctl unblock shop/billing")
	expectAllProtocols(t, eventually, "pod", "dc-app", "branch-app")
}

func withoutServers(t *testing.T) {
	stop := loadAcross(t, [2]string{"pod", "stock"}, [2]string{"dc-app", "catalog"}, [2]string{"branch-app", "billing"})
	run(t, `kubectl -n ztmesh scale statefulset/ztd --replicas 0; kubectl -n ztmesh wait pods -l app.kubernetes.io/name=ztd --for delete --timeout 5m`)
	expectAllProtocols(t, expect, "pod", "dc-app", "branch-app")
	run(t, "kubectl -n ztmesh scale statefulset/ztd --replicas 3; "+serversReady)
	expectCurrent(t, "shop/stock", 1)
	expectCurrent(t, "mesh/branch", 2)
	expectCurrent(t, "shop/orders", 2)
	stop()
}

func (n *networks) move(t *testing.T) {
	stop := loadAcross(t, [2]string{"pod", "orders"}, [2]string{"dc-app", "orders"}, [2]string{"branch-app", "orders"})
	run(t, "cd "+networksData+"\n"+n.guide.startPods)
	eventually(t, whoServesOrders("pod"), `^orders-\S+$`)
	expect(t, whoServesOrders("dc-app"), "^dc-orders$")
	for _, machine := range []string{"dc-orders", "branch-orders"} {
		n.agents[machine].stop()
		killAll(t, machine)
	}
	for place := range servedBy {
		expect(t, whoServesOrders(place), `^orders-\S+$`)
	}
	stop()
}
