package policy

import (
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/mdd"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// DiffAsIfMany is like Diff, but treats any number of grants as many. Its sets overlap only if the last parameter is true.
func DiffAsIfMany(before, after *Index, changed []spec.Key, now time.Time, overlap bool) ([]Change, error) {
	d := newDiffer(before, after, changed, now, func() error { return nil })
	if d.limits.manyGrants, d.limits.overlapsPerGrant = 0, 1000; overlap {
		d.limits.overlapsPerGrant = 0
	}
	return d.diff(changed)
}

// DiffWithin is like Diff, with the given budgets for the first and the final attempt at each port.
func DiffWithin(before, after *Index, changed []spec.Key, now time.Time, first, final mdd.Budget) ([]Change, error) {
	d := newDiffer(before, after, changed, now, func() error { return nil })
	d.limits.minimalSteps, d.limits.steps = first, final
	return d.diff(changed)
}

// DiffWithRoutesAsIfMany is like DiffWithRoutes, but skips the first attempt at each port and host, and treats any number of
// grants as many. Its sets overlap only if the last parameter is true.
func DiffWithRoutesAsIfMany(before, after *Index, changed []spec.Key, now time.Time, overlap bool) ([]Change, error) {
	d := newDiffer(before, after, changed, now, func() error { return nil })
	d.followsRoutes, d.limits.minimalSteps, d.limits.manyGrants, d.limits.overlapsPerGrant = true, 0, 0, 1000
	if overlap {
		d.limits.overlapsPerGrant = 0
	}
	return d.diffWithRoutes(changed)
}

// Has reports whether a request with a canonical path is in the set.
func (r Reach) Has(request Request) bool {
	path, _, _ := readPath(request.Path)
	return r.holds(&probe{request, path, path})
}

// IgnoresBearer reports whether a port takes the bearer token of a request for the application's own.
func (ix *Index) IgnoresBearer(r Request) bool {
	e, ok := ix.evaluationOf(r)
	return ok && e.checkToken() == nil && e.ownToken != nil
}
