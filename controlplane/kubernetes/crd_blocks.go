package kubernetes

import (
	"context"
	"maps"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/types"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// earlyBlock records an attempt to apply a Block object ahead of the other objects in its namespace.
type earlyBlock struct {
	generation int64
	accepted   bool
}

// addBlocks is the step that applies new Block objects immediately, without waiting for their batch. A new
// Block only denies requests, so it is safe to apply without the other changes to its namespace, even if those
// changes are rejected. Changing or deleting a Block can allow requests, so those changes wait for their batch.
func (a *applier) addBlocks(context.Context) (time.Duration, error) {
	if a.origin() == "" {
		return quiet, nil
	}
	st, v, err := a.cfg.current()
	if err != nil {
		return 0, err
	}
	blocks := a.kinds[slices.Index(spec.Kinds(), spec.KindBlock)]
	a.mu.Lock()
	defer a.mu.Unlock()
	exists, due := map[types.UID]bool{}, map[string][]*document{}
	for d := range blocks.all {
		exists[d.UID] = true
		if _, stored := st.Document(state.Key(d.key())); !stored && !a.adding[d.Namespace] &&
			a.early[d.UID].generation != d.Generation && ownerOf(v, d.Namespace) == a.name {
			due[d.Namespace] = append(due[d.Namespace], d)
		}
	}
	maps.DeleteFunc(a.early, func(uid types.UID, _ earlyBlock) bool { return !exists[uid] })
	for ns, docs := range due {
		// Files that were read before the Blocks were created would remove the Blocks again.
		a.adding[ns], a.outdated[ns] = true, true
		if j := a.jobs[ns]; j != nil {
			j.cancel()
		}
		a.tasks.Go(func() { a.addBlocksTo(ns, docs) })
	}
	return 0, nil
}

// addBlocksTo applies the new Blocks of one namespace and records the result.
func (a *applier) addBlocksTo(namespace string, docs []*document) {
	ctx, cancel := context.WithTimeout(a.lifetime, stepTimeout)
	defer cancel()
	merged, err := a.mergeBlocks(ctx, namespace, docs)
	if err != nil && wait.Sleep(a.lifetime, retryPause) == nil {
		a.cfg.Logger.Warn("new Blocks not applied; the server tries again", "namespace", namespace, "error", err)
	}
	defer a.documents.Send()
	a.mu.Lock()
	defer a.mu.Unlock()
	delete(a.adding, namespace)
	if err == nil {
		for _, d := range docs {
			a.early[d.UID] = earlyBlock{d.Generation, merged[d.UID]}
		}
	}
}

// mergeBlocks adds Block objects to their namespace, and returns the UIDs of the objects that were accepted. A
// rejected Block is not an error, because its batch may contain the documents that it refers to.
func (a *applier) mergeBlocks(ctx context.Context, namespace string, docs []*document) (map[types.UID]bool, error) {
	wanted, merged := map[types.UID]int64{}, map[types.UID]bool{}
	for _, d := range docs {
		wanted[d.UID] = d.Generation
	}
	req := &ztv1.ApplyRequest{Merge: true, Detail: ztv1.Detail_DETAIL_NAMES}
	err := a.list(ctx, resourceOf(spec.KindBlock), namespace, func(d *document, file *ztv1.File) {
		if generation, ok := wanted[d.UID]; ok && generation == d.Generation {
			req.Files, merged[d.UID] = append(req.Files, file), true
		}
	})
	if err != nil || len(req.Files) == 0 {
		return nil, err
	}
	if _, problems, err := a.api.ApplyFromCluster(ctx, a.name, req); err != nil || problems != nil {
		return nil, err
	}
	return merged, nil
}

// acceptedEarly reports whether an object is a Block whose current generation was applied ahead of its batch.
func (a *applier) acceptedEarly(d *document) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.early[d.UID] == earlyBlock{d.Generation, true}
}
