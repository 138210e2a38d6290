package kubernetes

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

const (
	// retryRejected is how often the leader retries applying a namespace's rejected objects. The leader
	// retries even if the objects have not changed, because some problems resolve with time.
	retryRejected = 30 * time.Second
)

// version is a fingerprint of the objects in a namespace, excluding their status fields. A namespace without
// objects has the zero version.
type version [sha256.Size]byte

// The "with" method adds an object to a fingerprint and returns the new fingerprint. The result does not
// depend on the order in which objects are added.
func (v version) with(d *document) version {
	for i, b := range sha256.Sum256(fmt.Append(nil, d.UID, " ", d.Generation, d.Labels)) {
		v[i] ^= b
	}
	return v
}

// attempt describes the most recent attempt to apply a namespace's objects.
type attempt struct {
	version            version
	revision           uint64 // the mesh revision after the attempt
	when               time.Time
	problems, warnings []*ztv1.Problem
	err                error // set if the objects were neither accepted nor rejected
}

// tooLarge reports whether the attempt failed in a way that an immediate retry would repeat, because the
// objects took too long to validate or did not fit in one revision.
func (t attempt) tooLarge() bool {
	return errors.Is(t.err, context.DeadlineExceeded) && !errors.Is(t.err, apierr.ErrUnknown) || errors.Is(t.err, apierr.ErrTooLarge)
}

// snapshot holds the objects of a namespace as spec files.
type snapshot struct {
	version version
	files   []*ztv1.File
}

// applier applies the ztmesh objects from the namespaces that a Kubernetes cluster owns. Like the files
// passed to `ztctl apply`, the objects define the complete contents of a namespace and take effect
// atomically.
type applier struct {
	*cluster
	api         API
	versions    map[string]version               // the last observed version of each namespace
	first, last time.Time                        // when the current batch's first and last changes arrived; first is zero between batches
	attempts    map[string]attempt               // by namespace
	reads       map[string]*task[snapshot]       // reads that continue in the background, by namespace
	progress    map[revisionPart]*task[progress] // the searches that the last report used, by revision

	lifetime context.Context // ends when the applier stops
	tasks    sync.WaitGroup

	// The mutex guards the fields below, which are shared with the step that adds Blocks.
	mu       sync.Mutex
	jobs     map[string]*job // applies whose results have not been recorded yet, by namespace
	adding   map[string]bool // namespaces whose new Blocks are being applied
	outdated map[string]bool // namespaces whose last read may have missed a new Block
	early    map[types.UID]earlyBlock
}

func newApplier(c *cluster, api API) *applier {
	return &applier{
		cluster: c, api: api, lifetime: context.Background(), attempts: map[string]attempt{}, reads: map[string]*task[snapshot]{},
		jobs: map[string]*job{}, adding: map[string]bool{}, outdated: map[string]bool{}, early: map[types.UID]earlyBlock{},
	}
}

// allDocuments returns the cluster's ztmesh objects of every kind.
func (c *cluster) allDocuments() (out []*document) {
	for _, kind := range c.kinds {
		out = slices.AppendSeq(out, kind.all)
	}
	return out
}

func (a *applier) step(ctx context.Context) (time.Duration, error) {
	if a.origin() == "" {
		return quiet, nil
	}
	docs := a.allDocuments()
	if pause := a.batchEnds(docs); pause > 0 {
		return pause, nil
	}
	errs := []error{a.collect()}
	st, v, err := a.cfg.current()
	if err != nil {
		return 0, err
	}
	batch := map[string][]*ztv1.File{}
	due, began := a.due(st, v), a.cfg.Now()
	maps.DeleteFunc(a.reads, func(ns string, t *task[snapshot]) bool { return t.finished() && !slices.Contains(due, ns) })
	for _, ns := range due {
		if a.cfg.Now().Sub(began) > stepTimeout/2 { // a new leader must read every namespace; the next step continues the work
			break
		}
		if files, ok, err := a.read(ctx, ns); err != nil {
			errs = append(errs, err)
		} else if ok {
			batch[ns] = files
		}
	}
	errs = append(errs, a.apply(ctx, batch))
	settled, err := a.report(ctx, docs)
	if err = errors.Join(append(errs, err)...); !settled || len(batch) < len(due) || a.busy() {
		return progressInterval, err
	}
	return retryRejected, err
}

// busy reports whether work continues in the background or must be retried soon.
func (a *applier) busy() bool {
	for _, last := range a.attempts {
		if last.err != nil && !last.tooLarge() && a.cfg.Now().Sub(last.when) < retryRejected {
			return true
		}
	}
	return len(a.reads)+len(a.running()) > 0
}

