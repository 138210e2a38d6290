package kubernetes

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// The condition types in an object's status.
const (
	accepted = "Accepted"
	enforced = "Enforced"

	// Helm and Flux interpret these two conditions, which mirror Accepted. Ready does not wait for Enforced, because
	// one disconnected proxy would then fail every release.
	readyCondition   = "Ready"
	stalledCondition = "Stalled"
)

const (
	progressInterval = time.Second // how often to poll proxies that have not confirmed a revision
	maxWrites        = 100         // status writes per step, so that the next change is not delayed for long
	maxMessage       = 16 << 10
)

// documentStatus is the status of a ztmesh custom resource.
type documentStatus struct {
	// The CRDs default ObservedGeneration to -1, because Helm and Flux treat an object without the field as ready.
	ObservedGeneration int64 `json:"observedGeneration,omitempty"`

	Revision   int64              `json:"revision"` // the mesh revision that last changed the document
	Proxies    string             `json:"proxies"`  // confirmed and affected proxies, such as "2/3"
	Conditions []metav1.Condition `json:"conditions"`
}

// The set method sets a status condition for a document's current generation. The condition is true if the
// reason equals the condition type.
func (s *documentStatus) set(d *document, condition, reason, message string) {
	status := metav1.ConditionFalse
	if reason == condition {
		status = metav1.ConditionTrue
	}
	meta.SetStatusCondition(&s.Conditions, metav1.Condition{Type: condition, Status: status, Reason: reason, Message: message, ObservedGeneration: d.Generation})
}

// setVerdict records whether the servers have accepted a document's current generation.
func (s *documentStatus) setVerdict(d *document, reason, message string) {
	// CRDs from an earlier version drop the field. Writing it again would never bring the status up to date.
	if s.ObservedGeneration != 0 || meta.FindStatusCondition(s.Conditions, readyCondition) == nil {
		s.ObservedGeneration = d.Generation
	}
	s.set(d, accepted, reason, message)
	isReady, isStalled := metav1.ConditionFalse, metav1.ConditionTrue
	if reason == accepted {
		isReady, isStalled, message = isStalled, isReady, ""
	}
	meta.SetStatusCondition(&s.Conditions, metav1.Condition{Type: readyCondition, Status: isReady, Reason: reason, Message: message, ObservedGeneration: d.Generation})
	meta.SetStatusCondition(&s.Conditions, metav1.Condition{Type: stalledCondition, Status: isStalled, Reason: reason, Message: message, ObservedGeneration: d.Generation})
}

// report updates the status field of each Kubernetes object whose status has changed. The "settled" result is
// false if report must run again, because a rollout is still in progress or because this call reached
// maxWrites.
func (a *applier) report(ctx context.Context, docs []*document) (settled bool, err error) {
	st, v, err := a.cfg.current()
	if err != nil {
		return false, err
	}
	writes, counts := 0, map[revisionPart]count{}
	// Start with the smallest namespaces, so that a large namespace cannot use up maxWrites in every step.
	sizes, owners := map[string]int{}, map[string]string{}
	for _, d := range docs {
		if sizes[d.Namespace]++; sizes[d.Namespace] == 1 {
			owners[d.Namespace] = ownerOf(v, d.Namespace)
		}
	}
	slices.SortFunc(docs, func(x, y *document) int { return cmp.Compare(sizes[x.Namespace], sizes[y.Namespace]) })
	var errs []error
	for _, d := range docs {
		status := a.statusOf(ctx, d, st, owners[d.Namespace], counts)
		if writes == maxWrites || reflect.DeepEqual(status, d.Status) {
			continue
		}
		writes++
		change := map[string]any{"metadata": map[string]string{"resourceVersion": d.ResourceVersion}, "status": status}
		err := patch(ctx, a.client.Resource(resourceOf(d.Kind)).Namespace(d.Namespace), d.Name, types.MergePatchType, change, "status")
		if !apierrors.IsConflict(err) && !apierrors.IsNotFound(err) { // after a conflict or deletion, the informer will deliver the change
			errs = append(errs, err)
		}
	}
	a.progress, settled = map[revisionPart]*task[progress]{}, writes < maxWrites
	for of, c := range counts {
		if !c.unknown {
			a.progress[of] = c.search
		}
		settled = settled && !c.searching && c.confirmed >= c.affected
	}
	return settled, errors.Join(errs...)
}

// progress reports how many proxies a revision affects, how many of them have confirmed it, and what delays the others.
type progress = func() (confirmed, affected int, delays []string)

// count is the rollout progress of a revision.
type count struct {
	confirmed, affected int
	delays              []string
	search              *task[progress] // finds the affected proxies, which is slow for a large revision
	searching           bool            // the search has not finished yet
	unknown             bool            // the revision has left the history
}

// revisionPart identifies the part of a revision that belongs to one namespace. An object's status depends only on
// that part, because one revision can contain the changes of several namespaces.
type revisionPart struct {
	revision  uint64
	namespace string
}

// namespacedAPI is an API that can report the progress of one namespace's changes.
type namespacedAPI interface {
	ProgressIn(revision uint64, namespace string) (func() (confirmed, affected int), error)
}

