package learn

import (
	"cmp"
	"fmt"
	"iter"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
)

// Proof verifies a Suggestion against the requests that it was derived from. It relies only on
// policy.Index.Decide, not on the Learner.
type Proof struct {
	before, after *Judge

	Kept        uint64 `json:"kept"`        // allowed by both the current spec and the suggestion, with no additional conditions
	Added       uint64 `json:"added"`       // denied by the current spec but allowed by the suggestion
	StillPassed uint64 `json:"stillPassed"` // denied by both specs, but not denied when recorded
	StillDenied uint64 `json:"stillDenied"` // denied by both specs, and also denied when recorded

	// PassedExamples and DeniedExamples describe the first few distinct requests that are counted in
	// StillPassed and StillDenied, respectively.
	PassedExamples []string `json:"stillPassedExamples,omitempty"`
	DeniedExamples []string `json:"stillDeniedExamples,omitempty"`

	// NotFound holds the requests that the suggestion does not allow because the application does not have their paths.
	// The other fields do not count them.
	NotFound NotFound `json:"notFound"`
}

// NewProof returns a Proof that has not seen any requests. If the suggestion adds shadow grants, the Proof
// treats them as enforced.
func NewProof(before *Judge, s *Suggestion) *Proof {
	var promoted []*spec.Document
	for _, c := range s.Changes {
		if c.Replaces == (spec.Ref{}) && len(c.Grants) > 0 {
			promoted = append(promoted, Enforced(c.Grants[0]))
		}
	}
	return &Proof{before: before, after: s.After.With(promoted, nil), NotFound: NotFound{Requests: []NotFoundRequest{}}}
}

// Add counts a request. It returns an error if the current spec allows the request but the suggestion may
// deny it, unless the application responded that the path does not exist.
//
// Deprecated: Use [Proof.AddAll].
func (p *Proof) Add(r traffic.Request) error {
	var err error
	if count := p.evaluate(&r, &err); count != nil {
		count()
	}
	return err
}

// AddAll is like calling Add for each request, but is faster for a large spec. It returns the first error, after which
// the counts are meaningless.
func (p *Proof) AddAll(requests iter.Seq[traffic.Request]) (err error) {
	b := batch{evaluate: func(r *traffic.Request) func() { return p.evaluate(r, &err) }}
	for r := range requests {
		if b.add(&r); err != nil {
			return err
		}
	}
	b.finish()
	return err
}

// evaluate implements batch.evaluate. The returned function stores its error in *first, unless that is already set.
func (p *Proof) evaluate(r *traffic.Request, first *error) (inOrder func()) {
	if r.Truncated {
		return nil
	}
	before, after := p.before.evaluate(*r), p.after.evaluate(*r)
	if len(after.ways) > 0 && !r.IsDial() && !r.Plaintext {
		p.NotFound.setServed(p.before.callerName(*r), *r, true)
	}
	switch allowed := len(before.ways) > 0 && !before.failedConditions(*r); {
	case before.reason == policy.ReasonHealth: // proxies respond to health checks themselves
	case r.NotFound && !r.IsDial() && !r.Plaintext && (len(after.ways) == 0 || !before.ways.imply(after.ways)):
		return func() { p.NotFound.add(p.before.callerName(*r), *r) }
	case before.reason == policy.ReasonPassed && len(after.ways) == 0:
		p.StillPassed += r.Count
		return func() { p.PassedExamples = p.addExample(p.PassedExamples, *r, after) }
	case before.reason == policy.ReasonPassed && after.reason != policy.ReasonPassed:
		p.Added += r.Count
	case allowed && !before.ways.imply(after.ways):
		err := fmt.Errorf("the suggested grants would deny %s from %s, which is currently allowed", describe(*r), p.before.callerName(*r))
		return func() { *first = cmp.Or(*first, err) }
	case allowed:
		p.Kept += r.Count
	case len(before.ways) == 0 && len(after.ways) > 0:
		p.Added += r.Count
	case r.Verdict == traffic.Denied:
		p.StillDenied += r.Count
		return func() { p.DeniedExamples = p.addExample(p.DeniedExamples, *r, after) }
	default:
		p.StillPassed += r.Count
		return func() { p.PassedExamples = p.addExample(p.PassedExamples, *r, after) }
	}
	return nil
}

// addExample appends a description of r to the list, unless the list is full or already contains that
// description.
func (p *Proof) addExample(list []string, r traffic.Request, o outcome) []string {
	const maxExamples = 10
	if len(list) == maxExamples {
		return list
	}
	reason := o.reason
	if len(o.ways) > 0 {
		reason = "conditions of " + reason
	}
	r.Path = withoutIDs(shownPath(r))
	if text := fmt.Sprintf("%s: %s (%s)", p.before.callerName(r), describe(r), reason); !slices.Contains(list, text) {
		return append(list, text)
	}
	return list
}