// due returns the namespaces whose objects need to be applied. If any namespace has changed, the result also
// includes every namespace whose objects were previously rejected, because the change may have fixed the
// cause of the rejection.
func (a *applier) due(st *state.State, v *view.View) []string {
	var changed, rejected []string
	running := a.running()
	for _, ns := range a.owned(st, v, slices.Collect(maps.Keys(a.versions))) {
		switch last, tried := a.attempts[ns]; {
		case running[ns] != nil || a.reads[ns] != nil && !a.reads[ns].finished():
		case a.versions[ns] == version{} && !a.hasWritten(v, ns): // skip the namespace, so that its documents are not deleted if the cluster takes ownership before creating any objects
		case !tried || last.version != a.versions[ns] || last.revision < st.NamespaceRevision(ns):
			changed = append(changed, ns)
		case last.err != nil:
			if age := a.cfg.Now().Sub(last.when); age >= retryRejected || age >= retryPause && !last.tooLarge() {
				changed = append(changed, ns)
			}
		case last.problems == nil:
		case last.revision < st.Revision() || a.cfg.Now().Sub(last.when) >= retryRejected:
			changed = append(changed, ns)
		default:
			rejected = append(rejected, ns)
		}
	}
	if changed == nil {
		return nil
	}
	return append(changed, rejected...)
}

// origin returns the Kubernetes cluster's name and UID, or "" if the UID is not known yet. The UID is that of
// the cluster's default/kubernetes Service.
//
// The UID distinguishes a rebuilt cluster from an earlier cluster with the same name. A rebuilt cluster
// starts without ztmesh objects. If it were mistaken for the earlier cluster, the documents that came from
// the earlier cluster would be deleted.
func (c *cluster) origin() string {
	if api := c.services.get(metav1.NamespaceDefault, "kubernetes"); api != nil {
		return c.name + "/" + string(api.UID)
	}
	return ""
}

// hasWritten reports whether a namespace has documents that came from this cluster's ztmesh objects.
func (c *cluster) hasWritten(v *view.View, namespace string) bool {
	for d := range v.OfNamespace(namespace) {
		if from, ok := d.GetMetadata().GetAnnotations()[spec.OriginAnnotation]; ok && from == c.origin() && !d.IsDerived() {
			return true
		}
	}
	return false
}

// read returns a namespace's objects as spec files. If the objects take long to read, read returns false and
// continues in the background. A later call then returns the files.
func (a *applier) read(ctx context.Context, namespace string) (files []*ztv1.File, ok bool, err error) {
	t := a.reads[namespace]
	if t == nil {
		a.mu.Lock()
		delete(a.outdated, namespace)
		a.mu.Unlock()
		t = startTask(a, func(ctx context.Context) (s snapshot, err error) {
			for _, kind := range a.kinds {
				if err := a.list(ctx, kind.resource, namespace, func(d *document, file *ztv1.File) {
					s.version, s.files = s.version.with(d), append(s.files, file)
				}); err != nil {
					return s, err
				}
			}
			return s, nil
		})
	}
	if !t.await(ctx) {
		a.reads[namespace] = t
		return nil, false, nil
	}
	delete(a.reads, namespace)
	if t.err == nil && t.result.version != a.versions[namespace] {
		return nil, false, fmt.Errorf("the objects in namespace %s changed while they were being read", namespace)
	}
	return t.result.files, t.err == nil, t.err
}

// list calls f with each object of one resource in a namespace. It queries the API server directly, because a
// new leader's cache may be stale and could restore a deleted Grant.
func (c *cluster) list(ctx context.Context, resource schema.GroupVersionResource, namespace string, f func(*document, *ztv1.File)) error {
	list, err := c.client.Resource(resource).Namespace(namespace).List(ctx, metav1.ListOptions{})
	if notInstalled(ctx, c.documents.discovery, resource, err) {
		return nil
	}
	if err != nil {
		return err
	}
	for _, object := range list.Items {
		d, err := reduce[document](&object)
		if err != nil {
			return err
		}
		file, err := fileOf(c.origin(), &object)
		if err != nil {
			return err
		}
		f(d, &ztv1.File{Name: file.Name, Content: file.Content})
	}
	return nil
}

// fileOf converts a Kubernetes object to a spec file. The file name is the document's key (kind, namespace
// and name). Problem reports identify stored documents by their keys, so they then identify this document in
// the same way.
func fileOf(origin string, o *unstructured.Unstructured) (spec.File, error) {
	meta := map[string]any{"namespace": o.GetNamespace(), "name": o.GetName(), "annotations": map[string]string{spec.OriginAnnotation: origin}}
	if labels := o.GetLabels(); len(labels) > 0 {
		meta["labels"] = labels
	}
	fields := maps.Clone(o.Object)
	fields["metadata"] = meta
	delete(fields, "status")
	content, err := json.MarshalIndent(fields, "", " ")
	return spec.File{Name: spec.Key{Kind: o.GetKind(), Namespace: o.GetNamespace(), Name: o.GetName()}.String(), Content: content}, err
}
