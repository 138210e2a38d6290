// Package warnscope selects the status warnings that concern a part of the mesh. The servers use it for "ztctl check",
// and ztctl uses it for "status -n".
package warnscope

import (
	"slices"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// A Scope is a part of the mesh. A nil Scope is the whole mesh.
type Scope struct {
	Namespaces []string
	// Resources narrows the namespaces to some workloads and services, given as namespace/name. It may be nil.
	Resources []string
}

// Includes reports whether a warning concerns the scope. A warning about the whole mesh concerns every scope, and a
// warning about a whole namespace concerns each of its resources.
func (s *Scope) Includes(w *ztv1.Warning) bool {
	if s == nil || len(w.Namespaces) == 0 {
		return true
	}
	return overlap(s.Namespaces, w.Namespaces) && (s.Resources == nil || len(w.Resources) == 0 || overlap(s.Resources, w.Resources))
}

func overlap(a, b []string) bool {
	return slices.ContainsFunc(a, func(name string) bool { return slices.Contains(b, name) })
}
