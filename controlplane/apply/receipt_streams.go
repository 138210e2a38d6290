package apply

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// StreamEnders returns the instances of all gateways that may have to end open streams because of the revision. Unlike
// StreamHolders, it includes those whose configuration has changed.
func (e *Effect) StreamEnders() []*ztv1.InstanceRef {
	if e.scope == nil {
		return nil
	}
	out, ends := slices.Clone(e.StreamHolders()), map[string]bool{}
	for _, i := range e.Affected {
		if _, known := ends[i.Workload]; !known {
			ref, _ := spec.ParseRef(i.Workload, "") // an instance's workload is always valid
			ends[i.Workload] = e.scope.endsStreams(ref)
		}
		if ends[i.Workload] {
			out = append(out, i)
		}
	}
	return out
}
