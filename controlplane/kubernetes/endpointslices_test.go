package kubernetes

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// The pods of newShop. Their names are the last bytes of their addresses.
const (
	meshedA, meshedB, foreign              = 1, 2, 3
	plain, otherAccount, starting, usurped = 4, 5, 6, 7
)

// newShop returns a cluster with one pod of each kind. The port 8080 of shop/app has an Exception.
func newShop(t *testing.T) *cachedCluster {
	c := newCachedCluster(t)
	c.declare("Mesh", "mesh", "mesh", "{trustDomain: shop.example, routing: address}")
	c.declare("Workload", "shop", "app", `{attest: {kubernetes: {cluster: east}}, serves: [{name: a, port: 8080, protocol: http},
		{name: b, port: 8081, protocol: http}, {name: c, port: 8082, protocol: tcp}]}`)
	c.declare("Exception", "shop", "e", `{finding: plaintext, subject: "app:a", peers: [192.0.2.0/24], owner: o, reason: r, until: "2099-01-01T00:00:00Z"}`)
	pod := func(n int, namespace, uid, spec string, year int) {
		cacheObject(t, c.pods, `"metadata": {"namespace": %q, "name": "%d", "uid": %q, "creationTimestamp": "%d-01-01T00:00:00Z"}, "spec": {%s}, `+
			`"status": {"podIP": "192.0.2.%[2]d"}`, namespace, n, uid, year, spec)
	}
	const app, sidecar = `"serviceAccountName": "app"`, `"serviceAccountName": "app", "initContainers": [{"name": "ztmesh"}]`
	for n, spec := range map[int]string{meshedA: sidecar, meshedB: sidecar, plain: app, otherAccount: `"serviceAccountName": "x"`, starting: sidecar, usurped: app} {
		pod(n, "shop", fmt.Sprint(n), spec, 2020)
	}
	pod(foreign, "bank", fmt.Sprint(foreign), sidecar, 2020)
	pod(usurped, "bank", "newer", app, 2021)
	for n, namespace := range map[int]string{meshedA: "shop", meshedB: "shop", foreign: "bank"} {
		name := fmt.Sprint(n)
		c.members[name] = member{&logv1.Instance{Workload: namespace + "/app", Address: "192.0.2." + name, Pod: &logv1.Pod{Namespace: namespace, Name: name, Uid: name}}, &logv1.PodFacts{}}
	}
	return c
}

// entry returns an EndpointSlice entry with the address of one pod and a targetRef for another, or 0 for none.
func entry(address, ref int, conditions string) string {
	return fmt.Sprintf(`{"addresses": ["192.0.2.%d"], "targetRef": {"uid": "%d", "name": "%[2]d"}, "conditions": {%s}}`, address, ref, conditions)
}

func ready(pods ...int) string {
	var out []string
	for _, n := range pods {
		out = append(out, entry(n, n, ""))
	}
	return strings.Join(out, ",")
}

// describe records a Service whose slices have the given entries, by target port. It returns the Service's
// backends, ports and called pods as text, followed by the problems.
func (c *cachedCluster) describe(serviceSpec, manager string, entries map[int]string) string {
	c.t.Helper()
	cacheObject(c.t, c.services, `"metadata": {"namespace": "shop", "name": "s"}, "spec": {"ports": [{"name": "p", "protocol": "TCP", "port": 80, "targetPort": "web"}], %s}`, serviceSpec)
	if err := c.endpoints.store.Replace(nil, ""); err != nil {
		c.t.Fatal(err)
	}
	for port, list := range entries {
		cacheObject(c.t, c.endpoints, `"metadata": {"namespace": "shop", "name": "s%d", "labels": {%q: "s", %q: %q}}, "ports": [{"name": "p", "port": %[1]d}], "endpoints": [%[5]s]`,
			port, serviceLabel, managerLabel, manager, list)
	}
	for _, m := range c.members {
		m.facts.Services = nil
	}
	services, problems := c.meshServices(c.st, c.v, c.members)
	s := services["east/shop/s"]
	if s == nil {
		return "outside"
	}
	c.commit(&logv1.Entry{Op: &logv1.Entry_KubernetesFacts{KubernetesFacts: &logv1.KubernetesFacts{Cluster: "east", PutServices: []*logv1.KubernetesService{s}}}})
	var words []string
	for _, b := range s.Backends {
		words = append(words, b.Workload)
	}
	for _, p := range s.Ports {
		words = append(words, fmt.Sprint(p.Port, ">", p.Target))
		for _, e := range p.Endpoints {
			words = append(words, fmt.Sprintf("%s%s:%d", map[bool]string{true: "plain"}[e.NoSidecar], strings.TrimPrefix(e.Address, "192.0.2."), e.Target))
		}
	}
	for _, n := range []int{meshedA, meshedB, foreign} {
		if slices.Contains(c.members[fmt.Sprint(n)].facts.Services, "s") {
			words = append(words, fmt.Sprint("calls", n))
		}
	}
	if s.ClientAffinity {
		words = append(words, "affinity")
	}
	return strings.Join(append(words, texts(problems)...), " ")
}

