package kubernetes

import (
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

// The conditions of an object. Each is also the reason while it is true.
const (
	accepted = "Accepted"
	enforced = "Enforced"
)

const (
	progressInterval = time.Second // between looks at proxies that have not confirmed
	maxWrites        = 100         // in one step, so that the next change does not wait for long
	maxMessage       = 16 << 10
)

// documentStatus is the status of an object.
type documentStatus struct {
	Revision   int64              `json:"revision"` // in which the mesh has last changed the document
	Proxies    string             `json:"proxies"`  // "2/3": confirmed, of those that the revision affects
	Conditions []metav1.Condition `json:"conditions"`
}

// set sets a condition for a generation of the object.
func (s *documentStatus) set(d *document, condition, reason, message string) {
	status := metav1.ConditionFalse
	if reason == condition {
		status = metav1.ConditionTrue
	}
	meta.SetStatusCondition(&s.Conditions, metav1.Condition{Type: condition, Status: status, Reason: reason, Message: message, ObservedGeneration: d.Generation})
}

// report writes the status of the objects where it has changed. settled is false if more will follow.
func (a *applier) report(ctx context.Context, docs []*document) (settled bool, err error) {
	st, v, err := a.cfg.current()
	if err != nil {
		return false, err
	}
	mesh, writes, counts := v.Mesh(), 0, map[uint64]count{}
	var errs []error
	for _, d := range docs {
		status := a.statusOf(d, st, spec.Owner(mesh, d.Namespace), counts)
		if writes == maxWrites || reflect.DeepEqual(status, d.Status) {
			continue
		}
		writes++
		change := map[string]any{"metadata": map[string]string{"resourceVersion": d.ResourceVersion}, "status": status}
		err := patch(ctx, a.client.Resource(resourceOf(d.Kind)).Namespace(d.Namespace), d.Name, types.MergePatchType, change, "status")
		if !apierrors.IsConflict(err) && !apierrors.IsNotFound(err) { // then its change is about to arrive
			errs = append(errs, err)
		}
	}
	a.progress = map[uint64]func() (int, int){}
	for revision, c := range counts {
		if c.confirmed < c.affected {
			a.progress[revision] = c.again
		}
	}
	return len(a.progress) == 0 && writes < maxWrites, errors.Join(errs...)
}

// count is how far a revision is.
type count struct {
	confirmed, affected int
	again               func() (confirmed, affected int) // nil: the revision is no longer known
}

// count returns how far a revision is. It asks once for all objects of a step.
func (a *applier) count(revision uint64, counts map[uint64]count) count {
	c, known := counts[revision]
	if !known {
		if c.again = a.progress[revision]; c.again == nil {
			c.again, _ = a.api.Progress(revision) // nil says it
		}
		if c.again != nil {
			c.confirmed, c.affected = c.again()
		}
		counts[revision] = c
	}
	return c
}

// statusOf returns the status that an object should have.
func (a *applier) statusOf(d *document, st *state.State, owner string, counts map[uint64]count) documentStatus {
	s := d.Status
	s.Conditions = slices.Clone(s.Conditions)
	refuse := func(reason string, problems []*ztv1.Problem) {
		s.Proxies = ""
		s.set(d, accepted, reason, describe(problems))
		s.set(d, enforced, "NotAccepted", "proxies go on with the documents that were last accepted for the namespace")
	}
	last := a.attempts[d.Namespace]
	stored, exists := st.Document(state.Key(d.key()))
	switch {
	case owner != a.name:
		refuse("OtherOwner", apierr.Problems(spec.Problems{spec.OwnerProblem(d.Namespace, owner)}))
	case last.version != a.versions[d.Namespace]: // not applied yet
	case problemsOf(d, last.problems) != nil:
		refuse("Refused", problemsOf(d, last.problems))
	case last.problems != nil:
		refuse("NamespaceRefused", last.problems)
	case exists:
		s.set(d, accepted, accepted, describe(problemsOf(d, last.warnings)))
		if was := meta.FindStatusCondition(s.Conditions, enforced); was != nil && was.Reason == enforced && s.Revision == int64(stored.Revision) {
			was.ObservedGeneration = d.Generation
		} else {
			s.setProgress(d, stored.Revision, a.count(stored.Revision, counts))
		}
	}
	return s
}

func (s *documentStatus) setProgress(d *document, revision uint64, c count) {
	s.Revision, s.Proxies = int64(revision), fmt.Sprintf("%d/%d", c.confirmed, c.affected)
	message := fmt.Sprintf("enforced on %d of %d affected proxies", c.confirmed, c.affected)
	switch {
	case c.again == nil:
		s.Proxies = ""
		s.set(d, enforced, "NoReceipt", "its revision is older than the history; ztctl status shows whether all proxies are current")
	case c.confirmed < c.affected:
		s.set(d, enforced, "Pending", fmt.Sprintf("%s; ztctl receipt %d names the others", message, revision))
	default:
		s.set(d, enforced, enforced, message)
	}
}

// problemsOf returns those of the problems that are in an object.
func problemsOf(d *document, problems []*ztv1.Problem) (out []*ztv1.Problem) {
	name := d.key().String()
	for _, p := range problems {
		if p.File == name {
			out = append(out, p)
		}
	}
	return out
}

// describe returns a line for each problem, with its code and hint.
func describe(problems []*ztv1.Problem) string {
	var out strings.Builder
	for i, p := range problems {
		if out.Len() > maxMessage {
			fmt.Fprintf(&out, "and %d more", len(problems)-i)
			break
		}
		fmt.Fprintf(&out, "%s: %s: %s. %s\n", strings.TrimSpace(p.File+" "+p.Path), p.Code, p.Message, p.Hint)
	}
	return strings.TrimSpace(out.String())
}
