package policy

import (
	"errors"

	"github.com/ztmesh/ztmesh/controlplane/internal/mdd"
)

// The work of comparing sets of requests is counted in steps, so that the outcome does not depend on the machine. A step
// takes roughly 50 ns.
const (
	maxPortSteps  = 75_000_000
	stepsPerClass = 50_000 // added to a port's budget for each class of callers, so that many simple classes always fit

	stepsOfSpace  = 1000 // creating a space
	stepsOfClause = 16   // computing the key of a clause
	stepsOfJoin   = 200  // passing one item through joinAll
	stepsOfSample = 3    // applying one sample to a probe
)

// diffLimits determines when Diff trades shorter descriptions for less work, and when it gives up.
type diffLimits struct {
	minimalSteps mdd.Budget // for the attempt to describe a port's changes minimally
	steps        mdd.Budget // for the final attempt
	// manyGrants is the largest number of allowances that are always compared in one space and described by disjoint sets.
	manyGrants int
	// overlapsPerGrant is the average number of earlier sets that a set may repeat as exceptions, if many grants change.
	overlapsPerGrant int
}

var defaultDiffLimits = diffLimits{minimalSteps: maxPortSteps / 15, steps: maxPortSteps, manyGrants: 16, overlapsPerGrant: 2}

const (
	overlapAdvice = `give this port fewer grants whose conditions or "*" paths overlap`
	budgetAdvice  = "change fewer grants at a time, or " + overlapAdvice
)

func isTooLarge(err error) bool {
	return errors.Is(err, mdd.ErrTooLarge) || errors.Is(err, errTooLarge)
}

// mayOverlap is like Match.mayOverlap, but spends steps. Its result is meaningless once the budget is exhausted.
func mayOverlap(a, b Match, budget *mdd.Budget) bool {
	values := func(m Match) (n int) {
		for i := range m {
			n = max(n, len(m[i].Values))
		}
		return n
	}
	if !budget.Spend(2+2*values(a)*values(b)) || !a.mayOverlap(b) {
		return false
	}
	return budget.Spend(stepsOfClause)
}