const (
	clusterIP = `"clusterIPs": ["198.51.100.1"]`
	headless  = `"clusterIPs": ["None"]`
)

// TestEndpointSlices checks when a Kubernetes Service is routed through the mesh, and which pods receive its calls.
func TestEndpointSlices(t *testing.T) {
	const unready, terminating = `"ready": false`, `"ready": false, "serving": true`
	type ports = map[int]string
	for _, c := range []struct {
		name, spec, manager string
		entries             ports
		want                string
	}{
		{"the first sidecar starts", clusterIP, sliceController, ports{8081: ready(plain) + "," + entry(meshedA, meshedA, unready)}, "outside"},
		{"the first sidecar is ready", clusterIP, sliceController, ports{8081: ready(plain, meshedA)}, "shop/app 80>8081 calls1"},
		{"nothing is ready", clusterIP, sliceController, ports{8080: entry(meshedA, meshedA, unready)}, "shop/app 80>8080"},
		{"the last pod ends", clusterIP, sliceController, ports{8080: entry(meshedA, meshedA, terminating)}, "shop/app 80>8080 calls1"},
		{"headless", headless, sliceController, ports{8080: ready(otherAccount) + "," + entry(meshedA, meshedA, unready)}, "shop/app"},
		{"invalid ports", clusterIP, sliceController, ports{70000: ready(meshedA), -1: ready(meshedB)}, "shop/app calls1 calls2 the Service shop/s targets ports "},
		{"a reused address", clusterIP, sliceController, ports{8080: entry(meshedA, 99, "")}, "outside"},
		{"affinity", clusterIP + `, "sessionAffinity": "ClientIP"`, sliceController, ports{8080: ready(meshedA)}, "shop/app 80>8080 calls1 affinity"},

		{"no targetRef", clusterIP, "", ports{8080: entry(meshedB, 0, "")}, "shop/app 80>8080 calls2"},
		{"a wrong targetRef", clusterIP, "", ports{8080: entry(meshedB, meshedA, "")}, "shop/app 80>8080 calls2"},
		{"a targetRef with an address outside", clusterIP, "", ports{8080: entry(99, meshedA, "")}, "outside"},
		{"the address of another namespace", clusterIP, "", ports{8080: entry(foreign, meshedA, "")}, "outside"},
		{"a pod of another namespace", clusterIP, sliceController, ports{8080: ready(foreign)}, "outside"},

		{"two target ports", clusterIP, sliceController, ports{8080: ready(meshedA), 8081: ready(meshedB)}, "shop/app 80>8080 2:8081 calls1 calls2"},
		{"two ports of one pod", clusterIP, "", ports{8080: ready(meshedA), 8081: ready(meshedA)}, "shop/app 80>8080 1:8080 1:8081 calls1"},
		{"a pod without the port", clusterIP, sliceController, ports{0: ready(meshedA), 8081: ready(meshedB)}, "shop/app 80>8081 1:0 calls1 calls2"},
		{"an unserved port", clusterIP, sliceController, ports{7000: ready(meshedA), 8081: ready(meshedB)}, "shop/app 80>8081 1:7000 calls1 calls2 the Service shop/s targets ports "},
		{"two protocols", clusterIP, sliceController, ports{8080: ready(meshedA), 8082: ready(meshedB)}, "shop/app 80>8080 2:8082 calls1 calls2 port 80 of the Service shop/s leads to a TCP "},

		{"a rollout", clusterIP, sliceController, ports{8080: ready(meshedA, plain, otherAccount, starting, usurped, plain)}, "shop/app 80>8080 plain4:8080 calls1"},
		{"before a rollout", clusterIP, sliceController, ports{8080: ready(plain, otherAccount)}, "80>8080 plain4:8080"},
		{"a hand-written slice before a rollout", clusterIP, "", ports{8080: entry(plain, 0, "")}, "80>8080 plain4:8080"},
		{"a headless Service before a rollout", headless, sliceController, ports{0: ready(plain)}, "8080>8080 plain4:8080"},
		{"a terminating pod", clusterIP, sliceController, ports{8080: ready(meshedA) + "," + entry(plain, plain, terminating)}, "shop/app 80>8080 calls1"},
		{"only a terminating pod", clusterIP, sliceController, ports{8080: entry(plain, plain, terminating)}, "80>8080 plain4:8080"},
	} {
		expect(t, c.name, newShop(t).describe(c.spec, c.manager, c.entries), c.want)
	}
}

