package kubernetes

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/gatewayapi"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// derivingAPI is an API that can apply derived documents.
type derivingAPI interface {
	ApplyDerived(ctx context.Context, cluster string, req *ztv1.ApplyRequest, deletes []spec.Key, withdrawal bool) (*ztv1.ApplyResponse, []*ztv1.Problem, error)
}

const (
	// routeDelay lets the Grants and Services of the same "kubectl apply" take effect before a changed route.
	routeDelay = quiet * 3 / 2
	// routeTimeout limits how long the validation of a route can keep other changes waiting.
	routeTimeout = 10 * time.Second
	retrySlow    = 10 * time.Minute
	// routeResync covers a pod that reaches its cache later than the EndpointSlice that lists it.
	routeResync = 10 * time.Second
)

// rejection records that the documents for an object were rejected.
type rejection struct {
	documents version
	why       string
	revision  uint64
	when      time.Time
	slow      bool
}

func versionOf(docs []*spec.Document) version {
	h := sha256.New()
	for _, d := range docs {
		h.Write(spec.Canonical(d))
	}
	return version(h.Sum(nil))
}

// deriver applies the translation of a cluster's Gateway API objects. It is independent of the applier, and accepts or
// rejects each object by itself.
type deriver struct {
	*cluster
	api      derivingAPI
	routes   version   // of the routes that have waited for routeDelay
	due      time.Time // when newer routes will have waited; zero if there are none
	rejected map[gatewayapi.Unit]rejection
}

// translation is the result of a translation, with its input.
type translation struct {
	*gatewayapi.Result
	objects  gatewayapi.Objects
	services *serviceReader
	view     *view.View
	revision uint64
}

func (d *deriver) step(ctx context.Context) (time.Duration, error) {
	if !d.gatewayAPI.enabled() {
		if again, remove, err := d.mayRemoveAll(ctx); !remove {
			return again, err
		}
	}
	if d.origin() == "" || d.behind(&d.facts) != nil { // every backend would appear to be missing
		return quiet, nil
	}
	t := &translation{objects: d.gatewayAPI.list(), services: d.newServiceReader()}
	if pause := d.delay(t.objects); pause > 0 {
		return pause, nil
	}
	defer d.gatewayAPI.used.Store(&t.services.used)
	var applyErr error
	for began, applied := d.cfg.Now(), false; ; {
		if err := d.translate(t); err != nil {
			return 0, err
		}
		if applyErr != nil || d.cfg.Now().Sub(began) > patience && applied || len(t.Changes) == 0 && !d.retryOne(t.revision) {
			break
		}
		applied, applyErr = len(t.Changes) > 0, d.applyChanges(ctx, t)
	}
	settled, err := d.report(ctx, t)
	switch err = errors.Join(applyErr, err); {
	case !settled || len(t.Changes) > 0:
		return minPause, err
	case len(d.rejected) > 0:
		return retryPause, err
	}
	return routeResync, err
}

// mayRemoveAll reports whether a leader without the Gateway API may remove the derived documents. It may not while the
// cluster still has a GatewayClass for ztmesh, because one server with other settings would then cause an outage.
func (d *deriver) mayRemoveAll(ctx context.Context) (again time.Duration, _ bool, _ error) {
	if _, v, err := d.cfg.current(); err != nil || !d.hasDerived(v) {
		return 0, false, err
	}
	list, err := d.client.Resource(gatewayResource("gatewayclasses")).List(ctx, metav1.ListOptions{})
	if apierrors.IsForbidden(err) || apierrors.IsNotFound(err) { // the chart has removed the permission
		return 0, true, nil
	}
	return routeResync, err == nil && !slices.ContainsFunc(list.Items, func(class unstructured.Unstructured) bool {
		name, _, _ := unstructured.NestedString(class.Object, "spec", "controllerName")
		return name == string(gatewayapi.ControllerName)
	}), err
}

// delay returns how much longer changed routes must wait. Further changes do not extend the wait.
func (d *deriver) delay(objects gatewayapi.Objects) time.Duration {
	var routes version
	for _, r := range routeObjects(objects) {
		routes = routes.with(&document{ObjectMeta: *r.meta})
	}
	if routes != d.routes && d.due.IsZero() {
		d.due = d.cfg.Now().Add(routeDelay)
	}
	pause := d.due.Sub(d.cfg.Now())
	if pause <= 0 {
		d.routes, d.due = routes, time.Time{}
	}
	return pause
}

// translate translates the objects against the latest state, and forgets the rejections that no longer apply.
func (d *deriver) translate(t *translation) error {
	st, v, err := d.cfg.current()
	if err != nil {
		return err
	}
	in, current := t.services.input(t.objects, st, v), map[gatewayapi.Unit]rejection{}
	in.Rejection = func(u gatewayapi.Unit, docs []*spec.Document) string {
		if r, ok := d.rejected[u]; ok && r.documents == versionOf(docs) {
			current[u] = r
		}
		return current[u].why
	}
	t.Result, t.view, t.revision = gatewayapi.Translate(in), v, st.Revision()
	d.rejected = current
	return nil
}

// retryOne forgets the oldest rejection whose cause may be gone, and reports whether there was one.
func (d *deriver) retryOne(revision uint64) bool {
	for _, u := range slices.SortedFunc(maps.Keys(d.rejected), func(a, b gatewayapi.Unit) int { return d.rejected[a].when.Compare(d.rejected[b].when) }) {
		r := d.rejected[u]
		if age := d.cfg.Now().Sub(r.when); age >= retrySlow || !r.slow && (age >= retryRejected || age >= retryPause && r.revision < revision) {
			delete(d.rejected, u)
			return true
		}
	}
	return false
}

