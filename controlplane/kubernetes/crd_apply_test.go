package kubernetes

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"path"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// documentRig runs an applier in a synctest bubble. It acts as both the Kubernetes API server and the leader.
type documentRig struct {
	Log
	API
	t       *testing.T
	applier *applier

	// These optional hooks must be set before the first object is created.
	validate   func(ctx context.Context, files []string) ([]*ztv1.Problem, error)
	beforeList func(ctx context.Context, namespace string)
	beforeFind func(revision uint64)
	// missing is a resource that is not installed, and missingStatus is the status of the requests for it.
	missing       string
	missingStatus int

	mu      sync.Mutex // guards the fields below
	st      *state.State
	applied []string // for each accepted apply, its file names
}

func newDocumentRig(t *testing.T) *documentRig {
	r := &documentRig{t: t, st: state.New()}
	r.commit(&logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{
		TrustDomain: "shop.example", ClusterId: "c", Admin: &logv1.Admin{Name: "root", Role: "admin"},
	}}})
	r.store([]*ztv1.File{{Content: []byte("{apiVersion: ztmesh.dev/v1alpha1, kind: Mesh, metadata: {namespace: mesh, name: mesh}, " +
		"spec: {trustDomain: shop.example, kubernetes: [{name: main, owns: [bank, other, shop]}]}}")}})
	client, err := dynamic.NewForConfig(&rest.Config{Host: "http://kubernetes.invalid", Transport: r, QPS: -1})
	if err != nil {
		t.Fatal(err)
	}
	c := &cluster{name: "main", client: client, cfg: Config{Log: r, Views: view.NewCache(), Now: time.Now, Logger: slog.New(slog.DiscardHandler)}}
	c.documents.Signal = broadcast.New()
	if c.documents.discovery, err = rest.UnversionedRESTClientFor(dynamic.ConfigFor(&rest.Config{Host: "http://kubernetes.invalid", Transport: r, QPS: -1})); err != nil {
		t.Fatal(err)
	}
	c.services.store = cache.NewStore(cache.MetaNamespaceKeyFunc)
	c.services.store.Add(&serviceObject{ObjectMeta: metav1.ObjectMeta{Namespace: "default", Name: "kubernetes", UID: "1"}})
	for _, kind := range spec.Kinds() {
		c.kinds = append(c.kinds, objects[document]{resourceOf(kind), cache.NewStore(cache.MetaNamespaceKeyFunc)})
	}
	r.applier = newApplier(c, r)
	r.applier.lifetime = t.Context()
	for _, step := range []func(context.Context) (time.Duration, error){r.applier.step, r.applier.addBlocks} {
		go lead(t.Context(), c.cfg, "test", c.documents.Signal, step)
	}
	return r
}

func (r *documentRig) commit(e *logv1.Entry) {
	e.Format = state.FormatOf(e)
	var result state.Result
	if r.st, result = state.Apply(r.st, r.st.Index()+1, e); result.Err != nil {
		r.t.Error(result.Err)
	}
}

func (r *documentRig) store(files []*ztv1.File) {
	apply := &logv1.Apply{ValidatedAt: r.st.Revision()}
	for _, f := range files {
		docs, _ := spec.Parse([]spec.File{{Content: f.Content}})
		k := docs[0].Key()
		apply.Puts = append(apply.Puts, &logv1.Put{Key: &logv1.Key{Kind: k.Kind, Namespace: k.Namespace, Name: k.Name}, Document: spec.Canonical(docs[0])})
	}
	r.commit(&logv1.Entry{Op: &logv1.Entry_Apply{Apply: apply}})
}

func (r *documentRig) IsLeader() bool { return true }

func (r *documentRig) State() *state.State {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.st
}

