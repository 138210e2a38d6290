package quota

import (
	"iter"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// IsService reports whether a document defines a service that workloads can call by name.
func IsService(d *spec.Document) bool {
	return d.GetKind() == spec.KindService || len(d.GetWorkload().GetServes()) > 0
}

// Usage is the size of a namespace.
type Usage struct {
	Amounts
	// LargestGrant is the Grant that creates the most pairs, or nil if there are no pairs.
	LargestGrant *spec.Document
	// Entries is the total length of the Grants' lists, counted once for each port. LongestGrant adds the most to it.
	Entries      int64
	LongestGrant *spec.Document
	// Memberships is the highest total number of workloads in the Services that list one workload. LastService is one of those Services.
	Memberships int64
	LastService *spec.Document
	// Blocked is the sum of the results of Blocked.
	Blocked int64
}

// Measure counts the documents, services, pairs, and further addresses of a namespace. It reads the namespace's documents twice
// and never enumerates pairs, so its cost is linear in the size of the documents. The documents do not have to
// be valid.
//
// Blocks created by "ztctl block" do not count, so that an incident does not prevent the next apply. Neither do
// the Grants that approvals create.
func Measure(namespace string, docs, segments iter.Seq[*spec.Document]) (u Usage) {
	c := pairCounter{namespace: namespace, idPath: "/ns/" + namespace + "/sa/", segments: segments, members: map[string]int64{}}
	memberships := map[string]int64{}
	for d := range docs {
		for _, w := range d.GetService().GetWorkloads() {
			if memberships[localName(w)] += int64(len(d.GetService().GetWorkloads())); memberships[localName(w)] > u.Memberships {
				u.Memberships, u.LastService = memberships[localName(w)], d
			}
		}
		if !d.ByOperator() {
			u.Amounts[Documents]++
			u.Blocked += Blocked(d)
		}
		if IsService(d) {
			u.Amounts[Services]++
		}
		if d.GetWorkload() != nil {
			c.workloads++
			u.Amounts[FurtherAddresses] += int64(len(d.GetWorkload().GetAddresses()))
		}
		if n := len(d.GetService().GetWorkloads()); n > 1 {
			c.members[d.Ref().Name] = int64(n)
		}
	}
	var largest, longest int64
	for d := range docs {
		if g := d.GetGrant(); g != nil && !d.IsApproval() {
			own, outside := c.callers(g.GetFrom())
			ports := c.ports(g.GetTo())
			n := (own + outside) * ports
			if u.Amounts[Pairs] += n; n > largest {
				largest, u.LargestGrant = n, d
			}
			n = entriesOf(g)
			for _, name := range g.GetFrom().GetSegments() {
				n += c.segment(name).entries
			}
			if u.Entries += n * ports; n*ports > longest {
				longest, u.LongestGrant = n*ports, d
			}
		}
	}
	return u
}

// pairCounter counts the callers and ports of a namespace's grants. All callers of a grant that are outside
// the namespace count as one caller together.
type pairCounter struct {
	namespace string
	idPath    string // the part of a SPIFFE ID that places it in the namespace
	segments  iter.Seq[*spec.Document]
	workloads int64                  // the number of workloads in the namespace
	members   map[string]int64       // the number of workloads in each Service that has several
	inSegment map[string]segmentSize // by name; built on demand
}

type segmentSize struct {
	own     int64 // the number of the namespace's workloads in the Segment
	entries int64 // see segmentEntries
}

func (c *pairCounter) callers(from *ztv1.Caller) (own, outside int64) {
	if from.GetAnyWorkload() || slices.Contains(from.GetNamespaces(), c.namespace) {
		own = c.workloads
	}
	if from.GetAnyWorkload() || slices.ContainsFunc(from.GetNamespaces(), func(ns string) bool { return ns != c.namespace }) {
		outside = 1
	}
	add := func(isOwn bool) {
		if isOwn {
			own++
		} else {
			outside = 1
		}
	}
	for _, w := range from.GetWorkloads() {
		namespace, _, qualified := strings.Cut(w, "/")
		add(!qualified || namespace == c.namespace)
	}
	for _, id := range from.GetSpiffeIds() {
		add(strings.Contains(id, c.idPath))
	}
	for _, name := range from.GetSegments() {
		own, outside = own+c.segment(name).own, 1
	}
	return own, outside
}

// ports counts a port once for each workload that serves it. The targets of a wide grant count as one service,
// because wide grants are in the "mesh" namespace, which has no workloads of its own.
func (c *pairCounter) ports(to *ztv1.Target) int64 {
	var n int64
	for _, service := range to.GetServices() {
		n += max(1, c.members[localName(service)])
	}
	return max(1, n) * max(1, int64(len(to.GetPorts())))
}

func (c *pairCounter) segment(name string) segmentSize {
	if c.inSegment == nil {
		c.inSegment = map[string]segmentSize{}
		for d := range c.segments {
			s := d.GetSegment()
			size := segmentSize{entries: segmentEntries(s)}
			for _, w := range s.GetWorkloads() {
				if namespace, _, _ := strings.Cut(w, "/"); namespace == c.namespace {
					size.own++
				}
			}
			if slices.Contains(s.GetNamespaces(), c.namespace) {
				size.own = c.workloads
			}
			c.inSegment[d.Ref().Name] = size
		}
	}
	return c.inSegment[name]
}
