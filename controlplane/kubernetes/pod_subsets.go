package kubernetes

import (
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// subsetFinder finds the subsets of pods, whether or not the pods are ready.
//
// Kubernetes updates a pod before its EndpointSlices, and the slices of different Services in any order. The finder
// therefore evaluates the selectors itself, so that a pod's subsets are known as soon as anything shows that the pod is ready.
type subsetFinder struct {
	reader *sliceReader
	index  *policy.Index
	named  map[string][]string                // the subsets that routes name, by workload
	listed map[*serviceObject]map[string]bool // the UIDs of the pods in a Service's slices
}

// newSubsetFinder returns nil if the mesh has no routes.
func newSubsetFinder(r *sliceReader, ix *policy.Index) *subsetFinder {
	if !r.extended || !ix.SelectsInstances() {
		return nil
	}
	return &subsetFinder{r, ix, map[string][]string{}, map[*serviceObject]map[string]bool{}}
}

// of returns the subsets that a pod is in, among those that routes name for its workload, sorted. The pod may be nil.
func (f *subsetFinder) of(workload string, p *podObject) (out []string) {
	if f == nil || p == nil {
		return nil
	}
	names, known := f.named[workload]
	if !known {
		ref, _ := spec.ParseRef(workload, "") // valid, because it comes from an instance or a document
		names = f.index.NamedSubsets(ref)
		f.named[workload] = names
	}
	for _, name := range names {
		if s := f.reader.services.get(p.Namespace, name); s != nil && (s.selects(p) || f.lists(s, p)) {
			out = append(out, name)
		}
	}
	return out
}

// lists reports whether a Service's EndpointSlices have an entry for a pod. Hand-written slices need no selector.
func (f *subsetFinder) lists(s *serviceObject, p *podObject) bool {
	if f.listed[s] == nil {
		f.listed[s] = map[string]bool{}
		for _, slice := range f.reader.byService[[2]string{s.Namespace, s.Name}] {
			for _, entry := range slice.Endpoints {
				uid, _ := f.reader.podOf(slice, entry)
				f.listed[s][uid] = true
			}
		}
	}
	return f.listed[s][string(p.UID)]
}
