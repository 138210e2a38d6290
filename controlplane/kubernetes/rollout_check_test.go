package kubernetes

import (
	"errors"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/intstr"

	"github.com/ztmesh/ztmesh/controlplane/attest"
	"github.com/ztmesh/ztmesh/controlplane/internal/inject"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// rollout is a Service with a ready pod on port 8080, and a new pod on the undeclared port 9090.
type rollout struct {
	*podRig
	service   *serviceObject
	old, next *podObject
	held      bool
}

func newRollout(t *testing.T) *rollout {
	r := &rollout{podRig: newPodRig(t), service: &serviceObject{ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: "web"}}}
	r.serve("[{name: http, port: 8080, protocol: http}]")
	r.service.Spec.ClusterIPs, r.service.Spec.Selector = []string{"10.96.0.9"}, map[string]string{"app": "web"}
	r.service.Spec.Ports = []corev1.ServicePort{{Port: 80, TargetPort: intstr.FromString("http")}}
	r.writer.services.store.Add(r.service)
	add := func(name string, port int32) *podObject {
		r.addPod("shop", name)
		p := r.writer.pods.get("shop", name)
		p.Labels, p.Spec.ServiceAccountName, p.CreationTimestamp = map[string]string{"app": "web"}, "web", metav1.Time{}
		p.Spec.Containers[0].Ports = []corev1.ContainerPort{{Name: "http", ContainerPort: port}}
		return p
	}
	r.old, r.next = add("old", 8080), add("next", 9090)
	r.old.Status.Conditions = []podCondition{{"Ready", "True"}}
	r.next.Status.InitContainerStatuses = []containerStatus{{Name: inject.SidecarName, Started: true}}
	return r
}

func (r *rollout) serve(ports string) {
	r.store([]*ztv1.File{{Content: []byte("{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: web}, " +
		"spec: {attest: {kubernetes: {cluster: main}}, serves: " + ports + "}}")}})
}

func (r *rollout) hold() (string, error) {
	return r.RolloutHold(r.view(), &logv1.Pod{Cluster: "main", Namespace: "shop", Name: "next", Uid: "next"}, r.held)
}

func TestRolloutHold(t *testing.T) {
	samePort := func(r *rollout) { r.next.Spec.Containers = r.old.Spec.Containers }
	noWorkload := func(r *rollout) { samePort(r); r.next.Spec.ServiceAccountName = "renamed" }
	for _, c := range []struct {
		name   string
		change func(*rollout)
		want   bool
	}{
		{"undeclared port", func(*rollout) {}, true},
		{"declared port without a Grant", samePort, false},
		{"no Workload", noWorkload, true},
		{"no Workload, Service without ports", func(r *rollout) { noWorkload(r); r.service.Spec.Ports = nil }, true},
		{"port of a native sidecar", func(r *rollout) {
			r.next.Spec.InitContainers, r.next.Spec.Containers = append(r.next.Spec.InitContainers, r.next.Spec.Containers...), nil
		}, true},
		{"port that no pod serves", func(r *rollout) { r.service.Spec.Ports[0].TargetPort = intstr.FromInt32(9090) }, false},
		{"old pod without a sidecar", func(r *rollout) {
			r.service.Spec.Ports[0].TargetPort, r.old.Spec.InitContainers = intstr.FromInt32(9090), nil
		}, true},
		{"the sidecar's metrics port", func(r *rollout) { noWorkload(r); r.service.Spec.Ports[0].TargetPort = intstr.FromInt32(15020) }, false},
		{"UDP", func(r *rollout) { r.service.Spec.Ports[0].Protocol = corev1.ProtocolUDP }, false},
		{"pod without the named port", func(r *rollout) { r.next.Spec.Containers = nil }, false},
		{"new pod outside the Service", func(r *rollout) { r.next.Labels = nil }, false},
		{"old pod outside the Service", func(r *rollout) { r.old.Labels = nil }, false},
		{"old pod in another namespace", func(r *rollout) { r.old.Namespace, r.old.Spec.InitContainers = "bank", nil }, false},
		{"no selector", func(r *rollout) { r.service.Spec.Selector = nil }, false},
		{"ExternalName", func(r *rollout) { r.service.Spec.ClusterIPs = nil }, false},
		{"unready old pod", func(r *rollout) { r.old.Status.Conditions = nil }, false},
		{"old pod restarts during the hold", func(r *rollout) { r.held, r.old.Status.Conditions = true, nil }, true},
		{"old pod ends during the hold", func(r *rollout) { r.held, r.old.Status.Phase = true, corev1.PodFailed }, false},
		{"pod that is already ready", func(r *rollout) { r.next.Status.Conditions = r.old.Status.Conditions }, false},
		{"annotation", func(r *rollout) { r.next.Annotations = map[string]string{rolloutAnnotation: "false"} }, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			r := newRollout(t)
			c.change(r)
			if reason, err := r.hold(); err != nil || (reason != "") != c.want {
				t.Errorf("got the reason %q and the error %v, want the hold to be %t", reason, err, c.want)
			}
		})
	}
	r := newRollout(t)
	r.writer.pods.store.Delete(r.next)
	if _, err := r.hold(); !errors.Is(err, attest.ErrNotNow) {
		t.Errorf("checking a pod that is not cached yet: got %v, want %v", err, attest.ErrNotNow)
	}
}

