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
}

// Measure counts the documents, services, pairs, and further addresses of a namespace. It reads the namespace's documents twice
// and never enumerates pairs, so its cost is linear in the size of the documents. The documents do not have to
// be valid.
//
// Blocks created by "ztctl block" do not count, so that an incident does not prevent the next apply. Neither do
// the Grants that approvals create.
func Measure(namespace string, docs, segments iter.Seq[*spec.Document]) (u Usage) {
	c := pairCounter{namespace: namespace, idPath: "/ns/" + namespace + "/sa/", segments: segments, members: map[string]int64{}}
	for d := range docs {
		if !d.ByOperator() {
			u.Amounts[Documents]++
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
	var largest int64
	for d := range docs {
		if g := d.GetGrant(); g != nil && !d.IsApproval() {
			own, outside := c.callers(g.GetFrom())
			n := (own + outside) * c.ports(g.GetTo())
			if u.Amounts[Pairs] += n; n > largest {
				largest, u.LargestGrant = n, d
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
	workloads int64            // the number of workloads in the namespace
	members   map[string]int64 // the number of workloads in each Service that has several
	inSegment map[string]int64 // the number of the namespace's workloads in each Segment; built on demand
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
		own, outside = own+c.ownMembers(name), 1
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

// ownMembers returns how many of the namespace's workloads a Segment contains.
func (c *pairCounter) ownMembers(segment string) int64 {
	if c.inSegment == nil {
		c.inSegment = map[string]int64{}
		for d := range c.segments {
			s, name := d.GetSegment(), d.Ref().Name
			if slices.Contains(s.GetNamespaces(), c.namespace) {
				c.inSegment[name] = c.workloads
				continue
			}
			for _, w := range s.GetWorkloads() {
				if namespace, _, _ := strings.Cut(w, "/"); namespace == c.namespace {
					c.inSegment[name]++
				}
			}
		}
	}
	return c.inSegment[segment]
}
