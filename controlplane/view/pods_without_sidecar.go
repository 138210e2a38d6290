package view

import (
	"iter"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// PodsWithoutSidecar returns the recorded pods of a Kubernetes Service that have no sidecar. A pod appears once for
// each port of the Service that leads to it.
func PodsWithoutSidecar(s *logv1.KubernetesService) iter.Seq[*logv1.KubernetesEndpoint] {
	return func(yield func(*logv1.KubernetesEndpoint) bool) {
		for _, p := range s.GetPorts() {
			for _, e := range p.Endpoints {
				if e.NoSidecar && !yield(e) {
					return
				}
			}
		}
	}
}