// TestHeldPodEvent checks that the text at the end of a held pod's event releases the pod.
func TestHeldPodEvent(t *testing.T) {
	for reason, marker := range map[string]string{undeclaredPortReason: "Workload shop/web: [", noWorkloadReason: `-f -": `} {
		t.Run(reason, func(t *testing.T) {
			r := newRollout(t)
			if reason == noWorkloadReason { // the port then comes from the Service alone
				r.next.Spec.ServiceAccountName, r.next.Spec.Containers, r.service.Spec.Ports[0].TargetPort = "renamed", nil, intstr.FromInt32(8080)
			}
			if _, err := r.writer.step(t.Context()); err != nil || len(r.events) != 1 || len(r.writer.rolloutProblems(r.view())) != 1 {
				t.Fatalf("got the events %v, the problems %q and the error %v, want one event and one problem", r.events, r.writer.rolloutProblems(r.view()), err)
			}
			e := r.events[0]
			_, fix, _ := strings.Cut(e.Message, marker)
			if e.Reason != reason || !strings.Contains(e.Message, "port 80 of the Service web") || !strings.Contains(fix, "protocol: http") {
				t.Fatalf("got the event %s: %s", e.Reason, e.Message)
			}
			if reason == noWorkloadReason {
				r.store([]*ztv1.File{{Content: []byte(fix)}})
			} else {
				r.serve("[{name: http, port: 8080, protocol: http}, " + fix)
			}
			r.old.Spec.InitContainers = nil // keeps serving, whatever the fix has changed
			if got, err := r.hold(); got != "" || err != nil || r.writer.rolloutProblems(r.view()) != nil {
				t.Errorf("after the fix: got the reason %q and the error %v, want neither", got, err)
			}
		})
	}
}

func TestRolloutProblems(t *testing.T) {
	r := newRollout(t)
	r.next.OwnerReferences = []metav1.OwnerReference{{Kind: "Job", Name: "next", Controller: new(true)}}
	if got := r.writer.rolloutProblems(r.view()); got != nil {
		t.Errorf("a Job with the Service's labels: got %q, want no problem", got)
	}
	r.next.OwnerReferences[0].Kind, r.next.Status.Conditions = "StatefulSet", r.old.Status.Conditions
	if got := r.writer.rolloutProblems(r.view()); len(got) != 1 || got[0].namespace != "shop" || !strings.Contains(got[0].text, "StatefulSet shop/next reject calls to port 80") {
		t.Errorf("a ready pod with a closed port: got %q, want a warning about its replacement", got)
	}
}
