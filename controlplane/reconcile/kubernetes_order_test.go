package reconcile

import (
	"fmt"
	"reflect"
	"testing"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// TestServiceOrderHasNoHistory checks that a pod has the same configuration as on a restarted server, after changes to Services
// that it does not call. Only the changes that reorder the Services may rebuild it.
func TestServiceOrderHasNoHistory(t *testing.T) {
	const bystander = 40
	m := newFleet(t, 50, 10, true) // one more Service makes the cluster large
	m.step()
	m.connect(bystander)
	headless := func(name string, n int, address string) *logv1.KubernetesService {
		return &logv1.KubernetesService{
			Cluster: "main", Namespace: m.ref(n).Namespace, Name: name, Domain: "cluster.local",
			Backends: []*logv1.KubernetesBackend{{Workload: m.ref(n).String(), Addresses: []string{address}}},
		}
	}
	listing := func(n int, address string) *logv1.KubernetesService {
		ref, port := m.ref(n), &logv1.KubernetesPort{Port: 80, Target: uint32(8000 + n%10)}
		if address != "" {
			port.Endpoints = []*logv1.KubernetesEndpoint{{Workload: ref.String(), Address: address, Target: 9000}}
		}
		return &logv1.KubernetesService{
			Cluster: "main", Namespace: ref.Namespace, Name: ref.Name, Domain: "cluster.local", Address: fmt.Sprint("10.96.0.", 1+n),
			Ports: []*logv1.KubernetesPort{port}, Backends: []*logv1.KubernetesBackend{{Workload: ref.String()}},
		}
	}
	for _, step := range []struct {
		name     string
		put      *logv1.KubernetesService
		rebuilds bool
	}{
		{"the cluster becomes large", headless("pods", 1, "10.2.0.1"), true},
		{"a headless Service is added", headless("more", 2, "10.2.0.2"), false},
		{"another namespace lists a pod", listing(3, "10.2.0.3"), true},
		{"the own namespace lists a pod", listing(41, "10.2.0.4"), true},
		{"a listed pod moves", listing(41, "10.2.0.5"), false},
		{"an address is contested", headless("pods", 1, "10.2.0.5"), true},
		{"the address has one holder again", headless("pods", 1, "10.2.0.1"), true},
		{"no pod is listed anymore", listing(3, ""), true},
	} {
		before := m.loop.configs[m.ref(bystander)]
		m.apply(&logv1.Entry{Op: &logv1.Entry_KubernetesFacts{KubernetesFacts: &logv1.KubernetesFacts{
			Cluster: "main", PutServices: []*logv1.KubernetesService{step.put},
		}}})
		m.step()
		want, err := m.loop.served.compile(m.ref(bystander))
		if err != nil {
			t.Fatal(err)
		}
		got := m.loop.configs[m.ref(bystander)]
		if !reflect.DeepEqual(got.Kubernetes, want.Kubernetes) {
			t.Errorf("%s: got %v, want %v", step.name, got.Kubernetes, want.Kubernetes)
		}
		if rebuilt := got != before; rebuilt != step.rebuilds {
			t.Errorf("%s: rebuilt is %t, want %t", step.name, rebuilt, step.rebuilds)
		}
	}
}
