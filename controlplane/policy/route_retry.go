package policy

import (
	"cmp"
	"slices"
	"time"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The defaults of a rule's retry field.
const (
	defaultRetries     = 2
	defaultBackoff     = 25 * time.Millisecond
	defaultRetryBudget = 20 // percent
)

// Retry describes the retries of a rule, with all defaults applied.
type Retry struct {
	Attempts       uint32        // after the first attempt; 0 disables all retries
	Statuses       []uint32      // sorted
	GRPCStatuses   []string      // sorted
	AttemptTimeout time.Duration // 0 means no limit
	Backoff        time.Duration
	NonIdempotent  bool
	BudgetPercent  uint32
}

func newRetry(d *ztv1.RouteRetry) *Retry {
	if d == nil {
		return nil
	}
	r := &Retry{
		Attempts: defaultRetries, Statuses: []uint32{502, 503, 504}, GRPCStatuses: []string{"unavailable"},
		AttemptTimeout: d.GetAttemptTimeout().AsDuration(), Backoff: cmp.Or(d.GetBackoff().AsDuration(), defaultBackoff),
		NonIdempotent: d.GetNonIdempotent(), BudgetPercent: cmp.Or(d.GetBudgetPercent(), defaultRetryBudget),
	}
	if d.Attempts != nil {
		r.Attempts = d.GetAttempts()
	}
	if len(d.GetStatuses()) > 0 {
		r.Statuses = slices.Compact(slices.Sorted(slices.Values(d.GetStatuses())))
	}
	if len(d.GetGrpcStatuses()) > 0 {
		r.GRPCStatuses = sortedSet(d.GetGrpcStatuses())
	}
	return r
}
