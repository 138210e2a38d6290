package kubernetes

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	admissionv1 "k8s.io/api/admission/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"

	"github.com/ztmesh/ztmesh/controlplane/internal/inject"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// podRig is a cluster whose API server reviews tokens and stores events. It runs no tasks.
type podRig struct {
	*documentRig
	*Clusters
	writer  *eventWriter
	reviews int
	events  []corev1.Event
}

func newPodRig(t *testing.T) *podRig {
	r := &podRig{documentRig: &documentRig{t: t, st: state.New()}}
	r.commit(&logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{TrustDomain: "shop.example", ClusterId: "c", Admin: &logv1.Admin{Name: "root", Role: "admin"}}}})
	client, err := dynamic.NewForConfig(&rest.Config{Host: "http://kubernetes.invalid", Transport: r, QPS: -1})
	if err != nil {
		t.Fatal(err)
	}
	c := &cluster{name: "main", client: client, cfg: Config{Log: r.documentRig, Views: view.NewCache(), Now: time.Now, Logger: slog.New(slog.DiscardHandler)}}
	c.failure.Store(new(error))
	c.pods.store, c.limitRanges.store = cache.NewStore(cache.MetaNamespaceKeyFunc), cache.NewStore(cache.MetaNamespaceKeyFunc)
	c.services.store = cache.NewStore(cache.MetaNamespaceKeyFunc)
	for _, kind := range spec.Kinds() {
		c.kinds = append(c.kinds, objects[document]{resourceOf(kind), cache.NewStore(cache.MetaNamespaceKeyFunc)})
	}
	r.Clusters, r.writer = &Clusters{cfg: c.cfg, byName: map[string]*cluster{"main": c}}, &eventWriter{c, map[types.UID]sentEvent{}}
	return r
}

// RoundTrip accepts a pod's name as its token, and rejects events in the namespace full.
func (r *podRig) RoundTrip(req *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	w.Header().Set("Content-Type", "application/json")
	if strings.HasSuffix(req.URL.Path, "/tokenreviews") {
		var review struct{ Spec struct{ Token string } }
		json.NewDecoder(req.Body).Decode(&review)
		r.reviews++
		fmt.Fprintf(w, `{"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "status": {"authenticated": %v, "audiences": ["ztmesh/shop.example"],
			"user": {"username": "system:serviceaccount:shop:default", "extra": {"authentication.kubernetes.io/pod-name": [%q], "authentication.kubernetes.io/pod-uid": [%[2]q]}}}}`,
			review.Spec.Token != "forged", review.Spec.Token)
		return w.Result(), nil
	}
	var e corev1.Event
	json.NewDecoder(req.Body).Decode(&e)
	switch {
	case e.Namespace == "full":
		w.WriteHeader(http.StatusForbidden)
	case slices.ContainsFunc(r.events, func(had corev1.Event) bool { return had.Name == e.Name }):
		w.WriteHeader(http.StatusConflict)
		json.NewEncoder(w).Encode(metav1.Status{TypeMeta: metav1.TypeMeta{APIVersion: "v1", Kind: "Status"}, Status: "Failure", Reason: metav1.StatusReasonAlreadyExists})
	default:
		r.events = append(r.events, e)
		json.NewEncoder(w).Encode(e)
	}
	return w.Result(), nil
}

func (r *podRig) addPod(namespace, name string) {
	p := &podObject{ObjectMeta: metav1.ObjectMeta{Namespace: namespace, Name: name, UID: types.UID(name), CreationTimestamp: metav1.Now()}}
	p.Spec.ServiceAccountName, p.Spec.InitContainers = "default", []container{{Name: inject.SidecarName}}
	p.Spec.Containers = []container{{Ports: []corev1.ContainerPort{{ContainerPort: 8080}, {ContainerPort: 53, Protocol: corev1.ProtocolUDP}}}}
	r.writer.pods.store.Add(p)
}

