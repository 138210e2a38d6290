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
	ConnectedProxies(revision uint64, namespace string, workloads []spec.Ref) (confirmed, lagging []*ztv1.ProxyReceipt)
}

const (
	// routeTimeout limits the validation of an object.
	routeTimeout = 10 * time.Second
	retrySlow    = 10 * time.Minute
	// routeResync covers a pod that reaches its cache later than the EndpointSlice that lists it.
	routeResync = 10 * time.Second
	// maxHold limits how long a route's status waits for the proxies, which are meanwhile polled every routePoll.
	maxHold   = 10 * time.Second
	routePoll = 100 * time.Millisecond
)

// rejection records that the documents for an object were rejected.
type rejection struct {
	why      string
	revision uint64
	when     time.Time
	slow     bool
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
	batches  routeBatches
	rejected map[version]rejection // by versionOf the documents
	waits    map[version]proxyWait // by the version of the object

	background  *applier            // owns the goroutines of the jobs; nil in a job
	jobs        map[string]*slowJob // by namespace
	interrupted map[string]bool     // the namespaces whose last job did not get to finish
}

// translation is the result of a translation, with its input.
type translation struct {
	*gatewayapi.Result
	objects  gatewayapi.Objects
	services *serviceReader
	view     *view.View
	revision uint64
	waits    map[version]proxyWait // the objects that wait for proxies
	proxies  map[proxyQuery]proxyAnswer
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
	t := &translation{objects: d.gatewayAPI.list(), services: d.newServiceReader(), waits: map[version]proxyWait{}, proxies: map[proxyQuery]proxyAnswer{}}
	if _, v, err := d.cfg.current(); err == nil && d.batches.seen == nil {
		d.batches.resume(d.sources(v))
	}
	d.batches.update(d.cfg.Now(), routeObjects(t.objects), d.allDocuments)
	defer d.gatewayAPI.used.Store(&t.services.used)
	applyErr := d.collectJobs()
	for began, applied := d.cfg.Now(), false; ; {
		if err := d.translate(t); err != nil {
			return 0, err
		}
		ready := d.readyChanges(t.Changes)
		if applyErr != nil || applied && d.cfg.Now().Sub(began) > patience || len(ready) == 0 && !d.retryOne(t.revision) {
			break
		}
		if applied = len(ready) > 0; applied {
			applyErr = d.applyChanges(ctx, t, ready)
		}
	}
	settled, err := d.report(ctx, t)
	d.waits = t.waits
	switch err = errors.Join(applyErr, err); {
	case !settled || len(t.Changes) > 0 && len(d.jobs) == 0:
		return minPause, err
	case slices.ContainsFunc(slices.Collect(maps.Values(d.waits)), d.isRecent):
		return routePoll, err
	case len(d.batches.open)+len(d.jobs) > 0:
		return quiet / 2, err
	case len(d.rejected)+len(d.waits) > 0:
		return retryPause, err
	}
	return routeResync, err
}