func (r *documentRig) ApplyFromCluster(ctx context.Context, _ string, req *ztv1.ApplyRequest) (*ztv1.ApplyResponse, []*ztv1.Problem, error) {
	var names []string
	for _, f := range req.Files {
		names = append(names, f.Name)
	}
	if r.validate != nil {
		if problems, err := r.validate(ctx, names); problems != nil || err != nil {
			return nil, problems, err
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.store(req.Files)
	r.applied = append(r.applied, strings.Join(names, ", "))
	r.applier.documents.Send()
	return &ztv1.ApplyResponse{Revision: r.st.Revision()}, nil, nil
}

func (r *documentRig) Progress(revision uint64) (func() (int, int), error) {
	if r.beforeFind != nil {
		r.beforeFind(revision)
	}
	return func() (int, int) { return 1, 1 }, nil
}

// RoundTrip lists objects and patches their status.
func (r *documentRig) RoundTrip(req *http.Request) (*http.Response, error) {
	_, tail, namespaced := strings.Cut(req.URL.Path, "/namespaces/")
	if !namespaced || path.Base(tail) == r.missing {
		return r.discover(namespaced), nil
	}
	parts := strings.Split(tail, "/") // the namespace, the resource, and optionally a name
	kind := r.applier.kinds[slices.IndexFunc(r.applier.kinds, func(o objects[document]) bool { return o.resource.Resource == parts[1] })]
	items := []any{}
	if req.Method == http.MethodPatch {
		d := *kind.get(parts[0], parts[2])
		var patch document
		json.NewDecoder(req.Body).Decode(&patch)
		d.Status = patch.Status
		kind.store.Update(&d)
	} else if r.beforeList != nil {
		r.beforeList(req.Context(), parts[0])
	}
	for d := range kind.all {
		if d.Namespace == parts[0] {
			items = append(items, map[string]any{"apiVersion": spec.APIVersion, "kind": d.Kind, "metadata": d.ObjectMeta, "spec": map[string]any{}})
		}
	}
	w := httptest.NewRecorder()
	w.Header().Set("Content-Type", "application/json")
	json.NewEncoder(w).Encode(map[string]any{"apiVersion": spec.APIVersion, "kind": "List", "items": items})
	return w.Result(), req.Context().Err()
}

// discover lists the installed resources, or rejects a request for the missing one.
func (r *documentRig) discover(forMissing bool) *http.Response {
	w := httptest.NewRecorder()
	if w.Header().Set("Content-Type", "application/json"); forMissing {
		w.WriteHeader(r.missingStatus)
		return w.Result()
	}
	var list metav1.APIResourceList
	for _, kind := range r.applier.kinds {
		if kind.resource.Resource != r.missing {
			list.APIResources = append(list.APIResources, metav1.APIResource{Name: kind.resource.Resource})
		}
	}
	json.NewEncoder(w).Encode(list)
	return w.Result()
}

// TestKindWithoutCRD checks that the other kinds are applied while a cluster lacks the CRD of a new kind. The status
// depends on whether the servers already have the new chart's permissions.
func TestKindWithoutCRD(t *testing.T) {
	for _, status := range []int{http.StatusNotFound, http.StatusForbidden} {
		synctest.Test(t, func(t *testing.T) {
			r := newDocumentRig(t)
			r.missing, r.missingStatus = "serviceroutes", status
			r.create(promptly, "Workload shop/web")
			r.wantApplied("Workload shop/web")
		})
	}
}

// locate parses a key such as "Workload shop/web".
func (r *documentRig) locate(key string) (in objects[document], kind, namespace, name string) {
	kind, ref, _ := strings.Cut(key, " ")
	return r.applier.kinds[slices.Index(spec.Kinds(), kind)], kind, path.Dir(ref), path.Base(ref)
}

// create creates objects and then advances the bubble's clock.
func (r *documentRig) create(then time.Duration, keys ...string) {
	for _, key := range keys {
		in, kind, namespace, name := r.locate(key)
		in.store.Add(&document{Kind: kind, ObjectMeta: metav1.ObjectMeta{Namespace: namespace, Name: name, UID: types.UID(key), Generation: 1}})
	}
	r.applier.documents.Send()
	time.Sleep(then)
	synctest.Wait()
}

func (r *documentRig) wantApplied(want ...string) {
	r.t.Helper()
	r.mu.Lock()
	defer r.mu.Unlock()
	if diff := cmp.Diff(want, r.applied); diff != "" {
		r.t.Errorf("accepted applies (-want +got):\n%s", diff)
	}
}

func (r *documentRig) wantReason(key, condition, want string) {
	r.t.Helper()
	in, _, namespace, name := r.locate(key)
	if got := meta.FindStatusCondition(in.get(namespace, name).Status.Conditions, condition); got == nil || got.Reason != want {
		r.t.Errorf("%s has the condition %v, want %s with the reason %s", key, got, condition, want)
	}
}

// promptly is much shorter than stepTimeout, which is how long a slow namespace can take.
const promptly = 8 * time.Second

// TestOneNamespaceCannotDelayAnother checks that a namespace is applied and reported promptly, whatever goes
// wrong with a namespace that changes at the same time.
func TestOneNamespaceCannotDelayAnother(t *testing.T) {
	whenOther := func(fail func(context.Context) error) func(*documentRig) {
		return func(r *documentRig) {
			r.validate = func(ctx context.Context, files []string) ([]*ztv1.Problem, error) {
				if slices.Contains(files, "Workload other/w") {
					return nil, fail(ctx)
				}
				return nil, nil
			}
		}
	}
	for name, c := range map[string]struct {
		arrange func(*documentRig)
		reason  string // the eventual reason of the other namespace's Accepted condition, if any
	}{
		"validation never ends": {whenOther(func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() }), "TooLarge"},
		"validation times out":  {whenOther(func(context.Context) error { return context.DeadlineExceeded }), "TooLarge"},
		"the apply fails":       {whenOther(func(context.Context) error { return errors.New("internal error") }), ""},
		"listing never ends": {func(r *documentRig) {
			r.beforeList = func(ctx context.Context, namespace string) {
				if namespace == "other" {
					<-ctx.Done()
				}
			}
		}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newDocumentRig(t)
				c.arrange(r)
				r.create(promptly, "Workload other/w", "Workload shop/web")
				r.wantApplied("Workload shop/web")
				r.wantReason("Workload shop/web", enforced, enforced)
				r.create(promptly, "Workload bank/api")
				r.wantApplied("Workload shop/web", "Workload bank/api")
				if r.create(stepTimeout); c.reason != "" {
					r.wantReason("Workload other/w", accepted, c.reason)
				}
			})
		})
	}
}

