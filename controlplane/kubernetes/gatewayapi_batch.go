package kubernetes

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/api/meta"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/gatewayapi"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// routeBatches holds back the changed routes of a namespace until the rest of the same "kubectl apply" has taken effect.
// Requests would otherwise reach a new backend before its Grant, or find no route while a route is renamed.
type routeBatches struct {
	seen map[spec.Key]version
	open map[string]*routeBatch // by namespace
}

type routeBatch struct {
	first, last time.Time
	routes      map[spec.Key]bool
}

// resume makes the stored routes count as changed, because the previous leader may have been in the middle of a batch.
func (b *routeBatches) resume(stored []spec.Key) {
	b.seen = map[spec.Key]version{}
	for _, k := range stored {
		if k.Kind != gatewayapi.KindGateway {
			b.seen[k] = version{1}
		}
	}
}

// update adds the routes that have changed or disappeared, and ends the batches that are complete.
func (b *routeBatches) update(now time.Time, routes []routeObject, documents func() []*document) {
	current, open := map[spec.Key]version{}, map[string]*routeBatch{}
	maps.Copy(open, b.open)
	for _, r := range routes {
		current[r.key()] = version{}.with(&document{ObjectMeta: *r.meta})
	}
	for _, side := range []map[spec.Key]version{b.seen, current} {
		for k := range side {
			if b.seen[k] != current[k] {
				batch := cmp.Or(open[k.Namespace], &routeBatch{first: now, routes: map[spec.Key]bool{}})
				open[k.Namespace], batch.last, batch.routes[k] = batch, now, true
			}
		}
	}
	if b.seen, b.open = current, open; len(open) == 0 {
		return
	}
	for _, d := range documents() {
		verdict := meta.FindStatusCondition(d.Status.Conditions, accepted)
		if batch := open[d.Namespace]; batch != nil && (verdict == nil || verdict.ObservedGeneration != d.Generation) {
			batch.last = now // the proxies get the same time to receive the documents
		}
	}
	maps.DeleteFunc(open, func(_ string, batch *routeBatch) bool {
		return now.Sub(batch.last) >= quiet || now.Sub(batch.first) >= maxBatch+2*quiet
	})
}

func (b *routeBatches) waits(route spec.Key) bool {
	batch := b.open[route.Namespace]
	return batch != nil && batch.routes[route]
}

// applyWithRoutes applies a rejected batch again, together with the Gateway API objects of its namespaces. Neither may
// be valid alone, as when an Assertion tests a route to a new Workload. The result is nil unless that succeeds.
func (a *applier) applyWithRoutes(ctx context.Context, rejected *ztv1.ApplyRequest, namespaces []string) *ztv1.ApplyResponse {
	api, ok := a.api.(derivingAPI)
	objects := a.gatewayAPI.list()
	withObjects := namespacesOf(objects)
	if !ok || !slices.ContainsFunc(namespaces, func(ns string) bool { return withObjects[ns] }) || !a.gatewayAPI.synced() || a.behind(&a.facts) != nil {
		return nil
	}
	var files []spec.File
	for _, f := range rejected.Files {
		files = append(files, spec.File{Name: f.Name, Content: f.Content})
	}
	docs, invalid := spec.Parse(files)
	st, v, err := a.cfg.current()
	if len(invalid) > 0 || err != nil {
		return nil
	}
	in, replaced := a.newServiceReader().input(objects, st, v), map[string]bool{}
	for _, d := range docs {
		replaced[d.Ref().Namespace] = true
	}
	in.Documents = append(slices.DeleteFunc(in.Documents, func(d *spec.Document) bool { return replaced[d.Ref().Namespace] && !d.IsDerived() }), docs...)
	excluded := map[version]bool{}
	in.Rejection = func(docs []*spec.Document) string {
		if excluded[versionOf(docs)] || len(docs) > 0 && !replaced[docs[0].Ref().Namespace] {
			return "left to the deriver"
		}
		return ""
	}
	for known := -1; known < len(excluded); {
		known = len(excluded)
		changes := slices.DeleteFunc(gatewayapi.Translate(in).Changes, func(c gatewayapi.Change) bool { return !replaced[c.Namespace] })
		if isWithdrawal(changes) { // the deriver needs no help with those
			return nil
		}
		req := &ztv1.ApplyRequest{Files: slices.Clone(rejected.Files), Empties: rejected.Empties}
		deletes := addChanges(req, changes)
		resp, problems, _ := api.ApplyDerived(ctx, a.name, req, deletes, false) // the caller reports the problems of its own attempt
		if problems == nil {
			return resp
		}
		for _, c := range changes {
			if problemsIn(problems, c) != nil {
				excluded[versionOf(c.Documents)] = true
			}
		}
	}
	return nil
}
