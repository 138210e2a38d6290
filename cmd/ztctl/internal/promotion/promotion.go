// Package promotion decides whether a shadow grant or a proposal is safe to enforce. A change is safe
// if the decision records cover the whole observation period and no request in that period would
// have received a different verdict.
//
// The package is pure: the caller fetches the records and the proxies' shadow reports.
package promotion

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Candidate is a change to promote. It consists of either shadow grants or proposals. The zero value
// is an empty change.
type Candidate struct {
	// Puts lists the documents to write.
	Puts []*spec.Document
	// Namespaces lists the namespaces in which the proposals replace the documents. It is nil if the
	// candidate consists of shadow grants.
	Namespaces []string

	written map[string]time.Time // when each grant or proposal was written, keyed by its name in messages
}

// AddGrant adds the enforced form of a shadow grant to the candidate. The time parameter is the time of the
// grant's last change. Adding the same grant again has no effect.
func (c *Candidate) AddGrant(grant *spec.Document, changed time.Time) {
	label := "the grant " + grant.Ref().String()
	if _, added := c.written[label]; !added {
		c.add(label, changed, learn.Enforced(grant))
	}
}

// AddProposal adds a proposal. docs are the proposal's decoded documents.
func (c *Candidate) AddProposal(p *ztv1.Proposal, docs []*spec.Document) {
	c.Namespaces = append(c.Namespaces, p.Namespace)
	c.add("the proposal for "+p.Namespace, p.When.AsTime(), docs...)
}

func (c *Candidate) add(label string, written time.Time, docs ...*spec.Document) {
	if c.written == nil {
		c.written = map[string]time.Time{}
	}
	c.Puts, c.written[label] = append(c.Puts, docs...), written
}

// ApplyTo returns the spec that results from applying the candidate to the given spec.
func (c *Candidate) ApplyTo(before *learn.Judge) *learn.Judge {
	return ReplaceNamespaces(before, c.Namespaces, c.Puts)
}

// ReplaceNamespaces returns a modified copy of the spec in j. The copy omits all existing documents in the
// given namespaces, and includes the given documents instead.
func ReplaceNamespaces(j *learn.Judge, namespaces []string, docs []*spec.Document) *learn.Judge {
	var deletes []spec.Key
	for _, d := range j.Documents() {
		if slices.Contains(namespaces, d.Ref().Namespace) {
			deletes = append(deletes, d.Key())
		}
	}
	return j.With(docs, deletes)
}

// Observations holds the specs and the recorded traffic that Check evaluates.
type Observations struct {
	Before   *learn.Judge // the stored spec
	After    *learn.Judge // the spec after promotion, as returned by Candidate.ApplyTo
	Proposed *learn.Judge // the After spec plus all other proposals; shadow policies evaluate this spec

	Replay   learn.Report            // the decision records, replayed against the Before and After specs
	Coverage learn.Coverage          // the observation period and the completeness of its records
	Shadow   *ztv1.GetShadowResponse // the differences that the proxies have reported
}

// Check evaluates whether the candidate is safe to promote. The first result lists the blind spots, which are
// the reasons why the observations are insufficient. The second result counts the requests whose verdict the
// candidate would or might have changed. Promotion is safe only if there are no blind spots and no such
// requests.
func (c *Candidate) Check(o Observations) (blindSpots []string, disagreed uint64) {
	unshadowed := learn.Unshadowed(o.Before.Index(), o.After.Index(), o.Proposed.Index())
	return c.blindSpots(o.Coverage, o.Shadow, unshadowed), max(o.Replay.Total(), c.reported(o.Shadow, o.Coverage.Since))
}

// blindSpots returns the reasons why the decision records cannot prove that the candidate change leaves every
// verdict unchanged. The last parameter lists the workloads for which a shadow policy cannot check all of the
// changes (see learn.Unshadowed).
func (c *Candidate) blindSpots(coverage learn.Coverage, shadow *ztv1.GetShadowResponse, unshadowed []spec.Ref) []string {
	var out []string
	for label, written := range c.written {
		if written.After(coverage.Since) {
			out = append(out, fmt.Sprintf("%s was written at %s, after the start of the --after period", label, written.UTC().Format(time.RFC3339)))
		}
	}
	slices.Sort(out)
	out = append(out, coverage.Missing()...)
	for _, server := range shadow.Unreachable {
		if !slices.Contains(coverage.GetUnreachable(), server) {
			out = append(out, fmt.Sprintf("the shadow reports of the proxies on server %s are missing, because that server could not be queried", server))
		}
	}
	for _, w := range unshadowed {
		if sample := coverage.Sample(w.Namespace); sample != "" {
			return append(out, fmt.Sprintf("some changes that affect workload %s cannot be checked by a shadow policy, and %s; "+
				"to record every request, set decisions: {learn: [%s]} in the Mesh", w, sample, w.Namespace))
		}
	}
	return out
}

// The reported method returns a lower bound on the number of requests, since the given time, whose verdict
// the candidate would change. It uses the reports that proxies send about their shadow policies. These
// reports are a fallback for the decision records, which can miss a request if they are truncated or have not
// reached a server yet.
func (c *Candidate) reported(shadow *ztv1.GetShadowResponse, since time.Time) (n uint64) {
	for _, d := range shadow.Differences {
		namespace, _, _ := strings.Cut(d.Service, "/")
		byGrant := slices.ContainsFunc(c.Puts, func(g *spec.Document) bool {
			return g.GetGrant() != nil && g.GetGrant().GetMode() != "shadow" && d.WouldReason == reason.ByGrant(g.Ref().String())
		})
		if !d.Last.AsTime().Before(since) && (byGrant || !d.WouldAllow && slices.Contains(c.Namespaces, namespace)) {
			n++ // count once, because d.Count may include requests from before the observation period
		}
	}
	return n
}
