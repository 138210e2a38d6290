package quota

import (
	"iter"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Tally holds running totals of one namespace's documents. The totals give upper bounds for Measure and Offered, so
// a namespace that is well within its quotas does not have to be measured for every change.
type Tally struct {
	Documents int64 // includes the documents that quotas do not count
	Blocked   int64 // the sum of the results of the function Blocked, for all Blocks
	Approvals int64 // the Grants that approvals have created

	services, workloads int64
	serviceDocuments    int64
	groupingServices    int64 // the Services that list workloads
	furtherAddresses    int64
	ports               int64 // of workloads and external services
	// These fields count pairs as if each Service had one workload. A group is a namespace or a Segment.
	namedPairs, groupPairs int64
	entries                int64 // see Usage
	// These fields are the maximums for one Service and one workload. Remove does not lower them.
	mostMembers, mostPorts int64
}

// Add counts a document.
func (t *Tally) Add(d *spec.Document) { t.count(d, 1) }

// Remove stops counting a document that was added.
func (t *Tally) Remove(d *spec.Document) { t.count(d, -1) }

func (t *Tally) count(d *spec.Document, sign int64) {
	t.Documents += sign
	t.Blocked += sign * Blocked(d)
	if IsService(d) {
		t.services += sign
	}
	switch w, s, g := d.GetWorkload(), d.GetService(), d.GetGrant(); {
	case w != nil:
		t.workloads += sign
		t.furtherAddresses += sign * int64(len(w.GetAddresses()))
		t.ports += sign * int64(len(w.GetServes()))
		t.mostPorts = max(t.mostPorts, int64(len(w.GetServes())))
	case s != nil:
		t.serviceDocuments += sign
		t.groupingServices += sign * int64(min(1, len(s.GetWorkloads())))
		t.ports += sign * externalSize(s.GetExternal())
		t.mostMembers = max(t.mostMembers, int64(len(s.GetWorkloads())))
	case d.IsApproval():
		t.Approvals += sign
	case g != nil:
		from, ports := g.GetFrom(), sign*new(pairCounter).ports(g.GetTo())
		t.namedPairs += ports * int64(len(from.GetWorkloads())+len(from.GetSpiffeIds())+1) // 1 for the callers outside
		t.groupPairs += ports * int64(len(from.GetSegments()))
		t.entries += ports * entriesOf(g)
		if from.GetAnyWorkload() || slices.Contains(from.GetNamespaces(), d.Ref().Namespace) {
			t.groupPairs += ports
		}
	}
}

// Within reports whether the results of Measure and Offered are certain to be within the limits, for the counted
// documents and for any subset of them. If it returns false, the namespace must be measured.
func (t *Tally) Within(limits Amounts, segments iter.Seq[*spec.Document]) bool {
	var members int64
	if t.groupPairs > 0 {
		for d := range segments { // a Segment can list workloads that are not declared
			members += segmentEntries(d.GetSegment())
		}
	}
	bound := func(named, group int64) float64 { // cannot overflow
		return (float64(named) + float64(t.groupPairs)*float64(group)) * float64(max(1, t.mostMembers))
	}
	return t.Documents <= limits[Documents] && t.services <= limits[Services] && bound(t.namedPairs, t.workloads+members) <= float64(limits[Pairs]) &&
		bound(t.entries, members) <= float64(MaxEntries(limits)) && t.Blocked <= MaxBlocked && t.groupingServices*t.mostMembers <= MaxMemberships(limits) &&
		t.furtherAddresses <= limits[FurtherAddresses] && t.offered() <= MaxOffered(limits)
}

// offered returns an upper bound for Offered.
func (t *Tally) offered() int64 { return t.ports + t.serviceDocuments*t.mostPorts }