// mayRemoveAll reports whether a leader without the Gateway API may remove the derived documents. It may not while the
// cluster still has a GatewayClass for ztmesh, because one server with other settings would then cause an outage.
func (d *deriver) mayRemoveAll(ctx context.Context) (again time.Duration, _ bool, _ error) {
	if _, v, err := d.cfg.current(); err != nil || d.sources(v) == nil {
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

// translate translates the objects against the latest state, and forgets the rejections that no longer apply.
func (d *deriver) translate(t *translation) error {
	st, v, err := d.cfg.current()
	if err != nil {
		return err
	}
	in, current := t.services.input(t.objects, st, v), map[version]rejection{}
	inherited := in.Unknown
	in.Unknown = func(k spec.Key) bool { return d.batches.waits(k) || inherited(k) }
	in.Rejection = func(docs []*spec.Document) string {
		of := versionOf(docs)
		if r, ok := d.rejected[of]; ok {
			current[of] = r
		}
		return current[of].why
	}
	t.Result, t.view, t.revision = gatewayapi.Translate(in), v, st.Revision()
	d.rejected = current
	return nil
}

// retryOne forgets the oldest rejection whose cause may be gone, and reports whether there was one.
func (d *deriver) retryOne(revision uint64) bool {
	for _, u := range slices.SortedFunc(maps.Keys(d.rejected), func(a, b version) int { return d.rejected[a].when.Compare(d.rejected[b].when) }) {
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
func (d *deriver) applyChanges(ctx context.Context, t *translation, changes []gatewayapi.Change) error {
	groups, followers := groupChanges(changes)
	timeout, impatient := routeTimeout, d.background != nil && changes[0].Source.Kind != gatewayapi.KindGateway // routes depend on their Gateway
	if impatient {
		timeout = min(patience+time.Duration(len(groups))*patience/10, routeTimeout)
	}
	if len(groups) > 1 || impatient {
		switch problems, err := d.apply(ctx, timeout, changes); {
		case !isRejection(ctx, problems, err) || d.rejectNamed(t, groups, problems):
			return err
		case impatient && problems == nil:
			d.startJobs(ctx, t.revision, groups)
			return nil
		}
	}
	var errs []error
	rejected := false
	for _, group := range groups {
		if group[0].Follows && rejected {
			break
		}
		problems, err := d.apply(ctx, routeTimeout, group)
		if problems != nil && !group[0].Follows && followers != nil { // one of them may have to give up a host
			problems, err = d.apply(ctx, routeTimeout, slices.Concat(group, followers))
		}
		switch {
		case isWithdrawal(group) && problems != nil:
			errs = append(errs, fmt.Errorf("withdraw the documents of %s: %s", group[0].Source, describe(problems)))
		case isWithdrawal(group) || !isRejection(ctx, problems, err):
			errs = append(errs, err)
		default:
			d.reject(t, group, problems)
			rejected = true
		}
		if ctx.Err() != nil || (rejected || err != nil) && group[0].Source.Kind == gatewayapi.KindGateway {
			break
		}
	}
	return errors.Join(errs...)
}

// groupChanges returns the changes of each object, and then each change that follows other routes as a group of its own.
func groupChanges(changes []gatewayapi.Change) (groups [][]gatewayapi.Change, followers []gatewayapi.Change) {
	index := map[spec.Key]int{}
	for _, c := range changes {
		switch i, known := index[c.Source]; {
		case c.Follows:
			followers = append(followers, c)
		case known:
			groups[i] = append(groups[i], c)
		default:
			index[c.Source] = len(groups)
			groups = append(groups, []gatewayapi.Change{c})
		}
	}
	return slices.AppendSeq(groups, slices.Chunk(followers, 1)), followers
}

func isWithdrawal(changes []gatewayapi.Change) bool {
	return !slices.ContainsFunc(changes, func(c gatewayapi.Change) bool { return !c.Withdrawal })
}

// isRejection reports whether an apply has failed because of its documents, and not because the step has run out of time.
func isRejection(ctx context.Context, problems []*ztv1.Problem, err error) bool {
	return problems != nil || attempt{err: err}.tooLarge() && ctx.Err() == nil
}

// problemsIn returns the problems that are in the documents of changes.
func problemsIn(problems []*ztv1.Problem, changes ...gatewayapi.Change) (out []*ztv1.Problem) {
	for _, c := range changes {
		for _, d := range c.Documents {
			name := d.Key().String()
			out = append(out, slices.DeleteFunc(slices.Clone(problems), func(p *ztv1.Problem) bool { return c.Withdrawal || p.File != name })...)
		}
	}
	return out
}

// rejectNamed rejects the groups in whose documents the problems are, and reports whether there are any.
func (d *deriver) rejectNamed(t *translation, groups [][]gatewayapi.Change, problems []*ztv1.Problem) (found bool) {
	for _, group := range groups {
		if own := problemsIn(problems, group...); own != nil {
			if d.reject(t, group, own); group[0].Source.Kind == gatewayapi.KindGateway {
				return true
			}
			found = true
		}
	}
	return found
}

// reject records the first of a group's problems. A group without problems was too large.
func (d *deriver) reject(t *translation, group []gatewayapi.Change, problems []*ztv1.Problem) {
	for _, c := range group {
		r := rejection{revision: t.revision, when: d.cfg.Now(), slow: problems == nil}
		if r.slow {
			r.why = fmt.Sprintf("the object could not be validated within %v or does not fit in one revision; give it fewer rules or hostnames", routeTimeout)
		} else {
			p := problems[0]
			r.why = gatewayapi.Describe(spec.Problem{Code: p.Code, File: p.File, Path: p.Path, Message: p.Message, Hint: p.Hint}, c.Documents)
		}
		if !c.Withdrawal {
			d.rejected[versionOf(c.Documents)] = r
		}
	}
}

func (d *deriver) apply(ctx context.Context, timeout time.Duration, changes []gatewayapi.Change) ([]*ztv1.Problem, error) {
	if !isWithdrawal(changes) {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
	}
	var sources []string
	for _, c := range changes {
		sources = append(sources, c.Source.String())
	}
	slices.Sort(sources)
	req := &ztv1.ApplyRequest{Merge: true, Detail: ztv1.Detail_DETAIL_NAMES, Message: "translate " + phrase.List(slices.Compact(sources), 2)}
	deletes := addChanges(req, changes)
	_, problems, err := d.api.ApplyDerived(ctx, d.name, req, deletes, isWithdrawal(changes))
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
