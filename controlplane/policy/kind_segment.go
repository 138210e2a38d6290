package policy

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/radix"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// segment is a parsed Segment document.
type segment struct {
	ref        spec.Ref
	namespaces []string
	workloads  []spec.Ref
	admits     []string
	settings   Settings // fields that the Segment does not set are zero

	allowPreflight bool
}

func newSegment(ref spec.Ref, d *ztv1.Segment) *segment {
	s := &segment{
		ref: ref, namespaces: sortedSet(d.GetNamespaces()), workloads: references(d.GetWorkloads(), ""), admits: sortedSet(d.GetAdmits()),
		settings: Settings{RequireUser: d.GetRequireUser(), Continuous: d.GetContinuous()}, allowPreflight: d.GetAllowPreflight(),
	}
	if ttl := d.GetSvidTtl(); ttl != nil {
		s.settings.SVIDTTL = ttl.AsDuration()
	}
	if age := d.GetMaxConnectionAge(); age != nil {
		s.settings.MaxConnectionAge = age.AsDuration()
	}
	return s
}

func (c *change) addSegment(d *spec.Document) {
	c.segments.Insert(key(d.Ref()), newSegment(d.Ref(), d.GetSegment()))
}

func (c *change) removeSegment(ref spec.Ref) { c.segments.Delete(key(ref)) }

// segmentation is an index of all Segments. It is rebuilt whenever any Segment changes.
type segmentation struct {
	byNamespace map[string][]*segment
	byWorkload  map[spec.Ref][]*segment
	members     map[string]Callers    // by Segment name; only Segments in the "mesh" namespace
	admitted    map[*segment]*Callers // the callers that may be granted access to each Segment's members
}

func newSegmentation(tree *radix.Tree[*segment]) *segmentation {
	all := &segmentation{
		byNamespace: map[string][]*segment{}, byWorkload: map[spec.Ref][]*segment{},
		members: map[string]Callers{}, admitted: map[*segment]*Callers{},
	}
	named := map[string]map[*segment]bool{} // by namespace, the Segments that list individual workloads in it
	walk(tree, nil, func(s *segment) bool {
		for _, ns := range s.namespaces {
			all.byNamespace[ns] = append(all.byNamespace[ns], s)
		}
		for _, w := range s.workloads {
			all.byWorkload[w] = append(all.byWorkload[w], s)
			if named[w.Namespace] == nil {
				named[w.Namespace] = map[*segment]bool{}
			}
			named[w.Namespace][s] = true
		}
		return true
	})
	walk(tree, nil, func(s *segment) bool {
		if s.ref.Namespace != spec.MeshNamespace {
			return true
		}
		// If a workload is in two Segments, treat it as a member of neither. Grants that list either Segment
		// as a caller then do not match the workload, so the policy fails closed. This case arises only in
		// specs that spec.Check rejects.
		var c Callers
		for _, ns := range s.namespaces {
			alone := len(all.byNamespace[ns]) == 1 && (len(named[ns]) == 0 || len(named[ns]) == 1 && named[ns][s])
			if alone {
				c.Namespaces = append(c.Namespaces, ns)
			}
		}
		for _, w := range s.workloads {
			if len(all.segmentsOf(w)) == 1 {
				c.Workloads = append(c.Workloads, w)
			}
		}
		all.members[s.ref.Name] = c
		return true
	})
	walk(tree, nil, func(s *segment) bool {
		c := all.members[s.ref.Name]
		if s.ref.Namespace != spec.MeshNamespace {
			c = Callers{}
		}
		for _, name := range s.admits {
			c = c.union(all.members[name])
		}
		all.admitted[s] = &c
		return true
	})
	return all
}

// segmentsOf returns the Segments that contain a workload. In a valid spec, there is at most one.
func (all *segmentation) segmentsOf(w spec.Ref) []*segment {
	byNS, byName := all.byNamespace[w.Namespace], all.byWorkload[w]
	if len(byName) == 0 {
		return byNS
	}
	out := slices.Clone(byNS)
	for _, s := range byName {
		if !slices.Contains(out, s) {
			out = append(out, s)
		}
	}
	return out
}

// segmentName returns the name of a workload's Segment, or false if the workload is not in a Segment.
func (ix *Index) segmentName(ref spec.Ref) (string, bool) {
	if in := ix.segments.segmentsOf(ref); len(in) == 1 {
		return in[0].ref.Name, true
	}
	return "", false
}