// TestMigrationEnds checks each condition under which the servers stop recording individual pods.
func TestMigrationEnds(t *testing.T) {
	const spec = clusterIP + `, "sessionAffinity": "ClientIP"`
	rollout := map[int]string{8080: ready(meshedA, plain), 8081: ready(meshedB)}
	for _, test := range []struct {
		name, mesh, want string
		cfg              Config
	}{
		{"an expired Exception", "routing: address", "shop/app 80>8080 2:8081 calls1 calls2 affinity", Config{
			Now: func() time.Time { return time.Date(2099, 1, 1, 0, 0, 0, 0, time.UTC) },
		}},
		{"routing by name", "routing: name", "shop/app 80>8080 2:8081 calls1 calls2 affinity", Config{Now: time.Now}},
		{"an old server", "routing: address", "shop/app 80>8080 calls1 calls2", Config{
			Now: time.Now, Readable: func(state.Feature) error { return errors.New("a server is too old") },
		}},
		{
			"the quota", `routing: address, quotas: [{namespaces: ["*"], kubernetesPorts: 1}]`,
			"shop/app 80>8080 2:8081 calls1 calls2 affinity the Services of namespace shop have more than 1 ",
			Config{Now: time.Now},
		},
	} {
		c := newShop(t)
		c.cfg = test.cfg
		c.declare("Mesh", "mesh", "mesh", "{trustDomain: shop.example, "+test.mesh+"}")
		expect(t, test.name, c.describe(spec, sliceController, rollout), test.want)
	}
}

// expect compares a result of describe. A trailing space in want stands for the rest of a message.
func expect(t *testing.T, name, got, want string) {
	t.Helper()
	if got != want && (!strings.HasSuffix(want, " ") || !strings.HasPrefix(got, want)) {
		t.Errorf("%s: got %q, want %q", name, got, want)
	}
}

// TestRollback checks that a Service stays in the mesh after its last sidecar is gone.
func TestRollback(t *testing.T) {
	c := newShop(t)
	c.describe(clusterIP, sliceController, map[int]string{8081: ready(meshedA)})
	for _, step := range []struct{ entries, want string }{
		{"", "shop/app 80>8081"}, {ready(plain), "shop/app 80>8080 plain4:8080"}, {ready(otherAccount), "shop/app 80>8080"},
	} {
		if got := c.describe(clusterIP, sliceController, map[int]string{8080: step.entries}); got != step.want {
			t.Errorf("with the entries %s: got %q, want %q", step.entries, got, step.want)
		}
	}
}
