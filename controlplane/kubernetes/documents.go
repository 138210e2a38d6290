package kubernetes

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

const (
	// Kubernetes has no transactions: kubectl and Helm send one object after the other. They are taken for one change
	// when none has come for quiet, or after maxBatch.
	quiet    = time.Second
	maxBatch = 10 * time.Second
	// retryRefused is when a refused namespace is tried again although nothing has changed, because time may solve a
	// problem.
	retryRefused = 30 * time.Second
)

// originAnnotation of a document has the origin of its object.
const originAnnotation = "kubernetes.ztmesh.dev/cluster"

// version identifies the objects of a namespace. Their status has no part in it. It is zero without objects.
type version [sha256.Size]byte

// with returns the version with one more object. Their order does not matter.
func (v version) with(d *document) version {
	for i, b := range sha256.Sum256(fmt.Append(nil, d.UID, " ", d.Generation, d.Labels)) {
		v[i] ^= b
	}
	return v
}

// attempt is the last time that the objects of a namespace were applied.
type attempt struct {
	version            version
	revision           uint64 // of the mesh afterwards
	when               time.Time
	problems, warnings []*ztv1.Problem
}

// applier applies the objects of the namespaces that a cluster owns. Like the files of `ztctl apply`, they are all that
// there is of a namespace, and take effect together or not at all.
type applier struct {
	*cluster
	api         API
	versions    map[string]version // as last seen, by namespace
	first, last time.Time          // of the changes in the current batch; first is zero if there is none
	attempts    map[string]attempt // by namespace
	progress    map[uint64]func() (confirmed, affected int)
}

func newApplier(c *cluster, api API) *applier {
	return &applier{cluster: c, api: api, attempts: map[string]attempt{}}
}

// allDocuments returns the objects of all kinds.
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
	st, v, err := a.cfg.current()
	if err != nil {
		return 0, err
	}
	var errs []error
	batch := map[string][]*ztv1.File{}
	due, began := a.due(st, v), a.cfg.Now()
	for _, ns := range due {
		if a.cfg.Now().Sub(began) > stepTimeout/2 { // a new leader reads all; the next step goes on
			break
		}
		if files, err := a.read(ctx, ns); err != nil {
			errs = append(errs, err)
		} else {
			batch[ns] = files
		}
	}
	errs = append(errs, a.apply(ctx, batch))
	settled, err := a.report(ctx, docs)
	if err = errors.Join(append(errs, err)...); !settled || len(batch) < len(due) {
		return progressInterval, err
	}
	return retryRefused, err
}

// batchEnds notes the versions of the namespaces, and returns how long to wait for further changes.
func (a *applier) batchEnds(docs []*document) time.Duration {
	now, versions := a.cfg.Now(), map[string]version{}
	for _, d := range docs {
		versions[d.Namespace] = versions[d.Namespace].with(d)
	}
	if !maps.Equal(versions, a.versions) {
		a.versions, a.first, a.last = versions, cmp.Or(a.first, now), now
	}
	pause := min(a.last.Add(quiet).Sub(now), a.first.Add(maxBatch).Sub(now))
	if pause <= 0 {
		a.first = time.Time{}
	}
	return pause
}

// due returns the namespaces to apply: those that have changed, and with them those that were refused, which may have
// been waiting for just that.
func (a *applier) due(st *state.State, v *view.View) []string {
	var changed, refused []string
	for _, ns := range spec.Cluster(v.Mesh(), a.name).GetOwns() {
		switch last, tried := a.attempts[ns]; {
		case a.versions[ns] == version{} && !a.hasWritten(v, ns): // handing a namespace over too early deletes nothing
		case !tried || last.version != a.versions[ns] || last.revision < st.NamespaceRevision(ns):
			changed = append(changed, ns)
		case last.problems == nil:
		case last.revision < st.Revision() || a.cfg.Now().Sub(last.when) >= retryRefused:
			changed = append(changed, ns)
		default:
			refused = append(refused, ns)
		}
	}
	if changed == nil {
		return nil
	}
	return append(changed, refused...)
}

