package trafficread

import (
	"context"
	"slices"
	"sort"
	"time"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/plan"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// NewEvaluator returns a learn.Judge that evaluates recorded requests against the given documents. The
// evaluator ignores Blocks created with "ztctl block", because such Blocks are temporary. A request that one
// of them denies today will need its grant again once the Block expires or is removed.
func NewEvaluator(trustDomain, defaultRouting string, docs []*spec.Document) *learn.Judge {
	docs = slices.DeleteFunc(slices.Clone(docs), (*spec.Document).ByOperator)
	return learn.NewJudge(policy.New(trustDomain, docs).WithDefaultRouting(defaultRouting), docs)
}

// PreparedSpec is a spec prepared for evaluating recorded requests. Its revision data is set only if the spec
// was read from a cluster.
type PreparedSpec struct {
	*learn.Judge
	Bases   map[string]uint64      // the revision of each namespace
	Changed map[spec.Ref]time.Time // when each grant was last changed
	// ByOperator holds the Blocks and approvals that the Judge ignores.
	ByOperator []*spec.Document
}

// StoredPreparedSpec loads the cluster's spec, along with the time at which each grant last changed. The
// times come from the revision history, of which it fetches at most the newest 1000 revisions. A grant whose
// last change is older than all fetched revisions gets the time of the oldest fetched revision, so the change
// appears more recent than it is.
func StoredPreparedSpec(ctx context.Context, a *app.App, c *client.Client) (PreparedSpec, error) {
	var change plan.Change
	stored, err := a.ReadStored(ctx, c, &change)
	if err != nil {
		return PreparedSpec{}, err
	}
	history, err := app.Call(ctx, a, c.ListRevisions, &ztv1.ListRevisionsRequest{PageSize: 1000, Detail: ztv1.Detail_DETAIL_NAMES})
	if err != nil {
		return PreparedSpec{}, err
	}
	s := PreparedSpec{Judge: NewEvaluator(change.TrustDomain, change.DefaultRouting, change.Stored), Bases: stored.Namespaces, Changed: map[spec.Ref]time.Time{}}
	s.ByOperator = slices.DeleteFunc(change.Stored, func(d *spec.Document) bool { return !d.ByOperator() })
	newestFirst := history.Revisions
	for _, d := range stored.Documents {
		if doc := (&spec.Document{Document: d.Document}); doc.GetGrant() != nil {
			s.Changed[doc.Ref()] = a.Now()
			if older := sort.Search(len(newestFirst), func(i int) bool { return newestFirst[i].Revision < d.Revision }); older > 0 {
				s.Changed[doc.Ref()] = newestFirst[older-1].When.AsTime()
			}
		}
	}
	return s, nil
}
