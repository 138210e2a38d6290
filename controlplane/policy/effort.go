package policy

import (
	"errors"
	"math"

	"github.com/ztmesh/ztmesh/controlplane/internal/mdd"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// effort limits the work spent on checking the Assertion statements of one namespace. Without a limit, one
// namespace's expensive statements could occupy the leader's CPUs and delay everyone else's changes.
type effort struct{ left int }

// These constants are measured in units of effort. One unit is one rule examined for one caller or port. A
// server performs about a million units in one to two seconds.
const (
	maxEffort    = 1_000_000
	effortOfTest = 8
)

// A search among rules with except entries is measured in steps. The unit for examining a rule includes a small search.
const (
	stepsPerEffort = 32
	includedSteps  = 1 << 15
)

var errEffort = errors.New("the assertion statements in this namespace cover too many callers and ports to " +
	"check; narrow the statements, or move them to the \"mesh\" namespace")

// newEffort returns the work limit for a namespace. The "mesh" namespace has no limit, because only
// administrators can write to it.
func newEffort(namespace string) *effort {
	if namespace == spec.MeshNamespace {
		return &effort{math.MaxInt}
	}
	return &effort{maxEffort}
}

// budget returns the steps that one search may take.
func (e *effort) budget() mdd.Budget {
	return mdd.Budget(min(e.left, maxPortSteps/stepsPerEffort)*stepsPerEffort + includedSteps + stepsPerEffort)
}

// outside returns a request that is in r but in none of the others, and spends the steps of the search.
func (e *effort) outside(r Requests, others []Requests) (request Request, found bool, err error) {
	budget := e.budget()
	granted := budget
	request, found, err = search{budget: &budget, atOnce: defaultDiffLimits.manyGrants}.outside(r, others)
	if !e.spendSteps(granted - budget) {
		return Request{}, false, errEffort
	}
	return request, found, err
}

// spendSteps is like spend, for the steps that a search took.
func (e *effort) spendSteps(steps mdd.Budget) bool {
	return e.spend(max(int(steps)-includedSteps, 0) / stepsPerEffort)
}

// spend consumes n units of effort and reports whether the work is still within the limit.
func (e *effort) spend(n int) bool {
	e.left = max(e.left-n, -1)
	return e.left >= 0
}