// applyChanges applies all changes in one revision, so that a host can move between routes. If that is rejected, it
// records the rejections, and leaves the changes that may depend on them to the next translation.
func (d *deriver) applyChanges(ctx context.Context, t *translation) error {
	if len(t.Changes) > 1 {
		problems, err := d.apply(ctx, t.Changes)
		if problems == nil && !(attempt{err: err}).tooLarge() {
			return err
		}
		if d.rejectNamed(t, problems) {
			return nil
		}
	}
	var errs []error
	rejected := false
	for _, c := range t.Changes {
		if c.Fallback && !c.Withdrawal && rejected {
			continue
		}
		switch problems, err := d.apply(ctx, []gatewayapi.Change{c}); {
		case c.Withdrawal && problems != nil:
			errs = append(errs, fmt.Errorf("withdraw the documents of %s: %s", c.Source, describe(problems)))
		case c.Withdrawal || problems == nil && !(attempt{err: err}).tooLarge():
			errs = append(errs, err)
		default:
			if d.reject(t, c, problems); c.Source.Kind == gatewayapi.KindGateway {
				return errors.Join(errs...)
			}
			rejected = true
		}
	}
	return errors.Join(errs...)
}

// rejectNamed rejects the changes in whose documents the problems are, and reports whether there are any.
func (d *deriver) rejectNamed(t *translation, problems []*ztv1.Problem) (found bool) {
	for _, c := range t.Changes {
		i := slices.IndexFunc(problems, func(p *ztv1.Problem) bool {
			return slices.ContainsFunc(c.Documents, func(doc *spec.Document) bool { return p.File == doc.Key().String() })
		})
		if i >= 0 && !c.Withdrawal {
			d.reject(t, c, problems[i:])
			found = true
		}
	}
	return found
}

// reject records the first of a change's problems. A change without problems was too large.
func (d *deriver) reject(t *translation, c gatewayapi.Change, problems []*ztv1.Problem) {
	r := rejection{documents: versionOf(c.Documents), revision: t.revision, when: d.cfg.Now(), slow: problems == nil}
	if r.slow {
		r.why = fmt.Sprintf("the object could not be validated within %v or does not fit in one revision; give it fewer rules or hostnames", routeTimeout)
	} else {
		p := problems[0]
		r.why = gatewayapi.Describe(spec.Problem{Code: p.Code, File: p.File, Path: p.Path, Message: p.Message, Hint: p.Hint}, c.Documents)
	}
	d.rejected[c.Unit] = r
}

func (d *deriver) apply(ctx context.Context, changes []gatewayapi.Change) ([]*ztv1.Problem, error) {
	withdrawal := !slices.ContainsFunc(changes, func(c gatewayapi.Change) bool { return !c.Withdrawal })
	if !withdrawal {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, routeTimeout)
		defer cancel()
	}
	var sources []string
	for _, c := range changes {
		sources = append(sources, c.Source.String())
	}
	slices.Sort(sources)
	req := &ztv1.ApplyRequest{Merge: true, Detail: ztv1.Detail_DETAIL_NAMES, Message: "translate " + phrase.List(slices.Compact(sources), 2)}
	deletes := addChanges(req, changes)
	_, problems, err := d.api.ApplyDerived(ctx, d.name, req, deletes, withdrawal)
	return problems, err
}

// addChanges adds the documents of changes to a request, and returns the documents to delete.
func addChanges(req *ztv1.ApplyRequest, changes []gatewayapi.Change) (deletes []spec.Key) {
	for _, c := range changes {
		for _, doc := range c.Documents {
			file := gatewayapi.FileOf(doc)
			req.Files = append(req.Files, &ztv1.File{Name: file.Name, Content: file.Content})
		}
		deletes = append(deletes, c.Deletes...)
	}
	return deletes
}

// applyWithRoutes applies a rejected batch again, together with the Gateway API objects of its namespaces. Neither may
// be valid alone, as when an Assertion tests a route to a new Workload. The result is nil unless that succeeds.
func (a *applier) applyWithRoutes(ctx context.Context, rejected *ztv1.ApplyRequest) *ztv1.ApplyResponse {
	api, ok := a.api.(derivingAPI)
	st, v, err := a.cfg.current()
	if !ok || err != nil || !a.gatewayAPI.enabled() || !a.gatewayAPI.synced() || a.behind(&a.facts) != nil {
		return nil
	}
	var files []spec.File
	for _, f := range rejected.Files {
		files = append(files, spec.File{Name: f.Name, Content: f.Content})
	}
	docs, problems := spec.Parse(files)
	if len(problems) > 0 {
		return nil
	}
	in, replaced := a.newServiceReader().input(a.gatewayAPI.list(), st, v), map[string]bool{}
	for _, d := range docs {
		replaced[d.Ref().Namespace] = true
	}
	in.Documents = append(slices.DeleteFunc(in.Documents, func(d *spec.Document) bool { return replaced[d.Ref().Namespace] && !d.IsDerived() }), docs...)
	changes := slices.DeleteFunc(gatewayapi.Translate(in).Changes, func(c gatewayapi.Change) bool { return !replaced[c.Namespace] })
	if len(changes) == 0 {
		return nil
	}
	req := &ztv1.ApplyRequest{Files: slices.Clone(rejected.Files), Empties: rejected.Empties}
	deletes := addChanges(req, changes)
	resp, _, _ := api.ApplyDerived(ctx, a.name, req, deletes, false) // the caller reports the problems of its own attempt
	return resp
}
