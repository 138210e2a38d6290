package records

import (
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Limits on the records buffered in memory between two writes. Each distinct request and each request ID
// counts toward the limits.
const (
	maxPending      = 1 << 16 // when this total is exceeded, each workload is limited to minPerWorkload
	minPerWorkload  = 8
	minPerNamespace = 1024 // a namespace that has buffered less than this is exempt from maxPending
	maxPerWorkload  = 8192 // applies separately to allowed and denied requests
	maxPerCaller    = 2048 // applies to one caller's denied requests to one workload
)

// pending holds the records that have not been written yet.
type pending struct {
	batch        Batch
	used         map[account]int
	total        int
	perNamespace map[string]int
	gaps         gaps
	reports      map[string]uint64 // see recordsv1.Summary.Reports
	// The agents repeat their reports after a failed write, so only the requests from Log.Add are then lost.
	reportedGaps gaps
	unreported   uint64
	written      chan struct{} // closed after the attempt to write the records
	failed       bool          // valid once the written channel is closed
}

// account identifies a group of requests that share one limit on buffered records. An account covers either
// one caller of a workload or, if the caller field is empty, all callers of the workload.
type account struct {
	workload, caller string
	allowed          bool
	other            bool // see isOther
}

func newPending() *pending {
	return &pending{
		batch: Batch{}, used: map[account]int{}, perNamespace: map[string]int{}, gaps: gaps{},
		reports: map[string]uint64{}, reportedGaps: gaps{}, written: make(chan struct{}),
	}
}

func (p *pending) empty() bool { return len(p.batch)+len(p.gaps)+len(p.reports) == 0 }

// add buffers a record and reports whether the record was accepted. Once a buffer limit has been reached, add
// accepts a record only if the record of an identical request is already buffered. It then increases the
// buffered record's count, but does not keep the new request's ID.
func (p *pending) add(key string, r *ztv1.DecisionRecord, now *timestamppb.Timestamp) bool {
	known := p.batch[key] != nil
	if (!known || len(r.Ids) > 0) && !p.reserve(r) {
		if !known && isOther(r) { // the other records are still complete
			return false
		} else if !known {
			p.gaps.add(&ztv1.DecisionGap{Cause: CauseLimit, Workload: reporterOf(r), From: now, Until: now, Dropped: r.Count})
			return false
		}
		r.Ids = nil
	}
	p.batch.add(key, r)
	return true
}

// reserve counts r toward the limits. It returns false if a limit has been reached.
func (p *pending) reserve(r *ztv1.DecisionRecord) bool {
	if r.Person != nil {
		return p.reservePerson(r)
	}
	workload := account{workload: reporterOf(r), allowed: r.Allowed, other: isOther(r)}
	caller := account{workload: workload.workload, caller: "@" + r.Caller, other: workload.other}
	namespace := namespaceOf(workload.workload)
	limit := maxPerWorkload
	if p.total >= maxPending && p.perNamespace[namespace] >= minPerNamespace {
		limit = minPerWorkload
	}
	if p.used[workload] >= limit || !r.Allowed && p.used[caller] >= maxPerCaller {
		return false
	}
	p.used[workload]++
	p.total++
	p.perNamespace[namespace]++
	if !r.Allowed {
		p.used[caller]++
	}
	return true
}

// isOther reports whether a record describes calls to a destination that belongs to no service, or refusals outside
// the policy. Such records have limits of their own, and no grant depends on them.
func isOther(r *ztv1.DecisionRecord) bool {
	return r.Dialed != nil && r.Service == "" && len(r.Ids) == 0 || reason.OutsidePolicy(r.Reason)
}

// copies returns copies of the records that match.
func (p *pending) copies(match func(*ztv1.DecisionRecord) bool) []*ztv1.DecisionRecord {
	var out []*ztv1.DecisionRecord
	for _, r := range p.batch {
		if match(r) {
			out = append(out, proto.CloneOf(r))
		}
	}
	return out
}

// reporterOf returns the workload whose proxy reported r.
func reporterOf(r *ztv1.DecisionRecord) string {
	if r.Person != nil {
		return r.Person.Gateway
	}
	if !r.ByCaller {
		return r.Service
	}
	_, id, _ := strings.Cut(r.Caller, "/ns/")
	return strings.Replace(id, "/sa/", "/", 1)
}
