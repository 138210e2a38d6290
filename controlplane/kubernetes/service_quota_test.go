package kubernetes

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/types/known/timestamppb"
	"k8s.io/client-go/tools/cache"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// cachedCluster is a cluster whose caches a test fills directly. Each namespace has a workload named "app"
// that serves port 8080.
type cachedCluster struct {
	*cluster
	t       *testing.T
	st      *state.State
	v       *view.View
	members map[string]member
}

func newCachedCluster(t *testing.T) *cachedCluster {
	c := &cachedCluster{cluster: &cluster{name: "east", cfg: Config{Now: time.Now}}, t: t, st: state.New(), v: view.New("shop.example"), members: map[string]member{}}
	for _, store := range []*cache.Store{&c.pods.store, &c.nodes.store, &c.services.store, &c.endpoints.store} {
		*store = cache.NewStore(cache.MetaNamespaceKeyFunc)
	}
	c.commit(&logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{TrustDomain: "shop.example", ClusterId: "c", Admin: &logv1.Admin{Name: "root", Role: "admin"}}}})
	return c
}

func (c *cachedCluster) commit(e *logv1.Entry) {
	c.t.Helper()
	e.Format = state.FormatOf(e)
	var r state.Result
	if c.st, r = state.Apply(c.st, c.st.Index()+1, e); r.Err != nil {
		c.t.Fatal(r.Err)
	}
}

func (c *cachedCluster) declare(kind, namespace, name, body string) {
	c.t.Helper()
	docs, problems := spec.Parse([]spec.File{{Content: fmt.Appendf(nil,
		"{apiVersion: ztmesh.dev/v1alpha1, kind: %s, metadata: {namespace: %s, name: %s}, spec: %s}", kind, namespace, name, body)}})
	if len(problems) > 0 {
		c.t.Fatal(problems)
	}
	c.v = c.v.With(docs, nil)
}

// cacheObject adds an object, given as JSON without the outer braces, to a cache.
func cacheObject[T any](t *testing.T, to objects[T], format string, args ...any) {
	t.Helper()
	object := new(T)
	if err := json.Unmarshal(fmt.Appendf(nil, "{"+format+"}", args...), object); err != nil {
		t.Fatal(err)
	}
	if err := to.store.Add(object); err != nil {
		t.Fatal(err)
	}
}

// addPod adds the only pod of a namespace. The pod enrolled with one address, and now has another or the same.
func (c *cachedCluster) addPod(namespace, enrolledWith, address string) {
	c.declare("Workload", namespace, "app", "{serves: [{name: p, port: 8080, protocol: http}], attest: {kubernetes: {cluster: east}}}")
	cacheObject(c.t, c.pods, `"metadata": {"namespace": %q, "name": "app"}, "status": {"podIP": %q}`, namespace, address)
	c.members[namespace] = member{&logv1.Instance{
		Workload: namespace + "/app", Address: enrolledWith, Pod: &logv1.Pod{Namespace: namespace, Name: "app"},
		Enrolled: timestamppb.New(time.Unix(int64(len(c.members)), 0)),
	}, &logv1.PodFacts{}}
}

// putService adds or replaces a Service for the namespace's pod. Ports below 100 lead to the served port.
func (c *cachedCluster) putService(namespace, name, address string, ports ...int) {
	var list []string
	for _, p := range ports {
		target := p
		if p < 100 {
			target = 8080
		}
		list = append(list, fmt.Sprintf(`{"name": "p%d", "protocol": "TCP", "port": %[1]d, "targetPort": %d}`, p, target))
	}
	cacheObject(c.t, c.services, `"metadata": {"namespace": %q, "name": %q}, "spec": {"clusterIPs": [%q], "ports": [%s]}`, namespace, name, address, strings.Join(list, ","))
	cacheObject(c.t, c.endpoints, `"metadata": {"namespace": %q, "name": %q, "labels": {%q: %[2]q}}, "endpoints": [{"targetRef": {"uid": %[1]q}}]`, namespace, name, serviceLabel)
}