// TestSlowNamespaceIsEventuallyApplied checks that slow work finishes in the background: the validation, and
// then the search for the affected proxies.
func TestSlowNamespaceIsEventuallyApplied(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newDocumentRig(t)
		validated, found := make(chan struct{}), make(chan struct{})
		r.validate = func(context.Context, []string) ([]*ztv1.Problem, error) { <-validated; return nil, nil }
		r.beforeFind = func(revision uint64) {
			if revision == r.State().NamespaceRevision("other") {
				<-found
			}
		}
		r.create(promptly, "Workload other/w")
		close(validated)
		r.create(promptly)
		r.wantReason("Workload other/w", enforced, "Pending")
		r.create(promptly, "Workload shop/web")
		r.wantReason("Workload shop/web", enforced, enforced)
		close(found)
		r.create(promptly)
		r.wantReason("Workload other/w", enforced, enforced)
		r.wantApplied("Workload other/w", "Workload shop/web")
	})
}

// TestDependentNamespacesSurviveASplit checks that a slow batch is applied if its namespaces are valid only
// together.
func TestDependentNamespacesSurviveASplit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newDocumentRig(t)
		r.validate = func(ctx context.Context, files []string) ([]*ztv1.Problem, error) {
			if len(files) == 1 {
				return []*ztv1.Problem{{File: files[0]}}, nil
			}
			time.Sleep(3 * patience)
			return nil, ctx.Err()
		}
		r.create(promptly, "Workload bank/api", "Workload shop/web")
		r.wantApplied("Workload bank/api, Workload shop/web")
		r.wantReason("Workload shop/web", accepted, accepted)
	})
}

// TestNewBlockIsAppliedAtOnce checks that a new Block waits neither for its batch nor for its namespace, and
// that files from before the Block are not applied after it.
func TestNewBlockIsAppliedAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newDocumentRig(t)
		release := make(chan struct{})
		r.validate = func(ctx context.Context, files []string) ([]*ztv1.Problem, error) {
			switch {
			case !slices.Contains(files, "Workload shop/web"):
				return nil, nil
			case len(files) == 1:
				<-release
				return nil, ctx.Err()
			}
			return []*ztv1.Problem{{File: "Workload shop/web"}}, nil
		}
		r.create(promptly, "Workload shop/web")
		r.create(quiet/10, "Block shop/stop", "Block foreign/stop")
		r.wantApplied("Block shop/stop")
		close(release)
		r.create(promptly)
		r.wantApplied("Block shop/stop")
		r.wantReason("Workload shop/web", accepted, "Refused")
		r.wantReason("Block shop/stop", enforced, enforced)
	})
}