// addObject creates a Workload object in the namespace shop.
func (r *podRig) addObject(attest string) *document {
	var o unstructured.Unstructured
	if err := o.UnmarshalJSON([]byte(`{"apiVersion": "ztmesh.dev/v1alpha1", "kind": "Workload", "metadata": {"namespace": "shop", "name": "web", "generation": 1},
		"spec": {"attest": ` + attest + `}, "status": {"observedGeneration": -1}}`)); err != nil {
		r.t.Fatal(err)
	}
	d, err := reduce[document](&o)
	if err != nil {
		r.t.Fatal(err)
	}
	r.writer.kinds[slices.Index(spec.Kinds(), spec.KindWorkload)].store.Add(d)
	return d
}

// expect advances the clock and runs the step. It then checks the total number of events, and whether the pod named
// web should delay its start.
func (r *podRig) expect(after time.Duration, events int, pending bool) {
	r.t.Helper()
	time.Sleep(after)
	if _, err := r.writer.step(r.t.Context()); err != nil {
		r.t.Fatal(err)
	}
	if _, got, err := r.WaitingPod(r.t.Context(), "main", "web"); err != nil || got != pending || len(r.events) != events {
		r.t.Fatalf("pending is %v, want %v; got %d events, want %d: %v", got, pending, len(r.events), events, err)
	}
}

func (r *podRig) view() *view.View {
	_, v, err := r.cfg.current()
	if err != nil {
		r.t.Fatal(err)
	}
	return v
}

func (r *podRig) storeMesh(clusters string) {
	r.store([]*ztv1.File{{Content: []byte("{apiVersion: ztmesh.dev/v1alpha1, kind: Mesh, metadata: {namespace: mesh, name: mesh}, " +
		"spec: {trustDomain: shop.example, kubernetes: [" + clusters + "]}}")}})
}

// TestEventSaysWhatToAdd checks that a pod gets one event per period, and that the document in the event gives the pod
// its Workload.
func TestEventSaysWhatToAdd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newPodRig(t)
		r.storeMesh(`{name: main, owns: ["*"]}`)
		r.addPod("shop", "web")
		r.expect(0, 0, true)
		r.expect(podGrace, 1, false)
		r.expect(time.Minute, 1, false)
		clear(r.writer.sent) // as on a new leader
		r.expect(time.Minute, 1, false)
		if r.reviews != 1 {
			t.Errorf("four queries caused %d token reviews, want 1", r.reviews)
		}
		if _, _, err := r.WaitingPod(t.Context(), "main", "forged"); err == nil {
			t.Error("a forged token was accepted")
		}
		r.expect(repeatEvent, 2, false)
		if got := r.writer.waitingProblems(r.view()); len(got) != 1 || got[0].namespace != "shop" || !strings.HasPrefix(got[0].text, "1 pod has no access to the mesh") {
			t.Errorf("the status has the problems %q", got)
		}
		e := r.events[0]
		_, document, found := strings.Cut(e.Message, `"kubectl apply -f -": `)
		if !found || e.Reason != "NoWorkload" || e.InvolvedObject.UID != "web" || !strings.Contains(document, "serves: [{name: tcp-8080, port: 8080, protocol: tcp}]") {
			t.Fatalf("got the event %+v", e)
		}
		if _, problems := spec.Parse([]spec.File{{Content: []byte(document)}}); len(problems) > 0 {
			t.Fatal(problems)
		}
		r.store([]*ztv1.File{{Content: []byte(document)}})
		r.expect(repeatEvent, 2, false)
		if got := r.writer.waitingProblems(r.view()); got != nil {
			t.Errorf("the status still has the problems %q", got)
		}
	})
}

// TestPodWaitsForObject checks that a pod waits, without an event, until the servers have rejected its Workload object.
func TestPodWaitsForObject(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newPodRig(t)
		r.addPod("shop", "web")
		d := r.addObject(`{"kubernetes": {"cluster": "main", "serviceAccount": "default"}}`)
		r.expect(time.Minute, 0, true)
		d.Status.setVerdict(d, "Refused", "ZT1234: a typo")
		r.expect(0, 1, false)
		if got := r.events[0].Message; !strings.HasSuffix(got, "Workload shop/web would select it, but was not accepted: ZT1234: a typo") {
			t.Errorf("got the message %q", got)
		}
		d.Generation++
		r.expect(0, 1, true)
		r.addObject(`"invalid"`)
		r.expect(0, 2, false)
		if got := r.events[1].Message; !strings.Contains(got, "ztctl apply --merge") {
			t.Errorf("for a namespace that the cluster does not own, got the message %q", got)
		}
	})
}