// origin returns the name of the cluster and what tells it from one that was built again under that name, which has
// no objects yet although nobody has deleted any. It is "" until that is known.
func (c *cluster) origin() string {
	if api := c.services.get(metav1.NamespaceDefault, "kubernetes"); api != nil {
		return c.name + "/" + string(api.UID)
	}
	return ""
}

// hasWritten reports whether a namespace has documents that came from this cluster.
func (c *cluster) hasWritten(v *view.View, namespace string) bool {
	for d := range v.OfNamespace(namespace) {
		if from, ok := d.GetMetadata().GetAnnotations()[originAnnotation]; ok && from == c.origin() {
			return true
		}
	}
	return false
}

// read returns the objects of a namespace as files. It asks the API server itself: what a new leader has in memory
// may be old, and would bring back a grant that was deleted.
func (a *applier) read(ctx context.Context, namespace string) (files []*ztv1.File, err error) {
	var read version
	for _, kind := range a.kinds {
		list, err := a.client.Resource(kind.resource).Namespace(namespace).List(ctx, metav1.ListOptions{})
		if err != nil {
			return nil, err
		}
		for _, object := range list.Items {
			d, err := reduce[document](&object)
			if err != nil {
				return nil, err
			}
			file, err := fileOf(a.origin(), &object)
			if err != nil {
				return nil, err
			}
			read, files = read.with(d), append(files, &ztv1.File{Name: file.Name, Content: file.Content})
		}
	}
	if read != a.versions[namespace] {
		return nil, fmt.Errorf("the objects of %s are still changing", namespace)
	}
	return files, nil
}

// fileOf returns an object as a file, which has the name that problems give a stored document.
func fileOf(origin string, o *unstructured.Unstructured) (spec.File, error) {
	meta := map[string]any{"namespace": o.GetNamespace(), "name": o.GetName(), "annotations": map[string]string{originAnnotation: origin}}
	if labels := o.GetLabels(); len(labels) > 0 {
		meta["labels"] = labels
	}
	fields := maps.Clone(o.Object)
	fields["metadata"] = meta
	delete(fields, "status")
	content, err := json.MarshalIndent(fields, "", " ")
	return spec.File{Name: spec.Key{Kind: o.GetKind(), Namespace: o.GetNamespace(), Name: o.GetName()}.String(), Content: content}, err
}

// apply applies namespaces in one revision. If that is refused, it applies those without problems together and the
// others one by one, so that no team holds up another.
func (a *applier) apply(ctx context.Context, batch map[string][]*ztv1.File) error {
	if len(batch) == 0 {
		return nil
	}
	namespaces := slices.Sorted(maps.Keys(batch))
	req := &ztv1.ApplyRequest{}
	for _, ns := range namespaces {
		if req.Files = append(req.Files, batch[ns]...); len(batch[ns]) == 0 {
			req.Empties = append(req.Empties, ns)
		}
	}
	before := a.cfg.Log.State().Revision()
	resp, problems, err := a.api.ApplyFromCluster(ctx, a.name, req)
	if err != nil {
		return err
	}
	if problems == nil || len(batch) == 1 {
		for ns := range batch {
			if problems != nil && a.attempts[ns].version != a.versions[ns] {
				a.cfg.Logger.Warn("objects refused", "namespace", ns, "problems", describe(problems))
			}
			a.attempts[ns] = attempt{a.versions[ns], max(before, resp.GetRevision()), a.cfg.Now(), problems, resp.GetWarnings()}
		}
		return nil
	}
	sound := maps.Clone(batch)
	maps.DeleteFunc(sound, func(ns string, _ []*ztv1.File) bool {
		return slices.ContainsFunc(problems, func(p *ztv1.Problem) bool { return strings.Contains(p.File, " "+ns+"/") })
	})
	if len(sound) == len(batch) { // such as an Assertion of the whole mesh, which does not say who breaks it
		clear(sound)
	}
	errs := []error{a.apply(ctx, sound)}
	for _, ns := range namespaces {
		if _, done := sound[ns]; !done {
			errs = append(errs, a.apply(ctx, map[string][]*ztv1.File{ns: batch[ns]}))
		}
	}
	return errors.Join(errs...)
}