// sync records the Services, and compares their ports and pod addresses with the expected ones. Each expected
// problem is a substring of one message.
func (c *cachedCluster) sync(step string, want map[string]string, wantProblems ...string) {
	c.t.Helper()
	services, problems := c.meshServices(c.st, c.v, c.members)
	facts, got := &logv1.KubernetesFacts{Cluster: c.name}, map[string]string{}
	for s := range c.st.KubernetesServices() {
		facts.DeleteServices = append(facts.DeleteServices, s)
	}
	for _, s := range services {
		facts.PutServices = append(facts.PutServices, s)
		parts := s.Backends[0].Addresses
		for _, p := range s.Ports {
			parts = append(parts, fmt.Sprint(p.Port))
		}
		got[s.Namespace+"/"+s.Name] = strings.Join(parts, " ")
	}
	c.commit(&logv1.Entry{Op: &logv1.Entry_KubernetesFacts{KubernetesFacts: facts}})
	if diff := cmp.Diff(want, got); diff != "" {
		c.t.Errorf("%s: the Services (-want +got):\n%s", step, diff)
	}
	if !slices.EqualFunc(texts(problems), wantProblems, strings.Contains) {
		c.t.Errorf("%s: got the problems %q, want %q", step, problems, wantProblems)
	}
}

// TestPortQuota checks that a namespace's quota stops only that namespace's new ports.
func TestPortQuota(t *testing.T) {
	c := newCachedCluster(t)
	setQuota := func(n int) {
		c.declare("Mesh", "mesh", "mesh", fmt.Sprintf(`{trustDomain: shop.example, quotas: [{namespaces: ["*"], kubernetesPorts: %d}]}`, n))
	}
	setQuota(3)
	c.addPod("other", "192.0.2.1", "192.0.2.1")
	c.addPod("shop", "192.0.2.2", "192.0.2.2")
	c.putService("other", "z", "198.51.100.1", 1, 2, 9000, 9001)
	c.sync("unserved ports", map[string]string{"other/z": "1 2"}, "add 9000, 9001 to the serves list of Workload other/app")

	c.putService("other", "z", "198.51.100.1", 1, 2)
	c.putService("other", "a", "198.51.100.2", 1, 2)
	c.putService("other", "b", "198.51.100.3", 1)
	c.putService("other", "c", "None")
	c.putService("shop", "a", "198.51.100.4", 1)
	const over = "namespace other would have 6 Kubernetes ports, but its kubernetesPorts quota allows 3, so calls to new ports of other/a, other/b, other/c are"
	for range 2 {
		c.sync("over the quota", map[string]string{"other/z": "1 2", "other/a": "1", "other/b": "", "shop/a": "1"}, over)
	}

	setQuota(6)
	all := map[string]string{"other/z": "1 2", "other/a": "1 2", "other/b": "1", "other/c": "192.0.2.1", "shop/a": "1"}
	c.sync("a raised quota", all)
	setQuota(1)
	c.sync("a lowered quota", all)
	c.putService("other", "z", "198.51.100.1", 1, 3)
	all["other/z"] = "1 3"
	c.sync("a replaced port", all)
	c.putService("other", "a", "198.51.100.2", 1, 2, 3)
	c.sync("growth over a lowered quota", all, "new ports of other/a are")
}

// TestReusedPodAddress checks that a headless Service does not list an address that has passed to a pod in
// another namespace.
func TestReusedPodAddress(t *testing.T) {
	c := newCachedCluster(t)
	c.addPod("lost", "192.0.2.1", "192.0.2.1")
	c.addPod("shop", "192.0.2.1", "192.0.2.1")
	c.addPod("restarted", "192.0.2.1", "192.0.2.2")
	for ns := range c.members {
		c.putService(ns, "db", "None")
	}
	c.sync("one address", map[string]string{"lost/db": "", "shop/db": "192.0.2.1", "restarted/db": ""})
}