// TestEventsAreLimited checks that a namespace that rejects events does not keep other pods from getting theirs.
func TestEventsAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newPodRig(t)
		for i := range 2 * maxEvents {
			r.addPod("full", fmt.Sprint("full-", i))
			r.addPod("shop", fmt.Sprint("shop-", i))
		}
		time.Sleep(podGrace)
		for i := range 4 {
			if r.writer.step(t.Context()); len(r.writer.sent) != (i+1)*maxEvents {
				t.Fatalf("%d steps made %d attempts", i+1, len(r.writer.sent))
			}
		}
		if _, err := r.writer.step(t.Context()); err != nil || len(r.events) != 2*maxEvents {
			t.Errorf("got %d events, want %d: %v", len(r.events), 2*maxEvents, err)
		}
	})
}

func TestInjectWithoutWorkload(t *testing.T) {
	r := newPodRig(t)
	check := func(wantArgument, wantWarning bool) {
		t.Helper()
		changes, warnings, err := r.admitPod(false)("main", &admissionv1.AdmissionRequest{Namespace: "shop", Object: runtime.RawExtension{
			Raw: []byte(`{"spec": {"serviceAccountName": "web", "containers": [{"name": "app"}]}}`),
		}})
		patch, _ := json.Marshal(changes)
		if err != nil || !bytes.Contains(patch, []byte("/idle/")) || bytes.Contains(patch, []byte("--workload")) != wantArgument || (warnings != nil) != wantWarning {
			t.Errorf("got the patch %s and the warnings %q: %v", patch, warnings, err)
		}
	}
	check(false, true)
	r.addObject(`{"kubernetes": {"cluster": "main"}}`)
	check(false, false)
	r.store([]*ztv1.File{{Content: []byte("{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: web}, " +
		"spec: {attest: {kubernetes: {cluster: main}}, serves: [{name: http, port: 80, protocol: http}]}}")}})
	check(true, false)
}

func (r *podRig) ApplyFromSettings(_ context.Context, _ string, req *ztv1.ApplyRequest) ([]*ztv1.Problem, error) {
	r.store(req.Files)
	return nil, nil
}

// TestSeedOwns checks that the Mesh follows the servers' setting until an admin applies a Mesh.
func TestSeedOwns(t *testing.T) {
	r := newPodRig(t)
	seed := func(setting, want string, revision uint64) {
		t.Helper()
		r.writer.owns = strings.Fields(setting)
		if _, err := r.writer.seedOwns(t.Context(), r); err != nil {
			t.Fatal(err)
		}
		got, problems := strings.Join(spec.Cluster(r.view().Mesh(), "main").GetOwns(), " "), r.writer.ownsProblems(r.view())
		if got != want || r.st.Revision() != revision || (problems == nil) != (setting == want) {
			t.Errorf("the Mesh of revision %d has %q, want %d and %q; the problems are %q", r.st.Revision(), got, revision, want, problems)
		}
	}
	first := r.st.Index() + 1
	seed("*", "*", first)
	seed("*", "*", first)
	seed("shop team-*", "shop team-*", first+1)
	r.storeMesh("{name: main, owns: [bank]}")
	seed("shop", "bank", first+2)
	r.storeMesh("")
	seed("shop", "", first+3)

	for text, valid := range map[string]bool{"main=team-*": true, "main=*": true, "main=mesh": false, "main": false, "main=[a]": false, "main=A": false} {
		if _, _, err := ParseOwns(text); (err == nil) != valid {
			t.Errorf("%s: got the error %v", text, err)
		}
	}
}