// explainingAPI is like namespacedAPI, but also explains delays.
type explainingAPI interface {
	RolloutIn(revision uint64, namespace string) (progress, error)
}

// progressOf finds the proxies that a part of a revision affects.
func (a *applier) progressOf(of revisionPart) (_ progress, err error) {
	var counts func() (confirmed, affected int)
	switch api := a.api.(type) {
	case explainingAPI:
		return api.RolloutIn(of.revision, of.namespace)
	case namespacedAPI:
		counts, err = api.ProgressIn(of.revision, of.namespace)
	default:
		counts, err = api.Progress(of.revision)
	}
	return func() (int, int, []string) {
		confirmed, affected := counts()
		return confirmed, affected, nil
	}, err
}

// count returns the rollout progress of a part of a revision. It caches the result in the given map, so each part
// is queried only once per step.
func (a *applier) count(ctx context.Context, of revisionPart, counts map[revisionPart]count) count {
	c, known := counts[of]
	if known {
		return c
	}
	if c.search = a.progress[of]; c.search == nil {
		c.search = startTask(a, func(context.Context) (progress, error) { return a.progressOf(of) })
		c.search.await(ctx)
	}
	switch {
	case !c.search.finished():
		c.searching = true
	case c.search.err != nil:
		c.unknown = true
	default:
		c.confirmed, c.affected, c.delays = c.search.result()
	}
	counts[of] = c
	return c
}

// statusOf returns the desired status of an object.
func (a *applier) statusOf(ctx context.Context, d *document, st *state.State, owner string, counts map[revisionPart]count) documentStatus {
	s := d.Status
	s.Conditions = slices.Clone(s.Conditions)
	reject := func(reason, message string) {
		s.Proxies = ""
		s.setVerdict(d, reason, message)
		s.set(d, enforced, "NotAccepted", "proxies continue to use the last accepted documents for this namespace")
	}
	last := a.attempts[d.Namespace]
	stored, exists := st.Document(state.Key(d.key()))
	accept := func() {
		s.setVerdict(d, accepted, describe(problemsOf(d, last.warnings)))
		if was := meta.FindStatusCondition(s.Conditions, enforced); was != nil && was.Reason == enforced && s.Revision == int64(stored.Revision) {
			was.ObservedGeneration = d.Generation
		} else {
			s.setProgress(d, stored.Revision, a.count(ctx, revisionPart{stored.Revision, d.Namespace}, counts))
		}
	}
	switch {
	case owner != a.name:
		reject("OtherOwner", describe(apierr.Problems(spec.Problems{spec.OwnerProblem(d.Namespace, owner)})))
	case exists && problemsOf(d, last.problems) == nil && a.acceptedEarly(d):
		accept()
	case last.version != a.versions[d.Namespace]: // not applied yet
	case last.tooLarge():
		reject("TooLarge", fmt.Sprintf("the objects in this namespace could not be validated within %v or do not fit in one revision; "+
			"change fewer objects at a time, or grant access to fewer callers", stepTimeout))
	case last.err != nil: // the apply is retried soon
	case problemsOf(d, last.problems) != nil:
		reject("Refused", describe(problemsOf(d, last.problems)))
	case last.problems != nil:
		reject("NamespaceRefused", describe(last.problems))
	case exists:
		accept()
	}
	return s
}

func (s *documentStatus) setProgress(d *document, revision uint64, c count) {
	s.Revision, s.Proxies = int64(revision), fmt.Sprintf("%d/%d", c.confirmed, c.affected)
	message := fmt.Sprintf("enforced on %d of %d affected proxies", c.confirmed, c.affected)
	switch {
	case c.searching:
		s.Proxies = ""
		s.set(d, enforced, "Pending", "the servers are determining which proxies the change affects")
	case c.unknown:
		s.Proxies = ""
		s.set(d, enforced, "NoReceipt", "this object's revision is no longer in the history; run \"ztctl status\" to check that all proxies are up to date")
	case c.confirmed < c.affected:
		message = strings.Join(append([]string{message}, c.delays...), "; ")
		s.set(d, enforced, "Pending", fmt.Sprintf("%s; run \"ztctl receipt %d\" to list the remaining proxies", message, revision))
	default:
		s.set(d, enforced, enforced, message)
	}
}

// problemsOf returns the problems that belong to object d.
func problemsOf(d *document, problems []*ztv1.Problem) (out []*ztv1.Problem) {
	name := d.key().String()
	for _, p := range problems {
		if p.File == name {
			out = append(out, p)
		}
	}
	return out
}

// describe formats each problem on its own line, with its code and hint.
func describe(problems []*ztv1.Problem) string {
	var out strings.Builder
	for i, p := range problems {
		if out.Len() > maxMessage {
			fmt.Fprintf(&out, "and %d more", len(problems)-i)
			break
		}
		fmt.Fprintf(&out, "%s: %s: %s\n", strings.TrimSpace(p.File+" "+p.Path), p.Code, strings.TrimSpace(p.Message+". "+p.Hint))
	}
	return strings.TrimSpace(out.String())
}
