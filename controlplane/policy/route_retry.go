package policy

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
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

// String returns a text such as "up to 2 retries (after 502, 503, 504; backoff 25ms; budget 20%)".
func (r *Retry) String() string {
	if r.Attempts == 0 {
		return "no retries"
	}
	causes := stringsOf(r.Statuses, func(status uint32) string { return fmt.Sprint(status) })
	text := fmt.Sprintf("up to %d retries", r.Attempts)
	if r.Attempts == 1 {
		text = "1 retry"
	}
	if r.NonIdempotent {
		text, causes = text+" of any request", append(causes, r.GRPCStatuses...)
	}
	if r.AttemptTimeout > 0 {
		causes = append(causes, spec.FormatDuration(r.AttemptTimeout))
	}
	return fmt.Sprintf("%s (after %s; backoff %s; budget %d%%)", text, strings.Join(causes, ", "), spec.FormatDuration(r.Backoff), r.BudgetPercent)
}

// ruleTimeout warns if the timeout of a route's rule cannot take effect, because a backend's port has a shorter one.
func (l *linter) ruleTimeout(kind string, route spec.Ref, rule int, timeout time.Duration, backends []RouteBackend) {
	for i := 0; i < len(backends) && timeout > 0; i++ {
		for _, at := range l.ix.workloadsOf(backends[i]) {
			if _, p := l.ix.enteredPort(at.service, at.port); p != nil && p.Timeout > 0 && p.Timeout < timeout {
				l.add(spec.WarnRouteTimeout, kind, route, fmt.Sprintf("spec.rules[%d].timeout", rule),
					fmt.Sprintf("the timeout of %s has no effect at %s, whose own timeout is %s", spec.FormatDuration(timeout), at, spec.FormatDuration(p.Timeout)),
					"Raise the port's timeout, or shorten the rule's.")
				return
			}
		}
	}
}
